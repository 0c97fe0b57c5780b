//! Test bed: a Raft group in one process, connected over loopback. Managers can be stopped, restarted,
//! partitioned and delayed.
//!
//! A `TestGroup` holds `TestManager`s, which tests address by their index in `hosts`. Each one runs only
//! Raft, with real files and gRPC, and has a `Ledger` as its state machine.

use std::collections::HashSet;
use std::net::SocketAddr;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _};
use tokio::net::TcpListener;
use tokio::time::Instant;
use tonic::transport::server::TcpIncoming;
use tonic::transport::{Channel, Endpoint};

use crate::raft::*;

pub(crate) const TEST_TIMEOUT: Duration = Duration::from_secs(60);
/// An entry that `Ledger` rejects, as if a newer version had written it.
pub(crate) const UNSUPPORTED_ENTRY: &[u8] = b"unsupported";

/// A state machine that records every entry and replies with the entry count.
#[derive(Default)]
pub(crate) struct Ledger {
    entries: Mutex<Vec<(u64, Vec<u8>)>>,
}

impl Ledger {
    pub(crate) fn texts(&self) -> Vec<String> {
        self.entries
            .lock()
            .unwrap()
            .iter()
            .map(|(_, e)| String::from_utf8(e.clone()).unwrap())
            .collect()
    }

    pub(crate) fn count(&self) -> usize {
        self.entries.lock().unwrap().len()
    }

    fn apply(&self, index: u64, entry: &[u8]) -> Result<Vec<u8>, MachineError> {
        if entry == UNSUPPORTED_ENTRY {
            return Err(MachineError(format!(
                "entry {index}: the entry has level 9, but this version supports levels up to 1"
            )));
        }
        let mut entries = self.entries.lock().unwrap();
        assert!(
            entries.last().is_none_or(|(last, _)| *last < index),
            "entry {index} was applied twice"
        );
        entries.push((index, entry.to_vec()));
        Ok(entries.len().to_string().into_bytes())
    }
}

impl Machine for Ledger {
    fn apply_batch(&self, entries: &[(u64, &[u8])]) -> Result<Vec<Vec<u8>>, MachineError> {
        entries
            .iter()
            .map(|&(index, entry)| self.apply(index, entry))
            .collect()
    }

    fn snapshot(&self) -> SnapshotEncoder {
        let entries = self.entries.lock().unwrap().clone();
        Box::new(move |out| Ok(serde_json::to_writer(out, &entries)?))
    }

    fn restore(&self, snapshot: &mut dyn std::io::Read) -> Result<(), MachineError> {
        *self.entries.lock().unwrap() =
            serde_json::from_reader(snapshot).map_err(|e| MachineError(e.to_string()))?;
        Ok(())
    }

    fn level(&self) -> u32 {
        1
    }
}

/// The network faults of a group, shared by all its connections.
pub(crate) type SharedFaults = Arc<Mutex<NetworkFaults>>;

#[derive(Default)]
pub(crate) struct NetworkFaults {
    /// Pairs of addresses that cannot reach each other.
    partitions: HashSet<(String, String)>,
    /// Latency added to every connection, half in each direction.
    pub(crate) round_trip: Duration,
}

/// Dials over plaintext loopback. A partitioned pair cannot open connections, and its open connections stall.
struct Loopback {
    from: String,
    faults: SharedFaults,
}

#[async_trait::async_trait]
impl Dial for Loopback {
    async fn channel(&self, to: &RaftMember) -> Result<Channel, DialError> {
        let (from, to, faults) = (self.from.clone(), to.address.clone(), self.faults.clone());
        let connect = tower::service_fn(move |_: http::Uri| {
            let (from, to, faults) = (from.clone(), to.clone(), faults.clone());
            async move {
                if is_partitioned(&faults, &from, &to) {
                    return Err(std::io::Error::other("partitioned"));
                }
                let remote = tokio::net::TcpStream::connect(&to).await?;
                remote.set_nodelay(true)?;
                let (local, relayed) = tokio::io::duplex(256 * 1024);
                tokio::spawn(relay(relayed, remote, from, to, faults));
                Ok(hyper_util::rt::TokioIo::new(local))
            }
        });
        Ok(Endpoint::from_static("http://manager").connect_with_connector_lazy(connect))
    }
}

fn is_partitioned(faults: &SharedFaults, a: &str, b: &str) -> bool {
    let partitions = &faults.lock().unwrap().partitions;
    partitions.contains(&(a.to_owned(), b.to_owned())) || partitions.contains(&(b.to_owned(), a.to_owned()))
}

// Relays bytes until the pair is partitioned. The connection then stalls without closing, as if the cable
// were pulled.
async fn relay(
    local: tokio::io::DuplexStream,
    remote: tokio::net::TcpStream,
    from: String,
    to: String,
    faults: SharedFaults,
) {
    let (mut local_in, mut local_out) = tokio::io::split(local);
    let (mut remote_in, mut remote_out) = remote.into_split();
    let copy = futures::future::try_join(
        copy_delayed(&mut local_in, &mut remote_out, &faults),
        copy_delayed(&mut remote_in, &mut local_out, &faults),
    );
    let partitioned = async {
        while !is_partitioned(&faults, &from, &to) {
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
    };
    tokio::select! {
        _ = copy => {}
        () = partitioned => {
            // Keep the connection open until pending requests have timed out.
            tokio::time::sleep(Duration::from_secs(30)).await;
        }
    }
}

// Delays each chunk by half the round trip, without limiting throughput.
async fn copy_delayed(
    from: &mut (impl AsyncRead + Unpin),
    to: &mut (impl AsyncWrite + Unpin),
    faults: &SharedFaults,
) -> std::io::Result<()> {
    let (queue, mut queued) = tokio::sync::mpsc::channel(64);
    let read = async move {
        let mut buffer = vec![0; 64 * 1024];
        while let count @ 1.. = from.read(&mut buffer).await? {
            let due = Instant::now() + faults.lock().unwrap().round_trip / 2;
            queue.send((due, buffer[..count].to_vec())).await.unwrap();
        }
        Ok(())
    };
    let write = async {
        while let Some((due, chunk)) = queued.recv().await {
            if due > Instant::now() {
                tokio::time::sleep_until(due).await;
            }
            to.write_all(&chunk).await?;
        }
        to.shutdown().await
    };
    futures::future::try_join(read, write).await.map(drop)
}

/// One manager with its data directory and gRPC server.
pub(crate) struct TestManager {
    pub(crate) name: String,
    pub(crate) address: String,
    pub(crate) dir: tempfile::TempDir,
    pub(crate) config: RaftConfig,
    /// The number of RPCs that this manager has received.
    pub(crate) rpc_count: Arc<AtomicUsize>,
    pub(crate) faults: SharedFaults,
    running: Option<RunningRaft>,
}

struct RunningRaft {
    raft: RaftHandle,
    ledger: Arc<Ledger>,
    server_task: tokio::task::JoinHandle<()>,
}

impl TestManager {
    /// Starts a manager with an empty log, which belongs to no group yet. `adjust` edits its configuration.
    pub(crate) async fn new(name: &str, faults: &SharedFaults, adjust: impl FnOnce(&mut RaftConfig)) -> Self {
        let dir = tempfile::tempdir().unwrap();
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap().to_string();
        let mut config = RaftConfig::new(dir.path().join("raft"));
        config.disk_reserve = DiskReserve {
            reserve_bytes: 1024 * 1024,
            floor_bytes: 64 * 1024,
        };
        adjust(&mut config);
        let mut host = TestManager {
            name: name.into(),
            address,
            dir,
            config,
            rpc_count: Arc::default(),
            faults: faults.clone(),
            running: None,
        };
        host.start_on(listener).await.unwrap();
        host
    }

    /// Restarts a stopped manager on its address and data directory. Retries until the port is free.
    pub(crate) async fn start(&mut self) -> Result<(), OpenError> {
        let address: SocketAddr = self.address.parse().unwrap();
        let deadline = Instant::now() + TEST_TIMEOUT;
        let listener = loop {
            match TcpListener::bind(address).await {
                Ok(listener) => break listener,
                Err(e) if Instant::now() > deadline => panic!("{address}: {e}"),
                Err(_) => tokio::time::sleep(Duration::from_millis(20)).await,
            }
        };
        self.start_on(listener).await
    }

    async fn start_on(&mut self, listener: TcpListener) -> Result<(), OpenError> {
        let ledger = Arc::new(Ledger::default());
        let dial = Arc::new(Loopback {
            from: self.address.clone(),
            faults: self.faults.clone(),
        });
        let raft = crate::raft::start(self.config.clone(), ledger.clone(), dial).await?;
        let rpc_count = self.rpc_count.clone();
        let count_rpcs = tonic::service::InterceptorLayer::new(move |request| {
            rpc_count.fetch_add(1, Ordering::Relaxed);
            Ok(request)
        });
        let server = tonic::transport::Server::builder()
            .layer(count_rpcs)
            .add_service(raft.service().into_server());
        let server_task = tokio::spawn(async move {
            server
                .serve_with_incoming(TcpIncoming::from(listener).with_nodelay(Some(true)))
                .await
                .unwrap();
        });
        self.running = Some(RunningRaft {
            raft,
            ledger,
            server_task,
        });
        Ok(())
    }

    /// Stops the gRPC server and shuts Raft down.
    pub(crate) async fn stop(&mut self) {
        self.kill().await;
    }

    /// Stops the gRPC server immediately. The returned future shuts Raft down.
    pub(crate) fn kill(&mut self) -> impl Future<Output = ()> + use<> {
        let running = self.running.take();
        running.iter().for_each(|r| r.server_task.abort());
        async move {
            if let Some(running) = running {
                running.raft.shutdown().await;
            }
        }
    }

    /// Stops the manager, copies its directory for `revert`, and starts it again.
    pub(crate) async fn save_copy(&mut self) {
        self.stop().await;
        let mut copy = std::process::Command::new("cp");
        copy.arg("-a")
            .arg(&self.config.dir)
            .arg(self.dir.path().join("copy"));
        assert!(copy.status().unwrap().success());
        self.start().await.unwrap();
    }

    /// Restarts the manager with the directory that `save_copy` copied.
    pub(crate) async fn revert(&mut self) {
        self.stop().await;
        std::fs::remove_dir_all(&self.config.dir).unwrap();
        std::fs::rename(self.dir.path().join("copy"), &self.config.dir).unwrap();
        self.start().await.unwrap();
    }

    pub(crate) fn is_running(&self) -> bool {
        self.running.is_some()
    }

    pub(crate) fn raft(&self) -> &RaftHandle {
        &self.running.as_ref().expect("the manager is running").raft
    }

    pub(crate) fn ledger(&self) -> &Arc<Ledger> {
        &self.running.as_ref().expect("the manager is running").ledger
    }

    /// Returns this manager as a member of the Raft group.
    pub(crate) fn manager(&self) -> RaftMember {
        RaftMember {
            raft_id: self.raft().id(),
            node: self.name.clone(),
            address: self.address.clone(),
        }
    }
}

/// A Raft group and its simulated network.
pub(crate) struct TestGroup {
    pub(crate) hosts: Vec<TestManager>,
    pub(crate) faults: SharedFaults,
}

impl TestGroup {
    /// Starts `count` managers, initializes the group on the first and adds the others.
    pub(crate) async fn start(count: usize, adjust: impl Fn(&mut RaftConfig)) -> Self {
        let mut group = TestGroup {
            hosts: Vec::new(),
            faults: SharedFaults::default(),
        };
        for n in 0..count {
            group
                .hosts
                .push(TestManager::new(&format!("host{n}"), &group.faults, &adjust).await);
        }
        let first = &group.hosts[0];
        first
            .raft()
            .initialize(&first.name, &first.address)
            .await
            .unwrap();
        eventually("the first manager is the leader", || {
            group.hosts[0].raft().leadership().borrow().is_ready_leader()
        })
        .await;
        for n in 1..count {
            let manager = group.hosts[n].manager();
            group.hosts[0]
                .raft()
                .add_manager(manager, TEST_TIMEOUT)
                .await
                .unwrap();
        }
        group
    }

    /// Waits until exactly one running manager is a ready leader in the highest term, and returns its index.
    pub(crate) async fn leader(&self) -> usize {
        let deadline = Instant::now() + TEST_TIMEOUT;
        loop {
            // A partitioned leader stays in its old term for a while.
            let term = self.running().map(|n| self.leadership(n).term).max();
            let is_leader =
                |n: &usize| self.leadership(*n).is_ready_leader() && Some(self.leadership(*n).term) == term;
            let leaders: Vec<usize> = self.running().filter(is_leader).collect();
            if let [leader] = leaders[..] {
                return leader;
            }
            assert!(
                Instant::now() < deadline,
                "no single leader: {:?}",
                self.running().map(|n| self.leadership(n)).collect::<Vec<_>>()
            );
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
    }

    pub(crate) fn leadership(&self, n: usize) -> Leadership {
        self.hosts[n].raft().leadership().borrow().clone()
    }

    pub(crate) fn running(&self) -> impl Iterator<Item = usize> + '_ {
        (0..self.hosts.len()).filter(|n| self.hosts[*n].is_running())
    }

    /// Proposes `text` to each running manager in turn until one commits it. Returns the log index.
    pub(crate) async fn write(&self, text: &str) -> u64 {
        let deadline = Instant::now() + TEST_TIMEOUT;
        loop {
            for n in self.running() {
                match self.hosts[n].raft().propose(text.as_bytes().to_vec()).await {
                    Ok((index, _)) => return index,
                    Err(RequestError::NotLeader { .. } | RequestError::NoQuorum { .. }) => {}
                    Err(e) => panic!("{text}: {e}"),
                }
            }
            assert!(Instant::now() < deadline, "{text} was never accepted");
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
    }

    /// Waits until every running manager holds the same entries as the leader, and returns them.
    pub(crate) async fn converged(&self) -> Vec<String> {
        let leader = self.leader().await;
        self.hosts[leader].raft().read_barrier().await.unwrap();
        let expected = self.hosts[leader].ledger().texts();
        for n in self.running() {
            eventually(&format!("host{n} has applied all entries"), || {
                self.hosts[n].ledger().count() >= expected.len()
            })
            .await;
            assert_eq!(self.hosts[n].ledger().texts(), expected, "host{n} differs");
        }
        expected
    }

    /// Partitions host `n` from all others, until `reconnect`.
    pub(crate) fn isolate(&self, n: usize) {
        let partitions = &mut self.faults.lock().unwrap().partitions;
        for other in self.hosts.iter().filter(|h| h.address != self.hosts[n].address) {
            partitions.insert((self.hosts[n].address.clone(), other.address.clone()));
        }
    }

    /// Partitions host `n` from all others, and reconnects those with each other in the same instant.
    pub(crate) fn move_isolation_to(&self, n: usize) {
        self.isolate(n);
        let address = &self.hosts[n].address;
        self.faults
            .lock()
            .unwrap()
            .partitions
            .retain(|(isolated, _)| isolated == address);
    }

    pub(crate) fn reconnect(&self) {
        self.faults.lock().unwrap().partitions.clear();
    }

    /// Adds latency to all connections, including open ones.
    pub(crate) fn set_round_trip(&self, round_trip: Duration) {
        self.faults.lock().unwrap().round_trip = round_trip;
    }

    pub(crate) async fn stop(&mut self) {
        for host in &mut self.hosts {
            host.stop().await;
        }
    }
}

/// Leaves the configuration unchanged.
pub(crate) fn default_config(_: &mut RaftConfig) {}

/// Returns a configuration change that builds a snapshot every `entries` entries and keeps `kept` of them in
/// the log.
pub(crate) fn snapshot_every(entries: u64, kept: u64) -> impl Fn(&mut RaftConfig) + Copy {
    move |config| {
        config.snapshot = SnapshotThresholds {
            entries,
            kept,
            bytes: u64::MAX,
        };
    }
}

/// Polls until the condition holds. Panics after `TEST_TIMEOUT`.
pub(crate) async fn eventually(description: &str, mut condition: impl FnMut() -> bool) {
    let deadline = Instant::now() + TEST_TIMEOUT;
    while !condition() {
        assert!(Instant::now() < deadline, "timed out waiting until {description}");
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
}

/// Returns the disk-full flag of each other voter that has responded to this manager.
pub(crate) fn disk_reports(raft: &RaftHandle) -> Vec<bool> {
    let voters = raft.members().voters.into_iter();
    let statuses = voters.filter_map(|voter| raft.inner.links.peer_status(voter.raft_id));
    statuses.map(|status| status.disk_full).collect()
}

/// Returns the number of voters that this manager can reach, including itself.
pub(crate) fn reachable_voters(raft: &RaftHandle) -> usize {
    let (reachable, _) = raft.voter_counts();
    reachable
}

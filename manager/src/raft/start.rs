//! Raft startup and background tasks: heartbeats, peer probes, log compaction and disk monitoring.

use std::fs;
use std::os::unix::fs::DirBuilderExt;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use openraft::rt::WatchReceiver;
use tokio::sync::{Semaphore, watch};
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

use super::config::{HEARTBEAT_INTERVAL, RaftConfig};
use super::crypto::keyring::Keyring;
use super::disk::DiskMonitor;
use super::error::OpenError;
use super::file::sync_parent_dir;
use super::followers::check_followers;
use super::handle::{HandleInner, RaftHandle};
use super::leadership::Leadership;
use super::log::{Log, LogConfig};
use super::machine::Machine;
use super::propose::MAX_PROPOSALS;
use super::quorum::step_down_when_unreachable;
use super::seed::new_raft_id;
use super::snapshot::{SNAPSHOTS_DIR, SnapshotStore};
use super::store::{ApplyProgress, MachineStore};
use super::transport::NetworkFactory;
use super::transport::pool::{Dial, Links};
use super::transport::server::RaftRpcService;
use super::types::{Raft, Types};
use crate::supervisor::essential;

/// Interval for checking the free disk space between writes.
const DISK_CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// Timeout for a snapshot that was triggered by the log's size.
const SNAPSHOT_TIMEOUT: Duration = Duration::from_secs(60);

/// Number of entries kept in the log after a snapshot that was triggered by the log's size.
const KEPT_LARGE_ENTRIES: u64 = 64;

/// Interval at which a manager checks whether it is fit to lead.
const FITNESS_INTERVAL: Duration = Duration::from_secs(2);

/// Interval between `Greet` requests to each peer. `Greet` is a ping outside the Raft protocol.
const GREET_INTERVAL: Duration = Duration::from_millis(500);

/// Opens the log and starts Raft with its background tasks. A directory without a log gets a new log with a
/// new Raft id.
pub async fn start(
    config: RaftConfig,
    machine: Arc<dyn Machine>,
    dial: Arc<dyn Dial>,
) -> Result<RaftHandle, OpenError> {
    let settings = config.to_openraft()?;
    let level = machine.level();
    let opened = tokio::task::spawn_blocking({
        let config = config.clone();
        move || open(&config, machine)
    });
    let OpenedStorage {
        keyring,
        log,
        store,
        disk,
        snapshots,
    } = opened.await.map_err(OpenError::start)??;
    if let Some(me) = config.sole_member.clone() {
        log.force_sole_member(me).await.map_err(OpenError::start)?;
    }
    let me = log.raft_id();
    let applied = store.watch();
    let links = Arc::new(Links::new(me, level, dial));
    let factory = NetworkFactory {
        links: links.clone(),
        snapshots: snapshots.clone(),
    };
    let raft = Raft::new(me, settings, factory.clone(), log.clone(), store)
        .await
        .map_err(OpenError::start)?;
    let service = RaftRpcService {
        raft: raft.clone(),
        me,
        level,
        disk: disk.clone(),
        snapshots,
        links: links.clone(),
    };
    let (leadership, leadership_receiver) = watch::channel(Leadership::default());
    let inner = HandleInner {
        me,
        raft,
        log,
        keyring: tokio::sync::Mutex::new(keyring),
        disk,
        links,
        factory,
        service,
        leadership: leadership_receiver,
        proposals: Semaphore::new(MAX_PROPOSALS),
        membership_lock: tokio::sync::Mutex::new(()),
        stop: CancellationToken::new(),
        tasks: TaskTracker::new(),
    };
    let handle = RaftHandle {
        inner: Arc::new(inner),
    };
    spawn_background_tasks(&handle, leadership, applied, config.snapshot.bytes);
    elect_if_sole_voter(&handle).await;
    Ok(handle)
}

/// Spawns the tasks that run until shutdown. A snapshot is built after `snapshot_bytes` of commands.
fn spawn_background_tasks(
    handle: &RaftHandle,
    leadership: watch::Sender<Leadership>,
    applied: watch::Receiver<ApplyProgress>,
    snapshot_bytes: u64,
) {
    let raft = &handle.inner.raft;
    spawn(handle, watch_leadership(raft.clone(), handle.id(), leadership));
    spawn(handle, compact_by_size(raft.clone(), applied, snapshot_bytes));
    spawn(handle, poll_disk(handle.inner.disk.clone()));
    spawn(handle, step_down_while_unfit(handle.clone()));
    spawn(handle, send_heartbeats(handle.clone()));
    spawn(handle, greet_peers(handle.clone()));
    spawn(handle, check_followers(handle.clone()));
    spawn(handle, step_down_when_unreachable(handle.clone()));
}

/// The open contents of the data directory.
struct OpenedStorage {
    keyring: Keyring,
    log: Log,
    store: MachineStore,
    disk: Arc<DiskMonitor>,
    snapshots: Arc<SnapshotStore>,
}

/// Opens the keyring, the snapshots and the log. Blocks on file I/O.
fn open(config: &RaftConfig, machine: Arc<dyn Machine>) -> Result<OpenedStorage, OpenError> {
    create_data_dir(&config.dir)?;
    Keyring::check(&config.dir)?;
    let keyring = Keyring::open(&config.dir, config.unlock.clone())?;
    let sealer = Arc::new(keyring.sealer());
    let disk = Arc::new(DiskMonitor::open(
        &config.dir,
        config.disk_reserve,
        config.free_space_probe.clone(),
    ));
    let snapshots = Arc::new(SnapshotStore::open(
        &config.dir.join(SNAPSHOTS_DIR),
        sealer.clone(),
    )?);
    let newest = snapshots.newest()?;
    let snapshot = newest.as_ref().and_then(|s| s.meta.last_log_id);
    let log_config = LogConfig {
        uses_wal: true,
        dir: config.dir.clone(),
        new_raft_id: new_raft_id(),
        snapshot,
        fault_injector: config.fault_injector.clone(),
    };
    let log = Log::open(log_config, sealer, disk.clone())?;
    if let Some(purged) = log.purged().filter(|purged| Some(*purged) > snapshot) {
        tokio::runtime::Handle::current().block_on(log.close());
        return Err(snapshots.explain_gap(purged));
    }
    let store = MachineStore::new(machine, snapshots.clone(), newest, disk.clone());
    Ok(OpenedStorage {
        keyring,
        log,
        store,
        disk,
        snapshots,
    })
}

pub(super) fn create_data_dir(dir: &Path) -> Result<(), OpenError> {
    let result = fs::DirBuilder::new()
        .recursive(true)
        .mode(0o700)
        .create(dir)
        .and_then(|()| sync_parent_dir(dir));
    result.map_err(OpenError::io(dir))
}

// Starts an election immediately if this manager is the only voter, instead of waiting for the election
// timeout.
async fn elect_if_sole_voter(handle: &RaftHandle) {
    if matches!(&handle.members().voters[..], [only] if only.raft_id == handle.inner.me)
        && let Err(error) = handle.inner.raft.trigger().elect(false).await
    {
        tracing::warn!(%error, "failed to trigger an immediate election on the only manager");
    }
}

/// Spawns a background task that is cancelled at shutdown.
fn spawn(handle: &RaftHandle, task: impl Future<Output = ()> + Send + 'static) {
    let stop = handle.inner.stop.clone();
    handle
        .inner
        .tasks
        .spawn(essential(stop.run_until_cancelled_owned(task)));
}

/// Publishes each change of leadership in openraft's metrics.
async fn watch_leadership(raft: Raft, me: u64, leadership: watch::Sender<Leadership>) {
    let mut metrics = raft.metrics();
    loop {
        let current = Leadership::from_metrics(&metrics.borrow_watched(), me);
        leadership.send_if_modified(|last| {
            let changed = *last != current;
            *last = current;
            changed
        });
        if metrics.changed().await.is_err() {
            leadership.send_replace(Leadership::default());
            return;
        }
    }
}

// Triggers heartbeats on the leader. At most one per follower is in flight, so a slow link gets one per round
// trip.
async fn send_heartbeats(handle: RaftHandle) {
    loop {
        tokio::time::sleep(HEARTBEAT_INTERVAL).await;
        if handle.current_leadership().is_leader() && handle.inner.raft.trigger().heartbeat().await.is_err() {
            return;
        }
    }
}

// Probes every peer periodically, so that a working connection exists between any two managers before an
// election needs it.
async fn greet_peers(handle: RaftHandle) {
    loop {
        let members = handle.members();
        let members = [members.voters, members.learners].concat();
        handle.inner.links.set_members(members.clone());
        let others = members.iter().filter(|member| member.raft_id != handle.inner.me);
        futures::future::join_all(others.map(|member| handle.greet(member))).await;
        tokio::time::sleep(GREET_INTERVAL).await;
    }
}

// Compacts the log whenever the commands since the last snapshot exceed `limit_bytes`. Fewer entries are kept
// than usual, because they are large.
async fn compact_by_size(raft: Raft, mut applied: watch::Receiver<ApplyProgress>, limit_bytes: u64) {
    while applied
        .wait_for(|progress| progress.since_snapshot_bytes >= limit_bytes)
        .await
        .is_ok()
    {
        let upto = applied.borrow().last.map_or(0, |id| id.index);
        if let Err(error) = compact(&raft, upto).await {
            tracing::warn!(%error, "size-based log compaction stopped");
            return;
        }
    }
}

/// Builds a snapshot that includes the entry `upto`, and purges the log up to shortly before the snapshot's
/// end.
async fn compact(raft: &Raft, upto: u64) -> Result<(), openraft::errors::Fatal<Types>> {
    loop {
        let newest = raft.metrics().borrow_watched().snapshot;
        if let Some(snapshot) = newest.filter(|snapshot| snapshot.index >= upto) {
            let purged = snapshot.index.saturating_sub(KEPT_LARGE_ENTRIES);
            return raft.trigger().purge_log(purged).await;
        }
        // openraft ignores the trigger during another build, so the loop repeats the trigger when that build
        // ends.
        raft.trigger().snapshot().await?;
        let wait = raft.wait(Some(SNAPSHOT_TIMEOUT));
        if wait
            .metrics(|current| current.snapshot != newest, "a snapshot")
            .await
            .is_err()
        {
            // A full disk can delay the snapshot. The caller tries again.
            return Ok(());
        }
    }
}

async fn poll_disk(disk: Arc<DiskMonitor>) {
    loop {
        tokio::time::sleep(DISK_CHECK_INTERVAL).await;
        let monitor = disk.clone();
        if let Err(error) = tokio::task::spawn_blocking(move || monitor.adjust_reserve(0)).await {
            tracing::error!(%error, "disk space monitoring stopped");
            return;
        }
    }
}

// While the disk is full or the clock is wrong, transfers the leadership away and does not campaign, unless this manager
// is the only voter.
async fn step_down_while_unfit(handle: RaftHandle) {
    let mut full = handle.inner.disk.watch();
    loop {
        let is_full = full.borrow_and_update().is_some();
        let (_, voters) = handle.voter_counts();
        let is_unfit = voters > 1 && (is_full || handle.clock_error_ms(handle.id()).is_some());
        handle.inner.raft.runtime_config().elect(!is_unfit);
        if is_unfit && handle.current_leadership().is_leader() {
            handle.step_down().await;
        }
        if let Ok(Err(_)) = tokio::time::timeout(FITNESS_INTERVAL, full.changed()).await {
            return;
        }
    }
}

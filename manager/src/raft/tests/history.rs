//! History checker. Clients write and read through all managers while leaders are stopped, partitioned and
//! restarted.
//!
//! Every acknowledged write must appear exactly once on every manager, and reads must be monotonic.
//!
//! `bed.rs` provides the group of three managers. Their state machine, `Ledger`, is a list of the committed
//! texts.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use super::bed::*;
use crate::raft::*;

const ROUNDS: usize = 12;
const WRITERS: usize = 3;
const READERS: [LeaderCheck; 3] = [LeaderCheck::Quorum, LeaderCheck::Quorum, LeaderCheck::Lease];

/// The managers that clients can use. A stopped manager is `None`.
type Endpoints = Arc<Mutex<Vec<Option<(RaftHandle, Arc<Ledger>)>>>>;

/// The results that the clients have observed so far.
#[derive(Default)]
struct History {
    acknowledged: Mutex<Vec<String>>,
    /// The writes whose outcome is unknown. Each may or may not be committed.
    unknown: Mutex<BTreeSet<String>>,
    /// The highest entry count that a completed read has returned.
    longest_read: AtomicUsize,
    reads: AtomicUsize,
    /// Stops the clients.
    finished: AtomicBool,
}

/// A writing client. Proposes unique texts and records their outcomes. Moves to the next manager after an
/// error.
async fn write(endpoints: Endpoints, history: Arc<History>, writer: usize) {
    let mut host = writer;
    let mut count = 0;
    while !history.finished.load(Ordering::SeqCst) {
        let text = format!("w{writer}-{count}");
        let handle = endpoints.lock().unwrap()[host % 3].clone();
        let Some((raft, _)) = handle else {
            host += 1;
            tokio::task::yield_now().await;
            continue;
        };
        match raft.propose(text.clone().into_bytes()).await {
            Ok(_) => {
                history.acknowledged.lock().unwrap().push(text);
                count += 1;
            }
            Err(RequestError::NotLeader { .. } | RequestError::NoQuorum { .. }) => {
                host += 1;
                tokio::time::sleep(Duration::from_millis(2)).await;
            }
            // The entry may still be committed, so never retry the same text.
            Err(RequestError::OutcomeUnknown { .. } | RequestError::Stopped { .. }) => {
                history.unknown.lock().unwrap().insert(text);
                count += 1;
                host += 1;
            }
            Err(e) => panic!("{text}: {e}"),
        }
    }
}

/// A reading client. Tries the managers in turn, and checks each linearizable read against the writes and
/// reads that completed before it began.
async fn read(endpoints: Endpoints, history: Arc<History>, reader: usize) {
    let check = READERS[reader];
    let mut host = reader;
    while !history.finished.load(Ordering::SeqCst) {
        host += 1;
        let handle = endpoints.lock().unwrap()[host % 3].clone();
        let Some((raft, ledger)) = handle else {
            tokio::task::yield_now().await;
            continue;
        };
        let acknowledged = history.acknowledged.lock().unwrap().clone();
        let longest_read = history.longest_read.load(Ordering::SeqCst);
        if raft.read_barrier_with(check).await.is_err() {
            tokio::time::sleep(Duration::from_millis(2)).await;
            continue;
        }
        let texts = ledger.texts();
        assert!(
            texts.len() >= longest_read,
            "a read regressed from {longest_read} to {} entries",
            texts.len()
        );
        let all: BTreeSet<&String> = texts.iter().collect();
        let missing: Vec<&String> = acknowledged.iter().filter(|a| !all.contains(a)).collect();
        assert!(
            missing.is_empty(),
            "a read is missing previously acknowledged writes: {missing:?}"
        );
        history.longest_read.fetch_max(texts.len(), Ordering::SeqCst);
        history.reads.fetch_add(1, Ordering::SeqCst);
        tokio::time::sleep(Duration::from_millis(5)).await;
    }
}

/// Publishes the handles of the running managers to the clients.
fn update_endpoints(group: &TestGroup, endpoints: &Endpoints) {
    let running = group
        .hosts
        .iter()
        .map(|h| h.is_running().then(|| (h.raft().clone(), h.ledger().clone())));
    *endpoints.lock().unwrap() = running.collect();
}

/// Measures the time until a manager other than the failed leader accepts a write.
async fn time_to_first_write(group: &TestGroup, failed: usize, history: &History, round: usize) -> Duration {
    let started = Instant::now();
    let text = format!("after failure {round}");
    for n in (0..3).filter(|n| *n != failed).cycle() {
        match group.hosts[n].raft().propose(text.clone().into_bytes()).await {
            Ok(_) => break,
            Err(RequestError::NotLeader { .. } | RequestError::NoQuorum { .. }) => {}
            Err(e) => panic!("{text}: {e}"),
        }
        assert!(
            started.elapsed() < TEST_TIMEOUT,
            "no write was accepted after the leader failed"
        );
        tokio::time::sleep(Duration::from_millis(2)).await;
    }
    history.acknowledged.lock().unwrap().push(text);
    started.elapsed()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn history_stays_consistent_across_leader_failures() {
    // Build a snapshot every 500 entries, and keep 100 of them in the log.
    let frequent_snapshots = snapshot_every(500, 100);
    let mut group = TestGroup::start(3, frequent_snapshots).await;
    let (endpoints, history) = (Endpoints::default(), Arc::new(History::default()));
    update_endpoints(&group, &endpoints);
    let mut clients = Vec::new();
    clients.extend((0..WRITERS).map(|n| tokio::spawn(write(endpoints.clone(), history.clone(), n))));
    clients.extend((0..READERS.len()).map(|n| tokio::spawn(read(endpoints.clone(), history.clone(), n))));

    let mut failover_times = Vec::new();
    for round in 0..ROUNDS {
        let leader = group.leader().await;
        let before = history.acknowledged.lock().unwrap().len();
        eventually("another write is acknowledged", || {
            history.acknowledged.lock().unwrap().len() > before
        })
        .await;
        // Alternate between killing the leader and partitioning it.
        if round % 2 == 0 {
            endpoints.lock().unwrap()[leader] = None;
            let shutdown = tokio::spawn(group.hosts[leader].kill());
            failover_times.push(time_to_first_write(&group, leader, &history, round).await);
            shutdown.await.unwrap();
            group.hosts[leader].start().await.unwrap();
            update_endpoints(&group, &endpoints);
        } else {
            group.isolate(leader);
            failover_times.push(time_to_first_write(&group, leader, &history, round).await);
            group.reconnect();
        }
        assert!(
            clients.iter().all(|c| !c.is_finished()),
            "a client detected an inconsistency"
        );
    }

    // Stop the clients and check the final state. The failover times are only printed.
    history.finished.store(true, Ordering::SeqCst);
    for client in clients {
        client.await.unwrap();
    }
    check_writes(&group.converged().await, &history);
    println!("first write after a leader failure (alternately stopped and partitioned): {failover_times:?}");
    failover_times.sort();
    let (median, worst) = (
        failover_times[failover_times.len() / 2],
        failover_times[failover_times.len() - 1],
    );
    println!("median {median:?}, worst {worst:?}");
    println!("{} reads", history.reads.load(Ordering::SeqCst));
    group.stop().await;
}

/// Checks that each acknowledged write appears once, and any other only if its outcome was unknown.
fn check_writes(texts: &[String], history: &History) {
    let mut counts: BTreeMap<&String, usize> = BTreeMap::new();
    texts.iter().for_each(|t| *counts.entry(t).or_default() += 1);
    let acknowledged = history.acknowledged.lock().unwrap();
    let unknown = history.unknown.lock().unwrap();
    println!(
        "{} writes acknowledged, {} of unknown outcome",
        acknowledged.len(),
        unknown.len()
    );
    for text in acknowledged.iter() {
        assert_eq!(counts.remove(text), Some(1), "{text} was acknowledged");
    }
    for (text, count) in counts {
        assert!(
            count == 1 && unknown.contains(text),
            "unacknowledged write {text} appears {count} times; only a write of unknown outcome may \
             appear, and only once"
        );
    }
}

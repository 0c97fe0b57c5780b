//! Tests the leader loop, which repeatedly runs a reconcile step and commits the step's changes through Raft.
//!
//! The tests use a real Raft log in a temporary directory. They replace the core's reconciler with a stub
//! that creates networks, panics or hangs, and so cover only the loop: step ordering, failure recovery,
//! wake-ups and proposal size. `manager/core/src/leader/tests.rs` covers the real reconciler.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use shoal_core::state::Transaction;
use shoal_core::step::ReconcileStep;
use shoal_proto::id::NetworkId;
use shoal_proto::object::network::{Network, NetworkSpec};
use shoal_proto::time::Timestamp;
use tokio_util::sync::CancellationToken;

use super::{CHUNK_CHANGES_MAX, CHUNKS_IN_FLIGHT, LeaderHandle, chunks, commit, run, wait};
use crate::leader::watchdog::{ReconcileFn, StepRunner};
use crate::raft::tests::bed::{self, TEST_TIMEOUT, eventually};
use crate::raft::{self, Dial, DialError, RaftConfig, RaftHandle, RaftMember, RaftRuntime};
use crate::state_machine::StateMachine;

/// A Raft dialer for a single-manager cluster. Every connection attempt fails.
struct NoPeers;

#[async_trait::async_trait]
impl Dial for NoPeers {
    async fn channel(&self, manager: &RaftMember) -> Result<tonic::transport::Channel, DialError> {
        Err(DialError {
            manager: manager.clone(),
            reason: "no peers in this test".to_owned(),
        })
    }
}

/// Starts a one-member Raft group with its log in `dir`, and returns its state machine and Raft handle.
async fn start_single_manager(dir: &std::path::Path) -> (Arc<StateMachine>, RaftHandle) {
    let machine = Arc::new(StateMachine::new());
    let raft = raft::start(RaftConfig::new(dir), machine.clone(), Arc::new(NoPeers))
        .await
        .unwrap();
    raft.initialize("n", "127.0.0.1:1").await.unwrap();
    (machine, raft)
}

/// Returns the network `netNUMBER`. The tests use networks as arbitrary objects to write.
fn numbered_network(number: u64) -> Network {
    let id = NetworkId::new(Timestamp::from_ms(1), number.into());
    let spec = NetworkSpec {
        name: format!("net{number}"),
        ..NetworkSpec::default()
    };
    Network::new(id, None, spec)
}

/// Returns a stub reconciler that creates one network per step until there are ten, and counts its calls in
/// `steps`. It numbers each network by the current count, so a step that reads stale state writes the same
/// network twice.
fn create_ten_networks(steps: Arc<AtomicU64>) -> ReconcileFn {
    Box::new(move |state, _, _| {
        steps.fetch_add(1, Ordering::SeqCst);
        let existing = state.networks().count() as u64;
        let mut step = ReconcileStep::default();
        if existing < 10 {
            let mut transaction = Transaction::new();
            transaction.put(numbered_network(existing));
            step.push(transaction);
        }
        step
    })
}

#[tokio::test]
async fn runs_one_step_at_a_time_until_converged() {
    let dir = tempfile::tempdir().unwrap();
    let (machine, raft) = start_single_manager(dir.path()).await;
    let (handle, stop) = (LeaderHandle::new(machine.clone()), CancellationToken::new());
    let steps = Arc::new(AtomicU64::new(0));
    let step_counter = steps.clone();
    let leader_loop = tokio::spawn(run(
        handle.clone(),
        raft.clone(),
        StepRunner::new(TEST_TIMEOUT, move || create_ten_networks(step_counter.clone())),
        stop.clone(),
    ));
    let mut applied = machine.applied();
    let all_created = applied.wait_for(|_| machine.state().networks().count() == 10);
    tokio::time::timeout(Duration::from_secs(10), all_created)
        .await
        .unwrap()
        .unwrap();

    // While the loop runs, the handle has a term, and cluster time is not behind the stored state.
    assert!(handle.watch_term().borrow().is_some());
    assert!(handle.with_seen(|_, now| now).unwrap() >= machine.state().newest_time());

    // A network that was written twice would have a version above 1.
    let rewritten = machine
        .state()
        .networks()
        .filter(|network| network.meta.version != 1)
        .count();
    assert_eq!(rewritten, 0, "with one step in flight, no step uses stale state");
    stop.cancel();
    leader_loop.await.unwrap();
    assert!(
        handle.with_seen(|_, now| now).is_none(),
        "the observed state is dropped with the leadership"
    );
    raft.shutdown().await;
}

#[tokio::test]
async fn resyncs_after_a_step_panics() {
    let dir = tempfile::tempdir().unwrap();
    let (machine, raft) = start_single_manager(dir.path()).await;
    let (handle, stop) = (LeaderHandle::new(machine.clone()), CancellationToken::new());

    // The first reconciler panics. The loop must discard it and build a second one, which works.
    let reconcilers_built = AtomicU64::new(0);
    let runner = StepRunner::new(TEST_TIMEOUT, move || {
        match reconcilers_built.fetch_add(1, Ordering::SeqCst) {
            0 => Box::new(|_, _, _| panic!("simulated reconciler bug")),
            _ => create_ten_networks(Arc::default()),
        }
    });
    let leader_loop = tokio::spawn(run(handle.clone(), raft.clone(), runner, stop.clone()));
    eventually("all ten networks exist", || {
        machine.state().networks().count() == 10
    })
    .await;
    assert!(handle.supervisor().problem(handle.now()).is_some());
    stop.cancel();
    leader_loop.await.unwrap();
    raft.shutdown().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn transfers_leadership_when_a_step_hangs() {
    let mut group = bed::TestGroup::start(3, |_| {}).await;
    let stuck_leader = group.leader().await;
    let stop = CancellationToken::new();
    let stop_on_drop = stop.clone().drop_guard();
    let unblock = stop.clone();
    // Each step blocks until the test ends, and so exceeds the watchdog deadline of 100 ms.
    let runner = StepRunner::new(Duration::from_millis(100), move || {
        let unblock = unblock.clone();
        Box::new(move |_, _, _| {
            futures::executor::block_on(unblock.cancelled());
            ReconcileStep::default()
        })
    });
    let handle = LeaderHandle::new(Arc::new(StateMachine::new()));
    let leader_loop = tokio::spawn(run(
        handle,
        group.hosts[stuck_leader].raft().clone(),
        runner,
        stop,
    ));
    let has_new_leader = || {
        group
            .running()
            .any(|host| host != stuck_leader && group.leadership(host).is_ready_leader())
    };
    eventually("another manager is the leader", has_new_leader).await;
    drop(stop_on_drop);
    leader_loop.await.unwrap();
    group.stop().await;
}

/// An ack is a node's confirmation that it has applied its assignments. It wakes the idle loop only if the
/// last step set `awaits_acks`.
#[tokio::test]
async fn ack_wakes_the_loop_only_if_awaited() {
    let machine = Arc::new(StateMachine::new());
    let (handle, mut applied) = (LeaderHandle::new(machine.clone()), machine.applied());

    // The ack stays pending until a wait consumes it, so one is enough for both cases.
    handle.notify_ack();
    for awaits_acks in [false, true] {
        let step = ReconcileStep {
            awaits_acks,
            ..ReconcileStep::default()
        };
        let woken = wait(&handle, &mut applied, &step);
        let woken = tokio::time::timeout(Duration::from_millis(50), woken).await;
        assert_eq!(woken.is_ok(), awaits_acks);
    }
}

#[tokio::test]
async fn commits_a_large_step_in_order_and_drops_only_an_oversized_transaction() {
    let dir = tempfile::tempdir().unwrap();
    let (machine, raft) = start_single_manager(dir.path()).await;
    let count = CHUNK_CHANGES_MAX * (CHUNKS_IN_FLIGHT + 1);
    let mut networks: Vec<_> = (0..count as u64).map(numbered_network).collect();
    networks[CHUNK_CHANGES_MAX].spec.name = "x".repeat(raft::MAX_ENTRY_BYTES);
    let transactions = networks.into_iter().map(|network| {
        let mut transaction = Transaction::new();
        transaction.put(network);
        transaction
    });

    commit(&LeaderHandle::new(machine.clone()), &raft, transactions.collect())
        .await
        .unwrap();

    let state = machine.state();
    assert_eq!(state.networks().count(), count - 1);
    assert!(
        state
            .networks()
            .is_sorted_by_key(|network| network.meta.changed_at)
    );
    raft.shutdown().await;
}

#[test]
fn splits_a_large_step_into_ordered_chunks() {
    // A chunk is one Raft proposal of at most 250 changes.
    let transactions: Vec<Transaction> = (0..600)
        .map(|number| {
            let mut transaction = Transaction::new();
            transaction.put(numbered_network(number));
            transaction
        })
        .collect();
    let chunked = chunks(transactions.clone());
    assert!(chunked.len() == 3 && chunked.iter().all(|chunk| chunk.len() <= 250));
    assert_eq!(chunked.concat(), transactions);
    assert!(chunks(Vec::new()).is_empty());
}

/// Raft has its own Tokio runtime, so a busy API cannot delay it. The test's runtime stands in for the API's.
#[tokio::test]
async fn raft_commits_while_the_runtime_of_the_api_is_blocked() {
    let dir = tempfile::tempdir().unwrap();
    let (config, machine) = (RaftConfig::new(dir.path()), Arc::new(StateMachine::new()));
    let (_runtime, raft) = RaftRuntime::start(config, machine, Arc::new(NoPeers))
        .await
        .unwrap();
    raft.initialize("n", "127.0.0.1:1").await.unwrap();
    eventually("the manager is the leader", || {
        raft.current_leadership().is_ready_leader()
    })
    .await;
    // Block the test's only thread without yielding, so that only Raft's own runtime can make progress.
    let mut proposal = std::pin::pin!(raft.propose(Vec::new()));
    let started = std::time::Instant::now();
    while futures::FutureExt::now_or_never(tokio::task::unconstrained(&mut proposal))
        .map(Result::unwrap)
        .is_none()
    {
        assert!(started.elapsed() < TEST_TIMEOUT, "the proposal was not committed");
        std::thread::sleep(Duration::from_millis(10));
    }
    raft.shutdown().await;
}

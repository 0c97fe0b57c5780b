//! Tests of the leader loop on a real Raft log.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use shoal_core::state::Group;
use shoal_core::step::Step;
use shoal_proto::id::NetworkId;
use shoal_proto::network::{Network, NetworkSpec};
use shoal_proto::time::Timestamp;
use tokio_util::sync::CancellationToken;

use super::{LeaderHandle, chunks, run, wait};
use crate::decider::{Decide, Decider};
use crate::machine::StateMachine;
use crate::raft::bed_test::{self, PATIENCE, eventually};
use crate::raft::{self, Dial, DialError, Manager, RaftConfig, RaftHandle, RaftRuntime};

struct Nobody;

#[async_trait::async_trait]
impl Dial for Nobody {
    async fn channel(&self, manager: &Manager) -> Result<tonic::transport::Channel, DialError> {
        Err(DialError {
            manager: manager.clone(),
            reason: "there is nobody else".to_owned(),
        })
    }
}

async fn alone(dir: &std::path::Path) -> (Arc<StateMachine>, RaftHandle) {
    let machine = Arc::new(StateMachine::new());
    let raft = raft::start(RaftConfig::new(dir), machine.clone(), Arc::new(Nobody))
        .await
        .unwrap();
    raft.initialize("n", "127.0.0.1:1").await.unwrap();
    (machine, raft)
}

fn network(number: u64) -> Network {
    let id = NetworkId::new(Timestamp::from_ms(1), number.into());
    let spec = NetworkSpec {
        name: format!("net{number}"),
        ..NetworkSpec::default()
    };
    Network::new(id, None, spec)
}

/// Returns a reconciler that creates one network per step until there are ten. It relies on each step seeing
/// the previous step's write.
fn ten_networks(steps: Arc<AtomicU64>) -> Decide {
    Box::new(move |state, _, _| {
        steps.fetch_add(1, Ordering::SeqCst);
        let there = state.networks().count() as u64;
        let mut step = Step::default();
        if there < 10 {
            let mut group = Group::new();
            group.put(network(there));
            step.push(group);
        }
        step
    })
}

#[tokio::test]
async fn a_leader_decides_step_by_step_until_nothing_is_left_and_then_rests() {
    let dir = tempfile::tempdir().unwrap();
    let (machine, raft) = alone(dir.path()).await;
    let (handle, stop) = (LeaderHandle::new(machine.clone()), CancellationToken::new());
    let steps = Arc::new(AtomicU64::new(0));
    let counted = steps.clone();
    let running = tokio::spawn(run(
        handle.clone(),
        raft.clone(),
        Decider::new(PATIENCE, move || ten_networks(counted.clone())),
        stop.clone(),
    ));
    let mut applied = machine.applied();
    let all_there = applied.wait_for(|_| machine.state().networks().count() == 10);
    tokio::time::timeout(Duration::from_secs(10), all_there)
        .await
        .unwrap()
        .unwrap();
    assert!(handle.leads().borrow().is_some());
    assert!(handle.hear(|_, now| now).unwrap() >= machine.state().newest_time());
    let conflicts = machine
        .state()
        .networks()
        .filter(|network| network.meta.version != 1)
        .count();
    assert_eq!(
        conflicts, 0,
        "one step in flight: none decides on what it has not seen"
    );
    stop.cancel();
    running.await.unwrap();
    assert!(
        handle.hear(|_, now| now).is_none(),
        "without leadership nothing is heard"
    );
    raft.shutdown().await;
}

#[tokio::test]
async fn a_leader_whose_step_panics_looks_at_everything_anew() {
    let dir = tempfile::tempdir().unwrap();
    let (machine, raft) = alone(dir.path()).await;
    let (handle, stop) = (LeaderHandle::new(machine.clone()), CancellationToken::new());
    let made = AtomicU64::new(0);
    let decider = Decider::new(PATIENCE, move || match made.fetch_add(1, Ordering::SeqCst) {
        0 => Box::new(|_, _, _| panic!("a mistake in what it remembers")),
        _ => ten_networks(Arc::default()),
    });
    let running = tokio::spawn(run(handle, raft.clone(), decider, stop.clone()));
    eventually("all is decided", || machine.state().networks().count() == 10).await;
    stop.cancel();
    running.await.unwrap();
    raft.shutdown().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_leader_whose_step_does_not_end_hands_over() {
    let mut group = bed_test::Group::of(3, |_| {}).await;
    let stuck = group.leader().await;
    let stop = CancellationToken::new();
    let end = stop.clone().drop_guard();
    let until = stop.clone();
    let decider = Decider::new(Duration::from_millis(100), move || {
        let until = until.clone();
        Box::new(move |_, _, _| {
            futures::executor::block_on(until.cancelled());
            Step::default()
        })
    });
    let handle = LeaderHandle::new(Arc::new(StateMachine::new()));
    let running = tokio::spawn(run(handle, group.hosts[stuck].raft().clone(), decider, stop));
    let another_leads = || group.running().any(|n| n != stuck && group.now(n).may_decide());
    eventually("another manager leads", another_leads).await;
    drop(end);
    running.await.unwrap();
    group.stop().await;
}

#[tokio::test]
async fn the_word_of_a_node_wakes_a_leader_who_waits_for_it_and_no_other() {
    let machine = Arc::new(StateMachine::new());
    let (handle, mut applied) = (LeaderHandle::new(machine.clone()), machine.applied());
    handle.acknowledged();
    for awaits_acks in [false, true] {
        let step = Step {
            awaits_acks,
            ..Step::default()
        };
        let woken = wait(&handle, &mut applied, &step);
        let woken = tokio::time::timeout(Duration::from_millis(50), woken).await;
        assert_eq!(woken.is_ok(), awaits_acks);
    }
}

#[test]
fn a_large_step_is_written_in_pieces_in_its_order() {
    let groups: Vec<Group> = (0..600)
        .map(|number| {
            let mut group = Group::new();
            group.put(network(number));
            group
        })
        .collect();
    let pieces = chunks(groups.clone());
    assert!(pieces.len() == 3 && pieces.iter().all(|piece| piece.len() <= 250));
    assert_eq!(pieces.concat(), groups);
    assert!(chunks(Vec::new()).is_empty());
}

#[tokio::test]
async fn raft_commits_while_the_runtime_of_the_api_is_blocked() {
    let dir = tempfile::tempdir().unwrap();
    let (config, machine) = (RaftConfig::new(dir.path()), Arc::new(StateMachine::new()));
    let (_runtime, raft) = RaftRuntime::start(config, machine, Arc::new(Nobody))
        .await
        .unwrap();
    raft.initialize("n", "127.0.0.1:1").await.unwrap();
    eventually("it leads", || raft.leadership_now().may_decide()).await;
    // Block the test's only thread without yielding, so that only Raft's own runtime can make progress.
    let (mut proposal, began) = (
        std::pin::pin!(raft.propose(Vec::new())),
        std::time::Instant::now(),
    );
    while futures::FutureExt::now_or_never(tokio::task::unconstrained(&mut proposal))
        .map(Result::unwrap)
        .is_none()
    {
        assert!(began.elapsed() < PATIENCE, "nothing was committed");
        std::thread::sleep(Duration::from_millis(10));
    }
    raft.shutdown().await;
}

//! Tests of node failure detection. They use the default settings: a heartbeat every 2 s, a timeout of 6 s,
//! and a grace period of 30 s for the Docker Engine.
//!
//! `Seen` is the leader's in-memory record of agent sessions and heartbeats. A new `Seen` stands for a newly
//! elected leader.

use std::collections::BTreeMap;

use proptest::prelude::*;
use shoal_proto::id::{NodeId, SessionId};
use shoal_proto::object::cluster::ClusterSpec;
use shoal_proto::object::node::{NodeDescription, NodeState};
use shoal_proto::object::task::TaskState;
use shoal_proto::time::Timestamp;

use super::{HeartbeatPolicy, LivenessCache, SessionStart, decide, start_session};
use crate::fixture::Fixture;
use crate::ids::IdSource;
use crate::leader::Leader;
use crate::seen::{EngineHealth, Seen};
use crate::state::Change;

/// The session number that is stored for a new fixture node.
const EPOCH: u64 = 1;
/// The log index that a heartbeat acknowledges. It has no effect on liveness.
const APPLIED_INDEX: u64 = 0;

/// Creates a cluster with one ready node and a newly elected leader.
fn one_node() -> (Fixture, NodeId, Seen) {
    let mut fixture = Fixture::new();
    let node = fixture.node();
    let seen = Seen::new(fixture.now);
    (fixture, node, seen)
}

fn session(fixture: &mut Fixture) -> SessionId {
    fixture.ids.session(fixture.now)
}

/// Runs and applies a liveness check. Returns the node's state and the time of the next check.
fn check(fixture: &mut Fixture, seen: &Seen, node: NodeId) -> (NodeState, Option<Timestamp>) {
    let step = decide(&fixture.state, seen, fixture.now);
    fixture.transactions(step.transactions);
    (fixture.state.node(node).unwrap().status.state, step.wake_at)
}

#[test]
fn node_is_down_after_three_missed_heartbeats_and_ready_after_the_next() {
    let (mut fixture, node, mut seen) = one_node();
    let session = session(&mut fixture);
    seen.session_opened(node, session, EPOCH, fixture.now);
    let deadline = fixture.now + 6_000;
    assert_eq!(
        check(&mut fixture, &seen, node),
        (NodeState::Ready, Some(deadline))
    );
    fixture.now = fixture.now + 5_999;
    assert_eq!(check(&mut fixture, &seen, node).0, NodeState::Ready);
    fixture.now = deadline;
    assert_eq!(check(&mut fixture, &seen, node).0, NodeState::Down);
    let reason = fixture.state.node(node).unwrap().status.reason.clone().unwrap();
    assert!(reason.to_string().contains("no heartbeat"), "{reason}");
    seen.heartbeat(node, session, APPLIED_INDEX, fixture.now).unwrap();
    assert_eq!(check(&mut fixture, &seen, node).0, NodeState::Ready);
}

#[test]
fn host_shutdown_marks_the_node_down_until_its_next_session() {
    let (mut fixture, node, mut seen) = one_node();
    let first = session(&mut fixture);
    seen.session_opened(node, first, EPOCH, fixture.now);
    seen.host_shutdown(node, first).unwrap();
    assert_eq!(check(&mut fixture, &seen, node).0, NodeState::Down);
    let reason = fixture.state.node(node).unwrap().status.reason.clone().unwrap();
    assert_eq!(reason.to_string(), "the host is shutting down");
    seen.heartbeat(node, first, APPLIED_INDEX, fixture.now).unwrap();
    assert_eq!(check(&mut fixture, &seen, node).0, NodeState::Down);
    let second = session(&mut fixture);
    seen.session_opened(node, second, EPOCH, fixture.now);
    assert_eq!(check(&mut fixture, &seen, node).0, NodeState::Ready);
}

#[test]
fn announced_restart_gets_a_grace_period_once() {
    let (mut fixture, node, mut seen) = one_node();
    let first = session(&mut fixture);
    seen.session_opened(node, first, EPOCH, fixture.now);
    seen.agent_stopping(node, first).unwrap();
    seen.session_closed(node, first);
    let deadline = fixture.now + 30_000;
    fixture.now = fixture.now + 29_999;
    assert_eq!(
        check(&mut fixture, &seen, node),
        (NodeState::Ready, Some(deadline))
    );
    fixture.now = deadline;
    assert_eq!(check(&mut fixture, &seen, node).0, NodeState::Down);
    let second = session(&mut fixture);
    seen.session_opened(node, second, EPOCH, fixture.now);
    assert_eq!(
        check(&mut fixture, &seen, node),
        (NodeState::Ready, Some(fixture.now + 6_000))
    );
}

#[test]
fn closed_session_does_not_mark_the_node_down() {
    let (mut fixture, node, mut seen) = one_node();
    let session = session(&mut fixture);
    seen.session_opened(node, session, EPOCH, fixture.now);
    seen.session_closed(node, session);
    fixture.now = fixture.now + 5_000;
    assert_eq!(check(&mut fixture, &seen, node).0, NodeState::Ready);
}

#[test]
fn new_leader_restarts_and_doubles_heartbeat_deadlines() {
    let (mut fixture, node, _) = one_node();
    fixture.now = fixture.now + 1_000_000;
    let seen = Seen::new(fixture.now);
    let deadline = fixture.now + 2 * HeartbeatPolicy::of(&fixture.state).timeout_ms();
    assert_eq!(
        check(&mut fixture, &seen, node),
        (NodeState::Ready, Some(deadline))
    );
    fixture.now = deadline;
    assert_eq!(check(&mut fixture, &seen, node), (NodeState::Down, None));
}

#[test]
fn only_the_default_period_grows_with_the_cluster() {
    let periods = |heartbeat_period_ms| {
        let spec = ClusterSpec {
            heartbeat_period_ms,
            ..ClusterSpec::default()
        };
        [1, 599, 600, 2_000, 65_535].map(|nodes| HeartbeatPolicy::new(&spec, nodes).period_ms)
    };
    assert_eq!(periods(2_000), [2_000, 2_000, 3_000, 10_000, 60_000]);
    assert_eq!(periods(1_000), [1_000; 5]);
    assert_eq!(periods(5_000), [5_000; 5]);
}

#[test]
fn new_leader_of_a_large_cluster_waits_longer() {
    let (mut fixture, node, _) = one_node();
    for _ in 1..600 {
        fixture.node();
    }
    let seen = Seen::new(fixture.now);
    let deadline = fixture.now + 18_000;
    fixture.now = fixture.now + 12_000;
    assert_eq!(
        check(&mut fixture, &seen, node),
        (NodeState::Ready, Some(deadline))
    );
}

#[test]
fn node_with_an_unreachable_manager_times_out_sooner() {
    let (mut fixture, node, mut seen) = one_node();
    seen.set_unreachable_managers(vec![node]);
    // The shorter deadline is 2.5 heartbeat periods.
    fixture.now = fixture.now + 4_999;
    assert_eq!(check(&mut fixture, &seen, node).0, NodeState::Ready);
    fixture.now = fixture.now + 1;
    assert_eq!(check(&mut fixture, &seen, node).0, NodeState::Down);
}

#[test]
fn new_leader_extends_deadlines_while_agents_connect() {
    let (mut fixture, node, mut seen) = one_node();
    let (other, session) = (NodeId::new(fixture.now, 7), SessionId::new(fixture.now, 7));
    // A first session shortly before the deadline of 12 s extends it to two periods from now.
    fixture.now = fixture.now + 11_000;
    seen.session_opened(other, session, EPOCH + 1, fixture.now);
    fixture.now = fixture.now + 3_999;
    // An agent that keeps reconnecting does not count again, and neither does a node that has just joined.
    seen.session_opened(other, session, EPOCH + 2, fixture.now);
    seen.session_opened(NodeId::new(fixture.now, 8), session, 1, fixture.now);
    assert_eq!(check(&mut fixture, &seen, node).0, NodeState::Ready);
    fixture.now = fixture.now + 1;
    assert_eq!(check(&mut fixture, &seen, node).0, NodeState::Down);
}

#[test]
fn failover_extends_the_deadline_of_a_closed_session_only() {
    let (mut fixture, closed, mut seen) = one_node();
    let (open, session) = (fixture.node(), session(&mut fixture));
    seen.session_opened(closed, session, EPOCH, fixture.now);
    seen.session_opened(open, session, EPOCH, fixture.now);
    seen.session_closed(closed, session);
    // Another agent reaches the new leader a second before both deadlines.
    fixture.now = fixture.now + 5_000;
    seen.session_opened(NodeId::new(fixture.now, 7), session, EPOCH + 1, fixture.now);
    let extended = fixture.now + 4_000;
    fixture.now = fixture.now + 1_000;
    assert_eq!(check(&mut fixture, &seen, open).0, NodeState::Down);
    assert_eq!(
        check(&mut fixture, &seen, closed),
        (NodeState::Ready, Some(extended))
    );
    fixture.now = extended;
    assert_eq!(check(&mut fixture, &seen, closed).0, NodeState::Down);
    // A later agent does not bring the node back.
    seen.session_opened(NodeId::new(fixture.now, 8), session, EPOCH + 1, fixture.now);
    assert_eq!(check(&mut fixture, &seen, closed), (NodeState::Down, None));
}

#[test]
fn node_that_never_connected_stays_unknown() {
    let (mut fixture, node, seen) = one_node();
    let mut status = fixture.state.node(node).unwrap().status.clone();
    status.state = NodeState::Unknown;
    fixture.change(Change::NodeStatus {
        node,
        status: Box::new(status),
    });
    fixture.now = fixture.now + 1_000_000;
    assert_eq!(check(&mut fixture, &seen, node), (NodeState::Unknown, None));
}

#[test]
fn unresponsive_engine_is_down_after_the_grace_period_until_it_responds() {
    let (mut fixture, node, mut seen) = one_node();
    let session = session(&mut fixture);
    seen.session_opened(node, session, EPOCH, fixture.now);
    seen.set_engine_health(node, session, EngineHealth::Unresponsive, fixture.now)
        .unwrap();
    let grace_ends = fixture.now + 30_000;
    // Sends a heartbeat with the Engine's health at the time `at`, and returns the node's state.
    let mut beat = |fixture: &mut Fixture, at, health| {
        fixture.now = at;
        seen.heartbeat(node, session, APPLIED_INDEX, at).unwrap();
        seen.set_engine_health(node, session, health, at).unwrap();
        check(fixture, &seen, node).0
    };
    let before = Timestamp::from_ms(grace_ends.as_ms() - 1);
    assert_eq!(
        beat(&mut fixture, before, EngineHealth::Unresponsive),
        NodeState::Ready
    );
    assert_eq!(
        beat(&mut fixture, grace_ends, EngineHealth::Unresponsive),
        NodeState::EngineDown
    );
    assert_eq!(
        beat(&mut fixture, grace_ends + 1, EngineHealth::Unresponsive),
        NodeState::EngineDown
    );
    assert_eq!(
        beat(&mut fixture, grace_ends + 2, EngineHealth::Responsive),
        NodeState::Ready
    );
}

#[test]
fn waits_until_a_new_session_is_committed() {
    let (mut fixture, node, mut seen) = one_node();
    let session = session(&mut fixture);
    // The state still has the previous epoch.
    seen.session_opened(node, session, EPOCH + 1, fixture.now);
    fixture.now = fixture.now + 100_000;
    assert_eq!(check(&mut fixture, &seen, node), (NodeState::Ready, None));
}

#[test]
fn returning_node_stays_ready_between_the_commit_and_the_start_of_its_session() {
    let (mut fixture, node, seen) = one_node();
    fixture.now = fixture.now + 100_000;
    assert_eq!(check(&mut fixture, &seen, node).0, NodeState::Down);
    let start = SessionStart {
        description: NodeDescription::default(),
        boot_id: "b2".to_owned(),
        addr: None,
    };
    let (_, change) = start_session(
        &fixture.state,
        fixture.state.node(node).unwrap(),
        start,
        fixture.now,
    );
    fixture.change(change);
    let deadline = fixture.now + 6_000;
    assert_eq!(
        check(&mut fixture, &seen, node),
        (NodeState::Ready, Some(deadline))
    );
    // The session never starts.
    fixture.now = deadline;
    assert_eq!(check(&mut fixture, &seen, node).0, NodeState::Down);
}

#[test]
fn rebooted_host_stays_down_until_its_tasks_have_ended() {
    for reports_the_end in [true, false] {
        let (mut fixture, node, mut seen) = one_node();
        let web = fixture.service("web", 1);
        let task = fixture.task(web, 1, Some(node), TaskState::Running);
        fixture.mark_down(node);
        let start = SessionStart {
            description: NodeDescription::default(),
            boot_id: "b2".to_owned(),
            addr: None,
        };
        let (epoch, change) = start_session(
            &fixture.state,
            fixture.state.node(node).unwrap(),
            start,
            fixture.now,
        );
        fixture.change(change);
        let session = session(&mut fixture);
        seen.session_opened(node, session, epoch, fixture.now);
        assert_eq!(check(&mut fixture, &seen, node).0, NodeState::Down);
        if reports_the_end {
            let mut status = Box::new(fixture.get_task(task).status);
            (status.state, status.epoch) = (TaskState::Failed, epoch);
            fixture.change(Change::TaskStatus { task, node, status });
        } else {
            fixture.now = fixture.now + fixture.state.cluster_spec().engine_grace_ms;
            seen.heartbeat(node, session, 0, fixture.now).unwrap();
        }
        assert_eq!(check(&mut fixture, &seen, node).0, NodeState::Ready);
    }
}

#[test]
fn engine_of_a_rebooted_host_gets_no_grace_period() {
    let (mut fixture, node, mut seen) = one_node();
    let web = fixture.service("web", 1);
    fixture.task(web, 1, Some(node), TaskState::Running);
    let start = SessionStart {
        description: NodeDescription::default(),
        boot_id: "b2".to_owned(),
        addr: None,
    };
    let (epoch, change) = start_session(
        &fixture.state,
        fixture.state.node(node).unwrap(),
        start,
        fixture.now,
    );
    fixture.change(change);
    let session = session(&mut fixture);
    seen.session_opened(node, session, epoch, fixture.now);
    assert_eq!(check(&mut fixture, &seen, node).0, NodeState::Ready);
    seen.set_engine_health(node, session, EngineHealth::Unresponsive, fixture.now)
        .unwrap();
    assert_eq!(check(&mut fixture, &seen, node).0, NodeState::EngineDown);
}

#[test]
fn node_keeps_its_tasks_but_gets_no_new_ones_while_its_engine_is_silent() {
    let (mut fixture, node, mut seen) = one_node();
    let session = session(&mut fixture);
    seen.session_opened(node, session, EPOCH, fixture.now);
    let mut leader = Leader::new(IdSource::from_seed(2));
    fixture.service("first", 1);
    fixture.settle(&mut leader);
    fixture.node();
    for (health, name, tasks) in [
        (EngineHealth::Unresponsive, "second", 1),
        (EngineHealth::Responsive, "third", 2),
    ] {
        seen.set_engine_health(node, session, health, fixture.now)
            .unwrap();
        assert_eq!(check(&mut fixture, &seen, node).0, NodeState::Ready);
        assert!(decide(&fixture.state, &seen, fixture.now).transactions.is_empty());
        fixture.service(name, 2);
        fixture.settle(&mut leader);
        let running = fixture.running_on().into_iter().filter(|id| *id == node);
        assert_eq!(running.count(), tasks, "{health:?}");
    }
}

#[test]
fn new_session_leaves_an_engine_down_until_it_responds() {
    let (mut fixture, node, mut seen) = one_node();
    let mut status = Box::new(fixture.state.node(node).unwrap().status.clone());
    status.state = NodeState::EngineDown;
    fixture.change(Change::NodeStatus { node, status });
    let start = SessionStart {
        description: NodeDescription::default(),
        boot_id: String::new(),
        addr: None,
    };
    let (epoch, change) = start_session(
        &fixture.state,
        fixture.state.node(node).unwrap(),
        start,
        fixture.now,
    );
    fixture.change(change);
    let session = session(&mut fixture);
    seen.session_opened(node, session, epoch, fixture.now);
    assert_eq!(check(&mut fixture, &seen, node).0, NodeState::EngineDown);
    for (health, state) in [
        (EngineHealth::Unresponsive, NodeState::EngineDown),
        (EngineHealth::Responsive, NodeState::Ready),
    ] {
        seen.set_engine_health(node, session, health, fixture.now)
            .unwrap();
        assert_eq!(check(&mut fixture, &seen, node).0, state);
    }
}

#[test]
fn new_session_updates_the_epoch_and_description() {
    let (mut fixture, node, _) = one_node();
    let description = NodeDescription {
        hostname: "new".to_owned(),
        ..NodeDescription::default()
    };
    let start = SessionStart {
        description,
        boot_id: "b2".to_owned(),
        addr: None,
    };
    let (epoch, change) = start_session(
        &fixture.state,
        fixture.state.node(node).unwrap(),
        start,
        fixture.now,
    );
    fixture.change(change);
    let status = &fixture.state.node(node).unwrap().status;
    assert_eq!((epoch, status.epoch, status.boot_id.as_str()), (2, 2, "b2"));
    assert_eq!(fixture.state.node(node).unwrap().name(), "new");
}

#[test]
fn timeout_uses_the_period_last_sent_to_the_node() {
    let (mut fixture, node, mut seen) = one_node();
    let session = session(&mut fixture);
    seen.session_opened(node, session, EPOCH, fixture.now);
    seen.set_heartbeat_period(node, session, 2_000).unwrap();
    let mut cluster = fixture.state.cluster().unwrap().as_ref().clone();
    cluster.spec.heartbeat_period_ms = 100;
    let mut transaction = crate::state::Transaction::new();
    transaction.put(cluster);
    fixture.transactions(vec![transaction]);
    fixture.now = fixture.now + 1_000;
    assert_eq!(
        check(&mut fixture, &seen, node).0,
        NodeState::Ready,
        "the node has not received the new period yet"
    );
    // Once the node has the period of 100 ms, three missed heartbeats take 300 ms.
    seen.heartbeat(node, session, APPLIED_INDEX, fixture.now).unwrap();
    seen.set_heartbeat_period(node, session, 100).unwrap();
    fixture.now = fixture.now + 300;
    assert_eq!(check(&mut fixture, &seen, node).0, NodeState::Down);
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 64, failure_persistence: None, ..ProptestConfig::default() })]

    #[test]
    fn liveness_depends_only_on_each_nodes_own_heartbeats(cases in prop::collection::vec(0_u8..4, 1..12)) {
        let mut fixture = Fixture::new();
        let (mut seen, mut expected) = (Seen::new(fixture.now), BTreeMap::new());
        for case in cases {
            // The cases: 0 has no session, 1 has a session that times out, 2 has one that opened a second
            // later and is still alive, and 3 has a session but is no longer in the state.
            let node = if case == 3 { fixture.ids.node(fixture.now) } else { fixture.node() };
            if case > 0 {
                let session = session(&mut fixture);
                let late_ms = if case == 1 { 0 } else { 1_000 };
                seen.session_opened(node, session, EPOCH, fixture.now + late_ms);
            }
            if case < 3 {
                expected.insert(node, if case == 1 { NodeState::Down } else { NodeState::Ready });
            }
        }
        fixture.now = fixture.now + 6_000;
        let step = decide(&fixture.state, &seen, fixture.now);
        fixture.transactions(step.transactions);
        let nodes = fixture.state.nodes();
        let states: BTreeMap<NodeId, NodeState> = nodes.map(|node| (node.id, node.status.state)).collect();
        prop_assert_eq!(states, expected);
    }
}

proptest! {
    #[test]
    fn cache_matches_a_full_scan(steps in prop::collection::vec((0..11_u8, 0..3_usize, 0..4_000_u64), 1..60)) {
        let mut fixture = Fixture::new();
        let nodes = [(); 3].map(|()| (fixture.node(), session(&mut fixture)));
        let (mut seen, mut cache) = (Seen::new(fixture.now), LivenessCache::default());
        for (kind, node, ms) in steps {
            let (node, session) = nodes[node];
            let now = fixture.now;
            match kind {
                0 => seen.session_opened(node, session, EPOCH + ms % 2, now),
                1 => drop(seen.heartbeat(node, session, APPLIED_INDEX, now)),
                2 => drop(seen.set_heartbeat_period(node, session, ms)),
                3 if ms % 2 == 0 => drop(seen.set_engine_health(node, session, EngineHealth::Unresponsive, now)),
                3 => drop(seen.set_engine_health(node, session, EngineHealth::Responsive, now)),
                4 => seen.set_unreachable_managers(vec![node]),
                5 => drop(seen.host_shutdown(node, session)),
                6 => fixture.edit_node(node, |node| node.status.epoch = EPOCH + ms % 2),
                7 => seen.session_closed(node, session),
                _ => fixture.now = now + ms,
            }
            let cached = cache.decide(&fixture.state, &seen, fixture.now);
            let full = decide(&fixture.state, &seen, fixture.now);
            prop_assert_eq!(&cached.transactions, &full.transactions);
            // The cache may wake the leader early, but never late.
            prop_assert!(full.wake_at.is_none_or(|due| cached.wake_at.is_some_and(|at| at <= due)));
            // Some proposals are rejected.
            if ms % 5 != 0 {
                fixture.transactions(full.transactions);
            }
        }
    }
}

#[test]
fn new_session_needs_no_full_scan() {
    let (mut fixture, node, mut seen) = one_node();
    fixture.node();
    let mut cache = LivenessCache::default();
    cache.decide(&fixture.state, &seen, fixture.now);
    let last = cache.0.unwrap();
    seen.session_opened(node, session(&mut fixture), EPOCH, fixture.now);
    assert!(seen.nodes_since(&last.seen).unwrap().eq([node]));
    let step = last.update(&fixture.state, &seen, fixture.now).unwrap();
    assert_eq!(step.wake_at, Some(fixture.now + 6_000));
}

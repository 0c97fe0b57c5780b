//! Tests `Leader`, the reconciler that computes the next changes from the cluster state.
//!
//! The tests run without Raft or agents. They call `Leader::step` on an in-memory `Fixture`, apply the
//! returned changes, and simulate the agents' status reports. They cover which services are marked dirty (due
//! for reconciliation), when scheduling is held back, and that the incrementally updated node cache matches
//! the state.

use proptest::prelude::*;
use shoal_proto::digest::Digest;
use shoal_proto::id::{NodeId, ServiceId};
use shoal_proto::object::cluster::{Cluster, Restore};
use shoal_proto::object::node::Availability;
use shoal_proto::object::service::{RestartCondition, SchedulingMode, TaskTemplate};
use shoal_proto::object::task::{DesiredState, Fault, Task, TaskState, TaskStatus};
use shoal_proto::spec::resources::Resources;

use super::Leader;
use crate::fixture::Fixture;
use crate::ids::IdSource;
use crate::scheduler::filter::PlacementRequest;
use crate::scheduler::node_view::NodeView;
use crate::scheduler::{NodeCache, SuitabilityCache};
use crate::seen::Seen;
use crate::state::Change;
use crate::step::ReconcileStep;

/// Returns the nodes that can take a task of `template`, least loaded first.
fn nodes_by_load(nodes: &NodeCache, service: ServiceId, template: &TaskTemplate) -> Vec<NodeId> {
    let request = PlacementRequest::new(service, Digest::of(&[]), template);
    let mut order: Vec<NodeId> = Vec::new();
    loop {
        let mut is_next = |view: &NodeView| !order.contains(&view.id());
        let Some(node) = nodes.least_loaded(&request, &mut SuitabilityCache::default(), &mut is_next) else {
            return order;
        };
        order.push(node);
    }
}

/// The cached values of one node that the scheduler uses to place a service's tasks.
#[derive(Debug, PartialEq)]
struct NodeSummary {
    node: NodeId,
    total_replicas: u32,
    service_replicas: u32,
    failure_penalty: usize,
    free: Resources,
}

/// Returns the summary of each node in the cache, for comparing two caches.
fn summarize_nodes(nodes: &NodeCache, service: ServiceId, fixture: &Fixture) -> Vec<NodeSummary> {
    // The digest that the fixture gives to revision 1.
    let digest = Digest::of(&1_u64.to_be_bytes());
    let summaries = nodes.iter().map(|view| NodeSummary {
        node: view.id(),
        total_replicas: view.total_replicas(),
        service_replicas: view.replicas(service),
        failure_penalty: view.failure_penalty(&fixture.state, service, digest, fixture.now),
        free: view.free(None),
    });
    summaries.collect()
}

/// Simulates the agents: moves every assigned task to its desired state.
fn run_agents(fixture: &mut Fixture) {
    let active = fixture
        .state
        .tasks()
        .filter(|task| !task.status.state.is_terminal());
    let active: Vec<Task> = active.map(|task| Task::clone(task)).collect();
    for task in active {
        let next = match task.plan.desired {
            DesiredState::Ready => TaskState::Ready,
            DesiredState::Running => TaskState::Running,
            _ => TaskState::Shutdown,
        };
        if let Some(node) = task.plan.node.filter(|_| task.status.state < next) {
            fixture.report(task.id, node, next, 1);
        }
    }
}

/// Reports the `nth` running task as failed, if there is one.
fn fail_task(fixture: &mut Fixture, nth: usize) {
    let mut running = fixture
        .state
        .tasks()
        .filter(|task| task.status.state == TaskState::Running);
    let failing = running.nth(nth).map(|task| Task::clone(task));
    drop(running);
    let Some(task) = failing else {
        return;
    };
    let status = TaskStatus {
        state: TaskState::Failed,
        since: fixture.now,
        epoch: 1,
        fault: Fault::Own,
        ..TaskStatus::default()
    };
    fixture.change(Change::TaskStatus {
        task: task.id,
        node: task.plan.node.unwrap(),
        status: Box::new(status),
    });
}

/// Runs leader steps until one is empty, and returns that step.
fn settle(leader: &mut Leader, fixture: &mut Fixture, seen: &Seen) -> ReconcileStep {
    for _ in 0..20 {
        let step = leader.step(&fixture.state, seen, fixture.now);
        if step.transactions.is_empty() {
            return step;
        }
        fixture.transactions(step.transactions);
    }
    panic!("the leader did not settle");
}

/// Before a task stops, it is removed from load balancing. The leader sets `awaits_acks` until the nodes have
/// acknowledged that removal.
#[test]
fn awaits_acks_while_a_task_drains() {
    let mut fixture = Fixture::new();
    let (node, network) = (fixture.node(), fixture.network("net", "10.1.0.0/24"));
    let web = fixture.service_on("web", 2, &[network]);
    for (slot, address) in [(1, [10_u8, 1, 0, 1]), (2, [10, 1, 0, 2])] {
        let task = fixture.task_with(web, slot, Some(node), |task| {
            task.plan.addresses = vec![(network, address.into())];
        });
        fixture.report(task, node, TaskState::Running, 1);
    }
    let mut leader = Leader::new(IdSource::from_seed(5));
    let mut seen = Seen::new(fixture.now);
    let session = fixture.ids.session(fixture.now);
    seen.session_opened(node, session, 1, fixture.now);
    seen.heartbeat(node, session, 0, fixture.now).unwrap();
    assert!(!settle(&mut leader, &mut fixture, &seen).awaits_acks);
    // Scaling down drains a task, until the node acknowledges the index in a heartbeat.
    fixture.edit_service(web.id, |web| {
        web.settings.mode = SchedulingMode::Replicated { replicas: 1 }
    });
    assert!(settle(&mut leader, &mut fixture, &seen).awaits_acks);
    let index = fixture.state.index();
    seen.heartbeat(node, session, index, fixture.now).unwrap();
    assert!(!settle(&mut leader, &mut fixture, &seen).awaits_acks);
}

/// Runs the leader and the agents until they are idle, without advancing the clock.
fn run_until_idle(fixture: &mut Fixture, leader: &mut Leader) {
    let mut seen = Seen::new(fixture.now);
    for node in fixture.state.nodes() {
        let session = fixture.ids.session(fixture.now);
        seen.session_opened(node.id, session, 1, fixture.now);
        seen.heartbeat(node.id, session, 0, fixture.now).unwrap();
    }
    for _ in 0..20 {
        let transactions = leader.step(&fixture.state, &seen, fixture.now).transactions;
        fixture.transactions(transactions);
        run_agents(fixture);
    }
}

#[test]
fn unschedulable_empty_slot_does_not_block_an_update() {
    let mut fixture = Fixture::new();
    fixture.node();
    // The node has capacity for two tasks.
    let mut template = TaskTemplate::default();
    template.resources.reservations.memory_bytes = 3 << 30;
    let web = fixture
        .service_with(
            "web",
            SchedulingMode::Replicated { replicas: 3 },
            template.clone(),
        )
        .id;
    fixture.edit_service(web, |web| {
        web.settings.restart.condition = RestartCondition::None;
        // The clock stands still.
        web.settings.update.set_delay(0);
    });
    let mut leader = Leader::new(IdSource::from_seed(5));
    run_until_idle(&mut fixture, &mut leader);
    // The failed task's slot stays empty, and the third slot gets the capacity.
    fail_task(&mut fixture, 0);
    run_until_idle(&mut fixture, &mut leader);
    "app:2".clone_into(&mut template.container.image);
    let new_revision = fixture.revision(web, 2, template);
    fixture.begin_rollout(web, new_revision);
    run_until_idle(&mut fixture, &mut leader);
    let tasks = fixture.state.tasks();
    let running = tasks.filter(|task| task.status.state == TaskState::Running);
    let revisions: Vec<_> = running.map(|task| task.plan.revision).collect();
    assert_eq!(revisions, [new_revision; 2]);
}

#[test]
fn cluster_spec_change_marks_every_service_dirty() {
    let mut fixture = Fixture::new();
    let web = fixture.service("web", 1).id;
    let mut leader = Leader::new(IdSource::from_seed(5));
    leader.mark_changes(&fixture.state);
    leader.dirty_services.clear();
    let mut cluster = Cluster::clone(fixture.state.cluster().unwrap());
    cluster.spec.task_history_limit = 1;
    fixture.put(cluster);
    leader.mark_changes(&fixture.state);
    assert!(leader.dirty_services.contains(&web));
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 64, failure_persistence: None, ..ProptestConfig::default() })]

    /// Applies random scale, task failure, drain and agent events. After each one, the leader's node cache
    /// must equal a cache that is rebuilt from the state.
    #[test]
    fn node_cache_matches_the_state(events in prop::collection::vec((0_u8..8, 0_usize..8), 1..60)) {
        let mut fixture = Fixture::new();
        let nodes = [fixture.node(), fixture.node(), fixture.node()];
        let mut template = TaskTemplate::default();
        template.resources.reservations.memory_bytes = 3 << 30;
        let web = fixture.service_with("web", SchedulingMode::Replicated { replicas: 4 }, template.clone()).id;
        fixture.edit_service(web, |web| web.settings.restart.delay_ms = 0);
        let mut leader = Leader::new(IdSource::from_seed(5));
        let seen = Seen::new(fixture.now);
        for (action, choice) in events {
            match action {
                0 => fixture.edit_service(web, |web| {
                    web.settings.mode = SchedulingMode::Replicated { replicas: choice as u64 };
                }),
                1 | 2 => fail_task(&mut fixture, choice),
                3 => fixture.edit_node(nodes[choice % 3], |node| {
                    node.plan.availability = if choice < 3 { Availability::Drain } else { Availability::Active };
                }),
                _ => run_agents(&mut fixture),
            }
            let mut transactions = leader.step(&fixture.state, &seen, fixture.now).transactions;
            if choice % 3 == 0 && !transactions.is_empty() {
                // Drop one transaction to simulate a conflict.
                transactions.remove(choice % transactions.len());
            }
            fixture.transactions(transactions);
            leader.mark_changes(&fixture.state);
            let rebuilt = NodeCache::new(&fixture.state);
            prop_assert_eq!(summarize_nodes(&leader.nodes, web, &fixture), summarize_nodes(&rebuilt, web, &fixture));
            for template in [&template, &TaskTemplate::default()] {
                prop_assert_eq!(nodes_by_load(&leader.nodes, web, template), nodes_by_load(&rebuilt, web, template));
            }
        }
    }
}

#[test]
fn nothing_is_scheduled_during_the_pause_after_a_restore() {
    let mut fixture = Fixture::new();
    let mut leader = Leader::new(IdSource::from_seed(7));
    let set_paused = |fixture: &mut Fixture, paused| {
        let mut cluster = Cluster::clone(fixture.state.cluster().unwrap());
        let (backup_at, restored_at) = (fixture.now, fixture.now);
        cluster.restore = Some(Restore {
            backup_at,
            restored_at,
            paused,
        });
        fixture.put(cluster);
    };
    set_paused(&mut fixture, true);
    let node = fixture.node();
    fixture.service("web", 1);
    fixture.settle(&mut leader);
    assert_eq!(fixture.state.tasks().count(), 0);
    assert!(fixture.state.node(node).unwrap().plan.overlay.is_some());
    set_paused(&mut fixture, false);
    fixture.settle(&mut leader);
    assert_eq!(fixture.running_on(), [node]);
}

#[test]
fn places_a_task_only_on_an_agent_with_the_required_feature_level() {
    let mut fixture = Fixture::new();
    let mut leader = Leader::new(IdSource::from_seed(7));
    let node = fixture.node();
    let set_level = |fixture: &mut Fixture, level| {
        let mut status = Box::new(fixture.state.node(node).unwrap().status.clone());
        status.description.as_mut().unwrap().level = level;
        fixture.change(Change::NodeStatus { node, status });
    };
    set_level(&mut fixture, 0);
    let mut template = TaskTemplate::default();
    // `domain_name` needs an agent of feature level 2, so only the plain service can run at first.
    template.container.engine.domain_name = "example.com".to_owned();
    fixture.service_with("newer", SchedulingMode::default(), template);
    fixture.service("plain", 1);
    fixture.settle(&mut leader);
    assert_eq!(fixture.running_on(), [node]);
    let pending = fixture
        .state
        .tasks()
        .find_map(|task| task.plan.pending.clone())
        .unwrap();
    assert!(
        pending.to_string().contains("agent older than level 2"),
        "{pending}"
    );
    set_level(&mut fixture, 2);
    fixture.settle(&mut leader);
    assert_eq!(fixture.running_on(), [node, node]);
}

//! N+1 capacity check: finds a node that cannot fail without leaving a task pending.
//!
//! For each node in turn, the scheduler tries to place the node's tasks on the other nodes. The work is
//! bounded, so the check can run on every status request.

use std::cmp::Reverse;
use std::collections::BTreeSet;
use std::sync::Arc;

use shoal_proto::id::{NodeId, ServiceId, TaskId};
use shoal_proto::node::{Node, NodeState};
use shoal_proto::reason::{Obstacle, Reason};
use shoal_proto::resources::Resources;
use shoal_proto::service::SlotKey;
use shoal_proto::task::{DesiredState, Task};
use shoal_proto::time::Timestamp;

use crate::ids::IdSource;
use crate::orchestrator::draft::{Draft, NewTask};
use crate::orchestrator::slot::is_open;
use crate::scheduler::{self, Nodes};
use crate::state::State;
use crate::why::Look;
use crate::why::amount::{AMOUNTS, Amount};

/// Work limit for one check, in evaluations of one node for one service.
pub const LOOKS_MAX: u64 = 1_000_000;

/// The size of a task that needs a whole node, in parts per million.
const WHOLE_PPM: u64 = 1_000_000;

/// The result of the N+1 capacity check.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Spare {
    /// Number of nodes with tasks that would have to move.
    pub nodes: usize,
    /// Number of those nodes that were checked. Nodes with the largest tasks are checked first.
    pub checked: usize,
    /// The first node failure found that would leave a task pending.
    pub loss: Option<Loss>,
}

/// A node failure that would leave a task pending.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Loss {
    /// The node that fails.
    pub node: NodeId,
    /// The node's name.
    pub node_name: String,
    /// The service of the pending task.
    pub service: ServiceId,
    /// The task's name, such as `web.1`.
    pub task_name: String,
    /// The reason why the task would stay pending.
    pub reason: String,
    /// Whether a volume pins the task to the node, so that more capacity would not help.
    pub is_bound: bool,
}

/// Checks one node at a time until it finds one that the cluster cannot lose. A task pinned by a volume is
/// reported only if no other task is at risk.
#[must_use]
pub fn spare(state: &State, now: Timestamp) -> Spare {
    let mut nodes = full_nodes(state);
    // Large tasks are the hardest to place. Check them first, in case the work limit is reached.
    let most = most_of_any(state);
    nodes.sort_by_cached_key(|(node, tasks)| {
        let largest = tasks.iter().map(|task| size(state, task, &most)).max();
        (Reverse((largest, tasks.len())), node.name().into_owned(), node.id)
    });
    let mut found = Spare {
        nodes: nodes.len(),
        ..Spare::default()
    };
    let mut views = Nodes::of(state);
    let (look, all) = (Look::at(state, now), state.nodes().count() as u64);
    let mut looks = 0;
    for (node, tasks) in &nodes {
        let services: BTreeSet<ServiceId> = tasks.iter().map(|task| task.plan.service).collect();
        looks += services.len() as u64 * all + tasks.len() as u64;
        if looks > LOOKS_MAX && found.checked > 0 {
            break;
        }
        found.checked += 1;
        let loss = without(&look, &mut views, node, tasks);
        let worse = loss.as_ref().is_some_and(|loss| !loss.is_bound);
        if found.loss.is_none() || worse {
            found.loss = loss;
        }
        if worse {
            break;
        }
    }
    found
}

/// Returns the maximum of each resource over all nodes.
fn most_of_any(state: &State) -> Resources {
    let mut most = Resources::default();
    for known in state.nodes().filter_map(|node| node.status.description.as_ref()) {
        for what in AMOUNTS {
            let of = what.of_mut(&mut most);
            *of = (*of).max(what.of(&known.resources));
        }
    }
    most
}

/// Returns a task's largest reservation relative to the largest node, in parts per million. A task with
/// generic resources counts as a whole node, because few nodes advertise them.
fn size(state: &State, task: &Task, most: &Resources) -> u64 {
    let Some(template) = state.template_of(task) else {
        return 0;
    };
    if !template.generic.is_empty() {
        return WHOLE_PPM;
    }
    let asked = &template.resources.reservations;
    let part = |what: Amount| what.of(asked).saturating_mul(WHOLE_PPM) / what.of(most).max(1);
    AMOUNTS.into_iter().map(part).max().unwrap_or_default()
}

/// Returns the ready nodes that have tasks to move, with one task per slot. Global tasks are excluded.
fn full_nodes(state: &State) -> Vec<(&Arc<Node>, Vec<&Arc<Task>>)> {
    let ready = state.nodes().filter(|node| node.status.state == NodeState::Ready);
    let with_tasks = ready.map(|node| {
        let mut slots = BTreeSet::new();
        let moves = state.tasks_on_node(node.id).filter(|task| {
            let counts = task.plan.desired.wants_to_run() && is_open(task);
            let numbered = matches!(task.plan.slot, SlotKey::Number(_));
            counts && numbered && slots.insert((task.plan.service, task.plan.slot))
        });
        (node, moves.collect::<Vec<_>>())
    });
    with_tasks.filter(|(_, tasks)| !tasks.is_empty()).collect()
}

/// Returns a task that would stay pending if `node` failed, preferring one that is not pinned. Restores
/// `views` before returning.
fn without(look: &Look<'_>, views: &mut Nodes, node: &Arc<Node>, tasks: &[&Arc<Task>]) -> Option<Loss> {
    let state = look.state();
    let mut ids = IdSource::from_seed(0);
    let mut draft = Draft::new(state, &mut ids, look.now());
    views.change(node.id, |view| {
        Arc::make_mut(&mut view.node).status.state = NodeState::Down;
    });
    let mut made: Vec<TaskId> = Vec::new();
    for task in tasks {
        made.push(draft.create(NewTask {
            service: task.plan.service,
            slot: task.plan.slot,
            revision: task.plan.revision,
            desired: DesiredState::Ready,
            replaces: Some((task.id, Reason::NodeDown(node.id))),
            start_after: None,
        }));
    }
    scheduler::place(&mut draft, views, &made);
    let waiting = made
        .iter()
        .filter_map(|id| draft.task(*id))
        .filter(|task| task.plan.node.is_none());
    let losses = waiting.map(|task| Loss {
        node: node.id,
        node_name: node.name().into_owned(),
        service: task.plan.service,
        task_name: look.task_name(task),
        reason: task
            .plan
            .pending
            .as_deref()
            .map(|reason| look.reason(reason))
            .unwrap_or_default(),
        is_bound: task.plan.pending.as_deref().is_some_and(is_bound),
    });
    let first = losses.min_by_key(|loss| loss.is_bound);
    let mut touched: BTreeSet<NodeId> = draft.touched_nodes().collect();
    touched.insert(node.id);
    views.renew(state, &touched);
    first
}

/// Returns whether a volume on another node is among the obstacles in `reason`.
fn is_bound(reason: &Reason) -> bool {
    let Reason::NoSuitableNode(obstacles) = reason else {
        return false;
    };
    obstacles
        .iter()
        .any(|(obstacle, _)| matches!(obstacle, Obstacle::VolumeElsewhere { .. }))
}

#[cfg(test)]
mod tests {
    use shoal_proto::generic::{self, Quantity, Wish};
    use shoal_proto::service::{Mode, SlotKey, TaskTemplate};
    use shoal_proto::task::TaskState;

    use super::spare;
    use crate::fixture::{Fixture, data};

    /// Creates one single-task service per entry with that memory reservation in GiB, alternating between two
    /// 8 GiB nodes.
    fn filled(gib: &[u64]) -> Fixture {
        let mut fixture = Fixture::new();
        let nodes = [fixture.node(), fixture.node()];
        for (number, gib) in gib.iter().enumerate() {
            let mut template = TaskTemplate::default();
            template.resources.reservations.memory_bytes = gib << 30;
            let service =
                fixture.service_with(&format!("s{number}"), Mode::Replicated { replicas: 1 }, template);
            fixture.task(service, 1, Some(nodes[number % 2]), TaskState::Running);
        }
        fixture
    }

    #[test]
    fn a_cluster_with_room_can_spare_any_node() {
        let fixture = filled(&[3, 3, 2]);
        let found = spare(&fixture.state, fixture.now);
        assert_eq!((found.nodes, found.checked, &found.loss), (2, 2, &None));
    }

    #[test]
    fn the_first_node_that_cannot_be_spared_is_named_with_the_task() {
        let fixture = filled(&[3, 4, 2]);
        let found = spare(&fixture.state, fixture.now);
        // The node with the largest task is checked first, not the node with the most tasks.
        assert_eq!((found.nodes, found.checked), (2, 1));
        let loss = found.loss.unwrap();
        assert_eq!((loss.node_name.as_str(), loss.is_bound), ("n2", false));
        assert!(
            loss.reason.contains("1024 MiB memory missing on 1 node"),
            "{loss:?}"
        );
        assert_eq!(loss.task_name, "s1.1");
    }

    #[test]
    fn what_follows_one_loss_is_not_held_against_the_next() {
        // Either node's task fits on the other node, provided that the first check is undone.
        let fixture = filled(&[4, 4]);
        assert_eq!(spare(&fixture.state, fixture.now).loss, None);
    }

    #[test]
    fn a_card_that_no_other_node_has_free_is_missed() {
        let mut fixture = Fixture::new();
        let mut template = TaskTemplate::default();
        template
            .generic
            .insert("gpu".to_owned(), Wish::of(Quantity::Count(1)));
        let train = fixture.service_with("train", Mode::Replicated { replicas: 2 }, template);
        let nodes = [fixture.node(), fixture.node()];
        for (slot, node) in nodes.into_iter().enumerate() {
            fixture.lend(node, "gpu=a");
            fixture.task_with(train, slot as u64 + 1, Some(node), |task| {
                task.plan.given = generic::parse("gpu=a").unwrap();
                task.status.state = TaskState::Running;
            });
        }
        let loss = spare(&fixture.state, fixture.now).loss.unwrap();
        assert!(loss.reason.contains("1 gpu missing on 1 node"), "{loss:?}");
        for node in nodes {
            fixture.lend(node, "gpu=a,b");
        }
        assert_eq!(spare(&fixture.state, fixture.now).loss, None);
    }

    #[test]
    fn data_on_one_node_is_told_only_where_nothing_else_is_in_danger() {
        let mut fixture = filled(&[4, 4]);
        let node = fixture.state.nodes().next().unwrap().id;
        let mut template = TaskTemplate::default();
        template.container.mounts.push(data("db"));
        let db = fixture.service_with("db", Mode::Replicated { replicas: 1 }, template);
        fixture.home(db, 1, node);
        fixture.task(db, 1, Some(node), TaskState::Running);
        let loss = spare(&fixture.state, fixture.now).loss.unwrap();
        assert_eq!((loss.task_name.as_str(), loss.is_bound), ("db.1", true));
        let mut big = TaskTemplate::default();
        big.resources.reservations.memory_bytes = 1 << 30;
        let big = fixture.service_with("big", Mode::Replicated { replicas: 1 }, big);
        let other = fixture.state.nodes().last().unwrap().id;
        fixture.task(big, 1, Some(other), TaskState::Running);
        let loss = spare(&fixture.state, fixture.now).loss.unwrap();
        assert!(!loss.is_bound, "{loss:?}");
    }

    #[test]
    fn global_tasks_and_a_cluster_without_tasks_need_no_room() {
        let mut fixture = Fixture::new();
        let node = fixture.node();
        let log = fixture.service_with("log", Mode::Global, TaskTemplate::default());
        fixture.task_with(log, 1, Some(node), |task| {
            task.plan.slot = SlotKey::Node(node);
            task.status.state = TaskState::Running;
        });
        let found = spare(&fixture.state, fixture.now);
        assert_eq!((found.nodes, found.loss), (0, None));
    }
}

//! N+1 capacity check: finds a node that cannot fail without leaving a task pending.
//!
//! For each node in turn, the scheduler tries to place the node's tasks on the other nodes. The work is
//! bounded, so the check can run on every status request.

use std::cmp::Reverse;
use std::collections::BTreeSet;
use std::sync::Arc;

use shoal_proto::id::{NodeId, ServiceId, TaskId};
use shoal_proto::object::Cause;
use shoal_proto::object::node::{Node, NodeState};
use shoal_proto::object::reason::Reason;
use shoal_proto::object::service::SlotKey;
use shoal_proto::object::task::{DesiredState, Task};
use shoal_proto::spec::resources::Resources;
use shoal_proto::time::Timestamp;

use super::cluster::marked_down;
use super::fragile::{FragileService, Replicas, displaced_by};
use crate::draft::{Draft, NewTask};
use crate::explain::resource::{RESOURCE_KINDS, ResourceKind};
use crate::ids::IdSource;
use crate::scheduler::filter::VolumeBinding;
use crate::scheduler::{self, NodeCache, volumes};
use crate::state::predicates::is_unfinished;
use crate::state::{Proposal, State};
use crate::text;

/// Work limit for one check, in evaluations of one node for one service.
pub const EVALUATIONS_MAX: u64 = 1_000_000;

/// The size of a task that needs a whole node, in parts per million.
const WHOLE_PPM: u64 = 1_000_000;

/// The result of the N+1 capacity check.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct SpareCapacity {
    /// Number of nodes with tasks that would have to move.
    pub nodes: usize,
    /// Number of those nodes that were checked. Nodes with the largest tasks are checked first.
    pub checked: usize,
    /// The first node failure found that would leave a task pending.
    pub loss: Option<UnsafeNodeLoss>,
    /// The services that depend on one of the checked nodes, by name.
    pub fragile: BTreeSet<FragileService>,
}

/// A node failure that would leave a task pending.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct UnsafeNodeLoss {
    /// The node that fails.
    pub node: NodeId,
    pub node_name: String,
    /// The service of the pending task.
    pub service: ServiceId,
    /// The task's name, such as `web.1`.
    pub task_name: String,
    /// The reason why the task would stay pending.
    pub reason: String,
    /// Whether a volume pins the task to the node, so that more capacity would not help.
    pub is_pinned: bool,
}

/// Checks one node at a time, up to the work limit. Reports the task of the highest priority, and one that a volume pins
/// only if no other task is at risk.
pub fn check_spare_capacity(state: &State, now: Timestamp) -> SpareCapacity {
    let mut nodes = nodes_with_movable_tasks(state);
    // Large tasks are the hardest to place. Check them first, in case the work limit is reached.
    let max_resources = largest_resources(state);
    nodes.sort_by_cached_key(|(node, tasks)| {
        let largest = tasks
            .iter()
            .map(|task| task_size(state, task, &max_resources))
            .max();
        (Reverse((largest, tasks.len())), node.name().into_owned(), node.id)
    });
    let replicas = Replicas::new(state);
    let mut result = SpareCapacity {
        nodes: nodes.len(),
        fragile: replicas.lone_globals().collect(),
        ..SpareCapacity::default()
    };
    let mut node_cache = NodeCache::new(state);
    let node_count = state.node_count() as u64;
    let mut evaluations = 0;
    for (node, tasks) in &nodes {
        let services: BTreeSet<ServiceId> = tasks.iter().map(|task| task.plan.service).collect();
        evaluations += services.len() as u64 * node_count + tasks.len() as u64;
        if evaluations > EVALUATIONS_MAX && result.checked > 0 {
            break;
        }
        result.checked += 1;
        let mut ids = IdSource::from_seed(0);
        let mut after = state.clone();
        after.apply(
            state.index() + 1,
            &Proposal::new(now, Cause::default(), vec![marked_down(node, now)]),
        );
        let mut draft = Draft::new(&after, &mut ids, now);
        let replacements = replace_tasks(&mut draft, &mut node_cache, node, tasks);
        node_cache.refresh(state, &draft.touched_nodes().chain([node.id]).collect());
        result
            .fragile
            .extend(replicas.after_loss(node.id, &draft, &replacements));
        let losses = result
            .loss
            .take()
            .into_iter()
            .chain(pending_tasks(&draft, node, &replacements));
        // `false` sorts first, so a task that is not pinned is preferred.
        result.loss = losses.min_by_key(|loss| (loss.is_pinned, Reverse(state.priority_of(loss.service))));
    }
    result
}

/// Returns the maximum of each resource over all nodes.
fn largest_resources(state: &State) -> Resources {
    let mut max_resources = Resources::default();
    for description in state.nodes().filter_map(|node| node.status.description.as_ref()) {
        for resource in RESOURCE_KINDS {
            let maximum = resource.get_mut(&mut max_resources);
            *maximum = (*maximum).max(resource.get(&description.resources));
        }
    }
    max_resources
}

/// Returns a task's largest reservation relative to the largest node, in parts per million. A task with
/// generic resources counts as a whole node, because few nodes advertise them.
fn task_size(state: &State, task: &Task, max_resources: &Resources) -> u64 {
    let Some(template) = state.template_of(task) else {
        return 0;
    };
    if !template.generic.is_empty() {
        return WHOLE_PPM;
    }
    let reserved = &template.resources.reservations;
    let share = |resource: ResourceKind| {
        resource.get(reserved).saturating_mul(WHOLE_PPM) / resource.get(max_resources).max(1)
    };
    RESOURCE_KINDS.into_iter().map(share).max().unwrap_or_default()
}

/// Returns the ready nodes that have tasks to move, with one task per slot. Global tasks are excluded.
fn nodes_with_movable_tasks(state: &State) -> Vec<(&Arc<Node>, Vec<&Arc<Task>>)> {
    let ready = state.nodes().filter(|node| node.status.state == NodeState::Ready);
    let with_tasks = ready.map(|node| {
        let mut slots = BTreeSet::new();
        let movable = state.tasks_on_node(node.id).filter(|task| {
            let is_active = task.plan.desired.wants_to_run() && is_unfinished(task);
            let is_replica = matches!(task.plan.slot, SlotKey::Number(_));
            is_active && is_replica && slots.insert((task.plan.service, task.plan.slot))
        });
        (node, movable.collect::<Vec<_>>())
    });
    with_tasks.filter(|(_, tasks)| !tasks.is_empty()).collect()
}

/// Places a replacement for each task of `node`, which is down in the draft's state, and returns them.
fn replace_tasks(
    draft: &mut Draft<'_>,
    node_cache: &mut NodeCache,
    node: &Node,
    tasks: &[&Arc<Task>],
) -> Vec<TaskId> {
    node_cache.refresh(draft.state, &BTreeSet::from([node.id]));
    let mut created: Vec<TaskId> = Vec::new();
    for task in tasks {
        created.push(draft.create(NewTask {
            replica_set: task.plan.replica_set,
            service: task.plan.service,
            slot: task.plan.slot,
            revision: task.plan.revision,
            desired: DesiredState::Ready,
            replaces: Some((task.id, Reason::NodeDown(node.id))),
            start_after: None,
        }));
    }
    scheduler::place(draft, node_cache, &created);
    created
}

/// Describes the replacements for the tasks of `node` that found no place, or else the tasks that they displace.
fn pending_tasks(draft: &Draft<'_>, node: &Node, replacements: &[TaskId]) -> Vec<UnsafeNodeLoss> {
    let state = draft.state;
    let waiting = replacements
        .iter()
        .filter_map(|id| draft.task(*id))
        .filter(|task| task.plan.node.is_none());
    let losses = waiting.filter_map(|task| {
        let pending = task.plan.pending.as_deref();
        let is_pinned = is_pinned_to(draft, task, node.id);
        let (task, reason) = match task.plan.displacement() {
            Some((_, victims)) => (
                draft.task(*victims.first()?)?,
                displaced_by(state, task.plan.service),
            ),
            None => (
                task,
                pending
                    .map(|reason| text::reason(state, reason))
                    .unwrap_or_default(),
            ),
        };
        Some(UnsafeNodeLoss {
            node: node.id,
            node_name: node.name().into_owned(),
            service: task.plan.service,
            task_name: text::task_name(state, task),
            reason,
            is_pinned,
        })
    });
    losses.collect()
}

/// Returns whether the task needs data that only `node` has. Its pending reason cannot show that, because it has only
/// each node's first obstacle, which may be a constraint.
fn is_pinned_to(draft: &Draft<'_>, task: &Task, node: NodeId) -> bool {
    let template = draft.state.template_of(task);
    let binding = template.map(|template| volumes::binding(draft, template, task));
    let Some(VolumeBinding::Pinned(locations)) = binding else {
        return false;
    };
    locations
        .iter()
        .any(|location| location.nodes == BTreeSet::from([node]))
}

#[cfg(test)]
mod tests {
    use shoal_proto::object::service::{SchedulingMode, SlotKey, TaskTemplate};
    use shoal_proto::object::task::TaskState;
    use shoal_proto::spec::generic::{self, Quantity, ResourceRequest};

    use super::check_spare_capacity;
    use crate::fixture::{Fixture, volume_mount};

    /// Creates one single-task service per entry with that memory reservation in GiB, alternating between two
    /// 8 GiB nodes.
    fn cluster_with_tasks(gib: &[u64]) -> Fixture {
        let mut fixture = Fixture::new();
        let nodes = [fixture.node(), fixture.node()];
        for (number, gib) in gib.iter().enumerate() {
            let mut template = TaskTemplate::default();
            template.resources.reservations.memory_bytes = gib << 30;
            let service = fixture.service_with(
                &format!("s{number}"),
                SchedulingMode::Replicated { replicas: 1 },
                template,
            );
            fixture.task(service, 1, Some(nodes[number % 2]), TaskState::Running);
        }
        fixture
    }

    #[test]
    fn passes_with_enough_capacity() {
        // The tasks total 8 GiB, so they all fit on either node.
        let fixture = cluster_with_tasks(&[3, 3, 2]);
        let result = check_spare_capacity(&fixture.state, fixture.now);
        assert_eq!((result.nodes, result.checked, &result.loss), (2, 2, &None));
    }

    #[test]
    fn reports_the_node_and_the_pending_task() {
        // Node n1 has 3 GiB free, which is 1 GiB too little for the task on n2.
        let fixture = cluster_with_tasks(&[3, 4, 2]);
        let result = check_spare_capacity(&fixture.state, fixture.now);
        // The node with the largest task is checked first, not the node with the most tasks.
        assert_eq!((result.nodes, result.checked), (2, 2));
        let loss = result.loss.unwrap();
        assert_eq!((loss.node_name.as_str(), loss.is_pinned), ("n2", false));
        assert!(
            loss.reason.contains("1 node needs 1024 MiB more memory"),
            "{loss:?}"
        );
        assert_eq!(loss.task_name, "s1.1");
    }

    #[test]
    fn reports_the_victim_of_a_task_that_can_displace() {
        let mut fixture = cluster_with_tasks(&[5, 5]);
        let first = fixture.state.service_named("s0").unwrap().id;
        fixture.edit_service(first, |service| service.settings.priority = 1);
        let loss = check_spare_capacity(&fixture.state, fixture.now).loss.unwrap();
        assert_eq!(
            (&*loss.task_name, &*loss.reason),
            ("s1.1", "s0 would displace it")
        );
    }

    #[test]
    fn node_checks_are_independent() {
        // Either node's task fits on the other node, provided that the first check is undone.
        let fixture = cluster_with_tasks(&[4, 4]);
        assert_eq!(check_spare_capacity(&fixture.state, fixture.now).loss, None);
    }

    #[test]
    fn detects_a_missing_spare_gpu() {
        let mut fixture = Fixture::new();
        let mut template = TaskTemplate::default();
        template
            .generic
            .insert("gpu".to_owned(), ResourceRequest::new(Quantity::Count(1)));
        let train = fixture.service_with("train", SchedulingMode::Replicated { replicas: 2 }, template);
        let nodes = [fixture.node(), fixture.node()];
        for (slot, node) in nodes.into_iter().enumerate() {
            fixture.advertise(node, "gpu=a");
            fixture.task_with(train, slot as u64 + 1, Some(node), |task| {
                task.plan.generic_resources = generic::parse("gpu=a").unwrap();
                task.status.state = TaskState::Running;
            });
        }
        let loss = check_spare_capacity(&fixture.state, fixture.now).loss.unwrap();
        assert!(loss.reason.contains("1 node needs 1 more gpu"), "{loss:?}");
        for node in nodes {
            fixture.advertise(node, "gpu=a,b");
        }
        assert_eq!(check_spare_capacity(&fixture.state, fixture.now).loss, None);
    }

    #[test]
    fn reports_a_pinned_task_only_if_no_other_is_at_risk() {
        let mut fixture = cluster_with_tasks(&[4, 4]);
        let node = fixture.state.nodes().next().unwrap().id;
        let mut template = TaskTemplate::default();
        template.container.mounts.push(volume_mount("db"));
        let db = fixture.service_with("db", SchedulingMode::Replicated { replicas: 1 }, template);
        fixture.pin_slot(db, 1, node);
        fixture.task(db, 1, Some(node), TaskState::Running);
        let loss = check_spare_capacity(&fixture.state, fixture.now).loss.unwrap();
        assert_eq!((loss.task_name.as_str(), loss.is_pinned), ("db.1", true));
        // One more GiB makes the total 9 GiB, which no longer fits on one node.
        let mut big = TaskTemplate::default();
        big.resources.reservations.memory_bytes = 1 << 30;
        let big = fixture.service_with("big", SchedulingMode::Replicated { replicas: 1 }, big);
        let other = fixture.state.nodes().last().unwrap().id;
        fixture.task(big, 1, Some(other), TaskState::Running);
        let loss = check_spare_capacity(&fixture.state, fixture.now).loss.unwrap();
        assert!(!loss.is_pinned, "{loss:?}");
    }

    #[test]
    fn a_constraint_does_not_hide_that_data_pins_a_task() {
        let mut fixture = Fixture::new();
        let nodes = [fixture.node(), fixture.node()];
        let mut template = TaskTemplate::default();
        template.container.mounts.push(volume_mount("db"));
        template
            .placement
            .constraints
            .push("node.hostname==n1".to_owned());
        let db = fixture.service_with("db", SchedulingMode::Replicated { replicas: 1 }, template);
        fixture.pin_slot(db, 1, nodes[0]);
        fixture.task(db, 1, Some(nodes[0]), TaskState::Running);
        let loss = check_spare_capacity(&fixture.state, fixture.now).loss.unwrap();
        assert!(loss.is_pinned, "{loss:?}");
    }

    #[test]
    fn ignores_global_tasks() {
        let mut fixture = Fixture::new();
        let node = fixture.node();
        let log = fixture.service_with("log", SchedulingMode::Global, TaskTemplate::default());
        fixture.task_with(log, 1, Some(node), |task| {
            task.plan.slot = SlotKey::Node(node);
            task.status.state = TaskState::Running;
        });
        let result = check_spare_capacity(&fixture.state, fixture.now);
        assert_eq!((result.nodes, result.loss), (0, None));
    }
}

//! Simple properties of stored nodes, tasks and services, defined once for all layers.

use std::net::IpAddr;
use std::sync::Arc;

use shoal_proto::level;
use shoal_proto::object::data::{DataMount, Storage};
use shoal_proto::object::node::{Availability, Node, NodeState};
use shoal_proto::object::overlap::{Handover, TaskTraits};
use shoal_proto::object::reason::Reason;
use shoal_proto::object::service::{SchedulingMode, Service, TaskTemplate};
use shoal_proto::object::task::{DesiredState, Fault, Task, TaskState, awaits_next_run};
use shoal_proto::object::update::{RolloutDirection, RolloutState, UpdateOrder, UpdatePolicy};
use shoal_proto::time::Timestamp;

use super::State;

/// Returns whether a node or its Docker Engine is down.
pub fn is_lost(node: &Node) -> bool {
    matches!(node.status.state, NodeState::Down | NodeState::EngineDown)
}

/// Returns whether a ready node's Engine does not respond. The node keeps its tasks for the grace period.
pub fn is_engine_silent(node: &Node) -> bool {
    is_engine_grace(node.status.state, node.status.reason.as_ref())
}

/// Returns whether a node's state and reason mark its Engine's grace period. A ready node has a message in no other case.
pub(crate) fn is_engine_grace(state: NodeState, reason: Option<&Reason>) -> bool {
    state == NodeState::Ready && matches!(reason, Some(Reason::Other(_)))
}

/// Returns whether a node's agent is too old to encrypt the traffic between nodes.
pub fn has_older_agent(node: &Node) -> bool {
    let description = node.status.description.as_ref();
    description.is_some_and(|agent| agent.level < level::FIFTH)
}

/// Returns whether the encryption in force covers the traffic between a node and any other.
pub fn has_encrypted_peer(state: &State, node: &Node) -> bool {
    let pairs = state.cluster().and_then(|cluster| cluster.encryption);
    let address = node.status.addr.map(|address| address.to_canonical());
    let (Some(pairs), Some(IpAddr::V4(host))) = (pairs, address) else {
        return false;
    };
    let mut peers = state.peers().iter();
    peers.any(|(id, peer)| *id != node.id && pairs.include(host, peer.host))
}

/// Returns whether a node's tasks must leave it, because it is drained or is being removed.
pub fn is_drained(node: &Node) -> bool {
    node.plan.removing_since.is_some() || node.plan.availability == Availability::Drain
}

/// Returns a task's node, or `None` if the task is unassigned or the node was removed.
pub fn node_of<'s>(state: &'s State, task: &Task) -> Option<&'s Arc<Node>> {
    state.node(task.plan.node?)
}

/// Returns whether a task is in a non-terminal state.
pub fn is_unfinished(task: &Task) -> bool {
    !task.status.state.is_terminal()
}

/// Returns whether a task has neither started running nor ended.
pub fn is_starting(task: &Task) -> bool {
    is_unfinished(task) && task.status.running_since.is_none()
}

/// Returns whether a task has ended with an error of its own.
pub fn has_crashed(task: &Task) -> bool {
    !is_unfinished(task) && task.status.fault == Fault::Own && task.status.state >= TaskState::Failed
}

/// Returns whether the task ended before its process existed, because the pull, the creation or the start failed.
pub fn could_not_start(task: &Task) -> bool {
    matches!(task.status.state, TaskState::Rejected | TaskState::Failed)
        && task.status.fault == Fault::Own
        && !has_started(task)
}

/// Returns whether the task's process is known to have existed.
pub fn has_started(task: &Task) -> bool {
    task.status.running_since.is_some() || task.status.exit_code.is_some()
}

/// Returns whether a task is on a node that exists and is not lost.
pub fn is_reachable(state: &State, task: &Task) -> bool {
    node_of(state, task).is_some_and(|node| !is_lost(node))
}

/// Returns whether a task is running on a node that is not lost.
pub fn is_running(state: &State, task: &Task) -> bool {
    task.status.state == TaskState::Running && is_reachable(state, task)
}

/// Returns whether a running task has yet to show that it still serves at the end of its trial.
pub fn awaits_confirmation(state: &State, task: &Task) -> bool {
    task.status.is_unconfirmed && task.plan.desired.wants_to_run() && is_running(state, task)
}

/// Returns the time when the node of an unfinished task was lost. The task's state is unknown from then on.
pub fn lost_since(state: &State, task: &Task) -> Option<Timestamp> {
    let node = node_of(state, task)?;
    (is_lost(node) && !task.status.state.is_terminal()).then_some(node.status.since)
}

/// Returns whether `task` should receive new connections, regardless of the state of its node.
pub fn accepts_connections(task: &Task) -> bool {
    task.plan.connection_drain.is_none() && would_accept_connections(task)
}

/// Returns whether `task` would receive new connections if it were not draining.
pub fn would_accept_connections(task: &Task) -> bool {
    task.status.state == TaskState::Running
        && task.status.healthy != Some(false)
        && matches!(task.plan.desired, DesiredState::Running | DesiredState::Complete)
}

/// Returns whether `task` could take connections: it runs, is not unhealthy, and its node is not lost.
pub fn is_serving(state: &State, task: &Task) -> bool {
    would_accept_connections(task) && is_reachable(state, task)
}

/// Returns whether `task` waits to start after its predecessor completed, as in a periodic service.
pub fn is_between_runs(state: &State, task: &Task) -> bool {
    let predecessor = task.plan.replaces().and_then(|(old, _)| state.task(old));
    let slot = state.slot(task.plan.service, task.plan.slot);
    awaits_next_run(task, predecessor.map(Arc::as_ref)) && slot.is_none_or(|slot| slot.crashes.is_none())
}

/// Returns whether a service has one task per node.
pub fn is_global(service: &Service) -> bool {
    matches!(
        service.settings.mode,
        SchedulingMode::Global | SchedulingMode::GlobalJob
    )
}

/// Returns the state of the service's latest rollout. A service without a rollout counts as completed.
pub fn rollout_state(service: &Service) -> RolloutState {
    service
        .rollout
        .as_ref()
        .map_or(RolloutState::Completed, |rollout| rollout.state)
}

/// Returns the rollback policy if the service's latest rollout is a rollback, and the update policy
/// otherwise.
pub fn policy_of(service: &Service) -> &UpdatePolicy {
    match service.rollout.as_ref().map(|rollout| rollout.direction) {
        Some(RolloutDirection::Rollback) => &service.settings.rollback,
        Some(RolloutDirection::Update) | None => &service.settings.update,
    }
}

/// Returns the order of the unfinished rollout, or of the next update if there is none.
pub fn update_order(service: &Service) -> UpdateOrder {
    let unfinished = service
        .rollout
        .as_ref()
        .filter(|rollout| rollout.state != RolloutState::Completed);
    (service.settings).order(unfinished.map_or(RolloutDirection::Update, |rollout| rollout.direction))
}

/// Returns the replacement of `old` by a task of the template `new`.
pub fn handover<'s>(state: &'s State, service: &Service, old: &Task, new: &'s TaskTemplate) -> Handover<'s> {
    Handover {
        order: update_order(service),
        old: state.template_of(old).map_or(new, Arc::as_ref),
        new,
        traits: traits_of(state, service, old),
    }
}

/// Returns a task's traits. An anonymous volume that the cluster keeps counts even while the service has several replicas.
pub fn traits_of(state: &State, service: &Service, task: &Task) -> TaskTraits {
    let mut traits = TaskTraits::of(&task.status, &service.settings);
    traits.has_image_volume |= kept_volume(state, service, task).is_some();
    traits
}

/// Returns an anonymous volume of the task that has a record.
pub fn kept_volume<'t>(state: &State, service: &Service, task: &'t Task) -> Option<&'t DataMount> {
    task.status.mounts.iter().find(|mount| {
        mount.storage == Storage::Written
            && service.settings.data_scope(&mount.destination).is_none()
            && state.volumes_named(&mount.source).next().is_some()
    })
}

/// Returns the names of a service's stack and of the service, as the origin of its data has them.
pub fn origin_names<'s>(state: &'s State, service: &'s Service) -> (&'s str, &'s str) {
    let stack = service.stack.and_then(|id| state.stack(id));
    (stack.map_or("", |stack| &stack.name), &service.name)
}

/// Returns the name under which a service shares host paths: that of its stack, or else its own.
pub fn host_path_owner<'s>(state: &'s State, service: &'s Service) -> &'s str {
    let stack = service.stack.and_then(|id| state.stack(id));
    stack.map_or(&service.name, |stack| &stack.name)
}

/// Returns the traits that any running task of the service has.
pub fn running_traits(state: &State, service: &Service) -> TaskTraits {
    let running = state
        .tasks_of_service(service.id)
        .filter(|task| would_accept_connections(task));
    running.fold(TaskTraits::default(), |all, task| {
        let traits = traits_of(state, service, task);
        TaskTraits {
            is_worker: all.is_worker || traits.is_worker,
            has_image_volume: all.has_image_volume || traits.has_image_volume,
        }
    })
}

//! What-if simulation of node failures and drains.
//!
//! The simulation runs the real leader on a copy of the state, with fake agents that respond instantly and
//! never fail. It first lets work in progress settle, then applies the events and advances a virtual clock
//! until the cluster is idle. Comparing the two states gives the outcome of each task. The real state is
//! never modified.
//!
//! `preview_placement` uses the same mechanism to preview a proposed change. `spare` is a cheaper check of
//! whether the cluster can lose any one node.

mod cluster;
mod compare;
pub mod fragile;
mod interruption;
mod placement;
mod release;
pub mod spare;

use std::collections::BTreeSet;

use shoal_proto::id::{NodeId, TaskId};
use shoal_proto::object::node::{Availability, Node, NodePlan, NodeRole, NodeState};
use shoal_proto::object::reason::Reason;
use shoal_proto::time::Timestamp;

use crate::ids::IdSource;
use crate::orchestrator::context::{ServiceContext, TaskNodeState};
use crate::state::State;
use crate::state::predicates::is_serving;
use cluster::DryRunCluster;
pub use placement::{PlacementPreview, preview_placement, state_after};
pub use release::validate_capacity;

/// Maximum number of leader steps in one simulation.
pub const STEPS_MAX: usize = 5_000;

/// Maximum cluster time that one simulation covers.
pub const HORIZON_MS: u64 = 60 * 60 * 1_000;

/// A simulated event on a node.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum SimulatedEvent {
    /// The node fails suddenly and permanently.
    Kill(NodeId),
    /// An operator drains the node.
    Drain(NodeId),
}

#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct SimulationResult {
    /// The outcome of each affected task, sorted by name.
    pub tasks: Vec<TaskOutcome>,
    /// Warnings for the operator, such as a loss of quorum.
    pub warnings: Vec<String>,
    /// Cluster time until the last change, assuming that agents respond instantly.
    pub duration_ms: u64,
}

/// The simulated outcome of one task.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct TaskOutcome {
    /// The task's name, such as `web.1`.
    pub name: String,
    pub task: TaskId,
    /// The task's current node.
    pub from: Option<NodeId>,
    pub result: SlotResult,
}

/// The result for the slot of an affected task.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum SlotResult {
    /// The task is replaced on the given node.
    Moved(NodeId),
    /// The slot has no running replacement, for the given reason.
    Pending(String),
    /// The task should leave its node but keeps running there, for the given reason.
    Stuck(String),
    /// The task stops and needs no replacement, for the given reason.
    Stopped(String),
}

impl SlotResult {
    /// Returns whether the slot needs a replacement task and does not get one.
    pub const fn is_loss(&self) -> bool {
        matches!(self, Self::Pending(_) | Self::Stuck(_))
    }
}

impl SimulationResult {
    /// Returns the number of tasks that need a replacement and do not get one.
    pub fn losses(&self) -> usize {
        self.tasks.iter().filter(|task| task.result.is_loss()).count()
    }
}

/// Simulates all `events` occurring together at `now`.
pub fn simulate(state: &State, events: &BTreeSet<SimulatedEvent>, now: Timestamp) -> SimulationResult {
    let mut cluster = DryRunCluster::new(state, now, IdSource::from_seed(state.index()));
    // Finish work that is already in progress, so that it is not attributed to the events.
    cluster.settle();
    let before = cluster.state.clone();
    let mut result = SimulationResult {
        warnings: warnings(&before, events),
        ..SimulationResult::default()
    };
    let started_at = cluster.now;
    for event in events {
        match event {
            SimulatedEvent::Kill(node) => cluster.kill(*node),
            SimulatedEvent::Drain(node) => {
                cluster.change_node(*node, |plan| plan.availability = Availability::Drain)
            }
        }
    }
    if !cluster.run() {
        result.warnings.push(format!(
            "the simulation did not finish within {STEPS_MAX} steps or {} minutes of cluster time; the \
             results are partial",
            HORIZON_MS / 60_000
        ));
    }
    result
        .warnings
        .extend(cluster.interruptions.warnings(&cluster.state, "drain"));
    result.duration_ms = cluster.settled_at.ms_since(started_at);
    let affected_nodes: BTreeSet<NodeId> = events.iter().map(SimulatedEvent::node).collect();
    result.tasks = compare::task_outcomes(state, &before, &cluster.state, &affected_nodes);
    result
}

/// Returns a warning for each service that would be interrupted or stranded if `node` got this plan.
pub fn node_change_warnings(state: &State, node: &Node, plan: NodePlan, now: Timestamp) -> Vec<String> {
    let mut templates = state
        .tasks_on_node(node.id)
        .filter_map(|task| state.template_of(task));
    let change = if plan.availability == Availability::Drain {
        "drain"
    } else if !state.has_separations() && templates.all(|template| template.placement.constraints.is_empty())
    {
        return Vec::new();
    } else if plan.role != node.plan.role {
        "change of role"
    } else {
        "change of labels"
    };
    let mut cluster = DryRunCluster::new(state, now, IdSource::from_seed(state.index()));
    cluster.settle();
    cluster.change_node(node.id, |stored| *stored = plan);
    cluster.run();
    let mut warnings = cluster.interruptions.warnings(&cluster.state, change);
    let (before, after) = (
        stranded_services(state, node.id),
        stranded_services(&cluster.state, node.id),
    );
    warnings.extend(after.difference(&before).map(|service| {
        format!(
            "after the {change}, {service} keeps running on {} but could not start again: see `shoal why {service}`",
            node.name()
        )
    }));
    warnings
}

/// Returns the names of the services with a running task that the node no longer suits.
fn stranded_services(state: &State, node: NodeId) -> BTreeSet<&str> {
    let serving = state.tasks_on_node(node).filter(|task| is_serving(state, task));
    serving
        .filter_map(|task| {
            let service = state.service(task.plan.service)?;
            let node_state = ServiceContext::new(state, service)?.task_node_state(task);
            matches!(node_state, TaskNodeState::MustLeave(Reason::NodeUnsuitable(..)))
                .then_some(service.name.as_str())
        })
        .collect()
}

impl SimulatedEvent {
    const fn node(&self) -> NodeId {
        match self {
            Self::Kill(node) | Self::Drain(node) => *node,
        }
    }
}

/// Returns warnings for a loss of quorum, and for events that have no effect.
fn warnings(state: &State, events: &BTreeSet<SimulatedEvent>) -> Vec<String> {
    let mut warnings = Vec::new();
    let managers: Vec<NodeId> = state
        .nodes()
        .filter(|node| node.plan.role == NodeRole::Manager)
        .map(|node| node.id)
        .collect();
    let killed = managers
        .iter()
        .filter(|id| events.contains(&SimulatedEvent::Kill(**id)))
        .count();
    let alive = managers.len() - killed;
    if killed > 0 && alive < managers.len() / 2 + 1 {
        warnings.push(format!(
            "{killed} of {} managers would be lost, leaving {alive} without quorum: running tasks continue, \
             but none of the changes below happen until quorum is restored",
            managers.len()
        ));
    }
    warnings.extend(events.iter().filter_map(|event| no_op_warning(state, event)));
    warnings
}

fn no_op_warning(state: &State, event: &SimulatedEvent) -> Option<String> {
    let node = state.node(event.node())?;
    let name = node.name();
    let state = node.status.state;
    match event {
        SimulatedEvent::Kill(_) if state != NodeState::Ready => {
            Some(format!("node {name} is already {state}"))
        }
        SimulatedEvent::Drain(_) if node.plan.availability == Availability::Drain => {
            Some(format!("node {name} is already drained"))
        }
        SimulatedEvent::Kill(_) | SimulatedEvent::Drain(_) => None,
    }
}

#[cfg(test)]
mod tests;

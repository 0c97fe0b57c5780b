//! RPCs that simulate node failures and drains, and that rebalance tasks.

use shoal_proto::wire;

use super::ClusterClient;
use crate::clock::request_id;

/// The result of a simulation.
#[derive(Debug, Clone, Default)]
pub struct Simulation {
    /// The affected tasks, sorted by name.
    pub tasks: Vec<TaskOutcome>,
    /// Warnings to show to the user.
    pub warnings: Vec<String>,
    /// The number of tasks that could not be rescheduled.
    pub unschedulable: u64,
    /// Simulated milliseconds until the cluster settles, excluding image pulls and container starts.
    pub duration_ms: u64,
    /// The Raft index of the response.
    pub index: u64,
}

/// The effect of a simulation or rebalance on one task.
#[derive(Debug, Clone, Default)]
pub struct TaskOutcome {
    /// The task's name, such as `web.2`.
    pub name: String,
    /// The task ID.
    pub task: String,
    /// The service ID.
    pub service: String,
    /// The name of the task's current node.
    pub from: String,
    /// `moves`, `pending`, `stays` or `stops`.
    pub result: String,
    /// The name of the destination node. Empty unless the task moves.
    pub to: String,
    /// Why the task does not move.
    pub reason: String,
}

/// The result of checking whether the cluster can absorb the loss of any one node.
#[derive(Debug, Clone, Default)]
pub struct SpareCapacity {
    /// The number of nodes with tasks that would have to move.
    pub nodes: u64,
    /// How many of those nodes were checked, fullest first.
    pub checked: u64,
    /// The first node failure found that would leave a task unschedulable.
    pub loss: Option<NodeLoss>,
    /// The services that the loss of one node would leave without a running replica.
    pub fragile: Vec<wire::FragileService>,
}

/// A node failure that would leave a task unschedulable.
#[derive(Debug, Clone, Default)]
pub struct NodeLoss {
    /// The node ID.
    pub node: String,
    pub node_name: String,
    /// The task's name.
    pub task: String,
    /// The service's name.
    pub service: String,
    /// Why the task could not be rescheduled.
    pub reason: String,
    /// Whether the task is pinned to the node by its data.
    pub is_pinned: bool,
}

pub(super) fn spare(spare: wire::Spare) -> SpareCapacity {
    let loss = NodeLoss {
        node: spare.node_id,
        node_name: spare.hostname,
        task: spare.task_name,
        service: spare.service_name,
        reason: spare.reason,
        is_pinned: spare.bound,
    };
    SpareCapacity {
        nodes: spare.nodes,
        checked: spare.checked,
        fragile: spare.fragile,
        loss: (!loss.node.is_empty()).then_some(loss),
    }
}

impl ClusterClient {
    /// Simulates the failure of the nodes in `kill` and a drain of those in `drain`.
    ///
    /// Fails if a node is unknown or listed twice.
    pub async fn simulate(&mut self, kill: &[String], drain: &[String]) -> anyhow::Result<Simulation> {
        let request = wire::SimulateRequest {
            kill: kill.to_vec(),
            drain: drain.to_vec(),
        };
        let response = self.call(request, async |c, r| c.simulate(r).await).await?;
        Ok(Simulation {
            tasks: response.tasks.into_iter().map(task_outcome).collect(),
            warnings: response.warnings,
            unschedulable: response.losses,
            duration_ms: response.lasted_ms,
            index: response.index,
        })
    }

    /// Moves tasks to the nodes that the scheduler would choose now. With `dry_run`, only computes the moves.
    /// Returns the moves and whether another call may find more.
    ///
    /// Fails if there is no leader.
    pub async fn rebalance(&mut self, dry_run: bool) -> anyhow::Result<(Vec<TaskOutcome>, bool)> {
        let request = wire::RebalanceRequest {
            request_id: request_id(),
            dry_run,
        };
        let response = self.call(request, async |c, r| c.rebalance(r).await).await?;
        Ok((
            response.tasks.into_iter().map(task_outcome).collect(),
            response.more,
        ))
    }
}

/// Converts a task's outcome.
fn task_outcome(message: wire::TaskFate) -> TaskOutcome {
    TaskOutcome {
        name: message.name,
        task: message.task_id,
        service: message.service_id,
        from: message.node_name,
        // A manager of 0.4.0 sends `waits`.
        result: message.end.replace("waits", "pending"),
        to: message.to_node_name,
        reason: message.reason,
    }
}

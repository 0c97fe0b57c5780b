//! Handles `Simulate`: resolves the nodes to kill or drain, and runs the simulation on a copy of the state.

use std::collections::BTreeSet;
use std::sync::Arc;

use shoal_core::simulate::{SimulatedEvent, SlotResult, TaskOutcome};
use shoal_core::state::State;
use shoal_proto::id::NodeId;
use shoal_proto::wire;
use tonic::{Request, Status};

use super::node;
use crate::api::Api;
use crate::names::node_name;
use crate::rpc::{RpcResult, error};

/// Maximum number of concurrent simulations per manager. Each occupies a thread until it finishes.
pub(crate) const SIMULATIONS_MAX: usize = 2;

pub(super) async fn simulate(
    api: &Api,
    request: Request<wire::SimulateRequest>,
) -> RpcResult<wire::Simulation> {
    let request = request.into_inner();
    let view = api.linearizable_view().await?;
    let events = events(api, &view.state, &request)?;
    let now = api.store.leader.now();
    let outcome = run_blocking(api, &view.state, move |state| {
        shoal_core::simulate::simulate(state, &events, now)
    });
    let outcome = outcome.await?;
    let losses = outcome.losses() as u64;
    let message = wire::Simulation {
        tasks: outcome
            .tasks
            .into_iter()
            .map(|task| outcome_to_wire(&view.state, task))
            .collect(),
        warnings: outcome.warnings,
        losses,
        lasted_ms: outcome.duration_ms,
        index: view.index(),
    };
    Ok(view.respond(message))
}

/// Runs an expensive computation over the state on a blocking thread. Fails if `SIMULATIONS_MAX` computations
/// are already running.
pub(super) async fn run_blocking<T: Send + 'static>(
    api: &Api,
    state: &Arc<State>,
    compute: impl FnOnce(&State) -> T + Send + 'static,
) -> Result<T, Status> {
    let permit = api.limits.simulations.try_acquire()?;
    let state = Arc::clone(state);
    let result = tokio::task::spawn_blocking(move || {
        let result = compute(&state);
        drop(permit);
        result
    });
    result.await.map_err(error::internal)
}

/// Resolves the nodes to kill or drain. Fails if there are none, or if a node is in both lists.
fn events(
    api: &Api,
    state: &State,
    request: &wire::SimulateRequest,
) -> Result<BTreeSet<SimulatedEvent>, Status> {
    let ids = |names: &[String]| -> Result<BTreeSet<NodeId>, Status> {
        names
            .iter()
            .map(|name| node::resolve(api, state, name).map(|node| node.id))
            .collect()
    };
    let (kill, drain) = (ids(&request.kill)?, ids(&request.drain)?);
    if kill.is_empty() && drain.is_empty() {
        return Err(Status::invalid_argument(
            "nothing to simulate: specify nodes to kill or drain",
        ));
    }
    if let Some(both) = kill.intersection(&drain).next() {
        let name = state.node(*both).map(|node| node.name()).unwrap_or_default();
        return Err(Status::invalid_argument(format!(
            "cannot both kill and drain node {name}: choose one"
        )));
    }
    let kill = kill.into_iter().map(SimulatedEvent::Kill);
    Ok(kill.chain(drain.into_iter().map(SimulatedEvent::Drain)).collect())
}

/// Converts the predicted outcome for one task: it moves to another node, waits, stays or stops.
pub(super) fn outcome_to_wire(state: &State, outcome: TaskOutcome) -> wire::TaskFate {
    let name = |id: NodeId| node_name(state, id);
    let (end, to, reason) = match outcome.result {
        SlotResult::Moved(to) => ("moves", Some(to), String::new()),
        SlotResult::Pending(reason) => ("pending", None, reason),
        SlotResult::Stuck(reason) => ("stays", None, reason),
        SlotResult::Stopped(reason) => ("stops", None, reason),
    };
    let service = state.task(outcome.task).map(|task| task.plan.service);
    wire::TaskFate {
        service_id: service.map(|id| id.to_string()).unwrap_or_default(),
        name: outcome.name,
        task_id: outcome.task.to_string(),
        node_id: outcome.from.map(|id| id.to_string()).unwrap_or_default(),
        node_name: outcome.from.map(name).unwrap_or_default(),
        end: end.to_owned(),
        to_node_id: to.map(|id| id.to_string()).unwrap_or_default(),
        to_node_name: to.map(name).unwrap_or_default(),
        reason,
    }
}

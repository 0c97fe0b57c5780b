//! Handles `Simulate`: resolves the nodes to kill or drain, and runs the simulation on a copy of the state.

use std::collections::BTreeSet;
use std::sync::Arc;

use shoal_core::simulate::{End, Event, Fate};
use shoal_core::state::State;
use shoal_proto::id::NodeId;
use shoal_proto::wire;
use tonic::{Request, Status};

use super::{Answer, node};
use crate::api::read::Freshness;
use crate::api::{Api, one_of};

/// Maximum number of concurrent simulations per manager. Each occupies a thread until it finishes.
pub(crate) const SIMULATIONS_MAX: usize = 2;

pub(super) async fn simulate(api: &Api, request: Request<wire::SimulateRequest>) -> Answer<wire::Simulation> {
    let asked = request.into_inner();
    let view = api.view(Freshness::Linearizable).await?;
    let events = events(api, &view.state, &asked)?;
    let now = api.inner.leader.now();
    let outcome = played(api, &view.state, move |state| {
        shoal_core::simulate::simulate(state, &events, now)
    });
    let outcome = outcome.await?;
    let losses = outcome.losses() as u64;
    let message = wire::Simulation {
        tasks: outcome
            .fates
            .into_iter()
            .map(|one| fate(&view.state, one))
            .collect(),
        warnings: outcome.warnings,
        losses,
        lasted_ms: outcome.lasted_ms,
        index: view.index(),
    };
    Ok(view.answer(message))
}

/// Runs an expensive computation over the state on a blocking thread. Fails if `SIMULATIONS_MAX` computations
/// are already running.
pub(super) async fn played<T: Send + 'static>(
    api: &Api,
    state: &Arc<State>,
    think: impl FnOnce(&State) -> T + Send + 'static,
) -> Result<T, Status> {
    let place = one_of(&api.inner.simulations, "simulations", SIMULATIONS_MAX)?;
    let state = Arc::clone(state);
    let found = tokio::task::spawn_blocking(move || {
        let found = think(&state);
        drop(place);
        found
    });
    found.await.map_err(|error| Status::internal(error.to_string()))
}

fn events(api: &Api, state: &State, asked: &wire::SimulateRequest) -> Result<BTreeSet<Event>, Status> {
    let ids = |names: &[String]| -> Result<BTreeSet<NodeId>, Status> {
        names
            .iter()
            .map(|name| node::meant(api, state, name).map(|node| node.id))
            .collect()
    };
    let (kill, drain) = (ids(&asked.kill)?, ids(&asked.drain)?);
    if kill.is_empty() && drain.is_empty() {
        return Err(Status::invalid_argument(
            "nothing to simulate: name nodes to kill or to drain",
        ));
    }
    if let Some(both) = kill.intersection(&drain).next() {
        let name = state.node(*both).map(|node| node.name()).unwrap_or_default();
        return Err(Status::invalid_argument(format!(
            "node {name} is to be killed and to be drained: say one of the two"
        )));
    }
    let kill = kill.into_iter().map(Event::Kill);
    Ok(kill.chain(drain.into_iter().map(Event::Drain)).collect())
}

pub(super) fn fate(state: &State, fate: Fate) -> wire::TaskFate {
    let name = |id: NodeId| {
        state
            .node(id)
            .map_or_else(|| id.to_string(), |node| node.name().into_owned())
    };
    let (end, to, reason) = match fate.end {
        End::Moves(to) => ("moves", Some(to), String::new()),
        End::Waits(reason) => ("waits", None, reason),
        End::Stays(reason) => ("stays", None, reason),
        End::Stops(reason) => ("stops", None, reason),
    };
    let service = state.task(fate.task).map(|task| task.plan.service);
    wire::TaskFate {
        service_id: service.map(|id| id.to_string()).unwrap_or_default(),
        name: fate.name,
        task_id: fate.task.to_string(),
        node_id: fate.from.map(|id| id.to_string()).unwrap_or_default(),
        node_name: fate.from.map(name).unwrap_or_default(),
        end: end.to_owned(),
        to_node_id: to.map(|id| id.to_string()).unwrap_or_default(),
        to_node_name: to.map(name).unwrap_or_default(),
        reason,
    }
}

//! The roll call before an operator switches a release back to its standby tasks.
//!
//! That switch is one write, planned from the stored state, in which a dead node stays ready until its heartbeats time
//! out. The request therefore waits until each standby node has responded or is marked down. If too few standby tasks are
//! left, the plan is a rolling rollback, during which the new tasks keep serving.
//!
//! The fallback set would also undo a switch to a dead node, but requests would fail until that node is marked down.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use shoal_core::orchestrator::release::switch;
use shoal_core::state::State;
use shoal_core::state::predicates::is_serving;
use shoal_proto::id::NodeId;
use shoal_proto::object::release::TaskRole;
use shoal_proto::object::service::Service;
use tokio::time::{Instant, sleep_until};
use tonic::Status;

use crate::api::{Api, refs};

const ROLL_CALL_TIMEOUT: Duration = Duration::from_secs(10);

/// Holds the roll call for a service and those that switch with it. The caller's write reports an unknown name.
pub(super) async fn confirm_service(api: &Api, reference: &str) -> Result<(), Status> {
    let state = api.state();
    let members = refs::service(&state, reference).map(|service| switch::members(&state, &service));
    confirm(api, &members.unwrap_or_default()).await
}

/// Holds the roll call for all services of a stack.
pub(super) async fn confirm_stack(api: &Api, reference: &str) -> Result<(), Status> {
    let state = api.state();
    let services = refs::stack(&state, reference).map(|stack| state.live_services(stack.id));
    confirm(api, &services.unwrap_or_default()).await
}

/// Waits until the stored state of the services' standby nodes is known to be true.
async fn confirm(api: &Api, services: &[Arc<Service>]) -> Result<(), Status> {
    let leader = &api.store.leader;
    let (mut acks, mut applied) = (leader.watch_acks(), api.store.machine.applied());
    let deadline = Instant::now() + ROLL_CALL_TIMEOUT;
    let mark = leader
        .with_seen(|seen, _| seen.heartbeat_mark())
        .unwrap_or_default();
    leader.request_heartbeats(&standby_nodes(&api.state(), services));
    let silent_node = || {
        let mut nodes = standby_nodes(&api.state(), services).into_iter();
        leader.with_seen(|seen, _| nodes.find(|node| !seen.has_responded(*node, mark)))
    };
    while let Some(node) = silent_node().flatten() {
        if Instant::now() >= deadline {
            return Err(Status::failed_precondition(format!(
                "node {node} runs standby tasks and does not respond: try again once `shoal node ls` shows it as \
                 down, or once its agent and Engine respond"
            )));
        }
        tokio::select! {
            Ok(()) = acks.changed() => {}
            Ok(()) = applied.changed() => {}
            () = sleep_until(deadline) => {}
        }
    }
    Ok(())
}

fn standby_nodes(state: &State, services: &[Arc<Service>]) -> BTreeSet<NodeId> {
    let standing_by = services.iter().flat_map(|service| {
        let tasks = state.tasks_of_service(service.id);
        tasks.filter(|task| service.role_of(&task.plan) == TaskRole::Standby && is_serving(state, task))
    });
    standing_by.filter_map(|task| task.plan.node).collect()
}

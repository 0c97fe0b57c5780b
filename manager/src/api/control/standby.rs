//! The roll call before an operator switches a release back to its standby tasks.
//!
//! That switch is one write, planned from the stored state, in which a dead node stays ready until its heartbeats time
//! out. The request therefore waits until each standby node has sent a heartbeat or is marked down. If too few standby
//! tasks are left, the plan is a rolling rollback, during which the new tasks keep serving.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use shoal_core::orchestrator::release::switch;
use shoal_core::state::State;
use shoal_core::state::predicates::is_serving;
use shoal_proto::id::NodeId;
use shoal_proto::object::release::TaskRole;
use shoal_proto::object::service::Service;
use tokio::time::{Instant, sleep};
use tonic::Status;

use crate::api::{Api, refs};

const ROLL_CALL_TIMEOUT: Duration = Duration::from_secs(10);
const POLL_INTERVAL: Duration = Duration::from_millis(5);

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
    let (asked_at, deadline) = (leader.now(), Instant::now() + ROLL_CALL_TIMEOUT);
    leader.request_heartbeats(&standby_nodes(&api.state(), services));
    loop {
        let mut nodes = standby_nodes(&api.state(), services).into_iter();
        let silent = leader.with_seen(|seen, _| {
            nodes.find(|node| {
                seen.node(*node)
                    .is_none_or(|node| node.last_heartbeat_at < asked_at)
            })
        });
        match silent.flatten() {
            None => return Ok(()),
            Some(_) if Instant::now() < deadline => sleep(POLL_INTERVAL).await,
            Some(node) => {
                return Err(Status::failed_precondition(format!(
                    "node {node} runs standby tasks and does not respond: try again once `shoal node ls` shows it as \
                     down, or once its agent is back"
                )));
            }
        }
    }
}

fn standby_nodes(state: &State, services: &[Arc<Service>]) -> BTreeSet<NodeId> {
    let standing_by = services.iter().flat_map(|service| {
        let tasks = state.tasks_of_service(service.id);
        tasks.filter(|task| service.role_of(&task.plan) == TaskRole::Standby && is_serving(state, task))
    });
    standing_by.filter_map(|task| task.plan.node).collect()
}

//! The steps that all calls into a task's container share: they find the task and its node, and check the caller's rights.

use std::sync::Arc;
use std::time::Duration;

use futures::StreamExt as _;
use shoal_core::state::State;
use shoal_identity::Caller;
use shoal_proto::object::node::Node;
use shoal_proto::object::release::TaskRole;
use shoal_proto::object::task::{Task, TaskState};
use shoal_proto::wire::bulk_down;
use tonic::Status;

use super::Api;
use super::control::{ServiceOrTask, service_or_task};
use crate::names::task_name;
use crate::rpc::ResponseStream;

/// Time limit for the client's start message.
pub(super) const START_TIMEOUT: Duration = Duration::from_secs(10);

/// Checks that the caller may run commands in the task.
pub(super) async fn authorize(
    api: &Api,
    caller: &Caller,
    action: &str,
    task: &Task,
    is_privileged: bool,
) -> Result<(), Status> {
    let state = &api.state();
    let removed = || Status::not_found(format!("task {} was removed", task_name(state, task)));
    let service = state.service(task.plan.service).ok_or_else(removed)?;
    let template = state.template_of(task).ok_or_else(removed)?;
    let facts = api.facts_for_service(state, caller, service).await;
    api.authorize(state, caller, action, |permissions| {
        permissions
            .with_facts(&facts)
            .check_exec(service, template, is_privileged)
    })
}

/// Ends the input at an empty chunk, and fails if it ends without one. tonic reports a cancelled request as a normal
/// end, and the task would take a part of its input for the whole.
pub(super) fn until_end_marker(
    input: ResponseStream<bulk_down::Message>,
) -> ResponseStream<bulk_down::Message> {
    let interrupted = Status::aborted("the call was ended because its input was interrupted");
    let input = input.chain(futures::stream::iter([Err(interrupted)]));
    Box::pin(input.take_while(|message| {
        std::future::ready(!matches!(message, Ok(bulk_down::Message::Input(bytes)) if bytes.is_empty()))
    }))
}

/// Resolves a reference to a task that may have a container. For a service, prefers running tasks, then those
/// that serve its traffic during a canary or blue-green update, then the lowest replica number, then the
/// newest.
pub(super) fn resolve_task(state: &State, reference: &str) -> Result<Arc<Task>, Status> {
    match service_or_task(state, reference)? {
        ServiceOrTask::Service(service) => {
            let live = state.tasks_of_service(service.id).filter(|task| is_live(task));
            let first = live.min_by_key(|task| {
                let is_serving = service.role_of(&task.plan) == TaskRole::Live;
                (
                    !is_running(task),
                    !is_serving,
                    task.plan.slot,
                    std::cmp::Reverse(task.id),
                )
            });
            first.cloned().ok_or_else(|| {
                Status::failed_precondition(format!(
                    "service {} has no running task: run `shoal why {}` for details",
                    service.name, service.name
                ))
            })
        }
        ServiceOrTask::Task(task) if is_live(&task) => Ok(task),
        ServiceOrTask::Task(task) => Err(Status::failed_precondition(format!(
            "task {reference:?} is not running (state: {}): run `shoal why {reference:?}` for details",
            task.status.state
        ))),
    }
}

/// Returns whether the task may have a container. This includes tasks that are not healthy yet; the node
/// decides whether the container is running.
fn is_live(task: &Task) -> bool {
    task.plan.node.is_some() && !task.status.state.is_terminal()
}

fn is_running(task: &Task) -> bool {
    task.status.state == TaskState::Running
}

/// Returns the task's node. Fails if the node has no session with this manager.
pub(super) fn connected_node(api: &Api, state: &State, task: &Task) -> Result<Arc<Node>, Status> {
    let node = task.plan.node.and_then(|id| state.node(id)).cloned();
    let node = node
        .ok_or_else(|| Status::failed_precondition(format!("task {} is not assigned to a node", task.id)))?;
    if api.dispatcher.sessions.is_open(node.id) {
        return Ok(node);
    }
    Err(Status::unavailable(format!(
        "node {}, which has task {}, is unreachable: run `shoal why {}` for details",
        node.name(),
        task.id,
        node.name()
    )))
}

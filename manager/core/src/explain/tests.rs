//! Helpers for the tests of `shoal why`. Fixture nodes are named `n1`, `n2` and so on, and each has four
//! cores and 8 GiB of memory.

use shoal_proto::id::{NodeId, TaskId};
use shoal_proto::object::service::{HostPort, SchedulingMode, TaskTemplate};
use shoal_proto::object::task::TaskState;

use super::{ExplainContext, Explanation};
use crate::fixture::{Fixture, TestService};

mod fixes;
mod generic_resources;
mod lost_node;
mod placement;
mod status;

const GIB: u64 = 1 << 30;

/// Adds a service with one replica, after applying `edit` to its template.
fn service(fixture: &mut Fixture, name: &str, edit: impl FnOnce(&mut TaskTemplate)) -> TestService {
    let mut template = TaskTemplate::default();
    edit(&mut template);
    fixture.service_with(name, SchedulingMode::Replicated { replicas: 1 }, template)
}

fn pending_task(fixture: &mut Fixture, service: TestService) -> TaskId {
    fixture.task_with(service, 1, None, |task| task.status.state = TaskState::Pending)
}

fn explain_task(fixture: &Fixture, task: TaskId) -> Explanation {
    ExplainContext::new(&fixture.state, fixture.now)
        .explain_task(task)
        .unwrap()
}

/// Returns the obstacle messages for the node with this name.
fn messages(explanation: &Explanation, node: &str) -> Vec<String> {
    let result = explanation.node_results.iter().find(|result| result.name == node);
    result.unwrap().messages.clone()
}

/// Returns the commands of the first fix.
fn commands(explanation: &Explanation) -> Vec<String> {
    explanation.fixes.first().unwrap().commands.clone()
}

fn port(number: u16) -> HostPort {
    HostPort::tcp(number, 80)
}

/// Adds a node on which another service reserves `gib` GiB of memory.
fn node_with_reservation(fixture: &mut Fixture, gib: u64) -> NodeId {
    let node = fixture.node();
    let other = service(fixture, &format!("other{gib}-{node}"), |template| {
        template.resources.reservations.memory_bytes = gib * GIB;
    });
    fixture.task(other, 1, Some(node), TaskState::Running);
    node
}

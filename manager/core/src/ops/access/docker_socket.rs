//! The rights of an agent's Docker API sockets.
//!
//! Every agent has the same kind of certificate, so the rights follow from the node's role and tasks in the state.
//! Root on a manager controls the cluster anyway, and so does a task with the Engine's socket there.

use shoal_proto::id::{NodeId, TaskId};
use shoal_proto::object::node::NodeRole;
use shoal_proto::object::operator::OperatorRole;
use shoal_proto::spec::docker_api::DockerApi;

use crate::state::State;

/// Returns the role of the socket of `task` on `node`, or of the host's own socket if `task` is `None`. A limited socket
/// is a viewer, but has the role that logs need for a call that `reads_logs`.
pub fn docker_socket_role(
    state: &State,
    node: NodeId,
    task: Option<TaskId>,
    reads_logs: bool,
) -> Option<OperatorRole> {
    let plan = &state.node(node)?.plan;
    // A demotion takes effect when it is requested.
    let is_manager = plan.role == NodeRole::Manager && plan.desired_role == NodeRole::Manager;
    let admin_if_manager = is_manager.then_some(OperatorRole::Admin);
    let Some(task) = task else {
        return admin_if_manager;
    };
    let task = state.task(task).filter(|task| task.plan.node == Some(node))?;
    match state.template_of(task)?.docker_api {
        None | Some(DockerApi::NodeInfo | DockerApi::Unlimited) => admin_if_manager,
        Some(DockerApi::Limited) if reads_logs => is_manager.then_some(OperatorRole::Deployer),
        Some(DockerApi::Limited) => is_manager.then_some(OperatorRole::Viewer),
        Some(DockerApi::ReadOnly) => {
            let is_live = task.plan.desired.wants_to_run() && !task.status.state.is_terminal();
            is_live.then_some(OperatorRole::Viewer)
        }
        Some(DockerApi::Off) => None,
    }
}

#[cfg(test)]
mod tests {
    use shoal_proto::object::node::NodeRole;
    use shoal_proto::object::operator::OperatorRole::{Admin, Viewer};
    use shoal_proto::object::service::{SchedulingMode, TaskTemplate};
    use shoal_proto::object::task::{DesiredState, TaskState};
    use shoal_proto::spec::docker_api::DockerApi;

    use super::docker_socket_role;
    use crate::fixture::Fixture;

    #[test]
    fn rights_follow_the_nodes_role_and_its_tasks() {
        let mut fixture = Fixture::new();
        let (node, other_node) = (fixture.node(), fixture.node());
        let tasks = [None, Some(DockerApi::ReadOnly), Some(DockerApi::Off)].map(|docker_api| {
            let template = TaskTemplate {
                docker_api,
                ..TaskTemplate::default()
            };
            let service =
                fixture.service_with(&format!("{docker_api:?}"), SchedulingMode::default(), template);
            fixture.task(service, 1, Some(node), TaskState::Running)
        });
        // The sockets of the host, and of a default, a read-only and an opted-out task.
        let sockets = [None, Some(tasks[0]), Some(tasks[1]), Some(tasks[2])];
        let roles = |fixture: &Fixture, node| {
            sockets.map(|task| docker_socket_role(&fixture.state, node, task, false))
        };
        assert_eq!(roles(&fixture, node), [None, None, Some(Viewer), None]);
        assert_eq!(roles(&fixture, other_node), [None; 4]);

        fixture.edit_node(node, |node| {
            (node.plan.role, node.plan.desired_role) = (NodeRole::Manager, NodeRole::Manager)
        });
        assert_eq!(
            roles(&fixture, node),
            [Some(Admin), Some(Admin), Some(Viewer), None]
        );

        fixture.edit_node(node, |node| node.plan.desired_role = NodeRole::Worker);
        fixture.edit_task(tasks[1], |task| task.plan.desired = DesiredState::Shutdown);
        assert_eq!(roles(&fixture, node), [None; 4]);
    }
}

//! The task state machine during a host shutdown. No task starts, and no exit counts against the restart
//! policy.

use shoal_proto::object::node::HOST_SHUTDOWN;
use shoal_proto::object::reason::Reason;
use shoal_proto::object::task::TaskState;

use super::termination::Termination;
use super::{NodeEnv, TaskAction, TaskJob, TaskRecord};
use crate::engine::{ContainerState, ObservedContainer};

/// How far a host shutdown has progressed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ShutdownPhase {
    /// Running tasks keep serving while the other nodes stop routing to them.
    Draining,
    /// Running tasks are stopped.
    Stopping,
}

impl TaskRecord {
    /// Replaces [`TaskRecord::step`] during a host shutdown, for tasks that the managers have not stopped.
    pub fn step_shutdown(
        &mut self,
        phase: ShutdownPhase,
        container: Option<&ObservedContainer>,
        env: &NodeEnv,
    ) -> Option<TaskAction> {
        // Do nothing while the Engine is unresponsive.
        env.instance.as_ref()?;
        if let Some(job) = self.job {
            return matches!(job, TaskJob::Prepare | TaskJob::PostStart)
                .then_some(TaskAction::Cancel(self.task));
        }
        // A task without a container is left as it is, so it is never prepared.
        let container = container?;
        self.observe_mounts(container);
        if container.state != ContainerState::Running {
            // This includes a container that never started: its secret files do not survive the reboot.
            let termination = Termination::external(container.exit_code, Reason::HostRebooted);
            self.end(TaskState::Failed, termination, env.now);
            return None;
        }
        if phase == ShutdownPhase::Draining || self.not_before.is_some_and(|retry_at| retry_at > env.now) {
            return None;
        }
        let message = format!("stopping: {HOST_SHUTDOWN}");
        self.advance(self.status.state, &message, env.now);
        self.job = Some(TaskJob::Stop);
        Some(TaskAction::Stop(self.task, container.id.clone()))
    }
}

#[cfg(test)]
mod tests {
    use shoal_proto::object::reason::Reason;
    use shoal_proto::object::task::{DesiredState, Fault, TaskState};

    use super::ShutdownPhase;
    use crate::engine::ContainerState;
    use crate::testing::{SimulatedNode, assigned};

    fn node_with_running_task() -> SimulatedNode {
        let mut node = SimulatedNode::new();
        node.assign(vec![assigned(1, DesiredState::Running)]);
        node.settle();
        node
    }

    fn enter_phase(node: &mut SimulatedNode, phase: ShutdownPhase) {
        node.local.shutdown = Some(phase);
        node.settle();
    }

    /// Asserts that task 1 failed because of the reboot, which does not count against its restart policy.
    fn assert_not_counted(node: &SimulatedNode) {
        let status = node.status(1);
        assert_eq!((status.state, status.fault), (TaskState::Failed, Fault::None));
        assert_eq!(status.reason.as_deref(), Some(&Reason::HostRebooted));
    }

    #[test]
    fn task_runs_while_draining_and_its_stop_counts_as_no_failure() {
        let mut node = node_with_running_task();
        enter_phase(&mut node, ShutdownPhase::Draining);
        assert_eq!(node.status(1).state, TaskState::Running);
        enter_phase(&mut node, ShutdownPhase::Stopping);
        // 143 is the exit code after SIGTERM.
        assert_eq!(node.status(1).exit_code, Some(143));
        assert_not_counted(&node);
    }

    #[test]
    fn clean_exit_during_shutdown_does_not_complete_the_task() {
        let mut node = node_with_running_task();
        let container = node.container_of(1);
        node.engine.exit(&container, 0);
        enter_phase(&mut node, ShutdownPhase::Draining);
        assert_not_counted(&node);
    }

    #[test]
    fn new_tasks_do_not_start_and_unassigned_containers_are_stopped() {
        let mut node = node_with_running_task();
        node.local.records.clear();
        node.assign(vec![assigned(2, DesiredState::Running)]);
        enter_phase(&mut node, ShutdownPhase::Stopping);
        let states: Vec<_> = node.engine.all().map(|seen| seen.state).collect();
        assert_eq!(states, [ContainerState::Exited]);
    }
}

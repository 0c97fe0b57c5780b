//! Updates a task's status from its observed container, independently of the desired state.
//!
//! This is part of the task state machine, `TaskRecord`. In every method, `seen` is the Engine's latest
//! inspection of the container, and `instance` is an id that changes when an Engine restart stops its
//! containers. Each change to the status increments `status.version`.

use shoal_proto::object::container_id::ContainerId;
use shoal_proto::object::reason::Reason;
use shoal_proto::object::task::TaskState;
use shoal_proto::time::Timestamp;

use super::termination::{Termination, classify_exit};
use super::{DesiredTask, NodeEnv, PostStartState, RunEnvironment, StopCause, TaskRecord};
use crate::engine::{ContainerState, Health, ObservedContainer};
use crate::task::assignments::AssignedTask;

/// Exit code of a process that was killed with SIGKILL (128 + 9).
const SIGKILL_EXIT_CODE: i64 = 137;
/// How long to wait after such an exit for a removal that may follow.
const REMOVAL_WAIT_MS: u64 = 300;
/// How long to wait instead if the container has a memory limit. A busy Engine sends `oom` after the exit.
const OOM_EVENT_WAIT_MS: u64 = 1_000;

impl TaskRecord {
    /// Records the container's id, image, mounts, ports, health and exit in the task's status.
    pub(super) fn observe(
        &mut self,
        desired: DesiredTask<'_>,
        seen: &ObservedContainer,
        env: &NodeEnv,
        instance: &str,
    ) {
        if self.status.state.is_terminal() {
            return;
        }
        let status = &mut self.status;
        let container = Some(ContainerId::from(seen.id.as_str()));
        if status.container != container {
            status.container = container;
            status.version += 1;
        }
        if status.image_id.is_none()
            && seen.image_id.is_some()
            && matches!(desired, DesiredTask::Assigned(assigned, _) if !assigned.template.container.has_fixed_image())
        {
            status.image_id.clone_from(&seen.image_id);
            status.version += 1;
        }
        self.observe_mounts(seen);
        self.readiness.due_at = None;
        self.trial.probe = None;
        match seen.state {
            ContainerState::Running => self.observe_running(desired, seen, env, instance),
            ContainerState::Exited if self.awaits_data_scan(desired, seen) => {}
            ContainerState::Exited => self.observe_exit(seen, env, instance),
            ContainerState::Created | ContainerState::Removing => {}
        }
    }

    /// Returns whether `post_start` hooks must still finish before the task counts as running.
    pub(super) fn has_pending_hooks(&self, assigned: &AssignedTask) -> bool {
        self.post_start != PostStartState::Done && !assigned.template.container.hooks.post_start.is_empty()
    }

    /// Records ports and health. The task becomes `Running` once its hooks are done and it is ready.
    fn observe_running(
        &mut self,
        desired: DesiredTask<'_>,
        seen: &ObservedContainer,
        env: &NodeEnv,
        instance: &str,
    ) {
        let is_current = |started: &RunEnvironment| started.boot == env.boot && started.instance == instance;
        if !self.started.as_ref().is_some_and(is_current) {
            self.started = Some(env.run_environment());
        }
        let assigned = match desired {
            DesiredTask::Assigned(assigned, _) => Some(assigned),
            DesiredTask::Removed => None,
        };
        if assigned.is_some_and(|assigned| self.observe_impairment(assigned, seen, env.now)) {
            return;
        }
        self.observe_listeners(seen);
        let health = self.effective_health(seen);
        let relapse = self.relapse(desired, seen, env.now);
        let healthy = match relapse {
            Some(_) => Some(false),
            None => health.as_ref().map(|health| *health == Health::Healthy),
        };
        let status = &mut self.status;
        if status.host_ports != seen.host_ports || status.healthy != healthy {
            status.host_ports.clone_from(&seen.host_ports);
            status.healthy = healthy;
            status.version += 1;
        }
        let hooks_pending = match desired {
            DesiredTask::Assigned(assigned, _) => self.has_pending_hooks(assigned),
            DesiredTask::Removed => self.post_start == PostStartState::InProgress,
        };
        let port_wait = assigned.filter(|_| matches!(health, None | Some(Health::Healthy)));
        if let Some(message) = port_wait.and_then(|assigned| self.port_wait(assigned, seen, env.now)) {
            self.give_up_on_ports(desired, seen, env.now);
            return self.advance(TaskState::Starting, &message, env.now);
        }
        match &health {
            None | Some(Health::Healthy) if hooks_pending => {
                self.advance(TaskState::Starting, "running post_start hooks", env.now);
            }
            None | Some(Health::Healthy) => {
                let doubt = self.confirm(desired, seen, env.now);
                let message = relapse
                    .or(doubt)
                    .map_or_else(|| self.warning.clone(), str::to_owned);
                self.advance(TaskState::Running, &message, env.now);
            }
            Some(Health::Starting) if self.status.state < TaskState::Running => {
                self.advance(TaskState::Starting, "waiting for the health check", env.now);
            }
            Some(Health::Starting) => {}
            Some(Health::Unhealthy(output)) if self.stop_cause.is_none() => {
                if !assigned.is_some_and(|assigned| self.spare_unhealthy(assigned, output, env.now)) {
                    self.stop_cause = Some(StopCause::Unhealthy(output.clone()));
                }
            }
            Some(Health::Unhealthy(_)) => {}
        }
    }

    /// Ends the task according to the cause of the exit: a stop by the agent, a reboot, an Engine restart or
    /// the task's own process.
    fn observe_exit(&mut self, seen: &ObservedContainer, env: &NodeEnv, instance: &str) {
        let exit_code = seen.exit_code;
        let external = |reason: Reason| Termination::external(exit_code, reason);
        let (state, termination) = match &self.stop_cause {
            // `step_stopped` ends the task as `Shutdown`.
            Some(StopCause::Requested) => return,
            Some(StopCause::Unhealthy(output)) => {
                let message = format!("unhealthy container: {output}");
                (TaskState::Failed, Termination::exit(exit_code, message))
            }
            Some(StopCause::Hook(error)) => {
                let message = format!("post_start hook: {error}");
                (TaskState::Failed, Termination::exit(exit_code, message))
            }
            Some(StopCause::Interrupted) => {
                let detail = match (self.impairment, self.post_start) {
                    (Some((impairment, _)), _) => impairment.message(),
                    (None, PostStartState::InProgress) => {
                        "the agent stopped while the post_start hooks were running"
                    }
                    (None, _) => "the container was paused or disconnected from its network",
                };
                (TaskState::Failed, external(Reason::Other(detail.to_owned())))
            }
            None => {
                // The agent did not stop the container. Rule out external causes before blaming the task.
                let boot = self
                    .started
                    .as_ref()
                    .map_or(seen.boot.as_str(), |started| started.boot.as_str());
                let started_instance = self.started.as_ref().map(|started| started.instance.as_str());
                if boot != env.boot {
                    (TaskState::Failed, external(Reason::HostRebooted))
                } else if started_instance.is_some_and(|started_instance| started_instance != instance) {
                    (TaskState::Failed, external(Reason::EngineRestarted))
                } else if self.awaits_kill_cause(seen, env.now) {
                    return;
                } else {
                    classify_exit(seen, self.is_oom_killed(seen))
                }
            }
        };
        self.status.stopped_as_faulty = matches!(
            self.stop_cause,
            Some(StopCause::Unhealthy(_) | StopCause::Hook(_))
        );
        self.status.is_unexecutable = seen.is_unexecutable;
        self.end(state, termination, env.now);
    }

    const fn is_oom_killed(&self, seen: &ObservedContainer) -> bool {
        seen.oom_killed || self.has_oom_event
    }

    /// Returns whether to postpone classifying a SIGKILL exit, because its cause may still be reported. It can be an
    /// OOM kill, or `docker rm -f`, which kills the container before removing it and is not the task's fault.
    fn awaits_kill_cause(&mut self, seen: &ObservedContainer, now: Timestamp) -> bool {
        if seen.exit_code != Some(SIGKILL_EXIT_CODE) || self.is_oom_killed(seen) {
            return false;
        }
        let wait_ms = match seen.memory_limit_bytes {
            0 => REMOVAL_WAIT_MS,
            _ => OOM_EVENT_WAIT_MS,
        };
        let since = *self.killed_since.get_or_insert(now);
        let expired = now.ms_since(since) >= wait_ms;
        if !expired {
            self.not_before = Some(since + wait_ms);
        }
        !expired
    }
}

//! Updates a task's status from its observed container, independently of the desired state.

use shoal_proto::container_id::ContainerId;
use shoal_proto::reason::Reason;
use shoal_proto::task::TaskState;
use shoal_proto::time::Timestamp;

use super::end::{End, own_end};
use super::{Ending, PostStart, Record, Started, Wanted, World};
use crate::assignments::Assigned;
use crate::engine::{ContainerState, Health, Observed};

/// Exit code of a process that was killed with SIGKILL (128 + 9).
const KILLED: i64 = 137;
/// How long to wait after such an exit for a removal that may follow.
const KILL_PAUSE_MS: u64 = 300;

impl Record {
    /// Records the container's id, ports, health and exit in the task's status.
    pub(super) fn notice(&mut self, wanted: Wanted<'_>, seen: &Observed, world: &World, instance: &str) {
        if self.status.state.is_terminal() {
            return;
        }
        let status = &mut self.status;
        let container = Some(ContainerId::from(seen.id.as_str()));
        if status.container != container {
            status.container = container;
            status.version += 1;
        }
        match seen.state {
            ContainerState::Running => self.notice_running(wanted, seen, world, instance),
            ContainerState::Exited => self.notice_end(seen, world, instance),
            ContainerState::Created | ContainerState::Removing => {}
        }
    }

    /// Returns whether `post_start` hooks must still finish before the task counts as running.
    pub(super) fn has_hooks_left(&self, assigned: &Assigned) -> bool {
        self.post_start != PostStart::Done && !assigned.template.container.hooks.post_start.is_empty()
    }

    fn notice_running(&mut self, wanted: Wanted<'_>, seen: &Observed, world: &World, instance: &str) {
        let is_known = |started: &Started| started.boot == world.boot && started.instance == instance;
        if !self.started.as_ref().is_some_and(is_known) {
            self.started = Some(Started {
                boot: world.boot.clone(),
                instance: instance.to_owned(),
            });
        }
        let healthy = seen.health.as_ref().map(|health| *health == Health::Healthy);
        let status = &mut self.status;
        if status.host_ports != seen.host_ports || status.healthy != healthy {
            status.host_ports.clone_from(&seen.host_ports);
            status.healthy = healthy;
            status.version += 1;
        }
        let starts = match wanted {
            Wanted::Assigned(assigned, _) => self.has_hooks_left(assigned),
            Wanted::Gone => self.post_start == PostStart::Begun,
        };
        match &seen.health {
            None | Some(Health::Healthy) if starts => {
                self.go(TaskState::Starting, "runs its post_start hooks", world.now);
            }
            None | Some(Health::Healthy) => {
                let warning = self.warning.clone();
                self.go(TaskState::Running, &warning, world.now);
            }
            Some(Health::Starting) if self.status.state < TaskState::Running => {
                self.go(TaskState::Starting, "waits for its health check", world.now);
            }
            Some(Health::Starting) => {}
            Some(Health::Unhealthy(output)) if self.ending.is_none() => {
                self.ending = Some(Ending::Unhealthy(output.clone()));
            }
            Some(Health::Unhealthy(_)) => {}
        }
    }

    fn notice_end(&mut self, seen: &Observed, world: &World, instance: &str) {
        let exit_code = seen.exit_code;
        let none = |reason: Reason| End::of_others(exit_code, reason);
        let (state, end) = match &self.ending {
            Some(Ending::Word) => return,
            Some(Ending::Unhealthy(output)) => {
                let message = format!("unhealthy container: {output}");
                (TaskState::Failed, End::exit(exit_code, message))
            }
            Some(Ending::Hook(words)) => {
                let message = format!("post_start hook: {words}");
                (TaskState::Failed, End::exit(exit_code, message))
            }
            Some(Ending::Interrupted) => {
                let why = "its agent stopped while its post_start hooks ran";
                (TaskState::Failed, none(Reason::Other(why.to_owned())))
            }
            None => {
                let boot = self
                    .started
                    .as_ref()
                    .map_or(seen.boot.as_str(), |started| started.boot.as_str());
                let life = self.started.as_ref().map(|started| started.instance.as_str());
                if boot != world.boot {
                    (TaskState::Failed, none(Reason::HostRebooted))
                } else if life.is_some_and(|life| life != instance) {
                    (TaskState::Failed, none(Reason::EngineRestarted))
                } else if self.may_be_going(seen, world.now) {
                    return;
                } else {
                    own_end(seen)
                }
            }
        };
        self.end(state, end, world.now);
    }

    /// Returns whether to postpone classifying a SIGKILL exit. `docker rm -f` kills the container before
    /// removing it, and a removal is not the task's fault.
    fn may_be_going(&mut self, seen: &Observed, now: Timestamp) -> bool {
        if seen.exit_code != Some(KILLED) || seen.oom_killed {
            return false;
        }
        let since = *self.killed_since.get_or_insert(now);
        let over = now.ms_since(since) >= KILL_PAUSE_MS;
        if !over {
            self.not_before = Some(since + KILL_PAUSE_MS);
        }
        !over
    }
}

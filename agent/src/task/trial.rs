//! The *trial* of a task that an update or a rollback has created. It lasts for the monitor period.
//!
//! ```text
//! starts ── ready, and unconfirmed ── still listens, and passes one more check ── confirmed
//!    └───────────┴── fails ── its data is scanned ── ends, with or without `left_data_unchanged`
//! ```
//!
//! The leader keeps the old task and the update waiting until the confirmation, because the Engine's own check would
//! need `retries` intervals to notice a version that breaks after its first pass. A confirmation that fails is repeated,
//! and is no failure: the Engine's check or the progress deadline decides. Until then, a task that has closed its port or
//! keeps failing the check is reported as unhealthy, which takes it out of the traffic. A check that is merely slow does not.
//!
//! The scan lets the leader roll back a service with data. The old version cannot have been harmed if no file has changed.

use shoal_proto::object::overlap::lasting_mount;
use shoal_proto::time::Timestamp;

use super::assignments::AssignedTask;
use super::{DesiredTask, StopCause, TaskRecord};
use crate::engine::{ContainerState, ExtraCheck, ObservedContainer};

/// The time after the end of a trial from which the status shows that the confirmation is missing.
const PATIENCE_MS: u64 = 3_000;
const AWAITS_CHECK: &str = "waiting for the health check to pass again";
const AWAITS_PORTS: &str = "waiting for the program to listen again";

/// The progress of a trial. It starts afresh when the agent restarts.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Trial {
    /// The probe that must run now.
    pub probe: Option<TrialProbe>,
    /// The result of the last one.
    pub finding: Option<TrialFinding>,
    /// When a probe or a message is due.
    pub due_at: Option<Timestamp>,
}

/// The work that a trial needs from the executor.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub enum TrialProbe {
    /// Runs the check, if there is one, until it passes. Then inspects the container.
    Confirmation(Option<ExtraCheck>),
    /// Looks for a change of the container's data.
    DataScan { has_exited: bool },
}

/// The result of a [`TrialProbe`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum TrialFinding {
    /// The check has failed, and is being repeated.
    Failing,
    Passed,
    Scanned {
        has_exited: bool,
        is_changed: bool,
    },
}

/// Returns a time shortly before the end of a period of the leader, so that the agent's report arrives within it.
fn near_end(since: Timestamp, period_ms: u64) -> Timestamp {
    since + (period_ms - period_ms / 10)
}

fn overdue_at(running_since: Timestamp, assigned: &AssignedTask) -> Timestamp {
    running_since + assigned.trial_ms + PATIENCE_MS
}

impl TaskRecord {
    /// Returns the assignment of a task that is on trial.
    fn on_trial<'a>(&self, desired: DesiredTask<'a>) -> Option<&'a AssignedTask> {
        let DesiredTask::Assigned(assigned, _) = desired else {
            return None;
        };
        let is_unproven = self.status.running_since.is_none() || self.status.is_unconfirmed;
        (assigned.trial_ms > 0 && assigned.desired.wants_to_run() && is_unproven).then_some(assigned)
    }

    fn set_unconfirmed(&mut self, is_unconfirmed: bool) {
        self.status.version += u64::from(self.status.is_unconfirmed != is_unconfirmed);
        self.status.is_unconfirmed = is_unconfirmed;
    }

    /// Returns a status message if a task on trial was ready, and has stopped serving since.
    pub(super) fn relapse(
        &self,
        desired: DesiredTask<'_>,
        seen: &ObservedContainer,
        now: Timestamp,
    ) -> Option<&'static str> {
        let (assigned, since) = self.on_trial(desired).zip(self.status.running_since)?;
        if self.has_closed_ports(assigned, seen) {
            return Some(AWAITS_PORTS);
        }
        let is_failing = self.trial.finding == Some(TrialFinding::Failing);
        (is_failing && overdue_at(since, assigned) <= now).then_some(AWAITS_CHECK)
    }

    /// Advances the trial of a task that is ready. Returns a status message while its confirmation is overdue.
    pub(super) fn confirm(
        &mut self,
        desired: DesiredTask<'_>,
        seen: &ObservedContainer,
        now: Timestamp,
    ) -> Option<&'static str> {
        let assigned = self.on_trial(desired)?;
        self.set_unconfirmed(true);
        let since = self.status.running_since.unwrap_or(now);
        let (due_at, overdue_at) = (near_end(since, assigned.trial_ms), overdue_at(since, assigned));
        if now < due_at {
            self.trial.due_at = Some(due_at);
            return None;
        }
        self.trial.due_at = Some(overdue_at);
        if self.trial.finding != Some(TrialFinding::Passed) {
            let check = seen.check.as_ref().and_then(|check| check.extra.clone());
            self.trial.probe = Some(TrialProbe::Confirmation(check));
            return (overdue_at <= now).then_some(AWAITS_CHECK);
        }
        self.set_unconfirmed(self.has_closed_ports(assigned, seen));
        None
    }

    /// Returns whether the task no longer listens on the awaited ports that it needs or has opened.
    fn has_closed_ports(&self, assigned: &AssignedTask, seen: &ObservedContainer) -> bool {
        let Some((awaited, listeners)) = assigned.awaited_ports.as_ref().zip(seen.listeners.as_ref()) else {
            return false;
        };
        let opened = self.status.listening.as_deref().unwrap_or_default();
        // A task with a health check is ready without any port, unless it has targets.
        let needs_any =
            awaited.ports.is_empty() && seen.health.is_none() && (awaited.is_required || !opened.is_empty());
        let mut needed = (awaited.ports.iter()).filter(|port| awaited.is_required || opened.contains(port));
        (needs_any && listeners.reachable.is_empty())
            || needed.any(|port| !listeners.reachable.contains(port))
    }

    /// Stops a task that has not listened until shortly before the progress deadline, so that the old version can return.
    /// A task that has changed its data may be migrating it, and goes on.
    pub(super) fn give_up_on_ports(
        &mut self,
        desired: DesiredTask<'_>,
        seen: &ObservedContainer,
        now: Timestamp,
    ) {
        let assigned = self.on_trial(desired).filter(|assigned| self.has_data(assigned));
        let Some(assigned) = assigned.filter(|it| it.start_grace_ms > 0 && self.stop_cause.is_none()) else {
            return;
        };
        let due_at = near_end(self.status.since, assigned.start_grace_ms);
        self.trial.due_at = Some(due_at);
        if due_at <= now && self.is_data_changed(seen) == Some(false) {
            self.stop_cause = Some(StopCause::Unhealthy(self.status.message.clone()));
        }
    }

    /// Returns whether the end of a task whose container has exited must wait for the scan of its data.
    pub(super) fn awaits_data_scan(&mut self, desired: DesiredTask<'_>, seen: &ObservedContainer) -> bool {
        if !self
            .on_trial(desired)
            .is_some_and(|assigned| self.has_data(assigned))
        {
            return false;
        }
        let Some(is_changed) = self.is_data_changed(seen) else {
            self.status.version += u64::from(self.status.healthy != Some(false));
            self.status.healthy = Some(false);
            return true;
        };
        self.status.left_data_unchanged = !is_changed;
        false
    }

    fn has_data(&self, assigned: &AssignedTask) -> bool {
        let mut mounts = self.status.mounts.iter();
        lasting_mount(&assigned.template).is_some() || mounts.any(|mount| mount.storage.is_anonymous_volume())
    }

    /// Returns the result of the scan for the container's present state. Requests that scan if there is none.
    fn is_data_changed(&mut self, seen: &ObservedContainer) -> Option<bool> {
        let has_exited = seen.state == ContainerState::Exited;
        match self.trial.finding {
            Some(TrialFinding::Scanned {
                has_exited: is_final,
                is_changed,
            }) if is_final == has_exited => Some(is_changed),
            _ => {
                self.trial.probe = Some(TrialProbe::DataScan { has_exited });
                None
            }
        }
    }
}

//! Decides when a started task can serve, and so becomes `Running`.
//!
//! | The task has | It is ready |
//! | --- | --- |
//! | a health check | at the first check that passes, be it the Engine's or an *extra check* of the agent |
//! | awaited ports | once it listens on them. Unless they are required, also shortly after it listens on one of them, or after a bounded wait. |
//! | neither | at once |
//!
//! A check that passes does not show that clients can connect. A task with one therefore also waits for required target
//! ports. And a first task that has a target port on loopback, or only on a network that published ports and routes do
//! not use, and no other port, waits without a limit.
//!
//! The Engine runs its first check after a whole interval, so the agent runs the same command about every second until
//! the task is ready. A failed extra check has no effect. A container that has a port gets extra checks only once it
//! listens, because a database's temporary server passes the usual check while the entry point initialises the data.
//!
//! After an extra pass the Engine's status is outdated until its own next pass, and only later failures count.
//!
//! The leader chooses the awaited ports, and grants a *start grace* where no other version could serve instead. Within
//! it, a task that has never been healthy is reported but not stopped: it may be migrating its data.

use std::collections::BTreeSet;

use shoal_proto::object::listen::AwaitedPorts;
use shoal_proto::object::task::TaskState;
use shoal_proto::time::Timestamp;

use super::TaskRecord;
use super::assignments::AssignedTask;
use crate::engine::{ExtraCheck, Health, ObservedContainer};

/// How long a task waits for ports that its program may not use.
const UNKNOWN_PORTS_WAIT_MS: u64 = 60_000;
/// The same for ports on which other tasks of its revision listen. A standby replica may never open them.
const USED_PORTS_WAIT_MS: u64 = 120_000;
/// How long a task waits for more ports that its program may not use, once it listens on one.
const FURTHER_PORTS_WAIT_MS: u64 = 1_000;
/// The start of the status message within the start grace.
const NEVER_HEALTHY: &str = "unhealthy container, kept until the progress deadline";

/// The progress of a task towards readiness. It starts afresh when the agent restarts.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Readiness {
    /// When an extra check passed. Cleared once the Engine's own check has passed too.
    pub passed_at: Option<Timestamp>,
    /// When the current wait ends without an event.
    pub due_at: Option<Timestamp>,
    /// When the wait for the awaited ports began.
    waiting_since: Option<Timestamp>,
    /// When the task was first seen to listen on one of them.
    listening_since: Option<Timestamp>,
    /// The first of them that was seen on an address that clients do not reach, and a description of that address.
    misbound: Option<(u16, &'static str)>,
}

impl TaskRecord {
    /// Adds the container's listening ports to the status.
    pub(super) fn observe_listeners(&mut self, seen: &ObservedContainer) {
        if let Some(listeners) = &seen.listeners
            && self.status.add_listening(listeners.reachable.iter().copied())
        {
            self.status.version += 1;
        }
    }

    /// Returns the container's health, corrected by the pass of an extra check.
    pub(super) fn effective_health(&mut self, seen: &ObservedContainer) -> Option<Health> {
        let health = seen.health.as_ref()?;
        let passed_at = match health {
            Health::Healthy => {
                self.readiness.passed_at = None;
                None
            }
            // The pass may precede a restart of the agent.
            Health::Starting => self.readiness.passed_at.or(self.status.running_since),
            Health::Unhealthy(_) => self.readiness.passed_at,
        };
        match passed_at.zip(seen.check.as_ref()) {
            Some((at, check)) if !check.has_failed_since(at) => Some(Health::Healthy),
            _ => Some(health.clone()),
        }
    }

    /// Returns the extra check to run in the container now, if any.
    pub fn extra_check<'c>(
        &self,
        assigned: &AssignedTask,
        seen: &'c ObservedContainer,
    ) -> Option<&'c ExtraCheck> {
        let check = seen.check.as_ref()?;
        let awaits_pass = self.status.state == TaskState::Starting
            && assigned.desired.wants_to_run()
            && self.stop_cause.is_none()
            && self.readiness.passed_at.is_none()
            && matches!(seen.health, Some(Health::Starting | Health::Unhealthy(_)));
        let must_listen = check.exposes_port || assigned.declares_port || assigned.awaited_ports.is_some();
        let is_due = awaits_pass && !seen.is_paused && (seen.listens() || !must_listen);
        check
            .extra
            .as_ref()
            .filter(|_| is_due && !check.has_start_interval)
    }

    /// Returns a status message while a task must wait for its ports. Its health check, if it has one, has passed.
    pub(super) fn port_wait(
        &mut self,
        assigned: &AssignedTask,
        seen: &ObservedContainer,
        now: Timestamp,
    ) -> Option<String> {
        let (awaited, listeners) = assigned.awaited_ports.as_ref().zip(seen.listeners.as_ref())?;
        // Ports that have closed again still count, because each change of the message postpones the progress deadline.
        let mut open: BTreeSet<u16> = self.status.listening.iter().flatten().copied().collect();
        open.extend(&listeners.reachable);
        // The Engine decides where a host port arrives.
        let host_ports = &assigned.template.host_ports;
        let is_unreached = |port: &u16| {
            listeners.on_other_network.contains(port)
                && awaited.ports.contains(port)
                && host_ports.iter().all(|host| host.container_port != *port)
        };
        open.retain(|port| !is_unreached(port));
        let missing: Vec<u16> = awaited
            .ports
            .iter()
            .copied()
            .filter(|port| !open.contains(port))
            .collect();
        if self.status.state >= TaskState::Running || (missing.is_empty() && !open.is_empty()) {
            return None;
        }
        let is_misbound = !awaited.are_used
            && open.is_empty()
            && missing
                .iter()
                .any(|port| listeners.loopback.contains(port) || is_unreached(port));
        if seen.health.is_some() && !is_misbound && (!awaited.is_required || missing.is_empty()) {
            return None;
        }
        let readiness = &mut self.readiness;
        let end = readiness.end_of_wait(awaited, missing.len() < awaited.ports.len(), now);
        let end = end.filter(|_| !is_misbound);
        if end.is_some_and(|end| end <= now) {
            return None;
        }
        readiness.due_at = end;
        let is_missing = |port: &u16| awaited.ports.is_empty() || missing.contains(port);
        let on_loopback = listeners.loopback.iter().map(|port| (*port, "loopback"));
        let unreached = missing.iter().filter(|port| is_unreached(port));
        let unreached = unreached.map(|port| (*port, "a network that published ports and routes do not use"));
        let mut misbound = readiness.misbound.into_iter().chain(on_loopback).chain(unreached);
        readiness.misbound = misbound.find(|(port, _)| is_missing(port));
        Some(wait_message(&missing, readiness.misbound))
    }

    /// Returns whether an unhealthy task is within its start grace, and reports its check's `output` if so.
    pub(super) fn spare_unhealthy(&mut self, assigned: &AssignedTask, output: &str, now: Timestamp) -> bool {
        let end = self.status.since + assigned.start_grace_ms;
        if self.status.state != TaskState::Starting || assigned.start_grace_ms == 0 || end <= now {
            return false;
        }
        self.readiness.due_at = Some(end);
        // The first output stays, because each change of the message postpones the progress deadline.
        if !self.status.message.starts_with(NEVER_HEALTHY) {
            let grace = match assigned.start_grace_ms.div_ceil(1_000) {
                seconds if seconds.is_multiple_of(60) => format!("{}m", seconds / 60),
                seconds => format!("{seconds}s"),
            };
            let message = format!(
                "{NEVER_HEALTHY}, {grace} after its start; if it starts slowly, set start_period, and if it is broken, roll it back: {output}"
            );
            self.advance(TaskState::Starting, &message, now);
        }
        true
    }
}

impl Readiness {
    /// Returns the time at which the task is ready even without all of its awaited ports, if there is one.
    fn end_of_wait(&mut self, awaited: &AwaitedPorts, has_some: bool, now: Timestamp) -> Option<Timestamp> {
        let since = *self.waiting_since.get_or_insert(now);
        if awaited.is_required {
            None
        } else if awaited.are_used {
            Some(since + USED_PORTS_WAIT_MS)
        } else if has_some {
            Some(*self.listening_since.get_or_insert(now) + FURTHER_PORTS_WAIT_MS)
        } else {
            Some(since + UNKNOWN_PORTS_WAIT_MS)
        }
    }
}

fn wait_message(missing: &[u16], misbound: Option<(u16, &str)>) -> String {
    let ports: Vec<String> = missing.iter().map(u16::to_string).collect();
    let subject = match ports.as_slice() {
        [] => "a port, as its earlier tasks did".to_owned(),
        [port] => format!("port {port}"),
        _ => format!("ports {}", ports.join(", ")),
    };
    let remedy = match misbound {
        Some((port, place)) => format!("; it listens on port {port} only on {place}: bind it to 0.0.0.0"),
        None if missing.is_empty() => "; if it no longer needs one, give it a health check".to_owned(),
        None => String::new(),
    };
    format!("waiting for the program to listen on {subject}{remedy}")
}

#[cfg(test)]
mod tests;

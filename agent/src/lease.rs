//! Keeps the leases of the node's tasks. A lease bounds how long the only writer of shared storage keeps running
//! without the leader.
//!
//! ```text
//! heartbeat ── grants ──► LeaseKeeper ── /run/shoal/leases/TASK/ ──► guard ── SIGKILL ──► container
//!                              └── HeldLease ──► the task's state machine, which starts and stops it
//! ```
//!
//! The agent may be dead or hung when a lease runs out, so a *guard* process enforces each one. The guard and the
//! files outlive the agent, and its next process continues with them. They do not outlive a reboot.

mod files;
pub mod guard;
mod launch;

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::time::Duration;

use shoal_proto::id::TaskId;
use tokio::sync::watch;
use tokio::time::Instant;

use self::files::{Lease, LeaseDir};
use crate::channel::send_if_changed;
use crate::clock;
use crate::engine::ContainerState;
use crate::task::TaskJob;
use crate::task::lease::{HeldLease, LeaseState};
use crate::task::reconcile::LocalState;

/// The minimum number of renewals within the length of a lease, whatever the heartbeat period.
const RENEWALS_PER_LEASE: u64 = 8;
/// The time after which a guard that has not started is launched again.
const RELAUNCH_DELAY: Duration = Duration::from_secs(5);
/// The interval at which the loop looks for a guard that it has just launched.
const LAUNCH_POLL: Duration = Duration::from_millis(100);

/// The leases that the leader granted for one request.
#[derive(Debug, Default)]
struct Grants {
    /// The host's uptime when the request was sent.
    sent_at_ms: u64,
    lengths_ms: BTreeMap<TaskId, u64>,
}

/// The heartbeat's connection to the [`LeaseKeeper`].
#[derive(Debug, Clone)]
pub(crate) struct LeaseRenewals {
    wanted_ms: watch::Receiver<BTreeMap<TaskId, u64>>,
    grants: watch::Sender<Grants>,
}

impl LeaseRenewals {
    /// Returns the longest time between two renewals, or `None` if no task has a lease.
    pub(crate) fn interval(&mut self) -> Option<Duration> {
        let shortest_ms = self.wanted_ms.borrow_and_update().values().min().copied();
        if shortest_ms.is_none() {
            // A task whose lease is set again later must not get a grant that has long run out.
            self.grants
                .send_if_modified(|grants| !std::mem::take(&mut grants.lengths_ms).is_empty());
        }
        shortest_ms.map(|length_ms| Duration::from_millis(length_ms / RENEWALS_PER_LEASE))
    }

    /// Waits until the wanted leases differ from those at the last call of [`Self::interval`].
    pub(crate) async fn tasks_changed(&mut self) {
        if self.wanted_ms.changed().await.is_err() {
            std::future::pending().await
        }
    }

    /// Passes on the leader's response to a request that was sent at this uptime.
    pub(crate) fn record(&self, sent_at_ms: u64, lengths_ms: &BTreeMap<String, u64>) {
        let parsed = lengths_ms
            .iter()
            .filter_map(|(task, length_ms)| Some((task.parse().ok()?, *length_ms)));
        let lengths_ms = parsed.collect();
        self.grants.send_replace(Grants {
            sent_at_ms,
            lengths_ms,
        });
    }
}

/// Writes the granted leases for their guards, and shows the state of each to the task state machine.
pub(crate) struct LeaseKeeper {
    root: PathBuf,
    /// The content of the files.
    leases: BTreeMap<TaskId, Lease>,
    /// When each guard was launched that does not run yet.
    launched_at: BTreeMap<TaskId, Instant>,
    launch: fn(TaskId, PathBuf),
    wanted_ms: watch::Sender<BTreeMap<TaskId, u64>>,
    grants: watch::Receiver<Grants>,
}

impl LeaseKeeper {
    /// Takes over the leases in `root`, a directory in memory.
    pub(crate) fn new(root: PathBuf) -> (Self, LeaseRenewals) {
        let (wanted_tx, wanted_ms) = watch::channel(BTreeMap::new());
        let (grants, grants_rx) = watch::channel(Grants::default());
        let keeper = Self {
            leases: files::read_all(&root),
            root,
            launched_at: BTreeMap::new(),
            launch: launch::in_background,
            wanted_ms: wanted_tx,
            grants: grants_rx,
        };
        (keeper, LeaseRenewals { wanted_ms, grants })
    }

    /// Waits until there are new grants, or a launched guard may have started.
    pub(crate) async fn changed(&mut self) {
        let is_launching = self
            .launched_at
            .values()
            .any(|at| at.elapsed() < RELAUNCH_DELAY / 2);
        tokio::select! {
            Ok(()) = self.grants.changed() => {}
            () = tokio::time::sleep(LAUNCH_POLL), if is_launching => {}
            else => std::future::pending().await,
        }
    }

    /// Brings the files, the guards and `local.leases` up to date. `is_synced` is whether the container cache is current.
    pub(crate) fn update(&mut self, local: &mut LocalState, is_synced: bool) {
        let has_ended = |task| {
            local
                .records
                .get(task)
                .is_some_and(|record| record.status.state.is_terminal())
        };
        let assigned = local.assignments.tasks.iter();
        let wanted = assigned.filter(|(task, assigned)| assigned.lease_ms > 0 && !has_ended(*task));
        let wanted_ms: BTreeMap<TaskId, u64> = wanted
            .map(|(task, assigned)| (*task, assigned.lease_ms))
            .collect();
        for task in wanted_ms.keys() {
            self.renew(*task, local);
        }
        send_if_changed(&self.wanted_ms, wanted_ms);
        local.leases.clear();
        for (task, lease) in self.leases.clone() {
            let dir = self.dir(task);
            if (is_synced && cannot_run(local, task)) || (is_exempt(local, task) && !dir.has_killed()) {
                self.release(task);
                continue;
            }
            let state = self.supervise(task, &lease);
            if container_of(local, task).is_none_or(|container| container == lease.container) {
                let length_ms = lease.length_ms;
                local.leases.insert(task, HeldLease { length_ms, state });
            }
        }
    }

    fn dir(&self, task: TaskId) -> LeaseDir {
        LeaseDir::new(self.root.join(task.to_string()))
    }

    /// Stores the task's latest grant, once the task has a container.
    fn renew(&mut self, task: TaskId, local: &LocalState) {
        let grants = self.grants.borrow();
        let stored = self.leases.get(&task);
        let container = container_of(local, task).or(stored.map(|lease| lease.container.as_str()));
        let (Some(length_ms), Some(container)) = (grants.lengths_ms.get(&task).copied(), container) else {
            return;
        };
        let lease = Lease {
            container: container.to_owned(),
            length_ms,
            ends_at_ms: grants.sent_at_ms.saturating_add(length_ms),
        };
        drop(grants);
        if stored == Some(&lease) {
            return;
        }
        match self.dir(task).write(&lease) {
            Ok(()) => drop(self.leases.insert(task, lease)),
            Err(error) => tracing::error!(%task, %error, dir = %self.root.display(), "cannot store a lease"),
        }
    }

    /// Returns the state of a lease, and launches its guard if that does not run.
    fn supervise(&mut self, task: TaskId, lease: &Lease) -> LeaseState {
        let dir = self.dir(task);
        if dir.has_killed() {
            return LeaseState::Killed;
        }
        let is_guarded = dir.is_guarded();
        if is_guarded {
            self.launched_at.remove(&task);
        } else if self
            .launched_at
            .get(&task)
            .is_none_or(|at| at.elapsed() >= RELAUNCH_DELAY)
        {
            self.launched_at.insert(task, Instant::now());
            (self.launch)(task, dir.into_path());
        }
        match clock::uptime_ms() {
            Some(now_ms) if now_ms < lease.ends_at_ms && is_guarded => LeaseState::Valid,
            Some(now_ms) if now_ms < lease.ends_at_ms => LeaseState::Unguarded,
            _ => LeaseState::Expired,
        }
    }

    /// Deletes a lease, which makes its guard exit.
    fn release(&mut self, task: TaskId) {
        match self.dir(task).remove() {
            Ok(()) => drop(self.leases.remove(&task)),
            Err(error) => tracing::error!(%task, %error, dir = %self.root.display(), "cannot delete a lease"),
        }
        self.launched_at.remove(&task);
    }
}

/// Returns the container that the task's state machine acts on: a running one, or else the first.
fn container_of(local: &LocalState, task: TaskId) -> Option<&str> {
    let containers = local.containers.values().filter(|seen| seen.task == task);
    let first = containers.min_by_key(|seen| seen.state != ContainerState::Running);
    first.map(|seen| seen.id.as_str())
}

/// Returns whether the task has ended, and no container of it runs or is being started.
fn cannot_run(local: &LocalState, task: TaskId) -> bool {
    let mut containers = local.containers.values();
    let record = local.records.get(&task);
    record.is_none_or(|record| record.status.state.is_terminal() && record.job != Some(TaskJob::Start))
        && !local.unreadable.contains_key(&task)
        && !containers.any(|seen| seen.task == task && seen.state == ContainerState::Running)
}

/// Returns whether the leader lets the task run without a lease. A cached assignment may predate the lease.
fn is_exempt(local: &LocalState, task: TaskId) -> bool {
    let assigned = local.assignments.tasks.get(&task);
    local.has_complete_set && assigned.is_some_and(|it| it.lease_ms == 0 && it.desired.wants_to_run())
}

#[cfg(test)]
mod tests;

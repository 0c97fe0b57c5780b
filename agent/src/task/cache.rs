//! Keeps `LocalState`'s cache of containers in step with the Engine's lists and inspections.
//!
//! The Engine locks a container to inspect it, so an inspection hangs with the container. A list takes no lock. A
//! task whose container is not inspected yet, or cannot be, is *unreadable*: the reconciler makes no decision on it,
//! and goes on with the others. Meanwhile the list entry stands in for the inspection, so that no other task takes
//! over the container's slot or volumes.

use std::collections::{BTreeMap, BTreeSet};

use shoal_proto::id::TaskId;
use shoal_proto::object::task::TaskState;
use shoal_proto::time::Timestamp;

use super::reconcile::LocalState;
use super::{TaskRecord, TrialFinding};
use crate::engine::{ContainerState, Health, ListedContainer, ObservedContainer};
use crate::network::default_route::DefaultRoute;

/// Whether the cache has followed the Engine's events since the previous list.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum CacheAge {
    /// It has, so a list differs from it only by recent changes.
    Current,
    /// The agent has just started, or the Engine has restarted or was unreachable.
    Stale,
}

impl LocalState {
    /// Compares a list with the cache. Returns the containers to inspect, by id: those that are new, changed,
    /// missing or unreadable.
    pub fn observe_list(&mut self, list: &[ListedContainer], age: CacheAge) -> BTreeMap<String, TaskId> {
        let listed: BTreeSet<&str> = list.iter().map(|entry| entry.id.as_str()).collect();
        let missing = self
            .containers
            .values()
            .filter(|seen| !listed.contains(seen.id.as_str()));
        let mut to_inspect: BTreeMap<String, TaskId> =
            missing.map(|seen| (seen.id.clone(), seen.task)).collect();
        for entry in list {
            let is_unreadable = self.unreadable.contains_key(&entry.task);
            if !is_unreadable
                && !entry.differs(self.containers.get(&entry.id))
                && !self.awaits_engine_pass(entry)
            {
                continue;
            }
            to_inspect.insert(entry.id.clone(), entry.task);
            if is_unreadable || age == CacheAge::Stale {
                let cached = self
                    .containers
                    .entry(entry.id.clone())
                    .or_insert_with(|| stand_in(entry));
                // A list can be older than the cache, but a container never returns to `Created`.
                if entry.state != ContainerState::Created {
                    (cached.state, cached.health) = (entry.state, entry.health.clone());
                }
            }
        }
        let tasks: BTreeSet<TaskId> = to_inspect.values().copied().collect();
        self.unreadable.retain(|task, _| tasks.contains(task));
        if age == CacheAge::Stale {
            for task in tasks {
                self.unreadable.entry(task).or_default();
            }
        }
        to_inspect
    }

    /// Returns whether a task runs on the strength of an extra check. The Engine sends no event if its own checks fail.
    fn awaits_engine_pass(&self, entry: &ListedContainer) -> bool {
        let (seen, record) = (self.containers.get(&entry.id), self.records.get(&entry.task));
        matches!(entry.health, Some(Health::Starting | Health::Unhealthy(_)))
            && seen.is_some_and(|seen| seen.check.is_some())
            && record.is_some_and(|record| record.status.state == TaskState::Running)
    }

    /// Records that an extra check has passed.
    pub fn observe_check_pass(&mut self, task: TaskId, now: Timestamp) {
        if let Some(record) = self.records.get_mut(&task) {
            record.readiness.passed_at = Some(now);
        }
    }

    /// Records the result of a task's [`TrialProbe`](super::TrialProbe).
    pub fn observe_trial(&mut self, task: TaskId, finding: TrialFinding) {
        if let Some(record) = self.records.get_mut(&task) {
            record.trial.finding = Some(finding);
        }
    }

    /// Records an inspection. `observed` is `None` if the container does not exist.
    pub fn observe_container(&mut self, container: &str, task: TaskId, observed: Option<ObservedContainer>) {
        self.unreadable.remove(&task);
        match observed {
            Some(observed) => drop(self.containers.insert(container.to_owned(), observed)),
            None => drop(self.containers.remove(container)),
        }
    }

    /// Records that the Engine responds, but cannot inspect a container.
    pub fn observe_failure(&mut self, container: &str, task: TaskId, cause: &str) {
        let cached = self.containers.get(container).map(|seen| seen.name.clone());
        let name = cached.unwrap_or_else(|| self.assignments.task_name(task));
        let message =
            format!("the Docker Engine cannot inspect container {name}: {cause}; see `journalctl -u docker`");
        self.unreadable.insert(task, Some(message));
    }
}

impl TaskRecord {
    /// Shows why the task is unreadable. If the list shows its container as stopped or unhealthy, the task also
    /// stops counting as healthy.
    pub(super) fn report_unreadable(
        &mut self,
        message: &str,
        listed: Option<&ObservedContainer>,
        now: Timestamp,
    ) {
        if self.status.state.is_terminal() {
            return;
        }
        let is_sick = listed.is_some_and(|listed| {
            matches!(listed.state, ContainerState::Exited | ContainerState::Removing)
                || matches!(listed.health, Some(Health::Unhealthy(_)))
        });
        if is_sick && self.status.healthy != Some(false) {
            self.status.healthy = Some(false);
            self.status.version += 1;
        }
        self.advance(self.status.state, message, now);
    }
}

fn stand_in(entry: &ListedContainer) -> ObservedContainer {
    ObservedContainer {
        id: entry.id.clone(),
        name: entry.name.clone(),
        task: entry.task,
        service: None,
        boot: String::new(),
        image_id: None,
        state: entry.state,
        health: entry.health.clone(),
        exit_code: None,
        oom_killed: false,
        memory_limit_bytes: 0,
        error: String::new(),
        is_unexecutable: false,
        addresses: entry.addresses.clone(),
        live_addresses: None,
        is_paused: entry.is_paused,
        host_ports: Vec::new(),
        pid: None,
        default_route: DefaultRoute::Unknown,
        volumes: entry.volumes.clone(),
        mounts: Vec::new(),
        listeners: None,
        check: None,
    }
}

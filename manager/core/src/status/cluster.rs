//! The health of the whole cluster: its quorum, managers, nodes, services, routes, backups and notifiers.

use std::cmp::Reverse;

use shoal_proto::object::health::HealthState::{Degraded, Down, Healthy, Paused, Updating};
use shoal_proto::object::health::{Health, Problem};
use shoal_proto::time::Timestamp;

use super::StatusEvaluator;
use crate::text;

/// Raft's view of one voting manager.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ManagerReport {
    /// The name of the manager's node.
    pub name: String,
    /// `down` if the manager cannot store log entries, and `degraded` if its clock is wrong or its background work fails.
    pub failure: Option<Health>,
    /// When the manager was readmitted with an older copy of its data, if that is recent.
    pub readmitted_at: Option<Timestamp>,
}

impl ManagerReport {
    /// Returns whether the manager counts towards the quorum.
    pub fn is_up(&self) -> bool {
        self.failure.as_ref().is_none_or(|failure| failure.state != Down)
    }
}

/// The number of voting managers, and how many of them can store log entries.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Quorum {
    /// Managers that are reachable and have disk space.
    pub working: usize,
    /// All voting managers.
    pub voters: usize,
}

impl Quorum {
    /// Counts the working and voting managers.
    pub fn from_reports(managers: &[ManagerReport]) -> Self {
        Self {
            working: managers.iter().filter(|manager| manager.is_up()).count(),
            voters: managers.len(),
        }
    }

    /// Returns how many more managers may fail, or `None` without a quorum.
    pub const fn tolerance(self) -> Option<usize> {
        self.working.checked_sub(self.voters / 2 + 1)
    }
}

/// The health of the cluster, with a list of its problems.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ClusterHealth {
    /// The overall health. The cluster is `down` only without a quorum.
    pub health: Health,
    /// The problems, most severe first.
    pub problems: Vec<Problem>,
    /// The objects that are updating or stopped. They have no problem, but have not recovered from an earlier one either.
    pub unsettled: Vec<Problem>,
}

impl StatusEvaluator<'_> {
    pub fn cluster(&self, managers: &[ManagerReport]) -> ClusterHealth {
        let entry = |kind: &str, name: &str, health| Problem {
            kind: kind.to_owned(),
            name: name.to_owned(),
            health,
        };
        let failed = managers
            .iter()
            .filter_map(|manager| Some(entry("manager", &manager.name, manager.failure.clone()?)));
        let mut entries: Vec<Problem> = failed.collect();
        if self.unconfirmed_since.is_none() {
            entries.extend(
                self.state
                    .nodes()
                    .map(|node| entry("node", &node.name(), self.node(node))),
            );
            let services = self
                .state
                .services()
                .filter(|service| service.removed_at.is_none() || self.writer_wait(service).is_some());
            entries.extend(services.map(|service| {
                entry(
                    "service",
                    &service.name,
                    self.service_without_routes(service).health.health,
                )
            }));
            entries.extend(self.hosts().map(|(host, health)| entry("route", host, health)));
            let series = self.state.active_backup_series();
            entries.extend(series.map(|series| entry("backup", &series.name, self.backup(series))));
            let notifiers = self.state.notifiers();
            entries
                .extend(notifiers.map(|notifier| entry("notifier", &notifier.name, self.notifier(notifier))));
        }
        entries.sort_by_key(|entry| Reverse(entry.health.state));
        let health = self.summarize(Quorum::from_reports(managers), &entries);
        entries.retain(|entry| entry.health.state != Healthy);
        let (problems, unsettled) = entries
            .into_iter()
            .partition(|entry| entry.health.state.is_problem());
        ClusterHealth {
            health,
            problems,
            unsettled,
        }
    }

    /// Derives the overall health. `entries` must be sorted with the most severe entry first.
    fn summarize(&self, quorum: Quorum, entries: &[Problem]) -> Health {
        if quorum.tolerance().is_none() {
            let Quorum { working, voters } = quorum;
            let reason = format!(
                "no quorum: {working} of {voters} managers reachable and working, {} needed",
                voters / 2 + 1
            );
            return Down.with_reason(reason, self.unconfirmed_since.unwrap_or(self.now));
        }
        if let Some(restore) = self
            .state
            .cluster()
            .and_then(|cluster| cluster.restore)
            .filter(|restore| restore.paused)
        {
            return Paused.with_reason("scheduling is paused after a restore", restore.restored_at);
        }
        let problems = entries.iter().filter(|entry| entry.health.state.is_problem());
        let first_problem_at = problems.clone().map(|entry| entry.health.since).min();
        self.unknown_if_stale(match (entries.first(), first_problem_at) {
            (Some(worst), Some(since)) => {
                let state = if worst.health.state == Paused {
                    Paused
                } else {
                    Degraded
                };
                state.with_reason(text::count(problems.count(), "problem"), since)
            }
            (Some(Problem { kind, name, health }), None) if health.state == Updating => {
                Updating.with_reason(format!("{kind} {name}: {}", health.reason), health.since)
            }
            _ => {
                let latest = entries.iter().map(|entry| entry.health.since).max();
                Healthy.with_reason("", latest.unwrap_or_default())
            }
        })
    }
}

//! Lists the current problems, and traces each one to a dead node if it can.

use std::collections::BTreeSet;
use std::sync::Arc;

use shoal_proto::id::{NodeId, RevisionId};
use shoal_proto::object::backup::BackupSeries;
use shoal_proto::object::health::HealthState::{Degraded, Down, Healthy};
use shoal_proto::object::health::Problem;
use shoal_proto::object::job::JobState;
use shoal_proto::object::notification::IncidentSubject;
use shoal_proto::object::reason::{Obstacle, Reason};
use shoal_proto::object::service::{SchedulingMode, Service};
use shoal_proto::object::stack::{DeployState, Stack, undo_advice};
use shoal_proto::object::task::{Task, TaskState};
use shoal_proto::object::update::{RolloutDirection, RolloutState};
use shoal_proto::object::volume::Volume;
use shoal_proto::time::Timestamp;

use super::redact::{public_reason, summarize};
use crate::orchestrator::restart;
use crate::seen::Seen;
use crate::state::State;
use crate::state::predicates::{is_lost, is_unfinished};
use crate::status::{ManagerReport, NO_INGRESS_NODE, StatusEvaluator};
use crate::text;

// The kinds of subjects. A deploy is that of a stack, and an update is that of a single service.
pub(super) const NODE: &str = "node";
pub(super) const MANAGER: &str = "manager";
pub(super) const SERVICE: &str = "service";
pub(super) const ROUTE: &str = "route";
pub(super) const BACKUP: &str = "backup";
const PRUNING: &str = "pruning";
pub(super) const RETENTION: &str = "retention";
const STORAGE: &str = "storage";
const NOTIFIER: &str = "notifier";
pub(super) const JOB: &str = "job";
pub(super) const DEPLOY: &str = "deploy";
pub(super) const UPDATE: &str = "update";

/// The cluster as the leader sees it at one moment.
#[derive(Debug, Clone, Copy)]
pub struct Survey<'a> {
    pub state: &'a State,
    pub seen: Option<&'a Seen>,
    pub managers: &'a [ManagerReport],
    pub now: Timestamp,
    pub wall_now: Timestamp,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Severity {
    Down,
    Failed,
    Degraded,
}

/// A problem that exists now.
#[derive(Debug)]
pub(super) struct Finding {
    pub(super) subject: IncidentSubject,
    pub(super) severity: Severity,
    pub(super) since: Timestamp,
    /// Holds only names, numbers and Shoal's own words.
    pub(super) reason: String,
    pub(super) full_reason: String,
    /// The name of the dead node that explains the problem.
    pub(super) node: Option<String>,
}

impl Finding {
    pub(super) fn is_dead_node(&self) -> bool {
        self.subject.kind == NODE && self.severity == Severity::Down
    }

    fn with_undo_advice(mut self, service: &Service) -> Self {
        let advice = undo_advice(&service.name);
        self.reason = format!("{}; {advice}", self.reason);
        self.full_reason = format!("{}; {advice}", self.full_reason);
        self
    }
}

/// The condition of a subject that has no finding.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Outlook {
    Working,
    /// It is starting or updating, or has yet to connect to this leader.
    Undecided,
    /// It was removed or stopped, or cannot recover.
    Gone,
}

pub(super) fn subject(kind: &str, name: &str) -> IncidentSubject {
    IncidentSubject {
        kind: kind.to_owned(),
        name: name.to_owned(),
    }
}

/// Returns the finding for protected backups. It is not a problem of the cluster's health, because the change may be intended.
fn protection(series: &BackupSeries) -> Option<Finding> {
    let reason = series.protection_notice()?;
    Some(Finding {
        subject: subject(RETENTION, &series.name),
        severity: Severity::Degraded,
        since: series.protected.as_ref()?.since,
        full_reason: reason.clone(),
        reason,
        node: None,
    })
}

/// Returns the finding for a manager that had old data. The quorum that a message needs has already repaired it.
fn reversion(manager: &ManagerReport) -> Option<Finding> {
    let reason = "its manager returned with an older copy of its data, and the leader has sent it the missing entries: unless \
                  you restored the host from a snapshot, check its disk";
    Some(Finding {
        subject: subject(STORAGE, &manager.name),
        severity: Severity::Failed,
        since: manager.readmitted_at?,
        reason: reason.to_owned(),
        full_reason: reason.to_owned(),
        node: None,
    })
}

impl Survey<'_> {
    fn status(&self) -> StatusEvaluator<'_> {
        StatusEvaluator::new(self.state, self.now)
            .with_wall_clock(self.wall_now)
            .with_sessions(self.seen)
    }

    /// Returns one finding per subject, the most important first. Deploys count if they failed after `start`.
    pub(super) fn findings(&self, start: Timestamp) -> Vec<Finding> {
        let mut problems = self.status().cluster(self.managers).problems;
        problems.retain(|problem| problem.health.state >= Degraded);
        let mut findings: Vec<_> = problems
            .into_iter()
            .map(|problem| self.examine(problem))
            .collect();
        findings.extend(
            self.state
                .stacks()
                .filter_map(|stack| self.failed_deploy(stack, start)),
        );
        findings.extend(
            self.state
                .services()
                .filter_map(|service| self.failed_update(service, start)),
        );
        findings.extend(
            self.state
                .active_backup_series()
                .filter_map(|series| protection(series)),
        );
        findings.extend(self.managers.iter().filter_map(reversion));
        findings.sort_by_key(|finding| (!finding.is_dead_node(), finding.severity));
        // Two nodes may have the same name.
        let mut subjects = BTreeSet::new();
        findings.retain(|finding| subjects.insert(finding.subject.clone()));
        findings
    }

    fn examine(&self, Problem { kind, name, health }: Problem) -> Finding {
        let mut finding = Finding {
            subject: subject(&kind, &name),
            severity: if health.state == Down {
                Severity::Down
            } else {
                Severity::Degraded
            },
            since: health.since,
            reason: health.reason.clone(),
            full_reason: health.reason,
            node: None,
        };
        let namesakes = || self.state.nodes().filter(|node| node.name() == name);
        match kind.as_str() {
            NODE if health.state == Down => {}
            NODE if namesakes().all(|node| node.full_disk().is_some()) => {}
            NODE => {
                let fault = namesakes().find_map(|node| self.status().host_fault(node.id));
                finding.reason = fault
                    .unwrap_or_else(|| "its agent reports a problem with the host or its network".to_owned());
            }
            MANAGER => finding.node = namesakes().find_map(|node| self.dead(node.id)),
            ROUTE if finding.reason == NO_INGRESS_NODE => {
                finding.node = self.state.ingress_nodes().find_map(|node| self.dead(node.id));
            }
            ROUTE | NOTIFIER => {}
            BACKUP => self.examine_backup(&mut finding),
            _ => {
                finding.reason = summarize(&finding.full_reason);
                if let Some(service) = self.state.service_named(&name).filter(|_| kind == SERVICE) {
                    self.examine_service(service, &mut finding);
                }
            }
        }
        finding
    }

    fn examine_backup(&self, finding: &mut Finding) {
        let name = &finding.subject.name;
        finding.severity = Severity::Failed;
        finding.node = self.dead_holder(self.state.volumes_named(name));
        let series = self.state.backup_series(name);
        let pruning = series.and_then(|series| self.status().pruning_problem(series));
        if pruning.is_some_and(|problem| problem.reason == finding.reason) {
            // As an incident of the backup, it would suppress the message about a failed run.
            (finding.subject.kind, finding.node) = (PRUNING.to_owned(), None);
        }
        if let Some(failure) = series.and_then(|series| series.current_failure())
            && !failure.output.is_empty()
        {
            finding.full_reason = format!("{}: {}", finding.reason, failure.output);
        }
    }

    fn examine_service(&self, service: &Arc<Service>, finding: &mut Finding) {
        if service.settings.mode.is_job() {
            finding.subject.kind = JOB.to_owned();
            if let Some((reason, since)) = self.job_failure(service) {
                finding.since = since;
                let holder = self.dead_holder(self.state.volumes_of_service(service.id));
                finding.node = self.blamed_by(reason).or(holder);
                finding.reason = public_reason(self.state, reason);
                finding.severity = Severity::Failed;
                return;
            }
            let scheduled = service.job.as_ref().zip(service.runs.as_ref());
            if let Some(problem) = scheduled.and_then(|(job, runs)| self.status().schedule_problem(job, runs))
                && problem.reason == finding.full_reason
            {
                finding.reason = problem.reason;
                return;
            }
        }
        let status = self.status().service(service);
        // While other nodes run a global service, its task on a dead node does not count against it.
        let ignores_lost = service.settings.mode == SchedulingMode::Global && status.desired > 0;
        let tasks = self.state.tasks_of_service(service.id);
        let active = tasks.filter(|task| task.plan.desired.wants_to_run());
        let causes = active.filter_map(|task| self.cause_of(task));
        // A failure of the service itself comes first, so that a dead node does not hide it.
        let cause = causes
            .filter(|(node, _)| node.is_none() || !(ignores_lost || status.health.crashing > 0))
            .min();
        if let Some(cause) = cause {
            (finding.node, finding.reason) = cause;
        }
        if finding.subject.kind == SERVICE && finding.severity == Severity::Degraded {
            let (available, desired) = (status.health.available, status.desired);
            finding.reason = format!("{available} of {desired} tasks are available: {}", finding.reason);
        }
    }

    /// Returns the reason and the cluster time of a job's failure.
    fn job_failure<'s>(&self, service: &'s Service) -> Option<(&'s Reason, Timestamp)> {
        // The status of a scheduled job changes with the start of the next run, which is no new failure.
        if let Some(run) = service.runs.as_ref().and_then(|runs| runs.failure()) {
            return Some((run.reason.as_ref()?, self.status().cluster_time(run.at)));
        }
        let job = service.job.as_ref().filter(|job| job.state == JobState::Failed)?;
        Some((job.reason.as_ref()?, job.since))
    }

    /// Returns the dead node that keeps a task from working, if there is one, and the public reason.
    fn cause_of(&self, task: &Task) -> Option<(Option<String>, String)> {
        if let Some(unknown) = self.status().unknown_task(task) {
            return Some((self.dead(task.plan.node?), unknown.reason));
        }
        if task.status.state >= TaskState::Running {
            let is_unhealthy = task.status.healthy == Some(false);
            return is_unhealthy.then(|| (None, text::unhealthy_reason(task).to_owned()));
        }
        let replaced_for = task.plan.replaces().map(|(_, reason)| reason);
        let pending = task.plan.pending.as_deref();
        let reason = pending
            .filter(|reason| !matches!(reason, Reason::RestartDelay { .. }))
            .or(replaced_for)?;
        let node = self.blamed_by(reason).or_else(|| self.blamed_by(replaced_for?));
        let is_failure = node.is_some() || pending.is_some() || matches!(reason, Reason::TaskEnded { .. });
        is_failure.then(|| (node, public_reason(self.state, reason)))
    }

    fn blamed_by(&self, reason: &Reason) -> Option<String> {
        match reason {
            Reason::NodeDown(node) => self.dead(*node),
            Reason::NoSuitableNode(obstacles) => obstacles.iter().find_map(|(obstacle, _)| match obstacle {
                Obstacle::VolumeElsewhere { node, .. } => self.dead(*node),
                _ => None,
            }),
            _ => None,
        }
    }

    /// Returns the name of a node if it is dead.
    fn dead(&self, id: NodeId) -> Option<String> {
        let node = self.state.node(id).filter(|node| is_lost(node))?;
        Some(node.name().into_owned())
    }

    /// Returns the node of one of the volumes, if the nodes of all are dead.
    fn dead_holder<'v>(&self, volumes: impl Iterator<Item = &'v Arc<Volume>>) -> Option<String> {
        volumes.map(|volume| self.dead(volume.node)).min()?
    }

    /// Returns the names of the services that had a task on a dead node.
    pub(super) fn services_on(&self, name: &str) -> BTreeSet<String> {
        let dead = self
            .state
            .nodes()
            .filter(|node| is_lost(node) && node.name() == name);
        let tasks = dead.flat_map(|node| {
            let tasks = self.state.tasks_on_node(node.id);
            tasks.filter(|task| is_unfinished(task) || task.status.since >= node.status.since)
        });
        tasks
            .map(|task| text::service_name(self.state, task.plan.service))
            .collect()
    }

    fn failed_deploy(&self, stack: &Stack, start: Timestamp) -> Option<Finding> {
        stack.revisions.iter().rev().find_map(|revision| {
            let outcome = revision
                .outcome
                .as_ref()
                .filter(|outcome| outcome.since >= start)?;
            let (service, reason) = outcome.failure.as_ref()?;
            let result = match outcome.state {
                DeployState::Failed => "stopped",
                DeployState::Converged => "failed after it had converged,",
                _ => "is rolled back",
            };
            let context = format!(
                "stack revision {} {result} because of service {service}",
                revision.number
            );
            let subject = subject(DEPLOY, &stack.name);
            let finding = self.failure(subject, revision.created_at, &context, reason);
            match self.state.service_named(service) {
                Some(service)
                    if revision.has_left_crashing(service) && service.previous_revision.is_some() =>
                {
                    Some(finding.with_undo_advice(service))
                }
                _ => (!matches!(reason, Reason::Operator(_))).then_some(finding),
            }
        })
    }

    /// Returns the failure of a rollout that is not part of a stack's deploy.
    fn failed_update(&self, service: &Service, start: Timestamp) -> Option<Finding> {
        let rollout = service.rollout.as_ref()?;
        let is_rollback = rollout.direction == RolloutDirection::Rollback;
        let is_involved = |id: &RevisionId| *id == rollout.to || (is_rollback && *id == rollout.from);
        let stack = service.stack.and_then(|id| self.state.stack(id));
        let is_deploy = || {
            let mut deploys = stack.into_iter().flat_map(|stack| &stack.revisions);
            deploys.any(|deploy| deploy.services.get(&service.id).is_some_and(is_involved))
        };
        if let Some(task) = self.status().late_failure(service) {
            let number = self.state.revision(service.revision)?.number;
            let context = format!("service revision {number} failed after the update had completed");
            let (subject, reason) = (subject(UPDATE, &service.name), restart::end_reason(task));
            let finding = self.failure(subject, rollout.started_at, &context, &reason);
            return (task.status.since >= start && !is_deploy()).then(|| finding.with_undo_advice(service));
        }
        let reason = rollout
            .reason
            .as_ref()
            .filter(|reason| reason.is_rollout_failure())?;
        let (since, context) = match rollout.state {
            RolloutState::Paused => (
                rollout.ended_at?,
                format!("the {} stopped", text::rollout_kind(rollout.direction)),
            ),
            _ => (rollout.started_at, "the update is rolled back".to_owned()),
        };
        (since >= start && !is_deploy())
            .then(|| self.failure(subject(UPDATE, &service.name), since, &context, reason))
    }

    fn failure(&self, subject: IncidentSubject, since: Timestamp, context: &str, reason: &Reason) -> Finding {
        Finding {
            subject,
            severity: Severity::Failed,
            since,
            reason: format!("{context}: {}", public_reason(self.state, reason)),
            full_reason: format!("{context}: {}", text::reason(self.state, reason)),
            node: None,
        }
    }

    pub(super) fn outlook(&self, IncidentSubject { kind, name }: &IncidentSubject) -> Outlook {
        let series = self
            .state
            .backup_series(name)
            .filter(|series| self.state.backup_policy(&series.subject).is_some());
        let health = match kind.as_str() {
            NODE => {
                let namesakes = self.state.nodes().filter(|node| node.name() == *name);
                namesakes.map(|node| self.status().node(node).state).max()
            }
            SERVICE | JOB => {
                let service = self
                    .state
                    .service_named(name)
                    .filter(|service| service.removed_at.is_none() && !service.wants_no_replicas());
                service.map(|service| self.status().service_without_routes(service).health.health.state)
            }
            MANAGER => self
                .managers
                .iter()
                .any(|manager| manager.name == *name)
                .then_some(Healthy),
            ROUTE => self.state.services_of_host(name).next().map(|_| Healthy),
            BACKUP => series
                .filter(|series| series.current_failure().is_none())
                .map(|_| Healthy),
            PRUNING => series.map(|series| self.status().backup(series).state),
            NOTIFIER => self.state.notifier(name).map(|_| Healthy),
            _ => None,
        };
        match health {
            Some(Healthy) => Outlook::Working,
            Some(_) => Outlook::Undecided,
            None => Outlook::Gone,
        }
    }
}

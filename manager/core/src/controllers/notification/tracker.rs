//! Decides when a finding becomes a message, and when its recovery does.
//!
//! ```text
//! finding ── lasts for its delay ──► reported ── works for the recovery delay ──► resolved
//!                                       ▲                                            │
//!                                       └──── relapse: the recovery delay grows ─────┘
//! ```
//!
//! A finding that a dead node explains is *covered*: it is part of that node's message, or is recorded without a message
//! if it comes later. It gets its own message only if it outlasts that explanation.
//!
//! The timers are in the leader's memory, so a short problem causes no write. A new leader starts them again.

use std::collections::{BTreeMap, BTreeSet};

use shoal_proto::object::notification::{Incident, IncidentSubject, Outbox};
use shoal_proto::time::Timestamp;

use super::finding::{
    BACKUP, DEPLOY, Finding, MANAGER, NODE, Outlook, RETENTION, Severity, Survey, UPDATE, subject,
};
use super::{message, trim_queue};
use crate::dispatcher::liveness::{HeartbeatPolicy, NEW_LEADER_FACTOR};
use crate::state::Transaction;
use crate::text;

const PROBLEM_DELAY_MS: u64 = 30_000;
/// Lets the node's tasks move, so that its message shows the result.
const DEAD_NODE_DELAY_MS: u64 = 20_000;
/// Lets simultaneous failures share a message.
const FAILURE_DELAY_MS: u64 = 5_000;
/// Lets services start after their node has returned.
const UNCOVERED_DELAY_MS: u64 = 120_000;
/// Outages with shorter gaps add up, so that a service that keeps crashing is reported.
const GAP_MS: u64 = 120_000;
const RECOVERY_DELAY_MS: u64 = 30_000;
const RELAPSE_FACTOR: u64 = 4;
/// A problem that returns within this time is a relapse. It is also the longest recovery delay.
const RELAPSE_MS: u64 = 3_600_000;
/// A job or backup that fails again after this time is reported again.
const REPEAT_MS: u64 = 12 * 3_600_000;
const INCIDENTS_MAX: usize = 1_000;
/// Further room that only dead nodes may use.
const NODE_INCIDENTS_MAX: usize = 500;

type Incidents = BTreeMap<IncidentSubject, Incident>;

/// The timers of one term of leadership.
#[derive(Debug, Default)]
pub struct IncidentTracker {
    last_step: Option<Timestamp>,
    unreported: BTreeMap<IncidentSubject, Outage>,
    /// For how long each reported subject has worked again.
    working_ms: BTreeMap<IncidentSubject, u64>,
}

#[derive(Debug, Default)]
struct Outage {
    total_ms: u64,
    last_seen: Timestamp,
    /// Whether the subject is a node that has been down during the outage.
    has_died: bool,
}

impl IncidentTracker {
    /// Advances the timers, and returns the change to the outbox, if any. Call it every few seconds. If the change is
    /// not committed, the next call returns it again.
    pub fn step(&mut self, survey: &Survey<'_>) -> Option<Transaction> {
        let now = survey.now;
        let elapsed_ms = now.ms_since(self.last_step.replace(now).unwrap_or(now));
        let stored = survey.state.outbox()?;
        let mut outbox = Outbox::clone(stored);
        let findings = survey.findings(stored.meta.created_at);
        let reported = outbox.reported.drain(..);
        let mut incidents: Incidents = reported
            .map(|incident| (incident.subject.clone(), incident))
            .collect();

        let news = self.time_outages(&incidents, &findings, now, elapsed_ms);
        let announced = self.report(survey, &mut incidents, &news);
        message::queue_problems(survey, &mut outbox, &announced);
        self.time_recoveries(survey, &mut incidents, &findings, elapsed_ms);
        self.resolve(survey, &mut incidents, &mut outbox);
        trim_queue(survey.state, &mut outbox);

        outbox.reported = incidents.into_values().collect();
        if outbox == **stored {
            return None;
        }
        // Expiry alone is not worth a log entry.
        outbox
            .reported
            .retain(|incident| incident.resolved_at.is_none_or(|at| now < at + RELAPSE_MS));
        let mut transaction = Transaction::new();
        transaction.put(outbox);
        Some(transaction)
    }

    /// Returns the findings that no message has described yet.
    fn time_outages<'f>(
        &mut self,
        incidents: &Incidents,
        findings: &'f [Finding],
        now: Timestamp,
        elapsed_ms: u64,
    ) -> Vec<&'f Finding> {
        self.unreported
            .retain(|_, outage| now < outage.last_seen + GAP_MS);
        let mut news = Vec::new();
        for finding in findings {
            if open(incidents, &finding.subject).is_none_or(|incident| is_news(incident, finding)) {
                let outage = self.unreported.entry(finding.subject.clone());
                let outage = outage
                    .and_modify(|outage| outage.total_ms += elapsed_ms)
                    .or_default();
                outage.last_seen = now;
                // The time for which a node was degraded does not count, because its tasks move only once it is down.
                if finding.is_dead_node() && !outage.has_died {
                    (outage.total_ms, outage.has_died) = (0, true);
                }
                news.push(finding);
            } else {
                self.unreported.remove(&finding.subject);
            }
        }
        news
    }

    /// Records the findings that are due, and returns those that belong in the message.
    fn report<'f>(
        &self,
        survey: &Survey<'_>,
        incidents: &mut Incidents,
        news: &[&'f Finding],
    ) -> Vec<&'f Finding> {
        let has_lasted = |incidents: &Incidents, finding: &Finding, percent: u64| {
            let delay_ms = delay_ms(survey, finding, open(incidents, &finding.subject));
            finding.node.is_none() && self.unreported[&finding.subject].total_ms * 100 >= delay_ms * percent
        };
        let is_due = news.iter().any(|finding| has_lasted(incidents, finding, 100));
        let mut announced: Vec<&Finding> = Vec::new();
        // Dead nodes come first.
        for &finding in news {
            let (is_recorded, is_announced) = match &finding.node {
                Some(name) => {
                    let node = subject(NODE, name);
                    let is_covered = open(incidents, &node).is_some_and(|node| node.is_down);
                    (is_covered, announced.iter().any(|other| other.subject == node))
                }
                // A dead node also breaks services in ways that the state does not show, such as their database.
                None if announced.first().is_some_and(|first| first.is_dead_node()) => (true, true),
                None => (is_due && has_lasted(incidents, finding, 50), true),
            };
            if is_recorded && record(incidents, finding, survey.now) && is_announced {
                announced.push(finding);
            }
        }
        announced
    }

    /// Also forgets the incidents of removed subjects.
    fn time_recoveries(
        &mut self,
        survey: &Survey<'_>,
        incidents: &mut Incidents,
        findings: &[Finding],
        elapsed_ms: u64,
    ) {
        let failing: BTreeSet<_> = findings.iter().map(|finding| &finding.subject).collect();
        let before = std::mem::take(&mut self.working_ms);
        incidents.retain(|subject, incident| {
            if incident.resolved_at.is_some() || failing.contains(subject) {
                return true;
            }
            let so_far = before.get(subject).copied();
            let working_ms = match survey.outlook(subject) {
                Outlook::Working => Some(so_far.map_or(0, |ms| ms + elapsed_ms)),
                Outlook::Undecided => so_far,
                Outlook::Gone => return false,
            };
            self.working_ms.extend(working_ms.map(|ms| (subject.clone(), ms)));
            true
        });
    }

    /// Resolves the incidents whose subjects have worked for long enough, with at most one message.
    fn resolve(&self, survey: &Survey<'_>, incidents: &mut Incidents, outbox: &mut Outbox) {
        let has_worked = |incident: &Incident, percent: u64| {
            // A covered incident ends together with that of its node, once the node is back.
            let node = incident.node.as_ref().map(|name| subject(NODE, name));
            let timed = node
                .as_ref()
                .filter(|node| self.working_ms.contains_key(node))
                .unwrap_or(&incident.subject);
            self.working_ms[timed] * 100 >= recovery_delay_ms(&incidents[timed]) * percent
        };
        let working = || self.working_ms.keys().map(|subject| &incidents[subject]);
        if !working().any(|incident| has_worked(incident, 100)) {
            return;
        }
        let mut resolved: Vec<Incident> = working()
            .filter(|incident| has_worked(incident, 50))
            .cloned()
            .collect();
        resolved.sort_by_key(|incident| incident.subject.kind != NODE);
        let mut items = Vec::new();
        for mut incident in resolved {
            // A service that only lacked the replicas of a dead node gets no message of its own.
            if incident.node.is_none() || incident.is_down || !items.is_empty() {
                let reason = format!(
                    "the problem began {} ago",
                    text::since(survey.now, incident.since)
                );
                items.push(message::item(incident.subject.clone(), "recovered", &reason));
            }
            incident.resolved_at = Some(survey.now);
            incidents.insert(incident.subject.clone(), incident);
        }
        message::queue(survey, outbox, items);
    }
}

fn open<'i>(incidents: &'i Incidents, subject: &IncidentSubject) -> Option<&'i Incident> {
    incidents
        .get(subject)
        .filter(|incident| incident.resolved_at.is_none())
}

/// Returns whether a finding adds to the open incident of its subject.
fn is_news(incident: &Incident, finding: &Finding) -> bool {
    let is_uncovered = incident.node.is_some() && finding.node.is_none();
    is_uncovered
        || match (finding.severity, finding.subject.kind.as_str()) {
            (Severity::Down, _) => !incident.is_down,
            (Severity::Failed, DEPLOY | UPDATE) => finding.since > incident.since,
            (Severity::Failed, _) | (_, RETENTION) => finding.since >= incident.since + REPEAT_MS,
            (Severity::Degraded, _) => false,
        }
}

fn delay_ms(survey: &Survey<'_>, finding: &Finding, incident: Option<&Incident>) -> u64 {
    // A manager or a backup fails as soon as its node dies, which is this much before the node is marked down.
    let detection_ms = HeartbeatPolicy::of(survey.state).timeout_ms() * NEW_LEADER_FACTOR;
    match finding.subject.kind.as_str() {
        _ if incident.is_some_and(|incident| incident.node.is_some()) => UNCOVERED_DELAY_MS,
        MANAGER => PROBLEM_DELAY_MS + detection_ms,
        BACKUP => FAILURE_DELAY_MS + detection_ms,
        _ if finding.is_dead_node() => DEAD_NODE_DELAY_MS,
        _ if finding.severity == Severity::Failed => FAILURE_DELAY_MS,
        _ => PROBLEM_DELAY_MS,
    }
}

fn recovery_delay_ms(incident: &Incident) -> u64 {
    RECOVERY_DELAY_MS
        .saturating_mul(RELAPSE_FACTOR.saturating_pow(incident.relapses))
        .min(RELAPSE_MS)
}

/// Opens or updates the incident of a finding. Returns `false` if there is no room for it.
fn record(incidents: &mut Incidents, finding: &Finding, now: Timestamp) -> bool {
    let is_down = finding.severity == Severity::Down;
    // An incident that gets worse keeps its start.
    let worsened = open(incidents, &finding.subject).filter(|_| is_down);
    let since = worsened.map_or(finding.since, |incident| incident.since);
    let earlier = incidents.remove(&finding.subject);
    let limit = INCIDENTS_MAX + usize::from(finding.is_dead_node()) * NODE_INCIDENTS_MAX;
    if earlier.is_none() && incidents.len() >= limit {
        incidents.retain(|_, incident| incident.resolved_at.is_none());
        if incidents.len() >= limit {
            return false;
        }
    }
    let relapses = earlier.map_or(0, |earlier| match earlier.resolved_at {
        None => earlier.relapses,
        Some(at) if now < at + RELAPSE_MS => earlier.relapses + 1,
        Some(_) => 0,
    });
    let incident = Incident {
        subject: finding.subject.clone(),
        is_down,
        since,
        node: finding.node.clone(),
        relapses,
        resolved_at: None,
    };
    incidents.insert(finding.subject.clone(), incident);
    true
}

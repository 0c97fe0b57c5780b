//! Composes messages and appends them to the queue.

use std::collections::BTreeSet;

use shoal_proto::object::notification::{IncidentSubject, Notification, NotificationItem, Outbox};

use super::finding::{Finding, JOB, NODE, SERVICE, Severity, Survey, subject};
use super::redact::{ConfidentialValues, clip};

const ITEMS_MAX: usize = 50;

pub(super) fn item(subject: IncidentSubject, state: &str, reason: &str) -> NotificationItem {
    NotificationItem {
        subject,
        state: state.to_owned(),
        reason: clip(reason),
        full_reason: None,
    }
}

/// Queues one message for all findings. It also names the other services that had a task on a dead node.
pub(super) fn queue_problems(survey: &Survey<'_>, outbox: &mut Outbox, findings: &[&Finding]) {
    let describe = |finding: &&Finding| {
        let state = match finding.severity {
            Severity::Down => "down",
            Severity::Failed => "failed",
            Severity::Degraded => "degraded",
        };
        item(finding.subject.clone(), state, &finding.reason)
    };
    let mut items: Vec<_> = findings.iter().map(describe).collect();
    if !findings.is_empty() && survey.state.notifiers().any(|notifier| notifier.spec.task_output) {
        let confidential = ConfidentialValues::of(survey.state);
        for (item, finding) in items.iter_mut().zip(findings).take(ITEMS_MAX) {
            let differs = finding.full_reason != finding.reason;
            item.full_reason = differs.then(|| clip(&confidential.mask(&finding.full_reason)));
        }
    }
    let services = findings
        .iter()
        .filter(|finding| matches!(finding.subject.kind.as_str(), SERVICE | JOB));
    let mut named: BTreeSet<_> = services.map(|finding| finding.subject.name.clone()).collect();
    for node in findings.iter().filter(|finding| finding.is_dead_node()) {
        let reason = format!("it had a task on node {}", node.subject.name);
        let others = survey
            .services_on(&node.subject.name)
            .into_iter()
            .filter(|name| named.insert(name.clone()));
        items.extend(others.map(|name| item(subject(SERVICE, &name), "affected", &reason)));
    }
    queue(survey, outbox, items);
}

/// Queues a message, unless there are no items. The first item gives the title.
pub(super) fn queue(survey: &Survey<'_>, outbox: &mut Outbox, mut items: Vec<NotificationItem>) {
    let Some(NotificationItem {
        subject: IncidentSubject { kind, name },
        state,
        ..
    }) = items.first()
    else {
        return;
    };
    let peers = items
        .iter()
        .skip(1)
        .filter(|item| kind != NODE || item.subject.kind == NODE);
    let title = match peers.count() {
        0 => format!("{kind} {name} {state}"),
        more => format!("{kind} {name} {state}, and {more} more"),
    };
    let event = format!("{kind}.{state}");
    let omitted = items.len().saturating_sub(ITEMS_MAX) as u64;
    items.truncate(ITEMS_MAX);
    outbox.last_sequence += 1;
    outbox.queue.push(Notification {
        sequence: outbox.last_sequence,
        at: survey.wall_now,
        event,
        title: clip(&title),
        items,
        omitted,
    });
}

//! Composes messages and appends them to the queue.

use std::collections::BTreeSet;

use shoal_proto::object::notification::{IncidentSubject, Notification, NotificationItem, Outbox};
use shoal_proto::object::volume::CopyProblem;

use super::finding::{Finding, JOB, NODE, SERVICE, Severity, Survey, subject};
use super::redact::{ConfidentialValues, clip};
use crate::ops::backup::restore::{self, LostVolumes};
use crate::ops::volume_move::add_tied_names;
use crate::scheduler::data::TaskData;
use crate::scheduler::volumes::{mounted_copies, volume_node_of};
use crate::state::predicates::is_lost;
use crate::text;

const ITEMS_MAX: usize = 50;
/// Leaves room for other lines in the shortest kind of chat message.
const RESTORE_BYTES_MAX: usize = 1_200;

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
    items.extend(named.iter().filter_map(|service| restore_item(survey, service)));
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

/// Returns the age and the restore commands of the backups of a service whose volumes have vanished, or are on a dead or
/// removed node.
fn restore_item(survey: &Survey<'_>, name: &str) -> Option<NotificationItem> {
    let state = survey.state;
    let service = state.service_named(name)?;
    let template = &state.revision(service.revision)?.template;
    let data = TaskData::of_service(state, service.id, template);
    let is_gone = |node| state.node(node).is_none_or(|node| is_lost(node));
    let missing =
        |node| mounted_copies(data, node).filter(|volume| volume.problem() == Some(CopyProblem::Missing));
    let node = state
        .slots_of(service.id)
        .filter(|slot| {
            state
                .tasks_of_slot(service.id, slot.key)
                .any(|task| task.plan.desired.wants_to_run())
        })
        .filter_map(|slot| volume_node_of(state, slot, template))
        .find(|node| is_gone(*node) || missing(*node).next().is_some())?;
    let (condition, names): (_, Vec<_>) = if is_gone(node) {
        let mut names = data.volumes().map(text::shell_quote).collect();
        add_tied_names(state, node, &mut names);
        ("if its node does not return, ", names)
    } else {
        (
            "",
            missing(node)
                .map(|volume| text::shell_quote(&volume.name))
                .collect(),
        )
    };
    let backed_up = names.iter().find(|name| {
        state
            .backup_series(name)
            .is_some_and(|series| series.last_success.is_some())
    })?;
    let options = restore::options(
        state,
        survey.now,
        &LostVolumes {
            service,
            node,
            names: &names,
        },
    );
    let ways: Vec<_> = options
        .iter()
        .map(|option| format!("{}: {}", option.description, option.commands.join(" && ")))
        .collect();
    let mut reason = format!("{condition}{}", ways.join(" ; or "));
    // A command must not be cut.
    if reason.len() > RESTORE_BYTES_MAX {
        reason = clip(&format!(
            "`shoal why {name}` prints the commands to {}",
            options.first()?.description
        ));
    }
    Some(NotificationItem {
        reason,
        ..item(subject("volume", backed_up), "affected", "")
    })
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

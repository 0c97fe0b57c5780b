//! Reconstructs the timeline that led to the current state: deployments, revisions, lost nodes and task
//! replacements. It uses only stored objects, so pruned history is omitted.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use shoal_proto::id::{RevisionId, TaskId};
use shoal_proto::object::Actor;
use shoal_proto::object::node::{Node, NodeState};
use shoal_proto::object::reason::Reason;
use shoal_proto::object::service::{Revision, Service};
use shoal_proto::object::task::Task;
use shoal_proto::object::update::{Rollout, RolloutDirection, RolloutState};
use shoal_proto::time::Timestamp;

use super::ExplainContext;
use crate::state::predicates::is_lost;
use crate::text;

/// Maximum number of timeline entries in an explanation. The newest are kept.
const ENTRIES_MAX: usize = 20;

/// Maximum number of revisions in a service's timeline.
const REVISIONS_MAX: usize = 3;

#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct TimelineEntry {
    /// The cluster time of the event.
    pub at: Timestamp,
    /// A description of the event.
    pub description: String,
}

const fn entry(at: Timestamp, description: String) -> TimelineEntry {
    TimelineEntry { at, description }
}

/// Returns a task's timeline, starting at the deployment of its oldest known predecessor.
pub(super) fn for_task(ctx: &ExplainContext<'_>, task: &Task) -> Vec<TimelineEntry> {
    let mut entries = Vec::new();
    let mut revisions = BTreeSet::new();
    let mut seen: BTreeSet<TaskId> = BTreeSet::new();
    // Follow the chain of predecessors. `seen` bounds its length and stops at a cycle.
    let mut next = Some(task);
    while let Some(task) = next.filter(|task| seen.len() < ENTRIES_MAX && seen.insert(task.id)) {
        entries.extend(task_entries(ctx, task));
        revisions.insert(task.plan.revision);
        let predecessor = task.plan.replaces().map(|(predecessor, _)| predecessor);
        next = predecessor
            .and_then(|predecessor| ctx.state.task(predecessor))
            .map(Arc::as_ref);
    }
    entries.extend(revisions.into_iter().flat_map(|id| revision_entries(ctx, id)));
    sort_and_truncate(entries)
}

/// Returns a service's timeline: its recent revisions, its rollout, its last change and the replacements
/// behind its current tasks.
pub(super) fn for_service(ctx: &ExplainContext<'_>, service: &Service) -> Vec<TimelineEntry> {
    let revisions = ctx.state.revisions_of(service.id).rev().take(REVISIONS_MAX);
    let mut entries: Vec<TimelineEntry> = revisions
        .flat_map(|revision| revision_entries(ctx, revision.id))
        .collect();
    if let Some(rollout) = &service.rollout {
        entries.extend(rollout_entries(ctx, rollout));
    }
    let meta = &service.meta;
    if let Some(origin) = text::cause(ctx.state, &meta.cause).filter(|_| meta.cause.actor != Actor::Leader) {
        entries.push(entry(meta.updated_at, format!("last change: {origin}")));
    }
    entries.extend(replacement_entries(ctx, service));
    sort_and_truncate(entries)
}

/// Returns one entry for each reason for which current tasks were created, at the time of the latest.
fn replacement_entries(ctx: &ExplainContext<'_>, service: &Service) -> Vec<TimelineEntry> {
    let mut entries = Vec::new();
    let mut by_reason: BTreeMap<String, (Timestamp, Vec<TaskId>)> = BTreeMap::new();
    for task in ctx.state.tasks_of_service(service.id) {
        if let Some((_, reason)) = task.plan.replaces().filter(|_| task.plan.desired.wants_to_run()) {
            entries.extend(node_lost(ctx, reason));
            let (latest, tasks) = by_reason.entry(ctx.reason(reason)).or_default();
            *latest = task.meta.created_at.max(*latest);
            tasks.push(task.id);
        }
    }
    for (reason, (latest, tasks)) in by_reason {
        let noun = if tasks.len() == 1 { "task" } else { "tasks" };
        let names = ctx.task_names(&tasks);
        entries.push(entry(latest, format!("new {noun} for {names}: {reason}")));
    }
    entries
}

/// Returns a node's timeline: when it joined, the last change to its settings, and when it stopped being
/// ready.
pub(super) fn for_node(ctx: &ExplainContext<'_>, node: &Node) -> Vec<TimelineEntry> {
    let (name, meta, status) = (node.name(), &node.meta, &node.status);
    let mut entries = vec![entry(meta.created_at, format!("node {name} joined"))];
    if let Some(origin) = text::cause(ctx.state, &meta.cause).filter(|_| meta.version > 1) {
        entries.push(entry(meta.updated_at, format!("last change: {origin}")));
    }
    if status.state != NodeState::Ready {
        entries.push(entry(
            status.since,
            format!("node {name} was marked {}", status.state),
        ));
    }
    entries.sort_by_key(|entry| entry.at);
    entries
}

fn sort_and_truncate(mut entries: Vec<TimelineEntry>) -> Vec<TimelineEntry> {
    entries.sort();
    entries.dedup();
    let surplus = entries.len().saturating_sub(ENTRIES_MAX);
    entries.split_off(surplus)
}

/// Returns the entries for the creation of a task, and for the loss of a node if that caused it.
fn task_entries(ctx: &ExplainContext<'_>, task: &Task) -> Vec<TimelineEntry> {
    let mut entries = Vec::new();
    let mut text = format!("task created for {}", ctx.task_name(task));
    text.extend(task.plan.node.map(|node| match ctx.state.node(node) {
        Some(node) => format!(" on {}", node.name()),
        None => " on a removed node".to_owned(),
    }));
    if let Some(revision) = ctx.state.revision(task.plan.revision) {
        text += &format!(", service revision {}", revision.number);
    }
    if let Some((_, reason)) = task.plan.replaces() {
        text += &format!(", replacing the last one: {}", ctx.reason(reason));
        entries.extend(node_lost(ctx, reason));
    }
    entries.push(entry(task.meta.created_at, text));
    entries
}

/// Returns an entry for the loss of a node, if that caused a replacement and the node is still down.
fn node_lost(ctx: &ExplainContext<'_>, replaced_for: &Reason) -> Option<TimelineEntry> {
    let Reason::NodeDown(id) = replaced_for else {
        return None;
    };
    let node = ctx.state.node(*id).filter(|node| is_lost(node))?;
    let (name, status) = (node.name(), &node.status);
    let reason = text::because(ctx.state, status.reason.as_ref());
    Some(entry(
        status.since,
        format!("node {name} was marked {}{reason}", status.state),
    ))
}

/// Returns an entry for the creation of a service revision, and one for the stack deployment behind it. The
/// two have separate entries, because each has its own numbering.
fn revision_entries(ctx: &ExplainContext<'_>, id: RevisionId) -> Vec<TimelineEntry> {
    let Some(revision) = ctx.state.revision(id) else {
        return Vec::new();
    };
    let mut text = format!(
        "service revision {} ({}) created",
        revision.number, revision.template.container.image
    );
    let deployment = deployment_entry(ctx, revision);
    let command = text::cause(ctx.state, &revision.meta.cause).filter(|_| deployment.is_none());
    text.extend(command.map(|command| format!(": {command}")));
    deployment
        .into_iter()
        .chain([entry(revision.meta.created_at, text)])
        .collect()
}

/// Returns an entry for the first stack deployment that used `revision`, such as `revision 14 of stack shop
/// deployed by ann`.
fn deployment_entry(ctx: &ExplainContext<'_>, revision: &Revision) -> Option<TimelineEntry> {
    let stack = ctx.state.service(revision.service)?.stack?;
    let stack = ctx.state.stack(stack)?;
    let first = stack
        .revisions
        .iter()
        .find(|deployed| deployed.services.get(&revision.service) == Some(&revision.id))?;
    let mut text = format!("revision {} of stack {} deployed", first.number, stack.name);
    if !first.deployed_by.is_empty() {
        text += &format!(" by {}", first.deployed_by);
    }
    text.extend(
        first
            .restores
            .map(|number| format!(", a rollback to stack revision {number}")),
    );
    Some(entry(first.created_at, text))
}

/// Returns the entries for the start of a rollout, and for its pause or completion.
fn rollout_entries(ctx: &ExplainContext<'_>, rollout: &Rollout) -> Vec<TimelineEntry> {
    let to = ctx.revision_number(rollout.to);
    let kind = text::rollout_kind(rollout.direction);
    // A rollback's reason is why it started. After `completed`, it would read as the rollback's own failure.
    let (start_reason, end_reason) = match (rollout.direction, rollout.state) {
        (RolloutDirection::Rollback, RolloutState::Completed) => (rollout.reason.as_ref(), None),
        _ => (None, rollout.reason.as_ref()),
    };
    let reason = text::because(ctx.state, start_reason);
    let started = format!("{} started{reason}", ctx.rollout_name(rollout));
    let mut entries = vec![entry(rollout.started_at, started)];
    let verb = match rollout.state {
        RolloutState::Running => return entries,
        RolloutState::Paused => "paused",
        RolloutState::Completed => "completed",
    };
    let reason = text::because(ctx.state, end_reason);
    let ended = format!("{kind} to service revision {to} {verb}{reason}");
    entries.extend(rollout.ended_at.map(|at| entry(at, ended)));
    entries
}

//! Reconstructs the timeline that led to the current state: deployments, revisions, lost nodes and task
//! replacements. It uses only stored objects, so pruned history is omitted.

use std::collections::BTreeSet;
use std::sync::Arc;

use shoal_proto::id::{RevisionId, TaskId};
use shoal_proto::object::node::NodeState;
use shoal_proto::object::reason::Reason;
use shoal_proto::object::service::{Revision, Service};
use shoal_proto::object::task::Task;
use shoal_proto::object::update::{Rollout, RolloutDirection, RolloutState};
use shoal_proto::time::Timestamp;

use super::ExplainContext;
use crate::text;

/// Maximum number of timeline entries in an explanation. The newest are kept.
pub const CAUSES_MAX: usize = 20;

/// One entry in the timeline.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct TimelineEntry {
    /// The cluster time of the event.
    pub at: Timestamp,
    /// A description of the event.
    pub description: String,
}

/// Returns a task's timeline, starting at the deployment of its oldest known predecessor.
pub(super) fn of_task(ctx: &ExplainContext<'_>, task: &Task) -> Vec<TimelineEntry> {
    let mut causes = Vec::new();
    let mut revisions = BTreeSet::new();
    let mut seen: BTreeSet<TaskId> = BTreeSet::new();
    let mut next = Some(task);
    while let Some(task) = next.filter(|task| seen.len() < CAUSES_MAX && seen.insert(task.id)) {
        causes.push(task_created(ctx, task));
        revisions.insert(task.plan.revision);
        if let Some((_, Reason::NodeDown(node))) = task.plan.replaces() {
            causes.extend(node_lost(ctx, *node));
        }
        let before = task.plan.replaces().map(|(before, _)| before);
        next = before.and_then(|before| ctx.task(before)).map(Arc::as_ref);
    }
    causes.extend(revisions.into_iter().filter_map(|id| revision(ctx, id)));
    sort_and_truncate(causes)
}

/// Returns a service's timeline: its recent revisions, its rollout, its last change and the replacements
/// behind its current tasks.
pub(super) fn of_service(ctx: &ExplainContext<'_>, service: &Service) -> Vec<TimelineEntry> {
    let revisions = ctx.state.revisions_of(service.id).rev().take(3);
    let mut causes: Vec<TimelineEntry> = revisions.filter_map(|one| revision(ctx, one.id)).collect();
    if let Some(rollout) = &service.rollout {
        causes.extend(rollout_entries(ctx, rollout));
    }
    let origin = text::cause(&service.meta.cause);
    if !origin.is_empty() && service.meta.cause.actor != Default::default() {
        causes.push(TimelineEntry {
            at: service.meta.updated_at,
            description: format!("last change: {origin}"),
        });
    }
    for task in ctx.state.tasks_of_service(service.id).rev() {
        let wanted = task.plan.desired.wants_to_run();
        let Some((_, reason)) = task.plan.replaces().filter(|_| wanted) else {
            continue;
        };
        causes.push(task_created(ctx, task));
        if let Reason::NodeDown(node) = reason {
            causes.extend(node_lost(ctx, *node));
        }
    }
    sort_and_truncate(causes)
}

fn sort_and_truncate(mut causes: Vec<TimelineEntry>) -> Vec<TimelineEntry> {
    causes.sort();
    causes.dedup();
    let surplus = causes.len().saturating_sub(CAUSES_MAX);
    causes.split_off(surplus)
}

fn task_created(ctx: &ExplainContext<'_>, task: &Task) -> TimelineEntry {
    let (name, id) = (ctx.task_name(task), text::short_id(task.id));
    let location = task.plan.node.map(|node| format!(" on {}", ctx.node_name(node)));
    let location = location.unwrap_or_default();
    let revision = ctx
        .state
        .revision(task.plan.revision)
        .map(|revision| revision.number);
    let revision_suffix = revision
        .map(|number| format!(", revision {number}"))
        .unwrap_or_default();
    let description = match task.plan.replaces() {
        None => format!("task {id} created for {name}{location}{revision_suffix}"),
        Some((old, reason)) => {
            let reason = text::reason(ctx.state, reason);
            let old = text::short_id(old);
            format!("task {id} created for {name}{location}{revision_suffix}, replacing {old}: {reason}")
        }
    };
    TimelineEntry {
        at: task.meta.created_at,
        description,
    }
}

/// Returns an entry for the loss of a node, if the node is still down.
fn node_lost(ctx: &ExplainContext<'_>, id: shoal_proto::id::NodeId) -> Option<TimelineEntry> {
    let node = ctx.state.node(id)?;
    let status = &node.status;
    let is_down = matches!(status.state, NodeState::Down | NodeState::EngineDown);
    is_down.then(|| {
        let reason = status
            .reason
            .as_ref()
            .map(|reason| format!(": {}", text::reason(ctx.state, reason)));
        TimelineEntry {
            at: status.since,
            description: format!(
                "node {} lost ({}){}",
                node.name(),
                status.state,
                reason.unwrap_or_default()
            ),
        }
    })
}

/// Returns an entry for the creation of a revision. It names the deployment (`deploy 14 of stack shop`) or
/// the command.
fn revision(ctx: &ExplainContext<'_>, id: RevisionId) -> Option<TimelineEntry> {
    let found = ctx.state.revision(id)?;
    let origin = describe_deployment(ctx, found).unwrap_or_else(|| text::cause(&found.meta.cause));
    let origin = if origin.is_empty() {
        String::new()
    } else {
        format!(": {origin}")
    };
    let image = &found.template.container.image;
    Some(TimelineEntry {
        at: found.meta.created_at,
        description: format!("revision {} ({image}){origin}", found.number),
    })
}

fn describe_deployment(ctx: &ExplainContext<'_>, revision: &Revision) -> Option<String> {
    let stack = ctx.state.service(revision.service)?.stack?;
    let stack = ctx.state.stack(stack)?;
    let first = stack
        .revisions
        .iter()
        .find(|one| one.services.get(&revision.service) == Some(&revision.id))?;
    let by = if first.deployed_by.is_empty() {
        String::new()
    } else {
        format!(" by {}", first.deployed_by)
    };
    Some(format!("deploy {} of stack {}{by}", first.number, stack.name))
}

fn rollout_entries(ctx: &ExplainContext<'_>, rollout: &Rollout) -> Vec<TimelineEntry> {
    let number = |id| ctx.state.revision(id).map_or(0, |revision| revision.number);
    let (from, to) = (number(rollout.from), number(rollout.to));
    let kind = direction(rollout.direction);
    let mut causes = vec![TimelineEntry {
        at: rollout.started_at,
        description: format!("{kind} from revision {from} to {to} started"),
    }];
    let ended = match rollout.state {
        RolloutState::Running => None,
        RolloutState::Paused => Some("paused"),
        RolloutState::Completed => Some("completed"),
    };
    if let (Some(at), Some(ended)) = (rollout.ended_at, ended) {
        let reason = rollout
            .reason
            .as_ref()
            .map(|reason| format!(": {}", text::reason(ctx.state, reason)));
        let description = format!("{kind} to revision {to} {ended}{}", reason.unwrap_or_default());
        causes.push(TimelineEntry { at, description });
    }
    causes
}

pub(super) const fn direction(direction: RolloutDirection) -> &'static str {
    match direction {
        RolloutDirection::Update => "update",
        RolloutDirection::Rollback => "rollback",
    }
}

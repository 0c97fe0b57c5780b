//! Explains a node: its state, availability and capacity, the pending tasks that it rejects, and the tasks
//! that wait for it.

use shoal_proto::id::NodeId;
use shoal_proto::object::node::{Availability, Node, NodeState};
use shoal_proto::object::task::Task;

use super::fix::Fix;
use super::placement::PlacementQuery;
use super::remedy::{NodeEdit, Remedy};
use super::resource::RESOURCE_KINDS;
use super::{ExplainContext, Explanation, Issue, LISTED_MAX, TimelineEntry, generic, task};
use crate::orchestrator::slot::is_unfinished;
use crate::scheduler::needs_node;
use crate::text;

impl<'a> ExplainContext<'a> {
    /// Explains a node. Returns `None` if it does not exist.
    #[must_use]
    pub fn explain_node(&self, id: NodeId) -> Option<Explanation> {
        let node: &'a Node = self.state.node(id)?;
        let mut explanation = Explanation {
            name: node.name().into_owned(),
            summary: summary(self, node),
            facts: facts(self, node),
            fixes: fixes(self, node),
            ..Explanation::default()
        };
        for task in self.state.tasks_on_node(id).filter(|task| is_unfinished(task)) {
            explanation.issues.extend(stuck_task_issue(self, node, task));
        }
        let waiting = self.state.tasks().filter(|task| needs_node(task));
        for task in waiting.take(LISTED_MAX) {
            explanation.issues.extend(rejected_task_issue(self, id, task));
        }
        let omitted = explanation.issues.len().saturating_sub(LISTED_MAX);
        if omitted > 0 {
            explanation
                .facts
                .push(format!("{omitted} more affected tasks are not shown"));
            explanation.issues.truncate(LISTED_MAX);
        }
        explanation.causes.extend(timeline(node));
        Some(explanation)
    }
}

fn summary(ctx: &ExplainContext<'_>, node: &Node) -> String {
    let status = &node.status;
    let since = text::since(ctx.now, status.since);
    let reason = status
        .reason
        .as_ref()
        .map(|reason| format!(": {}", text::reason(ctx.state, reason)));
    let reason = reason.unwrap_or_default();
    let availability = match (node.plan.removing_since, node.plan.availability) {
        (Some(at), _) => format!("removal started {} ago", text::since(ctx.now, at)),
        (None, Availability::Active) => "accepts tasks".to_owned(),
        (None, Availability::Pause) => "paused: keeps its tasks and accepts no new ones".to_owned(),
        (None, Availability::Drain) => "drained: its tasks move elsewhere".to_owned(),
    };
    if status.description.is_none() {
        return "its agent has never connected, so it accepts no tasks".to_owned();
    }
    match status.state {
        NodeState::Ready => format!("ready for {since}, {availability}"),
        state if node.plan.availability == Availability::Active => format!("{state} for {since}{reason}"),
        state => format!("{state} for {since}{reason}; {availability}"),
    }
}

fn facts(ctx: &ExplainContext<'_>, node: &Node) -> Vec<String> {
    let mut facts = Vec::new();
    let tasks: Vec<&std::sync::Arc<Task>> = ctx
        .state
        .tasks_on_node(node.id)
        .filter(|task| is_unfinished(task))
        .collect();
    let leaving = tasks
        .iter()
        .filter(|task| !task.plan.desired.wants_to_run())
        .count();
    facts.push(match leaving {
        0 => format!("{} tasks assigned", tasks.len()),
        leaving => format!("{} tasks assigned, {leaving} of them stopping", tasks.len()),
    });
    if let Some(view) = ctx.nodes.get(node.id) {
        let (free, capacity) = (view.free(None), view.capacity());
        let amounts = RESOURCE_KINDS.into_iter().filter(|kind| kind.get(&capacity) > 0);
        let mut amounts: Vec<String> = amounts
            .map(|kind| {
                let (free, capacity) = (kind.get(&free), kind.get(&capacity));
                format!("{} of {} {kind}", kind.format(free), kind.format(capacity))
            })
            .collect();
        amounts.extend(generic::free_summary(view));
        if !amounts.is_empty() {
            facts.push(format!("not reserved: {}", amounts.join(", ")));
        }
    }
    let volumes: Vec<&str> = ctx
        .state
        .volumes_on_node(node.id)
        .map(|volume| volume.name.as_str())
        .take(LISTED_MAX)
        .collect();
    if !volumes.is_empty() {
        facts.push(format!("holds the data of volumes {}", volumes.join(", ")));
    }
    facts
}

/// Returns an issue for a task that should leave the node or is waiting for it to recover.
fn stuck_task_issue(ctx: &ExplainContext<'_>, node: &Node, task: &Task) -> Option<Issue> {
    let lost = node.status.state != NodeState::Ready && task.plan.desired.wants_to_run();
    let should_leave = node.plan.availability == Availability::Drain || node.plan.removing_since.is_some();
    let reason = match &task.plan.pending {
        Some(_) => task::status_line(ctx, task),
        None if lost => "waiting for the node to return".to_owned(),
        None if should_leave => task::status_line(ctx, task),
        None => return None,
    };
    Some(Issue {
        name: ctx.task_name(task),
        task: Some(task.id),
        node: Some(node.id),
        status: task.status.state.to_string(),
        reason,
    })
}

/// Returns an issue for a pending task that this node rejects.
fn rejected_task_issue<'a>(ctx: &ExplainContext<'a>, id: NodeId, task: &'a Task) -> Option<Issue> {
    let query = PlacementQuery::of(ctx, task)?;
    let result = query.node_result(ctx, id)?;
    if result.obstacles.is_empty() {
        return None;
    }
    Some(Issue {
        name: ctx.task_name(task),
        task: Some(task.id),
        node: None,
        status: task.status.state.to_string(),
        reason: format!("pending; cannot run on this node: {}", result.messages.join("; ")),
    })
}

fn fixes(ctx: &ExplainContext<'_>, node: &Node) -> Vec<Fix> {
    let mut changes = Vec::new();
    if node.status.state != NodeState::Ready && node.status.description.is_some() {
        changes.push(Remedy::RecoverNode(node.id));
    }
    if node.plan.availability != Availability::Active && node.plan.removing_since.is_none() {
        changes.push(Remedy::Node(NodeEdit {
            availability: Some(Availability::Active),
            ..NodeEdit::empty(node.id)
        }));
    }
    changes
        .into_iter()
        .map(|change| Fix::of_node(ctx, change))
        .collect()
}

/// Returns the node's timeline: when it joined, the last change to its plan, and when it stopped being ready.
fn timeline(node: &Node) -> Vec<TimelineEntry> {
    let mut all = vec![TimelineEntry {
        at: node.meta.created_at,
        description: "joined".to_owned(),
    }];
    let origin = text::cause(&node.meta.cause);
    if node.meta.version > 1 && !origin.is_empty() {
        all.push(TimelineEntry {
            at: node.meta.updated_at,
            description: format!("last updated: {origin}"),
        });
    }
    if node.status.state != NodeState::Ready {
        all.push(TimelineEntry {
            at: node.status.since,
            description: format!("is {}", node.status.state),
        });
    }
    all.sort();
    all
}

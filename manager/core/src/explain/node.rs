//! Explains a node: its state, availability and capacity, the pending tasks that it rejects, and the tasks
//! that wait for it.

use shoal_proto::id::NodeId;
use shoal_proto::object::node::{Availability, Node, NodeState};
use shoal_proto::object::reboot::RebootMark;
use shoal_proto::object::task::Task;

use super::placement::PlacementQuery;
use super::remedy::{NodeEdit, SuggestedChange};
use super::resource::RESOURCE_KINDS;
use super::{ExplainContext, Explanation, Fix, Issue, LISTED_MAX, generic, task, timeline};
use crate::scheduler::needs_node;
use crate::state::predicates::{is_drained, is_engine_silent, is_lost, is_unfinished};
use crate::text;

impl ExplainContext<'_> {
    /// Explains a node. Returns `None` if it does not exist.
    pub fn explain_node(&self, id: NodeId) -> Option<Explanation> {
        let node = self.state.node(id)?;
        let mut explanation = Explanation {
            name: node.name().into_owned(),
            summary: summary(self, node),
            facts: facts(self, node),
            fixes: fixes(self, node),
            causes: timeline::for_node(self, node),
            ..Explanation::default()
        };
        let stuck = self.state.tasks_on_node(id).filter(|task| is_stuck(node, task));
        let stuck = stuck.map(|task| task::issue(self, task));
        let pending = self
            .state
            .tasks()
            .filter(|task| needs_node(task))
            .take(LISTED_MAX);
        let rejected = pending.filter_map(|task| rejected_task_issue(self, id, task));
        explanation.set_issues(stuck.chain(rejected).collect());
        if is_drained(node) && !is_lost(node) {
            // Suggest moving the first volume that holds up the drain.
            let mut remaining = self.state.tasks_on_node(id).filter(|task| is_unfinished(task));
            remaining.any(|task| explanation.add_recovery(self, task));
        }
        Some(explanation)
    }
}

/// Returns the first line of the explanation, such as `ready for 5 min; it accepts tasks`.
fn summary(ctx: &ExplainContext<'_>, node: &Node) -> String {
    let status = &node.status;
    let since = text::since(ctx.now, status.since);
    let reason = text::because(ctx.state, status.reason.as_ref());
    let after_boot = RebootMark::after_boot(&node.plan).map(|(_, next)| next);
    let availability = match (node.plan.removing_since, node.plan.availability) {
        (Some(at), _) => format!("its removal started {} ago", text::since(ctx.now, at)),
        (None, Availability::Active) if node.full_disk().is_some() => {
            "its disk is full, so it gets no new tasks".to_owned()
        }
        (None, Availability::Active) if is_engine_silent(node) => {
            "its Engine does not respond, so new tasks go to other nodes if they can".to_owned()
        }
        (None, Availability::Active) => "it accepts tasks".to_owned(),
        (None, Availability::Pause) => "it is paused, so it keeps its tasks but gets no new ones".to_owned(),
        (None, Availability::Drain) if after_boot.is_some_and(|next| next != Availability::Drain) => {
            "`shoal node reboot` has drained it until its host has rebooted".to_owned()
        }
        (None, Availability::Drain) => "it is drained, so its tasks move elsewhere".to_owned(),
    };
    if status.description.is_none() {
        return "its agent has never connected, so it accepts no tasks".to_owned();
    }
    match status.state {
        NodeState::Ready => format!("ready for {since}; {availability}"),
        state if node.plan.availability == Availability::Active => format!("{state} for {since}{reason}"),
        state => format!("{state} for {since}{reason}; {availability}"),
    }
}

/// Describes the node's task count, unreserved capacity, volumes and problems, one sentence each.
fn facts(ctx: &ExplainContext<'_>, node: &Node) -> Vec<String> {
    let (mut assigned, mut stopping) = (0, 0);
    for task in ctx
        .state
        .tasks_on_node(node.id)
        .filter(|task| is_unfinished(task))
    {
        assigned += 1;
        stopping += usize::from(!task.plan.desired.wants_to_run());
    }
    let assigned = text::count(assigned, "assigned task");
    let mut facts = vec![match stopping {
        0 => format!("it has {assigned}"),
        _ => format!("it has {assigned}, of which {stopping} should stop"),
    }];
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
            facts.push(format!("its unreserved capacity is {}", text::list(&amounts)));
        }
    }
    let volumes = ctx.state.volumes_on_node(node.id).take(LISTED_MAX);
    let names: Vec<String> = volumes.map(|volume| volume.name.clone()).collect();
    if !names.is_empty() {
        facts.push(format!("it holds the data of {}", text::volumes(&names)));
    }
    if let (NodeState::Ready, Some(description)) = (node.status.state, &node.status.description) {
        facts.extend_from_slice(&description.network_problems);
        facts.extend_from_slice(&description.host_problems);
    }
    facts
}

/// Returns whether a task should leave its node, or is waiting for the node to recover or for another reason.
fn is_stuck(node: &Node, task: &Task) -> bool {
    let awaits_node = node.status.state != NodeState::Ready && task.plan.desired.wants_to_run();
    let should_leave = node.plan.availability == Availability::Drain || node.plan.removing_since.is_some();
    is_unfinished(task) && (awaits_node || should_leave || task.plan.pending.is_some())
}

/// Returns an issue for a pending task that this node rejects.
fn rejected_task_issue(ctx: &ExplainContext<'_>, id: NodeId, task: &Task) -> Option<Issue> {
    let query = PlacementQuery::new(ctx, task)?;
    let view = query.candidate_nodes().find(|view| view.id() == id)?;
    let messages = query.node_result(view).messages;
    (!messages.is_empty()).then(|| Issue {
        reason: format!("it cannot run here: {}", messages.join("; ")),
        ..task::issue(ctx, task)
    })
}

/// Suggests recovering a node that is not ready, and activating one that is paused or drained.
fn fixes(ctx: &ExplainContext<'_>, node: &Node) -> Vec<Fix> {
    let mut fixes = Vec::new();
    if node.status.state != NodeState::Ready && node.status.description.is_some() {
        fixes.push(Fix::from_node_change(ctx, SuggestedChange::RecoverNode(node.id)));
    }
    if node.plan.availability != Availability::Active && node.plan.removing_since.is_none() {
        let edit = NodeEdit {
            activate: true,
            ..NodeEdit::default()
        };
        fixes.push(Fix::from_node_change(ctx, SuggestedChange::Node(node.id, edit)));
    }
    fixes
}

//! Explains a task: whether it is waiting for a node, a restart delay, another task or its agent, or why it
//! ended.

use std::sync::Arc;

use shoal_proto::id::TaskId;
use shoal_proto::object::reason::Reason;
use shoal_proto::object::task::{DesiredState, Task, TaskState};
use shoal_proto::time::Timestamp;

use super::placement::{NODE_RESULTS_MAX, PlacementQuery};
use super::{ExplainContext, Explanation, Fix, fix, timeline};
use crate::ops::relocation;
use crate::orchestrator::evict::{is_lost, lost_since};
use crate::orchestrator::slot::is_unfinished;
use crate::orchestrator::{crash_loop, restart};
use crate::scheduler::{needs_node, volumes};
use crate::state::State;
use crate::text;

impl<'a> ExplainContext<'a> {
    /// Explains a task. Returns `None` if it does not exist.
    #[must_use]
    pub fn explain_task(&self, id: TaskId) -> Option<Explanation> {
        let task: &'a Arc<Task> = self.state.task(id)?;
        let mut explanation = Explanation {
            name: self.task_name(task),
            summary: status_line(self, task),
            facts: facts(self, task),
            causes: timeline::of_task(self, task),
            ..Explanation::default()
        };
        if needs_node(task) {
            explanation.add_placement(self, task);
        }
        explanation.fixes.extend(volume_fixes(self, task));
        Some(explanation)
    }
}

/// Suggests fixes for a task that cannot use its volumes, because their node is lost or is excluded by the
/// task's constraints.
pub(super) fn volume_fixes(ctx: &ExplainContext<'_>, task: &Task) -> Vec<Fix> {
    let state = ctx.state;
    let slot = state
        .slot(task.plan.service, task.plan.slot)
        .filter(|_| task.plan.desired.wants_to_run());
    let Some((slot, template)) = slot.zip(state.template_of(task)) else {
        return Vec::new();
    };
    let names: Vec<String> = volumes::node_bound(template).map(text::shell_quote).collect();
    let home = volumes::volume_node_of(state, slot, template).filter(|_| !names.is_empty());
    let Some((home, service)) = home.zip(state.service(task.plan.service)) else {
        return Vec::new();
    };
    let (node, list) = (ctx.node_name(home), names.join(" "));
    let (target, unpin) = relocation::suggest_destination(state, home, &[service]);
    let fix = |description, commands| Fix {
        changes: Vec::new(),
        description,
        commands,
    };
    if let Some(alive) = state.node(home).filter(|node| !is_lost(node)) {
        let is_excluded = unpin.is_empty() && relocation::unpin_command(state, service, alive).is_some();
        let command = format!(
            "shoal volume move --from {} --to {target} {list}",
            text::node_for_command(state, home)
        );
        return Vec::from_iter(is_excluded.then(|| {
            fix(
                format!("move {list} to a node that meets the constraints"),
                vec![command],
            )
        }));
    }
    let restore = names
        .iter()
        .map(|name| format!("shoal volume restore --node {target} {name} FILE"))
        .chain(unpin.clone());
    let remove_node = state
        .node(home)
        .map(|_| format!("shoal node rm --force {}", text::node_for_command(state, home)));
    let unless_it_returns = state
        .node(home)
        .map(|_| format!("if node {node} does not return, "))
        .unwrap_or_default();
    let start_empty = remove_node
        .into_iter()
        .chain([format!("shoal volume rm --force --node {home} {list}")])
        .chain(unpin);
    vec![
        fix(
            format!(
                "{unless_it_returns}restore {list} from a backup, or from an old copy if `shoal volume ls` shows one"
            ),
            restore.collect(),
        ),
        fix(
            format!("or discard the data on node {node} and start with an empty {list}"),
            start_empty.collect(),
        ),
    ]
}

impl Explanation {
    /// Runs the scheduler for a pending task, and adds the outcome, each node's filter result and the
    /// suggested fixes.
    pub(super) fn add_placement<'a>(&mut self, ctx: &ExplainContext<'a>, task: &'a Task) {
        let Some(query) = PlacementQuery::of(ctx, task) else {
            return self.facts.push("the task's revision no longer exists".to_owned());
        };
        let placed = query.dry_run(ctx);
        if let Some(node) = placed.as_ref().and_then(|task| task.plan.node) {
            let name = ctx.node_name(node);
            self.summary =
                format!("can be scheduled on node {name}; the leader assigns it in its next reconcile pass");
        } else if let Some(reason) = placed.and_then(|task| task.plan.pending) {
            self.summary = format!("pending: {}", text::reason(ctx.state, &reason));
            if !matches!(*reason, Reason::NetworkFull { .. }) {
                self.fixes = fix::fixes(ctx, &query);
            }
        }
        self.node_results = query.node_results(ctx);
        self.node_results_omitted = self.node_results.len().saturating_sub(NODE_RESULTS_MAX);
        self.node_results.truncate(NODE_RESULTS_MAX);
    }
}

/// Describes a task's status in one line, using only stored data.
pub(super) fn status_line(ctx: &ExplainContext<'_>, task: &Task) -> String {
    let location = task
        .plan
        .node
        .map(|node| format!(" on node {}", ctx.node_name(node)));
    let location = location.unwrap_or_default();
    let (state, since) = (task.status.state, text::since(ctx.now, task.status.since));
    if state.is_terminal() {
        return describe_end(ctx, task, &location);
    }
    if !task.plan.desired.wants_to_run() {
        let reason = task
            .plan
            .stop_reason
            .as_deref()
            .map(|reason| text::reason(ctx.state, reason));
        return format!(
            "stopping{location}: {}",
            reason.unwrap_or_else(|| "shutdown requested".to_owned())
        );
    }
    if let Some(since) = lost_since(ctx.state, task) {
        return format!(
            "state unknown{location}, which has been down for {}",
            text::since(ctx.now, since)
        );
    }
    if let Some(reason) = task.plan.pending.as_deref() {
        let reason = text::reason(ctx.state, reason);
        return match task.plan.node {
            Some(_) if matches!(task.plan.pending.as_deref(), Some(Reason::WaitsFor { .. })) => {
                format!("{state}{location}: {reason}")
            }
            None => format!("pending: {reason}"),
            Some(_) => format!("still{location}, waiting to be moved: {reason}"),
        };
    }
    if let Some(hold_reason) = hold_reason(ctx, task) {
        return hold_reason;
    }
    let message_suffix = match task.status.message.as_str() {
        "" => String::new(),
        message => format!(": {message}"),
    };
    match state {
        TaskState::New | TaskState::Pending => "waiting to be scheduled".to_owned(),
        TaskState::Running => format!("running{location} for {since}"),
        TaskState::Ready => format!("prepared{location} for {since}{message_suffix}"),
        state => format!("{state}{location} for {since}{message_suffix}"),
    }
}

/// Describes why a task is held before starting: a crash loop, a restart delay or a predecessor that has not
/// ended.
fn hold_reason(ctx: &ExplainContext<'_>, task: &Task) -> Option<String> {
    if task.plan.desired != DesiredState::Ready {
        return None;
    }
    if let Some(description) = crash_loop(ctx.state, task, ctx.now) {
        return Some(description);
    }
    if let Some(until) = restart::delayed_until(task, ctx.now) {
        let left = text::duration(until.ms_since(ctx.now));
        return Some(format!("waiting for the restart delay ({left} left)"));
    }
    let (before, _) = task.plan.replaces()?;
    let before = ctx.task(before).filter(|before| is_unfinished(before))?;
    let id = text::short_id(before.id);
    task.plan.node?;
    Some(format!(
        "{}, waiting for the task it replaces ({id}, {})",
        task.status.state, before.status.state
    ))
}

/// Describes the crash loop that delays a task: the number of crashes and the time until the next start.
/// Returns `None` if there is none.
#[must_use]
pub fn crash_loop(state: &State, task: &Task, now: Timestamp) -> Option<String> {
    let until = restart::delayed_until(task, now).filter(|_| task.plan.desired == DesiredState::Ready)?;
    let slot = state.slot(task.plan.service, task.plan.slot)?;
    let crashes = crash_loop::detect(slot)?;
    let within = slot.attempts.last()?.ms_since(crashes.since);
    Some(format!(
        "crash loop: {} exits in {}, next start in {}",
        crashes.count,
        text::duration(within),
        text::duration(until.ms_since(now))
    ))
}

fn describe_end(ctx: &ExplainContext<'_>, task: &Task, location: &str) -> String {
    let state = task.status.state;
    let reason = match (task.plan.stop_reason.as_deref(), state) {
        (Some(stop), TaskState::Shutdown) => text::reason(ctx.state, stop),
        _ => text::reason(ctx.state, &restart::end_reason(task)),
    };
    let no_restart = task.plan.stop_reason.as_deref().filter(|stop| {
        matches!(
            stop,
            Reason::AttemptsExhausted { .. } | Reason::RestartNotRequired
        )
    });
    let no_restart = no_restart.map(|stop| format!("; {stop}")).unwrap_or_default();
    format!("ended{location}, {state}: {reason}{no_restart}")
}

fn facts(ctx: &ExplainContext<'_>, task: &Task) -> Vec<String> {
    let mut facts = Vec::new();
    let replacement = ctx
        .state
        .tasks_of_slot(task.plan.service, task.plan.slot)
        .find(|other| other.plan.replaces().is_some_and(|(old, _)| old == task.id));
    if let Some(replacement) = replacement {
        let id = text::short_id(replacement.id);
        facts.push(format!(
            "replaced by task {id}: {}",
            status_line(ctx, replacement)
        ));
    }
    if task.status.healthy == Some(false) && is_unfinished(task) {
        facts.push("health check is failing".to_owned());
    }
    if let Some(slot) = ctx.state.slot(task.plan.service, task.plan.slot) {
        if slot.attempts_total > 0 {
            let (total, revision) = (slot.attempts_total, ctx.state.revision(slot.revision));
            let number = revision.map_or(0, |revision| revision.number);
            facts.push(format!(
                "{total} tasks of revision {number} exited or failed in this slot without an external cause"
            ));
        }
        if let Some(home) = slot.volume_node {
            facts.push(format!("its data is on node {}", ctx.node_name(home)));
        }
    }
    facts
}

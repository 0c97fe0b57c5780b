//! Explains a task: whether it is waiting for a node, a restart delay, another task or its agent, or why it
//! ended.

use shoal_proto::id::TaskId;
use shoal_proto::object::reason::Reason;
use shoal_proto::object::task::{DesiredState, Task, TaskState};
use shoal_proto::time::Timestamp;

use super::{ExplainContext, Explanation, Issue, neighbours, timeline};
use crate::ops::service::hostname::hostname_warning;
use crate::orchestrator::blame::{self, Blame};
use crate::orchestrator::context::ServiceContext;
use crate::orchestrator::{crash_loop, restart};
use crate::scheduler::needs_node;
use crate::state::State;
use crate::state::predicates::{could_not_start, is_starting, is_unfinished, lost_since};
use crate::text;

impl ExplainContext<'_> {
    /// Explains a task. Returns `None` if it does not exist.
    pub fn explain_task(&self, id: TaskId) -> Option<Explanation> {
        let task = self.state.task(id)?;
        let mut explanation = Explanation {
            name: self.task_name(task),
            summary: status_line(self, task),
            facts: facts(self, task),
            causes: timeline::for_task(self, task),
            ..Explanation::default()
        };
        if needs_node(task)
            && let Some(status) = explanation.add_placement(self, task)
        {
            explanation.summary = status;
        }
        explanation.add_recovery(self, task);
        if let Some(service) = self.state.service(task.plan.service) {
            explanation.add_neighbours(self, service);
        }
        Some(explanation)
    }
}

/// Returns a task's row in the table of issues.
pub(super) fn issue(ctx: &ExplainContext<'_>, task: &Task) -> Issue {
    let unchanged = || {
        format!(
            "its state last changed {} ago",
            text::since(ctx.now, task.status.since)
        )
    };
    Issue {
        name: ctx.task_name(task),
        task: Some(task.id),
        node: task.plan.node,
        status: state_label(ctx, task),
        reason: status_reason(ctx, task).unwrap_or_else(unchanged),
    }
}

/// Returns the task's reported state, or `unknown` if its node cannot confirm that state.
fn state_label(ctx: &ExplainContext<'_>, task: &Task) -> String {
    match ctx.status().unknown_task(task) {
        Some(unknown) => unknown.state.to_string(),
        None => task.status.state.to_string(),
    }
}

/// Describes a task's state, location and reason in one line, such as `running on node h1 for 5 min`.
fn status_line(ctx: &ExplainContext<'_>, task: &Task) -> String {
    let mut line = state_label(ctx, task);
    // If the state is unknown, the duration counts from the loss of the node.
    let mut since = lost_since(ctx.state, task);
    if let Some(node) = task
        .plan
        .node
        .filter(|_| ctx.status().unknown_task(task).is_none())
    {
        line += &format!(" on {}", text::node_phrase(ctx.state, node));
        since = is_unfinished(task).then_some(task.status.since);
    }
    line.extend(since.map(|since| format!(" for {}", text::since(ctx.now, since))));
    line.extend(status_reason(ctx, task).map(|reason| format!(": {reason}")));
    line
}

/// Explains why a task is in its state, without repeating the state. Returns `None` if there is nothing to add.
fn status_reason(ctx: &ExplainContext<'_>, task: &Task) -> Option<String> {
    if let Some(unknown) = ctx.status().unknown_task(task) {
        return Some(unknown.reason);
    }
    if !is_unfinished(task) {
        return Some(end_reason(ctx, task));
    }
    if !task.plan.desired.wants_to_run() {
        let reason = text::because(ctx.state, task.plan.stop_reason.as_deref());
        return Some(format!("the task is stopping{reason}"));
    }
    if let Some(reason) = task.plan.pending.as_deref() {
        let is_moving = task.plan.node.is_some()
            && !matches!(reason, Reason::WaitsFor { .. })
            && !reason.is_writer_wait();
        let prefix = if is_moving { "waiting to be moved: " } else { "" };
        let displaced = neighbours::displacement_of(ctx.state, task).map(|cause| format!("{cause}; "));
        return Some(format!(
            "{prefix}{}{}",
            displaced.unwrap_or_default(),
            ctx.reason(reason)
        ));
    }
    hold_reason(ctx, task).or_else(|| match task.status.state {
        TaskState::New | TaskState::Pending => Some("waiting to be scheduled".to_owned()),
        _ => Some(task.status.message.clone()).filter(|message| !message.is_empty()),
    })
}

/// Describes why a task is held before starting: a crash loop, a restart delay or a predecessor that has not
/// ended.
fn hold_reason(ctx: &ExplainContext<'_>, task: &Task) -> Option<String> {
    if task.plan.desired != DesiredState::Ready {
        return None;
    }
    if let Some(until) = restart::delayed_until(task, ctx.now) {
        let delay = format!(
            "waiting for the restart delay ({} left)",
            text::since(until, ctx.now)
        );
        return crash_loop(ctx.state, task, ctx.now).or(Some(delay));
    }
    let (old, _) = task.plan.replaces().filter(|_| task.plan.node.is_some())?;
    let old = ctx.state.task(old).filter(|old| is_unfinished(old))?;
    let state = state_label(ctx, old);
    Some(format!("waiting for the task that it replaces, which is {state}"))
}

/// Describes the crash loop that delays a task: the number of crashes and the time until the next start.
/// Returns `None` if there is none.
pub fn crash_loop(state: &State, task: &Task, now: Timestamp) -> Option<String> {
    let until = restart::delayed_until(task, now).filter(|_| task.plan.desired == DesiredState::Ready)?;
    let slot = state.slot(task.plan.service, task.plan.slot)?;
    let crashes = crash_loop::detect(slot)?;
    let within = slot.attempts.last()?.ms_since(crashes.since);
    let last = task.plan.replaces().and_then(|(last, _)| state.task(last));
    let (problem, events) = match last.is_some_and(|last| last.status.state == TaskState::Rejected) {
        true => ("cannot start", "rejections"),
        false => ("crash loop", "exits"),
    };
    Some(format!(
        "{problem}: {} {events} in {}, next start in {}",
        crashes.count,
        text::duration(within),
        text::duration(until.ms_since(now))
    ))
}

/// Describes why a task ended, and why it is not restarted if its restart policy forbids that.
fn end_reason(ctx: &ExplainContext<'_>, task: &Task) -> String {
    let reported = ctx.reason(&restart::end_reason(task));
    match task.plan.stop_reason.as_deref() {
        Some(stop) if stop.is_final() => {
            format!("{reported}; {stop}")
        }
        Some(stop) if task.status.state == TaskState::Shutdown => ctx.reason(stop),
        _ => reported + &outside_retry(ctx, task).unwrap_or_default(),
    }
}

/// Describes the next try after a failure of the task's node or registry, as a suffix for the error.
fn outside_retry(ctx: &ExplainContext<'_>, task: &Task) -> Option<String> {
    let scope = ServiceContext::for_live_set(ctx.state, ctx.state.service(task.plan.service)?)?;
    let retry_at = crash_loop::outside_retry_at(ctx.state, task);
    let is_waiting = task.plan.desired.wants_to_run() && retry_at > ctx.now;
    (is_waiting && blame::classify(&scope, task) == Blame::Outside).then(|| {
        let left = text::since(retry_at, ctx.now);
        format!("; this version has run before, so check the node and the registry; next try in {left}")
    })
}

/// Describes the slot's last ended task if it failed before it served and the row of `shown` would hide that, as a suffix.
pub(super) fn failed_start(ctx: &ExplainContext<'_>, shown: &Task) -> Option<String> {
    let tasks = ctx.state.tasks_of_slot(shown.plan.service, shown.plan.slot);
    let last = tasks
        .filter(|task| !is_unfinished(task))
        .max_by_key(|task| task.id)?;
    let is_retried = is_starting(shown) && last.plan.revision == shown.plan.revision;
    let node = text::node_phrase(ctx.state, last.plan.node?);
    let never_served = could_not_start(last)
        || (last.status.state == TaskState::Failed && last.status.running_since.is_none());
    (never_served && (is_retried || last.id > shown.id))
        .then(|| format!("; the last try failed on {node}: {}", end_reason(ctx, last)))
}

/// Describes the task's replacement, its health check, and the restart history and data node of its slot.
fn facts(ctx: &ExplainContext<'_>, task: &Task) -> Vec<String> {
    let mut facts = Vec::new();
    let mut tasks = ctx.state.tasks_of_slot(task.plan.service, task.plan.slot);
    if let Some(next) = tasks.find(|other| other.plan.replaces().is_some_and(|(old, _)| old == task.id)) {
        facts.push(format!("its replacement is {}", status_line(ctx, next)));
    }
    let is_current = is_unfinished(task) && ctx.status().unknown_task(task).is_none();
    if task.status.healthy == Some(false) && is_current {
        facts.push(text::unhealthy_reason(task).to_owned());
    }
    if is_current
        && let Some(service) = ctx.state.service(task.plan.service)
        && let Some(template) = ctx.state.template_of(task)
    {
        facts.extend(hostname_warning(&service.name, &service.settings, template));
    }
    if let Some(slot) = ctx.state.slot(task.plan.service, task.plan.slot) {
        if slot.attempts_total > 0 {
            let (tasks, revision) = (
                text::count(slot.attempts_total, "task"),
                ctx.revision_number(slot.revision),
            );
            facts.push(format!(
                "{tasks} of service revision {revision} exited or failed in this slot"
            ));
        }
        if let Some(data_node) = slot.volume_node {
            facts.push(format!(
                "its data is on {}",
                text::node_phrase(ctx.state, data_node)
            ));
        }
    }
    facts
}

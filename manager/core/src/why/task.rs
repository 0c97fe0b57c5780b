//! Explains a task: whether it is waiting for a node, a restart delay, another task or its agent, or why it
//! ended.

use std::sync::Arc;

use shoal_proto::id::TaskId;
use shoal_proto::reason::Reason;
use shoal_proto::task::{DesiredState, Task, TaskState};
use shoal_proto::time::Timestamp;

use super::verdict::{Asked, VERDICTS_MAX};
use super::{Explanation, Fix, Look, cause, fix, words};
use crate::orchestrator::evict::{is_lost, lost_since};
use crate::orchestrator::slot::is_open;
use crate::orchestrator::{crash_loop, restart};
use crate::relocation;
use crate::scheduler::{needs_node, volumes};
use crate::state::State;

impl<'a> Look<'a> {
    /// Explains a task. Returns `None` if it does not exist.
    #[must_use]
    pub fn why_task(&self, id: TaskId) -> Option<Explanation> {
        let task: &'a Arc<Task> = self.state.task(id)?;
        let mut said = Explanation {
            name: self.task_name(task),
            summary: line(self, task),
            facts: facts(self, task),
            causes: cause::of_task(self, task),
            ..Explanation::default()
        };
        if needs_node(task) {
            said.judge(self, task);
        }
        said.fixes.extend(volume_fixes(self, task));
        Some(said)
    }
}

/// Suggests fixes for a task that cannot use its volumes, because their node is lost or is excluded by the
/// task's constraints.
pub(super) fn volume_fixes(look: &Look<'_>, task: &Task) -> Vec<Fix> {
    let state = look.state;
    let slot = state
        .slot(task.plan.service, task.plan.slot)
        .filter(|_| task.plan.desired.wants_to_run());
    let Some((slot, template)) = slot.zip(state.template_of(task)) else {
        return Vec::new();
    };
    let names: Vec<String> = volumes::node_bound(template).map(words::quoted).collect();
    let home = volumes::home_of(state, slot, template).filter(|_| !names.is_empty());
    let Some((home, service)) = home.zip(state.service(task.plan.service)) else {
        return Vec::new();
    };
    let (node, list) = (look.node_name(home), names.join(" "));
    let (target, unpin) = relocation::suggest_destination(state, home, &[service]);
    let fix = |words, commands| Fix {
        changes: Vec::new(),
        words,
        commands,
    };
    if let Some(alive) = state.node(home).filter(|node| !is_lost(node)) {
        let is_sent_away = unpin.is_empty() && relocation::unpin_command(state, service, alive).is_some();
        let command = format!(
            "shoal volume move --from {} --to {target} {list}",
            words::node_for_command(state, home)
        );
        return Vec::from_iter(is_sent_away.then(|| {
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
        .map(|_| format!("shoal node rm --force {}", words::node_for_command(state, home)));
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
            format!("or give up the data on node {node}, and start with an empty {list}"),
            start_empty.collect(),
        ),
    ]
}

impl Explanation {
    /// Runs the scheduler for a pending task, and adds the outcome, each node's filter result and the
    /// suggested fixes.
    pub(super) fn judge<'a>(&mut self, look: &Look<'a>, task: &'a Task) {
        let Some(asked) = Asked::of(look, task) else {
            return self.facts.push("its revision is not there any more".to_owned());
        };
        let placed = asked.placed(look);
        if let Some(node) = placed.as_ref().and_then(|task| task.plan.node) {
            let name = look.node_name(node);
            self.summary =
                format!("can be placed now, on node {name}: the leader does so when it looks next");
        } else if let Some(reason) = placed.and_then(|task| task.plan.pending) {
            self.summary = format!("waits for a place: {}", words::reason(look.state, &reason));
            if !matches!(*reason, Reason::NetworkFull { .. }) {
                self.fixes = fix::fixes(look, &asked);
            }
        }
        self.verdicts = asked.verdicts(look);
        self.verdicts_left_out = self.verdicts.len().saturating_sub(VERDICTS_MAX);
        self.verdicts.truncate(VERDICTS_MAX);
    }
}

/// Describes a task's status in one line, using only stored data.
pub(super) fn line(look: &Look<'_>, task: &Task) -> String {
    let place = task
        .plan
        .node
        .map(|node| format!(" on node {}", look.node_name(node)));
    let place = place.unwrap_or_default();
    let (state, since) = (task.status.state, words::since(look.now, task.status.since));
    if state.is_terminal() {
        return ended(look, task, &place);
    }
    if !task.plan.desired.wants_to_run() {
        let why = task
            .plan
            .stop_reason
            .as_deref()
            .map(|why| words::reason(look.state, why));
        return format!(
            "stops{place}: {}",
            why.unwrap_or_else(|| "it was told to".to_owned())
        );
    }
    if let Some(since) = lost_since(look.state, task) {
        return format!(
            "is unknown{place}, which has been down for {}",
            words::since(look.now, since)
        );
    }
    if let Some(reason) = task.plan.pending.as_deref() {
        let reason = words::reason(look.state, reason);
        return match task.plan.node {
            Some(_) if matches!(task.plan.pending.as_deref(), Some(Reason::WaitsFor { .. })) => {
                format!("{state}{place}: {reason}")
            }
            None => format!("waits for a place: {reason}"),
            Some(_) => format!("stays{place} although it should leave: {reason}"),
        };
    }
    if let Some(held) = held(look, task) {
        return held;
    }
    let said = match task.status.message.as_str() {
        "" => String::new(),
        message => format!(": {message}"),
    };
    match state {
        TaskState::New | TaskState::Pending => "waits for the leader to look at it".to_owned(),
        TaskState::Running => format!("runs{place} for {since}"),
        TaskState::Ready => format!("prepared{place} for {since}{said}"),
        state => format!("{state}{place} for {since}{said}"),
    }
}

/// Describes why a task is held before starting: a crash loop, a restart delay or a predecessor that has not
/// ended.
fn held(look: &Look<'_>, task: &Task) -> Option<String> {
    if task.plan.desired != DesiredState::Ready {
        return None;
    }
    if let Some(told) = crash_loop(look.state, task, look.now) {
        return Some(told);
    }
    if let Some(until) = restart::held_until(task, look.now) {
        let left = words::span(until.ms_since(look.now));
        return Some(format!("waits {left} more: the restart delay"));
    }
    let (before, _) = task.plan.replaces()?;
    let before = look.task(before).filter(|before| is_open(before))?;
    let id = words::short(before.id);
    task.plan.node?;
    Some(format!(
        "{} and waits for the task it replaces, {id}, which is {}",
        task.status.state, before.status.state
    ))
}

/// Describes the crash loop that delays a task: the number of crashes and the time until the next start.
/// Returns `None` if there is none.
#[must_use]
pub fn crash_loop(state: &State, task: &Task, now: Timestamp) -> Option<String> {
    let until = restart::held_until(task, now).filter(|_| task.plan.desired == DesiredState::Ready)?;
    let slot = state.slot(task.plan.service, task.plan.slot)?;
    let crashes = crash_loop::of(slot)?;
    let within = slot.attempts.last()?.ms_since(crashes.since);
    Some(format!(
        "crash loop: {} ends in {}, next start in {}",
        crashes.ends,
        words::span(within),
        words::span(until.ms_since(now))
    ))
}

fn ended(look: &Look<'_>, task: &Task, place: &str) -> String {
    let state = task.status.state;
    let why = match (task.plan.stop_reason.as_deref(), state) {
        (Some(stop), TaskState::Shutdown) => words::reason(look.state, stop),
        _ => words::reason(look.state, &restart::end_reason(task)),
    };
    let refused = task
        .plan
        .stop_reason
        .as_deref()
        .filter(|stop| matches!(stop, Reason::AttemptsExhausted { .. } | Reason::ConditionMet));
    let refused = refused.map(|stop| format!("; {stop}")).unwrap_or_default();
    format!("ended{place}, {state}: {why}{refused}")
}

fn facts(look: &Look<'_>, task: &Task) -> Vec<String> {
    let mut facts = Vec::new();
    let heir = look
        .state
        .tasks_of_slot(task.plan.service, task.plan.slot)
        .find(|other| other.plan.replaces().is_some_and(|(old, _)| old == task.id));
    if let Some(heir) = heir {
        let id = words::short(heir.id);
        facts.push(format!("task {id} takes its place: {}", line(look, heir)));
    }
    if task.status.healthy == Some(false) && is_open(task) {
        facts.push("its health check does not hold".to_owned());
    }
    if let Some(slot) = look.state.slot(task.plan.service, task.plan.slot) {
        if slot.attempts_total > 0 {
            let (total, revision) = (slot.attempts_total, look.state.revision(slot.revision));
            let number = revision.map_or(0, |revision| revision.number);
            facts.push(format!(
                "{total} tasks of revision {number} ended in this slot by their own fault"
            ));
        }
        if let Some(home) = slot.home {
            facts.push(format!("its data is on node {}", look.node_name(home)));
        }
    }
    facts
}

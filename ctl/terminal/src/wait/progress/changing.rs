//! Selects the tasks that a live view shows, and the slots that a rollout has replaced.

use std::collections::{BTreeMap, BTreeSet};

use shoal_client::api::TaskRow;
use shoal_proto::object::convergence::ObservedTask as _;
use shoal_proto::object::release::TaskRole;
use shoal_proto::object::service::SlotKey;
use shoal_proto::object::task::TaskState;
use shoal_proto::object::update::Rollout;
use shoal_text::escape;
use shoal_text::words::{or_dash, short_digests};

use super::{Phase, Progress, SlotStatus};

/// A task that is starting, stopping or taking over from another.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct ChangingTask {
    /// The task's name, such as `web.2`.
    pub name: String,
    /// `h1`, or `h1 → h2` if the old task has another node.
    pub node: String,
    /// `nginx:1.28 → 1.29`, `service revision 3 → 4` if the image's name stays, or only the image outside an update.
    pub version: String,
    /// The task's current step, or the event that it waits for.
    pub waits_for: String,
    /// Whether `waits_for` is more than the name of a state.
    pub has_reason: bool,
    pub has_failed: bool,
}

/// Adds the changing tasks to `progress`, failed ones first.
pub(super) fn with_rows(mut progress: Progress, tasks: &[TaskRow]) -> Progress {
    let by_id: BTreeMap<String, &TaskRow> = tasks.iter().map(|row| (row.task.id.to_string(), row)).collect();
    let unsettled: BTreeSet<&String> = progress.unsettled().map(|slot| &slot.task).collect();
    let has_handovers = matches!(
        progress.phase,
        Phase::Running | Phase::Updated | Phase::RolledBack
    );
    let row_of = |slot: &SlotStatus| {
        let new = *by_id.get(&slot.task)?;
        let is_handover = has_handovers && !slot.is_stopping;
        let replaced = || Some(new.task.plan.replaces()?.0.to_string());
        let old = new.takes_over_from.clone().or_else(replaced);
        let old = old.and_then(|id| by_id.get(&id).copied()).filter(|_| is_handover);
        // The agent's latest step is newer than the stored state, from which the wait follows.
        let is_waiting = is_handover && new.current_state() == new.task.status.state;
        let handover = new
            .takeover_wait
            .as_deref()
            .filter(|_| is_waiting)
            .map(escape::line);
        let is_unsettled = unsettled.contains(&slot.task) && slot.state != TaskState::Complete;
        let old = old.unwrap_or(new);
        (is_unsettled || handover.is_some()).then(|| ChangingTask {
            name: escape::line(&new.name()),
            node: escape::line(&transition(or_dash(&old.node), or_dash(&new.node))),
            version: escape::line(&short_digests(&version(old, new))),
            has_reason: handover.is_some() || slot.has_reason(),
            waits_for: short_digests(&handover.unwrap_or_else(|| own_step(slot))),
            has_failed: matches!(slot.state, TaskState::Failed | TaskState::Rejected),
        })
    };
    let mut rows: Vec<ChangingTask> = progress.slots.iter().filter_map(row_of).collect();
    rows.sort_by_key(|row| !row.has_failed);
    progress.changing = rows;
    progress
}

/// Returns the slots in which a task of this rollout has taken the place of an older one, and has not failed.
pub(super) fn replaced_slots(rollout: &Rollout, tasks: &[TaskRow]) -> BTreeSet<SlotKey> {
    let is_old = |row: &TaskRow| row.task.meta.created_at < rollout.started_at || !row.up_to_date;
    let is_replacement = |row: &&TaskRow| {
        let plan = &row.task.plan;
        // The tasks of a release have no predecessor. Their set has the number of their revision.
        let succeeds = plan.replaces.is_some() || plan.replica_set == row.revision;
        let has_taken_over = matches!(row.task.status.state, TaskState::Running | TaskState::Complete);
        succeeds && has_taken_over && !is_old(row) && row.role == TaskRole::Live
    };
    let slot = |row: &TaskRow| row.task.plan.slot;
    let kept: BTreeSet<SlotKey> = tasks
        .iter()
        .filter(|row| is_old(row) && is_serving(row))
        .map(slot)
        .collect();
    tasks
        .iter()
        .filter(is_replacement)
        .map(slot)
        .filter(|slot| !kept.contains(slot))
        .collect()
}

fn is_serving(row: &TaskRow) -> bool {
    row.role == TaskRole::Live && row.is_alive() && row.is_status_known()
}

/// Describes the task's own state. Omits the image of a pull, which the row already shows, and a state that the
/// agent's message implies.
fn own_step(slot: &SlotStatus) -> String {
    let text = slot.describe();
    match text
        .strip_prefix("preparing: pulling ")
        .map(|pull| pull.split_once(": "))
    {
        Some(Some((_, amount))) => format!("pulling {amount}"),
        Some(None) => "pulling".to_owned(),
        None => text.trim_start_matches("starting: ").to_owned(),
    }
}

fn version(old: &TaskRow, new: &TaskRow) -> String {
    let [from, to] = [old, new].map(|row| row.image.rsplit('/').next().unwrap_or_default());
    match (from.split_once(':'), to.split_once(':')) {
        _ if from == to && old.revision == new.revision => to.to_owned(),
        _ if from == to => format!("service revision {} → {}", old.revision, new.revision),
        (Some((old_name, _)), Some((name, tag))) if old_name == name && !name.contains('@') => {
            transition(from, tag)
        }
        _ => transition(from, to),
    }
}

fn transition(from: &str, to: &str) -> String {
    if from == to {
        to.to_owned()
    } else {
        format!("{from} → {to}")
    }
}

//! What to answer an agent that finds containers of its cluster which are not in its set: keep, or remove.
//! Only the second is a word to stop anything, and it is given only where the state proves it.

use shoal_proto::cluster::Recovery;
use shoal_proto::id::{NodeId, TaskId};

use crate::state::State;

/// The highest set an agent has obeyed.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct Obeyed {
    /// The cluster's incarnation in it.
    pub incarnation: u64,
    /// The index in it.
    pub index: u64,
}

/// What to do with a container that is in no set.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Verdict {
    /// Leave it as it is: it is, or may be, yet to come in a set, or an operator must say.
    Keep,
    /// It ended, was superseded, or never was: stop and remove it.
    Remove,
}

/// One verdict per reported task, in the order they were reported.
///
/// - A task that the state has on this node is kept: the set says what becomes of it.
/// - A task that the state has on another node is a copy and goes: a task has one node for ever.
/// - A task that the state does not have goes, if the state is at least as new as all the agent has obeyed and
///   as the task itself: then it was here once and was forgotten, or never was.
/// - Under a newer incarnation than the agent's, nothing goes until an operator says so; nor does a stray.
#[must_use]
pub fn judge(state: &State, node: NodeId, obeyed: Obeyed, reported: &[TaskId]) -> Vec<(TaskId, Verdict)> {
    reported
        .iter()
        .map(|task| (*task, judge_one(state, node, obeyed, *task)))
        .collect()
}

/// Whether a task may have been made by managers that were lost before the survivor heard of it.
#[must_use]
pub fn is_stray(state: &State, id: TaskId) -> bool {
    let recovery = state.cluster().and_then(|cluster| cluster.recovery);
    let in_gap = matches!(recovery, Some(Recovery::Gap { since, until }) if (since..=until).contains(&id.created_at()));
    in_gap && state.task(id).is_none()
}

fn judge_one(state: &State, node: NodeId, obeyed: Obeyed, id: TaskId) -> Verdict {
    let Some(cluster) = state.cluster() else {
        return Verdict::Keep;
    };
    let purged = cluster.recovery == Some(Recovery::Purged) && cluster.incarnation > obeyed.incarnation;
    if (cluster.incarnation != obeyed.incarnation && !purged) || is_stray(state, id) {
        return Verdict::Keep;
    }
    // The indexes of two incarnations do not compare.
    let behind = !purged && state.index() < obeyed.index;
    match state.task(id) {
        Some(task) if task.plan.node.is_some_and(|other| other != node) => Verdict::Remove,
        Some(_) => Verdict::Keep,
        None if behind || id.created_at() > state.newest_time() => Verdict::Keep,
        None => Verdict::Remove,
    }
}

#[cfg(test)]
#[path = "report_test.rs"]
mod tests;

//! Stall detection for waits.
//!
//! Only a state that has not been seen before counts as progress. A service that keeps retrying changes
//! constantly but cycles through the same states, so the wait still times out.

use std::collections::HashSet;

use crate::progress::{Progress, Verdict};

/// Maximum number of recorded states. Beyond it no state counts as new, which guarantees that the wait ends.
const STATES_MAX: usize = 20_000;

/// Prefix of the managers' crash loop message. Its counters keep changing, but that is not progress.
const CRASH_LOOP: &str = "crash loop: ";

/// The states seen since the wait began.
#[derive(Debug, Default)]
pub(crate) struct Novelty {
    seen: HashSet<String>,
}

impl Novelty {
    /// Records a state and returns true if it is new. Task ids and error messages are ignored. The agent's
    /// progress messages, such as a pull percentage, are part of the state.
    pub(crate) fn is_new(&mut self, found: &[Progress]) -> bool {
        self.seen.len() < STATES_MAX && self.seen.insert(state(found))
    }
}

fn state(found: &[Progress]) -> String {
    let mut out = String::new();
    for progress in found {
        let verdict = match progress.verdict {
            Verdict::Going => "going",
            Verdict::Converged => "converged",
            Verdict::RolledBack(_) => "rolled back",
            Verdict::Paused(_) => "paused",
            Verdict::GivenUp(_) => "given up",
            Verdict::Waits(_) => "waits",
        };
        out.push_str(&format!(
            "{} {}/{} {verdict} {:?};",
            progress.service, progress.done, progress.total, progress.watched_ms
        ));
        for slot in &progress.slots {
            let is_work = slot.is_heard && !slot.note.starts_with(CRASH_LOOP);
            let said = if is_work { slot.note.as_str() } else { "" };
            out.push_str(&format!("{} {} {said};", slot.slot, slot.state));
        }
    }
    out
}

#[cfg(test)]
mod tests {
    use shoal_proto::task::TaskState;

    use super::*;
    use crate::progress::SlotLine;

    fn at(done: u64, state: TaskState, note: &str, task: u32) -> Vec<Progress> {
        let slot = SlotLine {
            slot: "web.1".to_owned(),
            state,
            stops: false,
            note: note.to_owned(),
            is_heard: state == TaskState::Assigned,
            task: task.to_string(),
        };
        vec![Progress {
            id: "1".to_owned(),
            watched_ms: None,
            down_nodes: Default::default(),
            failed: None,
            is_crashing: false,
            decision: None,
            slots: vec![slot],
            service: "web".to_owned(),
            done,
            total: 1,
            word: "running",
            verdict: Verdict::Going,
        }]
    }

    #[test]
    fn a_task_that_fails_again_and_again_is_no_progress() {
        let mut novelty = Novelty::default();
        assert!(novelty.is_new(&at(0, TaskState::Assigned, "pulls", 1)));
        assert!(novelty.is_new(&at(0, TaskState::Rejected, "no such image, task 1", 1)));
        assert!(!novelty.is_new(&at(0, TaskState::Assigned, "pulls", 2)));
        assert!(!novelty.is_new(&at(0, TaskState::Rejected, "no such image, task 2", 2)));
    }

    #[test]
    fn a_long_watch_is_progress_and_the_same_one_again_is_none() {
        let mut novelty = Novelty::default();
        let mut watch = |left_ms: u64| {
            let mut found = at(1, TaskState::Running, "", 1);
            found[0].watched_ms = Some(left_ms);
            novelty.is_new(&found)
        };
        assert!(watch(900_000) && watch(899_000));
        assert!(!watch(900_000) && !watch(899_000));
    }

    #[test]
    fn a_crash_loop_that_counts_on_is_no_progress() {
        let mut novelty = Novelty::default();
        let mut tell = |note: &str| novelty.is_new(&at(0, TaskState::Assigned, note, 1));
        assert!(tell("crash loop: 3 ends in 20 s, next start in 10 s"));
        assert!(!tell("crash loop: 3 ends in 20 s, next start in 8 s"));
        assert!(!tell("crash loop: 4 ends in 40 s, next start in 20 s"));
    }

    #[test]
    fn a_pull_that_moves_and_a_slot_that_runs_are_progress() {
        let mut novelty = Novelty::default();
        assert!(novelty.is_new(&at(0, TaskState::Assigned, "pulls 10%", 1)));
        assert!(novelty.is_new(&at(0, TaskState::Assigned, "pulls 20%", 1)));
        assert!(novelty.is_new(&at(1, TaskState::Running, "", 1)));
    }
}

//! Stall detection for waits.
//!
//! Only a state that has not been seen before counts as progress. A service that keeps retrying changes
//! constantly but cycles through the same states, so the wait still times out.

use std::collections::HashSet;

use crate::wait::progress::Progress;

/// Maximum number of recorded states. Beyond it no state counts as new, which guarantees that the wait ends.
const MAX_STATES: usize = 20_000;

/// Part of the managers' messages about a backoff. Their counters keep changing, but that is not progress.
const BACKOFF_MARK: &str = ", next start in ";

/// The states seen since the wait began.
#[derive(Debug, Default)]
pub(crate) struct StallDetector {
    seen: HashSet<String>,
}

impl StallDetector {
    /// Records a state and returns true if it is new. Task ids and error messages are ignored. The agent's
    /// progress messages, such as a pull percentage, are part of the state.
    pub(crate) fn record(&mut self, services: &[Progress]) -> bool {
        self.seen.len() < MAX_STATES && self.seen.insert(state_key(services))
    }
}

/// Serialises the parts of a snapshot in which a change counts as progress.
fn state_key(services: &[Progress]) -> String {
    let mut out = String::new();
    for progress in services {
        let Progress {
            name,
            done,
            total,
            monitor_ms,
            ..
        } = progress;
        let state = std::mem::discriminant(&progress.state);
        out.push_str(&format!("{name} {done}/{total} {state:?} {monitor_ms:?};"));
        out.extend(
            progress
                .release
                .iter()
                .map(|release| format!("{};", release.state)),
        );
        for slot in &progress.slots {
            let is_agent_progress = slot.is_live && !slot.note.contains(BACKOFF_MARK);
            let message = if is_agent_progress { slot.note.as_str() } else { "" };
            out.push_str(&format!("{} {} {message};", slot.slot, slot.state));
        }
    }
    out
}

#[cfg(test)]
mod tests {
    use shoal_proto::object::task::TaskState;

    use super::*;
    use crate::wait::progress::{ProgressState, SlotStatus};

    /// Returns one poll of `web`, with `done` of 1 slots running. `task` is the id of the slot's task. The
    /// note counts as an agent's progress message only in the state `Assigned`.
    fn snapshot(done: u64, state: TaskState, note: &str, task: u32) -> Vec<Progress> {
        let slot = SlotStatus {
            slot: "web.1".to_owned(),
            state,
            is_stopping: false,
            is_stranded: false,
            note: note.to_owned(),
            is_live: state == TaskState::Assigned,
            task: task.to_string(),
        };
        vec![Progress {
            id: "1".to_owned(),
            slots: vec![slot],
            name: "web".to_owned(),
            done,
            total: 1,
            state: ProgressState::InProgress,
            ..Progress::default()
        }]
    }

    #[test]
    fn repeated_failures_are_not_progress() {
        let mut detector = StallDetector::default();
        assert!(detector.record(&snapshot(0, TaskState::Assigned, "pulls", 1)));
        assert!(detector.record(&snapshot(0, TaskState::Rejected, "no such image, task 1", 1)));
        assert!(!detector.record(&snapshot(0, TaskState::Assigned, "pulls", 2)));
        assert!(!detector.record(&snapshot(0, TaskState::Rejected, "no such image, task 2", 2)));
    }

    #[test]
    fn monitor_countdown_is_progress_only_once() {
        let mut detector = StallDetector::default();
        let mut watch = |left_ms: u64| {
            let mut services = snapshot(1, TaskState::Running, "", 1);
            services[0].monitor_ms = Some(left_ms);
            detector.record(&services)
        };
        assert!(watch(900_000) && watch(899_000));
        assert!(!watch(900_000) && !watch(899_000));
    }

    #[test]
    fn crash_loop_counters_are_not_progress() {
        let mut detector = StallDetector::default();
        let mut record_note = |note: &str| detector.record(&snapshot(0, TaskState::Assigned, note, 1));
        assert!(record_note("crash loop: 3 exits in 20 s, next start in 10 s"));
        assert!(!record_note("crash loop: 3 exits in 20 s, next start in 8 s"));
        assert!(!record_note("crash loop: 4 exits in 40 s, next start in 20 s"));
    }

    #[test]
    fn pulls_and_started_slots_are_progress() {
        let mut detector = StallDetector::default();
        assert!(detector.record(&snapshot(0, TaskState::Assigned, "pulls 10%", 1)));
        assert!(detector.record(&snapshot(0, TaskState::Assigned, "pulls 20%", 1)));
        assert!(detector.record(&snapshot(1, TaskState::Running, "", 1)));
    }
}

//! Stall detection for waits.
//!
//! Only a service or slot in a state that it has not had before counts as progress. Tasks that keep crashing change
//! constantly, and in ever new combinations, but each slot cycles through the same states, so the wait still times out.

use std::collections::HashSet;

use crate::wait::progress::Progress;

/// Maximum number of snapshots that count as progress, which guarantees that the wait ends.
const MAX_ADVANCES: usize = 20_000;

/// The states seen since the wait began.
#[derive(Debug, Default)]
pub(crate) struct StallDetector {
    seen: HashSet<String>,
    advances: usize,
}

impl StallDetector {
    /// Records a snapshot and returns true if a service or slot has a new state. Task ids and error messages are
    /// ignored. The agent's progress messages, such as a pull percentage, are part of the state.
    pub(crate) fn record(&mut self, services: &[Progress]) -> bool {
        if self.advances >= MAX_ADVANCES {
            return false;
        }
        let known = self.seen.len();
        self.seen.extend(services.iter().flat_map(state_keys));
        let has_advanced = self.seen.len() > known;
        self.advances += usize::from(has_advanced);
        has_advanced
    }
}

/// Serialises the parts of a snapshot in which a change counts as progress: the service, and each of its slots.
fn state_keys(progress: &Progress) -> impl Iterator<Item = String> {
    let Progress {
        name,
        done,
        total,
        monitor_ms,
        ..
    } = progress;
    let state = std::mem::discriminant(&progress.state);
    let release = progress.release.as_ref().map(|release| release.state.to_string());
    let phase = format!("{name} {state:?} {release:?}");
    let service = format!("{phase} {done}/{total} {monitor_ms:?}");
    let slots = progress.slots.iter().map(move |slot| {
        // The counters in the message of a crash loop keep changing, but that is not progress.
        let is_agent_progress = slot.is_live && !slot.is_delayed;
        let message = if is_agent_progress { slot.note.as_str() } else { "" };
        format!("{phase} {} {} {message}", slot.slot, slot.state)
    });
    slots.chain([service])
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
            is_delayed: false,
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
    fn new_combination_of_known_slot_states_is_not_progress() {
        let mut detector = StallDetector::default();
        let mut record = |first: TaskState, second: TaskState| {
            let mut services = snapshot(0, first, "", 1);
            let mut slot = snapshot(0, second, "", 2).remove(0).slots.remove(0);
            slot.slot = "web.2".to_owned();
            services[0].slots.push(slot);
            detector.record(&services)
        };
        assert!(record(TaskState::Starting, TaskState::Starting));
        assert!(record(TaskState::Failed, TaskState::Failed));
        assert!(!record(TaskState::Starting, TaskState::Failed));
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
        let mut record_note = |note: &str| {
            let mut services = snapshot(0, TaskState::Assigned, note, 1);
            services[0].slots[0].is_delayed = true;
            detector.record(&services)
        };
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

//! Formats progress for status lines and messages.

use shoal_proto::object::task::TaskState;
use shoal_text::escape;
use shoal_text::words::short_digests;

use super::{Phase, Progress, ProgressState, SlotStatus};

/// Drops the words with a digit, so that messages compare equal if they differ only in counters, times, ids or slots.
pub(in crate::wait) fn without_numbers(text: &str) -> String {
    let words = text.split(' ');
    Vec::from_iter(words.filter(|word| !word.contains(|c: char| c.is_ascii_digit()))).join(" ")
}

impl SlotStatus {
    fn state_label(&self) -> String {
        if self.is_stopping {
            "stopping".to_owned()
        } else if self.is_stranded {
            "unknown".to_owned()
        } else {
            self.state.to_string()
        }
    }

    /// Returns whether the note adds something to the state.
    pub(super) fn has_reason(&self) -> bool {
        !self.note.is_empty() && self.note != self.state_label()
    }

    /// Formats the state and the note as one line.
    pub fn describe(&self) -> String {
        if !self.has_reason() {
            self.state_label()
        } else if self.is_live {
            escape::line(&self.note)
        } else {
            format!("{}: {}", self.state_label(), escape::line(&self.note))
        }
    }
}

impl Progress {
    /// Returns `service`, or `node` for a drain.
    pub const fn kind(&self) -> &'static str {
        if matches!(self.phase, Phase::Moved) {
            "node"
        } else {
            "service"
        }
    }

    /// Returns the command that reverses the update in progress.
    pub fn undo_command(&self) -> Option<String> {
        match self.phase {
            Phase::Updated if self.release.is_some() => Some(format!("shoal service abort {}", self.name)),
            Phase::Updated => Some(format!("shoal service update --abort {}", self.name)),
            _ => None,
        }
    }

    /// Returns the subject for messages, such as `service web` or `node h3`.
    pub fn subject(&self) -> String {
        format!("{} {}", self.kind(), self.name)
    }

    /// Returns the heading of a progress line, such as `web` or `node h3`.
    pub fn title(&self) -> String {
        if self.phase == Phase::Moved {
            self.subject()
        } else {
            self.name.clone()
        }
    }

    /// Formats the slot count, such as `2/3 running`.
    pub fn count_text(&self) -> String {
        format!("{}/{} {}", self.done, self.total, self.phase.as_str())
    }

    /// Returns the slots that have not reached the desired state.
    pub fn unsettled(&self) -> impl Iterator<Item = &SlotStatus> {
        self.slots.iter().filter(|slot| match self.phase {
            Phase::Running | Phase::Updated | Phase::RolledBack => {
                slot.state != TaskState::Running || slot.is_stopping || slot.is_stranded
            }
            Phase::Completed => slot.state != TaskState::Complete,
            Phase::Stopped => !slot.state.is_terminal(),
            Phase::Moved => true,
            Phase::Scheduled => false,
        })
    }

    /// Names the hold, or the first unsettled task with its state, or else the service or node.
    pub fn awaited(&self) -> String {
        if let Some(hold) = &self.hold {
            return format!("{} ({hold})", self.subject());
        }
        let slot = self.unsettled().next();
        slot.map_or_else(
            || self.subject(),
            |slot| format!("{} ({})", slot.slot, slot.describe()),
        )
    }

    /// Describes up to three unsettled slots.
    pub fn slot_summaries(&self) -> impl Iterator<Item = String> {
        let first = self.unsettled().take(3);
        first.map(|slot| format!("{} {}", slot.slot, slot.describe()))
    }

    /// Returns the messages, which may mention nodes by id.
    pub fn messages_mut(&mut self) -> impl Iterator<Item = &mut String> {
        let state = match &mut self.state {
            ProgressState::RolledBack(reason)
            | ProgressState::Paused(reason)
            | ProgressState::Failed(reason) => Some(reason),
            _ => None,
        };
        let failure = self.failed.as_mut().map(|failure| &mut failure.message);
        let notes = self.slots.iter_mut().map(|slot| &mut slot.note);
        let steps = self.changing.iter_mut().map(|task| &mut task.waits_for);
        notes
            .chain(steps)
            .chain(state)
            .chain(failure)
            .chain(&mut self.decision)
            .chain(&mut self.hold)
            .chain(&mut self.update_wait)
            .chain(&mut self.problem)
    }

    /// Formats the step of a release, the reason for a hold, or the remaining monitor period.
    pub fn stage(&self) -> Option<String> {
        if let Some(release) = &self.release {
            return Some(release.text.clone());
        }
        if let Some(hold) = &self.hold {
            return Some(escape::line(hold));
        }
        let Some(monitor_ms) = self.monitor_ms else {
            // An unsettled slot shows its own reason.
            let wait = self
                .update_wait
                .as_deref()
                .filter(|_| self.unsettled().next().is_none());
            return wait.map(escape::line);
        };
        let seconds = monitor_ms.div_ceil(1_000);
        Some(format!("monitoring for failures, {seconds} s left"))
    }

    /// Formats one line with the slot count, the stage and up to three unsettled slots. Neighbours share an equal reason.
    pub fn summary(&self) -> String {
        let mut parts = vec![self.count_text()];
        parts.extend(self.stage());
        let slots = Vec::from_iter(self.unsettled().take(3));
        let groups = slots.chunk_by(|slot, next| slot.has_reason() && slot.describe() == next.describe());
        parts.extend(groups.map(|group| {
            let names = Vec::from_iter(group.iter().map(|slot| slot.slot.as_str()));
            format!("{} {}", names.join(", "), group[0].describe())
        }));
        short_digests(&format!("{}: {}", self.title(), parts.join("; ")))
    }
}

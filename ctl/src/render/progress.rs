//! Displays progress: redrawn in place on a terminal, one line per change in a pipe, or as JSON lines.

use std::collections::{BTreeMap, BTreeSet};

use indicatif::{ProgressBar, ProgressDrawTarget, ProgressStyle};

use serde_json::{Value, json};

use crate::clock;
use crate::progress::{Progress, SlotLine, WATCHED};
use crate::render::layout::{Screen, lines};
use crate::render::output::say;
use crate::render::table::local_time;

/// Maximum number of lines remembered per service for deduplication.
const LINES_MAX: usize = 1_000;

/// How progress is displayed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Loudness {
    /// No progress output.
    Quiet,
    /// One line per change, for pipes and logs.
    Lines,
    /// All services and slots, redrawn in place.
    Live,
    /// One JSON object per change, on standard output.
    Data,
}

impl Loudness {
    /// Returns the live mode if standard error is a terminal, and the line mode otherwise.
    #[must_use]
    pub fn of_terminal() -> Self {
        use std::io::IsTerminal as _;
        if std::io::stderr().is_terminal() {
            Self::Live
        } else {
            Self::Lines
        }
    }
}

/// The progress display. Text goes to standard error, which keeps standard output free for data.
pub struct Display {
    loudness: Loudness,
    bar: ProgressBar,
    told: BTreeMap<String, Told>,
}

/// The lines printed for a service since its slot count last changed. Used to suppress repeats, such as
/// identical failures.
#[derive(Debug, Default)]
struct Told {
    count: String,
    lines: BTreeSet<String>,
}

impl Told {
    fn is_news(&mut self, progress: &Progress, line: &str) -> bool {
        let count = progress.count();
        if count != self.count || self.lines.len() >= LINES_MAX {
            self.count = count;
            self.lines.clear();
        }
        self.lines.insert(without_countdown(line))
    }
}

/// Strips the restart and monitor countdowns, so that a timer tick does not count as a change.
fn without_countdown(line: &str) -> String {
    const COUNTDOWN: &str = ", next start in ";
    let parts = line.split("; ").filter(|part| !part.starts_with(WATCHED));
    let kept = parts.map(|part| part.split(COUNTDOWN).next());
    kept.flatten().collect::<Vec<_>>().join("; ")
}

impl Display {
    /// Creates an empty display.
    #[must_use]
    pub fn new(loudness: Loudness) -> Self {
        let target = match loudness {
            Loudness::Live => ProgressDrawTarget::stderr(),
            Loudness::Lines | Loudness::Quiet | Loudness::Data => ProgressDrawTarget::hidden(),
        };
        // Fall back to line mode if the terminal cannot move its cursor (`TERM` is `dumb` or unset).
        let loudness = match loudness {
            Loudness::Live if target.is_hidden() => Loudness::Lines,
            other => other,
        };
        let bar = ProgressBar::with_draw_target(None, target);
        bar.set_style(ProgressStyle::with_template("{msg}").expect("the template is constant"));
        Self {
            loudness,
            bar,
            told: BTreeMap::new(),
        }
    }

    /// Updates the display with the current progress of all services.
    pub fn show(&mut self, services: &[Progress]) {
        match self.loudness {
            Loudness::Quiet => {}
            Loudness::Live => {
                self.bar
                    .set_message(lines(services, Screen::of_terminal()).join("\n"));
                self.bar.tick();
            }
            Loudness::Lines | Loudness::Data => self.show_lines(services),
        }
    }

    fn show_lines(&mut self, services: &[Progress]) {
        for progress in services {
            let line = progress.summary();
            let told = self.told.entry(progress.id.clone()).or_default();
            match told.is_news(progress, &line) {
                true if self.loudness == Loudness::Data => drop(say(&format!("{}\n", as_data(progress)))),
                true => self.print(&line),
                false => {}
            }
        }
    }

    /// Prints a "still waiting" line for each unfinished service.
    pub fn tell_waiting(&self, services: &[Progress]) {
        if !self.is_text() {
            return;
        }
        // Filter by state rather than by count, because all slots can be up to date while old tasks are still
        // stopping.
        for progress in services.iter().filter(|p| p.verdict.is_open()) {
            self.print(&format!("still waiting for {}", progress.summary()));
        }
    }

    /// Prints a warning, even in quiet mode.
    pub fn warn(&self, warning: &str) {
        self.bar.suspend(|| anstream::eprintln!("warning: {warning}"));
    }

    /// Stops redrawing and leaves the last frame on the screen.
    pub fn finish(&self) {
        self.bar.abandon();
    }

    /// Prints a line above the live display. In other modes, the line is prefixed with the time.
    pub fn print(&self, line: &str) {
        let stamp = match self.loudness {
            Loudness::Live => String::new(),
            _ => format!("{} ", local_time(clock::now(), "%H:%M:%S")),
        };
        self.bar.suspend(|| anstream::eprintln!("{stamp}{line}"));
    }

    /// Returns true if progress is shown as text.
    #[must_use]
    pub const fn is_text(&self) -> bool {
        matches!(self.loudness, Loudness::Lines | Loudness::Live)
    }
}

/// Converts a progress snapshot to JSON.
fn as_data(progress: &Progress) -> Value {
    let slot = |slot: &SlotLine| {
        json!({
            "Name": slot.slot, "TaskID": slot.task, "State": slot.state.to_string(), "Stops": slot.stops,
            "Message": slot.note,
        })
    };
    json!({
        "Type": "progress",
        "ID": progress.id,
        "Name": progress.service,
        "Done": progress.done,
        "Total": progress.total,
        "What": progress.word,
        "WatchedMs": progress.watched_ms,
        "Slots": progress.slots.iter().map(slot).collect::<Vec<_>>(),
    })
}

#[cfg(test)]
mod tests {
    use shoal_proto::task::TaskState;

    use super::{Told, as_data};
    use crate::progress::{Progress, SlotLine, Verdict};

    #[test]
    fn an_attempt_that_fails_like_the_one_before_is_told_once() {
        let mut told = Told::default();
        let mut tell = |progress: Progress| told.is_news(&progress, &progress.summary());
        assert!(tell(at(0, TaskState::Starting)) && tell(at(0, TaskState::Failed)));
        assert!(!tell(at(0, TaskState::Starting)) && !tell(at(0, TaskState::Failed)));
        assert!(tell(at(1, TaskState::Starting)), "a slot more is news");
        assert!(tell(at(0, TaskState::Starting)), "and so is one less");
    }

    #[test]
    fn a_countdown_is_told_once_per_failure() {
        let mut told = Told::default();
        let mut tell = |ends: u64, left: u64| {
            let mut progress = at(0, TaskState::Ready);
            let slot = &mut progress.slots[0];
            slot.note = format!("crash loop: {ends} ends in 40 s, next start in {left} s");
            slot.is_heard = true;
            told.is_news(&progress, &progress.summary())
        };
        assert!(tell(3, 10) && !tell(3, 9) && tell(4, 20) && !tell(4, 19));
    }

    #[test]
    fn that_tasks_are_watched_is_told_once_and_for_how_long() {
        let mut told = Told::default();
        let mut watched = at(2, TaskState::Running);
        let mut tell = |left_ms: Option<u64>| {
            watched.watched_ms = left_ms;
            let line = watched.summary();
            told.is_news(&watched, &line).then_some(line)
        };
        let first = tell(Some(5_000));
        assert_eq!(first.as_deref(), Some("web: 2/2 running; watched for 5 s more"));
        assert_eq!((tell(Some(4_000)), tell(None)), (None, None));
        assert_eq!(as_data(&watched)["WatchedMs"], serde_json::Value::Null);
    }

    fn at(done: u64, state: TaskState) -> Progress {
        Progress {
            id: "1".to_owned(),
            service: "web".to_owned(),
            done,
            total: 2,
            word: "running",
            watched_ms: None,
            down_nodes: Default::default(),
            failed: None,
            is_crashing: false,
            decision: None,
            slots: vec![SlotLine {
                slot: "web.1".to_owned(),
                state,
                stops: false,
                note: String::new(),
                is_heard: false,
                task: String::new(),
            }],
            verdict: Verdict::Going,
        }
    }
}

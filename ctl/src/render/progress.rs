//! Progress of services: live lines on a terminal, one line per change elsewhere, nothing when quiet.

use std::collections::{BTreeMap, BTreeSet};

use indicatif::{ProgressBar, ProgressDrawTarget, ProgressStyle};

use serde_json::{Value, json};

use crate::clock;
use crate::progress::{Progress, SlotLine, WATCHED};
use crate::render::layout::{Screen, lines};
use crate::render::output::say;
use crate::render::table::local_time;

/// Lines remembered of one service.
const LINES_MAX: usize = 1_000;

/// How much is told.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Loudness {
    /// Nothing.
    Quiet,
    /// A line per news, for pipes and logs.
    Lines,
    /// All services and slots at once, redrawn in place.
    Live,
    /// An object a line for each news, on standard output.
    Data,
}

impl Loudness {
    /// What fits standard error.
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

/// Where progress is shown: on standard error, so that standard output stays data.
pub struct Display {
    loudness: Loudness,
    bar: ProgressBar,
    told: BTreeMap<String, Told>,
}

/// What was told of one service since its count last changed: an attempt that fails like the one before is no news.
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

/// A start that comes nearer is no news either, nor is the end of the time for which tasks are watched.
fn without_countdown(line: &str) -> String {
    const COUNTDOWN: &str = ", next start in ";
    let parts = line.split("; ").filter(|part| !part.starts_with(WATCHED));
    let kept = parts.map(|part| part.split(COUNTDOWN).next());
    kept.flatten().collect::<Vec<_>>().join("; ")
}

impl Display {
    /// A display that has shown nothing yet.
    #[must_use]
    pub fn new(loudness: Loudness) -> Self {
        let target = match loudness {
            Loudness::Live => ProgressDrawTarget::stderr(),
            Loudness::Lines | Loudness::Quiet | Loudness::Data => ProgressDrawTarget::hidden(),
        };
        // A terminal that cannot move its cursor (TERM is dumb, or not set) is told line by line.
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

    /// Shows how far all services are.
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

    /// Says what is waited for, once it takes long.
    pub fn tell_waiting(&self, services: &[Progress]) {
        if !self.is_text() {
            return;
        }
        // All slots may be as wanted while others are still to stop.
        for progress in services.iter().filter(|p| p.verdict.is_open()) {
            self.print(&format!("still waiting for {}", progress.summary()));
        }
    }

    /// Says what is wrong and does not end the waiting, however little else is told.
    pub fn warn(&self, warning: &str) {
        self.bar.suspend(|| anstream::eprintln!("warning: {warning}"));
    }

    /// Leaves the last lines standing.
    pub fn finish(&self) {
        self.bar.abandon();
    }

    /// Prints a line above the live display. In a pipe it begins with the time.
    pub fn print(&self, line: &str) {
        let stamp = match self.loudness {
            Loudness::Live => String::new(),
            _ => format!("{} ", local_time(clock::now(), "%H:%M:%S")),
        };
        self.bar.suspend(|| anstream::eprintln!("{stamp}{line}"));
    }

    /// Whether progress is shown as text.
    #[must_use]
    pub const fn is_text(&self) -> bool {
        matches!(self.loudness, Loudness::Lines | Loudness::Live)
    }
}

/// For programs.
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

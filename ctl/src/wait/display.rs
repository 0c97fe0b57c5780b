//! Displays progress: redrawn in place on a terminal, one line per change in a pipe, or as JSON lines.
//!
//! Progress is counted in slots. A slot is one replica of a service, such as `web.2`.

mod layout;

use std::collections::{BTreeMap, BTreeSet};

use indicatif::{ProgressBar, ProgressDrawTarget, ProgressStyle};

use serde_json::{Value, json};

use self::layout::{Screen, lines};
use crate::clock;
use crate::inspect;
use crate::render::legacy::{Output, with_old_keys};
use crate::render::output::print_line;
use crate::render::table::local_time;
use crate::wait::progress::{Progress, SlotStatus};

/// Maximum number of lines remembered per service for deduplication.
const MAX_LINES: usize = 1_000;

/// How progress is displayed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ProgressMode {
    /// No progress output.
    Quiet,
    /// One line per change, for pipes and logs.
    Lines,
    /// All services and slots, redrawn in place.
    Live,
    /// One JSON object per change, on standard output.
    Json,
}

impl ProgressMode {
    /// Returns the live mode if standard error is a terminal, and the line mode otherwise.
    pub fn detect() -> Self {
        use std::io::IsTerminal as _;
        if std::io::stderr().is_terminal() {
            Self::Live
        } else {
            Self::Lines
        }
    }
}

/// The progress display. Text goes to standard error, which keeps standard output free for data.
pub struct ProgressDisplay {
    mode: ProgressMode,
    bar: ProgressBar,
    /// The lines already printed, by service or node id.
    printed: BTreeMap<String, PrintedLines>,
}

/// The lines printed for a service since its slot count last changed. Used to suppress repeats, such as
/// identical failures.
#[derive(Debug, Default)]
struct PrintedLines {
    /// The slot count as displayed, such as `2/3 running`, and the step of a release.
    count: String,
    /// The slot summaries of each printed line.
    lines: BTreeSet<Vec<String>>,
}

impl PrintedLines {
    /// Returns true if the line for `progress` is new. A tick of a countdown does not make it new.
    fn record(&mut self, progress: &Progress) -> bool {
        let step = progress.release.as_ref().map(|release| release.state.to_string());
        let count = progress.count_text() + &step.unwrap_or_default();
        if count != self.count || self.lines.len() >= MAX_LINES {
            self.count = count;
            self.lines.clear();
        }
        self.lines
            .insert(progress.slot_summaries().map(without_countdown).collect())
    }
}

/// Strips the countdown from the managers' crash loop message.
fn without_countdown(mut summary: String) -> String {
    summary.truncate(summary.find(", next start in ").unwrap_or(summary.len()));
    summary
}

impl ProgressDisplay {
    /// Creates an empty display.
    pub fn new(mode: ProgressMode) -> Self {
        let target = match mode {
            ProgressMode::Live => ProgressDrawTarget::stderr(),
            ProgressMode::Lines | ProgressMode::Quiet | ProgressMode::Json => ProgressDrawTarget::hidden(),
        };
        // Fall back to line mode if the terminal cannot move its cursor (`TERM` is `dumb` or unset).
        let mode = match mode {
            ProgressMode::Live if target.is_hidden() => ProgressMode::Lines,
            other => other,
        };
        let bar = ProgressBar::with_draw_target(None, target);
        bar.set_style(ProgressStyle::with_template("{msg}").expect("the template is constant"));
        Self {
            mode,
            bar,
            printed: BTreeMap::new(),
        }
    }

    /// Updates the display with the current progress of all services.
    pub fn show(&mut self, services: &[Progress]) {
        match self.mode {
            ProgressMode::Quiet => {}
            ProgressMode::Live => {
                self.bar
                    .set_message(lines(services, Screen::current()).join("\n"));
                self.bar.tick();
            }
            ProgressMode::Lines | ProgressMode::Json => self.show_lines(services),
        }
    }

    fn show_lines(&mut self, services: &[Progress]) {
        for progress in services {
            let printed = self.printed.entry(progress.id.clone()).or_default();
            if !printed.record(progress) {
                continue;
            }
            if self.mode == ProgressMode::Json {
                print_line(to_json(progress));
            } else {
                self.print(&progress.summary());
            }
        }
    }

    /// Prints a "still waiting" line for each unfinished service.
    pub fn print_still_waiting(&self, services: &[Progress]) {
        if !self.is_text() {
            return;
        }
        // Filter by state rather than by count, because all slots can be up to date while old tasks are still
        // stopping.
        for progress in services.iter().filter(|p| p.state.is_pending()) {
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
        let stamp = match self.mode {
            ProgressMode::Live => String::new(),
            _ => format!("{} ", local_time(clock::now(), "%H:%M:%S")),
        };
        self.bar.suspend(|| anstream::eprintln!("{stamp}{line}"));
    }

    /// Returns true if progress is shown as text.
    pub const fn is_text(&self) -> bool {
        matches!(self.mode, ProgressMode::Lines | ProgressMode::Live)
    }
}

/// Converts a progress snapshot to JSON.
fn to_json(progress: &Progress) -> Value {
    let slot = |slot: &SlotStatus| {
        let object = json!({
            "Name": slot.slot, "TaskID": slot.task, "State": slot.state.to_string(), "Stopping": slot.is_stopping,
            "NodeDown": slot.is_stranded, "Message": slot.note,
        });
        with_old_keys(Output::Progress, object)
    };
    let object = json!({
        "Type": "progress",
        "ID": progress.id,
        "Name": progress.title(),
        "Done": progress.done,
        "Total": progress.total,
        "Phase": progress.phase.as_str(),
        "MonitorMs": progress.monitor_ms,
        "Release": progress.release.as_ref().map(|release| inspect::release::status(&release.state, release.left_ms)),
        "Slots": progress.slots.iter().map(slot).collect::<Vec<_>>(),
    });
    with_old_keys(Output::Progress, object)
}

#[cfg(test)]
mod tests {
    use shoal_proto::object::task::TaskState;

    use super::{PrintedLines, to_json};
    use crate::wait::progress::{Progress, ProgressState, SlotStatus};

    #[test]
    fn repeated_failure_is_printed_once() {
        let mut printed = PrintedLines::default();
        let mut should_print = |progress: Progress| printed.record(&progress);
        // The first start and failure are printed, and the identical retry is not.
        assert!(
            should_print(snapshot(0, TaskState::Starting)) && should_print(snapshot(0, TaskState::Failed))
        );
        assert!(
            !should_print(snapshot(0, TaskState::Starting)) && !should_print(snapshot(0, TaskState::Failed))
        );
        assert!(
            should_print(snapshot(1, TaskState::Starting)),
            "one more running slot is printed"
        );
        assert!(
            should_print(snapshot(0, TaskState::Starting)),
            "one fewer running slot is printed"
        );
    }

    #[test]
    fn restart_countdown_is_printed_once_per_failure() {
        let mut printed = PrintedLines::default();
        let mut should_print = |exits: u64, seconds_left: u64| {
            let mut progress = snapshot(0, TaskState::Ready);
            let slot = &mut progress.slots[0];
            slot.note = format!("crash loop: {exits} exits in 40 s, next start in {seconds_left} s");
            slot.is_live = true;
            printed.record(&progress)
        };
        assert!(should_print(3, 10) && !should_print(3, 9) && should_print(4, 20) && !should_print(4, 19));
    }

    #[test]
    fn monitor_period_is_printed_once() {
        let mut printed = PrintedLines::default();
        let mut monitored = snapshot(2, TaskState::Running);
        let mut should_print = |left_ms: Option<u64>| {
            monitored.monitor_ms = left_ms;
            let line = monitored.summary();
            printed.record(&monitored).then_some(line)
        };
        let first = should_print(Some(5_000));
        assert_eq!(
            first.as_deref(),
            Some("web: 2/2 running; monitoring for failures, 5 s left")
        );
        assert_eq!((should_print(Some(4_000)), should_print(None)), (None, None));
        assert_eq!(to_json(&monitored)["MonitorMs"], serde_json::Value::Null);
        monitored.monitor_ms = Some(1_000);
        let json = to_json(&monitored);
        // `WatchedMs` is the key of release 0.1.0, which the output keeps.
        assert_eq!([&json["MonitorMs"], &json["WatchedMs"]], [1_000, 1_000]);
    }

    #[test]
    fn json_marks_a_slot_on_a_down_node() {
        let mut progress = snapshot(0, TaskState::Running);
        assert_eq!(to_json(&progress)["Slots"][0]["NodeDown"], false);
        progress.slots[0].is_stranded = true;
        assert_eq!(to_json(&progress)["Slots"][0]["NodeDown"], true);
    }

    /// Returns the progress of `web` with `done` of 2 slots running, and the task of `web.1` in `state`.
    fn snapshot(done: u64, state: TaskState) -> Progress {
        Progress {
            id: "1".to_owned(),
            name: "web".to_owned(),
            done,
            total: 2,
            slots: vec![SlotStatus {
                slot: "web.1".to_owned(),
                state,
                is_stopping: false,
                is_stranded: false,
                note: String::new(),
                is_live: false,
                task: String::new(),
            }],
            state: ProgressState::InProgress,
            ..Progress::default()
        }
    }
}

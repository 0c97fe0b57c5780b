//! Displays progress: redrawn in place on a terminal, as a short log in a pipe, or as JSON lines.
//!
//! Progress is counted in slots. A slot is one replica of a service, such as `web.2`.

mod layout;
mod milestones;

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use indicatif::{ProgressBar, ProgressDrawTarget, ProgressStyle};
use serde_json::{Value, json};
use shoal_client::ssh::{PromptListener, PromptPhase};
use shoal_client::{clock, inspect};
use shoal_text::time::local_time;
use tokio::time::{Instant, timeout};

use self::layout::{Screen, lines};
use self::milestones::Milestones;
use crate::render::output::print_line;
use crate::wait::progress::{Progress, ProgressState, SlotStatus};

/// Maximum number of JSON lines remembered per service for deduplication.
const MAX_LINES: usize = 1_000;
/// Time without output after which the line mode prints a "still waiting" line. It doubles with each such line.
const FIRST_REMINDER: Duration = Duration::from_secs(15);
/// The longest time without output, which is below the limits of CI systems.
const MAX_SILENCE: Duration = Duration::from_secs(240);
/// Duration of a read after which the live display marks itself as out of date.
const SLOW_READ: Duration = Duration::from_secs(2);

/// How progress is displayed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ProgressMode {
    /// No progress output.
    Quiet,
    /// One line per advance or lasting wait, for pipes and logs.
    Lines,
    /// A bar per service and a row per changing task, redrawn in place.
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
    milestones: Milestones,
    /// The JSON lines already printed, by service or node id.
    printed: BTreeMap<String, PrintedLines>,
    last_line_at: Instant,
    remind_after: Duration,
    _prompts: Option<PromptListener>,
}

/// The JSON lines printed for a service since its slot count last changed. Used to suppress repeats, such as
/// identical failures.
#[derive(Debug, Default)]
struct PrintedLines {
    /// The slot count as displayed, such as `2/3 running`, and the step of a release.
    count: String,
    /// The slot summaries of each printed line.
    lines: BTreeSet<Vec<String>>,
}

impl PrintedLines {
    /// Returns true if the line for `progress` is new. A tick of a countdown or byte count does not make it new.
    fn record(&mut self, progress: &Progress) -> bool {
        let step = progress.release.as_ref().map(|release| release.state.to_string());
        let count = progress.count_text() + &step.unwrap_or_default();
        if count != self.count || self.lines.len() >= MAX_LINES {
            self.count = count;
            self.lines.clear();
        }
        self.lines
            .insert(progress.slot_summaries().map(without_counters).collect())
    }
}

/// Strips the countdown from the managers' crash loop message, and the bytes from an agent's pull message.
fn without_counters(mut summary: String) -> String {
    if let Some((pull, layers)) = summary.split_once(" MiB, ")
        && let Some((image, _bytes)) = pull.rsplit_once(' ')
        && image.contains(" pulling ")
    {
        return format!("{image} {layers}");
    }
    summary.truncate(summary.find(", next start in ").unwrap_or(summary.len()));
    summary
}

/// Takes the frame off the screen while a login to another manager may prompt.
fn hide_during_prompts(bar: ProgressBar) -> PromptListener {
    PromptListener::new(move |phase| match phase {
        PromptPhase::Start => {
            let frame = bar.message();
            bar.set_message("");
            bar.force_draw();
            bar.set_draw_target(ProgressDrawTarget::hidden());
            bar.set_message(frame);
        }
        PromptPhase::End => bar.set_draw_target(ProgressDrawTarget::stderr()),
    })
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
        let prompts = (mode == ProgressMode::Live).then(|| hide_during_prompts(bar.clone()));
        Self {
            mode,
            bar,
            milestones: Milestones::default(),
            printed: BTreeMap::new(),
            last_line_at: Instant::now(),
            remind_after: FIRST_REMINDER,
            _prompts: prompts,
        }
    }

    /// Updates the display with the current progress of all services.
    pub fn show(&mut self, services: &[Progress]) {
        match self.mode {
            ProgressMode::Quiet => {}
            ProgressMode::Live => self.draw(services, None),
            ProgressMode::Lines => self.show_lines(services),
            ProgressMode::Json => self.show_json(services),
        }
    }

    fn draw(&self, services: &[Progress], notice: Option<&str>) {
        self.bar
            .set_message(lines(services, notice, Screen::current()).join("\n"));
    }

    /// Awaits a read from the cluster. If it is slow, as in an election, the live display adds a notice to `services`.
    pub(super) async fn while_reading<T>(&self, services: &[Progress], read: impl Future<Output = T>) -> T {
        let mut read = Box::pin(read);
        if let Ok(result) = timeout(SLOW_READ, &mut read).await {
            return result;
        }
        if self.is_live() {
            self.draw(services, Some("waiting for the managers to respond"));
        }
        read.await
    }

    fn show_lines(&mut self, services: &[Progress]) {
        let now = Instant::now();
        for progress in services {
            for line in self.milestones.record(progress, now) {
                self.last_line_at = now;
                self.print(&line);
            }
        }
    }

    fn show_json(&mut self, services: &[Progress]) {
        for progress in services {
            let printed = self.printed.entry(progress.id.clone()).or_default();
            if printed.record(progress) {
                print_line(to_json(progress));
            }
        }
    }

    /// Prints one line for all unfinished services, if the line mode has been silent for long.
    pub fn print_still_waiting(&mut self, services: &[Progress]) {
        if let Some(line) = self.reminder(services, Instant::now()) {
            self.print(&line);
        }
    }

    fn reminder(&mut self, services: &[Progress], now: Instant) -> Option<String> {
        if self.mode != ProgressMode::Lines || now < self.last_line_at + self.remind_after {
            return None;
        }
        self.last_line_at = now;
        self.remind_after = MAX_SILENCE.min(self.remind_after * 2);
        let pending = services.iter().filter(|progress| progress.state.is_pending());
        // A blocked service only waits for another one.
        let first = pending
            .clone()
            .min_by_key(|progress| progress.state != ProgressState::InProgress)?;
        Some(match pending.count() {
            1 => format!("still waiting for {}", first.summary()),
            count => format!("still waiting for {count} services, such as {}", first.summary()),
        })
    }

    /// Prints a warning, even in quiet mode.
    pub fn warn(&self, warning: &str) {
        self.bar.suspend(|| anstream::eprintln!("warning: {warning}"));
    }

    /// Stops redrawing and leaves the last frame on the screen.
    pub fn finish(&self) {
        // The bar's own frame has no final newline, and would be redrawn below every later line.
        let frame = self.bar.message();
        self.bar.finish_and_clear();
        if !frame.is_empty() {
            anstream::eprintln!("{frame}");
        }
    }

    /// Prints a line above the live display. In other modes, the line is prefixed with the time.
    pub fn print(&self, line: &str) {
        let stamp = match self.mode {
            ProgressMode::Live => String::new(),
            _ => format!("{} ", local_time(clock::now(), "%H:%M:%S")),
        };
        self.bar.suspend(|| anstream::eprintln!("{stamp}{line}"));
    }

    pub(super) fn is_live(&self) -> bool {
        self.mode == ProgressMode::Live
    }

    /// Returns true if progress is shown as text.
    pub const fn is_text(&self) -> bool {
        matches!(self.mode, ProgressMode::Lines | ProgressMode::Live)
    }
}

/// Converts a progress snapshot to JSON.
fn to_json(progress: &Progress) -> Value {
    let slot = |slot: &SlotStatus| {
        json!({
            "Name": slot.slot, "TaskID": slot.task, "State": slot.state.to_string(), "Stopping": slot.is_stopping,
            "NodeDown": slot.is_stranded, "Message": slot.note,
        })
    };
    json!({
        "Type": "progress",
        "ID": progress.id,
        "Name": progress.title(),
        "Done": progress.done,
        "Total": progress.total,
        "Phase": progress.phase.as_str(),
        "MonitorMs": progress.monitor_ms,
        "Release": progress.release.as_ref().map(|release| inspect::release::status(&release.state, release.left_ms)),
        "Slots": progress.slots.iter().map(slot).collect::<Vec<_>>(),
    })
}

#[cfg(test)]
mod tests {
    use shoal_proto::object::task::TaskState;

    use super::{Duration, PrintedLines, ProgressDisplay, ProgressMode, to_json};
    use crate::wait::progress::{Progress, ProgressState, SlotStatus};

    #[test]
    fn ten_silent_minutes_of_fifty_services_print_five_lines() {
        let services = vec![snapshot(0, TaskState::Starting); 50];
        let mut display = ProgressDisplay::new(ProgressMode::Lines);
        let start = display.last_line_at;
        let lines = (0..600).filter_map(|s| display.reminder(&services, start + Duration::from_secs(s)));
        let expected = "still waiting for 50 services, such as web: 0/2 running; web.1 starting";
        assert_eq!(lines.collect::<Vec<_>>(), [expected; 5]);
    }

    #[test]
    fn pull_is_printed_once_per_layer_and_only_json_has_the_whole_digest() {
        let digest = "a".repeat(64);
        let pull = |mib: u64, layers: u64| {
            let mut progress = snapshot(0, TaskState::Preparing);
            progress.slots[0].note =
                format!("pulling web@sha256:{digest}: {mib}.0/9.0 MiB, {layers} of 2 layers");
            progress
        };
        let mut printed = PrintedLines::default();
        assert!(printed.record(&pull(1, 0)) && !printed.record(&pull(2, 0)) && printed.record(&pull(3, 1)));
        assert!(!pull(1, 0).summary().contains(&digest));
        assert!(to_json(&pull(1, 0)).to_string().contains(&digest));
    }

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
        assert_eq!(json["MonitorMs"], 1_000);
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
                is_delayed: false,
                task: String::new(),
            }],
            state: ProgressState::InProgress,
            ..Progress::default()
        }
    }
}

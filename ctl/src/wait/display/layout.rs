//! Lays out the live progress display. Shows all services in as much detail as fits the terminal.
//!
//! A slot is one replica of a service, such as `web.2`. It is unsettled until it reaches the desired state.

use shoal_proto::object::task::TaskState;

use crate::render::table::truncate;
use crate::wait::progress::{Progress, ProgressState, SlotStatus};

/// Maximum number of slot lines per service.
const MAX_SLOTS: usize = 20;
/// Fallback when the terminal size is unavailable.
const DEFAULT_SIZE: Screen = Screen {
    columns: 80,
    rows: 24,
};

/// Terminal size in characters.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Screen {
    pub(super) columns: usize,
    pub(super) rows: usize,
}

impl Screen {
    /// Returns the current size of the terminal on standard error. Not cached, because the window can be
    /// resized.
    pub(super) fn current() -> Self {
        console::Term::stderr()
            .size_checked()
            .map_or(DEFAULT_SIZE, |(rows, columns)| Self {
                columns: columns.into(),
                rows: rows.into(),
            })
    }
}

/// Level of detail, from most to least. The first level that fits is used.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum DetailLevel {
    /// One line per slot.
    Slots,
    /// One line per unsettled slot.
    Unsettled,
    /// One line per service.
    Services,
    /// One line per unconverged service, and a count of the converged ones.
    UnconvergedServices,
}

/// Returns the display lines. They fit the screen and leave one row free for the cursor.
pub(super) fn lines(services: &[Progress], screen: Screen) -> Vec<String> {
    // Also leave the last column free, because some terminals wrap a line that reaches it.
    let columns = screen.columns.saturating_sub(1).max(20);
    let rows = screen.rows.saturating_sub(1).max(3);
    let fit = |lines: Vec<String>| lines.iter().map(|line| truncate(line, columns)).collect();
    for detail in [DetailLevel::Slots, DetailLevel::Unsettled, DetailLevel::Services] {
        let lines = lines_at_level(services, detail);
        if lines.len() <= rows {
            return fit(lines);
        }
    }
    let mut lines = lines_at_level(services, DetailLevel::UnconvergedServices);
    if lines.len() > rows {
        let more = lines.len() - rows + 1;
        lines.truncate(rows - 1);
        lines.push(format!("… and {more} more"));
    }
    fit(lines)
}

fn lines_at_level(services: &[Progress], detail: DetailLevel) -> Vec<String> {
    let name_width = services
        .iter()
        .map(|progress| progress.title().chars().count())
        .max();
    let count_width = services
        .iter()
        .map(|progress| progress.count_text().chars().count())
        .max();
    let (name_width, count_width) = (name_width.unwrap_or(0), count_width.unwrap_or(0));
    let header = |progress: &Progress| {
        let countdown = progress
            .stage()
            .map_or_else(String::new, |text| format!("  {text}"));
        format!(
            "{:<name_width$}  {:<count_width$}{countdown}",
            progress.title(),
            progress.count_text()
        )
    };
    let mut out = Vec::new();
    match detail {
        DetailLevel::Slots | DetailLevel::Unsettled => {
            for progress in services {
                out.push(header(progress).trim_end().to_owned());
                let slots: Vec<&SlotStatus> = match detail {
                    DetailLevel::Slots => progress.slots.iter().collect(),
                    _ => progress.unsettled().collect(),
                };
                let shown = slots.iter().take(MAX_SLOTS);
                out.extend(shown.map(|slot| format!("  {}: {}", slot.slot, slot.describe())));
                if slots.len() > MAX_SLOTS {
                    out.push(format!("  … and {} more", slots.len() - MAX_SLOTS));
                }
            }
        }
        DetailLevel::Services => out.extend(
            services
                .iter()
                .map(|progress| with_slot_status(&header(progress), progress)),
        ),
        DetailLevel::UnconvergedServices => {
            let (mut unconverged, done): (Vec<&Progress>, Vec<&Progress>) = services
                .iter()
                .partition(|progress| progress.state != ProgressState::Converged);
            // List failing services first.
            unconverged.sort_by_key(|progress| !is_failing(progress));
            out.push(format!("{} of {} services are done", done.len(), services.len()));
            out.extend(
                unconverged
                    .iter()
                    .map(|progress| with_slot_status(&header(progress), progress)),
            );
        }
    }
    out
}

/// Appends the status of one unsettled slot to a service's line, preferring a failed slot.
fn with_slot_status(header: &str, progress: &Progress) -> String {
    let failed = progress.unsettled().find(|slot| has_failed(slot));
    match failed.or_else(|| progress.unsettled().next()) {
        None => header.trim_end().to_owned(),
        Some(slot) => format!("{header}  {}: {}", slot.slot, slot.describe()),
    }
}

fn is_failing(progress: &Progress) -> bool {
    let has_stopped = matches!(
        progress.state,
        ProgressState::Paused(_) | ProgressState::Failed(_)
    );
    has_stopped || progress.slots.iter().any(has_failed)
}

fn has_failed(slot: &SlotStatus) -> bool {
    matches!(slot.state, TaskState::Failed | TaskState::Rejected)
}

#[cfg(test)]
mod tests {
    use shoal_proto::object::task::TaskState;

    use super::{Screen, lines};
    use crate::wait::progress::{Progress, ProgressState, SlotStatus};

    /// Returns `svcNUMBER` with two slots in `state`. It has converged if they are running.
    fn service(number: usize, state: TaskState) -> Progress {
        let slot = |slot: u64| SlotStatus {
            slot: format!("svc{number}.{slot}"),
            state,
            is_stopping: false,
            is_stranded: false,
            note: if state == TaskState::Failed {
                "exit code 3".to_owned()
            } else {
                String::new()
            },
            is_live: false,
            task: String::new(),
        };
        let running = state == TaskState::Running;
        Progress {
            id: number.to_string(),
            name: format!("svc{number}"),
            done: if running { 2 } else { 0 },
            total: 2,
            slots: vec![slot(1), slot(2)],
            state: if running {
                ProgressState::Converged
            } else {
                ProgressState::InProgress
            },
            ..Progress::default()
        }
    }

    const fn screen(columns: usize, rows: usize) -> Screen {
        Screen { columns, rows }
    }

    #[test]
    fn shows_every_slot_when_it_fits() {
        let services = [service(1, TaskState::Running), service(10, TaskState::Starting)];
        assert_eq!(
            lines(&services, screen(80, 24)),
            [
                "svc1   2/2 running",
                "  svc1.1: running",
                "  svc1.2: running",
                "svc10  0/2 running",
                "  svc10.1: starting",
                "  svc10.2: starting",
            ]
        );
    }

    #[test]
    fn shows_the_monitor_countdown() {
        let mut monitored = service(1, TaskState::Running);
        monitored.monitor_ms = Some(3_200);
        assert_eq!(
            lines(&[monitored], screen(80, 3))[0],
            "svc1  2/2 running  monitoring for failures, 4 s left"
        );
    }

    #[test]
    fn shows_only_unsettled_slots_on_a_small_screen() {
        let services = [service(1, TaskState::Running), service(2, TaskState::Failed)];
        assert_eq!(
            lines(&services, screen(80, 5)),
            [
                "svc1  2/2 running",
                "svc2  0/2 running",
                "  svc2.1: failed: exit code 3",
                "  svc2.2: failed: exit code 3",
            ]
        );
    }

    #[test]
    fn shows_failing_services_first_when_truncated() {
        let mut services: Vec<Progress> = (1..=20).map(|n| service(n, TaskState::Starting)).collect();
        services[0] = service(1, TaskState::Running);
        services[18] = service(19, TaskState::Failed);
        // Five rows leave four lines: the count, two of the 19 unconverged services, and a line for the other
        // 17.
        let shown = lines(&services, screen(40, 5));
        assert_eq!(shown[0], "1 of 20 services are done");
        assert_eq!(shown[1], "svc19  0/2 running  svc19.1: failed: e…");
        assert_eq!(shown.len(), 4);
        assert_eq!(shown[3], "… and 17 more");
    }

    #[test]
    fn no_line_reaches_the_end_of_the_screen() {
        let services: Vec<Progress> = (1..=50).map(|n| service(n, TaskState::Failed)).collect();
        for columns in [25, 40, 200] {
            for rows in [4, 10, 60, 300] {
                let shown = lines(&services, screen(columns, rows));
                assert!(shown.len() < rows, "{} lines of {rows}", shown.len());
                assert!(shown.iter().all(|line| line.chars().count() < columns));
            }
        }
    }
}

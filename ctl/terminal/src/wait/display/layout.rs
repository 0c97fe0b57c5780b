//! Lays out the live progress display: a bar for each service, and a row for each changing task.
//!
//! ```text
//! shop_db   █████████████  1/1 running
//! shop_web  ████░░░░░░░░░  3/9 updated
//!   shop_web.4  h1  nginx:1.28 → 1.29  waiting for the health check
//! ```
//!
//! To fit a short terminal, it shows fewer tasks per service, then counts the converged services in one line, and
//! finally leaves each service a single line.

use shoal_text::escape;
use shoal_text::words::truncate;

use crate::wait::progress::{ChangingTask, Progress, ProgressState};

/// Maximum number of task rows per service.
const MAX_TASKS: usize = 10;
/// The width that a task's row keeps for its last column, at the expense of the version.
const STEP_WIDTH: usize = 28;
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

/// Returns the display lines, with `notice` last. They fit the screen and leave one row free for the cursor.
pub(super) fn lines(services: &[Progress], notice: Option<&str>, screen: Screen) -> Vec<String> {
    // Also leave the last column free, because some terminals wrap a line that reaches it.
    let columns = screen.columns.saturating_sub(1).max(1);
    let rows = screen
        .rows
        .saturating_sub(1 + usize::from(notice.is_some()))
        .max(1);
    let mut shown: Vec<&Progress> = services.iter().collect();
    let mut lines = Vec::new();
    if task_limit(&shown, rows).is_none() {
        shown.retain(|progress| progress.state != ProgressState::Converged);
        shown.sort_by_key(|progress| (!is_failing(progress), progress.state != ProgressState::InProgress));
        lines.push(format!(
            "{} of {} services are done",
            services.len() - shown.len(),
            services.len()
        ));
    }
    let limit = task_limit(&shown, rows - lines.len());
    let name_width = widest(services.iter().map(Progress::title)).min(columns * 2 / 5);
    for progress in shown {
        let name = cell(&progress.title(), name_width);
        let bar = bar(progress, (columns / 6).min(20));
        let first = progress.changing.first().filter(|_| limit.is_none());
        let note = stage(progress).or_else(|| first.map(|task| task.waits_for.clone()));
        lines.push(format!(
            "{name}  {bar}  {}  {}",
            progress.count_text(),
            note.unwrap_or_default()
        ));
        if let Some(limit) = limit {
            lines.extend(task_lines(&progress.changing, limit, columns));
        }
    }
    if lines.len() > rows {
        let more = lines.len() - rows + 1;
        lines.truncate(rows - 1);
        lines.push(format!("… and {more} more"));
    }
    lines.extend(notice.map(str::to_owned));
    lines
        .iter()
        .map(|line| truncate(line.trim_end(), columns))
        .collect()
}

/// Returns the highest number of task rows per service that fits, counting the line for the omitted ones.
fn task_limit(services: &[&Progress], rows: usize) -> Option<usize> {
    (1..=MAX_TASKS).rev().find(|limit| {
        let heights = services
            .iter()
            .map(|progress| 1 + progress.changing.len().min(limit + 1));
        heights.sum::<usize>() <= rows
    })
}

fn bar(progress: &Progress, width: usize) -> String {
    let filled = (progress.done.min(progress.total) * width as u64).checked_div(progress.total);
    let filled = filled.map_or(width, |filled| filled as usize);
    "█".repeat(filled) + &"░".repeat(width - filled)
}

/// Describes the wait or the failure of the service as a whole.
fn stage(progress: &Progress) -> Option<String> {
    let text = match &progress.state {
        ProgressState::Blocked(blocker) => blocker.as_str(),
        ProgressState::Paused(_) => "paused",
        ProgressState::Failed(_) => "failed",
        ProgressState::InProgress if let Some(wait) = progress.batch_wait => wait,
        _ => return progress.stage(),
    };
    Some(escape::line(text))
}

fn task_lines(tasks: &[ChangingTask], limit: usize, columns: usize) -> Vec<String> {
    let (shown, omitted) = tasks.split_at(limit.min(tasks.len()));
    let name_width = widest(shown.iter().map(|task| &task.name)).min(columns / 4);
    let node_width = widest(shown.iter().map(|task| &task.node)).min(columns / 5);
    let spare = columns.saturating_sub(name_width + node_width + STEP_WIDTH + 8);
    let version_width = widest(shown.iter().map(|task| &task.version)).min(spare.max(columns / 6));
    let line = |task: &ChangingTask| {
        let (name, node) = (cell(&task.name, name_width), cell(&task.node, node_width));
        format!(
            "  {name}  {node}  {}  {}",
            cell(&task.version, version_width),
            task.waits_for
        )
    };
    let more = (!omitted.is_empty()).then(|| format!("  … and {} more", omitted.len()));
    shown.iter().map(line).chain(more).collect()
}

fn widest(cells: impl Iterator<Item: AsRef<str>>) -> usize {
    cells.map(|cell| cell.as_ref().chars().count()).max().unwrap_or(0)
}

/// Pads or cuts text to `width`. Keeps the end, in which names and versions differ.
fn cell(text: &str, width: usize) -> String {
    match text.chars().count().saturating_sub(width) {
        0 => format!("{text:<width$}"),
        excess => std::iter::once('…')
            .chain(text.chars().skip(excess + 1))
            .collect(),
    }
}

fn is_failing(progress: &Progress) -> bool {
    let has_stopped = matches!(
        progress.state,
        ProgressState::Paused(_) | ProgressState::Failed(_)
    );
    has_stopped || progress.is_crashing || progress.changing.iter().any(|task| task.has_failed)
}

#[cfg(test)]
mod tests {
    use super::{Screen, lines};
    use crate::wait::progress::{ChangingTask, Progress, ProgressState};

    /// Returns `svcNUMBER` with one running task, and `changing` tasks that are starting.
    fn service(number: usize, changing: u64) -> Progress {
        let task = |slot| ChangingTask {
            name: format!("svc{number}.{slot}"),
            node: "h1".to_owned(),
            version: "web:1 → 2".to_owned(),
            waits_for: "starting".to_owned(),
            has_reason: false,
            has_failed: false,
        };
        Progress {
            name: format!("svc{number}"),
            done: 1,
            total: 1 + changing,
            changing: (1..=changing).map(task).collect(),
            state: ProgressState::converged_if(changing == 0),
            ..Progress::default()
        }
    }

    fn draw(services: &[Progress], columns: usize, rows: usize) -> Vec<String> {
        lines(services, None, Screen { columns, rows })
    }

    #[test]
    fn shows_bars_changing_tasks_and_stages() {
        let mut services = [service(1, 0), service(2, 0), service(10, 1)];
        services[0].monitor_ms = Some(3_200);
        services[1].state = ProgressState::Blocked("waiting for db".to_owned());
        assert_eq!(
            draw(&services, 66, 24),
            [
                "svc1   ██████████  1/1 running  monitoring for failures, 4 s left",
                "svc2   ██████████  1/1 running  waiting for db",
                "svc10  █████░░░░░  1/2 running",
                "  svc10.1  h1  web:1 → 2  starting",
            ]
        );
    }

    #[test]
    fn counts_the_tasks_that_do_not_fit() {
        assert_eq!(draw(&[service(1, 1_000)], 80, 6)[4], "  … and 997 more");
    }

    #[test]
    fn shows_failing_services_first_when_truncated() {
        let mut services: Vec<Progress> = (1..=20).map(|n| service(n, u64::from(n > 1))).collect();
        services[18].changing[0].has_failed = true;
        assert_eq!(
            draw(&services, 40, 4),
            [
                "1 of 20 services are done",
                "svc19  ███░░░  1/2 running  starting",
                "… and 18 more",
            ]
        );
    }

    #[test]
    fn no_line_reaches_the_end_of_the_screen() {
        let services: Vec<Progress> = (1..=50).map(|n| service(n, 1_000)).collect();
        for columns in [2, 25, 40, 200] {
            for rows in [3, 10, 60, 300] {
                let shown = lines(&services, Some("waiting"), Screen { columns, rows });
                assert!(shown.len() < rows, "{} lines of {rows}", shown.len());
                assert!(shown.iter().all(|line| line.chars().count() < columns));
            }
        }
    }
}

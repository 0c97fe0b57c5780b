//! Selects the progress lines for a pipe or a log: a service's count when it advances, and each wait that lasts.
//!
//! ```text
//! shop_web: 0/3 updated
//! shop_web.1: waiting for the health check
//! shop_web: 1/3 updated
//! ```
//!
//! No line is printed twice for a service, so a crash loop or a further slot with the same wait adds nothing. Failed
//! tasks are left to `report.rs`.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use shoal_text::escape;
use shoal_text::words::short_digests;
use tokio::time::Instant;

use crate::wait::progress::{Progress, ProgressState, without_numbers};

/// A shorter wait is an ordinary step of a start or a stop.
const MIN_WAIT: Duration = Duration::from_secs(3);
/// The number of parts into which a large service's count is divided. Each gets one line.
const COUNT_STEPS: u64 = 10;
/// Maximum number of waits printed per service.
const MAX_WAITS: usize = 20;

/// The lines printed so far, by service or node id.
#[derive(Debug, Default)]
pub(super) struct Milestones(BTreeMap<String, ServiceMilestones>);

#[derive(Debug, Default)]
struct ServiceMilestones {
    printed_counts: BTreeSet<String>,
    printed_waits: BTreeSet<String>,
    /// The start of each current wait.
    waiting_since: BTreeMap<String, Instant>,
}

impl Milestones {
    /// Returns the lines that this poll adds.
    pub(super) fn record(&mut self, progress: &Progress, now: Instant) -> Vec<String> {
        if progress.is_unchanged && !progress.state.is_pending() && !self.0.contains_key(&progress.id) {
            return Vec::new();
        }
        let service = self.0.entry(progress.id.clone()).or_default();
        let mut lines = Vec::from_iter(service.record_count(progress));
        lines.extend(service.record_waits(progress, now));
        lines.iter().map(|line| short_digests(line)).collect()
    }
}

impl ServiceMilestones {
    fn record_count(&mut self, progress: &Progress) -> Option<String> {
        let step = (progress.done * COUNT_STEPS).checked_div(progress.total);
        let release = progress.release.as_ref().map(|release| release.state.to_string());
        let key = format!("{:?} {step:?} {release:?}", progress.phase);
        if !self.printed_counts.insert(key) {
            return None;
        }
        let mut line = format!("{}: {}", progress.title(), progress.count_text());
        if let Some(stage) = progress.stage().filter(|stage| !is_announced(progress, stage)) {
            self.printed_waits.insert(without_numbers(cause_of(&stage)));
            line += &format!("; {stage}");
        }
        Some(line)
    }

    fn record_waits(&mut self, progress: &Progress, now: Instant) -> Vec<String> {
        let tasks = progress.changing.iter();
        let explained = tasks.filter(|task| task.has_reason && !task.has_failed);
        let own = service_wait(progress).map(|wait| (progress.title(), wait));
        let waits = own
            .into_iter()
            .chain(explained.map(|task| (task.name.clone(), task.waits_for.clone())));
        let earlier = std::mem::take(&mut self.waiting_since);
        let mut lines = Vec::new();
        for (subject, wait) in waits.filter(|(_, wait)| !is_announced(progress, wait)) {
            let key = without_numbers(cause_of(&wait));
            let since = earlier.get(&key).copied().unwrap_or(now);
            self.waiting_since.insert(key.clone(), since);
            if now >= since + MIN_WAIT
                && self.printed_waits.len() < MAX_WAITS
                && self.printed_waits.insert(key)
            {
                lines.push(format!("{subject}: {wait}"));
            }
        }
        lines
    }
}

/// Describes the wait of the service as a whole.
fn service_wait(progress: &Progress) -> Option<String> {
    match &progress.state {
        // The reason of a task or of the update is more precise.
        ProgressState::Blocked(blocker) if progress.changing.is_empty() && progress.update_wait.is_none() => {
            Some(escape::line(blocker))
        }
        ProgressState::InProgress if progress.stage().is_none() => progress.batch_wait.map(str::to_owned),
        _ => progress.stage(),
    }
}

/// Returns whether the managers' decision, which has its own line, includes this wait.
fn is_announced(progress: &Progress, wait: &str) -> bool {
    let decision = progress.decision.as_deref();
    decision.is_some_and(|decision| decision.contains(cause_of(wait)))
}

/// Strips a leading state, such as `pending: `.
fn cause_of(wait: &str) -> &str {
    wait.split_once(": ").map_or(wait, |(_, cause)| cause)
}

#[cfg(test)]
mod tests {
    use super::{Duration, Instant, Milestones};
    use crate::wait::progress::{ChangingTask, Phase, Progress, ProgressState};

    /// Returns an update of `web` in which the next slot is at `step`. A single word is a state without a reason.
    fn updating(done: u64, total: u64, step: &str) -> Progress {
        Progress {
            name: "web".to_owned(),
            done,
            total,
            phase: Phase::Updated,
            changing: vec![ChangingTask {
                name: format!("web.{}", done + 1),
                waits_for: step.to_owned(),
                has_reason: step.contains(' '),
                ..ChangingTask::default()
            }],
            ..Progress::default()
        }
    }

    /// Returns the lines for polls that are two seconds apart.
    fn log(polls: impl IntoIterator<Item = Progress>) -> Vec<String> {
        let (mut milestones, mut now, mut lines) = (Milestones::default(), Instant::now(), Vec::new());
        for progress in polls {
            lines.extend(milestones.record(&progress, now));
            now += Duration::from_secs(2);
        }
        lines
    }

    #[test]
    fn prints_counts_and_each_lasting_wait_once() {
        let steps = [
            ("assigned", 5),
            ("pulling 1.0/9.0 MiB", 2),
            ("pulling 7.5/9.0 MiB", 1),
            ("waiting for the health check", 5),
            ("draining the old task's connections", 2),
        ];
        let slot = |done| {
            let polls = steps.into_iter();
            polls.flat_map(move |(step, count)| vec![updating(done, 2, step); count])
        };
        assert_eq!(
            log((0..2).flat_map(slot)),
            [
                "web: 0/2 updated",
                "web.1: pulling 7.5/9.0 MiB",
                "web.1: waiting for the health check",
                "web: 1/2 updated",
            ]
        );
    }

    #[test]
    fn large_or_flapping_service_prints_few_counts() {
        assert_eq!(
            log((0..=200).map(|done| updating(done, 200, "starting"))).len(),
            11
        );
        assert_eq!(
            log((0..50).map(|poll| updating(poll % 2, 1, "starting"))).len(),
            2
        );
    }

    #[test]
    fn wait_that_a_decision_names_gets_no_line() {
        let mut held = updating(0, 1, "ready: db may still write");
        assert_eq!(log(vec![held.clone(); 3]).len(), 2);
        held.decision = Some("db may still write".to_owned());
        assert_eq!(log(vec![held; 3]), ["web: 0/1 updated"]);
    }

    #[test]
    fn unchanged_service_appears_only_if_it_is_awaited() {
        let unchanged = |done, state| Progress {
            name: "db".to_owned(),
            done,
            total: 1,
            state,
            is_unchanged: true,
            ..Progress::default()
        };
        let running = unchanged(1, ProgressState::Converged);
        assert!(log([running.clone()]).is_empty());
        assert_eq!(
            log([unchanged(0, ProgressState::InProgress), running]),
            ["db: 0/1 running", "db: 1/1 running"]
        );
    }
}

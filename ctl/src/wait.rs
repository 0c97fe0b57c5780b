//! Waits for services to converge or be removed and for nodes to drain, and displays their progress.
//!
//! The caller assigns a `Goal` to each service or node id. Each iteration of the wait loop then:
//!
//! 1. Fetches the services and tasks, and computes a `Progress` for each goal.
//! 2. Updates the display and checks whether the wait is over.
//! 3. Prints the first failure of each service, with the end of the task's log.
//! 4. Waits for the next change in the cluster.
//!
//! The timeout measures time without progress, not total time, and only a state that has not been seen before
//! counts as progress. A separate crash timeout ends the wait when only crash loops remain.
//!
//! Ctrl-C and timeouts end only the wait. The operation continues in the cluster.

mod args;
mod look;
mod report;

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

pub use args::WaitArgs;
pub use report::CrashLoop;
use tokio::time::Instant;

use crate::client::{Changes, Cluster};
use crate::exit::{Ends, Exit};
use crate::novelty::Novelty;
use crate::progress::{Failure, Progress, Verdict};
use crate::render::output::Format;
use crate::render::progress::{Display, Loudness};

/// Time without progress after which a "still waiting" line is printed.
const TELL_AFTER: Duration = Duration::from_secs(10);
/// The condition to wait for.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Goal {
    /// The service runs the requested spec. A rollback counts as a failure.
    Converged,
    /// Like `Converged`, but a rollback counts as success, because it was requested or happened earlier.
    Settled,
    /// Like `Settled`, for a service in which the request changed no tasks. Its existing problems are ignored
    /// once the managers report the request as complete.
    Found,
    /// No task of the service is still due to move to another node. The service's health is ignored.
    Moved,
    /// The service is removed and all of its containers have stopped.
    Removed,
    /// The node with this id has no tasks left.
    Drained,
}

/// Waits until all services in `ids` reach the same goal.
///
/// # Errors
/// Same as [`all`].
pub async fn services(
    cluster: &mut Cluster,
    ids: Vec<String>,
    goal: Goal,
    args: WaitArgs,
) -> anyhow::Result<Exit> {
    all(cluster, each(ids, goal), args).await
}

/// Assigns the same goal to each id.
pub fn each(ids: Vec<String>, goal: Goal) -> BTreeMap<String, Goal> {
    ids.into_iter().map(|id| (id, goal)).collect()
}

/// Waits until every id reaches its goal, then prints the final status.
///
/// # Errors
/// If a goal is not reached, or no manager responds for longer than an election takes.
pub async fn all(
    cluster: &mut Cluster,
    goals: BTreeMap<String, Goal>,
    args: WaitArgs,
) -> anyhow::Result<Exit> {
    let word = done_word(&goals);
    let exit = until_carried_out(cluster, goals, args, async |_| false).await?;
    args.print_done(word);
    Ok(exit)
}

/// Returns the status to print once these goals are reached, or `None` if there are no goals.
#[must_use]
pub fn done_word(goals: &BTreeMap<String, Goal>) -> Option<&'static str> {
    let all = |meant: Goal| goals.values().all(|goal| *goal == meant);
    match () {
        () if goals.is_empty() => None,
        () if all(Goal::Removed) => Some("removed"),
        () if all(Goal::Drained) => Some("drained"),
        () => Some("converged"),
    }
}

/// Like [`all`], but does not print the final status. `is_carried_out` queries the managers for whether the
/// request is complete, which [`Goal::Found`] depends on.
///
/// # Errors
/// Same as [`all`].
pub async fn until_carried_out<F>(
    cluster: &mut Cluster,
    goals: BTreeMap<String, Goal>,
    args: WaitArgs,
    is_carried_out: F,
) -> anyhow::Result<Exit>
where
    F: AsyncFn(&mut Cluster) -> bool,
{
    if cluster.is_paused() && !goals.is_empty() {
        let message = "the change is saved, but scheduling is paused after a restore; it takes effect after `shoal cluster resume`";
        if !args.detach {
            return Err(Ends::with(Exit::TimedOut, message));
        }
        anstream::eprintln!("warning: {message}");
    }
    if args.detach || goals.is_empty() {
        return Ok(Exit::Done);
    }
    let loudness = match args.format {
        _ if args.quiet => Loudness::Quiet,
        Format::Json => Loudness::Data,
        Format::Table => Loudness::of_terminal(),
    };
    let drains = goals.values().any(|goal| *goal == Goal::Drained);
    // Watch all services, because those affected by a drain are not known in advance.
    let watched = if drains {
        Vec::new()
    } else {
        goals.keys().cloned().collect()
    };
    let mut changes = Changes::of(watched);
    let mut waiting = Waiting::new(
        goals,
        loudness,
        Duration::from_millis(args.timeout_ms()),
        args.crash_timeout(),
    );
    if args.quiet {
        cluster.be_quiet();
    }
    let interrupted = tokio::signal::ctrl_c();
    tokio::pin!(interrupted);
    loop {
        let step = async {
            let mut found = look::look(cluster, &waiting.goals).await?;
            if found.iter().any(|progress| waiting.was_ill(progress)) && is_carried_out(cluster).await {
                waiting.excuse(&mut found);
            }
            if let Some(end) = waiting.step(found) {
                return anyhow::Ok(Some(end));
            }
            report::news(cluster, &mut waiting).await;
            changes.next(cluster).await;
            Ok(None)
        };
        let ended = tokio::select! {
            ended = step => ended?,
            _ = &mut interrupted => Some(End::Interrupted),
        };
        if let Some(end) = ended {
            return report::finish(cluster, &mut waiting, end).await;
        }
    }
}

/// The outcome of a wait.
#[derive(Debug, Clone, PartialEq, Eq)]
enum End {
    Done,
    RolledBack(String),
    Failed(String),
    /// Tasks kept crashing for the whole crash timeout.
    Crashing(String),
    /// Another client removed the service or node.
    Gone(String),
    NoProgress,
    Interrupted,
}

/// State of one wait, carried from poll to poll.
struct Waiting {
    display: Display,
    goals: BTreeMap<String, Goal>,
    last: Vec<Progress>,
    novelty: Novelty,
    progressed: Instant,
    give_up_after: Duration,
    told: bool,
    /// When each service was first seen in its monitor period.
    watched: BTreeMap<String, Instant>,
    /// Unhealthy services that are no longer waited for.
    excused: BTreeSet<String>,
    /// The nodes that were reported as down.
    down_nodes: BTreeSet<String>,
    crash_timeout: Duration,
    /// Start of the period in which only crashing services and their dependents have remained.
    crashing_since: Option<Instant>,
    /// The services for which a failure has been printed.
    failures: BTreeSet<String>,
    /// The rollback and pause messages that have been printed.
    decisions: BTreeSet<String>,
}

impl Waiting {
    fn new(
        goals: BTreeMap<String, Goal>,
        loudness: Loudness,
        give_up_after: Duration,
        crash_timeout: Duration,
    ) -> Self {
        Self {
            display: Display::new(loudness),
            goals,
            last: Vec::new(),
            novelty: Novelty::default(),
            progressed: Instant::now(),
            give_up_after,
            told: false,
            watched: BTreeMap::new(),
            excused: BTreeSet::new(),
            down_nodes: BTreeSet::new(),
            crash_timeout,
            crashing_since: None,
            failures: BTreeSet::new(),
            decisions: BTreeSet::new(),
        }
    }

    /// Returns true if the service is unhealthy but the request did not change its tasks.
    fn was_ill(&self, progress: &Progress) -> bool {
        let is_well = matches!(progress.verdict, Verdict::Converged | Verdict::RolledBack(_));
        !is_well && self.goals.get(&progress.id) == Some(&Goal::Found)
    }

    /// Treats services with pre-existing problems as converged, and warns once about each.
    fn excuse(&mut self, found: &mut [Progress]) {
        for progress in found {
            if !self.was_ill(progress) {
                continue;
            }
            if self.excused.insert(progress.id.clone()) {
                let summary = progress.summary();
                self.display.warn(&format!(
                    "not waited for, as nothing new was asked of it: {summary}"
                ));
            }
            progress.verdict = Verdict::Converged;
        }
    }

    fn step(&mut self, mut found: Vec<Progress>) -> Option<End> {
        if let Some(gone) = self.gone(&found) {
            return Some(End::Gone(gone));
        }
        self.count_forgotten(&mut found);
        self.count_down(&mut found);
        self.warn_of_down_nodes(&found);
        if found != self.last {
            self.last = found;
            if self.novelty.is_new(&self.last) {
                self.progressed = Instant::now();
                self.told = false;
            }
            self.display.show(&self.last);
        }
        let end = self.end().or_else(|| self.crash_loop());
        if end.is_none() && self.progressed.elapsed() > TELL_AFTER && !self.told {
            self.told = true;
            self.display.tell_waiting(&self.last);
        }
        end
    }

    fn warn_of_down_nodes(&mut self, found: &[Progress]) {
        for node in found.iter().flat_map(|progress| &progress.down_nodes) {
            if self.down_nodes.insert(node.clone()) {
                self.display.warn(&format!(
                    "node {node} is down; its tasks do not count as running, and are stopped or updated when it returns"
                ));
            }
        }
    }

    /// Replaces each monitor period with its remaining time. Uses the local clock, because the cluster's
    /// clock may differ.
    fn count_down(&mut self, found: &mut [Progress]) {
        for progress in found {
            let Some(whole_ms) = progress.watched_ms else {
                self.watched.remove(&progress.id);
                continue;
            };
            let since = self
                .watched
                .entry(progress.id.clone())
                .or_insert_with(Instant::now);
            let passed_ms = u64::try_from(since.elapsed().as_millis()).unwrap_or(u64::MAX);
            // Round up to whole seconds, so that not every poll counts as a change.
            let left_ms = whole_ms.saturating_sub(passed_ms).div_ceil(1_000) * 1_000;
            progress.watched_ms = (left_ms > 0).then_some(left_ms);
        }
    }

    /// Counts tasks that have disappeared from the listing as done. A removed service's tasks are pruned soon
    /// after they stop, and a drain lists only the tasks still on the node.
    fn count_forgotten(&self, found: &mut [Progress]) {
        let removed = |id: &str| matches!(self.goals.get(id), Some(Goal::Removed | Goal::Drained));
        for progress in found.iter_mut().filter(|progress| removed(&progress.id)) {
            let last = self.last.iter().find(|last| last.id == progress.id);
            let forgotten = last.map_or(0, |last| last.total.saturating_sub(progress.total));
            progress.total += forgotten;
            progress.done += forgotten;
        }
    }

    /// Returns a service or node that has disappeared although its goal is not removal. Uses its name if an
    /// earlier poll saw it, and its id otherwise.
    fn gone(&self, found: &[Progress]) -> Option<String> {
        let meant = self.goals.iter().filter(|(_, goal)| **goal != Goal::Removed);
        let gone = meant
            .map(|(id, _)| id)
            .find(|id| !found.iter().any(|progress| progress.id == **id))?;
        let named = self.last.iter().find(|progress| progress.id == *gone);
        Some(named.map_or_else(|| gone.clone(), Progress::what))
    }

    fn end(&self) -> Option<End> {
        let too_long = || (self.progressed.elapsed() >= self.give_up_after).then_some(End::NoProgress);
        if self.last.iter().any(|p| p.verdict == Verdict::Going) {
            return too_long();
        }
        let (mut failed, mut rolled_back, mut waits) = (Vec::new(), Vec::new(), Vec::new());
        for progress in &self.last {
            let name = &progress.service;
            match &progress.verdict {
                Verdict::Paused(why) => failed.push(format!("{name} is paused: {why}")),
                Verdict::GivenUp(why) => failed.push(format!("{name}: {why}")),
                Verdict::RolledBack(why) if self.goals.get(&progress.id) == Some(&Goal::Converged) => {
                    rolled_back.push(format!("{name} was rolled back: {why}"));
                }
                Verdict::Waits(what) => waits.push(format!("{name} {what}")),
                Verdict::RolledBack(_) | Verdict::Converged | Verdict::Going => {}
            }
        }
        match (failed.is_empty(), rolled_back.is_empty(), waits.is_empty()) {
            (true, true, true) => Some(End::Done),
            (true, true, false) => too_long(),
            (true, false, true) => Some(End::RolledBack(rolled_back.join("; "))),
            // Services that depend on a failed service stay blocked until an operator intervenes, so report
            // them too.
            _ => {
                failed.append(&mut rolled_back);
                failed.append(&mut waits);
                Some(End::Failed(failed.join("; ")))
            }
        }
    }

    /// Ends the wait once only crash loops have remained for the crash timeout. The delay allows for programs
    /// that crash until their database is up.
    fn crash_loop(&mut self) -> Option<End> {
        let going: Vec<&Progress> = self
            .last
            .iter()
            .filter(|progress| progress.verdict == Verdict::Going)
            .collect();
        if going.is_empty() || !going.iter().all(|progress| progress.is_crashing) {
            self.crashing_since = None;
            return None;
        }
        let describe = |progress: &&Progress| {
            progress
                .failed
                .as_ref()
                .map_or_else(|| progress.summary(), |failure| failure.message.clone())
        };
        let has_lasted = self.crashing_since.get_or_insert_with(Instant::now).elapsed() >= self.crash_timeout;
        has_lasted.then(|| End::Crashing(going.iter().map(describe).collect::<Vec<_>>().join("; ")))
    }

    /// Returns the failed services, each with its most recent failed task. That task may already have been
    /// replaced.
    fn blamed(&self) -> impl Iterator<Item = (&Progress, &Failure)> {
        let has_failed = |p: &&Progress| match p.verdict {
            Verdict::Paused(_) | Verdict::GivenUp(_) | Verdict::RolledBack(_) => true,
            Verdict::Going => p.is_crashing,
            Verdict::Converged | Verdict::Waits(_) => false,
        };
        self.last
            .iter()
            .filter(has_failed)
            .filter_map(|p| Some((p, p.failed.as_ref()?)))
    }

    /// Returns the command that lists the tasks of the first unfinished service or node.
    fn unfinished(&self) -> Option<String> {
        let going = self.last.iter().find(|p| p.verdict.is_open());
        going.or(self.last.first()).map(Progress::command)
    }
}

#[cfg(test)]
#[path = "wait_test.rs"]
mod tests;

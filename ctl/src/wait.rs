//! Waiting for services until they are what was asked for, and for nodes until they are drained, and telling how it goes.
//!
//! Ctrl-C ends the waiting, never the operation.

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

/// After so long it is told what is waited for.
const TELL_AFTER: Duration = Duration::from_secs(10);
/// What is waited for.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Goal {
    /// The service runs what was asked for; a rollback on the way is a failure.
    Converged,
    /// The same, where a rollback is what was asked for, or happened before.
    Settled,
    /// The same, of a service in which the order changed nothing that runs: what ails it counts no more once the managers
    /// say that the order is carried out.
    Found,
    /// No task of the service is still to move elsewhere, however the service is otherwise.
    Moved,
    /// The service is gone, and no container of it is left.
    Removed,
    /// No task is left on the node that has this id.
    Drained,
}

/// Waits for services with one goal, by id.
///
/// # Errors
/// As [`all`].
pub async fn services(
    cluster: &mut Cluster,
    ids: Vec<String>,
    goal: Goal,
    args: WaitArgs,
) -> anyhow::Result<Exit> {
    all(cluster, each(ids, goal), args).await
}

/// The same goal for all.
pub fn each(ids: Vec<String>, goal: Goal) -> BTreeMap<String, Goal> {
    ids.into_iter().map(|id| (id, goal)).collect()
}

/// Waits for services, all at once and each with its goal, by id.
///
/// # Errors
/// How it ended, if not as wanted; or when no manager answers for longer than an election takes.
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

/// The word for having reached these goals. `None` if there are none.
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

/// As [`all`], without the last word. `is_carried_out` asks the managers whether the order is, for the sake of [`Goal::Found`].
///
/// # Errors
/// As [`all`].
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
    // Which services a drain concerns is not known before it is over.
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

/// How the waiting ended.
#[derive(Debug, Clone, PartialEq, Eq)]
enum End {
    Done,
    RolledBack(String),
    Failed(String),
    /// Tasks kept crashing for the whole crash timeout.
    Crashing(String),
    /// Somebody else removed what was waited for.
    Gone(String),
    NoProgress,
    Interrupted,
}

struct Waiting {
    display: Display,
    goals: BTreeMap<String, Goal>,
    last: Vec<Progress>,
    novelty: Novelty,
    progressed: Instant,
    give_up_after: Duration,
    told: bool,
    /// Services whose update only watches its tasks, since when that was seen.
    watched: BTreeMap<String, Instant>,
    /// Services that are not waited for any longer, although something ails them.
    excused: BTreeSet<String>,
    /// The nodes that were reported as down.
    down_nodes: BTreeSet<String>,
    crash_timeout: Duration,
    /// Since when crashing services, and those that depend on them, are all that is left.
    crashing_since: Option<Instant>,
    /// The services whose first failure was reported.
    failures: BTreeSet<String>,
    /// The decisions that were reported.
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

    /// Whether something ails a service that the order found like that.
    fn was_ill(&self, progress: &Progress) -> bool {
        let is_well = matches!(progress.verdict, Verdict::Converged | Verdict::RolledBack(_));
        !is_well && self.goals.get(&progress.id) == Some(&Goal::Found)
    }

    /// Waits no longer for services that the order found ill, and says so.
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

    /// What is left of the time for which updates watch their tasks, by the clock here: that of the cluster may differ.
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
            // In whole seconds, so that not every look is news.
            let left_ms = whole_ms.saturating_sub(passed_ms).div_ceil(1_000) * 1_000;
            progress.watched_ms = (left_ms > 0).then_some(left_ms);
        }
    }

    /// Tasks of a removed service are forgotten soon after their end, and those of a drained node are not looked for
    /// elsewhere; they count as done all the same.
    fn count_forgotten(&self, found: &mut [Progress]) {
        let removed = |id: &str| matches!(self.goals.get(id), Some(Goal::Removed | Goal::Drained));
        for progress in found.iter_mut().filter(|progress| removed(&progress.id)) {
            let last = self.last.iter().find(|last| last.id == progress.id);
            let forgotten = last.map_or(0, |last| last.total.saturating_sub(progress.total));
            progress.total += forgotten;
            progress.done += forgotten;
        }
    }

    /// A service that is to run, or a node that drains, and that is not there any more; by its name if that was heard.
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
            // What waits for something that failed does so until somebody sees to it.
            _ => {
                failed.append(&mut rolled_back);
                failed.append(&mut waits);
                Some(End::Failed(failed.join("; ")))
            }
        }
    }

    /// Ends the wait once only crash loops have been left for the crash timeout. Many programs crash until their database is up.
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

    /// The services that failed, each with the task that did so last. Its slot may have another task by now.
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

    /// The command that shows the first that is not done.
    fn unfinished(&self) -> Option<String> {
        let going = self.last.iter().find(|p| p.verdict.is_open());
        going.or(self.last.first()).map(Progress::command)
    }
}

#[cfg(test)]
#[path = "wait_test.rs"]
mod tests;

//! Waits for services to converge or be removed and for nodes to drain, and displays their progress.
//!
//! The caller assigns a `Goal` to each service or node id. Each iteration of the wait loop then:
//!
//! 1. Fetches the services and tasks, and computes a `Progress` for each goal.
//! 2. Prints each failure with a new cause, with the end of the task's log.
//! 3. Updates the display and checks whether the wait is over.
//! 4. Waits for the next change in the cluster.
//!
//! The timeout measures time without progress, not total time, and only a state that has not been seen before
//! counts as progress. A separate crash timeout ends the wait when only crash loops and other problems remain.
//!
//! Ctrl-C and timeouts end only the wait. The operation continues in the cluster.
//!
//! Two terms come from updates. The monitor period is the time in which new tasks are watched for failures. A
//! release is a canary or blue-green update, which may pause for a set time or until an operator promotes it.

mod args;
pub mod display;
mod leader;
mod poll;
pub mod progress;
mod report;
mod stall;
mod summary;

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

pub use args::WaitArgs;
pub use report::LastingFault;
pub use report::without_advice;
use shoal_client::api::{ChangeWatcher, ClusterClient};
use shoal_client::exit::{self, Exit, ExitError};
pub use summary::WaitSummary;
use tokio::time::Instant;

use self::leader::LeaderTracker;
use self::progress::{Progress, ProgressState, ReleaseStatus, TaskFailure};
use self::stall::StallDetector;
use crate::render::output::Format;
use crate::wait::display::{ProgressDisplay, ProgressMode};

/// The final status of a deploy or update that succeeded.
pub const CONVERGED: &str = "converged";
const STOPPED: &str = "stopped";

/// The condition to wait for.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Goal {
    /// The service runs the requested spec. A rollback counts as a failure.
    Converged,
    /// Like `Converged`, but a rollback counts as success, because it was requested or happened earlier.
    Settled,
    /// Like `Settled`, for a service in which the request changed no tasks. Any problem of it fails the wait after
    /// the crash timeout, because nothing in the request is likely to end that problem later.
    Unchanged,
    /// Like `Settled`, for a command that only moves a service or its data. Its tasks must run, but it may be degraded.
    Running,
    /// No task of the service is still due to move to another node. The service's health is ignored.
    Moved,
    /// The service is stopped, and so are all of its containers.
    Stopped,
    /// The service is removed and all of its containers have stopped.
    Removed,
    /// The node with this id has no tasks left.
    Drained,
}

/// Waits until all services in `ids` reach the same goal.
///
/// Fails like [`all`].
pub async fn services(
    cluster: &mut ClusterClient,
    ids: Vec<String>,
    goal: Goal,
    args: WaitArgs,
) -> anyhow::Result<Exit> {
    all(cluster, same_goal(ids, goal), args).await
}

/// Waits until the services have undone an aborted update or release, then prints that outcome.
///
/// Fails like [`all`].
pub async fn aborted(cluster: &mut ClusterClient, ids: Vec<String>, args: WaitArgs) -> anyhow::Result<Exit> {
    let mut summary = WaitSummary::start(args);
    let result = follow(cluster, same_goal(ids, Goal::Settled), &mut summary, async |_| {
        false
    })
    .await;
    summary.finish(Some("aborted: the previous version has all traffic"), result)
}

/// Assigns the same goal to each id.
pub fn same_goal(ids: Vec<String>, goal: Goal) -> BTreeMap<String, Goal> {
    ids.into_iter().map(|id| (id, goal)).collect()
}

/// Waits until every id reaches its goal, then prints the final status.
///
/// Fails if a goal is not reached, or no manager responds for longer than an election takes.
pub async fn all(
    cluster: &mut ClusterClient,
    goals: BTreeMap<String, Goal>,
    args: WaitArgs,
) -> anyhow::Result<Exit> {
    let label = success_label(&goals);
    let mut summary = WaitSummary::start(args);
    let result = follow(cluster, goals, &mut summary, async |_| false).await;
    if matches!(label, Some(CONVERGED | STOPPED)) {
        return summary.finish(label, result);
    }
    let exit = result?;
    args.print_done(label.filter(|_| exit == Exit::Success));
    Ok(exit)
}

/// Returns the status to print once these goals are reached, or `None` if there are no goals.
pub fn success_label(goals: &BTreeMap<String, Goal>) -> Option<&'static str> {
    let all = |expected: Goal| goals.values().all(|goal| *goal == expected);
    if goals.is_empty() {
        None
    } else if all(Goal::Removed) {
        Some("removed")
    } else if all(Goal::Stopped) {
        Some(STOPPED)
    } else if all(Goal::Drained) {
        Some("drained")
    } else {
        Some(CONVERGED)
    }
}

/// Like [`all`], but does not print the final status. `is_complete` queries the managers for whether the
/// outcome is decided, whatever becomes of the services with [`Goal::Unchanged`].
///
/// Fails like [`all`].
pub async fn until_complete<F>(
    cluster: &mut ClusterClient,
    goals: BTreeMap<String, Goal>,
    args: WaitArgs,
    is_complete: F,
) -> anyhow::Result<Exit>
where
    F: AsyncFn(&mut ClusterClient) -> bool,
{
    follow(cluster, goals, &mut WaitSummary::start(args), is_complete).await
}

/// Like [`until_complete`], and records the replaced tasks and the printed failures in `summary`.
pub async fn follow(
    cluster: &mut ClusterClient,
    goals: BTreeMap<String, Goal>,
    summary: &mut WaitSummary,
    is_complete: impl AsyncFn(&mut ClusterClient) -> bool,
) -> anyhow::Result<Exit> {
    let args = summary.args;
    if cluster.is_paused() && !goals.is_empty() {
        let message = "the change is saved, but scheduling is paused after a restore; it takes effect after `shoal cluster resume`";
        if !args.detach {
            return Err(ExitError::with(Exit::TimedOut, message));
        }
        anstream::eprintln!("warning: {message}");
    }
    if args.detach || goals.is_empty() {
        return Ok(Exit::Success);
    }
    let mode = match args.format {
        _ if args.quiet => ProgressMode::Quiet,
        Format::Json => ProgressMode::Json,
        Format::Table => ProgressMode::detect(),
    };
    let has_drain = goals.values().any(|goal| *goal == Goal::Drained);
    // An empty list watches all services. Those affected by a drain are not known in advance.
    let watched_ids = if has_drain {
        Vec::new()
    } else {
        goals.keys().cloned().collect()
    };
    let mut changes = ChangeWatcher::new(watched_ids);
    let mut waiting = WaitState::new(
        goals,
        mode,
        Duration::from_millis(args.timeout_ms()),
        args.crash_timeout(),
    );
    // The client's notice of a slow call would break the live display, which shows its own.
    if args.quiet || waiting.display.is_live() {
        cluster.set_quiet();
    }
    let interrupted = tokio::signal::ctrl_c();
    tokio::pin!(interrupted);
    loop {
        let step = async {
            let mut snapshots = waiting.poll(cluster).await?;
            summary.record(&snapshots);
            if snapshots
                .iter()
                .any(|progress| waiting.has_preexisting_problem(progress))
                && is_complete(cluster).await
            {
                waiting.skip_unhealthy(&mut snapshots);
            }
            report::print_new_failures(cluster, &waiting.display, &mut summary.reported, &snapshots).await;
            if let Some(outcome) = waiting.step(snapshots) {
                return anyhow::Ok(Some(outcome));
            }
            changes.next(cluster).await;
            Ok(None)
        };
        let outcome = tokio::select! {
            result = step => result.or_else(disconnected)?,
            _ = &mut interrupted => Some(WaitOutcome::Interrupted),
        };
        if let Some(outcome) = outcome {
            return report::finish(cluster, &waiting, outcome, summary).await;
        }
    }
}

/// Turns the loss of the managers into an outcome. Returns other errors unchanged.
fn disconnected(error: anyhow::Error) -> anyhow::Result<Option<WaitOutcome>> {
    match exit::from_error(&error) {
        Exit::NoManager => Ok(Some(WaitOutcome::Disconnected(format!("{error:#}")))),
        _ => Err(error),
    }
}

/// Adds `shoal stack wait` to an error that ended only the wait, and not the change to the stack.
pub fn suggest_stack_wait(error: anyhow::Error, stack: &str) -> anyhow::Error {
    match exit::from_error(&error) {
        exit @ (Exit::Interrupted | Exit::TimedOut | Exit::NoManager) => ExitError::with(
            exit,
            format!("{error:#}; to wait for the result, run `shoal stack wait {stack}`"),
        ),
        _ => error,
    }
}

#[derive(Debug, Clone, PartialEq, Eq)]
enum WaitOutcome {
    /// Every goal was reached.
    Done,
    /// Releases wait at a manual pause, and nothing has failed. Holds the instructions for the operator.
    AwaitingPromotion(BTreeSet<String>),
    /// An update was rolled back, and nothing else failed.
    RolledBack(String),
    /// A service failed or is paused, or others are blocked after a rollback.
    Failed(String),
    /// Tasks kept crashing for the whole crash timeout.
    Crashing(String),
    /// Tasks kept failing before their process existed, for the whole crash timeout.
    CannotStart(String),
    /// Services were degraded or down for the whole crash timeout, with no change in progress.
    Impaired(String),
    /// Another client removed the service or node.
    Deleted(String),
    /// There was no progress for the whole timeout.
    TimedOut,
    /// No manager responds, or the managers have no quorum. Holds the cause.
    Disconnected(String),
    /// The user pressed Ctrl-C.
    Interrupted,
}

/// State of one wait, carried from poll to poll.
struct WaitState {
    display: ProgressDisplay,
    goals: BTreeMap<String, Goal>,
    /// The snapshots from the latest poll.
    snapshots: Vec<Progress>,
    stall_detector: StallDetector,
    last_progress_at: Instant,
    timeout: Duration,
    leader: LeaderTracker,
    /// Unhealthy services that are no longer waited for.
    skipped: BTreeSet<String>,
    /// The nodes that were reported as down.
    down_nodes: BTreeSet<String>,
    crash_timeout: Duration,
    /// Start of the period in which only crashing services and their dependents have remained.
    crashing_since: Option<Instant>,
}

impl WaitState {
    fn new(
        goals: BTreeMap<String, Goal>,
        mode: ProgressMode,
        timeout: Duration,
        crash_timeout: Duration,
    ) -> Self {
        Self {
            display: ProgressDisplay::new(mode),
            goals,
            snapshots: Vec::new(),
            stall_detector: StallDetector::default(),
            last_progress_at: Instant::now(),
            timeout,
            leader: LeaderTracker::default(),
            skipped: BTreeSet::new(),
            down_nodes: BTreeSet::new(),
            crash_timeout,
            crashing_since: None,
        }
    }

    /// Fetches the progress towards each goal, and prints a change of leader.
    async fn poll(&mut self, cluster: &mut ClusterClient) -> anyhow::Result<Vec<Progress>> {
        let read = async {
            cluster.learn_manager_names().await?;
            let snapshots = poll::poll(cluster, &self.goals).await?;
            // A wait that ends with its first poll has no change of leader to report.
            let is_done_at_once = self.snapshots.is_empty()
                && snapshots
                    .iter()
                    .all(|progress| progress.state == ProgressState::Converged);
            if self.display.is_text()
                && !is_done_at_once
                && let Some(change) = self.leader.check(cluster).await?
            {
                self.display.print(&change);
            }
            anyhow::Ok(snapshots)
        };
        self.display.while_reading(&self.snapshots, read).await
    }

    /// Returns true if the service is unhealthy but the request did not change its tasks.
    fn has_preexisting_problem(&self, progress: &Progress) -> bool {
        let is_healthy = matches!(
            progress.state,
            ProgressState::Converged | ProgressState::RolledBack(_)
        );
        !is_healthy && self.goals.get(&progress.id) == Some(&Goal::Unchanged)
    }

    /// Treats services with pre-existing problems as converged, and warns once about each.
    fn skip_unhealthy(&mut self, snapshots: &mut [Progress]) {
        for progress in snapshots {
            if !self.has_preexisting_problem(progress) {
                continue;
            }
            if self.skipped.insert(progress.id.clone()) {
                let summary = progress.summary();
                self.display
                    .warn(&format!("not waiting for unchanged service {summary}"));
            }
            progress.state = ProgressState::Converged;
        }
    }

    /// Processes the snapshots of one poll and updates the display. Returns the outcome if the wait is over.
    fn step(&mut self, mut snapshots: Vec<Progress>) -> Option<WaitOutcome> {
        if let Some(deleted) = self.find_deleted(&snapshots) {
            return Some(WaitOutcome::Deleted(deleted));
        }
        self.count_pruned_tasks(&mut snapshots);
        self.warn_of_down_nodes(&snapshots);
        if snapshots != self.snapshots {
            self.snapshots = snapshots;
            // A release in a timed pause is not stalled, so it also restarts the timeout.
            let is_counting_down =
                |progress: &Progress| progress.release.as_ref().is_some_and(ReleaseStatus::is_timed);
            if self.stall_detector.record(&self.snapshots) || self.snapshots.iter().any(is_counting_down) {
                self.last_progress_at = Instant::now();
            }
        }
        self.display.show(&self.snapshots);
        let outcome = self.outcome().or_else(|| self.crash_loop());
        if outcome.is_none() {
            self.display.print_still_waiting(&self.snapshots);
        }
        outcome
    }

    fn warn_of_down_nodes(&mut self, snapshots: &[Progress]) {
        for node in snapshots.iter().flat_map(|progress| &progress.down_nodes) {
            if self.down_nodes.insert(node.clone()) {
                self.display.warn(&format!(
                    "node {node} is down; its tasks do not count as running, and those that can move are replaced on other nodes"
                ));
            }
        }
    }

    /// Counts tasks that have disappeared from the listing as done. A removed service's tasks are pruned soon
    /// after they stop, and a drain lists only the tasks still on the node.
    fn count_pruned_tasks(&self, snapshots: &mut [Progress]) {
        let is_removal_or_drain =
            |id: &str| matches!(self.goals.get(id), Some(Goal::Removed | Goal::Drained));
        for progress in snapshots
            .iter_mut()
            .filter(|progress| is_removal_or_drain(&progress.id))
        {
            let previous = self.snapshots.iter().find(|previous| previous.id == progress.id);
            let pruned = previous.map_or(0, |previous| previous.total.saturating_sub(progress.total));
            progress.total += pruned;
            progress.done += pruned;
        }
    }

    /// Returns a service or node that has disappeared although its goal is not removal. Uses its name if an
    /// earlier poll saw it, and its id otherwise.
    fn find_deleted(&self, snapshots: &[Progress]) -> Option<String> {
        let expected = self.goals.iter().filter(|(_, goal)| **goal != Goal::Removed);
        let deleted = expected
            .map(|(id, _)| id)
            .find(|id| !snapshots.iter().any(|progress| progress.id == **id))?;
        let previous = self.snapshots.iter().find(|progress| progress.id == *deleted);
        Some(previous.map_or_else(|| deleted.clone(), Progress::subject))
    }

    /// Returns the outcome once no service is in progress, or `TimedOut` after too long without progress.
    /// Returns `None` to keep waiting.
    fn outcome(&self) -> Option<WaitOutcome> {
        let timed_out = || (self.last_progress_at.elapsed() >= self.timeout).then_some(WaitOutcome::TimedOut);
        let has_failed = self.snapshots.iter().any(|progress| {
            self.goals.get(&progress.id) == Some(&Goal::Converged)
                && matches!(
                    progress.state,
                    ProgressState::Paused(_) | ProgressState::Failed(_) | ProgressState::RolledBack(_)
                )
        });
        // An unchanged or impaired service may stay down, and cannot undo the failure of a changed one.
        let is_awaited = |progress: &Progress| {
            progress.state == ProgressState::InProgress
                && !(has_failed && (progress.is_impaired || self.has_preexisting_problem(progress)))
        };
        if self.snapshots.iter().any(is_awaited) {
            return timed_out();
        }
        // No service is in progress. Sort the services by result.
        let (mut failed, mut rolled_back, mut blocked) = (Vec::new(), Vec::new(), Vec::new());
        let mut promotions = BTreeSet::new();
        let mut is_change_stuck = false;
        for progress in &self.snapshots {
            let name = self.name_of(progress);
            is_change_stuck |= !self.has_preexisting_problem(progress)
                && matches!(
                    progress.state,
                    ProgressState::Paused(_) | ProgressState::Failed(_) | ProgressState::Blocked(_)
                );
            match &progress.state {
                ProgressState::Paused(reason) => failed.push(format!("{name} is paused: {reason}")),
                ProgressState::AwaitingPromotion(commands) => drop(promotions.insert(commands.clone())),
                ProgressState::Failed(reason) => failed.push(format!("{name}: {reason}")),
                ProgressState::RolledBack(reason)
                    if self.goals.get(&progress.id) == Some(&Goal::Converged) =>
                {
                    rolled_back.push(format!("{name} was rolled back: {reason}"));
                }
                ProgressState::Blocked(blocker) => blocked.push(format!("{name} is {blocker}")),
                ProgressState::RolledBack(_) | ProgressState::Converged | ProgressState::InProgress => {}
            }
        }
        // Without a failure, a blocked service may still start, so the wait continues until the timeout.
        if failed.is_empty() && rolled_back.is_empty() {
            return if !promotions.is_empty() {
                Some(WaitOutcome::AwaitingPromotion(promotions))
            } else if blocked.is_empty() {
                Some(WaitOutcome::Done)
            } else {
                timed_out()
            };
        }
        // Services that depend on a failed service stay blocked until an operator intervenes, so report them
        // too.
        let is_undone = !rolled_back.is_empty() && !is_change_stuck;
        let message = [failed, rolled_back, blocked].concat().join("; ");
        Some(match is_undone {
            true => WaitOutcome::RolledBack(message),
            false => WaitOutcome::Failed(message),
        })
    }

    /// Returns a service's name for a failure's message, which must not blame the request for an earlier problem.
    fn name_of(&self, progress: &Progress) -> String {
        match self.goals.get(&progress.id) {
            Some(Goal::Unchanged) => format!("unchanged service {}", progress.name),
            _ => progress.name.clone(),
        }
    }

    /// Ends the wait once only crash loops and impaired services have remained for the crash timeout. The delay allows for
    /// programs that fail until their database is up.
    fn crash_loop(&mut self) -> Option<WaitOutcome> {
        let is_left =
            |progress: &&Progress| progress.state == ProgressState::InProgress || progress.is_impaired;
        let pending = self
            .snapshots
            .iter()
            .filter(|progress| progress.state.is_pending());
        let left: Vec<&Progress> = pending.filter(is_left).collect();
        if left.is_empty()
            || !left
                .iter()
                .all(|progress| progress.is_crashing || progress.is_impaired)
        {
            self.crashing_since = None;
            return None;
        }
        let has_lasted = self.crashing_since.get_or_insert_with(Instant::now).elapsed() >= self.crash_timeout;
        let describe = |progress: &&Progress| match (&progress.problem, &progress.failed) {
            (Some(problem), _) if progress.is_impaired => format!("{} is {problem}", self.name_of(progress)),
            (_, Some(failure)) => failure.message.clone(),
            _ => progress.summary(),
        };
        let cannot_start = |progress: &Progress| {
            progress
                .failed
                .as_ref()
                .is_some_and(|failure| failure.could_not_start)
        };
        let outcome = if left
            .iter()
            .any(|progress| progress.is_crashing && !cannot_start(progress))
        {
            WaitOutcome::Crashing
        } else if left.iter().any(|progress| progress.is_crashing) {
            WaitOutcome::CannotStart
        } else {
            WaitOutcome::Impaired
        };
        has_lasted.then(|| outcome(left.iter().map(describe).collect::<Vec<_>>().join("; ")))
    }

    /// Returns whether the service has failed. An earlier or requested rollback is no failure.
    fn has_failed(&self, progress: &Progress) -> bool {
        match progress.state {
            ProgressState::Paused(_) | ProgressState::Failed(_) => true,
            ProgressState::RolledBack(_) => self.goals.get(&progress.id) == Some(&Goal::Converged),
            ProgressState::InProgress => progress.is_crashing,
            ProgressState::Converged | ProgressState::Blocked(_) | ProgressState::AwaitingPromotion(_) => {
                false
            }
        }
    }

    /// Returns the failed services, each with its most recent failed task. That task may already have been
    /// replaced.
    fn failed_services(&self) -> impl Iterator<Item = (&Progress, &TaskFailure)> {
        self.snapshots
            .iter()
            .filter(|progress| self.has_failed(progress))
            .filter_map(|progress| Some((progress, progress.failed.as_ref()?)))
    }

    /// Returns the first unfinished service or node, or else the first of all.
    fn first_unfinished(&self) -> Option<&Progress> {
        let pending = self.snapshots.iter().find(|progress| progress.state.is_pending());
        pending.or(self.snapshots.first())
    }
}

#[cfg(test)]
mod tests;

//! Coverage counters for faults and decision branches. The simulation proves nothing about a branch that it
//! never takes.
//!
//! The matches in this file are exhaustive on purpose: adding a reason, state or action forces a decision on
//! how to count it.

use shoal_core::dispatcher::report::Verdict;
use shoal_core::orchestrator::crash_loop;
use shoal_core::orchestrator::scope::policy_of;
use shoal_core::state::{Applied, Event as Changed, Object};
use shoal_proto::id::TaskId;
use shoal_proto::job::{JobState, JobStatus};
use shoal_proto::node::NodeState;
use shoal_proto::reason::Reason;
use shoal_proto::service::{Service, Slot};
use shoal_proto::task::Task;
use shoal_proto::update::{Approval, Direction, FailureAction, Rollout, RolloutState};

use crate::listed::listed;

listed! {
    /// A fault or decision branch that a full run must hit at least once.
    Met {
        LeaderLost = "fault: leader lost",
        LeaderUnaware = "fault: leader lost and not aware",
        ProposalLost = "fault: proposal lost with its leader",
        ProposalSurvived = "fault: proposal accepted after its leader",
        ProposalInVain = "fault: proposal that nobody accepts",
        ClockSet = "fault: clock of a manager set",
        ManagerCrashed = "fault: manager crashed",
        SnapshotRead = "fault: manager read its snapshot",
        LogSlow = "fault: log slow",
        AgentCrashed = "fault: agent crashed",
        JobOutlivedAgent = "fault: job done after its agent",
        PowerLost = "fault: host lost power",
        LinkCut = "fault: link cut",
        ClusterSplit = "fault: half of the hosts cut off",
        MessageHeldUp = "fault: message held up and overtaken",
        SessionBroken = "fault: session broken",
        HeartbeatLost = "fault: heartbeat lost",
        UpRepeated = "fault: message from an agent repeated",
        DownRepeated = "fault: message to an agent repeated",
        ReportLate = "fault: report accepted late",
        BackInTime = "fault: node back in the last moment",
        NodeRemoved = "fault: node removed by force",
        HostJoined = "fault: host joined",
        EngineSilent = "fault: engine silent",
        EngineSlow = "fault: engine slow",
        EngineAnswerLost = "fault: answer of an engine lost",
        EngineRestarted = "fault: engine restarted with live-restore",
        EngineRestartedBare = "fault: engine restarted without live-restore",
        ContainerRemoved = "fault: container removed by hand",
        ContainerEnded = "fault: container ended",
        PullFailed = "fault: pull failed",
        CheckFailed = "fault: health check failed",
        HookFailed = "fault: hook failed",
        CallRepeated = "fault: call repeated",
        CallStorm = "fault: storm of calls",
        DrainTakenBack = "operator: drain taken back",
        SteeredPause = "operator: update paused",
        SteeredResume = "operator: update resumed",
        SteeredContinue = "operator: update continued",
        SteeredAbort = "operator: update aborted",
        GroupRefused = "answer: group refused by its guard",
        CallRemembered = "answer: call answered from memory",
        SessionUnknown = "answer: session not known",
        SetRefused = "answer: set refused by its agent",
        UnknownKept = "answer: unknown container kept",
        UnknownRemoved = "answer: unknown container removed",
        ReportIdle = "answer: report that changed nothing",
        NodeReady = "node: ready again",
        NodeDown = "node: down",
        NodeEngineDown = "node: down for its engine",
        EvictionsUsedUp = "node: no more tasks are given up in this minute",
        WaitsForNode = "task: waits for a place",
        WaitsForService = "task: waits for another service",
        WaitsForOthers = "task: stays until more of its service run",
        Inherits = "task: in its predecessor's place",
        HeldBack = "task: held back",
        CrashLoop = "task: in a crash loop",
        AfterEnd = "task: for one that ended",
        AfterAttempts = "task: for one whose attempts are used up",
        AfterCondition = "task: for one that need not run again",
        AfterReboot = "task: for a rebooted host",
        AfterEngineRestart = "task: for a restarted engine",
        AfterRemoval = "task: for a container that is gone",
        AfterNodeDown = "task: for a node that is down",
        AfterNodeRemoved = "task: for a node that was removed",
        AfterDrain = "task: for a drained node",
        AfterUnsuitable = "task: for a node that no longer fits",
        AfterRebalance = "task: for an even load",
        AfterUpdate = "task: for a newer revision",
        Superseded = "task: superseded",
        ScaledDown = "task: scaled down",
        ServiceRemoved = "task: service removed",
        StoppedQuietly = "task: stopped out of traffic",
        StoppedUnheard = "task: stopped with somebody unheard",
        UpdateRuns = "update: runs",
        UpdatePaused = "update: paused",
        UpdateCompleted = "update: completed",
        UpdateOfUpdate = "update: of one that is under way",
        ApprovalAwaited = "update: waits for a word on its batch",
        ApprovalGiven = "update: goes on with that word",
        RollbackOfRollback = "rollback: of a rollback",
        RollbackRuns = "rollback: runs",
        RollbackPaused = "rollback: paused",
        RollbackCompleted = "rollback: completed",
        FailuresPause = "failures: pause a rollout",
        FailuresPass = "failures: do not keep a rollout from its end",
        FailuresWithinRatio = "failures: within the ratio",
        FailuresTurnBack = "failures: turn an update back",
        FailuresLate = "failures: no progress in time",
        RolloutWaits = "rollout: waits for a place",
        RolloutStopsFirst = "rollout: start-first that stops first",
        JobAnew = "job: began anew",
        JobComplete = "job: complete",
        JobFailed = "job: failed",
        StackConverged = "stack: converged",
        StackFailed = "stack: failed and stays",
        StackMended = "stack: mended",
        StackTurns = "stack: failed and turns back",
        StackRolledBack = "stack: rolled back as a whole",
        StackWithoutWayBack = "stack: cannot go back",
        StackGone = "stack: taken down",
        SecretFetched = "secret: fetched",
        SecretAwaited = "secret: waited for",
        SecretRefused = "secret: refused",
        SecretSwept = "secret: taken from its host",
        WatcherGoesOn = "watcher: goes on where it was",
        WatcherReadsAnew = "watcher: told to read anew",
        WatcherAhead = "watcher: ahead of its manager",
    }
}

/// Hit counts of all coverage points.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Tally {
    /// Indexed by coverage point.
    counts: Vec<u64>,
}

impl Default for Tally {
    fn default() -> Self {
        Self {
            counts: vec![0; Met::ALL.len()],
        }
    }
}

impl Tally {
    /// Records one hit.
    pub(crate) fn count(&mut self, what: Met) {
        self.count_many(what, 1);
    }

    /// Records `times` hits.
    pub(crate) fn count_many(&mut self, what: Met, times: u64) {
        self.counts[what as usize] += times;
    }

    /// Adds the counts of another run.
    pub(crate) fn add(&mut self, other: &Self) {
        for (count, more) in self.counts.iter_mut().zip(&other.counts) {
            *count += more;
        }
    }

    /// Returns the descriptions of the points that were never hit.
    #[must_use]
    pub fn missing(&self) -> Vec<&'static str> {
        let all = Met::ALL.iter().zip(&self.counts);
        let never = all.filter(|(_, times)| **times == 0);
        never.map(|(what, _)| what.words()).collect()
    }

    /// Formats the counts as a table with one line per point.
    #[must_use]
    pub fn table(&self) -> String {
        let lines = self.lines().map(|(what, times)| format!("{times:>9}  {what}"));
        lines.collect::<Vec<_>>().join("\n")
    }

    fn lines(&self) -> impl Iterator<Item = (&'static str, u64)> {
        let words = Met::ALL.iter().map(|what| what.words());
        words.zip(self.counts.iter().copied())
    }

    /// Counts the leader's decisions on unknown containers.
    pub(crate) fn verdicts(&mut self, verdicts: &[(TaskId, Verdict)]) {
        for (_, verdict) in verdicts {
            self.count(match verdict {
                Verdict::Keep => Met::UnknownKept,
                Verdict::Remove => Met::UnknownRemoved,
            });
        }
    }

    /// Counts the effects of a log entry.
    pub(crate) fn entry(&mut self, applied: &Applied) {
        let refused = applied.results.iter().filter(|result| result.is_err()).count();
        self.count_many(Met::GroupRefused, refused as u64);
        for event in &applied.events {
            self.change(event);
        }
    }

    fn change(&mut self, event: &Changed) {
        match (event.before(), event.after()) {
            (None, Some(Object::Task(task))) => self.task(None, task),
            (Some(Object::Task(before)), Some(Object::Task(after))) => self.task(Some(before), after),
            (Some(Object::Service(before)), Some(Object::Service(after))) => self.service(before, after),
            (Some(Object::Slot(before)), Some(Object::Slot(after))) => {
                let loops = |slot: &Slot| crash_loop::of(slot).is_some();
                if loops(after) && !loops(before) {
                    self.count(Met::CrashLoop);
                }
            }
            (Some(Object::Node(before)), Some(Object::Node(after)))
                if before.status.state != after.status.state =>
            {
                self.count_some(node(before.status.state, after.status.state));
            }
            _ => {}
        }
    }

    fn count_some(&mut self, what: Option<Met>) {
        if let Some(what) = what {
            self.count(what);
        }
    }

    fn task(&mut self, before: Option<&Task>, task: &Task) {
        let (was, is) = (before.map(|before| &before.plan), &task.plan);
        let waited = was.and_then(|was| was.pending.as_deref());
        if is.pending.as_deref() != waited {
            self.count_some(is.pending.as_deref().and_then(waits));
        }
        if is.inherits.is_some() && was.is_none_or(|was| was.inherits.is_none()) {
            self.count(Met::Inherits);
        }
        if is.start_after.is_some() && was.is_none() {
            self.count(Met::HeldBack);
        }
        if was.is_none_or(|was| was.stop_reason.is_none()) {
            self.count_some(is.stop_reason.as_deref().and_then(stops));
        }
    }

    fn service(&mut self, before: &Service, after: &Service) {
        if let (Some(before), Some(after)) = (&before.job, &after.job) {
            self.count_some(job(before, after));
        }
        if let Some(rollout) = &after.rollout {
            self.rollout(before.rollout.as_ref(), rollout);
            let failed_before = before.rollout.as_ref().map_or(0, |before| before.failed_slots);
            let goes_on = rollout.state == RolloutState::Running && rollout.failed_slots > failed_before;
            if goes_on && policy_of(after).failure_action != FailureAction::Continue {
                self.count(Met::FailuresWithinRatio);
            }
        }
    }

    fn rollout(&mut self, before: Option<&Rollout>, rollout: &Rollout) {
        let is_same = |before: &&Rollout| (before.to, before.started_at) == (rollout.to, rollout.started_at);
        let same = before.filter(is_same);
        if same.is_none_or(|before| before.state != rollout.state) {
            self.count(stands(rollout));
            self.count_some(failures(rollout).map(acts));
        }
        self.count_some(before.and_then(|before| follows(before, rollout)));
        if is_late(rollout) && !before.is_some_and(is_late) {
            self.count(Met::FailuresLate);
        }
        if rollout.stop_first.is_some() && before.is_none_or(|before| before.stop_first.is_none()) {
            self.count(Met::RolloutStopsFirst);
        }
        let waits = |rollout: &Rollout| matches!(rollout.reason, Some(Reason::NoSuitableNode(_)));
        if waits(rollout) && !same.is_some_and(waits) {
            self.count(Met::RolloutWaits);
        }
    }
}

/// Classifies a change of node state.
fn node(before: NodeState, after: NodeState) -> Option<Met> {
    match after {
        NodeState::Ready if before == NodeState::Unknown => None,
        NodeState::Ready => Some(Met::NodeReady),
        NodeState::Down => Some(Met::NodeDown),
        NodeState::EngineDown => Some(Met::NodeEngineDown),
        NodeState::Unknown => None,
    }
}

/// Classifies a change of job status.
fn job(before: &JobStatus, after: &JobStatus) -> Option<Met> {
    if before.iteration != after.iteration {
        return Some(Met::JobAnew);
    }
    match after.state {
        _ if before.state == after.state => None,
        JobState::Running => None,
        JobState::Complete => Some(Met::JobComplete),
        JobState::Failed => Some(Met::JobFailed),
    }
}

/// Classifies the replacement of a rollout by another, or a change of its approval.
fn follows(before: &Rollout, after: &Rollout) -> Option<Met> {
    if before.to != after.to {
        return match (before.direction, after.direction) {
            (Direction::Update, Direction::Update) if before.state == RolloutState::Running => {
                Some(Met::UpdateOfUpdate)
            }
            (Direction::Rollback, Direction::Rollback) => Some(Met::RollbackOfRollback),
            _ => None,
        };
    }
    match after.approval {
        _ if before.approval == after.approval => None,
        Approval::NotAsked => None,
        Approval::Awaited => Some(Met::ApprovalAwaited),
        Approval::Given(_) => Some(Met::ApprovalGiven),
    }
}

/// Classifies a rollout by direction and state.
fn stands(rollout: &Rollout) -> Met {
    match (rollout.direction, rollout.state) {
        (Direction::Update, RolloutState::Running) => Met::UpdateRuns,
        (Direction::Update, RolloutState::Paused) => Met::UpdatePaused,
        (Direction::Update, RolloutState::Completed) => Met::UpdateCompleted,
        (Direction::Rollback, RolloutState::Running) => Met::RollbackRuns,
        (Direction::Rollback, RolloutState::Paused) => Met::RollbackPaused,
        (Direction::Rollback, RolloutState::Completed) => Met::RollbackCompleted,
    }
}

/// Returns the failure action that a rollout's new state reflects, if any.
fn failures(rollout: &Rollout) -> Option<FailureAction> {
    let too_many = matches!(rollout.reason, Some(Reason::TooManyFailures { .. }));
    match rollout.state {
        RolloutState::Running => {
            let turned = too_many && rollout.direction == Direction::Rollback;
            turned.then_some(FailureAction::Rollback)
        }
        RolloutState::Paused => too_many.then_some(FailureAction::Pause),
        RolloutState::Completed => (rollout.failed_slots > 0).then_some(FailureAction::Continue),
    }
}

fn acts(action: FailureAction) -> Met {
    match action {
        FailureAction::Pause => Met::FailuresPause,
        FailureAction::Continue => Met::FailuresPass,
        FailureAction::Rollback => Met::FailuresTurnBack,
    }
}

fn is_late(rollout: &Rollout) -> bool {
    let reason = rollout.reason.as_ref();
    reason.is_some_and(
        |why| matches!(why, Reason::TooManyFailures { last, .. } if last.starts_with("no progress")),
    )
}

/// Classifies the reason why a task is pending. The uncounted reasons are stop reasons, or do not occur in a
/// cluster this small.
fn waits(reason: &Reason) -> Option<Met> {
    match reason {
        Reason::NoSuitableNode(_) => Some(Met::WaitsForNode),
        Reason::WaitsFor { .. } => Some(Met::WaitsForService),
        Reason::MinAvailable { .. } => Some(Met::WaitsForOthers),
        Reason::RestartDelay { .. }
        | Reason::AttemptsExhausted { .. }
        | Reason::ConditionMet
        | Reason::TaskEnded { .. }
        | Reason::NodeDown(_)
        | Reason::NodeRemoved(_)
        | Reason::NodeDrained(_)
        | Reason::Rebalanced(_)
        | Reason::NodeUnsuitable(..)
        | Reason::HostRebooted
        | Reason::EngineRestarted
        | Reason::ContainerGone
        | Reason::Updated
        | Reason::ScaledDown
        | Reason::ServiceRemoved
        | Reason::Superseded(_)
        | Reason::TooManyFailures { .. }
        | Reason::Operator(_)
        | Reason::Other(_)
        | Reason::VolumeMoving(_)
        | Reason::NetworkFull { .. } => None,
    }
}

/// Classifies the reason why a task was stopped. The uncounted reasons apply to pending tasks or do not occur
/// here.
fn stops(reason: &Reason) -> Option<Met> {
    match reason {
        Reason::TaskEnded { .. } => Some(Met::AfterEnd),
        Reason::AttemptsExhausted { .. } => Some(Met::AfterAttempts),
        Reason::ConditionMet => Some(Met::AfterCondition),
        Reason::HostRebooted => Some(Met::AfterReboot),
        Reason::EngineRestarted => Some(Met::AfterEngineRestart),
        Reason::ContainerGone => Some(Met::AfterRemoval),
        Reason::NodeDown(_) => Some(Met::AfterNodeDown),
        Reason::NodeRemoved(_) => Some(Met::AfterNodeRemoved),
        Reason::NodeDrained(_) => Some(Met::AfterDrain),
        Reason::Rebalanced(_) => Some(Met::AfterRebalance),
        Reason::NodeUnsuitable(..) => Some(Met::AfterUnsuitable),
        Reason::Updated => Some(Met::AfterUpdate),
        Reason::Superseded(_) => Some(Met::Superseded),
        Reason::ScaledDown => Some(Met::ScaledDown),
        Reason::ServiceRemoved => Some(Met::ServiceRemoved),
        Reason::NoSuitableNode(_)
        | Reason::RestartDelay { .. }
        | Reason::TooManyFailures { .. }
        | Reason::Operator(_)
        | Reason::Other(_)
        | Reason::VolumeMoving(_)
        | Reason::NetworkFull { .. }
        | Reason::WaitsFor { .. }
        | Reason::MinAvailable { .. } => None,
    }
}

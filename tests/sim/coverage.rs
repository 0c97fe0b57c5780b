//! Coverage counters for faults and decision branches. The simulation proves nothing about a branch that it
//! never takes.
//!
//! The matches in this file are exhaustive on purpose: adding a reason, state or action forces a decision on
//! how to count it.
//!
//! Faults are counted where they are injected. The leader's decisions are inferred here, by comparing each
//! changed object before and after a log entry.

use shoal_core::dispatcher::unknown_containers::ContainerDecision;
use shoal_core::orchestrator::crash_loop;
use shoal_core::state::predicates::policy_of;
use shoal_core::state::{Applied, Object, StateEvent};
use shoal_proto::id::TaskId;
use shoal_proto::object::job::{JobState, JobStatus};
use shoal_proto::object::node::NodeState;
use shoal_proto::object::reason::Reason;
use shoal_proto::object::release::ReleasePhase;
use shoal_proto::object::service::{Service, Slot};
use shoal_proto::object::task::Task;
use shoal_proto::object::update::{Approval, FailureAction, Rollout, RolloutDirection, RolloutState};

use crate::described_enum::described_enum;

described_enum! {
    /// A fault or decision branch that a full run must hit at least once.
    CoveragePoint {
        LeaderLost = "fault: leader lost",
        LeaderPartitioned = "fault: leader partitioned",
        ProposalLost = "fault: proposal lost with its leader",
        ProposalSurvived = "fault: proposal committed after leader loss",
        StaleLeaderProposal = "fault: proposal from a stale leader",
        ClockJump = "fault: manager clock jumped",
        ManagerCrashed = "fault: manager crashed",
        SnapshotRead = "fault: manager read its snapshot",
        LogSlow = "fault: log slow",
        AgentCrashed = "fault: agent crashed",
        JobOutlivedAgent = "fault: job finished after its agent stopped",
        PowerLost = "fault: host lost power",
        LinkCut = "fault: link cut",
        ClusterSplit = "fault: half of the hosts cut off",
        MessageDelayed = "fault: message delayed and reordered",
        SessionBroken = "fault: session broken",
        HeartbeatLost = "fault: heartbeat lost",
        AgentMessageDuplicated = "fault: message from an agent repeated",
        LeaderMessageDuplicated = "fault: message to an agent repeated",
        ReportLate = "fault: report accepted late",
        ReconnectRace = "fault: node reconnected just before eviction",
        NodeRemoved = "fault: node removed by force",
        HostJoined = "fault: host joined",
        EngineUnresponsive = "fault: engine unresponsive",
        EngineSlow = "fault: engine slow",
        ContainerHung = "fault: calls about a container hung",
        VolumeHung = "fault: calls about a volume hung",
        EngineResponseLost = "fault: engine response lost",
        EngineRestarted = "fault: engine restarted with live-restore",
        EngineRestartedWithoutLiveRestore = "fault: engine restarted without live-restore",
        ContainerRemoved = "fault: container removed manually",
        ContainerExited = "fault: container exited",
        PullFailed = "fault: pull failed",
        CheckFailed = "fault: health check failed",
        HookFailed = "fault: hook failed",
        RequestRepeated = "fault: request repeated",
        RequestStorm = "fault: request storm",
        DrainUndone = "operator: drain undone",
        OperatorPause = "operator: update paused",
        OperatorResume = "operator: update resumed",
        OperatorContinue = "operator: update continued",
        OperatorAbort = "operator: update aborted",
        TransactionRefused = "response: transaction rejected by its guard",
        RequestDeduplicated = "response: request deduplicated",
        SessionUnknown = "response: unknown session",
        AssignmentsRejected = "response: assignment update rejected by the agent",
        UnknownKept = "response: unknown container kept",
        UnknownRemoved = "response: unknown container removed",
        ReportIdle = "response: report changed nothing",
        NodeReady = "node: ready again",
        NodeDown = "node: down",
        NodeEngineDown = "node: down because its engine is unresponsive",
        EvictionLimitReached = "node: eviction rate limit reached",
        WaitsForNode = "task: waiting to be scheduled",
        WaitsForService = "task: waiting for another service",
        WaitsForOthers = "task: kept running for min_available",
        Inherits = "task: reuses its predecessor's reservation",
        StartDelayed = "task: start delayed",
        CrashLoop = "task: in a crash loop",
        AfterEnd = "task: predecessor exited",
        AfterAttempts = "task: restart attempts exhausted",
        AfterCondition = "task: restart condition not met",
        AfterReboot = "task: host rebooted",
        AfterEngineRestart = "task: engine restarted",
        AfterRemoval = "task: container removed",
        AfterNodeDown = "task: node down",
        AfterNodeRemoved = "task: node removed",
        AfterDrain = "task: node drained",
        AfterUnsuitable = "task: node no longer suitable",
        AfterRebalance = "task: rebalanced",
        AfterUpdate = "task: updated to a newer revision",
        Superseded = "task: superseded",
        ScaledDown = "task: scaled down",
        ServiceRemoved = "task: service removed",
        StoppedAfterConnectionDrain = "task: stopped after connection draining",
        StoppedWithUnackedNodes = "task: stopped with unacked nodes",
        UpdateRuns = "update: in progress",
        UpdatePaused = "update: paused",
        UpdateCompleted = "update: completed",
        UpdateOfUpdate = "update: supersedes an update in progress",
        ApprovalAwaited = "update: batch awaits approval",
        ApprovalGiven = "update: batch approved",
        RollbackOfRollback = "rollback: of a rollback",
        RollbackRuns = "rollback: in progress",
        RollbackPaused = "rollback: paused",
        RollbackCompleted = "rollback: completed",
        FailuresPause = "failures: pause a rollout",
        FailuresContinue = "failures: the rollout continues",
        FailuresWithinRatio = "failures: within the ratio",
        FailuresRollBack = "failures: roll back an update",
        ProgressDeadlineMissed = "failures: no progress in time",
        RolloutWaits = "rollout: waiting for a task to be scheduled",
        RolloutStopsFirst = "rollout: start-first that stops first",
        ReleaseStep = "release: step begun",
        ReleaseStepRestarted = "release: step restarted",
        ReleaseCheckPassed = "release: check passed",
        ReleasePromoted = "release: promoted",
        ReleaseFailed = "release: aborted by a failure",
        ReleaseSuperseded = "release: superseded",
        ReleaseSwitchedBack = "release: switched back",
        JobRerun = "job: rerun",
        JobComplete = "job: complete",
        JobFailed = "job: failed",
        StackConverged = "stack: converged",
        StackFailed = "stack: failed without rollback",
        StackRecovered = "stack: recovered",
        StackRollbackStarted = "stack: rollback started",
        StackRolledBack = "stack: rolled back as a whole",
        StackRollbackImpossible = "stack: rollback impossible",
        StackDeleted = "stack: deleted",
        SecretFetched = "secret: fetched",
        SecretAwaited = "secret: fetch deferred",
        SecretRefused = "secret: refused",
        SecretSwept = "secret: deleted from its host",
        WatcherResumed = "watcher: resumed",
        WatcherResynced = "watcher: resynced",
        WatcherAhead = "watcher: ahead of its manager",
    }
}

/// Hit counts of all coverage points.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Coverage {
    /// Indexed by coverage point.
    counts: Vec<u64>,
}

impl Default for Coverage {
    fn default() -> Self {
        Self {
            counts: vec![0; CoveragePoint::ALL.len()],
        }
    }
}

impl Coverage {
    /// Records one hit.
    pub(crate) fn count(&mut self, point: CoveragePoint) {
        self.count_many(point, 1);
    }

    /// Records `times` hits.
    pub(crate) fn count_many(&mut self, point: CoveragePoint, times: u64) {
        self.counts[point as usize] += times;
    }

    /// Adds the counts of another run.
    pub(crate) fn add(&mut self, other: &Self) {
        for (count, more) in self.counts.iter_mut().zip(&other.counts) {
            *count += more;
        }
    }

    /// Returns the descriptions of the points that were never hit.
    pub fn missing(&self) -> Vec<&'static str> {
        let all = CoveragePoint::ALL.iter().zip(&self.counts);
        let never = all.filter(|(_, times)| **times == 0);
        never.map(|(point, _)| point.description()).collect()
    }

    /// Formats the counts as a table with one line per point.
    pub fn table(&self) -> String {
        let lines = self.lines().map(|(point, times)| format!("{times:>9}  {point}"));
        lines.collect::<Vec<_>>().join("\n")
    }

    fn lines(&self) -> impl Iterator<Item = (&'static str, u64)> {
        let descriptions = CoveragePoint::ALL.iter().map(|point| point.description());
        descriptions.zip(self.counts.iter().copied())
    }

    /// Counts the leader's decisions on unknown containers.
    pub(crate) fn count_container_decisions(&mut self, decisions: &[(TaskId, ContainerDecision)]) {
        for (_, decision) in decisions {
            self.count(match decision {
                ContainerDecision::Keep => CoveragePoint::UnknownKept,
                ContainerDecision::Remove => CoveragePoint::UnknownRemoved,
            });
        }
    }

    /// Counts the effects of a log entry.
    pub(crate) fn count_entry(&mut self, applied: &Applied) {
        let refused = applied.results.iter().filter(|result| result.is_err()).count();
        self.count_many(CoveragePoint::TransactionRefused, refused as u64);
        for event in &applied.events {
            self.count_change(event);
        }
    }

    fn count_change(&mut self, event: &StateEvent) {
        match (event.before(), event.after()) {
            (None, Some(Object::Task(task))) => self.count_task(None, task),
            (Some(Object::Task(before)), Some(Object::Task(after))) => self.count_task(Some(before), after),
            (Some(Object::Service(before)), Some(Object::Service(after))) => {
                self.count_service(before, after)
            }
            (Some(Object::Slot(before)), Some(Object::Slot(after))) => {
                let loops = |slot: &Slot| crash_loop::detect(slot).is_some();
                if loops(after) && !loops(before) {
                    self.count(CoveragePoint::CrashLoop);
                }
            }
            (Some(Object::Node(before)), Some(Object::Node(after)))
                if before.status.state != after.status.state =>
            {
                self.count_some(classify_node(before.status.state, after.status.state));
            }
            _ => {}
        }
    }

    fn count_some(&mut self, point: Option<CoveragePoint>) {
        if let Some(point) = point {
            self.count(point);
        }
    }

    /// Counts the decisions that are new in `task`. `before` is `None` for a task that was just created.
    fn count_task(&mut self, before: Option<&Task>, task: &Task) {
        let (old_plan, new_plan) = (before.map(|before| &before.plan), &task.plan);
        let old_pending = old_plan.and_then(|old_plan| old_plan.pending.as_deref());
        if new_plan.pending.as_deref() != old_pending {
            self.count_some(new_plan.pending.as_deref().and_then(classify_pending_reason));
        }
        if new_plan.inherits_from.is_some()
            && old_plan.is_none_or(|old_plan| old_plan.inherits_from.is_none())
        {
            self.count(CoveragePoint::Inherits);
        }
        if new_plan.start_after.is_some() && old_plan.is_none() {
            self.count(CoveragePoint::StartDelayed);
        }
        if old_plan.is_none_or(|old_plan| old_plan.stop_reason.is_none()) {
            self.count_some(new_plan.stop_reason.as_deref().and_then(classify_stop_reason));
        }
    }

    fn count_service(&mut self, before: &Service, after: &Service) {
        self.count_some(classify_release(before, after));
        if let (Some(before), Some(after)) = (&before.job, &after.job) {
            self.count_some(classify_job(before, after));
        }
        if let Some(rollout) = &after.rollout {
            self.count_rollout(before.rollout.as_ref(), rollout);
            let failed_before = before.rollout.as_ref().map_or(0, |before| before.failed_slots);
            let continues = rollout.state == RolloutState::Running && rollout.failed_slots > failed_before;
            if continues && policy_of(after).failure_action != FailureAction::Continue {
                self.count(CoveragePoint::FailuresWithinRatio);
            }
        }
    }

    /// Counts the changes from `before`, which may be an earlier rollout of the same service.
    fn count_rollout(&mut self, before: Option<&Rollout>, rollout: &Rollout) {
        let is_same = |before: &&Rollout| (before.to, before.started_at) == (rollout.to, rollout.started_at);
        let same_rollout_before = before.filter(is_same);
        if same_rollout_before.is_none_or(|before| before.state != rollout.state) {
            self.count(classify_rollout(rollout));
            self.count_some(failure_action_taken(rollout).map(classify_failure_action));
        }
        self.count_some(before.and_then(|before| classify_rollout_change(before, rollout)));
        if missed_deadline(rollout) && !before.is_some_and(missed_deadline) {
            self.count(CoveragePoint::ProgressDeadlineMissed);
        }
        if rollout.stop_first.is_some() && before.is_none_or(|before| before.stop_first.is_none()) {
            self.count(CoveragePoint::RolloutStopsFirst);
        }
        let lacks_node = |rollout: &Rollout| matches!(rollout.reason, Some(Reason::NoSuitableNode(_)));
        if lacks_node(rollout) && !same_rollout_before.is_some_and(lacks_node) {
            self.count(CoveragePoint::RolloutWaits);
        }
    }
}

/// Classifies a change of node state.
fn classify_node(before: NodeState, after: NodeState) -> Option<CoveragePoint> {
    match after {
        NodeState::Ready if before == NodeState::Unknown => None,
        NodeState::Ready => Some(CoveragePoint::NodeReady),
        NodeState::Down => Some(CoveragePoint::NodeDown),
        NodeState::EngineDown => Some(CoveragePoint::NodeEngineDown),
        NodeState::Unknown => None,
    }
}

/// Classifies a change of a canary or blue-green release.
fn classify_release(before: &Service, after: &Service) -> Option<CoveragePoint> {
    let (old, rollout) = (before.release.as_deref()?, after.rollout.as_ref()?);
    if before.revision != after.revision {
        return match (&rollout.reason, rollout.direction) {
            _ if before.live_set != after.live_set => Some(CoveragePoint::ReleaseSwitchedBack),
            (Some(Reason::ReleaseFailed(_)), _) => Some(CoveragePoint::ReleaseFailed),
            (_, RolloutDirection::Update) => Some(CoveragePoint::ReleaseSuperseded),
            (_, RolloutDirection::Rollback) => None,
        };
    }
    let new = after.release.as_deref()?;
    match new.phase {
        _ if new.check_passed_at > old.check_passed_at => Some(CoveragePoint::ReleaseCheckPassed),
        _ if new.phase == old.phase => None,
        ReleasePhase::Starting => (new.step == old.step).then_some(CoveragePoint::ReleaseStepRestarted),
        ReleasePhase::Observing => Some(CoveragePoint::ReleaseStep),
        ReleasePhase::Ready => None,
        ReleasePhase::Promoted => Some(CoveragePoint::ReleasePromoted),
    }
}

/// Classifies a change of job status.
fn classify_job(before: &JobStatus, after: &JobStatus) -> Option<CoveragePoint> {
    if before.iteration != after.iteration {
        return Some(CoveragePoint::JobRerun);
    }
    match after.state {
        _ if before.state == after.state => None,
        JobState::Running => None,
        JobState::Complete => Some(CoveragePoint::JobComplete),
        JobState::Failed => Some(CoveragePoint::JobFailed),
    }
}

/// Classifies the replacement of a rollout by another, or a change of its approval.
fn classify_rollout_change(before: &Rollout, after: &Rollout) -> Option<CoveragePoint> {
    if before.to != after.to {
        return match (before.direction, after.direction) {
            (RolloutDirection::Update, RolloutDirection::Update) if before.state == RolloutState::Running => {
                Some(CoveragePoint::UpdateOfUpdate)
            }
            (RolloutDirection::Rollback, RolloutDirection::Rollback) => {
                Some(CoveragePoint::RollbackOfRollback)
            }
            _ => None,
        };
    }
    match after.approval {
        _ if before.approval == after.approval => None,
        Approval::NotRequested => None,
        Approval::Pending => Some(CoveragePoint::ApprovalAwaited),
        Approval::Approved(_) => Some(CoveragePoint::ApprovalGiven),
    }
}

/// Classifies a rollout by direction and state.
fn classify_rollout(rollout: &Rollout) -> CoveragePoint {
    match (rollout.direction, rollout.state) {
        (RolloutDirection::Update, RolloutState::Running) => CoveragePoint::UpdateRuns,
        (RolloutDirection::Update, RolloutState::Paused) => CoveragePoint::UpdatePaused,
        (RolloutDirection::Update, RolloutState::Completed) => CoveragePoint::UpdateCompleted,
        (RolloutDirection::Rollback, RolloutState::Running) => CoveragePoint::RollbackRuns,
        (RolloutDirection::Rollback, RolloutState::Paused) => CoveragePoint::RollbackPaused,
        (RolloutDirection::Rollback, RolloutState::Completed) => CoveragePoint::RollbackCompleted,
    }
}

/// Returns the failure action that a rollout's new state reflects, if any.
fn failure_action_taken(rollout: &Rollout) -> Option<FailureAction> {
    let too_many = matches!(rollout.reason, Some(Reason::TooManyFailures { .. }));
    match rollout.state {
        RolloutState::Running => {
            let rolled_back = too_many && rollout.direction == RolloutDirection::Rollback;
            rolled_back.then_some(FailureAction::Rollback)
        }
        RolloutState::Paused => too_many.then_some(FailureAction::Pause),
        RolloutState::Completed => (rollout.failed_slots > 0).then_some(FailureAction::Continue),
    }
}

fn classify_failure_action(action: FailureAction) -> CoveragePoint {
    match action {
        FailureAction::Pause => CoveragePoint::FailuresPause,
        FailureAction::Continue => CoveragePoint::FailuresContinue,
        FailureAction::Rollback | FailureAction::Auto => CoveragePoint::FailuresRollBack,
    }
}

fn missed_deadline(rollout: &Rollout) -> bool {
    let reason = rollout.reason.as_ref();
    reason.is_some_and(
        |reason| matches!(reason, Reason::TooManyFailures { last, .. } if last.starts_with("no progress")),
    )
}

/// Classifies the reason why a task is pending. The uncounted reasons are stop reasons, or do not occur in a
/// cluster this small.
fn classify_pending_reason(reason: &Reason) -> Option<CoveragePoint> {
    match reason {
        Reason::NoSuitableNode(_) => Some(CoveragePoint::WaitsForNode),
        Reason::WaitsFor { .. } => Some(CoveragePoint::WaitsForService),
        Reason::MinAvailable { .. } => Some(CoveragePoint::WaitsForOthers),
        Reason::RestartDelay { .. }
        | Reason::AttemptsExhausted { .. }
        | Reason::RestartNotRequired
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
        | Reason::ReleaseFailed(_)
        | Reason::Operator(_)
        | Reason::Other(_)
        | Reason::VolumeMoving(_)
        | Reason::VolumeBackup(_)
        | Reason::Displacing { .. }
        | Reason::Displaced(_)
        | Reason::UnconfirmedWriter { .. }
        | Reason::StopWaits { .. }
        | Reason::NetworkFull { .. } => None,
    }
}

/// Classifies the reason why a task was stopped. The uncounted reasons apply to pending tasks or do not occur
/// here.
fn classify_stop_reason(reason: &Reason) -> Option<CoveragePoint> {
    match reason {
        Reason::TaskEnded { .. } => Some(CoveragePoint::AfterEnd),
        Reason::AttemptsExhausted { .. } => Some(CoveragePoint::AfterAttempts),
        Reason::RestartNotRequired => Some(CoveragePoint::AfterCondition),
        Reason::HostRebooted => Some(CoveragePoint::AfterReboot),
        Reason::EngineRestarted => Some(CoveragePoint::AfterEngineRestart),
        Reason::ContainerGone => Some(CoveragePoint::AfterRemoval),
        Reason::NodeDown(_) => Some(CoveragePoint::AfterNodeDown),
        Reason::NodeRemoved(_) => Some(CoveragePoint::AfterNodeRemoved),
        Reason::NodeDrained(_) => Some(CoveragePoint::AfterDrain),
        Reason::Rebalanced(_) => Some(CoveragePoint::AfterRebalance),
        Reason::NodeUnsuitable(..) => Some(CoveragePoint::AfterUnsuitable),
        Reason::Updated => Some(CoveragePoint::AfterUpdate),
        Reason::Superseded(_) => Some(CoveragePoint::Superseded),
        Reason::ScaledDown => Some(CoveragePoint::ScaledDown),
        Reason::ServiceRemoved => Some(CoveragePoint::ServiceRemoved),
        Reason::NoSuitableNode(_)
        | Reason::RestartDelay { .. }
        | Reason::TooManyFailures { .. }
        | Reason::ReleaseFailed(_)
        | Reason::Operator(_)
        | Reason::Other(_)
        | Reason::VolumeMoving(_)
        | Reason::VolumeBackup(_)
        | Reason::Displacing { .. }
        | Reason::Displaced(_)
        | Reason::UnconfirmedWriter { .. }
        | Reason::StopWaits { .. }
        | Reason::NetworkFull { .. }
        | Reason::WaitsFor { .. }
        | Reason::MinAvailable { .. } => None,
    }
}

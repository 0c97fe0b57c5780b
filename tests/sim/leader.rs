//! Drives the production leader logic: handles agent messages, runs reconcile steps, proposes their changes
//! and sends assignment updates to the agents.
//!
//! When a leader is lost, its in-memory state is discarded and only a random prefix of its pending proposals
//! commits.
//!
//! The methods extend `World`, the simulation's state and event queue. A step is one pass of the leader's
//! decision logic over the replicated state. Its transactions are packed into proposals, which become log
//! entries after a random delay. Each applied entry updates the agents' assignments (their tasks and
//! networks) and schedules the next step.

use std::collections::BTreeMap;

use shoal_core::dispatcher::assignment::{AssignmentSet, assignments_for};
use shoal_core::dispatcher::change_set::ChangeSet;
use shoal_core::dispatcher::diff::AssignmentDiff;
use shoal_core::dispatcher::liveness::{SessionStart, start_session};
use shoal_core::dispatcher::unknown_containers::{AppliedVersion, ContainerDecision, decide};
use shoal_core::ids::IdSource;
use shoal_core::leader::Leader;
use shoal_core::seen::{EngineHealth, Seen, TaskProgress, is_transient};
use shoal_core::state::{Applied, Change, Proposal, State, Transaction, is_status_change};
use shoal_proto::id::{SessionId, TaskId};
use shoal_proto::object::node::NodeState;
use shoal_proto::object::task::TaskStatus;
use shoal_proto::object::{Actor, Cause};
use shoal_proto::time::Timestamp;

use crate::convert;
use crate::coverage::CoveragePoint;
use crate::link::{AgentMessage, Hello, LeaderMessage};
use crate::managers::{Origin, PendingProposal, pack_proposals};
use crate::world::{Event, Faults, World};

/// Limit on steps that produce changes, per simulated second. Exceeding it fails the run as a livelock.
const STEPS_PER_SECOND_MAX: u64 = 400;

/// Log entries between checks that the incremental assignments match a full recomputation. The check also
/// runs once the cluster has settled.
const ASSIGNMENT_CHECK_ENTRIES: u64 = 200;

/// Probability that a proposal commits slowly.
const SLOW_LOG_PERCENT: u64 = 2;
/// Probability that a status report commits after later proposals.
const LATE_REPORT_PERCENT: u64 = 15;

/// The in-memory state of the leader of one term.
pub(crate) struct Leadership {
    pub(crate) term: u64,
    pub(crate) manager: usize,
    /// Cluster time at the start of the term.
    cluster_start_ms: u64,
    /// Simulated time at the start of the term.
    world_start_ms: u64,
    leader: Leader,
    /// The leader's unreplicated record of sessions, heartbeats and task progress.
    pub(crate) seen: Seen,
    /// Number of the last step's proposals that have not been applied yet.
    in_flight: usize,
    /// Whether the last step requested another step when an agent acknowledges an update.
    awaits_acks: bool,
    /// Time of the earliest scheduled step.
    next_step_at: Option<u64>,
    sessions: BTreeMap<usize, Session>,
    /// Commit time of the newest proposal. Later proposals must not commit before it.
    commit_at: u64,
    /// The simulated second in which a step last produced changes.
    step_second: u64,
    /// Number of steps that produced changes in that second.
    steps_in_second: u64,
}

/// The leader's end of an agent session.
struct Session {
    id: SessionId,
    epoch: u64,
    connection: u64,
    applied_version: AppliedVersion,
    /// The assignments sent to the agent so far.
    set: AssignmentSet,
    /// The log index of the last update that was sent.
    sent_index: u64,
}

impl Leadership {
    /// Returns the connection number of an agent's open session.
    pub(crate) fn connection(&self, agent: usize) -> Option<u64> {
        self.sessions.get(&agent).map(|session| session.connection)
    }

    /// Returns cluster time, which advances only with the monotonic clock during a term.
    pub(crate) fn now(&self, world_now: u64) -> Timestamp {
        Timestamp::from_ms(self.cluster_start_ms + (world_now - self.world_start_ms))
    }
}

impl World {
    /// Returns the leader's state, or `None` if there is no leader.
    pub(crate) fn leader_state(&self) -> Option<&State> {
        let leadership = self.leadership.as_ref()?;
        Some(&self.managers[leadership.manager].state)
    }

    /// Returns the leader's cluster time, or `None` if there is no leader.
    pub(crate) fn cluster_now(&self) -> Option<Timestamp> {
        self.leadership
            .as_ref()
            .map(|leadership| leadership.now(self.now))
    }

    /// Elects a random available manager, if there is a quorum and no leader.
    pub(crate) fn elect(&mut self) {
        let up: Vec<usize> = (0..self.managers.len())
            .filter(|index| self.managers[*index].up && !self.is_partitioned(*index))
            .collect();
        if self.leadership.is_some() || up.len() * 2 <= self.managers.len() {
            return;
        }
        let manager = self.pick(&up).expect("a majority is up");
        self.deliver(manager, self.log.last_index());
        self.term += 1;
        // The managers' clocks differ, but cluster time must never go backwards.
        let skew = self.managers[manager].clock_offset_ms + self.between(0, 3_000);
        let newest = self.managers[manager].state.newest_time().as_ms();
        let now = newest.max(self.now + skew);
        let (term, seed) = (self.term, self.between(0, u64::MAX));
        self.trace_line(|| format!("manager {manager} leads in term {term}"));
        self.leadership = Some(Leadership {
            term,
            manager,
            cluster_start_ms: now,
            world_start_ms: self.now,
            leader: Leader::new(IdSource::from_seed(seed)),
            seen: Seen::new(Timestamp::from_ms(now)),
            in_flight: 0,
            awaits_acks: false,
            next_step_at: None,
            sessions: BTreeMap::new(),
            commit_at: self.now,
            step_second: 0,
            steps_in_second: 0,
        });
        self.step_now();
    }

    /// Removes the current leader and schedules an election.
    pub fn lose_leader(&mut self) {
        if let Some(leadership) = self.leadership.take() {
            self.coverage.count(CoveragePoint::LeaderLost);
            self.end_term(leadership.term);
        }
    }

    /// Ends `term`: commits a random prefix of its pending proposals, drops the rest and schedules an
    /// election.
    pub(crate) fn end_term(&mut self, term: u64) {
        self.trace_line(|| format!("term {term} ends"));
        let pending = self.take_commits(term);
        let accepted = self.between(0, pending.len() as u64);
        self.coverage
            .count_many(CoveragePoint::ProposalSurvived, accepted);
        let lost = pending.len() as u64 - accepted;
        self.coverage.count_many(CoveragePoint::ProposalLost, lost);
        for entry in pending
            .into_iter()
            .take(usize::try_from(accepted).expect("a count fits"))
        {
            self.append(entry);
        }
        let delay = self.between(150, 1_500);
        self.schedule_after(delay, Event::Elect);
    }

    /// Schedules a proposal of the current term to commit after all earlier ones.
    pub(crate) fn propose(&mut self, proposal: Proposal, origin: Origin) {
        let delay = self.commit_latency();
        let Some(leadership) = &mut self.leadership else {
            return;
        };
        leadership.commit_at = leadership.commit_at.max(self.now + delay);
        let (at, term) = (leadership.commit_at, leadership.term);
        let loses_leader = term == self.term && std::mem::take(&mut self.lose_leader_on_propose);
        if loses_leader && self.faults == Faults::On {
            self.schedule_at(self.now + delay / 2, Event::LeaderLost(term));
        }
        self.schedule_at(
            at,
            Event::Commit(term, Box::new(PendingProposal { proposal, origin })),
        );
    }

    /// Returns a random commit latency. An occasional slow disk write also delays all later proposals.
    fn commit_latency(&mut self) -> u64 {
        if self.fault_chance(SLOW_LOG_PERCENT) {
            self.coverage.count(CoveragePoint::LogSlow);
            return self.between(100, 2_500);
        }
        self.between(1, 12)
    }

    /// Proposes a status report, independently of the leader's steps. Some reports are so late that they
    /// commit after the agent's next session has started.
    fn propose_report(&mut self, proposal: Proposal) {
        let origin = Origin::Reports;
        let Some(term) = self.leadership.as_ref().map(|leadership| leadership.term) else {
            return;
        };
        if !self.fault_chance(LATE_REPORT_PERCENT) {
            return self.propose(proposal, origin);
        }
        self.coverage.count(CoveragePoint::ReportLate);
        let delay_ms = self.between(20, 4_000);
        self.schedule_after(
            delay_ms,
            Event::Commit(term, Box::new(PendingProposal { proposal, origin })),
        );
    }

    /// Schedules an immediate step.
    pub(crate) fn step_now(&mut self) {
        self.schedule_step(self.now);
    }

    fn schedule_step(&mut self, at: u64) {
        let Some(leadership) = &mut self.leadership else {
            return;
        };
        if leadership.next_step_at.is_none_or(|scheduled| at < scheduled) {
            leadership.next_step_at = Some(at);
            let term = leadership.term;
            self.schedule_at(at, Event::Step(term));
        }
    }

    /// Runs one reconcile step of the leader. While a previous step's proposals are in flight, the step is
    /// deferred until they are applied.
    pub(crate) fn step(&mut self, term: u64) {
        let now = self.now;
        let Some(leadership) = self
            .leadership
            .as_mut()
            .filter(|leadership| leadership.term == term)
        else {
            return;
        };
        // Skip an event that was superseded by an earlier step.
        if leadership.next_step_at.is_none_or(|at| at > now) {
            return;
        }
        leadership.next_step_at = None;
        if leadership.in_flight > 0 {
            return;
        }

        // Decide, and check the decisions.
        let state = self.managers[leadership.manager].state.clone();
        let cluster_now = leadership.now(now);
        leadership.seen.prune(&state);
        let step = leadership.leader.step(&state, &leadership.seen, cluster_now);
        let proposals = pack_proposals(cluster_now, step.transactions);
        let led_ms = cluster_now.ms_since(leadership.seen.leader_since());
        let mut precomputed = None;
        // A stale leader's proposals never commit, so they are not checked.
        if term == self.term && !self.is_scripted {
            self.check_grace_period(&state, &proposals, led_ms);
            precomputed = self.check_step(&state, &proposals, cluster_now);
            self.race_reconnect_with_eviction(&proposals);
        }
        let Some(leadership) = &mut self.leadership else {
            return;
        };
        leadership.in_flight = proposals.len();
        leadership.awaits_acks = step.awaits_acks;
        let idle = proposals.is_empty();
        // Detect a livelock.
        if !idle {
            let second = now / 1_000;
            if leadership.step_second != second {
                leadership.step_second = second;
                leadership.steps_in_second = 0;
            }
            leadership.steps_in_second += 1;
            if leadership.steps_in_second > STEPS_PER_SECOND_MAX {
                self.fail("the leader does not settle");
            }
        }
        for proposal in proposals {
            self.propose(proposal, Origin::Step(precomputed.take()));
        }
        // The random seeds cover the slower path, on which these requests are lost.
        for agent in 0..self.agents.len() {
            if self.is_scripted && step.heartbeat_requests.contains(&self.agents[agent].node) {
                self.send_to_agent(agent, LeaderMessage::RollCall);
            }
        }
        if idle && let Some(wake_at) = step.wake_at {
            // Wait at least 1 ms, or an expired timer that produces no change would loop forever.
            self.schedule_step((now + wake_at.ms_since(cluster_now)).max(now + 1));
        }
    }

    /// Handles an entry that the leader has applied: updates the agents and schedules a step.
    pub(crate) fn leader_applied(&mut self, applied: &Applied, origin: Origin) {
        match origin {
            Origin::Step(_) => {
                if let Some(leadership) = &mut self.leadership {
                    leadership.in_flight = leadership.in_flight.saturating_sub(1);
                }
            }
            Origin::SessionStart {
                agent,
                session,
                epoch,
                hello,
            } => {
                self.begin_session(agent, session, epoch, &hello);
                self.handle_full_report(agent, session, hello.reports);
            }
            Origin::Reports | Origin::Operator => {}
        }
        if !applied.events.is_empty() {
            self.update_agents(applied);
        }
        self.step_now();
    }

    /// Opens a session whose start has committed, and sends the agent its complete assignments.
    fn begin_session(&mut self, agent: usize, session: SessionId, epoch: u64, hello: &Hello) {
        let node = self.agents[agent].node;
        let now = self.now;
        let Some(leadership) = &mut self.leadership else {
            return;
        };
        let cluster_now = leadership.now(now);
        leadership.seen.session_opened(node, session, epoch, cluster_now);
        let set = assignments_for(&self.managers[leadership.manager].state, node);
        let update = convert::complete_update(&set);
        leadership.sessions.insert(
            agent,
            Session {
                id: session,
                epoch,
                connection: hello.connection,
                applied_version: hello.applied_version,
                sent_index: set.index,
                set,
            },
        );
        self.send_to_agent(agent, LeaderMessage::Welcome(session, epoch));
        self.send_to_agent(agent, LeaderMessage::Update(Box::new(update)));
    }

    /// Sends each connected agent the changes that an entry made to its assignments.
    fn update_agents(&mut self, applied: &Applied) {
        let Some(leadership) = &mut self.leadership else {
            return;
        };
        let state = &self.managers[leadership.manager].state;
        let batches = [std::sync::Arc::new(applied.events.clone().into())];
        let mut updates = Vec::new();
        for (agent, session) in &mut leadership.sessions {
            let changes = ChangeSet::from_batches(&batches, &session.set.view);
            let difference = session.set.update(state, changes.as_ref());
            if !difference.is_empty() {
                session.sent_index = difference.index;
                updates.push((*agent, convert::incremental_update(difference)));
            } else if self.is_scripted {
                // An agent that is up to date need not acknowledge an entry that changes nothing for it.
                let node = self.agents[*agent].node;
                if leadership
                    .seen
                    .lagging([node], session.sent_index)
                    .next()
                    .is_none()
                {
                    leadership.seen.acknowledge(node, session.id, applied.index).ok();
                }
            }
        }
        if applied.index.is_multiple_of(ASSIGNMENT_CHECK_ENTRIES) {
            self.check_assignments_sent();
        }
        for (agent, update) in updates {
            self.send_to_agent(agent, LeaderMessage::Update(Box::new(update)));
        }
    }

    /// Checks that each session's incrementally updated assignments match a full recomputation.
    pub(crate) fn check_assignments_sent(&self) {
        let (Some(leadership), Some(state)) = (&self.leadership, self.leader_state()) else {
            return;
        };
        for (agent, session) in &leadership.sessions {
            let expected = assignments_for(state, self.agents[*agent].node);
            let missed = AssignmentDiff::between(&session.set, &expected);
            if !missed.is_empty() {
                self.fail(&format!("agent {agent} was not sent {missed:?}"));
            }
        }
    }

    /// Handles a message from an agent to the leader of `term`.
    pub(crate) fn handle_agent_message(&mut self, term: u64, agent: usize, message: AgentMessage) {
        if self
            .leadership
            .as_ref()
            .is_none_or(|leadership| leadership.term != term)
            || !self.agents[agent].linked
        {
            return;
        }
        match message {
            AgentMessage::Hello(hello) => self.handle_hello(agent, hello),
            AgentMessage::Heartbeat(session, applied) => self.handle_heartbeat(agent, session, applied),
            AgentMessage::Reports(session, reports) => self.handle_reports(agent, session, reports),
            AgentMessage::Unknown(session, tasks) => self.handle_unknown_tasks(agent, session, &tasks),
            AgentMessage::Engine(session, status) => self.handle_engine_status(agent, session, status),
            AgentMessage::Broken(session) => self.end_session(agent, session),
        }
    }

    /// Proposes the start of a session, with the node's next epoch (its session counter). Ignores a removed
    /// node.
    fn handle_hello(&mut self, agent: usize, hello: Box<Hello>) {
        let node = self.agents[agent].node;
        let Some(leadership) = &mut self.leadership else {
            return;
        };
        let cluster_now = leadership.now(self.now);
        let state = &self.managers[leadership.manager].state;
        let Some(stored) = state.node(node) else {
            return;
        };
        let session_start = SessionStart {
            description: self.agents[agent].description.clone(),
            boot_id: hello.boot.clone(),
            addr: None,
        };
        let (epoch, change) = start_session(state, stored, session_start, cluster_now);
        let session = self.ids.session(cluster_now);
        let mut transaction = Transaction::new();
        transaction.change(change);
        let cause = Cause {
            actor: Actor::Node(node),
            action: "session".to_owned(),
        };
        let proposal = Proposal::new(cluster_now, cause, vec![transaction]);
        self.propose(
            proposal,
            Origin::SessionStart {
                agent,
                session,
                epoch,
                hello,
            },
        );
    }

    /// Records a heartbeat and responds. `applied` is the log index of the agent's assignments. Schedules a
    /// step if the leader awaits that acknowledgement, or if the node is not ready.
    fn handle_heartbeat(&mut self, agent: usize, session: SessionId, applied: u64) {
        let node = self.agents[agent].node;
        let now = self.now;
        let Some(leadership) = &mut self.leadership else {
            return;
        };
        let cluster_now = leadership.now(now);
        let is_known_session = leadership
            .seen
            .heartbeat(node, session, applied, cluster_now)
            .is_ok();
        let state = self.managers[leadership.manager]
            .state
            .node(node)
            .map(|node| node.status.state);
        let is_awaited_ack = is_known_session && leadership.awaits_acks;
        if is_awaited_ack || (is_known_session && state != Some(NodeState::Ready)) {
            self.step_now();
        }
        let response = if is_known_session {
            LeaderMessage::HeartbeatAck
        } else {
            LeaderMessage::UnknownSession(session)
        };
        self.send_to_agent_unordered(agent, response);
    }

    fn handle_engine_status(&mut self, agent: usize, session: SessionId, status: EngineHealth) {
        let (node, now) = (self.agents[agent].node, self.now);
        if let Some(leadership) = &mut self.leadership {
            let cluster_now = leadership.now(now);
            if leadership
                .seen
                .set_engine_health(node, session, status, cluster_now)
                .is_ok()
            {
                self.step_now();
            }
        }
    }

    fn end_session(&mut self, agent: usize, session: SessionId) {
        let node = self.agents[agent].node;
        let Some(leadership) = &mut self.leadership else {
            return;
        };
        leadership.seen.session_closed(node, session);
        if leadership
            .sessions
            .get(&agent)
            .is_some_and(|open| open.id == session)
        {
            leadership.sessions.remove(&agent);
        }
        self.step_now();
    }

    /// Handles the statuses that an agent sends when a session starts, and replies with the containers to
    /// remove.
    fn handle_full_report(
        &mut self,
        agent: usize,
        session: SessionId,
        mut reports: Vec<(TaskId, TaskStatus)>,
    ) {
        let ids: Vec<TaskId> = reports.iter().map(|(task, _)| *task).collect();
        if let Some(state) = self.leader_state() {
            reports.retain(|(task, status)| {
                is_transient(status.state)
                    || state
                        .task(*task)
                        .is_some_and(|task| is_status_change(task, status))
            });
        }
        self.handle_reports(agent, session, reports);
        let decisions = self.decide_containers(agent, session, &ids);
        self.coverage.count_container_decisions(&decisions);
        let removed: Vec<_> = decisions
            .into_iter()
            .filter(|(_, decision)| *decision == ContainerDecision::Remove)
            .collect();
        if !removed.is_empty() {
            self.send_to_agent(agent, LeaderMessage::ContainerDecisions(removed));
        }
    }

    fn handle_unknown_tasks(&mut self, agent: usize, session: SessionId, tasks: &[TaskId]) {
        let decisions = self.decide_containers(agent, session, tasks);
        self.coverage.count_container_decisions(&decisions);
        self.send_to_agent(agent, LeaderMessage::ContainerDecisions(decisions));
    }

    /// Decides whether the agent keeps or removes each task's container. Returns nothing for an outdated
    /// session.
    fn decide_containers(
        &self,
        agent: usize,
        session: SessionId,
        tasks: &[TaskId],
    ) -> Vec<(TaskId, ContainerDecision)> {
        let open = self
            .leadership
            .as_ref()
            .and_then(|leadership| leadership.sessions.get(&agent));
        let (Some(open), Some(state)) = (open.filter(|open| open.id == session), self.leader_state()) else {
            return Vec::new();
        };
        decide(state, self.agents[agent].node, open.applied_version, tasks)
    }

    /// Records task status reports in the leader's memory, and proposes those with a replicated state to the
    /// log.
    fn handle_reports(&mut self, agent: usize, session: SessionId, reports: Vec<(TaskId, TaskStatus)>) {
        let (node, now) = (self.agents[agent].node, self.now);
        let Some(leadership) = &mut self.leadership else {
            return;
        };
        let Some(epoch) = leadership
            .sessions
            .get(&agent)
            .filter(|open| open.id == session)
            .map(|open| open.epoch)
        else {
            return;
        };
        let cluster_now = leadership.now(now);
        let mut transactions = Vec::new();
        for (task, status) in reports {
            // The leader keeps the message in memory only for transient states.
            let message = if is_transient(status.state) {
                status.message.clone()
            } else {
                String::new()
            };
            let progress = TaskProgress {
                node,
                state: status.state,
                message,
                since: cluster_now,
                changed_at: cluster_now,
            };
            let accepted = leadership.seen.set_progress(task, session, progress).is_ok();
            if !accepted || !status.state.is_replicated() {
                continue;
            }
            let status = TaskStatus {
                since: cluster_now,
                epoch,
                version: 0,
                running_since: None,
                ..status
            };
            let mut transaction = Transaction::new();
            transaction.change(Change::TaskStatus {
                task,
                node,
                status: Box::new(status),
            });
            transactions.push(transaction);
        }
        if !transactions.is_empty() {
            let cause = Cause {
                actor: Actor::Node(node),
                action: "report".to_owned(),
            };
            self.propose_report(Proposal::new(cluster_now, cause, transactions));
        }
    }
}

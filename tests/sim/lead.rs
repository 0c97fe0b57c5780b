//! Drives the production leader logic: handles agent messages, runs reconcile steps, proposes their changes
//! and sends assignment updates to the agents.
//!
//! When a leader is lost, its in-memory state is discarded and only a random prefix of its pending proposals
//! commits.

use std::collections::BTreeMap;

use shoal_core::dispatcher::assignment::{AssignmentSet, assignments_for};
use shoal_core::dispatcher::difference::Difference;
use shoal_core::dispatcher::liveness::{Arrival, arrival};
use shoal_core::dispatcher::news::News;
use shoal_core::dispatcher::report::{Obeyed, Verdict, judge};
use shoal_core::dispatcher::seen::{EngineVoice, Progress, Seen, is_transient};
use shoal_core::ids::IdSource;
use shoal_core::leader::Leader;
use shoal_core::state::{Applied, Change, Group, Proposal, State};
use shoal_proto::id::{SessionId, TaskId};
use shoal_proto::node::NodeState;
use shoal_proto::object::{Actor, Cause};
use shoal_proto::task::{TaskState, TaskStatus};
use shoal_proto::time::Timestamp;

use crate::convert;
use crate::link::{Down, Greeting, Up};
use crate::managers::{Entry, Origin, entries_of};
use crate::tally::Met;
use crate::world::{Event, Faults, World};

/// Limit on steps that produce changes, per simulated second. Exceeding it fails the run as a livelock.
const STEPS_PER_SECOND_MAX: u64 = 400;

/// Log entries between checks that the incremental assignments match a full recomputation. The check also
/// runs once the cluster has settled.
const LOOK_ENTRIES: u64 = 200;

/// Probability that a proposal commits slowly.
const SLOW_LOG_PERCENT: u64 = 2;
/// Probability that a status report commits after later proposals.
const LATE_REPORT_PERCENT: u64 = 15;

/// The in-memory state of the leader of one term.
pub(crate) struct Lead {
    pub(crate) term: u64,
    pub(crate) manager: usize,
    /// Cluster time and simulated time at the start of the term.
    began: (u64, u64),
    leader: Leader,
    pub(crate) seen: Seen,
    in_flight: usize,
    /// Whether the last step requested another step when an agent acknowledges an update.
    awaits_acks: bool,
    /// Time of the earliest scheduled step.
    look_at: Option<u64>,
    sessions: BTreeMap<usize, Session>,
    commit_at: u64,
    steps: (u64, u64),
}

/// The leader's end of an agent session.
struct Session {
    id: SessionId,
    epoch: u64,
    connection: u64,
    obeyed: Obeyed,
    /// The assignments sent to the agent so far.
    set: AssignmentSet,
}

impl Lead {
    /// Returns the connection number of an agent's open session.
    pub(crate) fn connection(&self, agent: usize) -> Option<u64> {
        self.sessions.get(&agent).map(|session| session.connection)
    }

    /// Returns cluster time, which advances only with the monotonic clock during a term.
    pub(crate) fn now(&self, world_now: u64) -> Timestamp {
        Timestamp::from_ms(self.began.0 + (world_now - self.began.1))
    }
}

impl World {
    /// Returns the leader's state, or `None` if there is no leader.
    pub(crate) fn leader_state(&self) -> Option<&State> {
        let lead = self.lead.as_ref()?;
        Some(&self.managers[lead.manager].state)
    }

    /// Returns the leader's cluster time, or `None` if there is no leader.
    pub(crate) fn cluster_now(&self) -> Option<Timestamp> {
        self.lead.as_ref().map(|lead| lead.now(self.now))
    }

    /// Elects a random available manager, if there is a quorum and no leader.
    pub(crate) fn elect(&mut self) {
        let up: Vec<usize> = (0..self.managers.len())
            .filter(|at| self.managers[*at].up && !self.is_apart(*at))
            .collect();
        if self.lead.is_some() || up.len() * 2 <= self.managers.len() {
            return;
        }
        let manager = self.pick(&up).expect("a majority is up");
        self.deliver(manager, self.log.last());
        self.term += 1;
        // The managers' clocks differ, but cluster time must never go backwards.
        let skew = self.managers[manager].ahead_ms + self.between(0, 3_000);
        let newest = self.managers[manager].state.newest_time().as_ms();
        let now = newest.max(self.now + skew);
        let (term, seed) = (self.term, self.between(0, u64::MAX));
        self.tell(|| format!("manager {manager} leads in term {term}"));
        self.lead = Some(Lead {
            term,
            manager,
            began: (now, self.now),
            leader: Leader::new(IdSource::from_seed(seed)),
            seen: Seen::new(Timestamp::from_ms(now)),
            in_flight: 0,
            awaits_acks: false,
            look_at: None,
            sessions: BTreeMap::new(),
            commit_at: self.now,
            steps: (0, 0),
        });
        self.look_soon();
    }

    /// Removes the current leader and schedules an election.
    pub fn lose_leader(&mut self) {
        if let Some(lead) = self.lead.take() {
            self.tally.count(Met::LeaderLost);
            self.end_term(lead.term);
        }
    }

    /// Ends `term`: commits a random prefix of its pending proposals, drops the rest and schedules an
    /// election.
    pub(crate) fn end_term(&mut self, term: u64) {
        self.tell(|| format!("term {term} ends"));
        let pending = self.take_commits(term);
        let accepted = self.between(0, pending.len() as u64);
        self.tally.count_many(Met::ProposalSurvived, accepted);
        let lost = pending.len() as u64 - accepted;
        self.tally.count_many(Met::ProposalLost, lost);
        for entry in pending
            .into_iter()
            .take(usize::try_from(accepted).expect("a count fits"))
        {
            self.append(entry);
        }
        let delay = self.between(150, 1_500);
        self.after(delay, Event::Elect);
    }

    /// Schedules a proposal of the current term to commit after all earlier ones.
    pub(crate) fn propose(&mut self, proposal: Proposal, origin: Origin) {
        let delay = self.log_takes();
        let Some(lead) = &mut self.lead else {
            return;
        };
        lead.commit_at = lead.commit_at.max(self.now + delay);
        let (at, term) = (lead.commit_at, lead.term);
        let is_last = term == self.term && std::mem::take(&mut self.leader_doomed);
        if is_last && self.faults == Faults::On {
            self.at(self.now + delay / 2, Event::LeaderLost(term));
        }
        self.at(at, Event::Commit(term, Box::new(Entry { proposal, origin })));
    }

    /// Returns a random commit latency. An occasional slow disk write also delays all later proposals.
    fn log_takes(&mut self) -> u64 {
        if self.mishap(SLOW_LOG_PERCENT) {
            self.tally.count(Met::LogSlow);
            return self.between(100, 2_500);
        }
        self.between(1, 12)
    }

    /// Proposes a status report, independently of the leader's steps. Some reports are so late that they
    /// commit after the agent's next session has started.
    fn propose_report(&mut self, proposal: Proposal) {
        let origin = Origin::Reports;
        let Some(term) = self.lead.as_ref().map(|lead| lead.term) else {
            return;
        };
        if !self.mishap(LATE_REPORT_PERCENT) {
            return self.propose(proposal, origin);
        }
        self.tally.count(Met::ReportLate);
        let late = self.between(20, 4_000);
        self.after(late, Event::Commit(term, Box::new(Entry { proposal, origin })));
    }

    /// Schedules an immediate step.
    pub(crate) fn look_soon(&mut self) {
        self.look_by(self.now);
    }

    fn look_by(&mut self, at: u64) {
        let Some(lead) = &mut self.lead else {
            return;
        };
        if lead.look_at.is_none_or(|look| at < look) {
            lead.look_at = Some(at);
            let term = lead.term;
            self.at(at, Event::Step(term));
        }
    }

    /// Runs one reconcile step of the leader. While a previous step's proposals are in flight, the step is
    /// deferred until they are applied.
    pub(crate) fn step(&mut self, term: u64) {
        let now = self.now;
        let Some(lead) = self.lead.as_mut().filter(|lead| lead.term == term) else {
            return;
        };
        if lead.look_at.is_none_or(|at| at > now) {
            return;
        }
        lead.look_at = None;
        if lead.in_flight > 0 {
            return;
        }
        let state = self.managers[lead.manager].state.clone();
        let cluster_now = lead.now(now);
        lead.seen.forget_gone(&state);
        let step = lead.leader.step(&state, &lead.seen, cluster_now);
        let proposals = entries_of(cluster_now, step.groups);
        let led_ms = cluster_now.ms_since(lead.seen.led_since());
        let mut foreseen = None;
        // A stale leader's proposals never commit, so they are not checked.
        if term == self.term {
            self.check_patience(&state, &proposals, led_ms);
            foreseen = self.check_choice(&state, &proposals, cluster_now);
            self.back_in_the_last_moment(&proposals);
        }
        let Some(lead) = &mut self.lead else {
            return;
        };
        lead.in_flight = proposals.len();
        lead.awaits_acks = step.awaits_acks;
        let idle = proposals.is_empty();
        if !idle {
            let second = now / 1_000;
            lead.steps = if lead.steps.0 == second {
                (second, lead.steps.1 + 1)
            } else {
                (second, 1)
            };
            if lead.steps.1 > STEPS_PER_SECOND_MAX {
                self.fail("the leader does not come to rest");
            }
        }
        for proposal in proposals {
            self.propose(proposal, Origin::Step(foreseen.take()));
        }
        if let (true, Some(wake_at)) = (idle, step.wake_at) {
            // Wait at least 1 ms, or an expired timer that produces no change would loop forever.
            self.look_by((now + wake_at.ms_since(cluster_now)).max(now + 1));
        }
    }

    /// Handles an entry that the leader has applied: updates the agents and schedules a step.
    pub(crate) fn leader_applied(&mut self, applied: &Applied, origin: Origin) {
        match origin {
            Origin::Step(_) => {
                if let Some(lead) = &mut self.lead {
                    lead.in_flight = lead.in_flight.saturating_sub(1);
                }
            }
            Origin::Arrival {
                agent,
                session,
                epoch,
                greeting,
            } => {
                self.begin_session(agent, session, epoch, &greeting);
                self.full_report(agent, session, greeting.reports);
            }
            Origin::Reports | Origin::Operator => {}
        }
        if !applied.events.is_empty() {
            self.tell_agents(applied);
        }
        self.look_soon();
    }

    fn begin_session(&mut self, agent: usize, session: SessionId, epoch: u64, greeting: &Greeting) {
        let node = self.agents[agent].node;
        let now = self.now;
        let Some(lead) = &mut self.lead else {
            return;
        };
        let cluster_now = lead.now(now);
        lead.seen.session_opened(node, session, epoch, cluster_now);
        let set = assignments_for(&self.managers[lead.manager].state, node);
        let update = convert::complete(&set);
        lead.sessions.insert(
            agent,
            Session {
                id: session,
                epoch,
                connection: greeting.connection,
                obeyed: greeting.obeyed,
                set,
            },
        );
        self.send_down(agent, Down::Welcome(session, epoch));
        self.send_down(agent, Down::Update(Box::new(update)));
    }

    fn tell_agents(&mut self, applied: &Applied) {
        let Some(lead) = &mut self.lead else {
            return;
        };
        let state = &self.managers[lead.manager].state;
        let batches = [std::sync::Arc::new(applied.events.clone().into())];
        let mut updates = Vec::new();
        for (agent, session) in &mut lead.sessions {
            let news = News::of(&batches, &session.set.view);
            let difference = session.set.follow(state, news.as_ref());
            if !difference.is_empty() {
                updates.push((*agent, convert::increment(difference)));
            }
        }
        if applied.index.is_multiple_of(LOOK_ENTRIES) {
            self.check_told();
        }
        for (agent, update) in updates {
            self.send_down(agent, Down::Update(Box::new(update)));
        }
    }

    /// Checks that each session's incrementally updated assignments match a full recomputation.
    pub(crate) fn check_told(&self) {
        let (Some(lead), Some(state)) = (&self.lead, self.leader_state()) else {
            return;
        };
        for (agent, session) in &lead.sessions {
            let anew = assignments_for(state, self.agents[*agent].node);
            let missed = Difference::between(&session.set, &anew);
            if !missed.is_empty() {
                self.fail(&format!("agent {agent} was not told of {missed:?}"));
            }
        }
    }

    /// Handles a message from an agent to the leader of `term`.
    pub(crate) fn hear(&mut self, term: u64, agent: usize, up: Up) {
        if self.lead.as_ref().is_none_or(|lead| lead.term != term) || !self.agents[agent].linked {
            return;
        }
        match up {
            Up::Hello(greeting) => self.hear_hello(agent, greeting),
            Up::Heartbeat(session, applied) => self.hear_heartbeat(agent, session, applied),
            Up::Reports(session, reports) => self.take_reports(agent, session, reports),
            Up::Unknown(session, tasks) => self.judge_unknown(agent, session, &tasks),
            Up::Engine(session, voice) => self.hear_engine(agent, session, voice),
            Up::Broken(session) => self.end_session(agent, session),
        }
    }

    fn hear_hello(&mut self, agent: usize, greeting: Box<Greeting>) {
        let node = self.agents[agent].node;
        let Some(lead) = &mut self.lead else {
            return;
        };
        let cluster_now = lead.now(self.now);
        let Some(stored) = self.managers[lead.manager].state.node(node) else {
            return;
        };
        let news = Arrival {
            description: self.agents[agent].description.clone(),
            boot_id: greeting.boot.clone(),
            addr: None,
        };
        let (epoch, change) = arrival(stored, news, cluster_now);
        let session = self.ids.session(cluster_now);
        let mut group = Group::new();
        group.change(change);
        let cause = Cause {
            actor: Actor::Node(node),
            action: "session".to_owned(),
        };
        let proposal = Proposal::new(cluster_now, cause, vec![group]);
        self.propose(
            proposal,
            Origin::Arrival {
                agent,
                session,
                epoch,
                greeting,
            },
        );
    }

    fn hear_heartbeat(&mut self, agent: usize, session: SessionId, applied: u64) {
        let node = self.agents[agent].node;
        let now = self.now;
        let Some(lead) = &mut self.lead else {
            return;
        };
        let cluster_now = lead.now(now);
        let before = lead.seen.node(node).map(|known| known.applied_index);
        let known = lead.seen.heartbeat(node, session, applied, cluster_now).is_ok();
        let moved = known && before.is_some_and(|before| before < applied);
        let state = self.managers[lead.manager]
            .state
            .node(node)
            .map(|node| node.status.state);
        let awaited = moved && lead.awaits_acks;
        if awaited || (known && state != Some(NodeState::Ready)) {
            self.look_soon();
        }
        let answer = if known { Down::Heard } else { Down::Stale(session) };
        self.send_down_unordered(agent, answer);
    }

    fn hear_engine(&mut self, agent: usize, session: SessionId, voice: EngineVoice) {
        let (node, now) = (self.agents[agent].node, self.now);
        if let Some(lead) = &mut self.lead {
            let cluster_now = lead.now(now);
            if lead.seen.engine(node, session, voice, cluster_now).is_ok() {
                self.look_soon();
            }
        }
    }

    fn end_session(&mut self, agent: usize, session: SessionId) {
        let node = self.agents[agent].node;
        let Some(lead) = &mut self.lead else {
            return;
        };
        lead.seen.session_closed(node, session);
        if lead.sessions.get(&agent).is_some_and(|open| open.id == session) {
            lead.sessions.remove(&agent);
        }
        self.look_soon();
    }

    fn full_report(&mut self, agent: usize, session: SessionId, reports: Vec<(TaskId, TaskStatus)>) {
        let ids: Vec<TaskId> = reports.iter().map(|(task, _)| *task).collect();
        self.take_reports(agent, session, reports);
        let verdicts = self.verdicts(agent, session, &ids);
        self.tally.verdicts(&verdicts);
        let removed: Vec<_> = verdicts
            .into_iter()
            .filter(|(_, verdict)| *verdict == Verdict::Remove)
            .collect();
        if !removed.is_empty() {
            self.send_down(agent, Down::Verdicts(removed));
        }
    }

    fn judge_unknown(&mut self, agent: usize, session: SessionId, tasks: &[TaskId]) {
        let verdicts = self.verdicts(agent, session, tasks);
        self.tally.verdicts(&verdicts);
        self.send_down(agent, Down::Verdicts(verdicts));
    }

    fn verdicts(&self, agent: usize, session: SessionId, tasks: &[TaskId]) -> Vec<(TaskId, Verdict)> {
        let open = self.lead.as_ref().and_then(|lead| lead.sessions.get(&agent));
        let (Some(open), Some(state)) = (open.filter(|open| open.id == session), self.leader_state()) else {
            return Vec::new();
        };
        judge(state, self.agents[agent].node, open.obeyed, tasks)
    }

    /// Records task status reports in the leader's memory, and proposes those with a replicated state to the
    /// log.
    fn take_reports(&mut self, agent: usize, session: SessionId, reports: Vec<(TaskId, TaskStatus)>) {
        let (node, now) = (self.agents[agent].node, self.now);
        let Some(lead) = &mut self.lead else {
            return;
        };
        let Some(epoch) = lead
            .sessions
            .get(&agent)
            .filter(|open| open.id == session)
            .map(|open| open.epoch)
        else {
            return;
        };
        let cluster_now = lead.now(now);
        let mut groups = Vec::new();
        for (task, status) in reports {
            // The leader keeps the message in memory only for transient states.
            let message = if is_transient(status.state) {
                status.message.clone()
            } else {
                String::new()
            };
            let progress = Progress {
                node,
                state: status.state,
                message,
                since: cluster_now,
                moved_at: cluster_now,
            };
            let heard = lead.seen.task(task, session, progress).is_ok();
            if !heard || is_transient(status.state) || status.state < TaskState::Ready {
                continue;
            }
            let status = TaskStatus {
                since: cluster_now,
                epoch,
                version: 0,
                running_since: None,
                ..status
            };
            let mut group = Group::new();
            group.change(Change::TaskStatus {
                task,
                node,
                status: Box::new(status),
            });
            groups.push(group);
        }
        if !groups.is_empty() {
            let cause = Cause {
                actor: Actor::Node(node),
                action: "report".to_owned(),
            };
            self.propose_report(Proposal::new(cluster_now, cause, groups));
        }
    }
}

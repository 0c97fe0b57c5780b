//! Invariants that need a view of the whole cluster: agents act only on committed decisions, each task has
//! one container, repeated requests are idempotent, and no containers are left over.
//!
//! These checks are the simulation's test oracle, and a violation ends the run with `World::fail`. The
//! numbers refer to the invariants in `manager/core/README.md`. A step is one pass of the leader's decision
//! logic.

use std::collections::{BTreeMap, BTreeSet};

use shoal_agent::task::{StopCause, TaskAction};
use shoal_core::dispatcher::liveness::HeartbeatPolicy;
use shoal_core::draft::EvictionBudget;
use shoal_core::invariants::{self, Transition};
use shoal_core::state::{Applied, Change, Object, Proposal, State, StateEvent, TransactionResult};
use shoal_proto::id::{RequestId, TaskId};
use shoal_proto::object::node::NodeState;
use shoal_proto::object::reason::Reason;
use shoal_proto::object::task::TaskState;
use shoal_proto::object::update::RolloutDirection;
use shoal_proto::time::Timestamp;

use crate::agents::Agent;
use crate::coverage::CoveragePoint;
use crate::ground_truth::GroundTruth;
use crate::managers::Precomputed;
use crate::world::World;

/// The history of a run that the checks depend on.
#[derive(Debug, Default)]
pub(crate) struct Oracle {
    /// All tasks created so far.
    pub(crate) created: BTreeSet<TaskId>,
    /// The actual history of the containers.
    pub(crate) ground_truth: GroundTruth,
    /// Tasks that an agent was explicitly instructed to remove.
    pub(crate) removal_commanded: BTreeSet<TaskId>,
    /// The first result of each request.
    first_results: BTreeMap<RequestId, Vec<TransactionResult>>,
}

impl World {
    /// Checks invariant 7: a repeated request returns its first result and changes no state.
    pub(crate) fn check_idempotency(&mut self, request: RequestId, applied: &Applied) {
        let first = self.oracle.first_results.get(&request).cloned();
        match first {
            Some(first) if first.iter().any(Result::is_ok) => {
                self.coverage.count(CoveragePoint::RequestDeduplicated);
                if applied.results != first || !applied.events.is_empty() {
                    self.fail(&format!("repeated request {request} was applied twice"));
                }
            }
            _ => drop(self.oracle.first_results.insert(request, applied.results.clone())),
        }
    }

    /// Checks invariant 26: a failed update rolls back to the content of the last good revision, unless that
    /// content is the one that failed.
    pub(crate) fn check_rollback_target(&self, before: &State, applied: &Applied) {
        let content_of = |state: &State, id| state.revision(id).map(|revision| revision.digest);
        for event in &applied.events {
            let (Some(Object::Service(old)), Some(Object::Service(new))) = (event.before(), event.after())
            else {
                continue;
            };
            // The automatic rollback that this entry started, if any.
            let rollback = new.rollout.as_ref().filter(|candidate| {
                let is_new = old
                    .rollout
                    .as_ref()
                    .is_none_or(|rollout| rollout.to != candidate.to);
                let failed = matches!(candidate.reason, Some(Reason::TooManyFailures { .. }));
                candidate.direction == RolloutDirection::Rollback && failed && is_new
            });
            let good_content = old.good_revision.and_then(|id| content_of(before, id));
            let good_content =
                good_content.filter(|digest| Some(*digest) != content_of(before, old.revision));
            if let (Some(candidate), Some(good_content)) = (rollback, good_content)
                && content_of(self.committed_state(), candidate.to) != Some(good_content)
            {
                self.fail(&format!(
                    "service {} rolled back to a revision other than its last good one",
                    new.name
                ));
            }
        }
    }

    /// Checks a step's decisions against the state that the leader read, which may be outdated by the time
    /// they commit.
    ///
    /// If the step changes tasks and is a single entry, returns the result of applying it. Most such entries
    /// are the next in the log, which can then reuse the result.
    pub(crate) fn check_step(
        &mut self,
        base: &State,
        proposals: &[Proposal],
        now: Timestamp,
    ) -> Option<Box<Precomputed>> {
        // Only task changes are checked. Many steps only prune old tasks.
        let is_checked = |change: &Change| matches!(change, Change::Put(Object::Task(_)));
        let transactions = proposals.iter().flat_map(|proposal| &proposal.transactions);
        if !transactions
            .flat_map(|transaction| &transaction.changes)
            .any(is_checked)
        {
            return None;
        }
        let (first, rest) = proposals.split_first()?;
        let mut after = base.clone();
        let mut applied = after.apply(base.index() + 1, first);
        for proposal in rest {
            let index = after.index() + 1;
            applied.events.extend(after.apply(index, proposal).events);
        }
        let transition = Transition {
            before: base,
            after: &after,
            events: &applied.events,
        };
        if let Some(violation) = invariants::check_decisions(&transition).first() {
            self.fail(&format!("{violation}\n{}", self.dump_state()));
        }
        if matches!(
            EvictionBudget::compute(&after, now),
            EvictionBudget::Limited { left: 0, .. }
        ) {
            self.coverage.count(CoveragePoint::EvictionLimitReached);
        }
        self.check_traffic(base, &after, now);
        rest.is_empty().then(|| {
            let base_version = (base.index(), base.checksum());
            Box::new(Precomputed {
                base: base_version,
                after,
                applied,
            })
        })
    }

    /// Checks invariant 31: a new leader marks no node down before it has led for a full heartbeat timeout.
    pub(crate) fn check_grace_period(&self, base: &State, proposals: &[Proposal], led_ms: u64) {
        if led_ms >= HeartbeatPolicy::of(base).timeout_ms() {
            return;
        }
        let transactions = proposals.iter().flat_map(|proposal| &proposal.transactions);
        for change in transactions.flat_map(|transaction| &transaction.changes) {
            if let Change::NodeStatus { node, status } = change
                && status.state == NodeState::Down
            {
                self.fail(&format!(
                    "node {node} was marked down only {led_ms} ms after the election"
                ));
            }
        }
    }

    /// Records the tasks that an entry created.
    pub(crate) fn record_created_tasks(&mut self, applied: &Applied) {
        for event in &applied.events {
            if let StateEvent::Put {
                before: None,
                after: Object::Task(task),
            } = event
            {
                self.oracle.created.insert(task.id);
            }
        }
    }

    /// Checks that an agent starts a container only for a task that the log assigned to its node. It
    /// stops or removes a running container only on a committed decision, or because its health check or hook
    /// failed or was interrupted.
    pub(crate) fn check_action(&self, agent: usize, action: &TaskAction) {
        let task = self.committed_state().task(action.task());
        let node = self.agents[agent].node;
        match action {
            TaskAction::Start(id, _) => {
                if task.is_some_and(|task| task.plan.node != Some(node)) {
                    self.fail(&format!(
                        "agent {agent} starts task {id}, which is not assigned to its node"
                    ));
                }
                if !self.oracle.created.contains(id) {
                    self.fail(&format!(
                        "agent {agent} starts task {id}, which was never created"
                    ));
                }
            }
            TaskAction::Stop(id, container) | TaskAction::Remove(id, container) => {
                let runs = self.agents[agent].running_task(container) == Some(*id);
                let wanted = task
                    .is_some_and(|task| task.plan.desired.wants_to_run() && !task.status.state.is_terminal());
                let record = self.agents[agent].local.records.get(id);
                let is_local_cause = |cause: &StopCause| {
                    matches!(
                        cause,
                        StopCause::Unhealthy(_) | StopCause::Hook(_) | StopCause::Interrupted
                    )
                };
                let is_local_failure =
                    record.is_some_and(|record| record.stop_cause.as_ref().is_some_and(is_local_cause));
                let removed = &self.agents[agent].local.assignments.removed;
                let removed_implicitly = removed.contains(id) && !self.oracle.removal_commanded.contains(id);
                if removed_implicitly || (runs && wanted && !is_local_failure) {
                    self.fail(&format!(
                        "agent {agent} stops task {id} without a command from the leader"
                    ));
                }
            }
            TaskAction::Prepare(_) | TaskAction::Cancel(_) | TaskAction::PostStart(..) => {}
        }
    }

    /// Checks invariant 13: a node runs at most one container per task, and never runs a task together with
    /// the predecessor from which it inherits its reservation.
    pub(crate) fn check_containers(&self, agent: usize) {
        let (node, running) = (self.agents[agent].node, self.agents[agent].running());
        if let Some(violation) = invariants::check_containers(self.committed_state(), node, &running).first()
        {
            self.fail(&format!("{violation}"));
        }
    }

    /// Checks the invariants of a settled cluster, including invariant 14: each member runs containers for
    /// exactly the tasks that the state records as running.
    pub fn check_settled(&self) {
        let violations = invariants::check_settled(self.committed_state());
        if let Some(first) = violations.first() {
            let all: Vec<_> = violations.iter().map(ToString::to_string).collect();
            self.fail(&format!("{first}\nof {all:?}\n{}", self.dump_state()));
        }
        let is_member = |agent: &&Agent| self.committed_state().node(agent.node).is_some();
        for (index, agent) in self
            .agents
            .iter()
            .enumerate()
            .filter(|(_, agent)| is_member(agent))
        {
            let running: BTreeSet<TaskId> = agent.running().into_keys().collect();
            let tasks = self.committed_state().tasks_on_node(agent.node);
            let expected = tasks
                .filter(|task| task.status.state == TaskState::Running)
                .map(|task| task.id);
            let expected: BTreeSet<TaskId> = expected.collect();
            if running != expected {
                let message = format!("agent {index} runs {running:?}, but the state has {expected:?}");
                self.fail(&format!("{message}\n{}", self.dump_state()));
            }
        }
    }

    /// Returns all running containers, by host and task.
    pub fn all_running(&self) -> BTreeMap<(usize, TaskId), Vec<String>> {
        let per_agent = self.agents.iter().enumerate();
        per_agent
            .flat_map(|(index, agent)| {
                agent
                    .running()
                    .into_iter()
                    .map(move |(task, c)| ((index, task), c))
            })
            .collect()
    }

    /// Formats the nodes, services and tasks for a failure message.
    pub(crate) fn dump_state(&self) -> String {
        let state = self.committed_state();
        let mut lines = Vec::new();
        for node in state.nodes() {
            let (node_state, availability) = (node.status.state, node.plan.availability);
            lines.push(format!(
                "node {} {} {node_state} {availability} epoch {}",
                node.id,
                node.name(),
                node.status.epoch
            ));
        }
        for service in state.services() {
            let rollout = service
                .rollout
                .as_ref()
                .map(|rollout| (rollout.state, rollout.reason.clone()));
            lines.push(format!(
                "service {} {:?} {rollout:?}",
                service.name, service.settings.mode
            ));
            for task in state.tasks_of_service(service.id) {
                let plan = &task.plan;
                let (state, message) = (task.status.state, &task.status.message);
                let node = plan.node.map_or("-", |node| hostname_of(self, node));
                lines.push(format!(
                    "  {} slot {} on {node}: {} wanted, is {state} ({message}) pending {:?} stop {:?} replaces {:?} \
                     inherits {:?} after {:?} since {}",
                    task.id, plan.slot, plan.desired, plan.pending, plan.stop_reason, plan.replaces, plan.inherits_from,
                    plan.start_after, task.status.since.as_ms()
                ));
            }
        }
        lines.join("\n")
    }
}

fn hostname_of(world: &World, node: shoal_proto::id::NodeId) -> &str {
    let agent = world.agents.iter().find(|agent| agent.node == node);
    agent.map_or("?", |agent| agent.hostname.as_str())
}

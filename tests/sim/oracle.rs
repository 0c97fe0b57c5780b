//! Invariants that need a view of the whole cluster: agents act only on committed decisions, each task has
//! one container, repeated requests are idempotent, and no containers are left over.

use std::collections::{BTreeMap, BTreeSet};

use shoal_agent::task::{Action, Ending};
use shoal_core::dispatcher::liveness::silence_max_ms;
use shoal_core::invariants::{self, Transition};
use shoal_core::orchestrator::evict::Allowance;
use shoal_core::state::{Applied, Change, Event as Changed, GroupResult, Object, Proposal, State};
use shoal_proto::id::{RequestId, TaskId};
use shoal_proto::node::NodeState;
use shoal_proto::reason::Reason;
use shoal_proto::task::TaskState;
use shoal_proto::time::Timestamp;
use shoal_proto::update::Direction;

use crate::agents::Agent;
use crate::managers::Foreseen;
use crate::tally::Met;
use crate::truth::Truth;
use crate::world::World;

/// The history of a run that the checks depend on.
#[derive(Debug, Default)]
pub(crate) struct Oracle {
    /// All tasks created so far.
    pub(crate) made: BTreeSet<TaskId>,
    /// The actual history of the containers.
    pub(crate) truth: Truth,
    /// Tasks that an agent was explicitly instructed to remove.
    pub(crate) dismissed: BTreeSet<TaskId>,
    /// The first result of each request.
    answers: BTreeMap<RequestId, Vec<GroupResult>>,
}

impl World {
    /// Checks invariant 7: a repeated request returns its first result and changes no state.
    pub(crate) fn check_answer(&mut self, request: RequestId, applied: &Applied) {
        let first = self.oracle.answers.get(&request).cloned();
        match first {
            Some(first) if first.iter().any(Result::is_ok) => {
                self.tally.count(Met::CallRemembered);
                if applied.results != first || !applied.events.is_empty() {
                    self.fail(&format!("call {request} came again and was carried out again"));
                }
            }
            _ => drop(self.oracle.answers.insert(request, applied.results.clone())),
        }
    }

    /// Checks invariant 26: a failed update rolls back to the content of the last good revision, unless that
    /// content is the one that failed.
    pub(crate) fn check_way_back(&self, before: &State, applied: &Applied) {
        let content = |state: &State, id| state.revision(id).map(|revision| revision.digest);
        for event in &applied.events {
            let (Some(Object::Service(old)), Some(Object::Service(new))) = (event.before(), event.after())
            else {
                continue;
            };
            let turned = new.rollout.as_ref().filter(|back| {
                let is_new = old.rollout.as_ref().is_none_or(|rollout| rollout.to != back.to);
                let failed = matches!(back.reason, Some(Reason::TooManyFailures { .. }));
                back.direction == Direction::Rollback && failed && is_new
            });
            let good = old.good_revision.and_then(|id| content(before, id));
            let good = good.filter(|good| Some(*good) != content(before, old.revision));
            if let (Some(back), Some(good)) = (turned, good)
                && content(self.front(), back.to) != Some(good)
            {
                self.fail(&format!("service {} goes back to what was not good", new.name));
            }
        }
    }

    /// Checks a step's decisions against the state that the leader read, which may be outdated by the time
    /// they commit.
    ///
    /// If the step changes tasks and is a single entry, returns the result of applying it. Most such entries
    /// are the next in the log, which can then reuse the result.
    pub(crate) fn check_choice(
        &mut self,
        saw: &State,
        proposals: &[Proposal],
        now: Timestamp,
    ) -> Option<Box<Foreseen>> {
        // Only task changes are checked. Many steps only prune old tasks.
        let is_judged = |change: &Change| matches!(change, Change::Put(Object::Task(_)));
        let groups = proposals.iter().flat_map(|proposal| &proposal.groups);
        if !groups.flat_map(|group| &group.changes).any(is_judged) {
            return None;
        }
        let (first, rest) = proposals.split_first()?;
        let mut after = saw.clone();
        let mut applied = after.apply(saw.index() + 1, first);
        for proposal in rest {
            let index = after.index() + 1;
            applied.events.extend(after.apply(index, proposal).events);
        }
        let transition = Transition {
            before: saw,
            after: &after,
            events: &applied.events,
        };
        if let Some(violation) = invariants::check_choice(&transition).first() {
            self.fail(&format!("{violation}\n{}", self.picture()));
        }
        if matches!(Allowance::of(&after, now), Allowance::Limited { left: 0, .. }) {
            self.tally.count(Met::EvictionsUsedUp);
        }
        self.check_traffic(saw, &after, now);
        rest.is_empty().then(|| {
            let on = (saw.index(), saw.trail());
            Box::new(Foreseen { on, after, applied })
        })
    }

    /// Checks invariant 31: a new leader marks no node down before it has led for a full heartbeat timeout.
    pub(crate) fn check_patience(&self, saw: &State, proposals: &[Proposal], led_ms: u64) {
        if led_ms >= silence_max_ms(saw.cluster_spec()) {
            return;
        }
        let groups = proposals.iter().flat_map(|proposal| &proposal.groups);
        for change in groups.flat_map(|group| &group.changes) {
            if let Change::NodeStatus { node, status } = change
                && status.state == NodeState::Down
            {
                self.fail(&format!(
                    "node {node} is called down by who leads for {led_ms} ms"
                ));
            }
        }
    }

    /// Records the tasks that an entry created.
    pub(crate) fn count_changes(&mut self, applied: &Applied) {
        for event in &applied.events {
            if let Changed::Put {
                before: None,
                after: Object::Task(task),
            } = event
            {
                self.oracle.made.insert(task.id);
            }
        }
    }

    /// Checks invariant 12: an agent starts a container only for a task that the log assigned to its node. It
    /// stops or removes a running container only on a committed decision, or because its health check or hook
    /// failed or was interrupted.
    pub(crate) fn check_action(&self, agent: usize, action: &Action) {
        let task = self.front().task(action.task());
        let node = self.agents[agent].node;
        match action {
            Action::Start(id, _) => {
                if task.is_some_and(|task| task.plan.node != Some(node)) {
                    self.fail(&format!("agent {agent} starts task {id}, which is not its own"));
                }
                if !self.oracle.made.contains(id) {
                    self.fail(&format!("agent {agent} starts task {id}, which nobody made"));
                }
            }
            Action::Stop(id, container) | Action::Remove(id, container) => {
                let runs = self.agents[agent].task_that_runs(container) == Some(*id);
                let wanted = task
                    .is_some_and(|task| task.plan.desired.wants_to_run() && !task.status.state.is_terminal());
                let record = self.agents[agent].local.records.get(id);
                let own = |ending: &Ending| {
                    matches!(
                        ending,
                        Ending::Unhealthy(_) | Ending::Hook(_) | Ending::Interrupted
                    )
                };
                let own = record.is_some_and(|record| record.ending.as_ref().is_some_and(own));
                let removed = &self.agents[agent].local.assignments.removed;
                let presumed = removed.contains(id) && !self.oracle.dismissed.contains(id);
                if presumed || (runs && wanted && !own) {
                    self.fail(&format!("agent {agent} stops task {id} without a word"));
                }
            }
            Action::Prepare(_) | Action::Cancel(_) | Action::PostStart(..) => {}
        }
    }

    /// Checks invariant 13: a node runs at most one container per task, and never runs a task together with
    /// the predecessor from which it inherits its reservation.
    pub(crate) fn check_containers(&self, agent: usize) {
        let (node, running) = (self.agents[agent].node, self.agents[agent].running());
        if let Some(violation) = invariants::check_containers(self.front(), node, &running).first() {
            self.fail(&format!("{violation}"));
        }
    }

    /// Checks the invariants of a settled cluster, including invariant 14: each member runs containers for
    /// exactly the tasks that the state records as running.
    pub fn check_settled(&self) {
        let violations = invariants::check_settled(self.front());
        if let Some(first) = violations.first() {
            let all: Vec<_> = violations.iter().map(ToString::to_string).collect();
            self.fail(&format!("{first}\nof {all:?}\n{}", self.picture()));
        }
        let members = |agent: &&Agent| self.front().node(agent.node).is_some();
        for (at, agent) in self.agents.iter().enumerate().filter(|(_, agent)| members(agent)) {
            let running: BTreeSet<TaskId> = agent.running().into_keys().collect();
            let tasks = self.front().tasks_on_node(agent.node);
            let should = tasks
                .filter(|task| task.status.state == TaskState::Running)
                .map(|task| task.id);
            let should: BTreeSet<TaskId> = should.collect();
            if running != should {
                let what = format!("agent {at} runs {running:?}, the state says {should:?}");
                self.fail(&format!("{what}\n{}", self.picture()));
            }
        }
    }

    /// Returns all running containers, by host and task.
    #[must_use]
    pub fn all_running(&self) -> BTreeMap<(usize, TaskId), Vec<String>> {
        let per_agent = self.agents.iter().enumerate();
        per_agent
            .flat_map(|(at, agent)| agent.running().into_iter().map(move |(task, c)| ((at, task), c)))
            .collect()
    }

    /// Formats the nodes, services and tasks for a failure message.
    pub(crate) fn picture(&self) -> String {
        let state = self.front();
        let mut lines = Vec::new();
        for node in state.nodes() {
            let (s, a) = (node.status.state, node.plan.availability);
            lines.push(format!(
                "node {} {} {s} {a} epoch {}",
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
                let node = plan.node.map_or("-", |node| state_name(self, node));
                lines.push(format!(
                    "  {} slot {} on {node}: {} wanted, is {state} ({message}) pending {:?} stop {:?} replaces {:?} \
                     inherits {:?} after {:?} since {}",
                    task.id, plan.slot, plan.desired, plan.pending, plan.stop_reason, plan.replaces, plan.inherits,
                    plan.start_after, task.status.since.as_ms()
                ));
            }
        }
        lines.join("\n")
    }
}

fn state_name(world: &World, node: shoal_proto::id::NodeId) -> &str {
    let agent = world.agents.iter().find(|agent| agent.node == node);
    agent.map_or("?", |agent| agent.hostname.as_str())
}

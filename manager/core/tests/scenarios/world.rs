//! A deterministic in-memory cluster for tests: one state, one leader and simulated agents.
//!
//! The leader's transactions are applied directly, without Raft, and time advances only when the
//! test advances it. All invariants are checked after every applied entry. Tests can inject node failures,
//! leader changes and write conflicts.

pub(crate) mod agent;
mod data;
mod lease;
pub(crate) mod log;
pub(crate) mod net;

use std::collections::BTreeMap;

use shoal_core::controllers::rebalance::automatic::AutoRebalancer;
use shoal_core::controllers::rebalance::request_moves;
use shoal_core::controllers::stack_outcome::reconcile_stack;
use shoal_core::ids::IdSource;
use shoal_core::invariants::{self, Transition};
use shoal_core::leader::Leader;
use shoal_core::ops::service::ServicePlan;
use shoal_core::ops::service::revise::ReviseRequest;
use shoal_core::ports::rollback_warnings;
use shoal_core::seen::Seen;
use shoal_core::state::{Change, Proposal, State, Transaction};
use shoal_proto::id::{NodeId, ServiceId, TaskId};
use shoal_proto::object::cluster::{Cluster, ClusterSpec, RootCa};
use shoal_proto::object::node::{Node, NodeDescription, NodePlan, NodeState, NodeStatus};
use shoal_proto::object::service::Service;
use shoal_proto::object::task::Task;
use shoal_proto::object::{Actor, Cause, Meta};
use shoal_proto::spec::generic::{self, GenericResources, ResourceRequest, ResourceRequests};
use shoal_proto::spec::resources::Resources;
use shoal_proto::time::Timestamp;

use agent::{Agent, ImageBehavior};

/// Step limit for settling. Exceeding it means that two components keep undoing each other's changes.
const STEPS_MAX: usize = 400;

/// A callback that inspects the state.
pub(crate) type Watcher = Box<dyn FnMut(&State)>;

/// How a new leader times out unresponsive nodes and slow tasks, and delays repeated moves.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum FailoverTimeouts {
    /// Timeouts restart at the election, as in production.
    Restart,
    /// Timeouts continue from the previous leader.
    Keep,
}

/// The simulated cluster.
pub(crate) struct World {
    pub(crate) state: State,
    /// The leader's in-memory record of agent sessions and heartbeats.
    pub(crate) seen: Seen,
    pub(crate) leader: Leader,
    rebalancer: AutoRebalancer,
    pub(crate) ids: IdSource,
    pub(crate) now: Timestamp,
    pub(crate) started_at: Timestamp,
    pub(crate) agents: BTreeMap<NodeId, Agent>,
    /// Container behavior by image name.
    pub(crate) image_behaviors: BTreeMap<String, ImageBehavior>,
    /// The IDs of the images that a script has built on all nodes, by tag and by ID.
    pub(crate) local_images: BTreeMap<String, String>,
    /// Short task names, numbered per slot in order of creation.
    pub(crate) names: BTreeMap<TaskId, String>,
    /// The number of tasks created in each slot.
    pub(crate) tasks_created: BTreeMap<String, usize>,
    /// Hostnames, including those of removed nodes.
    pub(crate) nodes: BTreeMap<NodeId, String>,
    /// The event log since it was last cleared.
    pub(crate) log: Vec<String>,
    /// Called after every applied entry.
    pub(crate) watcher: Option<Watcher>,
    /// Drops every nth transaction that the leader proposes, to simulate a conflict. Zero disables this.
    pub(crate) contention: usize,
    /// The number of reconcile passes so far.
    pub(crate) passes: usize,
    /// The passes that saw a new state or proposed changes.
    pub(crate) steps: Vec<usize>,
    /// The pass before which the leader changes.
    pub(crate) failover_at: Option<(usize, FailoverTimeouts)>,
    /// The state's index at the last pass.
    last_index: u64,
    /// The number of transactions that the leader has proposed under contention.
    proposed_transactions: usize,
    /// The time at which the leader has requested its next pass.
    wake_at: Option<Timestamp>,
    /// Incremented at each leader change, so that each leader generates different ids.
    leader_seed: u64,
}

impl World {
    pub(crate) fn new(seed: u64) -> Self {
        let now = Timestamp::from_ms(1_000_000_000);
        let mut world = Self {
            state: State::default(),
            seen: Seen::new(now),
            leader: Leader::new(IdSource::from_seed(seed)),
            rebalancer: AutoRebalancer::default(),
            ids: IdSource::from_seed(seed ^ 0xfeed),
            now,
            started_at: now,
            agents: BTreeMap::new(),
            image_behaviors: BTreeMap::new(),
            local_images: BTreeMap::new(),
            names: BTreeMap::new(),
            nodes: BTreeMap::new(),
            tasks_created: BTreeMap::new(),
            log: Vec::new(),
            watcher: None,
            contention: 0,
            passes: 0,
            steps: Vec::new(),
            failover_at: None,
            last_index: 0,
            proposed_transactions: 0,
            wake_at: None,
            leader_seed: seed,
        };
        let cluster = Cluster::new(
            world.ids.cluster(now),
            shoal_proto::level::CURRENT,
            RootCa::default(),
        );
        let mut transaction = Transaction::new();
        transaction.put(cluster);
        world.apply(vec![transaction]);
        world
    }

    /// Applies the transactions as one log entry and checks all invariants.
    pub(crate) fn apply(&mut self, transactions: Vec<Transaction>) {
        self.apply_for(Cause::default(), transactions);
    }

    /// Like [`Self::apply`], with the cause that is stored on the written objects.
    pub(crate) fn apply_for(&mut self, cause: Cause, transactions: Vec<Transaction>) {
        if transactions.is_empty() {
            return;
        }
        let before = self.state.clone();
        let proposal = Proposal::new(self.now, cause, transactions);
        proposal.check_limits().expect("a proposal within the limits");
        let applied = self.state.apply(before.index() + 1, &proposal);
        let conflict = applied.results.iter().find_map(|result| result.as_ref().err());
        if let Some(conflict) = conflict.filter(|_| self.contention == 0) {
            panic!("conflict without another writer: {conflict}\n{}", self.log_text());
        }
        let transition = Transition {
            before: &before,
            after: &self.state,
            events: &applied.events,
        };
        let mut violations = invariants::check(&transition);
        violations.extend(invariants::check_guards(&before, &proposal, &applied));
        if self.contention == 0 {
            violations.extend(invariants::check_decisions(&transition));
        }
        log::log_changes(self, &before);
        assert!(
            violations.is_empty(),
            "{}\n{}",
            join(&violations),
            self.log_text()
        );
        if let Some(mut watcher) = self.watcher.take() {
            watcher(&self.state);
            self.watcher = Some(watcher);
        }
    }

    /// Returns the event log as text.
    pub(crate) fn log_text(&self) -> String {
        self.log.join("\n")
    }

    /// Runs one reconcile pass. Returns whether it proposed any change.
    pub(crate) fn step(&mut self) -> bool {
        self.passes += 1;
        if let Some((_, timeouts)) = self.failover_at.filter(|(pass, _)| *pass == self.passes) {
            let timers = (self.seen.clone(), std::mem::take(&mut self.rebalancer));
            self.change_leader();
            if timeouts == FailoverTimeouts::Keep {
                (self.seen, self.rebalancer) = timers;
            }
        }
        let index = self.state.index();
        let has_changes = self.reconcile_stacks() || self.reconcile() || self.rebalance();
        if std::mem::replace(&mut self.last_index, index) != index || has_changes {
            self.steps.push(self.passes);
        }
        has_changes
    }

    /// Applies the first stack change that is due, and returns whether there was one.
    fn reconcile_stacks(&mut self) -> bool {
        let due = self
            .state
            .stacks()
            .find_map(|stack| reconcile_stack(&self.state, &mut self.ids, self.now, stack));
        let Some((transaction, action)) = due else {
            return false;
        };
        log::log_line(self, action);
        self.apply(vec![transaction]);
        true
    }

    /// Requests the automatic move that is due, and returns whether there was one.
    fn rebalance(&mut self) -> bool {
        let due = self.rebalancer.next_move(&self.state, self.now);
        self.apply(Vec::from_iter(due.map(|due| request_moves(&self.state, &[due]))));
        due.is_some()
    }

    fn reconcile(&mut self) -> bool {
        self.heartbeats();
        self.renew_leases();
        let mut step = self.leader.step(&self.state, &self.seen, self.now);
        if step.transactions.is_empty() && !step.heartbeat_requests.is_empty() {
            // The agents respond to a roll call at once.
            self.heartbeats();
            step = self.leader.step(&self.state, &self.seen, self.now);
        }
        if !step.heartbeat_requests.is_empty() {
            step.wake_by(self.now);
        }
        self.wake_at = step.wake_at;
        let has_changes = !step.transactions.is_empty();
        if self.contention > 0 {
            self.check_decisions(&step.transactions);
        }
        let transactions = self.drop_conflicting(step.transactions);
        self.apply(transactions);
        has_changes
    }

    /// Checks the leader's placement choices as if no transaction were rejected.
    fn check_decisions(&self, transactions: &[Transaction]) {
        let mut after = self.state.clone();
        let proposal = Proposal::new(self.now, Cause::default(), transactions.to_vec());
        let applied = after.apply(self.state.index() + 1, &proposal);
        let violations = invariants::check_decisions(&Transition {
            before: &self.state,
            after: &after,
            events: &applied.events,
        });
        assert!(
            violations.is_empty(),
            "{}\n{}",
            join(&violations),
            self.log_text()
        );
    }

    /// Drops the transactions that are chosen to conflict. Transactions that depend on them then fail with a real
    /// conflict.
    fn drop_conflicting(&mut self, mut transactions: Vec<Transaction>) -> Vec<Transaction> {
        if self.contention > 0 {
            transactions.retain(|_| {
                self.proposed_transactions += 1;
                !self.proposed_transactions.is_multiple_of(self.contention)
            });
        }
        transactions
    }

    /// Runs the leader and the agents until both are idle, without advancing time.
    pub(crate) fn settle(&mut self) {
        for _ in 0..STEPS_MAX {
            let decided = self.step();
            let worked = self.work() | self.report_leases();
            if !decided && !worked && self.wake_at.is_none_or(|at| at > self.now) {
                return;
            }
        }
        panic!("not settled after {STEPS_MAX} steps:\n{}", self.log_text());
    }

    /// Advances time by `ms`, and settles the cluster at every wake-up on the way.
    pub(crate) fn advance(&mut self, ms: u64) {
        let end = self.now + ms;
        self.settle();
        while self.now < end {
            self.pass_time(end);
            self.settle();
        }
    }

    /// Advances time to the next possible event, but not past `end`.
    pub(crate) fn pass_time(&mut self, end: Timestamp) {
        let agents = self
            .agents
            .values()
            .filter_map(|agent| agent.wakes_at(self.now))
            .min();
        let next = [self.wake_at, agents].into_iter().flatten().min().unwrap_or(end);
        // Agents send a heartbeat every two seconds.
        self.now = next.min(self.now + 2_000).min(end).max(self.now + 1);
    }

    /// Replaces the leader with a new one that has only the replicated state.
    pub(crate) fn change_leader(&mut self) {
        self.leader_seed += 1;
        self.leader = Leader::new(IdSource::from_seed(self.leader_seed << 32));
        self.rebalancer = AutoRebalancer::default();
        self.seen = Seen::new(self.now);
        for agent in self.agents.values().filter(|agent| agent.alive) {
            self.seen
                .session_opened(agent.id, agent.session, agent.epoch, self.now);
        }
    }

    pub(crate) fn add_node(&mut self, name: &str, resources: Resources) -> NodeId {
        // Ids with the same timestamp sort randomly. Advance the clock to keep nodes in creation order.
        self.now = self.now + 1;
        let id = self.ids.node(self.now);
        let description = NodeDescription {
            hostname: name.to_owned(),
            os: "linux".to_owned(),
            arch: "x86_64".to_owned(),
            level: shoal_proto::level::CURRENT,
            resources,
            ..NodeDescription::default()
        };
        let status = NodeStatus {
            state: NodeState::Ready,
            since: self.now,
            epoch: 1,
            description: Some(description),
            ..NodeStatus::default()
        };
        let node = Node {
            id,
            meta: Meta::default(),
            plan: NodePlan::default(),
            status,
        };
        let session = self.ids.session(self.now);
        self.nodes.insert(id, name.to_owned());
        self.agents.insert(id, Agent::new(id, session));
        self.seen.session_opened(id, session, 1, self.now);
        let mut transaction = Transaction::new();
        transaction.put(node);
        self.apply(vec![transaction]);
        id
    }

    pub(crate) fn node_named(&self, name: &str) -> Node {
        let found = self.state.nodes().find(|node| node.name() == name);
        Node::clone(found.unwrap_or_else(|| panic!("no node {name}")))
    }

    pub(crate) fn change_cluster(&mut self, change: impl FnOnce(&mut ClusterSpec)) {
        let mut cluster = Cluster::clone(self.state.cluster().expect("a cluster"));
        change(&mut cluster.spec);
        let mut transaction = Transaction::new();
        transaction.put(cluster);
        self.apply(vec![transaction]);
    }

    pub(crate) fn change_node(&mut self, name: &str, change: impl FnOnce(&mut Node)) {
        let mut node = self.node_named(name);
        change(&mut node);
        let mut transaction = Transaction::new();
        transaction.put(node);
        self.apply(vec![transaction]);
    }

    pub(crate) fn change_description(&mut self, name: &str, change: impl FnOnce(&mut NodeDescription)) {
        self.change_node_status(name, |status| {
            change(status.description.as_mut().expect("the node has a description"));
        });
    }

    pub(crate) fn change_node_status(&mut self, name: &str, change: impl FnOnce(&mut NodeStatus)) {
        let node = self.node_named(name);
        let mut status = node.status;
        change(&mut status);
        let mut transaction = Transaction::new();
        transaction.change(Change::NodeStatus {
            node: node.id,
            status: Box::new(status),
        });
        self.apply(vec![transaction]);
    }

    pub(crate) fn service_named(&self, name: &str) -> Service {
        Service::clone(
            self.state
                .service_named(name)
                .unwrap_or_else(|| panic!("no service {name}")),
        )
    }

    /// Plans and applies an operator request. Logs the error and returns `None` if it is rejected.
    pub(crate) fn operator<E: std::fmt::Display>(
        &mut self,
        operation: impl FnOnce(&mut ReviseRequest<'_>) -> Result<ServicePlan, E>,
    ) -> Option<ServiceId> {
        let state = self.state.clone();
        let mut request = ReviseRequest {
            state: &state,
            ids: &mut self.ids,
            now: self.now,
            writer: "ann",
        };
        match operation(&mut request) {
            Ok(planned) => {
                for warning in rollback_warnings(&state, &planned.transaction) {
                    log::log_line(self, format!("warning: {warning}"));
                }
                if !planned.transaction.is_empty() {
                    let actor = Actor::Operator("ann".to_owned());
                    self.apply_for(
                        Cause {
                            actor,
                            action: String::new(),
                        },
                        vec![planned.transaction],
                    );
                }
                Some(planned.service.id)
            }
            Err(error) => {
                log::log_line(self, format!("refused: {error}"));
                None
            }
        }
    }

    pub(crate) fn running(&self, service: ServiceId) -> Vec<Task> {
        let tasks = self.state.tasks_of_service(service);
        let running = tasks.filter(|task| task.status.state == shoal_proto::object::task::TaskState::Running);
        running.map(|task| Task::clone(task)).collect()
    }
}

fn join<T: std::fmt::Display>(all: &[T]) -> String {
    all.iter().map(ToString::to_string).collect::<Vec<_>>().join("\n")
}

/// Parses a node's generic resources, such as `gpu=a,b,licence=2`. The text may be empty.
pub(crate) fn parse_generic_resources(text: &str) -> GenericResources {
    let parse = |text| generic::parse(text).expect("generic resources such as gpu=a,b");
    Some(text)
        .filter(|text| !text.is_empty())
        .map(parse)
        .unwrap_or_default()
}

/// Parses a task's request for one generic resource kind, such as `gpu=1`. The text may be empty.
pub(crate) fn parse_generic_request(text: &str) -> ResourceRequests {
    let parse = |text| generic::parse_request(text).expect("a resource request such as gpu=1");
    let request = Some(text).filter(|text| !text.is_empty()).map(parse);
    let request = request.map(|(kind, quantity)| (kind, ResourceRequest::new(quantity)));
    request.into_iter().collect()
}

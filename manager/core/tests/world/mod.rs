//! A small cluster for tests: a state, a leader, and agents that do what they are told at once unless told
//! otherwise. Time moves only when a test says so. Every applied entry is checked against all invariants.
#![allow(dead_code, reason = "each test program uses its part")]

pub(crate) mod agent;
pub(crate) mod net;
pub(crate) mod tell;

use std::collections::BTreeMap;

use shoal_core::dispatcher::seen::Seen;
use shoal_core::ids::IdSource;
use shoal_core::invariants::{self, Transition};
use shoal_core::leader::Leader;
use shoal_core::service::Planned;
use shoal_core::service::revise::Request;
use shoal_core::stack::outcome::follow;
use shoal_core::state::{Change, Group, Proposal, State};
use shoal_proto::cluster::{Cluster, RootCa};
use shoal_proto::generic::{self, Things, Wish, Wishes};
use shoal_proto::id::{NodeId, ServiceId, TaskId};
use shoal_proto::node::{Node, NodeDescription, NodePlan, NodeState, NodeStatus};
use shoal_proto::object::{Actor, Cause, Meta};
use shoal_proto::resources::Resources;
use shoal_proto::service::Service;
use shoal_proto::task::Task;
use shoal_proto::time::Timestamp;

use agent::{Agent, Habit};

/// Steps without an end mean that two parts undo each other's work.
const STEPS_MAX: usize = 400;

/// Looks at a state.
pub(crate) type Watcher = Box<dyn FnMut(&State)>;

/// How long a new leader waits for silent nodes and slow tasks.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Patience {
    /// From its own beginning, as a real one does.
    Anew,
    /// No longer than the old one would have.
    AsBefore,
}

/// A cluster.
pub(crate) struct World {
    pub(crate) state: State,
    pub(crate) seen: Seen,
    pub(crate) leader: Leader,
    pub(crate) ids: IdSource,
    pub(crate) now: Timestamp,
    pub(crate) began: Timestamp,
    pub(crate) agents: BTreeMap<NodeId, Agent>,
    /// What containers of an image do.
    pub(crate) habits: BTreeMap<String, Habit>,
    /// Short names of tasks in the order of their making.
    pub(crate) names: BTreeMap<TaskId, String>,
    /// How many tasks each slot had.
    pub(crate) made: BTreeMap<String, usize>,
    /// Hostnames, also of nodes that are gone.
    pub(crate) nodes: BTreeMap<NodeId, String>,
    /// What was decided since the last look.
    pub(crate) told: Vec<String>,
    /// Looked at after every applied entry.
    pub(crate) watcher: Option<Watcher>,
    /// Every so manieth group of a step meets a conflict; zero for none.
    pub(crate) contention: usize,
    /// Looks of the leader so far.
    pub(crate) looks: usize,
    /// Those of them that found something new or decided something: the steps of a story.
    pub(crate) steps: Vec<usize>,
    /// Before which look another manager takes over.
    pub(crate) cut_at: Option<(usize, Patience)>,
    /// Index of the state at the last look.
    looked_at: u64,
    decided: usize,
    wake_at: Option<Timestamp>,
    leaders: u64,
}

impl World {
    pub(crate) fn new(seed: u64) -> Self {
        let now = Timestamp::from_ms(1_000_000_000);
        let mut world = Self {
            state: State::default(),
            seen: Seen::new(now),
            leader: Leader::new(IdSource::from_seed(seed)),
            ids: IdSource::from_seed(seed ^ 0xfeed),
            now,
            began: now,
            agents: BTreeMap::new(),
            habits: BTreeMap::new(),
            names: BTreeMap::new(),
            nodes: BTreeMap::new(),
            made: BTreeMap::new(),
            told: Vec::new(),
            watcher: None,
            contention: 0,
            looks: 0,
            steps: Vec::new(),
            cut_at: None,
            looked_at: 0,
            decided: 0,
            wake_at: None,
            leaders: seed,
        };
        let cluster = Cluster::founded(world.ids.cluster(now), 1, RootCa::default());
        let mut group = Group::new();
        group.put(cluster);
        world.apply(vec![group]);
        world
    }

    /// Applies groups as one entry and checks every invariant.
    pub(crate) fn apply(&mut self, groups: Vec<Group>) {
        self.apply_for(Cause::default(), groups);
    }

    pub(crate) fn apply_for(&mut self, cause: Cause, groups: Vec<Group>) {
        if groups.is_empty() {
            return;
        }
        let before = self.state.clone();
        let proposal = Proposal::new(self.now, cause, groups);
        proposal.check_limits().expect("a proposal within the limits");
        let applied = self.state.apply(before.index() + 1, &proposal);
        let conflict = applied.results.iter().find_map(|result| result.as_ref().err());
        if let Some(conflict) = conflict.filter(|_| self.contention == 0) {
            panic!("conflict without another writer: {conflict}\n{}", self.story());
        }
        let transition = Transition {
            before: &before,
            after: &self.state,
            events: &applied.events,
        };
        let mut broken = invariants::check(&transition);
        broken.extend(invariants::check_guards(&before, &proposal, &applied));
        if self.contention == 0 {
            broken.extend(invariants::check_choice(&transition));
        }
        tell::tell(self, &before);
        assert!(broken.is_empty(), "{}\n{}", join(&broken), self.story());
        if let Some(mut watcher) = self.watcher.take() {
            watcher(&self.state);
            self.watcher = Some(watcher);
        }
    }

    /// What was told so far.
    pub(crate) fn story(&self) -> String {
        self.told.join("\n")
    }

    /// One look of the leader; whether it changed anything.
    pub(crate) fn step(&mut self) -> bool {
        self.looks += 1;
        if let Some((_, patience)) = self.cut_at.filter(|(look, _)| *look == self.looks) {
            let seen = self.seen.clone();
            self.change_leader();
            if patience == Patience::AsBefore {
                self.seen = seen;
            }
        }
        let index = self.state.index();
        let any = self.follow_stacks() || self.decide();
        if std::mem::replace(&mut self.looked_at, index) != index || any {
            self.steps.push(self.looks);
        }
        any
    }

    fn follow_stacks(&mut self) -> bool {
        let due = self
            .state
            .stacks()
            .find_map(|stack| follow(&self.state, &mut self.ids, self.now, stack));
        let Some((group, words)) = due else {
            return false;
        };
        tell::say(self, words);
        self.apply(vec![group]);
        true
    }

    fn decide(&mut self) -> bool {
        self.heartbeats();
        let step = self.leader.step(&self.state, &self.seen, self.now);
        self.wake_at = step.wake_at;
        let any = !step.groups.is_empty();
        if self.contention > 0 {
            self.check_choice(&step.groups);
        }
        let groups = self.contended(step.groups);
        self.apply(groups);
        any
    }

    /// What was chosen is judged as if nothing of it met a conflict.
    fn check_choice(&self, groups: &[Group]) {
        let mut after = self.state.clone();
        let proposal = Proposal::new(self.now, Cause::default(), groups.to_vec());
        let applied = after.apply(self.state.index() + 1, &proposal);
        let broken = invariants::check_choice(&Transition {
            before: &self.state,
            after: &after,
            events: &applied.events,
        });
        assert!(broken.is_empty(), "{}\n{}", join(&broken), self.story());
    }

    /// Without those groups that are to meet a conflict: nothing of them is applied, and whatever stood on them meets
    /// one, too.
    fn contended(&mut self, mut groups: Vec<Group>) -> Vec<Group> {
        if self.contention > 0 {
            groups.retain(|_| {
                self.decided += 1;
                !self.decided.is_multiple_of(self.contention)
            });
        }
        groups
    }

    /// Lets leader and agents work until nothing happens at this moment.
    pub(crate) fn settle(&mut self) {
        for _ in 0..STEPS_MAX {
            let decided = self.step();
            let worked = self.work();
            if !decided && !worked && self.wake_at.is_none_or(|at| at > self.now) {
                return;
            }
        }
        panic!("no end after {STEPS_MAX} steps:\n{}", self.story());
    }

    /// Moves time, stopping wherever the leader asked to look.
    pub(crate) fn advance(&mut self, ms: u64) {
        let end = self.now + ms;
        self.settle();
        while self.now < end {
            self.pass_time(end);
            self.settle();
        }
    }

    /// Moves time to where something could happen next, at most to `end`.
    pub(crate) fn pass_time(&mut self, end: Timestamp) {
        let agents = self
            .agents
            .values()
            .filter_map(|agent| agent.wakes_at(self.now))
            .min();
        let next = [self.wake_at, agents].into_iter().flatten().min().unwrap_or(end);
        // Heartbeats come every two seconds.
        self.now = next.min(self.now + 2_000).min(end).max(self.now + 1);
    }

    /// Another manager leads: it knows nothing but the state.
    pub(crate) fn change_leader(&mut self) {
        self.leaders += 1;
        self.leader = Leader::new(IdSource::from_seed(self.leaders << 32));
        self.seen = Seen::new(self.now);
        for agent in self.agents.values().filter(|agent| agent.alive) {
            self.seen
                .session_opened(agent.id, agent.session, agent.epoch, self.now);
        }
    }

    pub(crate) fn add_node(&mut self, name: &str, resources: Resources) -> NodeId {
        // Ids of one moment have no order; a story reads better with one.
        self.now = self.now + 1;
        let id = self.ids.node(self.now);
        let description = NodeDescription {
            hostname: name.to_owned(),
            os: "linux".to_owned(),
            arch: "x86_64".to_owned(),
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
        let mut group = Group::new();
        group.put(node);
        self.apply(vec![group]);
        id
    }

    pub(crate) fn node_named(&self, name: &str) -> Node {
        let found = self.state.nodes().find(|node| node.name() == name);
        Node::clone(found.unwrap_or_else(|| panic!("no node {name}")))
    }

    pub(crate) fn change_node(&mut self, name: &str, change: impl FnOnce(&mut Node)) {
        let mut node = self.node_named(name);
        change(&mut node);
        let mut group = Group::new();
        group.put(node);
        self.apply(vec![group]);
    }

    pub(crate) fn change_description(&mut self, name: &str, change: impl FnOnce(&mut NodeDescription)) {
        self.change_node_status(name, |status| {
            change(status.description.as_mut().expect("an agent that spoke"));
        });
    }

    pub(crate) fn change_node_status(&mut self, name: &str, change: impl FnOnce(&mut NodeStatus)) {
        let node = self.node_named(name);
        let mut status = node.status;
        change(&mut status);
        let mut group = Group::new();
        group.change(Change::NodeStatus {
            node: node.id,
            status: Box::new(status),
        });
        self.apply(vec![group]);
    }

    pub(crate) fn service_named(&self, name: &str) -> Service {
        Service::clone(
            self.state
                .service_named(name)
                .unwrap_or_else(|| panic!("no service {name}")),
        )
    }

    /// Does what an operator asks for and says what is refused.
    pub(crate) fn operator<E: std::fmt::Display>(
        &mut self,
        ask: impl FnOnce(&mut Request<'_>) -> Result<Planned, E>,
    ) -> Option<ServiceId> {
        let state = self.state.clone();
        let mut request = Request {
            state: &state,
            ids: &mut self.ids,
            now: self.now,
            writer: "ann",
        };
        match ask(&mut request) {
            Ok(planned) => {
                if !planned.group.is_empty() {
                    let actor = Actor::Operator("ann".to_owned());
                    self.apply_for(
                        Cause {
                            actor,
                            action: String::new(),
                        },
                        vec![planned.group],
                    );
                }
                Some(planned.service.id)
            }
            Err(error) => {
                tell::say(self, format!("refused: {error}"));
                None
            }
        }
    }

    /// Tasks of a service that run, by node.
    pub(crate) fn running(&self, service: ServiceId) -> Vec<Task> {
        let tasks = self.state.tasks_of_service(service);
        let running = tasks.filter(|task| task.status.state == shoal_proto::task::TaskState::Running);
        running.map(|task| Task::clone(task)).collect()
    }
}

fn join<T: std::fmt::Display>(all: &[T]) -> String {
    all.iter().map(ToString::to_string).collect::<Vec<_>>().join("\n")
}

/// What a node lends: `gpu=a,b,licence=2`, or nothing.
pub(crate) fn lent(text: &str) -> Things {
    let read = |text| generic::parse(text).expect("things such as gpu=a,b");
    Some(text)
        .filter(|text| !text.is_empty())
        .map(read)
        .unwrap_or_default()
}

/// What a task asks for of one kind: `gpu=1`, or nothing.
pub(crate) fn needs(text: &str) -> Wishes {
    let read = |text| generic::wish(text).expect("a wish such as gpu=1");
    let wish = Some(text).filter(|text| !text.is_empty()).map(read);
    let wish = wish.map(|(kind, quantity)| (kind, Wish::of(quantity)));
    wish.into_iter().collect()
}

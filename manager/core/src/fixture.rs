//! Test fixture that builds small clusters from objects with default settings.
//!
//! Each helper that changes the state applies one Raft log entry.
//!
//! Tests pass the replica count to `service` and the slot number to `task`. A slot is one replica's position
//! in a service, counted from 1. Helpers write objects directly, so no reconciliation happens until a test
//! calls `settle`.

use std::sync::Arc;

use shoal_proto::digest::Digest;
use shoal_proto::id::{NetworkId, NodeId, RevisionId, ServiceId, TaskId};
use shoal_proto::object::cluster::{Cluster, RootCa};
use shoal_proto::object::network::{Network, NetworkSpec};
use shoal_proto::object::node::{Node, NodeDescription, NodePlan, NodeState, NodeStatus};
use shoal_proto::object::service::{
    NetworkTarget, Revision, SchedulingMode, Service, ServiceSettings, Slot, SlotKey, TaskNetwork,
    TaskTemplate,
};
use shoal_proto::object::task::{DesiredState, Task, TaskPlan, TaskState, TaskStatus};
use shoal_proto::object::update::RolloutDirection;
use shoal_proto::object::{Cause, Meta};
use shoal_proto::spec::container::{Mount, MountKind};
use shoal_proto::spec::generic;
use shoal_proto::spec::resources::Resources;
use shoal_proto::time::Timestamp;

use crate::allocator::subnet;
use crate::ids::IdSource;
use crate::invariants::{self, Transition};
use crate::leader::Leader;
use crate::ops::service::revise::ReviseRequest;
use crate::ops::service::{ServiceEffect, ServicePlan};
use crate::orchestrator::update::new_rollout;
use crate::seen::Seen;
use crate::state::{Applied, Change, Object, Proposal, State, StateEvent, Transaction};

/// Returns a mount of the local volume `name` at `/data`.
pub(crate) fn volume_mount(name: &str) -> Mount {
    Mount {
        destination: "/data".to_owned(),
        read_only: false,
        kind: MountKind::volume(name),
    }
}

/// A service of a [`Fixture`], with the revision that its new tasks get.
#[derive(Debug, Clone, Copy)]
pub(crate) struct TestService {
    pub(crate) id: ServiceId,
    pub(crate) revision: RevisionId,
}

impl TestService {
    pub(crate) const fn with_revision(self, revision: RevisionId) -> Self {
        Self { revision, ..self }
    }
}

/// A cluster state with its own id source and clock.
pub(crate) struct Fixture {
    pub(crate) state: State,
    pub(crate) ids: IdSource,
    pub(crate) now: Timestamp,
    /// The state before the last entry.
    previous_state: State,
    /// The events of the last entry.
    last_events: Vec<StateEvent>,
    /// Events since the last call to `take_events`.
    events: Vec<StateEvent>,
}

impl Fixture {
    /// Creates a state that contains only the cluster object.
    pub(crate) fn new() -> Self {
        let mut fixture = Self {
            state: State::default(),
            ids: IdSource::from_seed(1),
            now: Timestamp::from_ms(1_000_000),
            previous_state: State::default(),
            last_events: Vec::new(),
            events: Vec::new(),
        };
        let cluster = Cluster::new(
            fixture.ids.cluster(fixture.now),
            shoal_proto::level::CURRENT,
            RootCa::default(),
        );
        fixture.put(cluster);
        fixture
    }

    /// Returns a copy of a stored task.
    pub(crate) fn get_task(&self, id: TaskId) -> Task {
        Task::clone(self.state.task(id).unwrap())
    }

    /// Applies one proposal at the next index.
    pub(crate) fn apply(&mut self, proposal: &Proposal) -> Applied {
        self.previous_state = self.state.clone();
        let applied = self.state.apply(self.state.index() + 1, proposal);
        self.last_events.clone_from(&applied.events);
        self.events.extend(applied.events.iter().cloned());
        applied
    }

    /// Returns the events since the previous call.
    pub(crate) fn take_events(&mut self) -> Vec<StateEvent> {
        std::mem::take(&mut self.events)
    }

    /// Returns the events of the last entry.
    pub(crate) fn last_events(&self) -> &[StateEvent] {
        &self.last_events
    }

    fn last_transition(&self) -> Transition<'_> {
        Transition {
            before: &self.previous_state,
            after: &self.state,
            events: &self.last_events,
        }
    }

    /// Returns the names of the invariants that the last entry violated.
    pub(crate) fn violations(&self) -> Vec<&'static str> {
        let violations = invariants::check(&self.last_transition());
        violations
            .into_iter()
            .map(|violation| violation.property)
            .collect()
    }

    /// Treats the last entry as a leader step, and returns the names of the decision rules that it violated.
    pub(crate) fn decision_violations(&self) -> Vec<&'static str> {
        let violations = invariants::check_decisions(&self.last_transition());
        violations
            .into_iter()
            .map(|violation| violation.property)
            .collect()
    }

    /// Applies `transactions` as one entry.
    pub(crate) fn transactions(&mut self, transactions: Vec<Transaction>) -> Applied {
        self.apply(&Proposal::new(self.now, Cause::default(), transactions))
    }

    /// Plans and applies a service request by the operator `writer`. Returns the stored service and the
    /// request's effect.
    pub(crate) fn submit<E>(
        &mut self,
        writer: &str,
        build: impl FnOnce(&mut ReviseRequest<'_>) -> Result<ServicePlan, E>,
    ) -> Result<(Service, ServiceEffect), E> {
        let state = self.state.clone();
        let mut request = ReviseRequest {
            state: &state,
            ids: &mut self.ids,
            now: self.now,
            writer,
        };
        let planned = build(&mut request)?;
        if !planned.transaction.is_empty() {
            self.transactions(vec![planned.transaction]);
        }
        let stored = self.state.service(planned.service.id).expect("stored");
        Ok((Service::clone(stored), planned.effect))
    }

    /// Applies one transaction and returns its result.
    pub(crate) fn transaction(
        &mut self,
        build: impl FnOnce(&mut Transaction),
    ) -> crate::state::TransactionResult {
        let mut transaction = Transaction::new();
        build(&mut transaction);
        self.transactions(vec![transaction]).results.remove(0)
    }

    /// Writes an object with its usual guards.
    pub(crate) fn put(&mut self, object: impl Into<Object>) {
        let object = object.into();
        self.transaction(|transaction| {
            transaction.put(object);
        })
        .unwrap();
    }

    /// Applies one change without a guard.
    pub(crate) fn change(&mut self, change: Change) {
        self.transaction(|transaction| {
            transaction.change(change);
        })
        .unwrap();
    }

    /// Adds a ready node with four cores and 8 GiB of memory. Nodes are named `n1`, `n2` and so on.
    pub(crate) fn node(&mut self) -> NodeId {
        let id = self.ids.node(self.now);
        let description = NodeDescription {
            level: shoal_proto::level::CURRENT,
            hostname: format!("n{}", self.state.nodes().count() + 1),
            os: "linux".to_owned(),
            arch: "x86_64".to_owned(),
            resources: Resources {
                nano_cpus: 4_000_000_000,
                memory_bytes: 8 << 30,
                pids: 0,
            },
            ..NodeDescription::default()
        };
        let status = NodeStatus {
            state: NodeState::Ready,
            epoch: 1,
            description: Some(description),
            ..NodeStatus::default()
        };
        self.put(Node {
            id,
            meta: Meta::default(),
            plan: NodePlan::default(),
            status,
        });
        id
    }

    /// Advances the clock by a second and marks the node down.
    pub(crate) fn mark_down(&mut self, node: NodeId) {
        self.now = self.now + 1_000;
        let mut status = self.state.node(node).unwrap().status.clone();
        (status.state, status.since) = (NodeState::Down, self.now);
        self.change(Change::NodeStatus {
            node,
            status: Box::new(status),
        });
    }

    /// Sets the generic resources that a node advertises, such as `gpu=a,b,licence=2`.
    pub(crate) fn advertise(&mut self, node: NodeId, resources: &str) {
        let mut status = self.state.node(node).unwrap().status.clone();
        status.description.as_mut().unwrap().generic = Some(generic::parse(resources).unwrap());
        self.change(Change::NodeStatus {
            node,
            status: Box::new(status),
        });
    }

    /// Adds a network with `subnet`, or with the next free subnet if `subnet` is empty.
    pub(crate) fn network(&mut self, name: &str, subnet: &str) -> NetworkId {
        self.network_with(name, subnet, |_| {})
    }

    /// Adds a network after applying `edit` to its spec.
    pub(crate) fn network_with(
        &mut self,
        name: &str,
        subnet: &str,
        edit: impl FnOnce(&mut NetworkSpec),
    ) -> NetworkId {
        let id = self.ids.network(self.now);
        let mut spec = NetworkSpec {
            name: name.to_owned(),
            subnet: subnet.to_owned(),
            ..NetworkSpec::default()
        };
        edit(&mut spec);
        let subnet = subnet::allocate(&self.state, &spec).unwrap();
        self.put(Network {
            subnet: Some(subnet),
            ..Network::new(id, None, spec)
        });
        id
    }

    /// Adds a replicated service attached to `networks`, with its first revision.
    pub(crate) fn service_on(&mut self, name: &str, replicas: u64, networks: &[NetworkId]) -> TestService {
        let attachment = |id: &NetworkId| TaskNetwork::new(NetworkTarget::Cluster(*id));
        let template = TaskTemplate {
            networks: networks.iter().map(attachment).collect(),
            ..TaskTemplate::default()
        };
        self.service_with(name, SchedulingMode::Replicated { replicas }, template)
    }

    /// Adds a replicated service with its first revision.
    pub(crate) fn service(&mut self, name: &str, replicas: u64) -> TestService {
        self.service_with(
            name,
            SchedulingMode::Replicated { replicas },
            TaskTemplate::default(),
        )
    }

    /// Adds a service with its first revision.
    pub(crate) fn service_with(
        &mut self,
        name: &str,
        mode: SchedulingMode,
        template: TaskTemplate,
    ) -> TestService {
        let id = self.ids.service(self.now);
        let revision = self.revision(id, 1, template);
        let settings = ServiceSettings {
            mode,
            ..ServiceSettings::default()
        };
        self.put(Service {
            id,
            meta: Meta::default(),
            name: name.to_owned(),
            stack: None,
            settings,
            setting_writers: Default::default(),
            settings_changed_at: Default::default(),
            revision,
            previous_revision: None,
            good_revision: None,
            last_revision_number: 1,
            previous_settings: None,
            rollout: None,
            removed_at: None,
            stopped_replicas: None,
            addresses: Vec::new(),
            job: None,
            waits_for: Vec::new(),
            live_set: 0,
            rollback_settings: None,
            retried_at: None,
            earlier_ports: Vec::new(),
            earlier_images: Vec::new(),
            fallback_set: None,
            good_ports: None,
            skipped_templates: Vec::new(),
            runs: None,
            registry_credentials: Vec::new(),
            docker_write: None,
            release: None,
        });
        TestService { id, revision }
    }

    /// Adds a revision to a service.
    pub(crate) fn revision(&mut self, service: ServiceId, number: u64, template: TaskTemplate) -> RevisionId {
        let id = self.ids.revision(self.now);
        let digest = Digest::of(&number.to_be_bytes());
        self.put(Revision {
            id,
            meta: Meta::default(),
            service,
            number,
            digest,
            template: Arc::new(template),
        });
        id
    }

    /// Adds a task in `state` to a slot of a replicated service.
    pub(crate) fn task(
        &mut self,
        service: TestService,
        slot: u64,
        node: Option<NodeId>,
        state: TaskState,
    ) -> TaskId {
        self.task_with(service, slot, node, |task| task.status.state = state)
    }

    /// Adds an assigned task to a slot of a replicated service, after applying `edit` to it.
    pub(crate) fn task_with(
        &mut self,
        service: TestService,
        slot: u64,
        node: Option<NodeId>,
        edit: impl FnOnce(&mut Task),
    ) -> TaskId {
        let id = self.ids.task(self.now);
        let plan = TaskPlan {
            node,
            ..TaskPlan::new(
                service.id,
                SlotKey::Number(slot),
                service.revision,
                DesiredState::Running,
            )
        };
        let state = TaskState::Assigned;
        let status = TaskStatus {
            state,
            since: self.now,
            epoch: 1,
            ..TaskStatus::default()
        };
        let mut task = Task {
            id,
            meta: Meta::default(),
            plan,
            status,
        };
        edit(&mut task);
        self.put(task);
        id
    }

    /// Adds a running task that listens on a port.
    pub(crate) fn server(&mut self, service: TestService, slot: u64, node: NodeId) -> TaskId {
        let id = self.task(service, slot, Some(node), TaskState::Running);
        let status = Box::new(TaskStatus {
            listening: Some(vec![80]),
            ..self.get_task(id).status.clone()
        });
        self.change(Change::TaskStatus {
            task: id,
            node,
            status,
        });
        id
    }

    /// Pins a slot of a replicated service to the node that holds its volumes.
    pub(crate) fn pin_slot(&mut self, service: TestService, slot: u64, node: NodeId) {
        self.put(Slot {
            volume_node: Some(node),
            ..Slot::new(service.id, SlotKey::Number(slot), service.revision)
        });
    }

    /// Starts a rolling update of a service to the revision `to`.
    pub(crate) fn begin_rollout(&mut self, service: ServiceId, to: RevisionId) {
        let started_at = self.now;
        self.edit_service(service, |service| {
            let from = std::mem::replace(&mut service.revision, to);
            service.previous_revision = Some(from);
            service.rollout = Some(new_rollout(RolloutDirection::Update, from, to, started_at));
        });
    }

    pub(crate) fn edit_task(&mut self, id: TaskId, edit: impl FnOnce(&mut Task)) {
        let mut task = Task::clone(self.state.task(id).unwrap());
        edit(&mut task);
        self.put(task);
    }

    pub(crate) fn edit_service(&mut self, id: ServiceId, edit: impl FnOnce(&mut Service)) {
        let mut service = Service::clone(self.state.service(id).unwrap());
        edit(&mut service);
        self.put(service);
    }

    pub(crate) fn edit_node(&mut self, id: NodeId, edit: impl FnOnce(&mut Node)) {
        let mut node = Node::clone(self.state.node(id).unwrap());
        edit(&mut node);
        self.put(node);
    }

    pub(crate) fn edit_network(&mut self, id: NetworkId, edit: impl FnOnce(&mut Network)) {
        let mut network = Network::clone(self.state.network(id).unwrap());
        edit(&mut network);
        self.put(network);
    }

    /// Runs leader steps until the state stops changing. Simulated agents start and stop their tasks
    /// immediately.
    pub(crate) fn settle(&mut self, leader: &mut Leader) {
        for _ in 0..100 {
            let step = leader.step(&self.state, &Seen::new(self.now), self.now);
            let index = self.state.index();
            if !step.transactions.is_empty() {
                self.transactions(step.transactions);
            }
            let active = self.state.tasks().filter(|task| !task.status.state.is_terminal());
            for task in active.cloned().collect::<Vec<_>>() {
                let next_state = match task.plan.desired {
                    DesiredState::Ready => TaskState::Ready,
                    DesiredState::Running | DesiredState::Complete => TaskState::Running,
                    DesiredState::Shutdown | DesiredState::Remove => TaskState::Shutdown,
                };
                if let Some(node) = task.plan.node.filter(|_| task.status.state < next_state) {
                    self.report(task.id, node, next_state, 1);
                }
            }
            if self.state.index() == index {
                return;
            }
        }
        panic!("the leader does not settle");
    }

    /// Returns the node of each running task.
    pub(crate) fn running_on(&self) -> Vec<NodeId> {
        let running = self
            .state
            .tasks()
            .filter(|task| task.status.state == TaskState::Running);
        running.filter_map(|task| task.plan.node).collect()
    }

    /// Applies an agent's status report for a task. `epoch` numbers the node's session, and is 1 for a new
    /// fixture node.
    pub(crate) fn report(&mut self, task: TaskId, node: NodeId, state: TaskState, epoch: u64) {
        let status = TaskStatus {
            state,
            since: self.now,
            epoch,
            ..TaskStatus::default()
        };
        self.change(Change::TaskStatus {
            task,
            node,
            status: Box::new(status),
        });
    }
}

/// Discards the result of a call chain on a transaction, so that a closure returns `()`.
pub(crate) fn discard(_: &mut Transaction) {}

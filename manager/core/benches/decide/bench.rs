//! Benchmark fixture. Builds a state with nodes of five sizes, services and pending tasks, and records its
//! events in a watch ring as a manager does.

use shoal_core::ids::IdSource;
use shoal_core::ops::service::ServicePlan;
use shoal_core::ops::service::revise::{self, ReviseError, ReviseRequest};
use shoal_core::state::limit::WATCH_EVENTS_MAX;
use shoal_core::state::watch::{EventRing, WatchFilter, WatchResult};
use shoal_core::state::{Object, Proposal, State, StateEvent, Transaction};
use shoal_proto::id::{NodeId, TaskId};
use shoal_proto::net::overlay::{OVERLAY_NUMBER_MAX, OverlayNumber};
use shoal_proto::object::cluster::{Cluster, RootCa};
use shoal_proto::object::node::{Node, NodeDescription, NodePlan, NodeState, NodeStatus};
use shoal_proto::object::service::{
    SchedulingMode, Service, ServiceSettings, ServiceSpec, SlotKey, TaskTemplate,
};
use shoal_proto::object::task::{DesiredState, Task, TaskPlan, TaskState, TaskStatus};
use shoal_proto::object::{Cause, Meta};
use shoal_proto::spec::resources::Resources;
use shoal_proto::time::Timestamp;

/// One CPU core in nano CPUs.
pub(crate) const CORE: u64 = 1_000_000_000;
/// Core counts of the five node sizes. A node has 4 GiB of memory per core.
const CORES: [u64; 5] = [4, 8, 16, 32, 64];
/// Number of zones, the same as in the SwarmKit measurements.
const ZONES: usize = 8;

/// A cluster state with its own id source and clock.
pub(crate) struct Bench {
    pub(crate) state: State,
    pub(crate) ids: IdSource,
    pub(crate) now: Timestamp,
    /// The buffer of recent events from which a manager serves watches.
    ring: EventRing,
}

impl Bench {
    /// Creates a cluster with `nodes` nodes and no services.
    pub(crate) fn new(nodes: usize) -> Self {
        let mut bench = Self {
            state: State::default(),
            ids: IdSource::from_seed(2),
            now: Timestamp::from_ms(1_000_000_000),
            ring: EventRing::new(0, WATCH_EVENTS_MAX),
        };
        // Larger clusters would run out of overlay numbers, so they are measured without a cluster object.
        if nodes <= usize::from(OVERLAY_NUMBER_MAX) {
            let id = bench.ids.cluster(bench.now);
            bench.apply(vec![put(Cluster::new(
                id,
                shoal_proto::level::CURRENT,
                RootCa::default(),
            ))]);
        }
        for number in 0..nodes {
            let node = bench.node(number);
            bench.apply(vec![put(node)]);
        }
        bench
    }

    /// Builds a node. Consecutive numbers cycle through every combination of size, zone, architecture and
    /// disk type.
    fn node(&mut self, number: usize) -> Node {
        let cores = CORES[number % CORES.len()];
        let rest = number / CORES.len();
        let (zone, rest) = (rest % ZONES, rest / ZONES);
        let arch = ["aarch64", "x86_64", "x86_64", "x86_64"][rest % 4];
        let disk = ["ssd", "hdd", "hdd"][rest / 4 % 3];
        let description = NodeDescription {
            level: shoal_proto::level::CURRENT,
            hostname: format!("n{number}"),
            os: "linux".to_owned(),
            arch: arch.to_owned(),
            resources: Resources {
                nano_cpus: cores * CORE,
                // 4 GiB per core.
                memory_bytes: cores << 32,
                pids: 0,
            },
            ..NodeDescription::default()
        };
        let labels = [("zone", format!("z{zone}")), ("disk", disk.to_owned())];
        let overlay = u16::try_from(number + 1).ok();
        let plan = NodePlan {
            labels: labels.map(|(name, value)| (name.to_owned(), value)).into(),
            overlay: overlay.and_then(|number| OverlayNumber::new(number).ok()),
            ..NodePlan::default()
        };
        let status = NodeStatus {
            state: NodeState::Ready,
            description: Some(description),
            ..NodeStatus::default()
        };
        Node {
            id: self.ids.node(self.now),
            meta: Meta::default(),
            plan,
            status,
        }
    }

    /// Applies `transactions` as one log entry, including index updates and events. Panics on a conflict, because
    /// there is no other writer.
    pub(crate) fn apply(&mut self, transactions: Vec<Transaction>) {
        let proposal = Proposal::new(self.now, Cause::default(), transactions);
        let applied = self.state.apply(self.state.index() + 1, &proposal);
        let conflict = applied.results.iter().find_map(|result| result.as_ref().err());
        assert!(
            conflict.is_none(),
            "a conflict without another writer: {conflict:?}"
        );
        self.ring.push(applied.index, Default::default(), applied.events);
    }

    /// Returns to an earlier state.
    pub(crate) fn rewind(&mut self, state: State) {
        self.ring = EventRing::new(state.index(), WATCH_EVENTS_MAX);
        self.state = state;
    }

    /// Returns the events after `index`.
    pub(crate) fn events_since(&self, index: u64) -> Vec<StateEvent> {
        match self.ring.since(index, &WatchFilter::default()) {
            WatchResult::Events { events, .. } => events.into_iter().map(|(_, event)| event).collect(),
            WatchResult::Resync { newest } => {
                panic!("events since {index} were discarded; the newest index is {newest}")
            }
        }
    }

    /// Applies an operator request and returns the resulting service.
    pub(crate) fn submit(
        &mut self,
        build: impl FnOnce(&mut ReviseRequest<'_>) -> Result<ServicePlan, ReviseError>,
    ) -> Service {
        let state = self.state.clone();
        let mut request = ReviseRequest {
            state: &state,
            ids: &mut self.ids,
            now: self.now,
            writer: "bench",
        };
        let planned = build(&mut request).expect("the request is valid");
        self.apply(vec![planned.transaction]);
        planned.service
    }

    pub(crate) fn service(&mut self, name: String, mode: SchedulingMode, template: TaskTemplate) -> Service {
        let mut spec = ServiceSpec {
            name,
            settings: ServiceSettings::default(),
            template,
        };
        "web:1".clone_into(&mut spec.template.container.image);
        spec.settings.mode = mode;
        self.submit(|request| revise::create(request, spec, None))
    }

    /// Creates a pending task in every slot of a new service.
    pub(crate) fn add_pending_tasks(&mut self, service: &Service) -> Vec<TaskId> {
        let SchedulingMode::Replicated { replicas } = service.settings.mode else {
            return Vec::new();
        };
        let slots = 1..=replicas;
        let tasks: Vec<Task> = slots.map(|slot| self.task(service, slot, None)).collect();
        let ids = tasks.iter().map(|task| task.id).collect();
        self.apply(tasks.into_iter().map(put).collect());
        ids
    }

    /// Builds a task for a slot: running on `node`, or unscheduled if `node` is `None`.
    pub(crate) fn task(&mut self, service: &Service, slot: u64, node: Option<NodeId>) -> Task {
        let slot = SlotKey::Number(slot);
        let plan = TaskPlan {
            node,
            ..TaskPlan::new(service.id, slot, service.revision, DesiredState::Running)
        };
        let state = match node {
            Some(_) => TaskState::Running,
            None => TaskState::New,
        };
        Task {
            id: self.ids.task(self.now),
            meta: Meta::default(),
            plan,
            status: TaskStatus {
                state,
                since: self.now,
                ..TaskStatus::default()
            },
        }
    }
}

/// Returns a transaction that writes one object.
pub(crate) fn put(object: impl Into<Object>) -> Transaction {
    let mut transaction = Transaction::new();
    transaction.put(object);
    transaction
}

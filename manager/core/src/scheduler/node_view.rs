//! The scheduler's view of one node: its capacity, its reservations and its recent task failures. Derived
//! from the state and the current step's placements, and never stored.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use shoal_proto::digest::Digest;
use shoal_proto::generic::Things;
use shoal_proto::id::{NodeId, ServiceId, TaskId};
use shoal_proto::node::Node;
use shoal_proto::resources::Resources;
use shoal_proto::service::{HostPort, TaskTemplate, share_an_address};
use shoal_proto::task::{Fault, Task, TaskState};
use shoal_proto::time::Timestamp;

use crate::state::State;
use crate::vec_map::VecMap;

/// Time for which a task failure counts against its node. Same as in Swarm.
pub const FAILURE_WINDOW_MS: u64 = 5 * 60 * 1_000;

/// Number of failures of one service within the window at which a node is ranked last. Same as in Swarm.
pub const FAILURES_MANY: usize = 5;

/// The resources and host ports that one task reserves.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Demand {
    /// Reserved CPU, memory and PIDs.
    pub resources: Resources,
    /// Host ports with a fixed number.
    pub ports: BTreeSet<HostPort>,
}

/// The reservation of a task, shared with any tasks that inherit from it and counted once.
///
/// There is one per task in the cluster, so rarely used data (ports, generic resources) is kept in separate
/// maps.
#[derive(Debug, Clone)]
struct Place {
    service: ServiceId,
    /// The maximum of each resource over the tasks that share the reservation.
    held: Resources,
    /// Whether the original owner is active.
    wanted: bool,
}

/// A task that shares another task's reservation.
#[derive(Debug, Clone)]
struct Guest {
    /// The original owner of the reservation.
    place: TaskId,
    wanted: bool,
}

/// The contribution of one reservation to its node's totals.
#[derive(Debug, Clone, Copy, Default)]
struct Share {
    held: Resources,
    wanted: bool,
}

/// A node and its current usage.
#[derive(Debug, Clone)]
pub struct NodeView {
    /// The stored node object.
    pub node: Arc<Node>,
    used: Resources,
    /// Keyed by the original owner.
    places: VecMap<TaskId, Place>,
    guests: BTreeMap<TaskId, Guest>,
    active_total: u32,
    active_by_service: VecMap<ServiceId, u32>,
    failures: BTreeMap<(ServiceId, Digest), Vec<Timestamp>>,
    /// Has entries only for tasks with host ports.
    ports: BTreeMap<TaskId, BTreeSet<HostPort>>,
    /// Has entries only for tasks with generic resources.
    given: BTreeMap<TaskId, Things>,
}

impl Demand {
    /// Returns the demand of a template. Ports that the Engine assigns dynamically are left out, because they
    /// cannot conflict.
    #[must_use]
    pub fn of(template: &TaskTemplate) -> Self {
        let fixed = template.host_ports.iter().filter(|port| port.published_port != 0);
        // `extend` is faster than `collect` when there are no ports.
        let mut ports = BTreeSet::new();
        ports.extend(fixed.cloned());
        Self {
            resources: template.resources.reservations,
            ports,
        }
    }
}

impl Place {
    fn hold(&mut self, reserved: Resources) {
        let held = &mut self.held;
        held.nano_cpus = held.nano_cpus.max(reserved.nano_cpus);
        held.memory_bytes = held.memory_bytes.max(reserved.memory_bytes);
        held.pids = held.pids.max(reserved.pids);
    }
}

impl NodeView {
    /// Builds the view of a node from its tasks in `state`.
    #[must_use]
    pub fn of(state: &State, node: &Arc<Node>) -> Self {
        let mut view = Self {
            node: Arc::clone(node),
            used: Resources::default(),
            places: VecMap::default(),
            guests: BTreeMap::new(),
            active_total: 0,
            active_by_service: VecMap::default(),
            failures: BTreeMap::new(),
            ports: BTreeMap::new(),
            given: BTreeMap::new(),
        };
        for task in state.tasks_on_node(node.id) {
            view.remember(state, task);
        }
        view
    }

    fn remember(&mut self, state: &State, task: &Task) {
        let Some(revision) = state.revision(task.plan.revision) else {
            return;
        };
        if !task.status.state.is_terminal() {
            self.add_at(root_of(state, task), task, &Demand::of(&revision.template));
            return;
        }
        let failed = matches!(task.status.state, TaskState::Failed | TaskState::Rejected);
        if failed && task.status.fault == Fault::Own {
            let key = (task.plan.service, revision.digest);
            self.failures.entry(key).or_default().push(task.status.since);
        }
    }

    /// Adds a task's reservation. A task that inherits from a task on this node shares that task's
    /// reservation.
    pub fn add(&mut self, task: &Task, demand: &Demand) {
        let root = self.place(task.plan.inherits).unwrap_or(task.id);
        self.add_at(root, task, demand);
    }

    fn add_at(&mut self, root: TaskId, task: &Task, demand: &Demand) {
        let (service, wanted) = (task.plan.service, task.plan.desired.wants_to_run());
        let before = self.share(root);
        let empty = Place {
            service,
            held: Resources::default(),
            wanted: false,
        };
        let place = self.places.or_insert(root, empty);
        place.hold(demand.resources);
        if root == task.id {
            place.wanted = wanted;
        } else {
            self.guests.insert(task.id, Guest { place: root, wanted });
        }
        if !demand.ports.is_empty() {
            self.ports.insert(task.id, demand.ports.clone());
        }
        if !task.plan.given.is_empty() {
            self.given.insert(task.id, task.plan.given.clone());
        }
        self.count(service, before, self.share(root));
    }

    /// Marks a task as stopping. It keeps its reservation until it is terminal, but no longer counts as a
    /// replica.
    pub fn stop_wanting(&mut self, task: TaskId) {
        let Some(root) = self.place(Some(task)) else {
            return;
        };
        let before = self.share(root);
        if let Some(guest) = self.guests.get_mut(&task) {
            guest.wanted = false;
        } else if let Some(place) = self.places.get_mut(&task) {
            place.wanted = false;
        }
        if let Some(service) = self.places.get(&root).map(|place| place.service) {
            self.count(service, before, self.share(root));
        }
    }

    /// Returns the contribution of the reservation owned by `root`, or zero if there is none.
    fn share(&self, root: TaskId) -> Share {
        let Some(place) = self.places.get(&root) else {
            return Share::default();
        };
        let mut guests = self.guests.values().filter(|guest| guest.place == root);
        Share {
            held: place.held,
            wanted: place.wanted || guests.any(|guest| guest.wanted),
        }
    }

    fn count(&mut self, service: ServiceId, before: Share, after: Share) {
        let follow = |used: &mut u64, before: u64, after: u64| *used = *used - before + after;
        let (was, is) = (before.held, after.held);
        follow(&mut self.used.nano_cpus, was.nano_cpus, is.nano_cpus);
        follow(&mut self.used.memory_bytes, was.memory_bytes, is.memory_bytes);
        follow(&mut self.used.pids, was.pids, is.pids);
        if before.wanted != after.wanted {
            let of_service = self.active_by_service.or_insert(service, 0);
            for count in [of_service, &mut self.active_total] {
                *count = if after.wanted { *count + 1 } else { *count - 1 };
            }
        }
    }

    /// Returns the node's id.
    #[must_use]
    pub fn id(&self) -> NodeId {
        self.node.id
    }

    /// Returns how much of each resource is missing for `demand`, or zero where it fits. The reservation of
    /// the task `inherits` counts as free.
    #[must_use]
    pub fn shortfall(&self, demand: &Demand, inherits: Option<TaskId>) -> Resources {
        let (has, held) = (self.has(), self.held(inherits));
        let missing = |asked: u64, used: u64, held: u64, has: u64| match asked {
            0 => 0,
            asked => (used - held + held.max(asked)).saturating_sub(has),
        };
        let asked = demand.resources;
        Resources {
            nano_cpus: missing(
                asked.nano_cpus,
                self.used.nano_cpus,
                held.nano_cpus,
                has.nano_cpus,
            ),
            memory_bytes: missing(
                asked.memory_bytes,
                self.used.memory_bytes,
                held.memory_bytes,
                has.memory_bytes,
            ),
            // A node that reports no PID capacity has no PID limit.
            pids: match has.pids {
                0 => 0,
                has => missing(asked.pids, self.used.pids, held.pids, has),
            },
        }
    }

    /// Returns the unreserved resources. The reservation of the task `inherits` counts as free.
    #[must_use]
    pub fn free(&self, inherits: Option<TaskId>) -> Resources {
        let (has, held) = (self.has(), self.held(inherits));
        let free = |has: u64, used: u64, held: u64| has.saturating_sub(used - held);
        Resources {
            nano_cpus: free(has.nano_cpus, self.used.nano_cpus, held.nano_cpus),
            memory_bytes: free(has.memory_bytes, self.used.memory_bytes, held.memory_bytes),
            pids: free(has.pids, self.used.pids, held.pids),
        }
    }

    /// Returns the capacity for tasks: the node's resources minus the amount reserved for the host.
    #[must_use]
    pub fn has(&self) -> Resources {
        let known = self.node.status.description.as_ref();
        let all = known.map(|known| known.resources).unwrap_or_default();
        let reserved = self.node.plan.reserved;
        Resources {
            nano_cpus: all.nano_cpus.saturating_sub(reserved.nano_cpus),
            memory_bytes: all.memory_bytes.saturating_sub(reserved.memory_bytes),
            // Zero means "not reported", so a reported capacity must stay at least 1.
            pids: all.pids.saturating_sub(reserved.pids).max(all.pids.min(1)),
        }
    }

    /// Returns the generic resources that the node advertises, or `None` if they are unknown.
    #[must_use]
    pub fn things(&self) -> Option<&Things> {
        self.node.status.description.as_ref()?.generic.as_ref()
    }

    /// Returns the generic resource allocations as (reservation owner, task, resources).
    pub fn given(&self) -> impl Iterator<Item = (TaskId, TaskId, &Things)> {
        let place = |task: &TaskId| self.guests.get(task).map_or(*task, |guest| guest.place);
        self.given
            .iter()
            .map(move |(task, things)| (place(task), *task, things))
    }

    /// Returns the original owner of the reservation that `task` uses, if the task is on this node.
    #[must_use]
    pub fn place(&self, task: Option<TaskId>) -> Option<TaskId> {
        let task = task?;
        match self.guests.get(&task) {
            Some(guest) => Some(guest.place),
            None => self.places.get(&task).map(|_| task),
        }
    }

    /// Returns the resources in the reservation of the task `inherits`.
    #[must_use]
    pub fn held(&self, inherits: Option<TaskId>) -> Resources {
        let place = self.place(inherits).and_then(|root| self.places.get(&root));
        place.map(|place| place.held).unwrap_or_default()
    }

    /// Returns the resources reserved by tasks of all other services.
    #[must_use]
    pub fn held_by_others(&self, service: ServiceId) -> Resources {
        let mut held = Resources::default();
        for place in self.places.values().filter(|place| place.service != service) {
            held.nano_cpus += place.held.nano_cpus;
            held.memory_bytes += place.held.memory_bytes;
            held.pids += place.held.pids;
        }
        held
    }

    /// Returns each port of `demand` that is in use, with the task that holds it. Ports in the inherited
    /// reservation count as free.
    pub fn taken_ports<'v>(
        &'v self,
        demand: &'v Demand,
        inherits: Option<TaskId>,
    ) -> impl Iterator<Item = (u16, TaskId)> + 'v {
        let own = self.place(inherits);
        // Skip the scan in the common case that no ports are requested.
        let asks = (!demand.ports.is_empty()).then_some(&self.ports);
        let others = asks
            .into_iter()
            .flatten()
            .filter(move |(task, _)| self.place(Some(**task)) != own);
        others.flat_map(move |(task, ports)| {
            let clashes = move |port: &&HostPort| ports.iter().any(|taken| clash(taken, port));
            let taken = demand.ports.iter().filter(clashes);
            taken.map(move |port| (port.published_port, *task))
        })
    }

    /// Returns the number of active replicas of a service on this node. Tasks that share a reservation count
    /// once.
    #[must_use]
    pub fn copies(&self, service: ServiceId) -> u32 {
        self.active_by_service.get(&service).copied().unwrap_or_default()
    }

    /// Returns whether the reservation that `task` uses counts as an active replica.
    #[must_use]
    pub fn holds_wanted(&self, task: TaskId) -> bool {
        self.place(Some(task)).is_some_and(|root| self.share(root).wanted)
    }

    /// Returns whether a task is active, or `None` if it has no reservation on this node.
    #[must_use]
    pub fn is_wanted(&self, task: TaskId) -> Option<bool> {
        match self.guests.get(&task) {
            Some(guest) => Some(guest.wanted),
            None => self.places.get(&task).map(|place| place.wanted),
        }
    }

    /// Returns the number of active replicas of all services on this node.
    #[must_use]
    pub fn copies_of_all(&self) -> u32 {
        self.active_total
    }

    /// Returns the number of recent failures of this service and template on the node, or zero if it is below
    /// the threshold.
    #[must_use]
    pub fn many_failures(&self, service: ServiceId, content: Digest, now: Timestamp) -> usize {
        let recent = self.failures.get(&(service, content)).map_or(0, |times| {
            times
                .iter()
                .filter(|time| now.ms_since(**time) < FAILURE_WINDOW_MS)
                .count()
        });
        if recent >= FAILURES_MANY { recent } else { 0 }
    }
}

/// Returns the original owner of a task's reservation, by following the inheritance chain. Iteration order
/// cannot be used instead, because ids created at the same time are not ordered.
fn root_of(state: &State, task: &Task) -> TaskId {
    let mut root = task;
    while let Some(before) = root.plan.inherits.and_then(|before| state.task(before)) {
        if before.status.state.is_terminal() || before.plan.node != task.plan.node {
            break;
        }
        root = before;
    }
    root.id
}

/// Returns whether two host ports conflict.
fn clash(one: &HostPort, other: &HostPort) -> bool {
    let same = one.protocol == other.protocol && one.published_port == other.published_port;
    same && share_an_address(one.host_ip, other.host_ip)
}

#[cfg(test)]
#[path = "node_view_test.rs"]
mod tests;

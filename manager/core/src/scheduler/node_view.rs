//! The scheduler's view of one node: its capacity, its reservations and its recent task failures. Derived
//! from the state and the placements of the current reconcile pass, and never stored.
//!
//! A task holds a *reservation* until it is terminal. A replacement may *inherit* its predecessor's
//! reservation, because the two never run at once. They then share it, and it counts once under the id of its
//! original *owner*. A task is *active* until it is requested to stop, and a reservation with an active task
//! counts as one replica. A slot's *claim* counts as used capacity, under the id of the claim's anchor.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use shoal_proto::digest::Digest;
use shoal_proto::id::{NodeId, ServiceId, TaskId};
use shoal_proto::object::node::Node;
use shoal_proto::object::service::{HostPort, TaskTemplate, addresses_overlap};
use shoal_proto::object::task::{Fault, Task, TaskState};
use shoal_proto::spec::generic::{GenericResources, Quantity, ResourceAmount};
use shoal_proto::spec::resources::Resources;
use shoal_proto::time::Timestamp;

use super::claims::{ClaimKind, SlotClaim};
use super::generic::{self, Inventory};
use super::rejections::is_among_last_failures;
use crate::state::State;
use crate::state::predicates::is_engine_silent;
use crate::vec_map::VecMap;

/// Time for which a task failure counts against its node. Same as in Swarm.
pub const FAILURE_WINDOW_MS: u64 = 5 * 60 * 1_000;

/// Number of failures of one service within the window at which a node is ranked last. Same as in Swarm.
pub const FAILURE_THRESHOLD: usize = 5;

/// The resources and host ports that one task reserves.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct TaskDemand {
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
struct Reservation {
    service: ServiceId,
    /// The maximum of each resource over the tasks that share the reservation.
    resources: Resources,
    /// Whether the original owner is active.
    active: bool,
}

/// A task that shares another task's reservation.
#[derive(Debug, Clone)]
struct SharedReservation {
    /// The original owner of the reservation.
    owner: TaskId,
    active: bool,
}

/// The contribution of one reservation to its node's totals.
#[derive(Debug, Clone, Copy, Default)]
struct ReservationUsage {
    resources: Resources,
    active: bool,
}

/// A node and its current usage.
#[derive(Debug, Clone)]
pub struct NodeView {
    /// The stored node object.
    pub node: Arc<Node>,
    used: Resources,
    /// Keyed by the original owner.
    reservations: VecMap<TaskId, Reservation>,
    /// Keyed by the task that inherits the reservation.
    shared: BTreeMap<TaskId, SharedReservation>,
    active_total: u32,
    active_by_service: VecMap<ServiceId, u32>,
    /// The failed tasks and the times of their failures, by service and template digest.
    failures: BTreeMap<(ServiceId, Digest), Vec<(Timestamp, TaskId)>>,
    /// Has entries only for tasks with host ports.
    ports: BTreeMap<TaskId, BTreeSet<HostPort>>,
    /// Has entries only for tasks with generic resources.
    generic_allocations: BTreeMap<TaskId, GenericResources>,
    /// The claims that count on this node, by anchor.
    claims: BTreeMap<TaskId, SlotClaim>,
}

impl TaskDemand {
    /// Returns the demand of a template. Ports that the Engine assigns dynamically are left out, because they
    /// cannot conflict.
    pub fn from_template(template: &TaskTemplate) -> Self {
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

/// Applies `operation` to each resource of `a` and `b`.
pub(super) fn combine(a: Resources, b: Resources, operation: impl Fn(u64, u64) -> u64) -> Resources {
    Resources {
        nano_cpus: operation(a.nano_cpus, b.nano_cpus),
        memory_bytes: operation(a.memory_bytes, b.memory_bytes),
        pids: operation(a.pids, b.pids),
    }
}

impl NodeView {
    /// Builds the view of a node from its tasks in `state`. `NodeCache` adds the claims.
    pub fn new(state: &State, node: &Arc<Node>) -> Self {
        let mut view = Self {
            node: Arc::clone(node),
            used: Resources::default(),
            reservations: VecMap::default(),
            shared: BTreeMap::new(),
            active_total: 0,
            active_by_service: VecMap::default(),
            failures: BTreeMap::new(),
            ports: BTreeMap::new(),
            generic_allocations: BTreeMap::new(),
            claims: BTreeMap::new(),
        };
        for task in state.tasks_on_node(node.id) {
            view.add_stored_task(state, task);
        }
        view
    }

    /// Adds the reservation of an unfinished task, or records the failure of a terminal one.
    fn add_stored_task(&mut self, state: &State, task: &Task) {
        let Some(revision) = state.revision(task.plan.revision) else {
            return;
        };
        if !task.status.state.is_terminal() {
            self.add_to_reservation(
                reservation_owner(state, task),
                task,
                &TaskDemand::from_template(&revision.template),
            );
            return;
        }
        let failed = matches!(task.status.state, TaskState::Failed | TaskState::Rejected);
        if failed && task.status.fault == Fault::Own {
            let key = (task.plan.service, revision.digest);
            self.failures
                .entry(key)
                .or_default()
                .push((task.status.since, task.id));
        }
    }

    /// Adds a task's reservation. A task that inherits from a task on this node shares that task's
    /// reservation.
    pub fn add(&mut self, task: &Task, demand: &TaskDemand) {
        let owner = self.reservation(task.plan.inherits_from).unwrap_or(task.id);
        self.add_to_reservation(owner, task, demand);
    }

    /// Adds `task` to the reservation owned by `owner`, and creates that reservation if necessary.
    fn add_to_reservation(&mut self, owner: TaskId, task: &Task, demand: &TaskDemand) {
        let (service, active) = (task.plan.service, task.plan.desired.wants_to_run());
        let before = self.usage_of(owner);
        let empty = Reservation {
            service,
            resources: Resources::default(),
            active: false,
        };
        let reservation = self.reservations.or_insert(owner, empty);
        reservation.resources = combine(reservation.resources, demand.resources, u64::max);
        if owner == task.id {
            reservation.active = active;
        } else {
            self.shared.insert(task.id, SharedReservation { owner, active });
        }
        if !demand.ports.is_empty() {
            self.ports.insert(task.id, demand.ports.clone());
        }
        if !task.plan.generic_resources.is_empty() {
            self.generic_allocations
                .insert(task.id, task.plan.generic_resources.clone());
        }
        self.update_totals(service, before, self.usage_of(owner));
    }

    /// Counts a claim if it fits. Claims never overcommit a node, or they would block each other after the node
    /// has lost capacity.
    pub(super) fn add_claim(&mut self, mut claim: SlotClaim) {
        if claim.kind >= ClaimKind::Spare {
            // Keep the part that the service's other slots have left.
            let missing = self.shortfall(&claim.demand, None);
            claim.demand.resources = combine(claim.demand.resources, missing, u64::saturating_sub);
        }
        if claim.kind == ClaimKind::Move {
            // The anchor's devices are those of another node.
            claim.generic = generic::allocate(self, &claim.template.generic, None).unwrap_or_default();
        }
        if claim.is_empty() || !self.has_room_for(&claim) {
            return;
        }
        let (id, resources) = (claim.anchor.id, claim.demand.resources);
        self.used = combine(self.used, resources, u64::saturating_add);
        if !claim.demand.ports.is_empty() {
            self.ports.insert(id, claim.demand.ports.clone());
        }
        if !claim.generic.is_empty() {
            self.generic_allocations.insert(id, claim.generic.clone());
        }
        self.claims.insert(id, claim);
    }

    fn has_room_for(&self, claim: &SlotClaim) -> bool {
        let is_free = |(kind, amount): (&String, &ResourceAmount)| {
            let quantity = match amount {
                ResourceAmount::Count(count) => Quantity::Count(*count),
                ResourceAmount::Named(names) => Quantity::Specific(names.clone()),
            };
            Inventory::new(self, kind, None).allocate(&quantity).is_ok()
        };
        self.shortfall(&claim.demand, None) == Resources::default()
            && self.taken_ports(&claim.demand, None).next().is_none()
            && claim.generic.iter().all(is_free)
    }

    pub(super) fn remove_claim(&mut self, anchor: TaskId) -> Option<SlotClaim> {
        let claim = self.claims.remove(&anchor)?;
        self.used = combine(self.used, claim.demand.resources, u64::saturating_sub);
        self.ports.remove(&anchor);
        self.generic_allocations.remove(&anchor);
        Some(claim)
    }

    /// Returns the claims that count on this node.
    pub fn claims(&self) -> impl Iterator<Item = &SlotClaim> {
        self.claims.values()
    }

    /// Marks a task as stopping. It keeps its reservation until it is terminal, but no longer counts as a
    /// replica.
    pub fn mark_stopping(&mut self, task: TaskId) {
        let Some(owner) = self.reservation(Some(task)) else {
            return;
        };
        let before = self.usage_of(owner);
        if let Some(sharer) = self.shared.get_mut(&task) {
            sharer.active = false;
        } else if let Some(reservation) = self.reservations.get_mut(&task) {
            reservation.active = false;
        }
        if let Some(service) = self
            .reservations
            .get(&owner)
            .map(|reservation| reservation.service)
        {
            self.update_totals(service, before, self.usage_of(owner));
        }
    }

    /// Drops a task's reservation, to predict the node after the task has ended.
    pub(super) fn release(&mut self, task: TaskId) {
        self.ports.remove(&task);
        self.generic_allocations.remove(&task);
        let before = self.usage_of(task);
        if let Some(reservation) = self.reservations.remove(&task) {
            self.update_totals(reservation.service, before, ReservationUsage::default());
        }
    }

    /// Returns the contribution of the reservation owned by `owner`, or zero if there is none.
    fn usage_of(&self, owner: TaskId) -> ReservationUsage {
        let Some(reservation) = self.reservations.get(&owner) else {
            return ReservationUsage::default();
        };
        let mut shared = self.shared.values().filter(|sharer| sharer.owner == owner);
        ReservationUsage {
            resources: reservation.resources,
            active: reservation.active || shared.any(|sharer| sharer.active),
        }
    }

    /// Applies the change of one reservation to the node's used resources and replica counts.
    fn update_totals(&mut self, service: ServiceId, before: ReservationUsage, after: ReservationUsage) {
        let adjust = |used: &mut u64, before: u64, after: u64| *used = *used - before + after;
        let (old, new) = (before.resources, after.resources);
        adjust(&mut self.used.nano_cpus, old.nano_cpus, new.nano_cpus);
        adjust(&mut self.used.memory_bytes, old.memory_bytes, new.memory_bytes);
        adjust(&mut self.used.pids, old.pids, new.pids);
        if before.active != after.active {
            let service_replicas = self.active_by_service.or_insert(service, 0);
            for counter in [service_replicas, &mut self.active_total] {
                *counter = if after.active { *counter + 1 } else { *counter - 1 };
            }
        }
    }

    pub fn id(&self) -> NodeId {
        self.node.id
    }

    /// Returns how much of each resource is missing for `demand`, or zero where it fits. The reservation of
    /// the task `inherits` counts as free.
    pub fn shortfall(&self, demand: &TaskDemand, inherits: Option<TaskId>) -> Resources {
        let (capacity, inherited) = (self.capacity(), self.reserved_by(inherits));
        // A shared reservation grows to the larger of the inherited and the requested amount.
        let missing = |requested: u64, used: u64, inherited: u64, capacity: u64| match requested {
            0 => 0,
            requested => (used - inherited + inherited.max(requested)).saturating_sub(capacity),
        };
        let requested = demand.resources;
        Resources {
            nano_cpus: missing(
                requested.nano_cpus,
                self.used.nano_cpus,
                inherited.nano_cpus,
                capacity.nano_cpus,
            ),
            memory_bytes: missing(
                requested.memory_bytes,
                self.used.memory_bytes,
                inherited.memory_bytes,
                capacity.memory_bytes,
            ),
            // A node that reports no PID capacity has no PID limit.
            pids: match capacity.pids {
                0 => 0,
                capacity => missing(requested.pids, self.used.pids, inherited.pids, capacity),
            },
        }
    }

    /// Returns the unreserved resources. The reservation of the task `inherits` counts as free.
    pub fn free(&self, inherits: Option<TaskId>) -> Resources {
        let (capacity, inherited) = (self.capacity(), self.reserved_by(inherits));
        let free = |capacity: u64, used: u64, inherited: u64| capacity.saturating_sub(used - inherited);
        Resources {
            nano_cpus: free(capacity.nano_cpus, self.used.nano_cpus, inherited.nano_cpus),
            memory_bytes: free(
                capacity.memory_bytes,
                self.used.memory_bytes,
                inherited.memory_bytes,
            ),
            pids: free(capacity.pids, self.used.pids, inherited.pids),
        }
    }

    /// Returns the capacity for tasks: the node's resources minus the amount reserved for the host.
    pub fn capacity(&self) -> Resources {
        let description = self.node.status.description.as_ref();
        let total = description
            .map(|description| description.resources)
            .unwrap_or_default();
        let reserved = self.node.plan.reserved;
        Resources {
            nano_cpus: total.nano_cpus.saturating_sub(reserved.nano_cpus),
            memory_bytes: total.memory_bytes.saturating_sub(reserved.memory_bytes),
            // Zero means "not reported", so a reported capacity must stay at least 1.
            pids: total.pids.saturating_sub(reserved.pids).max(total.pids.min(1)),
        }
    }

    /// Returns the generic resources that the node advertises, or `None` if they are unknown.
    pub fn generic_resources(&self) -> Option<&GenericResources> {
        self.node.status.description.as_ref()?.generic.as_ref()
    }

    /// Returns the generic resource allocations as (reservation owner, task, resources).
    pub fn generic_allocations(&self) -> impl Iterator<Item = (TaskId, TaskId, &GenericResources)> {
        let reservation = |task: &TaskId| self.shared.get(task).map_or(*task, |sharer| sharer.owner);
        self.generic_allocations
            .iter()
            .map(move |(task, generic_resources)| (reservation(task), *task, generic_resources))
    }

    /// Returns the original owner of the reservation that `task` uses, if the task is on this node.
    pub fn reservation(&self, task: Option<TaskId>) -> Option<TaskId> {
        let task = task?;
        match self.shared.get(&task) {
            Some(sharer) => Some(sharer.owner),
            None => self.reservations.get(&task).map(|_| task),
        }
    }

    /// Returns the resources in the reservation of the task `inherits`.
    pub fn reserved_by(&self, inherits: Option<TaskId>) -> Resources {
        let reservation = self
            .reservation(inherits)
            .and_then(|owner| self.reservations.get(&owner));
        reservation
            .map(|reservation| reservation.resources)
            .unwrap_or_default()
    }

    /// Returns the resources that all other services reserve or claim.
    pub fn reserved_by_other_services(&self, service: ServiceId) -> Resources {
        let reserved = self
            .reservations
            .values()
            .map(|reservation| (reservation.service, reservation.resources));
        let claimed = self
            .claims()
            .map(|claim| (claim.anchor.plan.service, claim.demand.resources));
        let others = reserved.chain(claimed).filter(|(owner, _)| *owner != service);
        others.fold(Resources::default(), |total, (_, resources)| {
            combine(total, resources, u64::saturating_add)
        })
    }

    /// Returns each port of `demand` that is in use, with the task that holds it. Ports in the inherited
    /// reservation count as free.
    pub fn taken_ports<'v>(
        &'v self,
        demand: &'v TaskDemand,
        inherits: Option<TaskId>,
    ) -> impl Iterator<Item = (u16, TaskId)> + 'v {
        let inherited = self.reservation(inherits);
        // Skip the scan in the common case that no ports are requested.
        let port_holders = (!demand.ports.is_empty()).then_some(&self.ports);
        let others = port_holders
            .into_iter()
            .flatten()
            .filter(move |(task, _)| inherited.is_none() || self.reservation(Some(**task)) != inherited);
        others.flat_map(move |(task, ports)| {
            let conflicts = move |port: &&HostPort| ports.iter().any(|held| ports_conflict(held, port));
            let conflicting = demand.ports.iter().filter(conflicts);
            conflicting.map(move |port| (port.published_port, *task))
        })
    }

    /// Returns the number of active replicas of a service on this node. Tasks that share a reservation count
    /// once.
    pub fn replicas(&self, service: ServiceId) -> u32 {
        self.active_by_service.get(&service).copied().unwrap_or_default()
    }

    /// Returns whether the reservation that `task` uses counts as an active replica.
    pub fn has_active_reservation(&self, task: TaskId) -> bool {
        self.reservation(Some(task))
            .is_some_and(|owner| self.usage_of(owner).active)
    }

    /// Returns whether a task is active, or `None` if it has no reservation on this node.
    pub fn is_active(&self, task: TaskId) -> Option<bool> {
        match self.shared.get(&task) {
            Some(sharer) => Some(sharer.active),
            None => self.reservations.get(&task).map(|reservation| reservation.active),
        }
    }

    /// Returns the number of active replicas of all services on this node.
    pub fn total_replicas(&self) -> u32 {
        self.active_total
    }

    /// Returns the number of recent failures of this service and template on the node, or zero if it is below
    /// the threshold. A node whose Engine does not respond has the highest penalty.
    pub fn failure_penalty(
        &self,
        state: &State,
        service: ServiceId,
        digest: Digest,
        now: Timestamp,
    ) -> usize {
        if is_engine_silent(&self.node) {
            return usize::MAX;
        }
        let failures = self.failures.get(&(service, digest)).into_iter().flatten();
        let in_window = failures.filter(|(time, _)| now.ms_since(*time) < FAILURE_WINDOW_MS);
        if in_window.clone().count() < FAILURE_THRESHOLD {
            return 0;
        }
        let tasks = in_window.filter_map(|(_, id)| state.task(*id));
        let recent = tasks.filter(|task| is_among_last_failures(state, task)).count();
        if recent >= FAILURE_THRESHOLD { recent } else { 0 }
    }
}

/// Returns the original owner of a task's reservation, by following the inheritance chain. Iteration order
/// cannot be used instead, because ids created at the same time are not ordered.
fn reservation_owner(state: &State, task: &Task) -> TaskId {
    let mut owner = task;
    while let Some(predecessor) = owner
        .plan
        .inherits_from
        .and_then(|predecessor| state.task(predecessor))
    {
        if predecessor.status.state.is_terminal() || predecessor.plan.node != task.plan.node {
            break;
        }
        owner = predecessor;
    }
    owner.id
}

/// Returns whether two host ports conflict.
fn ports_conflict(a: &HostPort, b: &HostPort) -> bool {
    let same_port = a.protocol == b.protocol && a.published_port == b.published_port;
    same_port && addresses_overlap(a.host_ip, b.host_ip)
}

#[cfg(test)]
mod tests;

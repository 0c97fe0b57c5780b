//! A node as the scheduler sees it: what it has, what is taken, and what failed there lately.
//! Derived from the state and from what was placed in this round; never stored.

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

/// How long a failure on a node counts against it. Swarm's number.
pub const FAILURE_WINDOW_MS: u64 = 5 * 60 * 1_000;

/// Failures of one service within the window from which on a node is chosen last. Swarm's number.
pub const FAILURES_MANY: usize = 5;

/// What one task takes of a node.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Demand {
    /// Reserved amounts.
    pub resources: Resources,
    /// Ports of the node.
    pub ports: BTreeSet<HostPort>,
}

/// The place of a task, which those that inherit from it share: counted once. There is one for every task of the cluster:
/// what few of them have is kept beside.
#[derive(Debug, Clone)]
struct Place {
    service: ServiceId,
    /// Of each amount the most that one of them reserves.
    held: Resources,
    /// Whether the task is wanted whose place it was first.
    wanted: bool,
}

/// A task in the place of another.
#[derive(Debug, Clone)]
struct Guest {
    /// Whose place it was first.
    place: TaskId,
    wanted: bool,
}

/// What a place adds to what is taken of its node.
#[derive(Debug, Clone, Copy, Default)]
struct Share {
    held: Resources,
    wanted: bool,
}

/// A node and what is taken of it.
#[derive(Debug, Clone)]
pub struct NodeView {
    /// The node itself.
    pub node: Arc<Node>,
    used: Resources,
    /// By the task whose place it was first.
    places: VecMap<TaskId, Place>,
    guests: BTreeMap<TaskId, Guest>,
    active_total: u32,
    active_by_service: VecMap<ServiceId, u32>,
    failures: BTreeMap<(ServiceId, Digest), Vec<Timestamp>>,
    /// Only of tasks that have some.
    ports: BTreeMap<TaskId, BTreeSet<HostPort>>,
    /// Only of tasks that were given something.
    given: BTreeMap<TaskId, Things>,
}

impl Demand {
    /// What a task of this template takes. Ports that the Engine chooses are never in anybody's way.
    #[must_use]
    pub fn of(template: &TaskTemplate) -> Self {
        let fixed = template.host_ports.iter().filter(|port| port.published_port != 0);
        // To collect them takes time even where there are none.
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
    /// The node with all tasks the state says are on it.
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

    /// Counts a task; one that inherits from a task that is still here shares its place.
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

    /// Notes that a task should stop: it keeps its amounts until it has, but is no longer counted as a copy.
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

    /// What the place of a task adds; nothing where there is none.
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

    /// This node's id.
    #[must_use]
    pub fn id(&self) -> NodeId {
        self.node.id
    }

    /// What would be used beyond what the node has if this demand came: per amount, zero where it fits.
    /// With `inherits`, the place of that task is counted once for both.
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
            // A node that does not say how many processes it can hold has no bound of its own.
            pids: match has.pids {
                0 => 0,
                has => missing(asked.pids, self.used.pids, held.pids, has),
            },
        }
    }

    /// What of the node is free for a task: all that no other place holds.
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

    /// What the node has for tasks: all but what is reserved for others.
    #[must_use]
    pub fn has(&self) -> Resources {
        let known = self.node.status.description.as_ref();
        let all = known.map(|known| known.resources).unwrap_or_default();
        let reserved = self.node.plan.reserved;
        Resources {
            nano_cpus: all.nano_cpus.saturating_sub(reserved.nano_cpus),
            memory_bytes: all.memory_bytes.saturating_sub(reserved.memory_bytes),
            // Zero means that the node does not say.
            pids: all.pids.saturating_sub(reserved.pids).max(all.pids.min(1)),
        }
    }

    /// The countable things that the node lends; none while that is not known.
    #[must_use]
    pub fn things(&self) -> Option<&Things> {
        self.node.status.description.as_ref()?.generic.as_ref()
    }

    /// What of them its tasks have: by place, which those who inherit from each other share, and by task.
    pub fn given(&self) -> impl Iterator<Item = (TaskId, TaskId, &Things)> {
        let place = |task: &TaskId| self.guests.get(task).map_or(*task, |guest| guest.place);
        self.given
            .iter()
            .map(move |(task, things)| (place(task), *task, things))
    }

    /// The place of a task that is here.
    #[must_use]
    pub fn place(&self, task: Option<TaskId>) -> Option<TaskId> {
        let task = task?;
        match self.guests.get(&task) {
            Some(guest) => Some(guest.place),
            None => self.places.get(&task).map(|_| task),
        }
    }

    /// What the place holds that is inherited.
    #[must_use]
    pub fn held(&self, inherits: Option<TaskId>) -> Resources {
        let place = self.place(inherits).and_then(|root| self.places.get(&root));
        place.map(|place| place.held).unwrap_or_default()
    }

    /// What tasks of other services than this one hold.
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

    /// The wanted ports that are taken, and by whom. Ports of the place that is inherited are free.
    pub fn taken_ports<'v>(
        &'v self,
        demand: &'v Demand,
        inherits: Option<TaskId>,
    ) -> impl Iterator<Item = (u16, TaskId)> + 'v {
        let own = self.place(inherits);
        // Most tasks ask for none.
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

    /// Copies of this service that are wanted here; a pair that shares a place is one.
    #[must_use]
    pub fn copies(&self, service: ServiceId) -> u32 {
        self.active_by_service.get(&service).copied().unwrap_or_default()
    }

    /// Whether this task's place is counted as a copy here.
    #[must_use]
    pub fn holds_wanted(&self, task: TaskId) -> bool {
        self.place(Some(task)).is_some_and(|root| self.share(root).wanted)
    }

    /// Whether a task that is counted here is wanted; none where it is not counted.
    #[must_use]
    pub fn is_wanted(&self, task: TaskId) -> Option<bool> {
        match self.guests.get(&task) {
            Some(guest) => Some(guest.wanted),
            None => self.places.get(&task).map(|place| place.wanted),
        }
    }

    /// Tasks of all services that are wanted here.
    #[must_use]
    pub fn copies_of_all(&self) -> u32 {
        self.active_total
    }

    /// Failures of this content of a service here within the window, or zero while they are few.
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

/// The task whose place this one shares, through however many that were to inherit from each other. Ids of one
/// moment have no order, so this cannot be told from the order of the tasks.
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

/// Whether two published ports cannot be had at once.
fn clash(one: &HostPort, other: &HostPort) -> bool {
    let same = one.protocol == other.protocol && one.published_port == other.published_port;
    same && share_an_address(one.host_ip, other.host_ip)
}

#[cfg(test)]
#[path = "node_view_test.rs"]
mod tests;

//! The leader's reconcile step. `Leader::step` takes the current state, and returns the changes to propose
//! and the time to run again.
//!
//! A step has these phases:
//!
//! 1. Diff the state against the previous step's state, and mark the affected services, nodes, networks and
//!    pending tasks as dirty. Expired timers and acknowledged connection drains also mark objects as dirty.
//! 2. Check node liveness. If a node's state changes, the step ends here.
//! 3. Run the orchestrator on each dirty service, until the step reaches its size limit.
//! 4. Run the scheduler on the new tasks, and on the pending tasks that may fit now.
//! 5. Allocate and release address blocks, then assign overlay numbers.
//!
//! Every object that a step changes stays dirty, so a group that hits a conflict is retried. The leader holds
//! only caches: a new leader diffs against an empty state, finds every object dirty, and continues from
//! there.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use shoal_proto::id::{NetworkId, NodeId, ServiceId, TaskId};
use shoal_proto::node::Node;
use shoal_proto::reason::Reason;
use shoal_proto::service::Mode;
use shoal_proto::task::{Task, TaskStatus};
use shoal_proto::time::Timestamp;

use crate::allocator::overlay;
use crate::dispatcher::liveness::LivenessCache;
use crate::dispatcher::seen::Seen;
use crate::ids::IdSource;
use crate::orchestrator::draft::Draft;
use crate::orchestrator::evict::is_lost;
use crate::orchestrator::{promote_placed, reconcile, traffic};
use crate::scheduler::waiting::{self, News};
use crate::scheduler::{self, Nodes};
use crate::state::{ObjectKey, State};
use crate::step::Step;

/// The reconciler for the whole cluster. It holds only caches, so dropping it loses no information.
#[derive(Debug)]
pub struct Leader {
    ids: IdSource,
    /// The state that the previous step read.
    looked_at: State,
    liveness: LivenessCache,
    /// Dirty services.
    services: BTreeSet<ServiceId>,
    /// Whether an assigned task changed, or the last step proposed such a change.
    has_news: bool,
    /// Nodes with an outdated entry in the scheduler's cache.
    stale: BTreeSet<NodeId>,
    /// Nodes on which a task released capacity.
    gained: BTreeSet<NodeId>,
    unplaced: BTreeSet<TaskId>,
    newly_unplaced: BTreeSet<TaskId>,
    /// Placements and stops that the last step proposed. The scheduler's cache already includes them.
    decided: Vec<(TaskId, NodeId)>,
    /// Whether a node or a volume changed, which may unblock any pending task.
    tries_all: bool,
    tried_all_at: Timestamp,
    waits: BTreeMap<ServiceId, Timestamp>,
    /// Services that wait for dependencies. They become dirty whenever any service does.
    dependent: BTreeSet<ServiceId>,
    nodes: Nodes,
    /// Nodes without an overlay number.
    unnumbered: BTreeSet<NodeId>,
    /// Dirty networks.
    networks: BTreeSet<NetworkId>,
    network_waits: BTreeMap<NetworkId, Timestamp>,
    /// Draining tasks that some node has not yet acknowledged, with their services.
    unheard: BTreeMap<TaskId, ServiceId>,
    /// When an address that a pending task needs leaves quarantine.
    addresses_at: Option<Timestamp>,
}

/// Retry interval for all pending tasks, in case a wake-up was missed.
const TRY_ALL_MS: u64 = 60_000;

/// The pending tasks that a step tries to schedule.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Tries {
    /// Only new tasks.
    New,
    /// New tasks, and those that changes to other tasks may have unblocked.
    Helped,
    /// All pending tasks.
    All,
}

/// Whether a step left dirty services for the next step.
#[derive(Debug, PartialEq, Eq)]
enum Left {
    Nothing,
    Some,
}

/// Returns whether a node is unchanged in every field that affects placement or eviction. A new session, for
/// example, changes only the epoch.
fn is_same_to_tasks(was: Option<&Arc<Node>>, is: Option<&Arc<Node>>) -> bool {
    let (Some(was), Some(is)) = (was, is) else {
        return false;
    };
    was.plan == is.plan
        && was.status.state == is.status.state
        && was.status.addr == is.status.addr
        && was.status.description == is.status.description
}

/// Returns whether a task was only reported again, unchanged, in a new epoch. This happens to all tasks of a
/// node when it reconnects, and to all tasks in the cluster after a leader change.
fn is_reported_anew(was: Option<&Arc<Task>>, is: Option<&Arc<Task>>) -> bool {
    let (Some(was), Some(is)) = (was, is) else {
        return false;
    };
    if was.status.epoch == is.status.epoch || was.plan != is.plan {
        return false;
    }
    let known = TaskStatus {
        epoch: is.status.epoch,
        version: is.status.version,
        ..was.status.clone()
    };
    known == is.status
}

impl Leader {
    /// Creates a leader with empty caches. Its first step treats every object as dirty.
    #[must_use]
    pub fn new(ids: IdSource) -> Self {
        Self {
            ids,
            looked_at: State::default(),
            liveness: LivenessCache::default(),
            services: BTreeSet::new(),
            has_news: false,
            stale: BTreeSet::new(),
            gained: BTreeSet::new(),
            unplaced: BTreeSet::new(),
            newly_unplaced: BTreeSet::new(),
            decided: Vec::new(),
            tries_all: false,
            tried_all_at: Timestamp::default(),
            waits: BTreeMap::new(),
            dependent: BTreeSet::new(),
            nodes: Nodes::default(),
            unnumbered: BTreeSet::new(),
            networks: BTreeSet::new(),
            network_waits: BTreeMap::new(),
            unheard: BTreeMap::new(),
            addresses_at: None,
        }
    }

    /// Runs one reconcile step.
    ///
    /// Only one step may be in flight. The next call must pass a state in which each of this step's groups
    /// was either applied or rejected with a conflict. Rejected groups are then recomputed.
    pub fn step(&mut self, state: &State, seen: &Seen, now: Timestamp) -> Step {
        self.notice(state);
        self.wake(now);
        let mut step = self.liveness.decide(state, seen, now);
        if !step.groups.is_empty() {
            // Commit the node state changes first. The next step handles their consequences.
            step.wake_by(now);
            return step;
        }
        if state.is_paused() {
            // Reconnecting nodes need their overlay number. Everything else stays dirty until the pause ends.
            self.number_nodes(state, &mut step);
            return step;
        }
        self.hear(state, seen);
        let tries = self.tries(now);
        // Most wake-ups from heartbeats and timers find no change.
        if tries != Tries::New || !self.is_idle() {
            self.decide((state, seen, now), tries, &mut step);
        }
        if let Some(at) = self.next_look(now) {
            step.wake_by(at);
        }
        step.awaits_acks = !self.unheard.is_empty();
        step
    }

    /// Reconciles the dirty objects and schedules the pending tasks that `tries` selects.
    fn decide(&mut self, (state, seen, now): (&State, &Seen, Timestamp), tries: Tries, step: &mut Step) {
        let mut ids = std::mem::replace(&mut self.ids, IdSource::from_seed(0));
        let mut draft = Draft::new(state, &mut ids, now);
        draft.seen = Some(seen);
        draft.retries_waiting = tries != Tries::New || !self.newly_unplaced.is_empty();
        let looked_at = self.services.clone();
        draft.lend(std::mem::take(&mut self.nodes));
        if self.orchestrate(&mut draft) == Left::Some {
            step.wake_by(now);
        }
        self.nodes = draft.give_back();
        self.schedule(&mut draft, tries, &looked_at);
        promote_placed(&mut draft);
        self.keep_blocks(&mut draft);
        self.remember(&mut draft);
        for group in draft.into_groups() {
            step.push(group);
        }
        self.ids = ids;
        self.number_nodes(state, step);
    }

    /// Diffs `state` against the previous step's state and marks the changes as dirty.
    fn notice(&mut self, state: &State) {
        let older = std::mem::replace(&mut self.looked_at, state.clone());
        for (task, node) in std::mem::take(&mut self.decided) {
            let task = state.task(task).filter(|task| task.plan.node == Some(node));
            if !task.is_some_and(|task| self.nodes.shows(task)) {
                // The proposal hit a conflict, or the task has changed since. Offer any freed capacity to the
                // pending tasks.
                self.stale.insert(node);
                self.gained.insert(node);
            }
        }
        if state.cluster_spec() != older.cluster_spec() {
            // Cluster settings, such as the task history limit, affect every service.
            self.services.extend(state.services().map(|service| service.id));
        }
        self.notice_nodes(state, &older);
        for (was, is) in state.services_since(&older) {
            let id = was.or(is).map(|service| service.id);
            self.services.extend(id);
            if is.is_some_and(|service| !service.waits_for.is_empty()) {
                self.dependent.extend(id);
            } else if let Some(id) = id {
                self.dependent.remove(&id);
            }
        }
        for (was, is) in state.revisions_since(&older) {
            self.services.extend(was.or(is).map(|revision| revision.service));
        }
        for (was, is) in state.slots_since(&older) {
            self.services.extend(was.or(is).map(|slot| slot.service));
        }
        for (was, is) in state.tasks_since(&older) {
            if !is_reported_anew(was, is) {
                self.notice_task(was.map(|task| &**task), is.map(|task| &**task));
            }
        }
        for (was, is) in state.networks_since(&older) {
            self.networks.extend(was.or(is).map(|network| network.id));
        }
        self.notice_volumes(state, &older);
        self.nodes.renew(state, &std::mem::take(&mut self.stale));
        if !self.services.is_empty() {
            self.services.extend(&self.dependent);
        }
    }

    fn notice_volumes(&mut self, state: &State, older: &State) {
        if state.volumes_since(older).next().is_none() {
            return;
        }
        self.tries_all = true;
        // A lost node's data may have been restored elsewhere, and a move stops the tasks on its source.
        let lost = state.nodes().filter(|node| is_lost(node)).map(|node| node.id);
        let sources = state
            .volumes_since(older)
            .filter_map(|(_, is)| Some(is?.copying()?.from));
        let tasks = lost.chain(sources).flat_map(|node| state.tasks_on_node(node));
        self.services.extend(tasks.map(|task| task.plan.service));
    }

    fn notice_nodes(&mut self, state: &State, older: &State) {
        let changed = state.nodes_since(older);
        let changed = changed.filter(|(was, is)| !is_same_to_tasks(*was, *is));
        let changed: Vec<NodeId> = changed.filter_map(|(was, is)| Some(was.or(is)?.id)).collect();
        if changed.is_empty() {
            return;
        }
        self.tries_all = true;
        // Do this once rather than per node, because a new leader sees every node as changed.
        let global = state
            .services()
            .filter(|service| matches!(service.settings.mode, Mode::Global | Mode::GlobalJob));
        self.services.extend(global.map(|service| service.id));
        for node in changed {
            self.notice_node(state, node);
        }
    }

    fn notice_node(&mut self, state: &State, id: NodeId) {
        self.stale.insert(id);
        match state.node(id) {
            Some(node) if node.plan.overlay.is_none() => self.unnumbered.insert(id),
            Some(_) => self.unnumbered.remove(&id),
            None => {
                self.networks.extend(state.networks().map(|network| network.id));
                self.unnumbered.remove(&id)
            }
        };
        self.services
            .extend(state.tasks_on_node(id).map(|task| task.plan.service));
    }

    fn notice_task(&mut self, was: Option<&Task>, is: Option<&Task>) {
        for task in [was, is].into_iter().flatten() {
            self.services.insert(task.plan.service);
            self.has_news |= task.plan.node.is_some();
        }
        // Most reports do not change a node's free capacity. A deleted task always invalidates the node,
        // because it may have counted as a failure there.
        if !is.is_some_and(|task| self.nodes.shows(task)) {
            let sides = [was, is].into_iter().flatten();
            self.stale.extend(sides.filter_map(|task| task.plan.node));
        }
        let carried = |task: &Task| !task.status.state.is_terminal() && task.plan.node.is_some();
        let counted = |task: &Task| carried(task) && task.plan.desired.wants_to_run();
        let ended = was.is_some_and(carried) && !is.is_some_and(carried);
        if ended || (was.is_some_and(counted) && !is.is_some_and(counted)) {
            self.gained.extend(was.and_then(|task| task.plan.node));
        }
        if was.is_some_and(carried) != is.is_some_and(carried) {
            let addresses = was.into_iter().chain(is).flat_map(|task| &task.plan.addresses);
            self.networks.extend(addresses.map(|(network, _)| *network));
        }
        let Some(id) = was.or(is).map(|task| task.id) else {
            return;
        };
        if is.is_some_and(scheduler::needs_node) {
            if self.unplaced.insert(id) {
                self.newly_unplaced.insert(id);
            }
        } else {
            self.unplaced.remove(&id);
        }
    }

    /// Returns whether there is no work left, apart from tasks that were already pending.
    fn is_idle(&self) -> bool {
        self.services.is_empty()
            && self.networks.is_empty()
            && self.unnumbered.is_empty()
            && self.newly_unplaced.is_empty()
            && self.gained.is_empty()
    }

    /// Marks the services and networks with expired timers as dirty.
    fn wake(&mut self, now: Timestamp) {
        let due = self
            .waits
            .iter()
            .filter(|(_, at)| **at <= now)
            .map(|(service, _)| *service);
        self.services.extend(due);
        let due = self.network_waits.iter().filter(|(_, at)| **at <= now);
        self.networks.extend(due.map(|(network, _)| *network));
    }

    /// Marks a service as dirty once every node that could route to one of its draining tasks has
    /// acknowledged the drain.
    fn hear(&mut self, state: &State, seen: &Seen) {
        let known = |id: &TaskId| {
            state
                .task(*id)
                .is_none_or(|task| traffic::is_known(state, seen, task))
        };
        let heard = self.unheard.extract_if(.., |id, _| known(id));
        self.services.extend(heard.map(|(_, service)| service));
    }

    fn orchestrate(&mut self, draft: &mut Draft<'_>) -> Left {
        while let Some(service) = self.services.pop_first() {
            if draft.is_full() {
                self.services.insert(service);
                return Left::Some;
            }
            reconcile(draft, service);
            match draft.take_wake() {
                Some(at) => self.waits.insert(service, at),
                None => self.waits.remove(&service),
            };
        }
        Left::Nothing
    }

    /// Returns which pending tasks this step should retry.
    fn tries(&self, now: Timestamp) -> Tries {
        let address = self.addresses_at.is_some_and(|at| at <= now);
        if self.tries_all || address || self.tried_all_at + TRY_ALL_MS <= now {
            Tries::All
        } else if self.has_news {
            Tries::Helped
        } else {
            Tries::New
        }
    }

    /// Schedules the new tasks and the pending tasks that `tries` selects.
    fn schedule(&mut self, draft: &mut Draft<'_>, tries: Tries, looked_at: &BTreeSet<ServiceId>) {
        for (task, node) in draft.take_stopped() {
            self.nodes.change(node, |view| view.stop_wanting(task));
            self.gained.insert(node);
            self.decided.push((task, node));
        }
        let news = News {
            services: looked_at,
            gained: &self.gained,
        };
        let mut tasks = match tries {
            Tries::New => BTreeSet::new(),
            Tries::Helped => waiting::worth_trying(draft, &self.nodes, &self.unplaced, &news),
            Tries::All => self.unplaced.clone(),
        };
        tasks.append(&mut self.newly_unplaced);
        tasks.extend(draft.created());
        let tasks: Vec<TaskId> = tasks.into_iter().collect();
        scheduler::place(draft, &mut self.nodes, &tasks);
        let place = |id: &TaskId| Some((*id, draft.task(*id)?.plan.node?));
        self.decided.extend(tasks.iter().filter_map(place));
        if tries == Tries::All {
            (self.tries_all, self.tried_all_at) = (false, draft.now);
        }
        self.gained.clear();
        // Tasks that lack an address were retried unless only new tasks were tried. In that case, keep the
        // old timer.
        let before = self.addresses_at.filter(|_| tries == Tries::New);
        self.addresses_at = before.into_iter().chain(draft.pools.frees_at()).min();
    }

    /// Allocates and releases the address blocks of the dirty networks.
    fn keep_blocks(&mut self, draft: &mut Draft<'_>) {
        for network in std::mem::take(&mut self.networks) {
            match draft.pools.keep_blocks(draft.state, draft.now, network) {
                Some(at) => self.network_waits.insert(network, at),
                None => self.network_waits.remove(&network),
            };
        }
    }

    /// Assigns overlay numbers. Must come last, so that groups guarded by a node's old version are applied
    /// first.
    fn number_nodes(&self, state: &State, step: &mut Step) {
        match overlay::give(state, &self.unnumbered) {
            Ok(group) => step.push(group),
            Err(full) => step.note(ObjectKey::Node(full.node), Reason::Other(full.to_string())),
        }
    }

    /// Keeps the objects that this step changes dirty, because their groups may hit a conflict.
    fn remember(&mut self, draft: &mut Draft<'_>) {
        self.has_news = draft.touched_nodes().next().is_some();
        self.services.extend(draft.touched_services());
        self.networks.extend(draft.pools.changed());
        let unheard = std::mem::take(&mut draft.unheard).into_iter();
        self.unheard
            .extend(unheard.filter_map(|id| Some((id, draft.state.task(id)?.plan.service))));
    }

    /// Returns the earliest timer of a service, network or quarantined address. Liveness deadlines are not
    /// included.
    pub(crate) fn next_look(&self, now: Timestamp) -> Option<Timestamp> {
        let waits = self.waits.values().chain(self.network_waits.values());
        let wait = waits.copied().chain(self.addresses_at).min();
        // This step has already handled the expired timers.
        wait.map(|at| at.max(now))
    }
}

#[cfg(test)]
#[path = "leader_test.rs"]
mod tests;

//! The leader's reconcile step. `Leader::step` takes the current state and `Seen`, the in-memory record of
//! agent heartbeats and acknowledgements. It returns the transactions to propose through Raft, and the time
//! to run again. A transaction has guards, and is rejected with a conflict if an object that it depends on
//! has changed.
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
//! Every object that a step changes stays dirty, so a transaction that hits a conflict is retried. The leader holds
//! only caches: a new leader diffs against an empty state, finds every object dirty, and continues from
//! there.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use shoal_proto::id::{NetworkId, NodeId, ServiceId, TaskId};
use shoal_proto::object::network::ingress_network;
use shoal_proto::object::node::Node;
use shoal_proto::object::reason::Reason;
use shoal_proto::object::task::Task;
use shoal_proto::time::Timestamp;

use crate::allocator::{ingress_move, overlay};
use crate::dispatcher::liveness::LivenessCache;
use crate::draft::Draft;
use crate::ids::IdSource;
use crate::images;
use crate::orchestrator::capacity::TentativeCapacity;
use crate::orchestrator::{connection_drain, listen, promote_placed, reconcile};
use crate::scheduler::retry::{self, RetryTriggers};
use crate::scheduler::{self, NodeCache};
use crate::seen::{RollCalls, Seen};
use crate::state::predicates::{is_engine_silent, is_global, is_lost};
use crate::state::{ObjectKey, State};
use crate::step::ReconcileStep;

/// The reconciler for the whole cluster. It holds only caches, so dropping it loses no information.
#[derive(Debug)]
pub struct Leader {
    ids: IdSource,
    /// The state that the previous step read.
    last_state: State,
    liveness: LivenessCache,
    /// Services that changed, or whose tasks or nodes changed, and that must be reconciled.
    dirty_services: BTreeSet<ServiceId>,
    /// Whether an assigned task changed, or the last step proposed such a change.
    tasks_changed: bool,
    /// Nodes with an outdated entry in the scheduler's cache.
    stale_nodes: BTreeSet<NodeId>,
    /// Nodes on which a task released capacity.
    freed_nodes: BTreeSet<NodeId>,
    /// Tasks that need a node.
    unplaced: BTreeSet<TaskId>,
    /// Tasks added to `unplaced` since the scheduler last ran.
    newly_unplaced: BTreeSet<TaskId>,
    /// Placements and stops that the last step proposed. The scheduler's cache already includes them.
    in_flight: Vec<(TaskId, NodeId)>,
    /// Whether a node or a volume changed, which may unblock any pending task.
    retry_all: bool,
    /// When the scheduler last retried all pending tasks.
    retried_all_at: Timestamp,
    /// When each service must be reconciled again, even if nothing changes.
    service_timers: BTreeMap<ServiceId, Timestamp>,
    /// Services that wait for dependencies, or may wait for other services of a canary or blue-green release.
    /// They become dirty whenever any service does.
    dependent_services: BTreeSet<ServiceId>,
    /// Services whose tasks wait for those of other services. The next change of any service makes them dirty.
    waiting_services: BTreeSet<ServiceId>,
    roll_calls: RollCalls,
    /// The scheduler's view of each node.
    nodes: NodeCache,
    /// Nodes without an overlay number.
    unnumbered_nodes: BTreeSet<NodeId>,
    /// Networks whose address blocks must be reconciled.
    dirty_networks: BTreeSet<NetworkId>,
    /// When each network's address blocks must be reconciled again.
    network_timers: BTreeMap<NetworkId, Timestamp>,
    /// Draining tasks that some node has not yet acknowledged, with their services.
    unacked: BTreeMap<TaskId, ServiceId>,
    /// When an address that a pending task needs leaves quarantine.
    address_free_at: Option<Timestamp>,
}

/// Retry interval for all pending tasks, in case a wake-up was missed.
const RETRY_ALL_INTERVAL_MS: u64 = 60_000;

/// The pending tasks that a step tries to schedule.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum RetryScope {
    /// Only new tasks.
    New,
    /// New tasks, and those that changes to other tasks may have unblocked.
    Unblocked,
    /// All pending tasks.
    All,
}

/// Returns whether a node is unchanged in every field that affects placement or eviction. A new session, for
/// example, changes only the epoch.
fn is_same_for_scheduling(old: Option<&Arc<Node>>, new: Option<&Arc<Node>>) -> bool {
    let (Some(old), Some(new)) = (old, new) else {
        return false;
    };
    old.plan == new.plan
        && old.status.state == new.status.state
        && is_engine_silent(old) == is_engine_silent(new)
        && old.status.addr == new.status.addr
        && old.status.description == new.status.description
}

impl Leader {
    /// Creates a leader with empty caches. Its first step treats every object as dirty.
    pub fn new(ids: IdSource) -> Self {
        Self {
            ids,
            last_state: State::default(),
            liveness: LivenessCache::default(),
            dirty_services: BTreeSet::new(),
            tasks_changed: false,
            stale_nodes: BTreeSet::new(),
            freed_nodes: BTreeSet::new(),
            unplaced: BTreeSet::new(),
            newly_unplaced: BTreeSet::new(),
            in_flight: Vec::new(),
            retry_all: false,
            retried_all_at: Timestamp::default(),
            service_timers: BTreeMap::new(),
            dependent_services: BTreeSet::new(),
            waiting_services: BTreeSet::new(),
            roll_calls: RollCalls::default(),
            nodes: NodeCache::default(),
            unnumbered_nodes: BTreeSet::new(),
            dirty_networks: BTreeSet::new(),
            network_timers: BTreeMap::new(),
            unacked: BTreeMap::new(),
            address_free_at: None,
        }
    }

    /// Runs one reconcile step.
    ///
    /// Only one step may be in flight. The next call must pass a state in which each of this step's transactions
    /// was either applied or rejected with a conflict. Rejected transactions are then recomputed.
    pub fn step(&mut self, state: &State, seen: &Seen, now: Timestamp) -> ReconcileStep {
        self.mark_changes(state);
        self.mark_expired_timers(now);
        let mut step = self.liveness.decide(state, seen, now);
        if !step.transactions.is_empty() {
            // Commit the node state changes first. The next step handles their consequences.
            step.wake_by(now);
            return step;
        }
        if state.is_paused() {
            // Reconnecting nodes need their overlay number. Everything else stays dirty until the pause ends.
            self.assign_overlay_numbers(state, &mut step);
            return step;
        }
        self.mark_acked_drains(state, seen);
        self.dirty_services
            .extend(self.roll_calls.answered_services(seen));
        self.dirty_services.extend(seen.responses.failing_services(state));
        let retry_scope = self.retry_scope(now);
        // Most wake-ups from heartbeats and timers find no change.
        if retry_scope != RetryScope::New || !self.is_idle() {
            self.decide((state, seen, now), retry_scope, &mut step);
        }
        if let Some(at) = self.next_wake(now) {
            step.wake_by(at);
        }
        step.awaits_acks = !self.unacked.is_empty() || !self.roll_calls.is_empty();
        step.heartbeat_requests = self.roll_calls.take_requests();
        step
    }

    /// Reconciles the dirty objects and schedules the pending tasks that `retry_scope` selects. All phases
    /// write to one `Draft`, an overlay on the state, which then becomes the transactions of `step`.
    fn decide(
        &mut self,
        (state, seen, now): (&State, &Seen, Timestamp),
        retry_scope: RetryScope,
        step: &mut ReconcileStep,
    ) {
        // Move the id source out, so that the draft can borrow it while `self` is borrowed mutably.
        let mut ids = std::mem::replace(&mut self.ids, IdSource::from_seed(0));
        let mut draft = Draft::new(state, &mut ids, now);
        draft.seen = Some(seen);
        draft.retries_pending = retry_scope != RetryScope::New || !self.newly_unplaced.is_empty();
        let reconciled = self.dirty_services.clone();
        self.orchestrate(&mut draft);
        listen::set_start_terms(&mut draft);
        if !self.dirty_services.is_empty() {
            step.wake_by(now);
        }
        self.schedule(&mut draft, retry_scope, &reconciled);
        images::pin_placed(&mut draft);
        promote_placed(&mut draft);
        self.reconcile_blocks(&mut draft);
        self.keep_dirty(&mut draft);
        for transaction in draft.into_transactions() {
            step.push(transaction);
        }
        self.ids = ids;
        self.assign_overlay_numbers(state, step);
    }

    /// Diffs `state` against the previous step's state and marks the changes as dirty.
    fn mark_changes(&mut self, state: &State) {
        let older = std::mem::replace(&mut self.last_state, state.clone());
        let already_dirty = std::mem::take(&mut self.dirty_services);
        // Check that the last step's placements and stops, which the node cache assumes, were committed.
        for (task, node) in std::mem::take(&mut self.in_flight) {
            let task = state.task(task).filter(|task| task.plan.node == Some(node));
            if !task.is_some_and(|task| self.nodes.reflects(task)) {
                // The proposal hit a conflict, or the task has changed since. Offer any freed capacity to the
                // pending tasks.
                self.stale_nodes.insert(node);
                self.freed_nodes.insert(node);
            }
        }
        let ingress_move_changed = ingress_move::target(state) != ingress_move::target(&older);
        if state.cluster_spec() != older.cluster_spec() || ingress_move_changed {
            // Cluster settings, such as the task history limit, affect every service.
            self.dirty_services
                .extend(state.services().map(|service| service.id));
        }
        self.retry_all |= ingress_move_changed;
        if ingress_move::target(state).is_some() {
            // Any change of a task or a node may be the last that the move waits for.
            self.dirty_networks.insert(ingress_network());
        }
        // Mark the changed objects, kind by kind. Each `*_since` yields the old and the new version.
        self.mark_node_changes(state, &older);
        for (old, new) in state.services_since(&older) {
            let id = old.or(new).map(|service| service.id);
            self.dirty_services.extend(id);
            if new.is_some_and(|service| {
                !service.waits_for.is_empty() || service.unpromoted_release().is_some()
            }) {
                self.dependent_services.extend(id);
            } else if let Some(id) = id {
                self.dependent_services.remove(&id);
            }
        }
        for (old, new) in state.revisions_since(&older) {
            self.dirty_services
                .extend(old.or(new).map(|revision| revision.service));
        }
        for (old, new) in state.slots_since(&older) {
            self.dirty_services.extend(old.or(new).map(|slot| slot.service));
        }
        for (old, new) in state.tasks_since(&older) {
            self.mark_task(old.map(|task| &**task), new.map(|task| &**task));
        }
        for (old, new) in state.networks_since(&older) {
            self.dirty_networks.extend(old.or(new).map(|network| network.id));
        }
        self.mark_volume_changes(state, &older);
        self.mark_backup_holds(state, &older);
        self.mark_partners(state, &older);
        self.mark_claim_changes(state);
        self.dirty_services.extend(already_dirty);
        self.nodes.refresh(state, &std::mem::take(&mut self.stale_nodes));
        if !self.dirty_services.is_empty() {
            self.dirty_services.extend(&self.dependent_services);
            self.dirty_services.append(&mut self.waiting_services);
        }
    }

    /// Marks the services whose tasks a change of another service may move or unblock, through `apart_from` or `priority`.
    fn mark_partners(&mut self, state: &State, older: &State) {
        let states = [older, state];
        if states
            .iter()
            .any(|state| state.has_separations() || state.has_priorities())
        {
            self.tasks_changed |= state.services_since(older).next().is_some();
        }
        // Any change of a node sets `retry_all`.
        if self.retry_all || !self.dirty_services.is_empty() {
            self.dirty_services
                .extend(states.into_iter().flat_map(State::separated_services));
        }
    }

    /// Updates the claims of the dirty services, and offers any released capacity to the pending tasks.
    fn mark_claim_changes(&mut self, state: &State) {
        let changed = self
            .nodes
            .refresh_claims(state, self.dirty_services.iter().copied());
        self.tasks_changed |= !changed.is_empty();
        self.freed_nodes.extend(&changed);
        self.stale_nodes.extend(changed);
    }

    /// Marks the tasks that a backup's new hold stops, and retries the pending tasks when a hold changes.
    fn mark_backup_holds(&mut self, state: &State, older: &State) {
        for (old, new) in state.backup_series_since(older) {
            let [before, after] = [old, new].map(|series| series?.held_node());
            if before != after {
                self.retry_all = true;
                let tasks = after.into_iter().flat_map(|node| state.tasks_on_node(node));
                self.dirty_services.extend(tasks.map(|task| task.plan.service));
            }
        }
    }

    /// If any volume changed, retries all pending tasks and marks the affected services as dirty.
    fn mark_volume_changes(&mut self, state: &State, older: &State) {
        if state.volumes_since(older).next().is_none() {
            return;
        }
        self.retry_all = true;
        // A lost node's data may have been restored elsewhere, and a move stops the tasks on its source.
        let lost = state.nodes().filter(|node| is_lost(node)).map(|node| node.id);
        let sources = state
            .volumes_since(older)
            .flat_map(|(old, new)| [old, new])
            .filter_map(|volume| Some(volume?.copying()?.from));
        let in_doubt = state
            .volumes_since(older)
            .filter_map(|(_, new)| new.filter(|volume| volume.problem().is_some()))
            .map(|volume| volume.node);
        let tasks = lost
            .chain(sources)
            .chain(in_doubt)
            .flat_map(|node| state.tasks_on_node(node));
        self.dirty_services.extend(tasks.map(|task| task.plan.service));
    }

    /// If a node changed in a way that affects scheduling, retries all pending tasks and marks the node and
    /// all global services as dirty.
    fn mark_node_changes(&mut self, state: &State, older: &State) {
        let changed = state.nodes_since(older);
        let changed = changed.filter(|(old, new)| !is_same_for_scheduling(*old, *new));
        let changed: Vec<NodeId> = changed.filter_map(|(old, new)| Some(old.or(new)?.id)).collect();
        if changed.is_empty() {
            return;
        }
        self.retry_all = true;
        // Do this once rather than per node, because a new leader sees every node as changed.
        let global = state.services().filter(|service| is_global(service));
        self.dirty_services.extend(global.map(|service| service.id));
        for node in changed {
            self.mark_node(state, node);
        }
    }

    /// Marks a node's cache entry as stale and the services of its tasks as dirty. If the node was removed,
    /// also marks all networks, which may hold address blocks for it.
    fn mark_node(&mut self, state: &State, id: NodeId) {
        self.stale_nodes.insert(id);
        match state.node(id) {
            Some(node) if node.plan.overlay.is_none() => self.unnumbered_nodes.insert(id),
            Some(_) => self.unnumbered_nodes.remove(&id),
            None => {
                self.dirty_networks
                    .extend(state.networks().map(|network| network.id));
                self.unnumbered_nodes.remove(&id)
            }
        };
        self.dirty_services
            .extend(state.tasks_on_node(id).map(|task| task.plan.service));
    }

    /// Records the effects of one task change. `old` is `None` for a created task, and `new` for a deleted
    /// one.
    fn mark_task(&mut self, old: Option<&Task>, new: Option<&Task>) {
        for task in [old, new].into_iter().flatten() {
            self.dirty_services.insert(task.plan.service);
            self.tasks_changed |= task.plan.node.is_some();
        }
        let [before, after] = [old, new].map(|task| task?.plan.displacement());
        if before != after {
            let victims = before.into_iter().chain(after).flat_map(|(_, victims)| victims);
            let victims = victims.filter_map(|id| self.last_state.task(*id));
            self.dirty_services
                .extend(victims.map(|victim| victim.plan.service));
            self.tasks_changed = true;
        }
        // Most reports do not change a node's free capacity. A deleted task always invalidates the node,
        // because it may have counted as a failure there.
        if !new.is_some_and(|task| self.nodes.reflects(task)) {
            let versions = [old, new].into_iter().flatten();
            self.stale_nodes
                .extend(versions.filter_map(|task| task.plan.node));
        }
        let is_active = |task: &Task| !task.status.state.is_terminal() && task.plan.node.is_some();
        let is_replica = |task: &Task| is_active(task) && task.plan.desired.wants_to_run();
        // A task frees its resources when it ends, and leaves the replica count when it is stopped.
        let ended = old.is_some_and(is_active) && !new.is_some_and(is_active);
        if ended || (old.is_some_and(is_replica) && !new.is_some_and(is_replica)) {
            self.freed_nodes.extend(old.and_then(|task| task.plan.node));
        }
        // A node needs an address block only while it has an active task on the network.
        if old.is_some_and(is_active) != new.is_some_and(is_active) {
            let addresses = old.into_iter().chain(new).flat_map(|task| &task.plan.addresses);
            self.dirty_networks.extend(addresses.map(|(network, _)| *network));
        }
        let Some(id) = old.or(new).map(|task| task.id) else {
            return;
        };
        if new.is_some_and(scheduler::needs_node) {
            if self.unplaced.insert(id) {
                self.newly_unplaced.insert(id);
            }
        } else {
            self.unplaced.remove(&id);
        }
    }

    /// Returns whether there is no work left, apart from tasks that were already pending.
    fn is_idle(&self) -> bool {
        self.dirty_services.is_empty()
            && self.dirty_networks.is_empty()
            && self.unnumbered_nodes.is_empty()
            && self.newly_unplaced.is_empty()
            && self.freed_nodes.is_empty()
    }

    /// Marks the services and networks with expired timers as dirty.
    fn mark_expired_timers(&mut self, now: Timestamp) {
        let due = self
            .service_timers
            .iter()
            .filter(|(_, at)| **at <= now)
            .map(|(service, _)| *service);
        self.dirty_services.extend(due);
        let due = self.network_timers.iter().filter(|(_, at)| **at <= now);
        self.dirty_networks.extend(due.map(|(network, _)| *network));
    }

    /// Marks a service as dirty once every node that could route to one of its draining tasks has
    /// acknowledged the drain.
    fn mark_acked_drains(&mut self, state: &State, seen: &Seen) {
        let is_acked = |id: &TaskId| {
            state
                .task(*id)
                .is_none_or(|task| connection_drain::is_drain_acked(state, seen, task))
        };
        let acked = self.unacked.extract_if(.., |id, _| is_acked(id));
        self.dirty_services.extend(acked.map(|(_, service)| service));
    }

    /// Reconciles dirty services until the step is full. The others stay dirty.
    fn orchestrate(&mut self, draft: &mut Draft<'_>) {
        let mut capacity = TentativeCapacity::new(std::mem::take(&mut self.nodes));
        draft.roll_calls = std::mem::take(&mut self.roll_calls);
        while !draft.is_full()
            && let Some(service) = self.dirty_services.pop_first()
        {
            reconcile(draft, &mut capacity, service);
            draft.roll_calls.close_unawaited(service);
            match draft.take_wake_time() {
                Some(at) => self.service_timers.insert(service, at),
                None => self.service_timers.remove(&service),
            };
        }
        self.nodes = capacity.into_nodes(draft.state);
        self.roll_calls = std::mem::take(&mut draft.roll_calls);
        self.waiting_services.append(&mut draft.waiting_services);
    }

    /// Returns which pending tasks this step should retry.
    fn retry_scope(&self, now: Timestamp) -> RetryScope {
        let address_freed = self.address_free_at.is_some_and(|at| at <= now);
        if self.retry_all || address_freed || self.retried_all_at + RETRY_ALL_INTERVAL_MS <= now {
            RetryScope::All
        } else if self.tasks_changed {
            RetryScope::Unblocked
        } else {
            RetryScope::New
        }
    }

    /// Schedules the new tasks and the pending tasks that `retry_scope` selects.
    fn schedule(&mut self, draft: &mut Draft<'_>, retry_scope: RetryScope, reconciled: &BTreeSet<ServiceId>) {
        // Update the node cache with the tasks that the orchestrator has just stopped.
        for (task, node) in draft.take_stopped() {
            self.nodes.change(node, |view| view.mark_stopping(task));
            self.freed_nodes.insert(node);
            self.in_flight.push((task, node));
        }
        // Select the tasks and place them.
        let triggers = RetryTriggers {
            services: reconciled,
            freed_nodes: &self.freed_nodes,
        };
        let mut tasks = match retry_scope {
            RetryScope::New => BTreeSet::new(),
            RetryScope::Unblocked => retry::tasks_to_retry(draft, &self.nodes, &self.unplaced, &triggers),
            RetryScope::All => self.unplaced.clone(),
        };
        tasks.append(&mut self.newly_unplaced);
        tasks.extend(draft.created());
        let tasks: Vec<TaskId> = tasks.into_iter().collect();
        scheduler::place(draft, &mut self.nodes, &tasks);
        let placement = |id: &TaskId| Some((*id, draft.task(*id)?.plan.node?));
        self.in_flight.extend(tasks.iter().filter_map(placement));
        // Reset the triggers that this run has handled.
        if retry_scope == RetryScope::All {
            self.retry_all = false;
            self.retried_all_at = draft.now;
        }
        self.freed_nodes.clear();
        // With `RetryScope::New`, the tasks that wait for an address were not retried, so their timer stays.
        let old_timer = self.address_free_at.filter(|_| retry_scope == RetryScope::New);
        self.address_free_at = old_timer.into_iter().chain(draft.pools.frees_at()).min();
    }

    /// Allocates and releases the address blocks of the dirty networks.
    fn reconcile_blocks(&mut self, draft: &mut Draft<'_>) {
        for network in std::mem::take(&mut self.dirty_networks) {
            match draft.pools.reconcile_blocks(draft.state, draft.now, network) {
                Some(at) => self.network_timers.insert(network, at),
                None => self.network_timers.remove(&network),
            };
        }
    }

    /// Assigns overlay numbers. Must come last, so that transactions guarded by a node's old version are applied
    /// first.
    fn assign_overlay_numbers(&self, state: &State, step: &mut ReconcileStep) {
        match overlay::allocate(state, &self.unnumbered_nodes) {
            Ok(transaction) => step.push(transaction),
            Err(full) => step.note(ObjectKey::Node(full.node), Reason::Other(full.to_string())),
        }
    }

    /// Keeps the objects that this step changes dirty, because their transactions may hit a conflict.
    fn keep_dirty(&mut self, draft: &mut Draft<'_>) {
        self.tasks_changed = draft.touched_nodes().next().is_some();
        self.dirty_services.extend(draft.touched_services());
        self.dirty_networks.extend(draft.pools.changed());
        let unacked = std::mem::take(&mut draft.unacked).into_iter();
        self.unacked
            .extend(unacked.filter_map(|id| Some((id, draft.state.task(id)?.plan.service))));
    }

    /// Returns the earliest timer of a service, network or quarantined address. Liveness deadlines are not
    /// included.
    pub(crate) fn next_wake(&self, now: Timestamp) -> Option<Timestamp> {
        let timers = self.service_timers.values().chain(self.network_timers.values());
        let earliest = timers.copied().chain(self.address_free_at).min();
        // This step has already handled the expired timers.
        earliest.map(|at| at.max(now))
    }
}

#[cfg(test)]
mod tests;

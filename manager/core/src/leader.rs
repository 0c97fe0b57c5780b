//! The leader's look at a state: what is dirty, the parts that look at it, one after the other, and when to
//! look again. Nothing that matters lives only here: a new leader finds everything dirty and goes on.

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

/// Decides for the whole cluster, one step at a time. Caches only: dropping it loses nothing.
#[derive(Debug)]
pub struct Leader {
    ids: IdSource,
    looked_at: State,
    liveness: LivenessCache,
    services: BTreeSet<ServiceId>,
    /// Whether anything happened to a task that has a node, or was to.
    has_news: bool,
    /// Nodes that are to be looked at anew: what is kept of them is not what the state says.
    stale: BTreeSet<NodeId>,
    /// Nodes on which a task gave something back.
    gained: BTreeSet<NodeId>,
    unplaced: BTreeSet<TaskId>,
    newly_unplaced: BTreeSet<TaskId>,
    /// Tasks that were to get a node in the last step, or to stop, and are counted as if they had.
    decided: Vec<(TaskId, NodeId)>,
    /// Whether a node or a volume changed: that may help any task which waits.
    tries_all: bool,
    tried_all_at: Timestamp,
    waits: BTreeMap<ServiceId, Timestamp>,
    /// Services whose deployment waits for others: any change may be what they wait for.
    dependent: BTreeSet<ServiceId>,
    nodes: Nodes,
    /// Nodes without a number in the overlay.
    unnumbered: BTreeSet<NodeId>,
    networks: BTreeSet<NetworkId>,
    network_waits: BTreeMap<NetworkId, Timestamp>,
    /// Tasks on their way out that somebody may still send to, and whose they are.
    unheard: BTreeMap<TaskId, ServiceId>,
    /// When an address is free again that some task waits for.
    addresses_at: Option<Timestamp>,
}

/// Whoever waits for a place is tried again after so long, whatever happened: nobody waits for ever for want of news.
const TRY_ALL_MS: u64 = 60_000;

/// Which of the tasks that wait for a place a step tries.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Tries {
    /// The new ones.
    New,
    /// And those whom something that happened to other tasks may have helped.
    Helped,
    /// All of them.
    All,
}

/// Whether a step left dirty services to the next.
#[derive(Debug, PartialEq, Eq)]
enum Left {
    Nothing,
    Some,
}

/// Whether a node is to tasks what it was: a session that begins anew changes its epoch, and nothing that a task could
/// be placed, moved or given up for.
fn is_same_to_tasks(was: Option<&Arc<Node>>, is: Option<&Arc<Node>>) -> bool {
    let (Some(was), Some(is)) = (was, is) else {
        return false;
    };
    was.plan == is.plan
        && was.status.state == is.status.state
        && was.status.addr == is.status.addr
        && was.status.description == is.status.description
}

/// Whether a task is what it was, reported in a newer epoch: as all of a node are when its session begins anew, and all
/// there are once a leader was lost.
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
    /// A leader that has looked at nothing yet: everything is dirty to it.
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

    /// Looks at the state and decides. One step is in flight at a time: the next looks at a state in which this
    /// one's groups were applied, or met a conflict and are decided anew.
    pub fn step(&mut self, state: &State, seen: &Seen, now: Timestamp) -> Step {
        self.notice(state);
        self.wake(now);
        let mut step = self.liveness.decide(state, seen, now);
        if !step.groups.is_empty() {
            // What follows from it is decided on the state in which it is true.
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
        // Most heartbeats and clocks that wake a leader find nothing changed.
        if tries != Tries::New || !self.is_idle() {
            self.decide((state, seen, now), tries, &mut step);
        }
        if let Some(at) = self.next_look(now) {
            step.wake_by(at);
        }
        step.awaits_acks = !self.unheard.is_empty();
        step
    }

    /// Looks at all that is dirty, and at whom that may help to a place.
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

    /// Marks what changed since the last look.
    fn notice(&mut self, state: &State) {
        let older = std::mem::replace(&mut self.looked_at, state.clone());
        for (task, node) in std::mem::take(&mut self.decided) {
            let task = state.task(task).filter(|task| task.plan.node == Some(node));
            if !task.is_some_and(|task| self.nodes.shows(task)) {
                // It met a conflict, or went on since. A place that is free again is for whom it was taken from.
                self.stale.insert(node);
                self.gained.insert(node);
            }
        }
        if state.cluster_spec() != older.cluster_spec() {
            // How much is remembered of each, for one.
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
        // Once for all of them: a new leader finds every node changed.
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
        // Most reports change nothing of what a node has left. What is forgotten may have failed there.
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

    /// Whether nothing is left to look at, but for tasks that wait for a place.
    fn is_idle(&self) -> bool {
        self.services.is_empty()
            && self.networks.is_empty()
            && self.unnumbered.is_empty()
            && self.newly_unplaced.is_empty()
            && self.gained.is_empty()
    }

    /// Marks services whose wait is over.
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

    /// Marks services of tasks of which everybody who could send to them knows now that they leave.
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

    /// Whom something that changed may have helped.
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

    /// Tries the new tasks and those that wait and may have been helped.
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
        // Whoever lacked an address was tried, unless only the new ones were.
        let before = self.addresses_at.filter(|_| tries == Tries::New);
        self.addresses_at = before.into_iter().chain(draft.pools.frees_at()).min();
    }

    /// Nodes that carry a network have their part of it, others give theirs back after a while.
    fn keep_blocks(&mut self, draft: &mut Draft<'_>) {
        for network in std::mem::take(&mut self.networks) {
            match draft.pools.keep_blocks(draft.state, draft.now, network) {
                Some(at) => self.network_waits.insert(network, at),
                None => self.network_waits.remove(&network),
            };
        }
    }

    /// Comes last: whatever relied on a node as it was is applied before.
    fn number_nodes(&self, state: &State, step: &mut Step) {
        match overlay::give(state, &self.unnumbered) {
            Ok(group) => step.push(group),
            Err(full) => step.note(ObjectKey::Node(full.node), Reason::Other(full.to_string())),
        }
    }

    /// What this step means to change is looked at again: a group may meet a conflict.
    fn remember(&mut self, draft: &mut Draft<'_>) {
        self.has_news = draft.touched_nodes().next().is_some();
        self.services.extend(draft.touched_services());
        self.networks.extend(draft.pools.changed());
        let unheard = std::mem::take(&mut draft.unheard).into_iter();
        self.unheard
            .extend(unheard.filter_map(|id| Some((id, draft.state.task(id)?.plan.service))));
    }

    /// When to look again for what is decided here; when a node would be missed is not part of it.
    pub(crate) fn next_look(&self, now: Timestamp) -> Option<Timestamp> {
        let waits = self.waits.values().chain(self.network_waits.values());
        let wait = waits.copied().chain(self.addresses_at).min();
        // Waits that are over were looked at in this step.
        wait.map(|at| at.max(now))
    }
}

#[cfg(test)]
#[path = "leader_test.rs"]
mod tests;

//! Assigns nodes to unplaced tasks, in one batch per revision. Writes the assignments to the draft and counts
//! them in the node views.

use std::collections::{BTreeMap, BTreeSet};
use std::net::Ipv4Addr;
use std::sync::Arc;

use shoal_proto::generic::Things;
use shoal_proto::id::{NetworkId, NodeId, ServiceId, TaskId};
use shoal_proto::node::Node;
use shoal_proto::reason::{Obstacle, Reason};
use shoal_proto::service::SlotKey;
use shoal_proto::task::{Task, TaskState};

use super::filter::{Binding, Request};
use super::heir::Heir;
use super::node_view::NodeView;
use super::spread::{Tree, Whose};
use super::succession::{self, Succession};
use super::{Nodes, Suits, explain, generic, volumes};
use crate::allocator::address::networks_of;
use crate::orchestrator::draft::Draft;

/// Number of rejected nodes in one batch after which building the spread tree is cheaper than searching the
/// index.
const IN_VAIN_MAX: usize = 1_000;

/// Assigns a node to each task in `unplaced` that needs one. A task that fits nowhere gets a pending reason.
pub fn place(draft: &mut Draft<'_>, nodes: &mut Nodes, unplaced: &[TaskId]) {
    // Use several short passes over all tasks, so that their cache misses overlap.
    let mut tasks: Vec<_> = unplaced.iter().filter_map(|id| draft.shared_task(*id)).collect();
    tasks.retain(|task| needs_node(task));
    let mut successors: BTreeMap<ServiceId, Vec<TaskId>> = BTreeMap::new();
    for task in tasks.iter().filter(|task| task.plan.replaces.is_some()) {
        successors.entry(task.plan.service).or_default().push(task.id);
    }
    // Global tasks can run on only one node, so they reserve capacity before tasks that have a choice.
    let group_of = |task: &Task| (has_choice(task), task.plan.service, task.plan.revision);
    tasks.sort_by_key(|task| (group_of(task), task.plan.slot, task.id));
    let (state, made) = (draft.state, draft.revisions.clone());
    let revision = |id| made.get(&id).or_else(|| state.revision(id));
    let groups = tasks.chunk_by(|one, next| group_of(one) == group_of(next));
    let groups = groups.filter_map(|alike| Some((alike, revision(alike[0].plan.revision)?.as_ref())));
    let (groups, revisions): (Vec<_>, Vec<_>) = groups.unzip();
    let sizes: Vec<usize> = groups.iter().map(|alike| alike.len()).collect();
    let tasks: Vec<Arc<Task>> = groups.into_iter().flatten().copied().cloned().collect();
    let mut tasks = tasks.into_iter();
    for (request, size) in Request::of_each(&revisions).into_iter().zip(sizes) {
        let successors = successors.get(&request.service).map_or(&[][..], Vec::as_slice);
        let succession = Succession::of(draft, request.service, successors);
        Round::new(draft, nodes, request, succession).run(tasks.by_ref().take(size));
    }
}

/// Returns whether a task is active and has no node.
#[must_use]
pub fn needs_node(task: &Task) -> bool {
    task.plan.node.is_none() && task.plan.desired.wants_to_run() && !task.status.state.is_terminal()
}

struct Round<'r, 'd> {
    draft: &'r mut Draft<'d>,
    nodes: &'r mut Nodes,
    request: Request<'r>,
    networks: BTreeSet<NetworkId>,
    tree: Option<Tree>,
    succession: Succession,
    whose: Whose,
    /// The request's suitability cache, taken from `nodes` on first use.
    suits: Option<(usize, Suits)>,
    /// Number of nodes that index searches have rejected in this batch.
    in_vain: usize,
}

impl<'r, 'd> Round<'r, 'd> {
    fn new(
        draft: &'r mut Draft<'d>,
        nodes: &'r mut Nodes,
        request: Request<'r>,
        succession: Succession,
    ) -> Self {
        let whose = Whose {
            service: request.service,
            content: request.content,
            now: draft.now,
        };
        let request = request.among(nodes.iter(), &succession);
        Self {
            draft,
            nodes,
            networks: networks_of(request.template),
            request,
            tree: None,
            succession,
            whose,
            suits: None,
            in_vain: 0,
        }
    }

    fn run(&mut self, tasks: impl Iterator<Item = Arc<Task>>) {
        let mut explained: Option<Reason> = None;
        for task in tasks {
            let id = task.id;
            let binding = volumes::binding(self.draft, self.request.template, &task);
            let heir = Heir::of(self.draft, self.request.template, &task);
            let left = self.left_by(&task);
            if let Some(node) = &left {
                self.request.leave(node);
            }
            let asks_alike = binding == Binding::Free && heir == Heir::No && left.is_none();
            match self.find(&task, &binding, heir) {
                Some(place) => self.settle(task, place),
                None if asks_alike && has_choice(&task) => {
                    let reason = explained.get_or_insert_with(|| self.nodes.explain(&self.request));
                    wait(self.draft, &task, reason.clone());
                }
                None => {
                    let reason = self.explain(&task, &binding, heir);
                    wait(self.draft, &task, reason);
                }
            }
            if let Some(node) = left
                && self.draft.task(id).is_some_and(needs_node)
            {
                self.request.count(&node);
            }
        }
        if let Some(suits) = self.suits.take() {
            self.nodes.keep_suits(suits);
        }
    }

    /// Returns the node on which the task's slot counts until the task is placed. Returns `None` without a
    /// `max_skew` limit.
    fn left_by(&self, task: &Task) -> Option<Arc<Node>> {
        let left = succession::left_by(self.draft, task).filter(|_| self.request.must_be_even())?;
        Some(Arc::clone(&self.nodes.get(left)?.node))
    }

    fn find(&mut self, task: &Task, binding: &Binding, heir: Heir) -> Option<(NodeId, Option<TaskId>)> {
        if let SlotKey::Node(node) = task.plan.slot {
            return match heir {
                Heir::No => self.on(node, binding, None),
                Heir::First(old, _) => self.on(node, binding, Some(old)),
                Heir::Last(old, _) => self
                    .on(node, binding, None)
                    .or_else(|| self.on(node, binding, Some(old))),
            };
        }
        if let Some((_, Reason::Rebalanced(to))) = task.plan.replaces() {
            // This choice bypasses the tree, so its counts would be stale.
            self.tree = None;
            return self.on(*to, binding, None);
        }
        if let Heir::First(old, node) = heir
            && let Some(found) = self.on(node, binding, Some(old))
        {
            return Some(found);
        }
        if let Some(node) = self.same_node(task)
            && let Some(found) = self.on(node, binding, None)
        {
            // This choice bypasses the tree, so its counts would be stale.
            self.tree = None;
            return Some(found);
        }
        if let Some(node) = self.best(binding) {
            return Some((node, None));
        }
        match heir {
            Heir::Last(old, node) => self.on(node, binding, Some(old)),
            _ => None,
        }
    }

    fn on(&self, node: NodeId, binding: &Binding, old: Option<TaskId>) -> Option<(NodeId, Option<TaskId>)> {
        let view = self.nodes.get(node)?;
        self.request
            .obstacle(view, binding, old)
            .is_none()
            .then_some((node, old))
    }

    fn best(&mut self, binding: &Binding) -> Option<NodeId> {
        let needs_no_tree = self.needs_no_tree();
        if needs_no_tree && let Some(node) = self.emptiest(binding) {
            return Some(node);
        }
        if needs_no_tree && *binding == Binding::Free && !self.fits_anywhere() {
            // No node fits. Use an empty tree, because building a real one would visit every node.
            self.tree = Some(Tree::default());
        }
        let (request, nodes, whose) = (&self.request, &*self.nodes, self.whose);
        let mut fits = |node: NodeId| {
            nodes
                .get(node)
                .is_some_and(|view| request.obstacle(view, binding, None).is_none())
        };
        let preferences = &request.template.placement.spread;
        let grow = || {
            // If the index was searched, every node without a replica has already been rejected.
            let views = nodes
                .iter()
                .filter(|view| !needs_no_tree || !whose.is_new_to(view));
            Tree::of(preferences, whose, views, &self.succession)
        };
        // With a skew limit, the allowed nodes depend on where each task's slot was before.
        let differ = request.must_be_even() && self.succession.is_waiting();
        if *binding == Binding::Free && !differ {
            return self.tree.get_or_insert_with(grow).choose(&mut fits);
        }
        // This task would drop nodes from the shared tree that suit other tasks, so it gets its own tree.
        self.tree = None;
        grow().choose(&mut fits)
    }

    /// Returns whether the index can be searched instead of building a tree. Without preferences or
    /// replacements, the tree would choose the least loaded node that has no replica, if one exists.
    fn needs_no_tree(&self) -> bool {
        let any_will_do = self.request.template.placement.spread.is_empty() && self.succession.is_empty();
        any_will_do && self.tree.is_none() && self.in_vain <= IN_VAIN_MAX
    }

    fn emptiest(&mut self, binding: &Binding) -> Option<NodeId> {
        let (request, whose, in_vain) = (&self.request, self.whose, &mut self.in_vain);
        let (_, suits) = self.suits.get_or_insert_with(|| self.nodes.lend_suits(request));
        let mut takes = |view: &NodeView| {
            let takes = whose.is_new_to(view) && request.obstacle(view, binding, None).is_none();
            *in_vain += usize::from(!takes);
            takes
        };
        self.nodes.emptiest(request, suits, &mut takes)
    }

    fn fits_anywhere(&mut self) -> bool {
        let request = &self.request;
        let (_, suits) = self.suits.get_or_insert_with(|| self.nodes.lend_suits(request));
        let mut takes = |view: &NodeView| request.obstacle(view, &Binding::Free, None).is_none();
        self.nodes.emptiest(request, suits, &mut takes).is_some()
    }

    /// Allocates an address on each of the task's networks and assigns the node. The task stays pending if a
    /// network is full.
    fn settle(&mut self, task: Arc<Task>, (node, inherits): (NodeId, Option<TaskId>)) {
        let moment = (self.draft.state, self.draft.now);
        match self.draft.pools.take(moment, &self.networks, node) {
            Ok(addresses) => self.assign(task, node, inherits, addresses),
            Err(full) => {
                // The tree has counted a placement that did not happen.
                self.tree = None;
                wait(self.draft, &task, full.reason());
            }
        }
    }

    fn assign(
        &mut self,
        task: Arc<Task>,
        node: NodeId,
        inherits: Option<TaskId>,
        addresses: Vec<(NetworkId, Ipv4Addr)>,
    ) {
        if inherits.is_some() || !has_choice(&task) {
            self.tree = None;
        }
        if let Some(left) = succession::left_by(self.draft, &task).filter(|_| inherits.is_some()) {
            self.succession.stays(left);
        }
        let names: Vec<String> = volumes::node_bound(self.request.template)
            .map(str::to_owned)
            .collect();
        self.draft.hold_volumes(&task, &names, node);
        let given = self.things(node, inherits);
        let now = self.draft.now;
        let task = self.draft.task_as_read(task);
        task.plan.node = Some(node);
        task.plan.inherits = inherits;
        task.plan.addresses = addresses;
        task.plan.given = given;
        let waits = task.plan.pending.take();
        task.plan.pending = waits.filter(|why| matches!(**why, Reason::WaitsFor { .. }));
        task.status.state = TaskState::Assigned;
        task.status.since = now;
        self.nodes.change(node, |view| {
            view.add(task, &self.request.demand);
            self.request.count(&view.node);
        });
        let id = task.id;
        self.draft.placed(id, node);
    }

    /// Returns the generic resources for a task on `node`. The filters have already checked that they are
    /// free.
    fn things(&self, node: NodeId, inherits: Option<TaskId>) -> Things {
        let wishes = &self.request.template.generic;
        if wishes.is_empty() {
            return Things::new();
        }
        let view = self.nodes.get(node);
        view.and_then(|view| generic::give(view, wishes, inherits).ok())
            .unwrap_or_default()
    }

    /// Returns the predecessor's node if it ended through a reboot, an Engine restart or a deleted container.
    /// That node already has the image and caches.
    fn same_node(&self, task: &Task) -> Option<NodeId> {
        let (old, reason) = task.plan.replaces()?;
        let stays = matches!(
            reason,
            Reason::HostRebooted | Reason::EngineRestarted | Reason::ContainerGone
        );
        stays.then(|| self.draft.task(old)).flatten()?.plan.node
    }

    fn explain(&self, task: &Task, binding: &Binding, heir: Heir) -> Reason {
        let old = heir.old();
        let SlotKey::Node(node) = task.plan.slot else {
            return explain::no_suitable_node(&self.request, binding, old, self.nodes.iter());
        };
        let obstacle = self
            .nodes
            .get(node)
            .and_then(|view| self.request.obstacle(view, binding, old));
        Reason::NoSuitableNode(vec![(obstacle.unwrap_or(Obstacle::NotReady), 1)])
    }
}

fn has_choice(task: &Task) -> bool {
    !matches!(task.plan.slot, SlotKey::Node(_))
}

/// Marks a task as pending with `reason`. Does not write the task if the reason is unchanged.
fn wait(draft: &mut Draft<'_>, task: &Task, reason: Reason) {
    if task.plan.pending.as_deref() == Some(&reason) && task.status.state == TaskState::Pending {
        return;
    }
    let now = draft.now;
    let Some(task) = draft.task_mut(task.id) else {
        return;
    };
    task.plan.pending = Some(Box::new(reason));
    if task.status.state < TaskState::Pending {
        task.status.state = TaskState::Pending;
        task.status.since = now;
    }
}

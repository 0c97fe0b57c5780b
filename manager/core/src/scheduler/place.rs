//! Assigns nodes to unplaced tasks, in one batch per revision (version of a service's task template). Writes
//! the assignments to the `Draft`, which buffers the changes of one reconcile pass, and counts them in the
//! node views (each node with its current usage).
//!
//! Two structures find the best node, with the same result:
//!
//! - The *spread tree* ranks all nodes, which takes a visit to each. A batch shares one tree while its counts
//!   are valid.
//! - The *index* finds the least loaded node without visiting all. It is a shortcut for a service without
//!   spread preferences or replacements in progress, while a node without a replica fits.
//!
//! A replacement may *inherit* (reuse) the reservation of its predecessor, so that an update works on a full
//! node. The capacity that a slot *claims* counts as free only while that slot's task is being placed.

use std::collections::{BTreeMap, BTreeSet};
use std::net::Ipv4Addr;
use std::sync::Arc;

use shoal_proto::id::{NetworkId, NodeId, ServiceId, TaskId};
use shoal_proto::object::network::ingress_network;
use shoal_proto::object::node::Node;
use shoal_proto::object::reason::{Obstacle, Reason};
use shoal_proto::object::service::SlotKey;
use shoal_proto::object::task::{Task, TaskState};
use shoal_proto::spec::generic::GenericResources;

use super::claims::{self, ClaimKind, SlotClaim};
use super::crowding::Crowding;
use super::displacement::{Needs, VictimSearch};
use super::filter::{PlacementRequest, VolumeBinding};
use super::node_view::NodeView;
use super::order::{self, Batch, has_choice};
use super::rejections::{REJECTIONS_MAX, rejecting_nodes};
use super::replacements::{self, PendingReplacements};
use super::reservation_reuse::ReservationReuse;
use super::spread::{SpreadSubject, SpreadTree};
use super::{NodeCache, SuitabilityCache, colocation, explain, generic, volumes};
use crate::allocator::address::networks_of;
use crate::allocator::ingress_move;
use crate::draft::Draft;

/// Number of rejected nodes in one batch after which building the spread tree is cheaper than searching the
/// index.
const REJECTED_NODES_MAX: usize = 1_000;

/// Assigns a node to each task in `unplaced` that needs one. A task that fits nowhere gets a pending reason.
pub fn place(draft: &mut Draft<'_>, nodes: &mut NodeCache, unplaced: &[TaskId]) {
    // Use several short passes over all tasks, so that their cache misses overlap.
    let mut tasks: Vec<_> = unplaced.iter().filter_map(|id| draft.shared_task(*id)).collect();
    tasks.retain(|task| needs_node(task));
    // Collect the replacement tasks of each service.
    let mut successors: BTreeMap<ServiceId, Vec<TaskId>> = BTreeMap::new();
    for task in tasks.iter().filter(|task| task.plan.replaces.is_some()) {
        successors.entry(task.plan.service).or_default().push(task.id);
    }
    let batch_key = |task: &Task| (task.plan.service, task.plan.revision);
    tasks.sort_by_key(|task| (batch_key(task), task.plan.slot, task.id));
    // Split the tasks into one batch per revision. Clone them, because placing a batch modifies the draft.
    let (state, draft_revisions) = (draft.state, draft.revisions.clone());
    let revision = |id| draft_revisions.get(&id).or_else(|| state.revision(id));
    let batches = tasks.chunk_by(|task, next| batch_key(task) == batch_key(next));
    let batches = batches.filter_map(|batch| Some((batch, revision(batch[0].plan.revision)?.as_ref())));
    let (batches, revisions): (Vec<_>, Vec<_>) = batches.unzip();
    let requests = PlacementRequest::for_revisions(&revisions).into_iter();
    let batches = batches
        .into_iter()
        .map(|batch| batch.iter().copied().cloned().collect());
    let mut batches: Vec<Batch<'_>> = requests.zip(batches).collect();
    order::sort(draft, nodes, &mut batches);
    for (request, tasks) in order::interleave_partners(state, batches) {
        let successors = successors.get(&request.service).map_or(&[][..], Vec::as_slice);
        let replacements = PendingReplacements::for_set_of(draft, &tasks[0], successors);
        let spare = nodes.lift_spare_claims(request.service);
        PlacementBatch::new(draft, nodes, request, replacements).run(tasks.into_iter());
        nodes.restore_claims(spare);
    }
}

/// Returns whether a task is active and has no node.
pub fn needs_node(task: &Task) -> bool {
    task.plan.node.is_none() && task.plan.desired.wants_to_run() && !task.status.state.is_terminal()
}

/// Places the tasks of one revision, which share a request and a spread tree.
struct PlacementBatch<'r, 'd> {
    draft: &'r mut Draft<'d>,
    nodes: &'r mut NodeCache,
    request: PlacementRequest<'r>,
    networks: BTreeSet<NetworkId>,
    /// Built on first use, and dropped when its counts become stale.
    tree: Option<SpreadTree>,
    /// Built for the first task of a forced update.
    crowding: Option<Crowding>,
    replacements: PendingReplacements,
    subject: SpreadSubject<'d>,
    /// The request's suitability cache, taken from `nodes` on first use.
    suitability: Option<(usize, SuitabilityCache)>,
    /// Number of nodes that index searches have rejected in this batch.
    rejected_nodes: usize,
    /// Whether a task without requirements of its own has found nothing to displace.
    lacks_victims: bool,
}

impl<'r, 'd> PlacementBatch<'r, 'd> {
    fn new(
        draft: &'r mut Draft<'d>,
        nodes: &'r mut NodeCache,
        request: PlacementRequest<'r>,
        replacements: PendingReplacements,
    ) -> Self {
        let subject = SpreadSubject {
            state: draft.state,
            service: request.service,
            digest: request.digest,
            now: draft.now,
        };
        let request = request
            .with_skew(nodes.iter(), &replacements)
            .with_other_services(draft);
        Self {
            draft,
            nodes,
            networks: networks_of(request.template),
            request,
            tree: None,
            crowding: None,
            replacements,
            subject,
            suitability: None,
            rejected_nodes: 0,
            lacks_victims: false,
        }
    }

    /// Assigns a node to each task, or marks the task as pending.
    fn run(&mut self, tasks: impl Iterator<Item = Arc<Task>>) {
        let mut shared_reason: Option<Reason> = None;
        for task in tasks {
            let id = task.id;
            let binding = volumes::binding(self.draft, self.request.template, &task);
            let reuse = ReservationReuse::for_task(self.draft, self.request.template, &task);
            // The slot must not count against its own `max_skew` limit.
            let previous_node = self.vacated_node(&task);
            if let Some(node) = &previous_node {
                self.request.remove_replica(node);
            }
            let claims = self.nodes.lift_slot_claims(&task);
            let separations = &mut self.request.separations;
            separations.select_slot(self.draft.state, task.plan.service, task.plan.slot);
            if separations.has_exemptions() {
                self.tree = None;
            }
            // Tasks without requirements of their own fail for the same reason, so it is computed once.
            let shares_reason = binding == VolumeBinding::Free
                && reuse == ReservationReuse::Never
                && previous_node.is_none()
                && claims.is_empty()
                && !self.request.separations.has_exemptions();
            match self
                .find_node_with_partners(&task, &binding, reuse, &claims)
                .or_else(|| self.find_preferred_node(&task, &binding, reuse, &claims))
                .or_else(|| self.find_node(&task, &binding, reuse, &claims))
                .or_else(|| self.return_to_volume(&task, &binding))
            {
                Some(placement) => self.allocate_and_assign(task, placement),
                None if self.displace(&task, &binding, (reuse, &claims), shares_reason) => {}
                None if shares_reason && has_choice(&task) => {
                    let reason = shared_reason.get_or_insert_with(|| self.nodes.explain(&self.request));
                    mark_pending(self.draft, &task, reason.clone());
                }
                None => {
                    let reason = self.explain(&task, &binding, reuse);
                    mark_pending(self.draft, &task, reason);
                }
            }
            self.restore_claims(id, claims);
            // If the task stays pending, its slot still counts on the previous node.
            if let Some(node) = previous_node
                && self.draft.task(id).is_some_and(needs_node)
            {
                self.request.add_replica(&node);
            }
        }
        if let Some(suitability) = self.suitability.take() {
            self.nodes.return_suitability(suitability);
        }
    }

    /// Restores the claims of a task's slot, without the capacity that the task has taken.
    fn restore_claims(&mut self, task: TaskId, mut claims: Vec<SlotClaim>) {
        claims.retain_mut(|claim| {
            let Some(task) = self
                .draft
                .task(task)
                .filter(|task| task.plan.node == Some(claim.node))
            else {
                return true;
            };
            claim.reduce_by(task, self.request.template);
            claim.kind != ClaimKind::Move
        });
        self.nodes.restore_claims(claims);
    }

    /// Returns the node on which the task's slot counts until the task is placed. Returns `None` without a
    /// `max_skew` limit.
    fn vacated_node(&self, task: &Task) -> Option<Arc<Node>> {
        let previous_node =
            replacements::vacated_node(self.draft, task).filter(|_| self.request.has_skew_limit())?;
        Some(Arc::clone(&self.nodes.get(previous_node)?.node))
    }

    /// Returns the node for a task, and the task whose reservation it reuses, if any. Global and rebalanced
    /// tasks have a fixed node. Other tasks try the slot's own place, the best ranked node and a fallback
    /// reservation, in that order. Nodes that rejected the slot come after all others.
    fn find_node(
        &mut self,
        task: &Task,
        binding: &VolumeBinding,
        reuse: ReservationReuse,
        claims: &[SlotClaim],
    ) -> Option<(NodeId, Option<TaskId>)> {
        if let SlotKey::Node(node) = task.plan.slot {
            return match reuse {
                ReservationReuse::Fallback(old, _) => self
                    .try_node(node, binding, None)
                    .or_else(|| self.try_node(node, binding, Some(old))),
                _ => self.try_node(node, binding, reuse.old()),
            };
        }
        if let Some((_, Reason::Rebalanced(to))) = task.plan.replaces() {
            // This choice bypasses the tree, so its counts would be stale.
            self.tree = None;
            return self.try_node(*to, binding, None);
        }
        let rejecting = rejecting_nodes(self.draft.state, task);
        if rejecting.len() < REJECTIONS_MAX {
            let reused = self.reused_place(binding, reuse, &rejecting);
            if let Some(found) = reused.or_else(|| self.own_place(task, binding, claims, &rejecting)) {
                self.tree = None;
                return Some(found);
            }
            if let Some(node) = self.best_node(binding, &rejecting) {
                return Some((node, None));
            }
        }
        // The shared tree may have dropped a claimed node for another task.
        let rotation = rejecting
            .last()
            .into_iter()
            .flat_map(|last| self.nodes.iter_after(*last));
        let found = rotation
            .chain(claims.iter().map(|claim| claim.node))
            .find_map(|node| match reuse {
                ReservationReuse::Preferred(old, own) if own == node => {
                    self.try_node(node, binding, Some(old))
                }
                _ => self.try_node(node, binding, None),
            });
        if found.is_some() {
            self.tree = None;
        }
        match reuse {
            ReservationReuse::Fallback(old, node) => {
                found.or_else(|| self.try_node(node, binding, Some(old)))
            }
            _ => found,
        }
    }

    /// Like `find_node`, for a node where the services that need the task's new data can run too.
    fn find_node_with_partners(
        &mut self,
        task: &Task,
        binding: &VolumeBinding,
        reuse: ReservationReuse,
        claims: &[SlotClaim],
    ) -> Option<(NodeId, Option<TaskId>)> {
        let is_free = *binding == VolumeBinding::Free;
        let preferred =
            is_free.then(|| colocation::preference(self.draft, self.request.template, task))??;
        let found = self.find_node(task, &preferred, reuse, claims);
        self.tree = None;
        found
    }

    /// Like `find_node`, for a node that also meets the `apart_from` preferences. A preference never makes a start-first
    /// update stop first.
    fn find_preferred_node(
        &mut self,
        task: &Task,
        binding: &VolumeBinding,
        reuse: ReservationReuse,
        claims: &[SlotClaim],
    ) -> Option<(NodeId, Option<TaskId>)> {
        if !self.request.separations.has_preferences() {
            return None;
        }
        let reuse = match reuse {
            ReservationReuse::Fallback(..) => ReservationReuse::Never,
            ReservationReuse::Never | ReservationReuse::Preferred(..) => reuse,
        };
        // A tree drops the nodes that do not fit, so the two searches cannot share one.
        (self.tree, self.request.separations.is_strict) = (None, true);
        let found = self.find_node(task, binding, reuse, claims);
        (self.tree, self.request.separations.is_strict) = (None, false);
        found
    }

    /// Places a task in the capacity that slots of a lower priority claim, or else chooses tasks that must make room for
    /// it. Returns whether it did either.
    fn displace(
        &mut self,
        task: &Arc<Task>,
        binding: &VolumeBinding,
        (reuse, claims): (ReservationReuse, &[SlotClaim]),
        is_plain: bool,
    ) -> bool {
        let is_hopeless = is_plain && self.lacks_victims && task.plan.displacement().is_none();
        let Some(search) = (!is_hopeless)
            .then(|| VictimSearch::new(self.draft, task))
            .flatten()
        else {
            return false;
        };
        let lifted = self.nodes.lift_claims_if(|claim| search.may_take(claim));
        let needs = Needs {
            request: &self.request,
            binding,
            inherits: reuse.old(),
        };
        let reason = search.run(self.nodes, needs);
        self.tree = None;
        let placement = self.find_node(task, binding, reuse, claims);
        let has_room = placement.is_some() || reason.is_some();
        if let Some(placement) = placement {
            self.allocate_and_assign(Arc::clone(task), placement);
        } else if let Some(reason) = reason {
            mark_pending(self.draft, task, reason);
            self.draft.displacers.insert(task.id);
        }
        self.nodes.restore_claims(lifted);
        self.tree = None;
        self.lacks_victims |= is_plain && has_choice(task) && !has_room;
        has_room
    }

    /// Returns the reservation that the task prefers to reuse. A forced update exchanges a crowded one for a better node.
    fn reused_place(
        &mut self,
        binding: &VolumeBinding,
        reuse: ReservationReuse,
        rejecting: &[NodeId],
    ) -> Option<(NodeId, Option<TaskId>)> {
        let ReservationReuse::Preferred(old, node) = reuse else {
            return None;
        };
        let found = self
            .try_node(node, binding, Some(old))
            .filter(|_| !rejecting.contains(&node))?;
        let may_move = rejecting.is_empty() && self.is_forced(old);
        let emptier = may_move.then(|| self.emptier_node(node, binding)).flatten();
        Some(emptier.map_or(found, |node| (node, None)))
    }

    /// Returns the predecessor's node, or a claimed node without repeated failures.
    fn own_place(
        &self,
        task: &Task,
        binding: &VolumeBinding,
        claims: &[SlotClaim],
        rejecting: &[NodeId],
    ) -> Option<(NodeId, Option<TaskId>)> {
        let is_reliable = |node: &NodeId| {
            self.nodes
                .get(*node)
                .is_some_and(|view| self.subject.is_reliable(view))
        };
        let claimed = claims.iter().map(|claim| claim.node).filter(is_reliable);
        let nodes = self.preferred_node(task).into_iter().chain(claimed);
        nodes
            .filter(|node| !rejecting.contains(node))
            .find_map(|node| self.try_node(node, binding, None))
    }

    /// Returns whether `update --force` replaces the active task `old`.
    fn is_forced(&self, old: TaskId) -> bool {
        let old = self.draft.task(old).filter(|old| old.plan.desired.wants_to_run());
        let template = old.and_then(|old| self.draft.state.template_of(old));
        template.is_some_and(|old| old.force_update < self.request.template.force_update)
    }

    /// Returns a node on which a slot of `from` would make the service's spread more even.
    fn emptier_node(&mut self, from: NodeId, binding: &VolumeBinding) -> Option<NodeId> {
        let (request, nodes, subject) = (&self.request, &*self.nodes, self.subject);
        let crowding = self
            .crowding
            .get_or_insert_with(|| Crowding::new(nodes, request, &self.replacements));
        crowding.relieve(from, nodes, |view| {
            subject.is_reliable(view) && request.obstacle(view, binding, None).is_none()
        })
    }

    /// Returns the node of the task's volumes, if its only obstacles do not apply to a slot that returns there.
    fn return_to_volume(&mut self, task: &Task, binding: &VolumeBinding) -> Option<(NodeId, Option<TaskId>)> {
        let node = match (binding, task.plan.slot) {
            (VolumeBinding::Pinned(volumes), _) => volumes.first()?.holder,
            (_, SlotKey::Node(node)) => node,
            _ => return None,
        };
        let obstacles = self.request.obstacles(self.nodes.get(node)?, binding, None);
        let is_waived = |obstacle| claims::is_waived(self.draft.state, task, node, obstacle);
        self.tree = None;
        (!obstacles.is_empty() && obstacles.iter().all(is_waived)).then_some((node, None))
    }

    /// Returns `(node, old)` if the task fits on `node`. The reservation of the task `old` counts as free.
    fn try_node(
        &self,
        node: NodeId,
        binding: &VolumeBinding,
        old: Option<TaskId>,
    ) -> Option<(NodeId, Option<TaskId>)> {
        let view = self.nodes.get(node)?;
        self.request
            .obstacle(view, binding, old)
            .is_none()
            .then_some((node, old))
    }

    /// Returns the best ranked node that fits and is not `skipped`. Searches the index if possible, and else
    /// the spread tree.
    fn best_node(&mut self, binding: &VolumeBinding, skipped: &[NodeId]) -> Option<NodeId> {
        let can_use_index = self.can_use_index() && skipped.is_empty();
        if can_use_index && let Some(node) = self.least_loaded(binding) {
            return Some(node);
        }
        if can_use_index && *binding == VolumeBinding::Free && !self.fits_anywhere() {
            // No node fits. Use an empty tree, because building a real one would visit every node.
            self.tree = Some(SpreadTree::default());
        }
        let (request, nodes, subject) = (&self.request, &*self.nodes, self.subject);
        let mut fits = |node: NodeId| {
            nodes
                .get(node)
                .is_some_and(|view| request.obstacle(view, binding, None).is_none())
        };
        let preferences = &request.template.placement.spread;
        let build_tree = || {
            // If the index was searched, every node without a replica has already been rejected.
            let views = nodes
                .iter()
                .filter(|view| !can_use_index || !subject.is_unused_node(view));
            SpreadTree::new(preferences, subject, views, &self.replacements)
        };
        // With a skew limit, the allowed nodes depend on where each task's slot was before.
        let filters_differ = request.has_skew_limit() && self.replacements.has_unplaced();
        if *binding == VolumeBinding::Free && !filters_differ {
            return self
                .tree
                .get_or_insert_with(build_tree)
                .choose_except(skipped, &mut fits);
        }
        // This task would drop nodes from the shared tree that suit other tasks, so it gets its own tree.
        self.tree = None;
        build_tree().choose_except(skipped, &mut fits)
    }

    /// Returns whether the index can be searched instead of building a tree. Without preferences or
    /// replacements, the tree would choose the least loaded node that has no replica, if one exists.
    fn can_use_index(&self) -> bool {
        let is_simple = self.request.template.placement.spread.is_empty() && self.replacements.is_empty();
        is_simple && self.tree.is_none() && self.rejected_nodes <= REJECTED_NODES_MAX
    }

    /// Searches the index for the least loaded node that fits and has no replica of the service.
    fn least_loaded(&mut self, binding: &VolumeBinding) -> Option<NodeId> {
        let (request, subject, rejected_nodes) = (&self.request, self.subject, &mut self.rejected_nodes);
        let (_, suitability) = self
            .suitability
            .get_or_insert_with(|| self.nodes.take_suitability(request));
        let mut accepts = |view: &NodeView| {
            let accepts = subject.is_unused_node(view) && request.obstacle(view, binding, None).is_none();
            *rejected_nodes += usize::from(!accepts);
            accepts
        };
        self.nodes.least_loaded(request, suitability, &mut accepts)
    }

    /// Returns whether any node passes the filters, including nodes that already have a replica.
    fn fits_anywhere(&mut self) -> bool {
        let request = &self.request;
        let (_, suitability) = self
            .suitability
            .get_or_insert_with(|| self.nodes.take_suitability(request));
        let mut accepts = |view: &NodeView| request.obstacle(view, &VolumeBinding::Free, None).is_none();
        self.nodes
            .least_loaded(request, suitability, &mut accepts)
            .is_some()
    }

    /// Allocates an address on each of the task's networks and assigns the node. The task stays pending if a
    /// network is full or moving.
    fn allocate_and_assign(&mut self, task: Arc<Task>, (node, inherits): (NodeId, Option<TaskId>)) {
        let (state, now) = (self.draft.state, self.draft.now);
        let moving = ingress_move::reason(state).filter(|_| self.networks.contains(&ingress_network()));
        let addresses = match moving {
            Some(reason) => Err(reason),
            None => {
                let allocated = self.draft.pools.allocate((state, now), &self.networks, node);
                allocated.map_err(|full| full.reason())
            }
        };
        match addresses {
            Ok(addresses) => self.assign(task, node, inherits, addresses),
            Err(reason) => {
                // The tree has counted a placement that did not happen.
                self.tree = None;
                mark_pending(self.draft, &task, reason);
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
        // These placements bypass the tree, so its counts would be stale.
        if inherits.is_some() || !has_choice(&task) {
            self.tree = None;
        }
        if let Some(previous_node) =
            replacements::vacated_node(self.draft, &task).filter(|_| inherits.is_some())
        {
            self.replacements.record_reuse(previous_node);
        }
        volumes::bind(self.draft, self.request.template, &task, node);
        let allocated = self.generic_resources(node, inherits);
        let now = self.draft.now;
        let task = self.draft.task_mut_from(task);
        task.plan.node = Some(node);
        task.plan.inherits_from = inherits;
        task.plan.addresses = addresses;
        task.plan.generic_resources = allocated;
        // Clear the pending reason, unless the task still waits for a dependency.
        let pending = task.plan.pending.take();
        task.plan.pending = pending.filter(|reason| matches!(**reason, Reason::WaitsFor { .. }));
        task.status.state = TaskState::Assigned;
        task.status.since = now;
        self.nodes.change(node, |view| {
            view.add(task, &self.request.demand);
            self.request.add_replica(&view.node);
        });
        let id = task.id;
        self.draft.placed.push((id, node));
    }

    /// Returns the generic resources for a task on `node`. The filters have already checked that they are
    /// free.
    fn generic_resources(&self, node: NodeId, inherits: Option<TaskId>) -> GenericResources {
        let requests = &self.request.template.generic;
        if requests.is_empty() {
            return GenericResources::new();
        }
        let view = self.nodes.get(node);
        view.and_then(|view| generic::allocate(view, requests, inherits).ok())
            .unwrap_or_default()
    }

    /// Returns the predecessor's node if it ended through a reboot, an Engine restart or a deleted container.
    /// That node already has the image and caches.
    fn preferred_node(&self, task: &Task) -> Option<NodeId> {
        let (old, reason) = task.plan.replaces()?;
        let prefers_same_node = matches!(
            reason,
            Reason::HostRebooted | Reason::EngineRestarted | Reason::ContainerGone
        );
        self.draft.task(old).filter(|_| prefers_same_node)?.plan.node
    }

    /// Returns the pending reason for a task. For a global task, only its own node is checked.
    fn explain(&self, task: &Task, binding: &VolumeBinding, reuse: ReservationReuse) -> Reason {
        let old = reuse.old();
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

/// Marks a task as pending with `reason`. Does not write the task if the reason is unchanged.
fn mark_pending(draft: &mut Draft<'_>, task: &Task, reason: Reason) {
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

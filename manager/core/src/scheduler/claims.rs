//! Keeps a reservation for its slot after the task that made it has ended.
//!
//! A *claim* is capacity on a node that no task uses, and that only its slot may take. Claims are derived
//! from the slot's tasks and never stored, so they survive an election and cannot leak. The ended task that
//! defines a claim is its *anchor*, and the reaper keeps it.
//!
//! | the slot claims the reservation of | until |
//! | --- | --- |
//! | its latest task | the next task has a node |
//! | its latest task, on the destination of its volume's move | the next task has a node |
//! | the last task that ran | another task runs |
//! | the last task with room for the revision of a rollback | the rollout completes, or an active task has that room |
//!
//! A claim covers only the excess over the slot's other reservations on the node:
//!
//! ```text
//!                                  tasks reserve   slot claims
//! db runs with 14 GiB              14 GiB
//! it crashes                                       14 GiB
//! its next task has the node       14 GiB
//! an update replaces it by 4 GiB    4 GiB          10 GiB
//! the update completes              4 GiB
//! ```
//!
//! Three rules keep claims from blocking each other:
//!
//! - A claim counts only if it fits, so a node that returns with less memory runs as many slots as it can.
//! - A slot whose pending task could not use its restart claim gives it up.
//! - While a slot runs or stays empty, the service's other slots may take its claim for a rollback. So may another service
//!   with such claims, if both wait for capacity.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use shoal_proto::id::{NodeId, ServiceId, TaskId};
use shoal_proto::object::data::Storage;
use shoal_proto::object::reason::{Obstacle, Reason};
use shoal_proto::object::release::TaskRole;
use shoal_proto::object::service::{Service, Slot, SlotKey, TaskTemplate};
use shoal_proto::object::task::{DesiredState, Task, TaskState};
use shoal_proto::object::update::{RolloutDirection, RolloutState};
use shoal_proto::spec::generic::{GenericResources, ResourceAmount};
use shoal_proto::spec::resources::Resources;

use super::data::{TaskData, named_volumes};
use super::filter::{PlacementRequest, VolumeBinding};
use super::node_view::{TaskDemand, combine};
use crate::state::State;
use crate::state::predicates::{has_started, is_global, is_unfinished, node_of};

/// The purpose of a claim. On a node that cannot honour all claims, the earlier kinds win.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum ClaimKind {
    /// The slot has no running task.
    Restart,
    /// The slot's volume moves to the node.
    Move,
    /// The slot has no running task, and a rollback would need the capacity.
    Rollback,
    /// Like `Rollback`, but the slot runs or will stay empty. The service's other slots may take the capacity,
    /// because the rollout could otherwise wait for its own completion.
    Spare,
    /// Like `Spare`, in a service that waits for capacity. Such services may take each other's spare claims,
    /// because two rollouts could otherwise wait for each other.
    Stalled,
}

/// Capacity that a slot keeps on one node.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SlotClaim {
    pub kind: ClaimKind,
    pub node: NodeId,
    pub anchor: Arc<Task>,
    /// The anchor's template.
    pub template: Arc<TaskTemplate>,
    /// The claimed resources and host ports.
    pub demand: TaskDemand,
    /// The claimed generic resources.
    pub generic: GenericResources,
}

impl SlotClaim {
    /// Removes the part of the claim that another task of the slot reserves on the same node.
    pub(super) fn reduce_by(&mut self, task: &Task, template: &TaskTemplate) {
        let (whole, reserved) = (
            self.template.resources.reservations,
            template.resources.reservations,
        );
        let excess = combine(whole, reserved, u64::saturating_sub);
        self.demand.resources = combine(self.demand.resources, excess, u64::min);
        self.demand
            .ports
            .retain(|port| !template.host_ports.contains(port));
        self.generic.retain(|kind, amount| {
            match (&mut *amount, task.plan.generic_resources.get(kind)) {
                (ResourceAmount::Named(names), Some(ResourceAmount::Named(taken))) => {
                    names.retain(|name| !taken.contains(name));
                }
                (ResourceAmount::Count(count), Some(taken)) => {
                    let whole = self
                        .anchor
                        .plan
                        .generic_resources
                        .get(kind)
                        .map_or(0, ResourceAmount::size);
                    *count = whole.saturating_sub(taken.size()).min(*count);
                }
                _ => {}
            }
            amount.size() > 0
        });
    }

    pub(super) fn is_empty(&self) -> bool {
        self.demand == TaskDemand::default() && self.generic.is_empty()
    }
}

/// The claims of all slots.
#[derive(Debug, Clone, Default)]
pub(super) struct ClaimTable {
    /// Each list is sorted by slot.
    by_service: BTreeMap<ServiceId, Vec<SlotClaim>>,
    by_node: BTreeMap<NodeId, Vec<SlotClaim>>,
}

impl ClaimTable {
    /// Derives a service's claims again, and returns the nodes on which they changed.
    pub(super) fn refresh(&mut self, state: &State, service: ServiceId) -> BTreeSet<NodeId> {
        let old = self.by_service.remove(&service).unwrap_or_default();
        let new = state
            .service(service)
            .map(|service| claims_of(state, service))
            .unwrap_or_default();
        let mut changed = BTreeSet::new();
        for claim in old
            .iter()
            .filter(|claim| !in_slot(&new, claim.anchor.plan.slot).contains(claim))
        {
            changed.insert(claim.node);
            let mut others = self.by_node.remove(&claim.node).unwrap_or_default();
            others.retain(|other| other.anchor.id != claim.anchor.id);
            self.by_node
                .extend((!others.is_empty()).then_some((claim.node, others)));
        }
        for claim in new
            .iter()
            .filter(|claim| !in_slot(&old, claim.anchor.plan.slot).contains(claim))
        {
            changed.insert(claim.node);
            self.by_node.entry(claim.node).or_default().push(claim.clone());
        }
        self.by_service
            .extend((!new.is_empty()).then_some((service, new)));
        changed
    }

    /// Returns the claims on a node, strongest first. A displaced task has lost its place, so its claim is the weakest.
    pub(super) fn on_node(&self, node: NodeId) -> Vec<SlotClaim> {
        let mut claims = self.by_node.get(&node).cloned().unwrap_or_default();
        claims.sort_by_key(|SlotClaim { kind, anchor, .. }| {
            let was_displaced = matches!(anchor.plan.stop_reason.as_deref(), Some(Reason::Displaced(_)));
            (was_displaced, *kind, Reverse(anchor.status.since), anchor.id)
        });
        claims
    }

    pub(super) fn iter(&self) -> impl Iterator<Item = &SlotClaim> {
        self.by_service.values().flatten()
    }

    pub(super) fn of_service(&self, service: ServiceId) -> &[SlotClaim] {
        self.by_service.get(&service).map_or(&[], Vec::as_slice)
    }

    /// Returns the claims of the task's slot.
    pub(super) fn of_slot(&self, task: &Task) -> Vec<(NodeId, TaskId)> {
        let claims = in_slot(self.of_service(task.plan.service), task.plan.slot).iter();
        let own = claims.filter(|claim| claim.anchor.plan.replica_set == task.plan.replica_set);
        own.map(|claim| (claim.node, claim.anchor.id)).collect()
    }

    /// Returns the claims that every slot of a service may take.
    pub(super) fn spare_for(&self, service: ServiceId) -> Vec<(NodeId, TaskId)> {
        let own = self.of_service(service).iter();
        let is_stalled = |claim: &&SlotClaim| claim.kind == ClaimKind::Stalled;
        let key = |claim: &SlotClaim| (claim.node, claim.anchor.id);
        if own.clone().any(|claim| is_stalled(&claim)) {
            return self.iter().filter(is_stalled).map(key).collect();
        }
        own.filter(|claim| claim.kind == ClaimKind::Spare)
            .map(key)
            .collect()
    }
}

fn in_slot(claims: &[SlotClaim], slot: SlotKey) -> &[SlotClaim] {
    let first = claims.partition_point(|claim| claim.anchor.plan.slot < slot);
    &claims[first..claims.partition_point(|claim| claim.anchor.plan.slot <= slot)]
}

/// Returns whether the template's tasks compete with other tasks for anything.
pub(super) fn reserves_capacity(template: &TaskTemplate) -> bool {
    TaskDemand::from_template(template) != TaskDemand::default() || !template.generic.is_empty()
}

/// Returns whether the scheduler still needs an ended task to bring its slot back.
pub fn is_anchor(state: &State, id: TaskId) -> bool {
    let is_needed = |task: &&Arc<Task>| {
        TaskData::of(state, task).is_some_and(|data| reserves_capacity(data.template) || data.is_node_bound())
    };
    let slot = state
        .task(id)
        .filter(is_needed)
        .and_then(|task| SlotHistory::of(state, task));
    slot.is_some_and(|slot| slot.anchors().any(|(_, anchor)| anchor.id == id))
}

/// Returns whether `obstacle` excludes only new replicas from `node`, and not this task, whose slot returns to
/// its volume there. The return adds no skew, and a pause must not prolong a stop that Shoal made for a copy.
pub fn is_waived(state: &State, task: &Task, node: NodeId, obstacle: &Obstacle) -> bool {
    let latest = || {
        SlotHistory::of(state, task)?
            .latest()
            .filter(|latest| !is_active(latest))
    };
    match obstacle {
        Obstacle::Skew { .. } => {
            latest().is_some_and(|latest| latest.plan.node == Some(node) || is_stopped_for_copy(latest))
        }
        Obstacle::Paused => latest().is_some_and(|latest| is_stopped_for_copy(latest)),
        Obstacle::Drained => wrote_as_it_left(state, task, node),
        _ => false,
    }
}

/// Returns whether the slot's last task stopped for a drain of `node`, and only then wrote to an anonymous volume.
/// Had that been known, the task would have kept running there.
fn wrote_as_it_left(state: &State, task: &Task, node: NodeId) -> bool {
    let mut tasks = state.tasks_of_slot(task.plan.service, task.plan.slot);
    let last = tasks.rfind(|old| has_started(old));
    let is_staying = state
        .node(node)
        .is_some_and(|node| node.plan.removing_since.is_none());
    last.is_some_and(|last| {
        is_staying
            && last.plan.stop_reason.as_deref() == Some(&Reason::NodeDrained(node))
            && last
                .status
                .mounts
                .iter()
                .any(|mount| mount.storage == Storage::Written)
    })
}

/// Keeps a slot without data from taking the place of one that can run only on its volume's node, even between its tasks.
pub(super) fn unpinned_binding(state: &State, template: &TaskTemplate, task: &Task) -> VolumeBinding {
    let limit = template.placement.max_replicas_per_node;
    if limit == 0 || named_volumes(template).next().is_none() {
        return VolumeBinding::Free;
    }
    let tasks = |slot: &Slot| state.tasks_of_slot(slot.service, slot.key);
    let others = state.slots_of(task.plan.service).filter(|slot| {
        slot.key != task.plan.slot && tasks(slot).any(|other| other.plan.desired != DesiredState::Remove)
    });
    let mut pinned = BTreeMap::<NodeId, u64>::new();
    for node in others.filter_map(|slot| slot.volume_node) {
        *pinned.entry(node).or_default() += 1;
    }
    pinned.retain(|_, count| *count >= limit);
    let nodes: BTreeSet<NodeId> = pinned.into_keys().collect();
    if nodes.is_empty() {
        VolumeBinding::Free
    } else {
        VolumeBinding::Except { nodes, limit }
    }
}

fn is_stopped_for_copy(task: &Task) -> bool {
    matches!(
        task.plan.stop_reason.as_deref(),
        Some(Reason::VolumeBackup(_) | Reason::VolumeMoving(_))
    )
}

/// Returns the claims of a service, sorted by slot.
fn claims_of(state: &State, service: &Service) -> Vec<SlotClaim> {
    if !state
        .revisions_of(service.id)
        .any(|revision| reserves_capacity(&revision.template))
    {
        return Vec::new();
    }
    let tasks: Vec<_> = state.tasks_of_service(service.id).collect();
    let slots = tasks.chunk_by(|task, next| task.plan.slot == next.plan.slot);
    let slots = slots.filter_map(|tasks| SlotHistory::new(state, service, tasks.iter().copied()));
    let mut claims: Vec<SlotClaim> = slots.flat_map(|slot| slot.claims()).collect();
    if tasks.iter().any(|task| fits_nowhere(task)) {
        for claim in claims.iter_mut().filter(|claim| claim.kind == ClaimKind::Spare) {
            claim.kind = ClaimKind::Stalled;
        }
    }
    claims
}

fn is_active(task: &Task) -> bool {
    task.plan.desired.wants_to_run() && is_unfinished(task)
}

fn fits_nowhere(task: &Task) -> bool {
    task.plan.node.is_none() && matches!(task.plan.pending.as_deref(), Some(Reason::NoSuitableNode(_)))
}

/// The tasks of a slot in its service's live set.
struct SlotHistory<'a> {
    state: &'a State,
    service: &'a Service,
    tasks: Vec<&'a Arc<Task>>,
    /// Whether only a rollback would give the slot another task.
    stays_empty: bool,
}

impl<'a> SlotHistory<'a> {
    fn of(state: &'a State, task: &Task) -> Option<Self> {
        let service = state.service(task.plan.service)?;
        Self::new(state, service, state.tasks_of_slot(service.id, task.plan.slot))
    }

    /// Returns `None` for a job, and for a slot that is removed.
    fn new(
        state: &'a State,
        service: &'a Service,
        tasks: impl Iterator<Item = &'a Arc<Task>>,
    ) -> Option<Self> {
        if service.removed_at.is_some() || service.settings.mode.is_job() {
            return None;
        }
        let is_replica = |task: &&Arc<Task>| {
            task.plan.desired != DesiredState::Remove && service.role_of(&task.plan) == TaskRole::Live
        };
        let mut slot = Self {
            state,
            service,
            tasks: tasks.filter(is_replica).collect(),
            stays_empty: false,
        };
        if slot.wanted().next().is_some() {
            return Some(slot);
        }
        let latest = slot.latest()?;
        let record = state.slot(service.id, latest.plan.slot);
        let is_exhausted = record.is_some_and(|record| match record.exhausted {
            // A corrected version can run only on the node of the slot's volumes, so the slot keeps that place.
            Some(Reason::AttemptsExhausted { .. }) => record.volume_node.is_none(),
            ref reason => reason.is_some(),
        });
        let is_excluded =
            is_global(service) && !slot.suits(latest, &state.revision(service.revision)?.template);
        slot.stays_empty = is_exhausted || is_excluded;
        Some(slot)
    }

    /// Returns the tasks that should run, including those whose end the orchestrator has yet to handle.
    fn wanted(&self) -> impl Iterator<Item = &'a Arc<Task>> {
        self.tasks
            .iter()
            .copied()
            .filter(|task| task.plan.desired.wants_to_run())
    }

    fn placed(&self) -> impl Iterator<Item = &'a Arc<Task>> {
        self.tasks.iter().copied().filter(|task| task.plan.node.is_some())
    }

    /// Returns the assigned task that fills the slot, or that filled it last.
    fn latest(&self) -> Option<&'a Arc<Task>> {
        self.placed().max_by_key(|task| recency(task))
    }

    /// Returns the template to which a failure of the unfinished rollout would return.
    fn rollback_template(&self) -> Option<&'a TaskTemplate> {
        let rollout = self
            .service
            .rollout
            .as_ref()
            .filter(|rollout| rollout.state != RolloutState::Completed)?;
        let revision = match rollout.direction {
            RolloutDirection::Update => self.service.good_revision.unwrap_or(rollout.from),
            RolloutDirection::Rollback => rollout.to,
        };
        Some(&self.state.revision(revision)?.template)
    }

    /// Returns whether the task's node meets the placement rules of `template`.
    fn suits(&self, task: &Task, template: &TaskTemplate) -> bool {
        let request = PlacementRequest::for_template(template);
        node_of(self.state, task).is_some_and(|node| request.suitability_obstacle(node).is_none())
    }

    /// Returns whether a task of `template` could run in the reservation of `task`.
    fn has_room_for(&self, task: &Task, template: &TaskTemplate) -> bool {
        self.state.template_of(task).is_some_and(|own| {
            let (reserved, needed) = (
                TaskDemand::from_template(own),
                TaskDemand::from_template(template),
            );
            combine(needed.resources, reserved.resources, u64::saturating_sub) == Resources::default()
                && needed.ports.is_subset(&reserved.ports)
                && (template.generic.is_empty() || template.generic == own.generic)
                && self.suits(task, template)
        })
    }

    /// Returns the ended tasks whose reservations the slot keeps. A task may appear more than once.
    fn anchors(&self) -> impl Iterator<Item = (ClaimKind, &'a Arc<Task>)> {
        let is_running = self.wanted().any(|task| task.status.state == TaskState::Running);
        let ran = self
            .placed()
            .filter(|task| !is_running && task.status.running_since.is_some());
        let restart = [self.latest(), ran.max_by_key(|task| recency(task))];
        let restart = restart
            .into_iter()
            .flatten()
            .filter(|task| !self.stays_empty && !is_unfinished(task) && self.is_useful(task));
        let has_ended_task = self.placed().any(|task| !is_unfinished(task));
        let rollback = self
            .rollback_template()
            .filter(|_| has_ended_task)
            .and_then(|template| {
                let roomy = self.placed().filter(|task| self.has_room_for(task, template));
                roomy
                    .max_by_key(|task| recency(task))
                    .filter(|task| !is_unfinished(task))
            });
        let rollback_kind = if is_running || self.stays_empty {
            ClaimKind::Spare
        } else {
            ClaimKind::Rollback
        };
        restart
            .map(|task| (ClaimKind::Restart, task))
            .chain(rollback.map(|task| (rollback_kind, task)))
    }

    /// Returns `false` if the slot waits for a place that the anchor does not provide. Two such slots could
    /// block each other with their claims.
    fn is_useful(&self, anchor: &Task) -> bool {
        let could_use = |task: &Arc<Task>| {
            !fits_nowhere(task)
                || self
                    .state
                    .template_of(task)
                    .is_some_and(|template| self.has_room_for(anchor, template))
        };
        self.wanted().next().is_none() || is_stopped_for_copy(anchor) || self.wanted().any(could_use)
    }

    /// Returns the node to which the volumes of the slot's latest task are moving, or have moved.
    fn destination(&self, latest: &Task) -> Option<NodeId> {
        let volumes = TaskData::of(self.state, latest)?
            .volumes()
            .flat_map(|name| self.state.volumes_named(name));
        let mut moves = volumes.filter_map(|volume| volume.copying());
        match moves.find(|relocation| Some(relocation.from) == latest.plan.node) {
            Some(relocation) => Some(relocation.to),
            None if is_stopped_for_copy(latest) => {
                let record = self.state.slot(self.service.id, latest.plan.slot)?;
                record.volume_node.filter(|node| Some(*node) != latest.plan.node)
            }
            None => None,
        }
    }

    fn claims(&self) -> Vec<SlotClaim> {
        let in_place = self
            .anchors()
            .filter_map(|(kind, anchor)| Some((kind, anchor, anchor.plan.node?)));
        let moved = self
            .latest()
            .filter(|_| !self.stays_empty)
            .and_then(|latest| Some((ClaimKind::Move, latest, self.destination(latest)?)));
        let mut claims: Vec<SlotClaim> = Vec::new();
        for (kind, anchor, node) in in_place.chain(moved) {
            let Some(template) = self.state.template_of(anchor) else {
                continue;
            };
            let mut claim = SlotClaim {
                kind,
                node,
                anchor: Arc::clone(anchor),
                template: Arc::clone(template),
                demand: TaskDemand::from_template(template),
                generic: anchor.plan.generic_resources.clone(),
            };
            for task in self
                .placed()
                .filter(|task| is_unfinished(task) && task.plan.node == Some(node))
            {
                if let Some(template) = self.state.template_of(task) {
                    claim.reduce_by(task, template);
                }
            }
            for earlier in claims.iter().filter(|earlier| earlier.node == node) {
                claim.reduce_by(&earlier.anchor, &earlier.template);
            }
            claims.extend((!claim.is_empty()).then_some(claim));
        }
        claims
    }
}

/// Orders a slot's tasks by when they left it. Active tasks sort last.
fn recency(task: &Task) -> impl Ord + use<> {
    (
        is_active(task),
        task.plan.desired.wants_to_run(),
        task.plan.stop_since,
        task.id,
    )
}

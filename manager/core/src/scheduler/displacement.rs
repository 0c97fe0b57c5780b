//! Makes room for a task that fits nowhere, by choosing tasks of a lower priority to stop: its *victims*.
//!
//! ```text
//! scheduler      stores the node and the victims as the pending reason of the task, the *displacer*
//! orchestrator   stops the victims through the stop gate; their replacements go elsewhere or stay pending
//! scheduler      places the displacer, in the capacity that the victims' slots claim
//! ```
//!
//! The scheduler checks the choice again in every step, and closes the node to tasks of a lower priority meanwhile. A
//! service has one displacer at a time, and so has a node, so that each choice sees the result of the last.
//!
//! On each node, the search takes the victim that frees most of what is missing, until the task fits. It prefers the node
//! with the fewest last replicas among its victims, then with the fewest victims, then with the fewest replicas of the
//! displacer's service, and then with the victims of the lowest priority.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

use shoal_proto::id::{NodeId, ServiceId, TaskId};
use shoal_proto::object::reason::{Obstacle, Reason};
use shoal_proto::object::release::TaskRole;
use shoal_proto::object::service::{Service, SlotKey};
use shoal_proto::object::task::{DesiredState, Task};

use super::NodeCache;
use super::claims::SlotClaim;
use super::data::TaskData;
use super::filter::{PlacementRequest, VolumeBinding};
use super::node_view::{NodeView, TaskDemand};
use super::separation::Holder;
use crate::draft::Draft;
use crate::state::predicates::{is_reachable, is_serving, is_unfinished};

/// Number of nodes with a solution after which the search stops.
const NODES_MAX: usize = 200;
/// The weight of a resource of which nothing is free.
const WHOLE: u64 = 1_000_000;

/// The tasks that one pending task may displace.
pub(super) struct VictimSearch<'s, 'd> {
    draft: &'s Draft<'d>,
    task: &'s Task,
    priority: i64,
    /// The services of a lower priority.
    donors: BTreeMap<ServiceId, Donor>,
    /// The victims of other displacers.
    taken: BTreeSet<TaskId>,
    /// Whether the task's service has no replica.
    may_take_last: bool,
}

struct Donor {
    priority: i64,
    /// The slots that serve, and that no other displacer takes.
    serving: BTreeSet<SlotKey>,
    /// The number of slots that must go on serving. The others are not *last replicas*.
    keeps: usize,
}

/// The unfinished tasks of one slot on one node, which stop together.
#[derive(Debug, Clone)]
struct Victim {
    service: ServiceId,
    slot: SlotKey,
    tasks: Vec<TaskId>,
    /// Whether any of the tasks should still run.
    is_active: bool,
    /// Whether the task is active and no displacer has chosen it yet.
    is_new: bool,
    memory_bytes: u64,
}

/// A pending task's requirements.
#[derive(Clone, Copy)]
pub(super) struct Needs<'n> {
    pub(super) request: &'n PlacementRequest<'n>,
    pub(super) binding: &'n VolumeBinding,
    /// The predecessor whose reservation the task may reuse.
    pub(super) inherits: Option<TaskId>,
}

/// Returns whether a service has a task that runs or is about to.
pub fn has_replica(draft: &Draft<'_>, service: ServiceId) -> bool {
    let stored = draft.state.tasks_of_service(service);
    let mut tasks = stored
        .map(|task| draft.latest_task(task))
        .chain(draft.placed_tasks_of(service));
    tasks.any(|task| {
        task.plan.desired.wants_to_run() && is_unfinished(task) && is_reachable(draft.state, task)
    })
}

/// Returns the nodes that are making room for a task of a higher priority than `service` has, each with that task's service.
pub(super) fn closed_nodes(draft: &Draft<'_>, service: ServiceId) -> BTreeMap<NodeId, String> {
    let displacers = draft.displacements();
    displacers
        .filter_map(|(task, node, _)| Some((node, draft.state.service(task.plan.service)?)))
        .filter(|(_, other)| other.settings.priority > draft.state.priority_of(service))
        .map(|(node, other)| (node, other.name.clone()))
        .collect()
}

impl<'s, 'd> VictimSearch<'s, 'd> {
    /// Returns `None` if the task may displace nothing now.
    pub(super) fn new(draft: &'s Draft<'d>, task: &'s Task) -> Option<Self> {
        let state = draft.state;
        let service = state
            .may_outrank(task.plan.service)
            .then(|| state.service(task.plan.service))??;
        let others = || draft.displacements().filter(|(other, ..)| other.id != task.id);
        let is_optional = matches!(task.plan.replaces(), Some((_, Reason::Rebalanced(_))))
            || service.role_of(&task.plan) != TaskRole::Live;
        if is_optional
            || (!service.waits_for.is_empty() && task.plan.desired == DesiredState::Ready)
            || others().any(|(other, ..)| other.plan.service == service.id)
        {
            return None;
        }
        let taken: BTreeSet<TaskId> = others().flat_map(|(.., victims)| victims).copied().collect();
        let donors = state.services().filter(|other| is_donor(other, service));
        Some(Self {
            draft,
            task,
            priority: service.settings.priority,
            donors: donors
                .map(|other| (other.id, Donor::new(draft, other, &taken)))
                .collect(),
            taken,
            may_take_last: !has_replica(draft, service.id),
        })
    }

    /// Returns whether the task may take the capacity that another slot claims.
    pub(super) fn may_take(&self, claim: &SlotClaim) -> bool {
        let plan = &claim.anchor.plan;
        self.is_displaceable(&claim.anchor) && self.may_take_room_of(plan.service, plan.slot)
    }

    /// Returns whether the task may take the room of a donor's slot that has stopped, or is stopping.
    fn may_take_room_of(&self, service: ServiceId, slot: SlotKey) -> bool {
        let mut tasks = self.draft.state.tasks_of_slot(service, slot);
        self.may_take_last
            || tasks.any(|task| self.chosen_before().contains(&task.id))
            || !self.is_last(service, [slot].into_iter())
    }

    /// Returns the pending reason that makes room for the task. Returns `None` if no victims would, or if another
    /// displacer of at least the same priority is still using the best node.
    pub(super) fn run(&self, nodes: &NodeCache, needs: Needs<'_>) -> Option<Reason> {
        let solve = |view: &NodeView| {
            let victims = self.victims_on(view, needs, false);
            let victims =
                victims.or_else(|| self.may_take_last.then(|| self.victims_on(view, needs, true))?)?;
            Some((view.id(), victims))
        };
        let current = self
            .task
            .plan
            .displacement()
            .and_then(|(node, _)| nodes.get(node));
        let unchanged = current
            .and_then(solve)
            .filter(|(_, victims)| !victims.iter().any(|victim| victim.is_new));
        let (node, victims) = unchanged.or_else(|| {
            let is_allowed = |view: &&NodeView| match self.task.plan.slot {
                SlotKey::Node(node) => node == view.id(),
                SlotKey::Number(_) => true,
            };
            let solutions = nodes.iter().filter(is_allowed).filter_map(solve).take(NODES_MAX);
            solutions.min_by_key(|(node, victims)| {
                let (last_replicas, count, priority) = self.cost(victims);
                let siblings = nodes.get(*node).map(|view| needs.siblings(view));
                (last_replicas, count, siblings, priority)
            })
        })?;
        let is_busy = self.ahead_on(node).next().is_some();
        // Victims that have ended stay in the list, because the task may take their claims.
        let has_ended = |id: &&TaskId| self.draft.task(**id).is_some_and(|task| !is_unfinished(task));
        let mut tasks: BTreeSet<TaskId> = self.chosen_before().iter().filter(has_ended).copied().collect();
        tasks.extend(victims.iter().flat_map(|victim| &victim.tasks));
        (!is_busy && !victims.is_empty()).then(|| Reason::Displacing {
            node,
            tasks: tasks.into_iter().collect(),
        })
    }

    /// Returns the other displacers on a node that have at least the same priority.
    fn ahead_on(&self, node: NodeId) -> impl Iterator<Item = &Task> {
        let local = self
            .draft
            .displacements()
            .filter(move |(_, other_node, _)| *other_node == node);
        local.map(|(other, ..)| other).filter(|other| {
            other.id != self.task.id && self.draft.state.priority_of(other.plan.service) >= self.priority
        })
    }

    /// Returns the victims without which the task fits on a node.
    fn victims_on(&self, view: &NodeView, needs: Needs<'_>, takes_last: bool) -> Option<Vec<Victim>> {
        needs.deficit(view)?;
        let (mut candidates, mut victims): (Vec<_>, Vec<_>) = self
            .slots_on(view.id())
            .partition(|victim| victim.is_active && !victim.tasks.iter().any(|id| self.taken.contains(id)));
        victims.retain(|leaving| self.may_take_room_of(leaving.service, leaving.slot));
        for blocker in needs.request.separations.blockers(&view.node) {
            let (Holder::Task(id) | Holder::Stopping(id)) = blocker else {
                return None;
            };
            if !victims.iter().any(|victim| victim.tasks.contains(&id)) {
                let task = self.draft.task(id)?;
                victims.push(
                    self.slots_on(task.plan.node?)
                        .find(|victim| victim.tasks.contains(&id))?,
                );
                candidates.retain(|candidate| !candidate.tasks.contains(&id));
            }
        }
        let is_allowed = |victims: &[Victim]| takes_last || self.last_replicas(victims) == 0;
        let mut view = without(view, &victims);
        // The room that another displacer makes may be enough for both.
        for other in self.ahead_on(view.id()) {
            view.add(
                other,
                &TaskDemand::from_template(self.draft.state.template_of(other)?),
            );
        }
        if needs.deficit(&without(&view, &candidates))? > 0 {
            return None;
        }
        while needs.deficit(&view)? > 0 {
            let ranked = candidates.iter().enumerate().filter_map(|(index, candidate)| {
                let with_candidate = [&victims[..], std::slice::from_ref(candidate)].concat();
                let left = needs.deficit(&without(&view, std::slice::from_ref(candidate)))?;
                let order = (candidate.memory_bytes, Reverse(candidate.slot), index);
                is_allowed(&with_candidate).then(|| (left, self.cost(&with_candidate), order))
            });
            let (left, _, (.., index)) = ranked.min()?;
            if left == needs.deficit(&view)? {
                return None;
            }
            victims.push(candidates.swap_remove(index));
            view = without(&view, &victims);
        }
        is_allowed(&victims).then_some(victims)
    }

    /// Returns the slots on a node that the task may displace, and those that are being removed.
    fn slots_on(&self, node: NodeId) -> impl Iterator<Item = Victim> {
        let mut slots = BTreeMap::<_, Vec<&Task>>::new();
        for task in self
            .draft
            .state
            .tasks_on_node(node)
            .filter(|task| is_unfinished(task))
        {
            let key = (task.plan.service, task.plan.slot);
            slots.entry(key).or_default().push(self.draft.latest_task(task));
        }
        let may_stop = |task: &&Task| task.plan.desired == DesiredState::Remove || self.is_displaceable(task);
        let slots = slots
            .into_iter()
            .filter(move |(_, tasks)| tasks.iter().all(may_stop));
        slots.map(|((service, slot), tasks)| {
            let mut active = tasks.iter().filter(|task| task.plan.desired.wants_to_run());
            let template = self.draft.state.template_of(tasks[0]);
            Victim {
                service,
                slot,
                is_active: active.clone().next().is_some(),
                is_new: active
                    .any(|task| !self.chosen_before().contains(&task.id) && !self.taken.contains(&task.id)),
                memory_bytes: template.map_or(0, |template| template.resources.reservations.memory_bytes),
                tasks: tasks.iter().map(|task| task.id).collect(),
            }
        })
    }

    fn is_displaceable(&self, task: &Task) -> bool {
        self.donors.contains_key(&task.plan.service)
            && TaskData::of(self.draft.state, task).is_some_and(|data| !data.is_node_bound())
    }

    fn chosen_before(&self) -> &[TaskId] {
        self.task.plan.displacement().map_or(&[], |(_, victims)| victims)
    }

    /// Returns whether a donor would serve with too few replicas without these slots.
    fn is_last(&self, service: ServiceId, slots: impl Iterator<Item = SlotKey>) -> bool {
        self.donors.get(&service).is_some_and(|donor| {
            let lost = slots.filter(|slot| donor.serving.contains(slot)).count();
            donor.serving.len() < donor.keeps + lost
        })
    }

    /// Counts the services that would lose a last replica.
    fn last_replicas(&self, victims: &[Victim]) -> usize {
        let active = || victims.iter().filter(|victim| victim.is_active);
        let services: BTreeSet<ServiceId> = active().map(|victim| victim.service).collect();
        let slots = |service| {
            active()
                .filter(move |victim| victim.service == service)
                .map(|victim| victim.slot)
        };
        services
            .into_iter()
            .filter(|service| self.is_last(*service, slots(*service)))
            .count()
    }

    /// Ranks a set of victims. Lower is better.
    fn cost(&self, victims: &[Victim]) -> (usize, usize, Option<i64>) {
        let new = victims.iter().filter(|victim| victim.is_new);
        let donors = new.clone().filter_map(|victim| self.donors.get(&victim.service));
        (
            self.last_replicas(victims),
            new.count(),
            donors.map(|donor| donor.priority).max(),
        )
    }
}

/// Returns whether `service` may displace the tasks of `other`. It would not start without its dependencies, and a
/// release needs both of its replica sets.
fn is_donor(other: &Service, service: &Service) -> bool {
    let mut dependencies = service.settings.depends_on.iter();
    other.settings.priority < service.settings.priority
        && other.release.is_none()
        && !dependencies.any(|dependency| dependency.service.eq_ignore_ascii_case(&other.name))
}

impl Donor {
    fn new(draft: &Draft<'_>, service: &Service, taken: &BTreeSet<TaskId>) -> Self {
        let settings = &service.settings;
        let tasks = draft
            .state
            .tasks_of_service(service.id)
            .map(|task| draft.latest_task(task));
        let serving = tasks.filter(|task| is_serving(draft.state, task) && !taken.contains(&task.id));
        let keeps = if settings.mode.is_job() {
            0
        } else {
            settings.min_available.max(1)
        };
        Self {
            priority: settings.priority,
            serving: serving.map(|task| task.plan.slot).collect(),
            keeps: usize::try_from(keeps).unwrap_or(usize::MAX),
        }
    }
}

impl Needs<'_> {
    /// Counts the other replicas of the task's service on a node.
    fn siblings(&self, view: &NodeView) -> u32 {
        let has_predecessor = self
            .inherits
            .is_some_and(|task| view.has_active_reservation(task));
        view.replicas(self.request.service)
            .saturating_sub(has_predecessor.into())
    }

    /// Weighs the capacity that a node lacks. Returns `None` if the node has an obstacle that no victim removes.
    fn deficit(&self, view: &NodeView) -> Option<u64> {
        let needed = self.request.demand.resources;
        let share = |missing: u64, needed: u64| missing.saturating_mul(WHOLE).div_ceil(needed.max(1));
        let obstacles = self.request.obstacles(view, self.binding, self.inherits);
        obstacles.into_iter().try_fold(0_u64, |total, obstacle| {
            Some(total.saturating_add(match obstacle {
                Obstacle::Cpu { missing_nano_cpus } => share(missing_nano_cpus, needed.nano_cpus),
                Obstacle::Memory { missing_bytes } => share(missing_bytes, needed.memory_bytes),
                Obstacle::Pids { missing } => share(missing, needed.pids),
                Obstacle::GenericResources { missing, .. } => share(missing, 1),
                Obstacle::HostPort { .. } | Obstacle::NamedResource { .. } => WHOLE,
                // The partner's tasks are victims from the start.
                Obstacle::ApartFrom { .. } => 0,
                _ => return None,
            }))
        })
    }
}

/// Returns a node as it would be after the victims have ended.
fn without(view: &NodeView, victims: &[Victim]) -> NodeView {
    let mut view = view.clone();
    for task in victims.iter().flat_map(|victim| &victim.tasks) {
        view.release(*task);
    }
    view
}

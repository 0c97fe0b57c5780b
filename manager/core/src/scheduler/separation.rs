//! Enforces `apart_from`. The two services of a rule are *partners*. A *domain* is a node, or all nodes with one value
//! of the rule's label, and no domain may hold both partners.
//!
//! A slot holds the domains of the tasks that should run, and that of its volume's node. So a partner cannot take its
//! place while it restarts or is stopped for a backup. A stopping task holds its domain until it has ended.
//!
//! A new rule or a changed label can find both partners in one domain. One of them then *yields*: its tasks move, while
//! the other's tasks restart in place. A task that a volume pins never moves.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

use shoal_proto::id::{NodeId, ServiceId, TaskId};
use shoal_proto::object::node::Node;
use shoal_proto::object::reason::Obstacle;
use shoal_proto::object::service::{Service, SlotKey};
use shoal_proto::object::task::{DesiredState, Task};
use shoal_proto::spec::constraint::NodeAttribute;
use shoal_proto::spec::separation::Separation;

use super::data::TaskData;
use super::spread::label_value;
use super::volumes::volume_node_of;
use crate::draft::Draft;
use crate::state::State;
use crate::state::predicates::{is_reachable, is_unfinished};

/// The domains that the partners of one service hold.
#[derive(Debug, Clone, Default)]
pub struct Separations {
    rules: Vec<Occupancy>,
    /// Whether preferences exclude nodes too.
    pub is_strict: bool,
    /// The places of the slot that is being placed.
    own: Vec<Place>,
}

/// One rule, and the domains that its partner holds.
#[derive(Debug, Clone)]
struct Occupancy {
    partner: ServiceId,
    partner_name: String,
    partner_yields: bool,
    rule: Separation,
    label: Option<NodeAttribute>,
    domains: BTreeMap<Domain, BTreeSet<Holder>>,
}

#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
enum Domain {
    Node(NodeId),
    LabelValue(String),
}

/// A node that a slot holds.
type Place = (NodeId, Holder);

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Holder {
    Task(TaskId),
    Stopping(TaskId),
    Volume,
}

impl Separations {
    /// Finds the domains in the stored state.
    pub fn new(state: &State, service: ServiceId) -> Self {
        let Some(service) = state.has_separations().then(|| state.service(service)).flatten() else {
            return Self::default();
        };
        let rules = state.partners_of(service).into_iter().map(|(partner, rule)| {
            let mut occupancy = Occupancy {
                partner: partner.id,
                partner_name: partner.name.clone(),
                partner_yields: tenure(state, partner, service) < tenure(state, service, partner),
                rule: rule.clone(),
                label: rule.label(),
                domains: BTreeMap::new(),
            };
            let tasks = state.tasks_of_service(partner.id);
            let held = tasks.flat_map(|task| places(state, task).chain(place_while_stopping(state, task)));
            occupancy.add(state, held);
            occupancy
        });
        Self {
            rules: rules.collect(),
            ..Self::default()
        }
    }

    /// Like `new`, with the placements of this step, and with the nodes on which partners are making room.
    pub fn in_draft(draft: &Draft<'_>, service: ServiceId) -> Self {
        let mut separations = Self::new(draft.state, service);
        for occupancy in &mut separations.rules {
            let partner = occupancy.partner;
            let placed = draft.placed_tasks_of(partner);
            let placed = placed.filter_map(|task| Some((task.plan.node?, Holder::Task(task.id))));
            let displacing = draft
                .displacements()
                .filter(|(task, ..)| task.plan.service == partner);
            let awaited = displacing.map(|(task, node, _)| (node, Holder::Task(task.id)));
            occupancy.add(draft.state, placed.chain(awaited));
        }
        separations
    }

    pub fn has_preferences(&self) -> bool {
        self.rules.iter().any(|occupancy| occupancy.rule.is_preference)
    }

    /// Returns whether the selected slot may use other nodes than the service's new slots.
    pub(super) fn has_exemptions(&self) -> bool {
        !self.own.is_empty()
    }

    /// Exempts the nodes on which a slot may stay.
    pub fn select_slot(&mut self, state: &State, service: ServiceId, slot: SlotKey) {
        if !self.rules.is_empty() {
            let tasks = state.tasks_of_slot(service, slot);
            self.own = tasks.flat_map(|task| places(state, task)).collect();
        }
    }

    /// Returns an obstacle for each rule that keeps a new task off the node.
    pub fn obstacles<'s>(&'s self, node: &'s Node) -> impl Iterator<Item = Obstacle> + 's {
        self.broken_on(node).map(|(occupancy, _)| occupancy.obstacle())
    }

    /// Returns the partners' tasks and volumes that keep a new task off the node.
    pub(super) fn blockers<'s>(&'s self, node: &'s Node) -> impl Iterator<Item = Holder> + 's {
        self.broken_on(node).flat_map(|(_, holders)| holders).copied()
    }

    /// Returns the rule for which the service's tasks must leave the node.
    pub fn violation(&self, node: &Node) -> Option<Obstacle> {
        let stays = |holder: &Holder| !matches!(holder, Holder::Stopping(_));
        let (occupancy, _) = self
            .broken_on(node)
            .find(|(occupancy, holders)| !occupancy.partner_yields && holders.iter().any(stays))?;
        Some(occupancy.obstacle())
    }

    fn broken_on<'s>(
        &'s self,
        node: &'s Node,
    ) -> impl Iterator<Item = (&'s Occupancy, &'s BTreeSet<Holder>)> {
        let applies = move |occupancy: &&Occupancy| {
            let is_exempt = |(own, holder): &Place| {
                *own == node.id && (*holder == Holder::Volume || occupancy.partner_yields)
            };
            (self.is_strict || !occupancy.rule.is_preference) && !self.own.iter().any(is_exempt)
        };
        let rules = self.rules.iter().filter(applies);
        rules.filter_map(|occupancy| Some((occupancy, occupancy.domains.get(&occupancy.domain_of(node))?)))
    }
}

impl Occupancy {
    fn add(&mut self, state: &State, places: impl Iterator<Item = Place>) {
        for (node, holder) in places {
            if let Some(node) = state.node(node) {
                self.domains
                    .entry(self.domain_of(node))
                    .or_default()
                    .insert(holder);
            }
        }
    }

    fn domain_of(&self, node: &Node) -> Domain {
        domain(self.label.as_ref(), node)
    }

    fn obstacle(&self) -> Obstacle {
        Obstacle::ApartFrom {
            service: self.partner_name.clone(),
            across: self.rule.across.clone(),
        }
    }
}

/// Returns a node with a volume of `service`, in a domain that also has a volume of `partner`. No move of a task can then
/// satisfy the rule.
pub fn shared_volume_node(
    state: &State,
    [service, partner]: [ServiceId; 2],
    rule: &Separation,
) -> Option<NodeId> {
    let label = rule.label();
    let volume_nodes = |service| {
        let places = state
            .tasks_of_service(service)
            .flat_map(|task| places(state, task));
        let volumes = places.filter(|(_, holder)| *holder == Holder::Volume);
        volumes.filter_map(|(node, _)| Some((node, domain(label.as_ref(), state.node(node)?))))
    };
    let taken: BTreeSet<Domain> = volume_nodes(partner).map(|(_, domain)| domain).collect();
    let (node, _) = volume_nodes(service).find(|(_, domain)| taken.contains(domain))?;
    Some(node)
}

/// Nodes without the label form one domain, so a misspelt label leaves a task pending instead of separating nothing.
fn domain(label: Option<&NodeAttribute>, node: &Node) -> Domain {
    match label {
        Some(label) => Domain::LabelValue(label_value(label, node).to_owned()),
        None => Domain::Node(node.id),
    }
}

/// Returns the nodes that a task holds for its slot. An ended task does so until the orchestrator has replaced it.
fn places(state: &State, task: &Task) -> impl Iterator<Item = Place> + use<> {
    let plan = &task.plan;
    let is_job = || {
        state
            .service(plan.service)
            .is_some_and(|service| service.settings.mode.is_job())
    };
    let is_replica = plan.desired != DesiredState::Remove && (is_unfinished(task) || !is_job());
    let template = state.template_of(task);
    let volume_node = template
        .filter(|template| is_replica && TaskData::of_task(state, task, template).is_node_bound())
        .and_then(|template| volume_node_of(state, state.slot(plan.service, plan.slot)?, template));
    let node = plan.node.filter(|_| is_replica && plan.desired.wants_to_run());
    let node = node.map(|node| (node, Holder::Task(task.id)));
    node.into_iter()
        .chain(volume_node.map(|node| (node, Holder::Volume)))
}

fn place_while_stopping(state: &State, task: &Task) -> Option<Place> {
    let is_stopping = !task.plan.desired.wants_to_run() && is_unfinished(task) && is_reachable(state, task);
    Some((task.plan.node.filter(|_| is_stopping)?, Holder::Stopping(task.id)))
}

/// Ranks a service's right to stay in a domain that it shares with `partner`. The lower one yields.
fn tenure(state: &State, service: &Service, partner: &Service) -> impl Ord + use<> {
    let revision = state.revision(service.revision);
    let is_pinned = revision.is_some_and(|revision| TaskData::of_revision(state, revision).is_node_bound());
    let settings = &service.settings;
    let has_rule = settings.apart_from.iter().any(|rule| rule.names(&partner.name));
    (
        is_pinned,
        settings.mode.is_job(),
        settings.priority,
        !has_rule,
        Reverse(service.id),
    )
}

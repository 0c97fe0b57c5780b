//! Suggests the least disruptive changes that let a pending task be scheduled.
//!
//! For each node, the search builds up to three candidates that remove all of its obstacles, preferring a
//! change to the node, to the service, or to other tasks on the host. Candidates are sorted by cost. Before
//! one is suggested, it is applied to copies of the node and the template and verified with the scheduler's
//! own filters. Adding a node is suggested last.
//!
//! An *obstacle* is one reason why a scheduler filter rejects a node. A `PlacementQuery` holds the pending
//! task and its placement inputs, and a `NodeView` is the scheduler's record of a node and its usage.

use std::collections::BTreeSet;
use std::mem::discriminant;
use std::sync::Arc;

use shoal_proto::id::NodeId;
use shoal_proto::object::node::{Node, NodeDescription, NodePlan, NodeState, NodeStatus};
use shoal_proto::object::reason::Obstacle;
use shoal_proto::object::service::{Platform, SlotKey};
use shoal_proto::spec::constraint::{self, ComparisonOperator, NodeAttribute};
use shoal_proto::spec::resources::Resources;

use super::generic;
use super::placement::PlacementQuery;
use super::remedy::{Fix, NodeEdit, ServiceEdit, SuggestedChange, SuggestedNode};
use super::resource::{RESOURCE_KINDS, ResourceKind, Shortfall};
use crate::scheduler::filter::VolumeBinding;
use crate::scheduler::node_view::NodeView;
use crate::state::predicates::lost_since;

/// Maximum number of placement fixes in an explanation.
const FIXES_MAX: usize = 5;

/// Maximum number of candidates to verify, cheapest first.
const CANDIDATES_MAX: usize = 400;

/// The cost of each kind of change in a fix. It exceeds every weight below, so fixes with fewer changes are
/// preferred.
const CHANGE_COST: u64 = 1_000;

/// The weight of each change, from routine to disruptive. Only the order matters.
mod weight {
    pub(super) const ACTIVATE: u64 = 10;
    pub(super) const UNDO_DRAIN: u64 = 20;
    pub(super) const LABEL: u64 = 30;
    pub(super) const CHANGE_LABEL: u64 = 45;
    /// A base weight, to which `severity` is added.
    pub(super) const RESERVE_LESS: u64 = 50;
    pub(super) const FREE_CAPACITY: u64 = 120;
    pub(super) const MAX_REPLICAS: u64 = 160;
    pub(super) const PORT: u64 = 200;
    pub(super) const RESERVE_NOTHING: u64 = 240;
    pub(super) const PLUGIN: u64 = 260;
    pub(super) const RECOVER_NODE: u64 = 280;
    pub(super) const DROP_CONSTRAINT: u64 = 300;
    pub(super) const PLATFORM: u64 = 600;
}

/// The preferred target of a change, if an obstacle can be removed in several ways.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum FixTarget {
    /// Change the node's labels instead of dropping a constraint.
    Node,
    /// Drop a constraint instead of changing the node's labels.
    Service,
    /// Free resources that other tasks hold instead of lowering the service's reservations.
    Host,
}

/// The changes that remove all obstacles on one node.
#[derive(Debug)]
struct FixCandidate<'a> {
    query: &'a PlacementQuery<'a>,
    /// The node and its current usage.
    view: &'a NodeView,
    target: FixTarget,
    node: NodeEdit,
    service: ServiceEdit,
    /// The changes on the node's host.
    host: Vec<SuggestedChange>,
    /// The obstacles that disappear once other tasks release the resources listed in `host`.
    released: Vec<Obstacle>,
    /// The sum of the weights of the changes.
    weight: u64,
}

/// Returns the verified fixes for a pending task, cheapest first.
pub(super) fn fixes(query: &PlacementQuery<'_>) -> Vec<Fix> {
    let mut candidates = Vec::new();
    for view in query.candidate_nodes() {
        let obstacles = query.obstacles(view);
        for target in [FixTarget::Node, FixTarget::Service, FixTarget::Host] {
            candidates.extend(FixCandidate::new(query, view, &obstacles, target));
        }
    }
    candidates.sort_by_cached_key(|fix| (fix.cost(), fix.view.node.name().into_owned(), fix.view.id()));
    // Keep the cheapest distinct candidates that pass the filters.
    let mut verified: Vec<Vec<SuggestedChange>> = Vec::new();
    for candidate in candidates.iter().take(CANDIDATES_MAX) {
        let changes = candidate.changes();
        if verified.len() < FIXES_MAX && !verified.contains(&changes) && candidate.is_effective() {
            verified.push(changes);
        }
    }
    verified.extend(new_node(query).map(|suggested| vec![SuggestedChange::NewNode(suggested)]));
    let describe = |changes| Fix::new(query.ctx, query.template, changes);
    verified.into_iter().take(FIXES_MAX).map(describe).collect()
}

impl<'a> FixCandidate<'a> {
    /// Builds a candidate. Returns `None` if there are no obstacles or one cannot be removed.
    fn new(
        query: &'a PlacementQuery<'a>,
        view: &'a NodeView,
        obstacles: &[Obstacle],
        target: FixTarget,
    ) -> Option<Self> {
        let mut candidate = Self {
            query,
            view,
            target,
            node: NodeEdit::default(),
            service: ServiceEdit::default(),
            host: Vec::new(),
            released: Vec::new(),
            weight: 0,
        };
        // The slot's task on a lost node resumes when that node returns, and needs no further room there.
        let (state, plan) = (query.ctx.state, &query.task.plan);
        let resumes = state.tasks_of_slot(plan.service, plan.slot).any(|old| {
            old.plan.node == Some(view.id())
                && old.plan.desired.wants_to_run()
                && lost_since(state, old).is_some()
        });
        for obstacle in obstacles {
            match obstacle {
                Obstacle::MaxReplicas { .. } | Obstacle::HostPort { .. } if resumes => {
                    candidate.released.push(obstacle.clone())
                }
                _ => candidate.weight += candidate.remove_obstacle(obstacle)?,
            }
        }
        (!obstacles.is_empty()).then_some(candidate)
    }

    /// Adds the change that removes an obstacle, and returns its weight. Returns `None` if no change can
    /// remove it.
    fn remove_obstacle(&mut self, obstacle: &Obstacle) -> Option<u64> {
        let (query, view) = (self.query, self.view);
        match obstacle {
            Obstacle::NoAgent
            | Obstacle::AgentTooOld { .. }
            | Obstacle::VolumeElsewhere { .. }
            | Obstacle::VolumeMoving(_)
            | Obstacle::VolumeBackup(_)
            | Obstacle::ApartFrom { .. }
            | Obstacle::KeptFor(_) => None,
            Obstacle::Paused => {
                self.node.activate = true;
                Some(weight::ACTIVATE)
            }
            // A node that is being removed cannot be activated.
            Obstacle::Drained => {
                self.node.activate = true;
                view.node
                    .plan
                    .removing_since
                    .is_none()
                    .then_some(weight::UNDO_DRAIN)
            }
            Obstacle::NotReady => {
                self.host.push(SuggestedChange::RecoverNode(view.id()));
                Some(weight::RECOVER_NODE)
            }
            Obstacle::Constraint(text) => self.satisfy_constraint(text),
            Obstacle::Platform(_) => {
                let description = view.node.status.description.as_ref()?;
                self.service.platform = Some(Platform {
                    os: description.os.clone(),
                    arch: constraint::normalize_arch(&description.arch).into_owned(),
                });
                Some(weight::PLATFORM)
            }
            Obstacle::Plugin(name) => {
                self.host
                    .push(SuggestedChange::InstallPlugin(view.id(), name.clone()));
                Some(weight::PLUGIN)
            }
            Obstacle::Cpu { .. } | Obstacle::Memory { .. } | Obstacle::Pids { .. } => match self.target {
                FixTarget::Host => self.free_capacity(obstacle),
                FixTarget::Node | FixTarget::Service => self.reserve_less(),
            },
            Obstacle::GenericResources { kind, .. } | Obstacle::NamedResource { kind, .. } => {
                self.resolve_generic_shortage(obstacle, kind)
            }
            Obstacle::HostPort { port, holder } => {
                let holder = holder.filter(|id| query.is_of_other_service(*id))?;
                self.host
                    .push(SuggestedChange::FreePort(view.id(), *port, holder));
                self.released.push(obstacle.clone());
                Some(weight::PORT)
            }
            Obstacle::MaxReplicas { .. } => {
                let reuses_reservation = query
                    .predecessor
                    .is_some_and(|old| view.has_active_reservation(old));
                let other_replicas = view.replicas(query.task.plan.service) - u32::from(reuses_reservation);
                self.service.max_replicas = Some(u64::from(other_replicas) + 1);
                Some(weight::MAX_REPLICAS)
            }
            Obstacle::Skew { skew, .. } => {
                self.service.max_skew = Some(*skew);
                Some(weight::MAX_REPLICAS)
            }
        }
    }

    /// Satisfies a constraint by changing a node label if possible, and otherwise drops the constraint.
    /// `displayed` is the constraint as the obstacle prints it, which may differ from its spelling in the
    /// spec.
    fn satisfy_constraint(&mut self, displayed: &str) -> Option<u64> {
        let constraints = self.query.template.placement.constraints.iter();
        let mut constraints = constraints.map(|text| (text, constraint::parse(text)));
        let (text, parsed) = constraints.find(|(text, parsed)| match parsed {
            Ok(parsed) => parsed.to_string() == displayed,
            Err(_) => displayed.starts_with(text.as_str()),
        })?;
        let label = parsed.as_ref().ok().and_then(constraint::Constraint::node_label);
        let Some((name, operator, value)) = label.filter(|_| self.target != FixTarget::Service) else {
            self.service.constraints_rm.push(text.clone());
            return Some(weight::DROP_CONSTRAINT);
        };
        if operator == ComparisonOperator::NotEqual {
            self.node.labels_rm.insert(name.to_owned());
            return Some(weight::CHANGE_LABEL);
        }
        self.node.labels_add.insert(name.to_owned(), value.to_owned());
        let has_label = self.view.node.plan.labels.contains_key(name);
        Some(if has_label {
            weight::CHANGE_LABEL
        } else {
            weight::LABEL
        })
    }

    /// Frees enough capacity for all pending tasks. The first call resolves all CPU, memory and PID shortfalls.
    fn free_capacity(&mut self, obstacle: &Obstacle) -> Option<u64> {
        self.released.push(obstacle.clone());
        if self
            .host
            .iter()
            .any(|change| matches!(change, SuggestedChange::FreeCapacity(..)))
        {
            return Some(0);
        }
        // Only other services can free capacity. Evicting this service's own tasks would make them pending
        // instead.
        let reserved_by_others = self.view.reserved_by_other_services(self.query.task.plan.service);
        let shortfalls = self.query.shortfalls(self.view);
        let mut freed = Resources::default();
        for shortfall in &shortfalls {
            // This task lacks `missing`, and each further pending task needs its full amount.
            let missing = shortfall.missing + shortfall.needed * (self.query.pending_count - 1);
            if missing > shortfall.kind.get(&reserved_by_others) {
                return None;
            }
            *shortfall.kind.get_mut(&mut freed) = missing;
        }
        self.host
            .push(SuggestedChange::FreeCapacity(self.view.id(), freed));
        Some((weight::FREE_CAPACITY + severity(&shortfalls)?).min(weight::MAX_REPLICAS))
    }

    /// Lowers the reservations until all pending tasks fit. The first call resolves all CPU, memory and PID
    /// shortfalls.
    fn reserve_less(&mut self) -> Option<u64> {
        if self.service.reservations.is_some() {
            return Some(0);
        }
        let shortfalls = self.query.shortfalls(self.view);
        let mut reservations = self.query.template.resources.reservations;
        let mut weight = weight::RESERVE_LESS;
        for shortfall in &shortfalls {
            let free = match self.query.pending_count {
                1 => shortfall.free,
                _ => largest_fitting_reservation(self.query, shortfall.kind).unwrap_or(shortfall.free),
            };
            let lowered = shortfall.kind.round_down(free);
            *shortfall.kind.get_mut(&mut reservations) = lowered;
            if lowered == 0 {
                weight = weight::RESERVE_NOTHING;
            }
        }
        self.service.reservations = Some(reservations);
        Some(weight + severity(&shortfalls)?.min(weight::FREE_CAPACITY - weight::RESERVE_LESS))
    }

    /// Resolves a shortage of a generic resource, by requesting less or by freeing units that other services
    /// hold.
    fn resolve_generic_shortage(&mut self, obstacle: &Obstacle, kind: &str) -> Option<u64> {
        if self.target == FixTarget::Host {
            let holders = generic::blocking_tasks(self.query, self.view, kind)?;
            let change = SuggestedChange::FreeGenericResource(self.view.id(), obstacle.clone(), holders);
            self.host.push(change);
            self.released.push(obstacle.clone());
            return Some(weight::FREE_CAPACITY);
        }
        let free = generic::reduced_count(self.query, self.view, kind)?;
        self.service.generic_resources.insert(kind.to_owned(), free);
        Some(weight::RESERVE_LESS)
    }

    /// Returns the total weight plus `CHANGE_COST` for each kind of change.
    fn cost(&self) -> u64 {
        let changes = self.changes();
        let kinds = changes.chunk_by(|a, b| discriminant(a) == discriminant(b));
        self.weight + kinds.count() as u64 * CHANGE_COST
    }

    /// Lists the candidate's changes: to the node, then to the service, then on the host.
    fn changes(&self) -> Vec<SuggestedChange> {
        let mut changes = Vec::new();
        if self.node != NodeEdit::default() {
            changes.push(SuggestedChange::Node(self.view.id(), self.node.clone()));
        }
        if self.service != ServiceEdit::default() {
            changes.push(SuggestedChange::Service(
                self.query.task.plan.service,
                self.service.clone(),
            ));
        }
        changes.extend(self.host.iter().cloned());
        changes
    }

    /// Returns whether the scheduler's filters accept the node after all changes are applied.
    fn is_effective(&self) -> bool {
        let mut view = self.view.clone();
        let node = Arc::make_mut(&mut view.node);
        self.node.apply(&mut node.plan);
        for change in &self.host {
            match (change, &mut node.status.description) {
                (SuggestedChange::RecoverNode(_), _) => node.status.state = NodeState::Ready,
                (SuggestedChange::InstallPlugin(_, name), Some(description)) => {
                    description.plugins.push(name.clone())
                }
                _ => {}
            }
        }
        let mut template = self.query.template.clone();
        self.service.apply(&mut template);
        // A node that becomes eligible also affects `max_skew` for the other nodes, so rebuild the request.
        let request = self.query.request_for(&template, Some(&view));
        let remaining = request.obstacles(&view, &self.query.binding, self.query.predecessor);
        remaining.iter().all(|obstacle| self.released.contains(obstacle))
    }
}

/// Rates the worst shortfall with one point for each 2% of the reservation that is missing.
fn severity(shortfalls: &[Shortfall]) -> Option<u64> {
    let points = |shortfall: &Shortfall| shortfall.missing.saturating_mul(50) / shortfall.needed.max(1);
    shortfalls.iter().map(points).max()
}

/// Returns the largest reservation with which every replica fits on the nodes that lack only capacity.
fn largest_fitting_reservation(query: &PlacementQuery<'_>, kind: ResourceKind) -> Option<u64> {
    let service = query.task.plan.service;
    let replicas = query.ctx.state.service(service)?.settings.mode.scale()?;
    let is_capacity = |obstacle: &Obstacle| {
        use Obstacle::{Cpu, MaxReplicas, Memory, Pids};
        matches!(
            obstacle,
            Cpu { .. } | Memory { .. } | Pids { .. } | MaxReplicas { .. }
        )
    };
    let suitable = query
        .candidate_nodes()
        .filter(|view| query.obstacles(view).iter().all(is_capacity));
    let capacity = |view: &NodeView| {
        let reserved = view.reserved_by_other_services(service);
        kind.get(&view.capacity()).saturating_sub(kind.get(&reserved))
    };
    let capacities: Vec<u64> = suitable.map(capacity).collect();
    let per_node = match query.template.placement.max_replicas_per_node {
        0 => replicas,
        limit => limit,
    };
    // Binary search between zero and the current reservation.
    let (mut low, mut high) = (0, kind.get(&query.template.resources.reservations));
    while low < high {
        let middle = high - (high - low) / 2;
        let fitting = capacities
            .iter()
            .map(|capacity| (capacity / middle).min(per_node));
        if fitting.sum::<u64>() >= replicas {
            low = middle;
        } else {
            high = middle - 1;
        }
    }
    (low > 0).then_some(low)
}

/// Describes a new node that would accept the task. Returns `None` if no new node could.
fn new_node(query: &PlacementQuery<'_>) -> Option<SuggestedNode> {
    if !matches!(query.binding, VolumeBinding::Free | VolumeBinding::Except { .. })
        || matches!(query.task.plan.slot, SlotKey::Node(_))
    {
        return None;
    }
    let template = query.template;
    // The node needs the labels that the constraints require, and capacity for all pending tasks.
    let mut suggested = SuggestedNode {
        labels: Default::default(),
        resources: template.resources.reservations,
        platform: template.placement.platforms.first().cloned(),
        generic_resources: generic::minimum_for(&template.generic),
    };
    for text in &template.placement.constraints {
        let parsed = constraint::parse(text).ok()?;
        if let Some((name, ComparisonOperator::Equal, value)) = parsed.node_label() {
            suggested.labels.insert(name.to_owned(), value.to_owned());
        }
    }
    for kind in RESOURCE_KINDS {
        let amount = kind.get_mut(&mut suggested.resources);
        *amount = amount.saturating_mul(query.pending_count);
    }
    let fits = |suggested: &SuggestedNode| {
        let view = NodeView::new(query.ctx.state, &Arc::new(joined_node(query, suggested)));
        query.request.obstacle(&view, &query.binding, None).is_none()
    };
    // If the plain node does not fit, try it in each existing zone.
    let in_zones = zones(query).into_iter().map(|(label, value)| {
        let mut suggested = suggested.clone();
        suggested.labels.entry(label).or_insert(value);
        suggested
    });
    std::iter::once(suggested.clone()).chain(in_zones).find(fits)
}

/// Returns the existing values of the spread label if `max_skew` is set. A new node may help in only some of
/// these zones.
fn zones(query: &PlacementQuery<'_>) -> BTreeSet<(String, String)> {
    let placement = &query.template.placement;
    let spread = placement.spread.first().filter(|_| placement.max_skew > 0);
    let Some(Ok(NodeAttribute::NodeLabel(name))) = spread.map(|text| constraint::parse_spread(text)) else {
        return BTreeSet::new();
    };
    let nodes = query.ctx.state.nodes();
    let values = nodes.filter_map(|node| node.plan.labels.get(&name));
    values.map(|value| (name.clone(), value.clone())).collect()
}

/// Builds a suggested node as it would be right after joining.
fn joined_node(query: &PlacementQuery<'_>, suggested: &SuggestedNode) -> Node {
    // A node that reports zero has an unknown amount, so report at least one of each resource.
    let mut resources = suggested.resources;
    for kind in RESOURCE_KINDS {
        *kind.get_mut(&mut resources) = kind.get(&resources).max(1);
    }
    let platform = suggested.platform.clone().unwrap_or_default();
    let description = NodeDescription {
        hostname: query.task.id.to_string(),
        os: platform.os,
        arch: platform.arch,
        resources,
        generic: Some(suggested.generic_resources.clone()),
        ..Default::default()
    };
    Node {
        id: NodeId::new(query.ctx.now, u128::MAX),
        meta: Default::default(),
        plan: NodePlan {
            labels: suggested.labels.clone(),
            ..NodePlan::default()
        },
        status: NodeStatus {
            state: NodeState::Ready,
            description: Some(description),
            ..NodeStatus::default()
        },
    }
}

//! Suggests the least disruptive changes that let a pending task be scheduled.
//!
//! For each node, the search builds up to three candidates that remove all of its obstacles, preferring a
//! change to the node, to the service, or to other tasks on the host. Candidates are sorted by cost. Before
//! one is suggested, it is applied to copies of the node and the template and verified with the scheduler's
//! own filters. Adding a node is suggested last.

use std::collections::BTreeSet;
use std::sync::Arc;

use shoal_proto::id::NodeId;
use shoal_proto::object::node::{Availability, Node, NodePlan, NodeState, NodeStatus};
use shoal_proto::object::reason::Obstacle;
use shoal_proto::object::service::{Platform, SlotKey, TaskTemplate};
use shoal_proto::spec::resources::Resources;

use super::placement::{PlacementQuery, shortfalls};
use super::remedy::{NodeEdit, Remedy, ServiceEdit, SuggestedNode};
use super::resource::{RESOURCE_KINDS, ResourceKind};
use super::{ExplainContext, generic};
use crate::scheduler::filter::VolumeBinding;
use crate::scheduler::node_view::NodeView;
use shoal_proto::spec::constraint::{self, NodeAttribute, Operator};

/// Maximum number of placement fixes in an explanation.
pub const FIXES_MAX: usize = 5;

/// Maximum number of candidates to verify, cheapest first.
const CANDIDATES_MAX: usize = 400;

/// The cost of each additional change. It exceeds every weight below, so fixes with fewer changes are
/// preferred.
const EXTRA_CHANGE_COST: u64 = 1_000;

/// The cost of each kind of change, from routine to disruptive. Only the order matters.
mod weight {
    pub(super) const ACTIVATE: u64 = 10;
    pub(super) const UNDO_DRAIN: u64 = 20;
    pub(super) const LABEL: u64 = 30;
    pub(super) const CHANGE_LABEL: u64 = 45;
    /// A base cost. One point is added for each 2% of the reservation that is missing.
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

/// A set of changes after which the task can be scheduled.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Fix {
    /// The changes, which must all be made.
    pub changes: Vec<Remedy>,
    /// A description for the operator.
    pub description: String,
    /// The CLI commands for those changes that have one.
    pub commands: Vec<String>,
}

/// The preferred target of a change, if an obstacle can be removed in several ways.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum FixTarget {
    Node,
    Service,
    Host,
}

/// The changes that remove all obstacles on one node.
#[derive(Debug, Clone)]
struct FixCandidate {
    node: NodeEdit,
    service: ServiceEdit,
    recovers_node: bool,
    freed_capacity: Resources,
    ports: Vec<(u16, shoal_proto::id::TaskId)>,
    generic_resources: Vec<(Obstacle, Vec<shoal_proto::id::TaskId>)>,
    plugins: Vec<String>,
    weight: u64,
}

/// Returns the verified fixes for a pending task, cheapest first.
pub(super) fn fixes(ctx: &ExplainContext<'_>, query: &PlacementQuery<'_>) -> Vec<Fix> {
    let request = query.request(ctx);
    let mut candidates: Vec<(u64, &NodeView, FixCandidate)> = Vec::new();
    for view in query.candidate_nodes(ctx) {
        let obstacles = request.obstacles(view, &query.binding, query.predecessor);
        for target in [FixTarget::Node, FixTarget::Service, FixTarget::Host] {
            let found = FixCandidate::of(ctx, query, view, (&obstacles, target));
            candidates.extend(found.map(|found| (found.cost(), view, found)));
        }
    }
    candidates.sort_by(|a, b| (a.0, a.1.node.name(), a.1.id()).cmp(&(b.0, b.1.node.name(), b.1.id())));
    let mut found: Vec<Vec<Remedy>> = Vec::new();
    for (_, view, candidate) in candidates.into_iter().take(CANDIDATES_MAX) {
        let changes = candidate.changes(view.id());
        if found.len() < FIXES_MAX && !found.contains(&changes) && candidate.is_effective(ctx, query, view) {
            found.push(changes);
        }
    }
    if let Some(suggested) = new_node(ctx, query).filter(|_| found.len() < FIXES_MAX) {
        found.push(vec![Remedy::NewNode(suggested)]);
    }
    let template = &query.revision.template;
    found
        .into_iter()
        .map(|changes| Fix::of(ctx, template, changes))
        .collect()
}

impl Fix {
    /// Creates a fix that changes a node, independent of any task.
    pub(super) fn of_node(ctx: &ExplainContext<'_>, change: Remedy) -> Self {
        Self::of(ctx, &TaskTemplate::default(), vec![change])
    }

    fn of(ctx: &ExplainContext<'_>, template: &TaskTemplate, changes: Vec<Remedy>) -> Self {
        let descriptions: Vec<String> = changes
            .iter()
            .map(|change| change.describe(ctx, template))
            .collect();
        let commands = changes.iter().filter_map(|change| change.command(ctx, template));
        Self {
            description: descriptions.join(", and "),
            commands: commands.collect(),
            changes,
        }
    }
}

impl FixCandidate {
    /// Builds a candidate. Returns `None` if there are no obstacles or one cannot be removed.
    fn of(
        ctx: &ExplainContext<'_>,
        query: &PlacementQuery<'_>,
        view: &NodeView,
        (all, target): (&[Obstacle], FixTarget),
    ) -> Option<Self> {
        let mut candidate = Self {
            node: NodeEdit::empty(view.id()),
            service: ServiceEdit::empty(query.task.plan.service),
            recovers_node: false,
            freed_capacity: Resources::default(),
            ports: Vec::new(),
            generic_resources: Vec::new(),
            plugins: Vec::new(),
            weight: 0,
        };
        for obstacle in all {
            candidate.remove_obstacle(ctx, query, view, (obstacle, target))?;
        }
        (!all.is_empty()).then_some(candidate)
    }

    fn remove_obstacle(
        &mut self,
        ctx: &ExplainContext<'_>,
        query: &PlacementQuery<'_>,
        view: &NodeView,
        (obstacle, target): (&Obstacle, FixTarget),
    ) -> Option<()> {
        self.weight += match obstacle {
            Obstacle::NoAgent
            | Obstacle::AgentTooOld { .. }
            | Obstacle::VolumeElsewhere { .. }
            | Obstacle::VolumeMoving(_) => return None,
            Obstacle::Drained if view.node.plan.removing_since.is_some() => return None,
            Obstacle::Paused | Obstacle::Drained => {
                self.node.availability = Some(Availability::Active);
                if *obstacle == Obstacle::Paused {
                    weight::ACTIVATE
                } else {
                    weight::UNDO_DRAIN
                }
            }
            Obstacle::NotReady => {
                self.recovers_node = true;
                weight::RECOVER_NODE
            }
            Obstacle::Constraint(text) => self.satisfy_constraint(query, view, (text, target))?,
            Obstacle::Platform(_) => {
                let description = view.node.status.description.as_ref()?;
                self.service.platforms_add = vec![Platform {
                    os: description.os.clone(),
                    arch: constraint::normalize_arch(&description.arch).into_owned(),
                }];
                weight::PLATFORM
            }
            Obstacle::Plugin(name) => {
                self.plugins.push(name.clone());
                weight::PLUGIN
            }
            Obstacle::Cpu { .. } | Obstacle::Memory { .. } | Obstacle::Pids { .. } => {
                self.resolve_shortfalls(ctx, query, view, target)?
            }
            Obstacle::GenericResources { kind, .. } | Obstacle::NamedResource { kind, .. } => {
                self.resolve_generic_shortage(ctx, query, view, (obstacle, kind, target))?
            }
            Obstacle::HostPort { port, holder } => {
                let holder = (*holder).filter(|id| {
                    let of_others = |task: &Arc<shoal_proto::object::task::Task>| {
                        task.plan.service != query.task.plan.service
                    };
                    ctx.task(*id).is_some_and(of_others)
                })?;
                self.ports.push((*port, holder));
                weight::PORT
            }
            Obstacle::MaxReplicas { .. } => {
                let own = u32::from(
                    query
                        .predecessor
                        .is_some_and(|old| view.has_active_reservation(old)),
                );
                let copies = u64::from(view.replicas(query.task.plan.service) - own);
                self.service.max_replicas = Some(copies + 1);
                weight::MAX_REPLICAS
            }
            Obstacle::Skew { skew: ahead, .. } => {
                self.service.max_skew = Some(*ahead);
                weight::MAX_REPLICAS
            }
        };
        Some(())
    }

    /// Satisfies a constraint by changing a node label if possible, and otherwise drops the constraint.
    /// Returns the cost.
    fn satisfy_constraint(
        &mut self,
        query: &PlacementQuery<'_>,
        view: &NodeView,
        (shown, target): (&str, FixTarget),
    ) -> Option<u64> {
        let written = query.revision.template.placement.constraints.iter();
        let written = written.map(|text| (text, constraint::parse(text)));
        let (text, parsed) = written.into_iter().find(|(text, parsed)| match parsed {
            Ok(parsed) => parsed.to_string() == shown,
            Err(_) => shown.starts_with(text.as_str()),
        })?;
        let label = parsed.as_ref().ok().and_then(constraint::Constraint::node_label);
        let Some((name, operator, value)) = label.filter(|_| target != FixTarget::Service) else {
            self.service.constraints_rm.push(text.clone());
            return Some(weight::DROP_CONSTRAINT);
        };
        if operator == Operator::NotEqual {
            self.node.labels_rm.insert(name.to_owned());
            return Some(weight::CHANGE_LABEL);
        }
        self.node.labels_add.insert(name.to_owned(), value.to_owned());
        let has = view.node.plan.labels.contains_key(name);
        Some(if has { weight::CHANGE_LABEL } else { weight::LABEL })
    }

    /// Resolves all CPU, memory and PID shortfalls at once, by lowering the reservations or by freeing
    /// capacity on the node. Returns the cost.
    fn resolve_shortfalls(
        &mut self,
        ctx: &ExplainContext<'_>,
        query: &PlacementQuery<'_>,
        view: &NodeView,
        target: FixTarget,
    ) -> Option<u64> {
        if self.service.reservations.is_some() || self.freed_capacity != Resources::default() {
            return Some(0);
        }
        let mut short = shortfalls(&query.request(ctx), view, query.predecessor);
        let percent = short
            .iter()
            .map(|short| short.missing.saturating_mul(50) / short.needed.max(1))
            .max()?;
        if target == FixTarget::Host {
            for short in &mut short {
                short.missing += short.needed * (query.pending_count(ctx) - 1);
            }
            // Only other services can free capacity. Evicting this service's own tasks would make them
            // pending instead.
            let others = view.reserved_by_other_services(query.task.plan.service);
            if short.iter().any(|short| short.missing > short.kind.get(&others)) {
                return None;
            }
            for short in &short {
                *short.kind.get_mut(&mut self.freed_capacity) = short.missing;
            }
            return Some(weight::FREE_CAPACITY + percent.min(weight::MAX_REPLICAS - weight::FREE_CAPACITY));
        }
        let mut reservations = query.revision.template.resources.reservations;
        let mut weight = weight::RESERVE_LESS;
        for short in &short {
            let free = match query.pending_count(ctx) {
                1 => short.free,
                _ => largest_fitting_reservation(ctx, query, short.kind).unwrap_or(short.free),
            };
            let left = short.kind.round_down(free);
            *short.kind.get_mut(&mut reservations) = left;
            weight = if left == 0 {
                weight::RESERVE_NOTHING
            } else {
                weight
            };
        }
        self.service.reservations = Some(reservations);
        Some(weight + percent.min(weight::FREE_CAPACITY - weight::RESERVE_LESS))
    }

    /// Resolves a shortage of a generic resource, by requesting less or by freeing units that other services
    /// hold. Returns the cost.
    fn resolve_generic_shortage(
        &mut self,
        ctx: &ExplainContext<'_>,
        query: &PlacementQuery<'_>,
        view: &NodeView,
        (obstacle, kind, target): (&Obstacle, &str, FixTarget),
    ) -> Option<u64> {
        if target == FixTarget::Host {
            let holders = generic::blocking_tasks(ctx, query, view, kind)?;
            self.generic_resources.push((obstacle.clone(), holders));
            return Some(weight::FREE_CAPACITY);
        }
        let free = generic::reduced_count(query, view, kind)?;
        self.service.generic_resources.insert(kind.to_owned(), free);
        Some(weight::RESERVE_LESS)
    }

    fn cost(&self) -> u64 {
        let change_count = self.changes(self.node.node).len() as u64;
        self.weight + change_count.saturating_sub(1) * EXTRA_CHANGE_COST
    }

    fn changes(&self, node: NodeId) -> Vec<Remedy> {
        let mut all = Vec::new();
        if !self.node.is_empty() {
            all.push(Remedy::Node(self.node.clone()));
        }
        if !self.service.is_empty() {
            all.push(Remedy::Service(self.service.clone()));
        }
        if self.recovers_node {
            all.push(Remedy::RecoverNode(node));
        }
        if self.freed_capacity != Resources::default() {
            let missing = self.freed_capacity;
            all.push(Remedy::FreeCapacity { node, missing });
        }
        if !self.ports.is_empty() {
            let taken = self.ports.clone();
            all.push(Remedy::FreePorts { node, taken });
        }
        if !self.generic_resources.is_empty() {
            let held = self.generic_resources.clone();
            all.push(Remedy::FreeGenericResources { node, held });
        }
        if !self.plugins.is_empty() {
            let names = self.plugins.clone();
            all.push(Remedy::InstallPlugins { node, names });
        }
        all
    }

    /// Returns whether the scheduler's filters accept the node after all changes are applied.
    fn is_effective(&self, ctx: &ExplainContext<'_>, query: &PlacementQuery<'_>, view: &NodeView) -> bool {
        let mut view = view.clone();
        let node = Arc::make_mut(&mut view.node);
        self.node.apply(&mut node.plan);
        if self.recovers_node {
            node.status.state = NodeState::Ready;
        }
        if let Some(description) = &mut node.status.description {
            description.plugins.extend(self.plugins.iter().cloned());
        }
        let mut template = TaskTemplate::clone(&query.revision.template);
        self.service.apply(&mut template);
        // A node that becomes eligible also affects `max_skew` for the other nodes, so rebuild the request.
        let request = query.request_for(ctx, &template, Some(&view));
        let left = request.obstacles(&view, &query.binding, query.predecessor);
        left.iter().all(|obstacle| self.is_released(obstacle))
    }

    /// Returns whether the obstacle disappears once other tasks release the resources that this candidate
    /// lists.
    fn is_released(&self, obstacle: &Obstacle) -> bool {
        match obstacle {
            Obstacle::Cpu { missing_nano_cpus } => *missing_nano_cpus <= self.freed_capacity.nano_cpus,
            Obstacle::Memory { missing_bytes } => *missing_bytes <= self.freed_capacity.memory_bytes,
            Obstacle::Pids { missing } => *missing <= self.freed_capacity.pids,
            Obstacle::HostPort { port, .. } => self.ports.iter().any(|(freed, _)| freed == port),
            Obstacle::GenericResources { .. } | Obstacle::NamedResource { .. } => {
                self.generic_resources.iter().any(|(freed, _)| freed == obstacle)
            }
            _ => false,
        }
    }
}

/// Returns the largest reservation with which every replica fits on the nodes that lack only capacity.
fn largest_fitting_reservation(
    ctx: &ExplainContext<'_>,
    query: &PlacementQuery<'_>,
    kind: ResourceKind,
) -> Option<u64> {
    let (service, template) = (query.task.plan.service, &query.revision.template);
    let replicas = ctx.state.service(service)?.settings.mode.scale()?;
    let request = query.request(ctx);
    let is_capacity = |obstacle: &Obstacle| {
        matches!(
            obstacle,
            Obstacle::Cpu { .. }
                | Obstacle::Memory { .. }
                | Obstacle::Pids { .. }
                | Obstacle::MaxReplicas { .. }
        )
    };
    let suitable = query.candidate_nodes(ctx).filter(|view| {
        request
            .obstacles(view, &query.binding, query.predecessor)
            .iter()
            .all(is_capacity)
    });
    let capacity = |view: &NodeView| {
        kind.get(&view.capacity())
            .saturating_sub(kind.get(&view.reserved_by_other_services(service)))
    };
    let capacities: Vec<u64> = suitable.map(capacity).collect();
    let per_node = Some(template.placement.max_replicas_per_node)
        .filter(|limit| *limit > 0)
        .unwrap_or(replicas);
    let fits = |share: u64| {
        capacities
            .iter()
            .map(|capacity| (capacity / share).min(per_node))
            .sum::<u64>()
            >= replicas
    };
    let (mut low, mut high) = (0, kind.get(&template.resources.reservations));
    while low < high {
        let middle = high - (high - low) / 2;
        (low, high) = if fits(middle) {
            (middle, high)
        } else {
            (low, middle - 1)
        };
    }
    (low > 0).then_some(low)
}

/// Describes a new node that would accept the task. Returns `None` if no new node could.
fn new_node(ctx: &ExplainContext<'_>, query: &PlacementQuery<'_>) -> Option<SuggestedNode> {
    if query.binding != VolumeBinding::Free || matches!(query.task.plan.slot, SlotKey::Node(_)) {
        return None;
    }
    let template = &query.revision.template;
    let mut suggested = SuggestedNode {
        labels: Default::default(),
        resources: template.resources.reservations,
        platform: template.placement.platforms.first().cloned(),
        generic_resources: generic::minimum_for(&template.generic),
    };
    for text in &template.placement.constraints {
        let parsed = constraint::parse(text).ok()?;
        if let Some((name, Operator::Equal, value)) = parsed.node_label() {
            suggested.labels.insert(name.to_owned(), value.to_owned());
        }
    }
    for kind in RESOURCE_KINDS {
        *kind.get_mut(&mut suggested.resources) = kind
            .get(&suggested.resources)
            .saturating_mul(query.pending_count(ctx));
    }
    let request = query.request(ctx);
    let fits = |suggested: &SuggestedNode| {
        let node = Arc::new(suggested.node(ctx, query));
        let view = NodeView::new(ctx.state, &node);
        request.obstacle(&view, &query.binding, None).is_none()
    };
    let in_zone = |(label, value): (String, String)| {
        let mut suggested = suggested.clone();
        suggested.labels.entry(label).or_insert(value);
        suggested
    };
    let in_zones = zones(ctx, template).into_iter().map(in_zone);
    std::iter::once(suggested.clone()).chain(in_zones).find(fits)
}

/// Returns the existing values of the spread label if `max_skew` is set. A new node may help in only some of
/// these zones.
fn zones(ctx: &ExplainContext<'_>, template: &TaskTemplate) -> BTreeSet<(String, String)> {
    let placement = &template.placement;
    let over = placement.spread.first().filter(|_| placement.max_skew > 0);
    let Some(Ok(NodeAttribute::NodeLabel(name))) = over.map(|over| constraint::parse_spread(over)) else {
        return BTreeSet::new();
    };
    let values = ctx
        .nodes
        .iter()
        .filter_map(|view| view.node.plan.labels.get(&name));
    values.map(|value| (name.clone(), value.clone())).collect()
}

impl SuggestedNode {
    /// Builds the node as it would be right after joining.
    fn node(&self, ctx: &ExplainContext<'_>, query: &PlacementQuery<'_>) -> Node {
        let mut resources = self.resources;
        for kind in RESOURCE_KINDS {
            let least = kind.get(&resources).max(1);
            *kind.get_mut(&mut resources) = least;
        }
        let platform = self.platform.clone().unwrap_or_default();
        let description = shoal_proto::object::node::NodeDescription {
            hostname: query.task.id.to_string(),
            os: platform.os,
            arch: platform.arch,
            resources,
            generic: Some(self.generic_resources.clone()),
            ..Default::default()
        };
        Node {
            id: NodeId::new(ctx.now, u128::MAX),
            meta: Default::default(),
            plan: NodePlan {
                labels: self.labels.clone(),
                ..NodePlan::default()
            },
            status: NodeStatus {
                state: NodeState::Ready,
                description: Some(description),
                ..NodeStatus::default()
            },
        }
    }
}

//! Suggests the least disruptive changes that let a pending task be scheduled.
//!
//! For each node, the search builds up to three candidates that remove all of its obstacles, preferring a
//! change to the node, to the service, or to other tasks on the host. Candidates are sorted by cost. Before
//! one is suggested, it is applied to copies of the node and the template and verified with the scheduler's
//! own filters. Adding a node is suggested last.

use std::collections::BTreeSet;
use std::sync::Arc;

use shoal_proto::id::NodeId;
use shoal_proto::node::{Availability, Node, NodePlan, NodeState, NodeStatus};
use shoal_proto::reason::Obstacle;
use shoal_proto::resources::Resources;
use shoal_proto::service::{Platform, SlotKey, TaskTemplate};

use super::amount::{AMOUNTS, Amount};
use super::remedy::{Newcomer, NodeEdit, Remedy, ServiceEdit};
use super::verdict::{Asked, shortfalls};
use super::{Look, things};
use crate::scheduler::filter::Binding;
use crate::scheduler::node_view::NodeView;
use shoal_proto::constraint::{self, Operator, Subject};

/// Maximum number of placement fixes in an explanation.
pub const FIXES_MAX: usize = 5;

/// Maximum number of candidates to verify, cheapest first.
const TRIED_MAX: usize = 400;

/// The cost of each additional change. It exceeds every weight below, so fixes with fewer changes are
/// preferred.
const ANOTHER_THING: u64 = 1_000;

/// The cost of each kind of change, from routine to disruptive. Only the order matters.
mod weight {
    pub(super) const ACTIVATE: u64 = 10;
    pub(super) const UNDO_DRAIN: u64 = 20;
    pub(super) const LABEL: u64 = 30;
    pub(super) const CHANGE_LABEL: u64 = 45;
    /// A base cost. One point is added for each 2% of the reservation that is missing.
    pub(super) const RESERVE_LESS: u64 = 50;
    pub(super) const ROOM: u64 = 120;
    pub(super) const MAX_REPLICAS: u64 = 160;
    pub(super) const PORT: u64 = 200;
    pub(super) const RESERVE_NOTHING: u64 = 240;
    pub(super) const PLUGIN: u64 = 260;
    pub(super) const RETURN: u64 = 280;
    pub(super) const DROP_CONSTRAINT: u64 = 300;
    pub(super) const PLATFORM: u64 = 600;
}

/// A set of changes after which the task can be scheduled.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Fix {
    /// The changes, which must all be made.
    pub changes: Vec<Remedy>,
    /// A description for the operator.
    pub words: String,
    /// The CLI commands for those changes that have one.
    pub commands: Vec<String>,
}

/// The preferred target of a change, if an obstacle can be removed in several ways.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Side {
    Node,
    Service,
    Host,
}

/// The changes that remove all obstacles on one node.
#[derive(Debug, Clone)]
struct Candidate {
    node: NodeEdit,
    service: ServiceEdit,
    returns: bool,
    room: Resources,
    ports: Vec<(u16, shoal_proto::id::TaskId)>,
    things: Vec<(Obstacle, Vec<shoal_proto::id::TaskId>)>,
    plugins: Vec<String>,
    weight: u64,
}

/// Returns the verified fixes for a pending task, cheapest first.
pub(super) fn fixes(look: &Look<'_>, asked: &Asked<'_>) -> Vec<Fix> {
    let request = asked.request(look);
    let mut candidates: Vec<(u64, &NodeView, Candidate)> = Vec::new();
    for view in asked.views(look) {
        let obstacles = request.obstacles(view, &asked.binding, asked.old);
        for side in [Side::Node, Side::Service, Side::Host] {
            let found = Candidate::of(look, asked, view, (&obstacles, side));
            candidates.extend(found.map(|found| (found.cost(), view, found)));
        }
    }
    candidates.sort_by(|a, b| (a.0, a.1.node.name(), a.1.id()).cmp(&(b.0, b.1.node.name(), b.1.id())));
    let mut found: Vec<Vec<Remedy>> = Vec::new();
    for (_, view, candidate) in candidates.into_iter().take(TRIED_MAX) {
        let changes = candidate.changes(view.id());
        if found.len() < FIXES_MAX && !found.contains(&changes) && candidate.helps(look, asked, view) {
            found.push(changes);
        }
    }
    if let Some(newcomer) = newcomer(look, asked).filter(|_| found.len() < FIXES_MAX) {
        found.push(vec![Remedy::NewNode(newcomer)]);
    }
    let template = &asked.revision.template;
    found
        .into_iter()
        .map(|changes| Fix::of(look, template, changes))
        .collect()
}

impl Fix {
    /// Creates a fix that changes a node, independent of any task.
    pub(super) fn of_node(look: &Look<'_>, change: Remedy) -> Self {
        Self::of(look, &TaskTemplate::default(), vec![change])
    }

    fn of(look: &Look<'_>, template: &TaskTemplate, changes: Vec<Remedy>) -> Self {
        let words: Vec<String> = changes
            .iter()
            .map(|change| change.words(look, template))
            .collect();
        let commands = changes.iter().filter_map(|change| change.command(look, template));
        Self {
            words: words.join(", and "),
            commands: commands.collect(),
            changes,
        }
    }
}

impl Candidate {
    /// Builds a candidate. Returns `None` if there are no obstacles or one cannot be removed.
    fn of(
        look: &Look<'_>,
        asked: &Asked<'_>,
        view: &NodeView,
        (all, side): (&[Obstacle], Side),
    ) -> Option<Self> {
        let mut candidate = Self {
            node: NodeEdit::nothing(view.id()),
            service: ServiceEdit::nothing(asked.task.plan.service),
            returns: false,
            room: Resources::default(),
            ports: Vec::new(),
            things: Vec::new(),
            plugins: Vec::new(),
            weight: 0,
        };
        for obstacle in all {
            candidate.take_away(look, asked, view, (obstacle, side))?;
        }
        (!all.is_empty()).then_some(candidate)
    }

    fn take_away(
        &mut self,
        look: &Look<'_>,
        asked: &Asked<'_>,
        view: &NodeView,
        (obstacle, side): (&Obstacle, Side),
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
                self.returns = true;
                weight::RETURN
            }
            Obstacle::Constraint(text) => self.meet(asked, view, (text, side))?,
            Obstacle::Platform(_) => {
                let known = view.node.status.description.as_ref()?;
                self.service.platforms_add = vec![Platform {
                    os: known.os.clone(),
                    arch: constraint::plain_arch(&known.arch).into_owned(),
                }];
                weight::PLATFORM
            }
            Obstacle::Plugin(name) => {
                self.plugins.push(name.clone());
                weight::PLUGIN
            }
            Obstacle::Cpu { .. } | Obstacle::Memory { .. } | Obstacle::Pids { .. } => {
                self.fit(look, asked, view, side)?
            }
            Obstacle::Things { kind, .. } | Obstacle::Thing { kind, .. } => {
                self.count(look, asked, view, (obstacle, kind, side))?
            }
            Obstacle::HostPort { port, holder } => {
                let holder = (*holder).filter(|id| {
                    let of_others =
                        |task: &Arc<shoal_proto::task::Task>| task.plan.service != asked.task.plan.service;
                    look.task(*id).is_some_and(of_others)
                })?;
                self.ports.push((*port, holder));
                weight::PORT
            }
            Obstacle::MaxReplicas { .. } => {
                let own = u32::from(asked.old.is_some_and(|old| view.holds_wanted(old)));
                let copies = u64::from(view.copies(asked.task.plan.service) - own);
                self.service.max_replicas = Some(copies + 1);
                weight::MAX_REPLICAS
            }
            Obstacle::Skew { ahead, .. } => {
                self.service.max_skew = Some(*ahead);
                weight::MAX_REPLICAS
            }
        };
        Some(())
    }

    /// Satisfies a constraint by changing a node label if possible, and otherwise drops the constraint.
    /// Returns the cost.
    fn meet(&mut self, asked: &Asked<'_>, view: &NodeView, (shown, side): (&str, Side)) -> Option<u64> {
        let written = asked.revision.template.placement.constraints.iter();
        let written = written.map(|text| (text, constraint::parse(text)));
        let (text, parsed) = written.into_iter().find(|(text, parsed)| match parsed {
            Ok(parsed) => parsed.to_string() == shown,
            Err(_) => shown.starts_with(text.as_str()),
        })?;
        let label = parsed.as_ref().ok().and_then(constraint::Constraint::node_label);
        let Some((name, operator, value)) = label.filter(|_| side != Side::Service) else {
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
    fn fit(&mut self, look: &Look<'_>, asked: &Asked<'_>, view: &NodeView, side: Side) -> Option<u64> {
        if self.service.reservations.is_some() || self.room != Resources::default() {
            return Some(0);
        }
        let mut short = shortfalls(&asked.request(look), view, asked.old);
        let percent = short
            .iter()
            .map(|short| short.missing.saturating_mul(50) / short.needs.max(1))
            .max()?;
        if side == Side::Host {
            for short in &mut short {
                short.missing += short.needs * (asked.pending(look) - 1);
            }
            // Only other services can free capacity. Evicting this service's own tasks would make them
            // pending instead.
            let others = view.held_by_others(asked.task.plan.service);
            if short.iter().any(|short| short.missing > short.what.of(&others)) {
                return None;
            }
            for short in &short {
                *short.what.of_mut(&mut self.room) = short.missing;
            }
            return Some(weight::ROOM + percent.min(weight::MAX_REPLICAS - weight::ROOM));
        }
        let mut less = asked.revision.template.resources.reservations;
        let mut weight = weight::RESERVE_LESS;
        for short in &short {
            let free = match asked.pending(look) {
                1 => short.free,
                _ => share_for_all(look, asked, short.what).unwrap_or(short.free),
            };
            let left = short.what.rounded(free);
            *short.what.of_mut(&mut less) = left;
            weight = if left == 0 {
                weight::RESERVE_NOTHING
            } else {
                weight
            };
        }
        self.service.reservations = Some(less);
        Some(weight + percent.min(weight::ROOM - weight::RESERVE_LESS))
    }

    /// Resolves a shortage of a generic resource, by requesting less or by freeing units that other services
    /// hold. Returns the cost.
    fn count(
        &mut self,
        look: &Look<'_>,
        asked: &Asked<'_>,
        view: &NodeView,
        (obstacle, kind, side): (&Obstacle, &str, Side),
    ) -> Option<u64> {
        if side == Side::Host {
            let holders = things::in_the_way(look, asked, view, kind)?;
            self.things.push((obstacle.clone(), holders));
            return Some(weight::ROOM);
        }
        let free = things::fewer(asked, view, kind)?;
        self.service.things.insert(kind.to_owned(), free);
        Some(weight::RESERVE_LESS)
    }

    fn cost(&self) -> u64 {
        let things = self.changes(self.node.node).len() as u64;
        self.weight + things.saturating_sub(1) * ANOTHER_THING
    }

    fn changes(&self, node: NodeId) -> Vec<Remedy> {
        let mut all = Vec::new();
        if !self.node.is_nothing() {
            all.push(Remedy::Node(self.node.clone()));
        }
        if !self.service.is_nothing() {
            all.push(Remedy::Service(self.service.clone()));
        }
        if self.returns {
            all.push(Remedy::Return(node));
        }
        if self.room != Resources::default() {
            let missing = self.room;
            all.push(Remedy::Room { node, missing });
        }
        if !self.ports.is_empty() {
            let taken = self.ports.clone();
            all.push(Remedy::Ports { node, taken });
        }
        if !self.things.is_empty() {
            let held = self.things.clone();
            all.push(Remedy::Things { node, held });
        }
        if !self.plugins.is_empty() {
            let names = self.plugins.clone();
            all.push(Remedy::Plugins { node, names });
        }
        all
    }

    /// Returns whether the scheduler's filters accept the node after all changes are applied.
    fn helps(&self, look: &Look<'_>, asked: &Asked<'_>, view: &NodeView) -> bool {
        let mut view = view.clone();
        let node = Arc::make_mut(&mut view.node);
        self.node.apply(&mut node.plan);
        if self.returns {
            node.status.state = NodeState::Ready;
        }
        if let Some(known) = &mut node.status.description {
            known.plugins.extend(self.plugins.iter().cloned());
        }
        let mut template = TaskTemplate::clone(&asked.revision.template);
        self.service.apply(&mut template);
        // A node that becomes eligible also affects `max_skew` for the other nodes, so rebuild the request.
        let request = asked.request_for(look, &template, Some(&view));
        let left = request.obstacles(&view, &asked.binding, asked.old);
        left.iter().all(|obstacle| self.gives_way(obstacle))
    }

    /// Returns whether the obstacle disappears once other tasks release the resources that this candidate
    /// lists.
    fn gives_way(&self, obstacle: &Obstacle) -> bool {
        match obstacle {
            Obstacle::Cpu { missing_nano_cpus } => *missing_nano_cpus <= self.room.nano_cpus,
            Obstacle::Memory { missing_bytes } => *missing_bytes <= self.room.memory_bytes,
            Obstacle::Pids { missing } => *missing <= self.room.pids,
            Obstacle::HostPort { port, .. } => self.ports.iter().any(|(freed, _)| freed == port),
            Obstacle::Things { .. } | Obstacle::Thing { .. } => {
                self.things.iter().any(|(freed, _)| freed == obstacle)
            }
            _ => false,
        }
    }
}

/// Returns the largest reservation with which every replica fits on the nodes that lack only capacity.
fn share_for_all(look: &Look<'_>, asked: &Asked<'_>, what: Amount) -> Option<u64> {
    let (service, template) = (asked.task.plan.service, &asked.revision.template);
    let replicas = look.state.service(service)?.settings.mode.scale()?;
    let request = asked.request(look);
    let is_capacity = |obstacle: &Obstacle| {
        matches!(
            obstacle,
            Obstacle::Cpu { .. }
                | Obstacle::Memory { .. }
                | Obstacle::Pids { .. }
                | Obstacle::MaxReplicas { .. }
        )
    };
    let suitable = asked.views(look).filter(|view| {
        request
            .obstacles(view, &asked.binding, asked.old)
            .iter()
            .all(is_capacity)
    });
    let capacity = |view: &NodeView| {
        what.of(&view.has())
            .saturating_sub(what.of(&view.held_by_others(service)))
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
    let (mut low, mut high) = (0, what.of(&template.resources.reservations));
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
fn newcomer(look: &Look<'_>, asked: &Asked<'_>) -> Option<Newcomer> {
    if asked.binding != Binding::Free || matches!(asked.task.plan.slot, SlotKey::Node(_)) {
        return None;
    }
    let template = &asked.revision.template;
    let mut newcomer = Newcomer {
        labels: Default::default(),
        resources: template.resources.reservations,
        platform: template.placement.platforms.first().cloned(),
        things: things::enough(&template.generic),
    };
    for text in &template.placement.constraints {
        let parsed = constraint::parse(text).ok()?;
        if let Some((name, Operator::Equal, value)) = parsed.node_label() {
            newcomer.labels.insert(name.to_owned(), value.to_owned());
        }
    }
    for what in AMOUNTS {
        *what.of_mut(&mut newcomer.resources) =
            what.of(&newcomer.resources).saturating_mul(asked.pending(look));
    }
    let request = asked.request(look);
    let fits = |newcomer: &Newcomer| {
        let node = Arc::new(newcomer.node(look, asked));
        let view = NodeView::of(look.state, &node);
        request.obstacle(&view, &asked.binding, None).is_none()
    };
    let in_zone = |(label, value): (String, String)| {
        let mut newcomer = newcomer.clone();
        newcomer.labels.entry(label).or_insert(value);
        newcomer
    };
    let in_zones = zones(look, template).into_iter().map(in_zone);
    std::iter::once(newcomer.clone()).chain(in_zones).find(fits)
}

/// Returns the existing values of the spread label if `max_skew` is set. A new node may help in only some of
/// these zones.
fn zones(look: &Look<'_>, template: &TaskTemplate) -> BTreeSet<(String, String)> {
    let placement = &template.placement;
    let over = placement.spread.first().filter(|_| placement.max_skew > 0);
    let Some(Ok(Subject::NodeLabel(name))) = over.map(|over| constraint::spread(over)) else {
        return BTreeSet::new();
    };
    let values = look
        .nodes
        .iter()
        .filter_map(|view| view.node.plan.labels.get(&name));
    values.map(|value| (name.clone(), value.clone())).collect()
}

impl Newcomer {
    /// Builds the node as it would be right after joining.
    fn node(&self, look: &Look<'_>, asked: &Asked<'_>) -> Node {
        let mut resources = self.resources;
        for what in AMOUNTS {
            let least = what.of(&resources).max(1);
            *what.of_mut(&mut resources) = least;
        }
        let platform = self.platform.clone().unwrap_or_default();
        let description = shoal_proto::node::NodeDescription {
            hostname: asked.task.id.to_string(),
            os: platform.os,
            arch: platform.arch,
            resources,
            generic: Some(self.things.clone()),
            ..Default::default()
        };
        Node {
            id: NodeId::new(look.now, u128::MAX),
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

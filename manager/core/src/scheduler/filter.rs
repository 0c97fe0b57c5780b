//! Placement filters. Each filter checks one node and returns the obstacle that prevents a task from running
//! there, if any. Filters never rank nodes.
//!
//! The first obstacle wins. The order is: availability, constraints, platform, plugins, agent level, volumes,
//! resources, generic resources, host ports, replicas per node, skew, `apart_from`, and room that is kept for a
//! higher priority. An agent's *level* is its compatibility level, which determines the template fields that it
//! understands.
//!
//! A `NodeView` is a node with its current usage. A *class* is a group of nodes that agree in all attributes
//! that filters check, except their identity. Where a function takes `inherits`, that is the task being
//! replaced, whose reservation the new task would take over.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use shoal_proto::digest::Digest;
use shoal_proto::id::{NodeId, ServiceId, TaskId};
use shoal_proto::level;
use shoal_proto::object::node::{Availability, Node, NodeState};
use shoal_proto::object::reason::Obstacle;
use shoal_proto::object::service::{Revision, TaskTemplate};
use shoal_proto::spec::constraint::{Constraint, ConstraintError, normalize_arch, parse};
use shoal_proto::spec::container::MountKind;
use shoal_proto::spec::resources::Resources;
use shoal_proto::time::Timestamp;

use super::claims::reserves_capacity;
use super::node_cache::RequestKey;
use super::node_view::{NodeView, TaskDemand};
use super::replacements::PendingReplacements;
use super::separation::Separations;
use super::skew::SkewCounter;
use super::{displacement, generic};
use crate::draft::Draft;
use crate::state::predicates::is_drained;

/// The placement requirements of one revision's tasks.
#[derive(Debug, Clone)]
pub struct PlacementRequest<'a> {
    /// The service that owns the tasks.
    pub service: ServiceId,
    /// Digest of the template.
    pub digest: Digest,
    pub template: &'a TaskTemplate,
    /// The resources and host ports that each task reserves.
    pub demand: TaskDemand,
    /// Each constraint with its source text.
    constraints: Vec<(ParsedConstraint, &'a str)>,
    /// The required plugins, as (type, name).
    plugins: Vec<(&'static str, &'a str)>,
    /// Replica counts for `max_skew`. `None` if the template sets no limit, or before `with_skew` is called.
    skew: Option<SkewCounter>,
    /// The domains of the service's partners. Empty before `with_other_services` is called.
    pub separations: Separations,
    /// The nodes that are making room for a higher priority, each with the name of that service.
    closed_nodes: BTreeMap<NodeId, String>,
}

/// A parsed constraint, or its parse error.
type ParsedConstraint = Result<Arc<Constraint>, ConstraintError>;

/// The nodes to which a task's named local volumes restrict it.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub enum VolumeBinding {
    /// Any node is allowed.
    #[default]
    Free,
    /// Any node is allowed except these, on which the volumes of other slots fill the replica limit.
    Except { nodes: BTreeSet<NodeId>, limit: u64 },
    /// Only a node that holds all of these volumes is allowed. There may be no such node.
    Pinned(Vec<VolumeLocation>),
    /// No node is allowed while the named volume is being moved.
    Moving(String),
    /// No node is allowed while a backup holds the named volume.
    Held(String),
}

/// The location of a volume that a task needs.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct VolumeLocation {
    /// The volume's name.
    pub volume: String,
    /// One of `nodes`, for use in messages.
    pub holder: NodeId,
    /// The nodes with a copy of the volume that the task may use.
    pub nodes: BTreeSet<NodeId>,
}

impl<'a> PlacementRequest<'a> {
    /// Creates the requirements for a template.
    pub fn new(service: ServiceId, digest: Digest, template: &'a TaskTemplate) -> Self {
        let mut request = Self::without_constraints(service, digest, template);
        request.parse_constraints(parse_constraint);
        request
    }

    /// Creates the requirements for each revision. Revisions often share constraints, so each distinct one is
    /// parsed only once.
    pub(super) fn for_revisions(revisions: &[&'a Revision]) -> Vec<Self> {
        let without_constraints = |revision: &&'a Revision| {
            Self::without_constraints(revision.service, revision.digest, &revision.template)
        };
        let mut requests: Vec<Self> = revisions.iter().map(without_constraints).collect();
        let mut cache = BTreeMap::new();
        for request in &mut requests {
            request.parse_constraints(|text| {
                cache
                    .entry(text)
                    .or_insert_with(|| parse_constraint(text))
                    .clone()
            });
        }
        requests
    }

    /// Creates the requirements with an empty constraint list, for `parse_constraints` to fill.
    fn without_constraints(service: ServiceId, digest: Digest, template: &'a TaskTemplate) -> Self {
        Self {
            service,
            digest,
            template,
            demand: TaskDemand::from_template(template),
            constraints: Vec::with_capacity(template.placement.constraints.len()),
            plugins: plugins(template),
            skew: None,
            separations: Separations::default(),
            closed_nodes: BTreeMap::new(),
        }
    }

    fn parse_constraints(&mut self, mut parse_one: impl FnMut(&'a str) -> ParsedConstraint) {
        let texts = self.template.placement.constraints.iter();
        self.constraints
            .extend(texts.map(|text| (parse_one(text), text.as_str())));
    }

    /// Creates the requirements for a template with a placeholder service id and digest, for checks that use
    /// neither.
    pub fn for_template(template: &'a TaskTemplate) -> Self {
        Self::new(ServiceId::new(Timestamp::ZERO, 0), Digest::of(&[]), template)
    }

    /// Returns the requirements of the same service for another template, without replica counts.
    pub fn with_template<'t>(&self, template: &'t TaskTemplate) -> PlacementRequest<'t> {
        PlacementRequest {
            separations: self.separations.clone(),
            closed_nodes: self.closed_nodes.clone(),
            ..PlacementRequest::new(self.service, self.digest, template)
        }
    }

    /// Counts the service's replicas on `views`, which enables the `max_skew` filter.
    #[must_use]
    pub fn with_skew<'v>(
        mut self,
        views: impl Iterator<Item = &'v NodeView>,
        replacements: &PendingReplacements,
    ) -> Self {
        self.skew = SkewCounter::new(&self, views, replacements);
        self
    }

    /// Enables the filters that depend on the settings of other services: `apart_from` and `priority`.
    #[must_use]
    pub fn with_other_services(mut self, draft: &Draft<'_>) -> Self {
        self.separations = Separations::in_draft(draft, self.service);
        self.closed_nodes = displacement::closed_nodes(draft, self.service);
        self
    }

    /// Returns whether the `max_skew` filter is enabled.
    pub const fn has_skew_limit(&self) -> bool {
        self.skew.is_some()
    }

    /// Adds a slot on `node` to the skew counts.
    pub fn add_replica(&mut self, node: &Node) {
        if let Some(skew) = &mut self.skew {
            skew.add_replica(node);
        }
    }

    /// Removes a slot on `node` from the skew counts, before the slot's replacement task is placed.
    pub fn remove_replica(&mut self, node: &Node) {
        if let Some(skew) = &mut self.skew {
            skew.remove_replica(node);
        }
    }

    /// Runs the filters and returns the first obstacle. The reservation of the task `inherits` counts as
    /// free.
    pub fn obstacle(
        &self,
        view: &NodeView,
        binding: &VolumeBinding,
        inherits: Option<TaskId>,
    ) -> Option<Obstacle> {
        availability_obstacle(&view.node)
            .or_else(|| self.suitability_obstacle(&view.node))
            .or_else(|| volume_obstacle(binding, view.id()))
            .or_else(|| shortages(view.shortfall(&self.demand, inherits)).next())
            .or_else(|| self.generic_resource_obstacles(view, inherits).into_iter().next())
            .or_else(|| view.taken_ports(&self.demand, inherits).next().map(port_obstacle))
            .or_else(|| self.max_replicas_obstacle(view, inherits))
            .or_else(|| self.skew_obstacle(view))
            .or_else(|| self.separations.obstacles(&view.node).next())
            .or_else(|| self.closed_node_obstacle(view, binding, inherits))
    }

    /// Returns all obstacles on a node, in the order of [`PlacementRequest::obstacle`]. If the node's agent
    /// has never connected, only availability is checked.
    pub fn obstacles(
        &self,
        view: &NodeView,
        binding: &VolumeBinding,
        inherits: Option<TaskId>,
    ) -> Vec<Obstacle> {
        let node = &view.node;
        let mut obstacles = availability_obstacles(node);
        if node.status.description.is_none() {
            return obstacles;
        }
        obstacles.extend(self.failed_constraints(node));
        obstacles.extend(self.platform_obstacle(node));
        obstacles.extend(self.missing_plugins(node));
        obstacles.extend(self.agent_level_obstacle(node));
        obstacles.extend(volume_obstacle(binding, view.id()));
        obstacles.extend(shortages(view.shortfall(&self.demand, inherits)));
        obstacles.extend(self.generic_resource_obstacles(view, inherits));
        obstacles.extend(view.taken_ports(&self.demand, inherits).map(port_obstacle));
        obstacles.extend(self.max_replicas_obstacle(view, inherits));
        obstacles.extend(self.skew_obstacle(view));
        obstacles.extend(self.separations.obstacles(node));
        obstacles.extend(self.closed_node_obstacle(view, binding, inherits));
        obstacles
    }

    /// Runs the filters that do not depend on the node's tasks: constraints, platform, plugins and agent
    /// level.
    pub fn suitability_obstacle(&self, node: &Node) -> Option<Obstacle> {
        self.constraint_obstacle(node)
            .or_else(|| self.platform_obstacle(node))
            .or_else(|| self.missing_plugins(node).next())
            .or_else(|| self.agent_level_obstacle(node))
    }

    /// Checks that the node's agent supports the template. An older agent would ignore unknown options and
    /// start the container without them.
    pub fn agent_level_obstacle(&self, node: &Node) -> Option<Obstacle> {
        let supported = node.status.description.as_ref()?.level;
        level::missing_at(supported, self.template)
            .map(|missing| Obstacle::AgentTooOld { level: missing.level })
    }

    /// Returns a cache key that encodes the constraints, platforms and plugins.
    pub(super) fn cache_key(&self) -> RequestKey {
        let placement = &self.template.placement;
        let constraints = placement.constraints.iter().map(|text| ["constraint", text, ""]);
        let platforms = placement
            .platforms
            .iter()
            .map(|platform| ["platform", &platform.os, &platform.arch]);
        let plugins = self.plugins.iter().map(|(kind, name)| ["plugin", kind, name]);
        let mut cache_key = RequestKey::with_capacity(128);
        for field in constraints.chain(platforms).chain(plugins).flatten() {
            cache_key.extend(field.as_bytes());
            // 0xFF is a safe separator because it never occurs in UTF-8.
            cache_key.push(u8::MAX);
        }
        cache_key
    }

    /// Returns whether a constraint can distinguish nodes of the same class, as a hostname constraint does.
    pub(super) fn uses_node_identity(&self) -> bool {
        self.constraints.iter().any(|(parsed, _)| {
            parsed
                .as_ref()
                .is_ok_and(|constraint| constraint.uses_node_identity())
        })
    }

    /// Returns whether the task may suit nodes in the class of `node`. Ignores constraints that distinguish
    /// nodes within a class.
    pub fn suits_node_class(&self, node: &Node) -> bool {
        let holds = |parsed: &ParsedConstraint| match parsed {
            Ok(constraint) => constraint.uses_node_identity() || constraint.matches(node),
            Err(_) => false,
        };
        let mut constraints = self.constraints.iter();
        constraints.all(|(parsed, _)| holds(parsed))
            && self.platform_obstacle(node).is_none()
            && self.missing_plugins(node).next().is_none()
    }

    /// Returns the first constraint that fails. An unparsable constraint always fails, so that it cannot
    /// admit a node by mistake.
    pub fn constraint_obstacle(&self, node: &Node) -> Option<Obstacle> {
        self.failed_constraints(node).next()
    }

    fn failed_constraints<'s>(&'s self, node: &'s Node) -> impl Iterator<Item = Obstacle> + 's {
        let fails = |parsed: &ParsedConstraint| match parsed {
            Ok(constraint) => !constraint.matches(node),
            Err(_) => true,
        };
        let failed_constraints = self.constraints.iter().filter(move |(parsed, _)| fails(parsed));
        failed_constraints.map(|(parsed, text)| {
            Obstacle::Constraint(match parsed {
                Ok(constraint) => constraint.to_string(),
                Err(error) => format!("{text} ({error})"),
            })
        })
    }

    fn platform_obstacle(&self, node: &Node) -> Option<Obstacle> {
        let required = &self.template.placement.platforms;
        let description = node.status.description.as_ref()?;
        if required.is_empty()
            || required
                .iter()
                .any(|platform| platform.runs_on(&description.os, &description.arch))
        {
            return None;
        }
        let names: Vec<String> = required
            .iter()
            .map(|platform| format!("{}/{}", platform.os, normalize_arch(&platform.arch)))
            .collect();
        Some(Obstacle::Platform(names.join(" or ")))
    }

    /// Returns the required plugins that the node lacks. Skips a plugin type if the node lists none of that
    /// type, because an Engine may not report all types.
    fn missing_plugins<'s>(&'s self, node: &'s Node) -> impl Iterator<Item = Obstacle> + 's {
        let installed = node
            .status
            .description
            .iter()
            .flat_map(|description| &description.plugins);
        let lacks = move |(kind, name): &&(&str, &str)| {
            let installed_of_kind = || {
                installed
                    .clone()
                    .filter_map(|plugin| plugin.strip_prefix(*kind)?.strip_prefix('/'))
            };
            let latest = format!("{name}:latest");
            installed_of_kind().next().is_some()
                && !installed_of_kind().any(|plugin| plugin == *name || plugin == latest)
        };
        let missing_plugins = self.plugins.iter().filter(lacks);
        missing_plugins.map(|(kind, name)| Obstacle::Plugin(format!("{kind}/{name}")))
    }

    /// Returns the obstacles for unavailable generic resources. Most tasks request none.
    fn generic_resource_obstacles(&self, view: &NodeView, inherits: Option<TaskId>) -> Vec<Obstacle> {
        let requests = &self.template.generic;
        if requests.is_empty() {
            return Vec::new();
        }
        generic::allocate(view, requests, inherits)
            .err()
            .unwrap_or_default()
    }

    /// Checks `max_replicas_per_node`, where 0 means no limit. The task `inherits` does not count.
    fn max_replicas_obstacle(&self, view: &NodeView, inherits: Option<TaskId>) -> Option<Obstacle> {
        let limit = self.template.placement.max_replicas_per_node;
        let inherited_replicas = u32::from(inherits.is_some_and(|old| view.has_active_reservation(old)));
        let other_replicas = || u64::from(view.replicas(self.service) - inherited_replicas);
        (limit > 0 && other_replicas() >= limit).then_some(Obstacle::MaxReplicas { limit })
    }

    fn skew_obstacle(&self, view: &NodeView) -> Option<Obstacle> {
        self.skew.as_ref()?.obstacle(&view.node)
    }

    /// Keeps a task from taking the room that its node is making, unless the task has its own place there.
    fn closed_node_obstacle(
        &self,
        view: &NodeView,
        binding: &VolumeBinding,
        inherits: Option<TaskId>,
    ) -> Option<Obstacle> {
        let service = self.closed_nodes.get(&view.id())?;
        let has_place = matches!(binding, VolumeBinding::Pinned(_))
            || inherits.is_some_and(|old| view.is_active(old) == Some(true));
        (!has_place && reserves_capacity(self.template)).then(|| Obstacle::KeptFor(service.clone()))
    }
}

/// Returns the obstacle that prevents any task from being placed on a node.
pub fn availability_obstacle(node: &Node) -> Option<Obstacle> {
    if node.status.description.is_none() {
        return Some(Obstacle::NoAgent);
    }
    if is_drained(node) {
        return Some(Obstacle::Drained);
    }
    if node.status.state != NodeState::Ready || node.full_disk().is_some() {
        return Some(Obstacle::NotReady);
    }
    (node.plan.availability == Availability::Pause).then_some(Obstacle::Paused)
}

/// Like `availability_obstacle`, but returns all obstacles. For example, a drained node may also be down.
fn availability_obstacles(node: &Node) -> Vec<Obstacle> {
    let mut obstacles: Vec<Obstacle> = availability_obstacle(node).into_iter().collect();
    let down = node.status.state != NodeState::Ready;
    match obstacles.first() {
        Some(Obstacle::Drained) if down => obstacles.push(Obstacle::NotReady),
        Some(Obstacle::NotReady) if node.plan.availability == Availability::Pause => {
            obstacles.push(Obstacle::Paused);
        }
        _ => {}
    }
    obstacles
}

fn parse_constraint(text: &str) -> ParsedConstraint {
    parse(text).map(Arc::new)
}

fn shortages(missing: Resources) -> impl Iterator<Item = Obstacle> {
    let cpu = (missing.nano_cpus > 0).then_some(Obstacle::Cpu {
        missing_nano_cpus: missing.nano_cpus,
    });
    let memory = (missing.memory_bytes > 0).then_some(Obstacle::Memory {
        missing_bytes: missing.memory_bytes,
    });
    let pids = (missing.pids > 0).then_some(Obstacle::Pids {
        missing: missing.pids,
    });
    [cpu, memory, pids].into_iter().flatten()
}

fn port_obstacle((port, holder): (u16, TaskId)) -> Obstacle {
    Obstacle::HostPort {
        port,
        holder: Some(holder),
    }
}

fn volume_obstacle(binding: &VolumeBinding, node: NodeId) -> Option<Obstacle> {
    let volumes = match binding {
        VolumeBinding::Free => return None,
        VolumeBinding::Except { nodes, limit } => {
            return nodes
                .contains(&node)
                .then_some(Obstacle::MaxReplicas { limit: *limit });
        }
        VolumeBinding::Moving(volume) => return Some(Obstacle::VolumeMoving(volume.clone())),
        VolumeBinding::Held(volume) => return Some(Obstacle::VolumeBackup(volume.clone())),
        VolumeBinding::Pinned(volumes) => volumes,
    };
    let missing = volumes.iter().find(|location| !location.nodes.contains(&node))?;
    Some(Obstacle::VolumeElsewhere {
        volume: missing.volume.clone(),
        node: missing.holder,
    })
}

/// Returns the volume and log plugins that a template requires, except the built-in `local` and `none`
/// drivers.
fn plugins(template: &TaskTemplate) -> Vec<(&'static str, &str)> {
    let mut required = Vec::new();
    for mount in &template.container.mounts {
        if let MountKind::Volume { driver, .. } = &mount.kind
            && !driver.is_empty()
            && driver != "local"
        {
            required.push(("volume", driver.as_str()));
        }
    }
    if let Some(log) = &template.log_driver
        && !log.name.is_empty()
        && log.name != "none"
    {
        required.push(("log", log.name.as_str()));
    }
    required
}

//! Placement filters. Each filter checks one node and returns the obstacle that prevents a task from running
//! there, if any. Filters never rank nodes.
//!
//! The first obstacle wins. The order is: availability, constraints, platform, plugins, agent level, volumes,
//! resources, generic resources, host ports, replicas per node, and skew.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, OnceLock};

use shoal_proto::constraint::{Constraint, parse, plain_arch};
use shoal_proto::container::MountKind;
use shoal_proto::digest::Digest;
use shoal_proto::id::{NodeId, ServiceId, TaskId};
use shoal_proto::level;
use shoal_proto::node::{Availability, Node, NodeState};
use shoal_proto::reason::Obstacle;
use shoal_proto::resources::Resources;
use shoal_proto::service::{Revision, TaskTemplate};
use shoal_proto::time::Timestamp;

use super::generic;
use super::node_view::{Demand, NodeView};
use super::nodes::Shape;
use super::skew::Skew;
use super::succession::Succession;

/// The placement requirements of one revision's tasks.
#[derive(Debug, Clone)]
pub struct Request<'a> {
    /// The service that owns the tasks.
    pub service: ServiceId,
    /// Digest of the template.
    pub content: Digest,
    /// The tasks' template.
    pub template: &'a TaskTemplate,
    /// The resources and host ports that each task reserves.
    pub demand: Demand,
    constraints: Vec<(Parsed, &'a str)>,
    plugins: Vec<(&'static str, &'a str)>,
    /// Replica counts for `max_skew`. `None` if the template sets no limit, or before `among` is called.
    skew: Option<Skew>,
    /// The agent level that the template requires. Computed only when a node has an older agent.
    level: OnceLock<u32>,
}

/// A parsed constraint, or its parse error.
type Parsed = Result<Arc<Constraint>, String>;

/// The nodes to which a task's named local volumes restrict it.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub enum Binding {
    /// Any node is allowed.
    #[default]
    Free,
    /// Only a node that holds all of these volumes is allowed. There may be no such node.
    To(Vec<Held>),
    /// No node is allowed while the named volume is being moved.
    Moving(String),
}

/// The location of a volume that a task needs.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Held {
    /// The volume's name.
    pub volume: String,
    /// One of `nodes`, for use in messages.
    pub holder: NodeId,
    /// The nodes with a copy of the volume that the task may use.
    pub nodes: BTreeSet<NodeId>,
}

impl<'a> Request<'a> {
    /// Creates the requirements for a template.
    #[must_use]
    pub fn of(service: ServiceId, content: Digest, template: &'a TaskTemplate) -> Self {
        let mut request = Self::unread(service, content, template);
        request.read(parsed);
        request
    }

    /// Creates the requirements for each revision. Revisions often share constraints, so each distinct one is
    /// parsed only once.
    pub(super) fn of_each(revisions: &[&'a Revision]) -> Vec<Self> {
        let unread = |of: &&'a Revision| Self::unread(of.service, of.digest, &of.template);
        let mut requests: Vec<Self> = revisions.iter().map(unread).collect();
        let mut known = BTreeMap::new();
        for request in &mut requests {
            request.read(|text| known.entry(text).or_insert_with(|| parsed(text)).clone());
        }
        requests
    }

    /// Creates the requirements with an empty constraint list, for `read` to fill.
    fn unread(service: ServiceId, content: Digest, template: &'a TaskTemplate) -> Self {
        Self {
            service,
            content,
            template,
            demand: Demand::of(template),
            constraints: Vec::with_capacity(template.placement.constraints.len()),
            plugins: plugins(template),
            skew: None,
            level: OnceLock::new(),
        }
    }

    fn read(&mut self, mut read: impl FnMut(&'a str) -> Parsed) {
        let texts = self.template.placement.constraints.iter();
        self.constraints
            .extend(texts.map(|text| (read(text), text.as_str())));
    }

    /// Creates the requirements for a template with a placeholder service id and digest, for checks that use
    /// neither.
    #[must_use]
    pub fn of_anyone(template: &'a TaskTemplate) -> Self {
        Self::of(ServiceId::new(Timestamp::ZERO, 0), Digest::of(&[]), template)
    }

    /// Counts the service's replicas on `views`, which enables the `max_skew` filter.
    #[must_use]
    pub fn among<'v>(mut self, views: impl Iterator<Item = &'v NodeView>, succession: &Succession) -> Self {
        self.skew = Skew::of(&self, views, succession);
        self
    }

    /// Returns whether the `max_skew` filter is enabled.
    #[must_use]
    pub const fn must_be_even(&self) -> bool {
        self.skew.is_some()
    }

    /// Adds a slot on `node` to the skew counts.
    pub fn count(&mut self, node: &Node) {
        if let Some(skew) = &mut self.skew {
            skew.count(node);
        }
    }

    /// Removes a slot on `node` from the skew counts, before the slot's replacement task is placed.
    pub fn leave(&mut self, node: &Node) {
        if let Some(skew) = &mut self.skew {
            skew.leave(node);
        }
    }

    /// Runs the filters and returns the first obstacle. The reservation of the task `inherits` counts as
    /// free.
    #[must_use]
    pub fn obstacle(&self, view: &NodeView, binding: &Binding, inherits: Option<TaskId>) -> Option<Obstacle> {
        availability(&view.node)
            .or_else(|| self.suitability(&view.node))
            .or_else(|| bound(binding, view.id()))
            .or_else(|| self.resources(view, inherits))
            .or_else(|| self.things(view, inherits).into_iter().next())
            .or_else(|| self.host_ports(view, inherits))
            .or_else(|| self.max_replicas(view, inherits))
            .or_else(|| self.unevenness(view))
    }

    /// Returns all obstacles on a node, in the order of [`Request::obstacle`]. If the node's agent has never
    /// connected, only availability is checked.
    #[must_use]
    pub fn obstacles(&self, view: &NodeView, binding: &Binding, inherits: Option<TaskId>) -> Vec<Obstacle> {
        let node = &view.node;
        let mut found = availabilities(node);
        if node.status.description.is_none() {
            return found;
        }
        found.extend(self.failing(node));
        found.extend(self.platform(node));
        found.extend(self.lacking(node));
        found.extend(self.agent_level(node));
        found.extend(bound(binding, view.id()));
        found.extend(shortages(view.shortfall(&self.demand, inherits)));
        found.extend(self.things(view, inherits));
        found.extend(view.taken_ports(&self.demand, inherits).map(taken));
        found.extend(self.max_replicas(view, inherits));
        found.extend(self.unevenness(view));
        found
    }

    /// Runs the filters that do not depend on the node's tasks: constraints, platform, plugins and agent
    /// level.
    #[must_use]
    pub fn suitability(&self, node: &Node) -> Option<Obstacle> {
        self.constraint(node)
            .or_else(|| self.platform(node))
            .or_else(|| self.plugin(node))
            .or_else(|| self.agent_level(node))
    }

    /// Checks that the node's agent supports the template. An older agent would ignore unknown options and
    /// start the container without them.
    #[must_use]
    pub fn agent_level(&self, node: &Node) -> Option<Obstacle> {
        let supported = level::of_peer(node.status.description.as_ref()?.level);
        if supported >= level::CURRENT {
            return None;
        }
        let level = *self.level.get_or_init(|| required_level(self.template));
        (level > supported).then_some(Obstacle::AgentTooOld { level })
    }

    /// Returns a cache key that encodes the constraints, platforms and plugins.
    pub(super) fn shape(&self) -> Shape {
        let placement = &self.template.placement;
        let constraints = placement.constraints.iter().map(|text| ["constraint", text, ""]);
        let platforms = placement
            .platforms
            .iter()
            .map(|one| ["platform", &one.os, &one.arch]);
        let plugins = self.plugins.iter().map(|(kind, name)| ["plugin", kind, name]);
        let mut shape = Shape::with_capacity(128);
        for word in constraints.chain(platforms).chain(plugins).flatten() {
            shape.extend(word.as_bytes());
            // 0xFF is a safe separator because it never occurs in UTF-8.
            shape.push(u8::MAX);
        }
        shape
    }

    /// Returns whether a constraint can distinguish nodes of the same class, as a hostname constraint does.
    pub(super) fn singles_out(&self) -> bool {
        self.constraints
            .iter()
            .any(|(parsed, _)| parsed.as_ref().is_ok_and(|constraint| constraint.singles_out()))
    }

    /// Returns whether the task may suit nodes in the class of `node`. Ignores constraints that distinguish
    /// nodes within a class.
    #[must_use]
    pub fn suits_the_like_of(&self, node: &Node) -> bool {
        let holds = |parsed: &Parsed| match parsed {
            Ok(constraint) => constraint.singles_out() || constraint.holds(node),
            Err(_) => false,
        };
        let mut constraints = self.constraints.iter();
        constraints.all(|(parsed, _)| holds(parsed))
            && self.platform(node).is_none()
            && self.plugin(node).is_none()
    }

    /// Returns the first constraint that fails. An unparsable constraint always fails, so that it cannot
    /// admit a node by mistake.
    #[must_use]
    pub fn constraint(&self, node: &Node) -> Option<Obstacle> {
        self.failing(node).next()
    }

    fn failing<'s>(&'s self, node: &'s Node) -> impl Iterator<Item = Obstacle> + 's {
        let fails = |parsed: &Parsed| match parsed {
            Ok(constraint) => !constraint.holds(node),
            Err(_) => true,
        };
        let failing = self.constraints.iter().filter(move |(parsed, _)| fails(parsed));
        failing.map(|(parsed, text)| {
            Obstacle::Constraint(match parsed {
                Ok(constraint) => constraint.to_string(),
                Err(error) => format!("{text} ({error})"),
            })
        })
    }

    fn platform(&self, node: &Node) -> Option<Obstacle> {
        let wanted = &self.template.placement.platforms;
        let known = node.status.description.as_ref()?;
        if wanted.is_empty()
            || wanted
                .iter()
                .any(|platform| platform.runs_on(&known.os, &known.arch))
        {
            return None;
        }
        let words: Vec<String> = wanted
            .iter()
            .map(|p| format!("{}/{}", p.os, plain_arch(&p.arch)))
            .collect();
        Some(Obstacle::Platform(words.join(" or ")))
    }

    fn plugin(&self, node: &Node) -> Option<Obstacle> {
        self.lacking(node).next()
    }

    /// Returns the required plugins that the node lacks. Skips a plugin type if the node lists none of that
    /// type, because older agents do not report all types.
    fn lacking<'s>(&'s self, node: &'s Node) -> impl Iterator<Item = Obstacle> + 's {
        let named = node.status.description.iter().flat_map(|known| &known.plugins);
        let lacks = move |(kind, name): &&(&str, &str)| {
            let of_kind = || {
                named
                    .clone()
                    .filter_map(|p| p.strip_prefix(*kind)?.strip_prefix('/'))
            };
            let latest = format!("{name}:latest");
            of_kind().next().is_some() && !of_kind().any(|p| p == *name || p == latest)
        };
        let lacking = self.plugins.iter().filter(lacks);
        lacking.map(|(kind, name)| Obstacle::Plugin(format!("{kind}/{name}")))
    }

    fn resources(&self, view: &NodeView, inherits: Option<TaskId>) -> Option<Obstacle> {
        shortages(view.shortfall(&self.demand, inherits)).next()
    }

    /// Returns the obstacles for unavailable generic resources. Most tasks request none.
    fn things(&self, view: &NodeView, inherits: Option<TaskId>) -> Vec<Obstacle> {
        let wishes = &self.template.generic;
        if wishes.is_empty() {
            return Vec::new();
        }
        generic::give(view, wishes, inherits).err().unwrap_or_default()
    }

    fn host_ports(&self, view: &NodeView, inherits: Option<TaskId>) -> Option<Obstacle> {
        view.taken_ports(&self.demand, inherits).next().map(taken)
    }

    fn max_replicas(&self, view: &NodeView, inherits: Option<TaskId>) -> Option<Obstacle> {
        let limit = self.template.placement.max_replicas_per_node;
        let own = u32::from(inherits.is_some_and(|old| view.holds_wanted(old)));
        let others = || u64::from(view.copies(self.service) - own);
        (limit > 0 && others() >= limit).then_some(Obstacle::MaxReplicas { limit })
    }

    fn unevenness(&self, view: &NodeView) -> Option<Obstacle> {
        self.skew.as_ref()?.obstacle(&view.node)
    }
}

/// Returns the obstacle that prevents any task from being placed on a node.
#[must_use]
pub fn availability(node: &Node) -> Option<Obstacle> {
    if node.status.description.is_none() {
        return Some(Obstacle::NoAgent);
    }
    if node.plan.removing_since.is_some() || node.plan.availability == Availability::Drain {
        return Some(Obstacle::Drained);
    }
    if node.status.state != NodeState::Ready || node.full_disk().is_some() {
        return Some(Obstacle::NotReady);
    }
    (node.plan.availability == Availability::Pause).then_some(Obstacle::Paused)
}

/// Like `availability`, but returns all obstacles. For example, a drained node may also be down.
fn availabilities(node: &Node) -> Vec<Obstacle> {
    let mut found: Vec<Obstacle> = availability(node).into_iter().collect();
    let down = node.status.state != NodeState::Ready;
    match found.first() {
        Some(Obstacle::Drained) if down => found.push(Obstacle::NotReady),
        Some(Obstacle::NotReady) if node.plan.availability == Availability::Pause => {
            found.push(Obstacle::Paused);
        }
        _ => {}
    }
    found
}

/// Returns the agent level that a template requires. Level 1 agents reject placeholders in volume names.
fn required_level(template: &TaskTemplate) -> u32 {
    let mut names = template
        .container
        .mounts
        .iter()
        .filter_map(|mount| mount.volume());
    let by_names = if names.any(|name| name.contains("{{")) {
        2
    } else {
        level::FIRST
    };
    level::required(template).max(by_names)
}

fn parsed(text: &str) -> Parsed {
    parse(text).map(Arc::new).map_err(|error| error.to_string())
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

fn taken((port, holder): (u16, TaskId)) -> Obstacle {
    Obstacle::HostPort {
        port,
        holder: Some(holder),
    }
}

fn bound(binding: &Binding, node: NodeId) -> Option<Obstacle> {
    let volumes = match binding {
        Binding::Free => return None,
        Binding::Moving(volume) => return Some(Obstacle::VolumeMoving(volume.clone())),
        Binding::To(volumes) => volumes,
    };
    let elsewhere = volumes.iter().find(|held| !held.nodes.contains(&node))?;
    Some(Obstacle::VolumeElsewhere {
        volume: elsewhere.volume.clone(),
        node: elsewhere.holder,
    })
}

/// Returns the volume and log plugins that a template requires, except the built-in `local` and `none`
/// drivers.
fn plugins(template: &TaskTemplate) -> Vec<(&'static str, &str)> {
    let mut wanted = Vec::new();
    for mount in &template.container.mounts {
        if let MountKind::Volume { driver, .. } = &mount.kind
            && !driver.is_empty()
            && driver != "local"
        {
            wanted.push(("volume", driver.as_str()));
        }
    }
    if let Some(log) = &template.log_driver
        && !log.name.is_empty()
        && log.name != "none"
    {
        wanted.push(("log", log.name.as_str()));
    }
    wanted
}

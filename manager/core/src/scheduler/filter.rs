//! The filters: each says what keeps a task from a node, in numbers, or nothing. The first that speaks counts.
//! They look at one node at a time and never rank.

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

/// What tasks of one revision ask of a node.
#[derive(Debug, Clone)]
pub struct Request<'a> {
    /// Whose tasks.
    pub service: ServiceId,
    /// Digest of the template.
    pub content: Digest,
    /// What they are made of.
    pub template: &'a TaskTemplate,
    /// What each takes.
    pub demand: Demand,
    constraints: Vec<(Parsed, &'a str)>,
    plugins: Vec<(&'static str, &'a str)>,
    /// Only where the tasks must be spread evenly, and the other nodes are known.
    skew: Option<Skew>,
    /// The level that the template needs. It is computed only when a node has an older agent.
    level: OnceLock<u32>,
}

/// A constraint, or why its text is none.
type Parsed = Result<Arc<Constraint>, String>;

/// Where the data of a task's named local volumes binds it to.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub enum Binding {
    /// Nowhere yet.
    #[default]
    Free,
    /// A node that holds all of these. There may be none.
    To(Vec<Held>),
    /// No node, while the volume with this name is being moved.
    Moving(String),
}

/// A volume with data that a task needs.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Held {
    /// The volume's name.
    pub volume: String,
    /// A node that holds it, to be named.
    pub holder: NodeId,
    /// All nodes that do.
    pub nodes: BTreeSet<NodeId>,
}

impl<'a> Request<'a> {
    /// What a task of this template asks for.
    #[must_use]
    pub fn of(service: ServiceId, content: Digest, template: &'a TaskTemplate) -> Self {
        let mut request = Self::unread(service, content, template);
        request.read(parsed);
        request
    }

    /// What tasks of each of these revisions ask for. Many have the same few constraints, which are read once.
    pub(super) fn of_each(revisions: &[&'a Revision]) -> Vec<Self> {
        let unread = |of: &&'a Revision| Self::unread(of.service, of.digest, &of.template);
        let mut requests: Vec<Self> = revisions.iter().map(unread).collect();
        let mut known = BTreeMap::new();
        for request in &mut requests {
            request.read(|text| known.entry(text).or_insert_with(|| parsed(text)).clone());
        }
        requests
    }

    /// Without its constraints.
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

    /// The same, where nothing is asked of whose tasks they are.
    #[must_use]
    pub fn of_anyone(template: &'a TaskTemplate) -> Self {
        Self::of(ServiceId::new(Timestamp::ZERO, 0), Digest::of(&[]), template)
    }

    /// The same, of tasks that are placed among these nodes: what the others hold counts where tasks must be spread evenly.
    #[must_use]
    pub fn among<'v>(mut self, views: impl Iterator<Item = &'v NodeView>, succession: &Succession) -> Self {
        self.skew = Skew::of(&self, views, succession);
        self
    }

    /// Whether tasks must be spread evenly.
    #[must_use]
    pub const fn must_be_even(&self) -> bool {
        self.skew.is_some()
    }

    /// A slot has its task on this node from now on.
    pub fn count(&mut self, node: &Node) {
        if let Some(skew) = &mut self.skew {
            skew.count(node);
        }
    }

    /// A slot no longer counts on this node: its next task is about to get a place.
    pub fn leave(&mut self, node: &Node) {
        if let Some(skew) = &mut self.skew {
            skew.leave(node);
        }
    }

    /// What keeps a task from the node, or nothing. With `inherits`, the place of that task counts as its own.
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

    /// Everything that keeps a task from the node, in the order in which [`Request::obstacle`] asks: what it finds is the
    /// first of these. Of a node whose agent has never spoken nothing else is known.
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

    /// What of the node itself, whatever runs there, is wrong for the task: constraints, platform, plugins, the agent's level.
    #[must_use]
    pub fn suitability(&self, node: &Node) -> Option<Obstacle> {
        self.constraint(node)
            .or_else(|| self.platform(node))
            .or_else(|| self.plugin(node))
            .or_else(|| self.agent_level(node))
    }

    /// An older agent would ignore the options that it does not know, and start the container without them.
    #[must_use]
    pub fn agent_level(&self, node: &Node) -> Option<Obstacle> {
        let supported = level::of_peer(node.status.description.as_ref()?.level);
        if supported >= level::CURRENT {
            return None;
        }
        let level = *self.level.get_or_init(|| required_level(self.template));
        (level > supported).then_some(Obstacle::AgentTooOld { level })
    }

    /// All that it may ask of a node itself.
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
            // No text has this byte.
            shape.push(u8::MAX);
        }
        shape
    }

    /// Whether a constraint can tell apart nodes that are otherwise alike, as one on the hostname does.
    pub(super) fn singles_out(&self) -> bool {
        self.constraints
            .iter()
            .any(|(parsed, _)| parsed.as_ref().is_ok_and(|constraint| constraint.singles_out()))
    }

    /// Whether the task suits nodes like this one, as far as they are alike: constraints that may tell them apart are
    /// left out.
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

    /// The first constraint that does not hold. One that cannot be read never holds: it must not open a node.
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

    /// A kind of plugin of which the node names none is not judged: older agents do not list all kinds.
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

    /// Countable things that cannot be had. Most tasks ask for none.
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

/// What keeps every task from a node.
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

/// All of what keeps every task from a node: one that is drained may be down, too.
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

/// Agents of level 1 reject a placeholder in a volume's name.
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

/// Drivers the node must have. The Engine's own are there always and are not asked for.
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

//! Formats suggested fixes for the operator.
//!
//! A [`Fix`] is a list of changes, each a [`SuggestedChange`], with one description and the CLI commands that make
//! them. This module only describes changes. The `fix` module chooses those that unblock a pending task.

use std::collections::{BTreeMap, BTreeSet};

use shoal_proto::id::{NodeId, ServiceId, TaskId};
use shoal_proto::object::node::{Availability, NodePlan};
use shoal_proto::object::reason::Obstacle;
use shoal_proto::object::service::{Platform, TaskTemplate};
use shoal_proto::spec::generic::{GenericResources, Quantity};
use shoal_proto::spec::resources::Resources;

use super::resource::{RESOURCE_KINDS, ResourceKind, format_amounts};
use super::{ExplainContext, generic};
use crate::text::{self, shell_quote};

/// A set of changes that resolves a problem.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Fix {
    /// The changes, which must all be made. Empty for a fix that moves, restores or discards volumes: such a
    /// fix has only a description and commands (see the `recovery` module).
    pub changes: Vec<SuggestedChange>,
    /// A description for the operator.
    pub description: String,
    /// The CLI commands for those changes that have one.
    pub commands: Vec<String>,
}

/// One change within a [`Fix`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum SuggestedChange {
    /// Change a node's availability or labels.
    Node(NodeId, NodeEdit),
    /// Change a service's template.
    Service(ServiceId, ServiceEdit),
    /// Recover a node that is down.
    RecoverNode(NodeId),
    /// Free these amounts of CPU, memory or PIDs on a node.
    FreeCapacity(NodeId, Resources),
    /// Free a host port that a task holds on a node.
    FreePort(NodeId, u16, TaskId),
    /// Resolve a node's shortage of a generic resource by stopping the tasks that hold the resource.
    FreeGenericResource(NodeId, Obstacle, Vec<TaskId>),
    /// Install a plugin, given as `kind/name`, on a node.
    InstallPlugin(NodeId, String),
    /// Add a node to the cluster.
    NewNode(SuggestedNode),
}

/// A suggested change to a node's availability and labels.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct NodeEdit {
    /// Whether to set the availability to active.
    pub activate: bool,
    pub labels_add: BTreeMap<String, String>,
    pub labels_rm: BTreeSet<String>,
}

/// A suggested change to a service's template.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct ServiceEdit {
    /// Constraints to remove, spelled as in the spec.
    pub constraints_rm: Vec<String>,
    /// The new reservations, if they change.
    pub reservations: Option<Resources>,
    /// The new `max_replicas_per_node`, if it changes.
    pub max_replicas: Option<u64>,
    /// The new `max_skew`, if it changes.
    pub max_skew: Option<u64>,
    /// An additional platform that the image must support.
    pub platform: Option<Platform>,
    /// The new count to request of each generic resource kind.
    pub generic_resources: BTreeMap<String, u64>,
}

/// The requirements for a new node that would accept the task.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SuggestedNode {
    /// The required labels.
    pub labels: BTreeMap<String, String>,
    /// The required free capacity.
    pub resources: Resources,
    /// The required platform. `None` means any.
    pub platform: Option<Platform>,
    /// The generic resources that the node must advertise.
    pub generic_resources: GenericResources,
}

/// The operator's instructions for one change.
#[derive(Debug)]
struct Instructions {
    /// Imperative clauses, such as `raise max_skew of web to 2`.
    steps: Vec<String>,
    /// The command that performs all steps, if there is one.
    command: Option<String>,
}

impl Instructions {
    /// Starts instructions whose steps are flags of `command`.
    fn for_command(command: &str) -> Self {
        Self {
            steps: Vec::new(),
            command: Some(command.to_owned()),
        }
    }

    /// Adds a step that the command performs with `flag`.
    fn add_step(&mut self, step: String, flag: &str) {
        self.steps.push(step);
        self.push_argument(flag);
    }

    /// Adds a step for which the CLI has no flag. Drops the command, which would no longer perform all steps.
    fn add_manual_step(&mut self, step: String) {
        self.steps.push(step);
        self.command = None;
    }

    /// Appends an argument to the command, unless a manual step has dropped it.
    fn push_argument(&mut self, argument: &str) {
        if let Some(command) = &mut self.command {
            command.push(' ');
            command.push_str(argument);
        }
    }
}

impl Fix {
    /// Creates a fix from one change to a node, which needs no service template.
    pub(super) fn from_node_change(ctx: &ExplainContext<'_>, change: SuggestedChange) -> Self {
        Self::new(ctx, &TaskTemplate::default(), vec![change])
    }

    /// Creates a fix from `changes`. `template` is the service's template before them.
    pub(super) fn new(
        ctx: &ExplainContext<'_>,
        template: &TaskTemplate,
        changes: Vec<SuggestedChange>,
    ) -> Self {
        let (mut steps, mut commands) = (Vec::new(), Vec::new());
        for change in &changes {
            let instructions = change.instructions(ctx, template);
            steps.extend(instructions.steps);
            commands.extend(instructions.command);
        }
        Self {
            changes,
            description: text::list(&steps),
            commands,
        }
    }
}

impl SuggestedChange {
    fn instructions(&self, ctx: &ExplainContext<'_>, template: &TaskTemplate) -> Instructions {
        let name = |node: &NodeId| ctx.node_name(*node);
        let mut command = None;
        let step = match self {
            Self::Node(node, edit) => return edit.instructions(ctx, *node),
            Self::Service(id, edit) => {
                return edit.instructions(text::service_name(ctx.state, *id), template);
            }
            Self::RecoverNode(node) => {
                format!(
                    "bring node {} back (check its host, shoal-agent and Docker Engine)",
                    name(node)
                )
            }
            Self::FreeCapacity(node, amounts) => {
                format!(
                    "free {} on node {}",
                    text::list(&format_amounts(amounts)),
                    name(node)
                )
            }
            Self::FreePort(node, port, holder) => {
                let holder = ctx.task_names(&[*holder]);
                format!("free host port {port} on node {} (used by {holder})", name(node))
            }
            Self::FreeGenericResource(node, shortage, holders) => {
                let (amount, holders) = (format_shortage(shortage), ctx.task_names(holders));
                format!("free {amount} on node {} (held by {holders})", name(node))
            }
            Self::InstallPlugin(node, plugin) => {
                format!("install the plugin {plugin} on node {}", name(node))
            }
            Self::NewNode(suggested) => {
                command = Some("shoal node add USER@HOST".to_owned());
                suggested.describe()
            }
        };
        let steps = vec![step];
        Instructions { steps, command }
    }
}

impl NodeEdit {
    /// Applies the edit to `plan`, which holds the node's availability and labels.
    pub fn apply(&self, plan: &mut NodePlan) {
        if self.activate {
            plan.availability = Availability::Active;
        }
        plan.labels.extend(self.labels_add.clone());
        plan.labels.retain(|name, _| !self.labels_rm.contains(name));
    }

    fn instructions(&self, ctx: &ExplainContext<'_>, id: NodeId) -> Instructions {
        let name = ctx.node_name(id);
        let mut update = Instructions::for_command("shoal node update");
        if let Some(node) = ctx.state.node(id).filter(|_| self.activate) {
            let step = format!(
                "change the availability of node {name} from {} to active",
                node.plan.availability
            );
            update.add_step(step, "--availability active");
        }
        for (key, value) in &self.labels_add {
            let flag = format!("--label-add {}", shell_quote(&format!("{key}={value}")));
            update.add_step(format!("set the label {key}={value} on node {name}"), &flag);
        }
        for key in &self.labels_rm {
            let flag = format!("--label-rm {}", shell_quote(key));
            update.add_step(format!("remove the label {key} from node {name}"), &flag);
        }
        update.push_argument(&text::node_for_command(ctx.state, id));
        update
    }
}

impl ServiceEdit {
    pub fn apply(&self, template: &mut TaskTemplate) {
        let placement = &mut template.placement;
        placement
            .constraints
            .retain(|text| !self.constraints_rm.contains(text));
        placement.platforms.extend(self.platform.clone());
        placement.max_replicas_per_node = self.max_replicas.unwrap_or(placement.max_replicas_per_node);
        placement.max_skew = self.max_skew.unwrap_or(placement.max_skew);
        let current = &mut template.resources.reservations;
        *current = self.reservations.unwrap_or(*current);
        for (kind, count) in &self.generic_resources {
            if let Some(request) = template.generic.get_mut(kind) {
                request.quantity = Quantity::Count(*count);
            }
        }
    }

    fn instructions(&self, name: String, template: &TaskTemplate) -> Instructions {
        let mut update = Instructions::for_command("shoal service update");
        let old = template.resources.reservations;
        let new = self.reservations.unwrap_or(old);
        for kind in RESOURCE_KINDS
            .into_iter()
            .filter(|kind| kind.get(&old) != kind.get(&new))
        {
            let (before, after) = (kind.format(kind.get(&old)), kind.format(kind.get(&new)));
            let flag = match (kind, new.memory_bytes) {
                (ResourceKind::Cpus, _) => Some(format!("--reserve-cpu {after}")),
                (ResourceKind::Memory, bytes) if bytes.is_multiple_of(1 << 20) => {
                    Some(format!("--reserve-memory {}m", bytes >> 20))
                }
                (ResourceKind::Memory, bytes) => Some(format!("--reserve-memory {bytes}")),
                (ResourceKind::Pids, _) => None,
            };
            let step = format!("reserve {after} {kind} for {name} instead of {before}");
            match flag {
                Some(flag) => update.add_step(step, &flag),
                None => update.add_manual_step(step),
            }
        }
        for (kind, request) in &template.generic {
            if let Some(count) = self.generic_resources.get(kind) {
                let step = format!(
                    "request {count} {kind} for {name} instead of {}",
                    request.quantity
                );
                update.add_step(step, &format!("--generic-resource-add {kind}={count}"));
            }
        }
        for text in &self.constraints_rm {
            let flag = format!("--constraint-rm {}", shell_quote(text));
            update.add_step(format!("remove the constraint {text} from {name}"), &flag);
        }
        if let Some(to) = self.max_replicas {
            let flag = format!("--replicas-max-per-node {to}");
            update.add_step(format!("raise max_replicas_per_node of {name} to {to}"), &flag);
        }
        if let Some(to) = self.max_skew {
            let flag = format!("--max-skew {to}");
            update.add_step(format!("raise max_skew of {name} to {to}"), &flag);
        }
        if let Some(Platform { os, arch }) = &self.platform {
            update.add_manual_step(format!("give {name} an image that supports {os}/{arch}"));
        }
        update.push_argument(&name);
        update
    }
}

impl SuggestedNode {
    fn describe(&self) -> String {
        let mut needs = format_amounts(&self.resources);
        for (kind, amount) in &self.generic_resources {
            needs.push(generic::format_amount(kind, amount));
        }
        if let Some(Platform { os, arch }) = &self.platform {
            needs.push(format!("the platform {os}/{arch}"));
        }
        for (key, value) in &self.labels {
            needs.push(format!("the label {key}={value}"));
        }
        match needs.as_slice() {
            [] => "add a node".to_owned(),
            needs => format!("add a node with {}", text::list(needs)),
        }
    }
}

/// Formats the generic resources to free, such as `1 gpu` or `gpu GPU-1`.
fn format_shortage(obstacle: &Obstacle) -> String {
    match obstacle {
        Obstacle::GenericResources { kind, missing } => format!("{missing} {kind}"),
        Obstacle::NamedResource { kind, name, .. } => format!("{kind} {name}"),
        other => other.to_string(),
    }
}

//! The individual changes that can unblock a pending task, with their descriptions and CLI commands. The
//! `fix` module selects among them.

use std::collections::{BTreeMap, BTreeSet};

use shoal_proto::id::{NodeId, ServiceId, TaskId};
use shoal_proto::object::node::Availability;
use shoal_proto::object::reason::Obstacle;
use shoal_proto::object::service::{Platform, TaskTemplate};
use shoal_proto::spec::generic::{GenericResources, Quantity};
use shoal_proto::spec::resources::Resources;

use super::resource::{RESOURCE_KINDS, ResourceKind};
use super::{ExplainContext, generic};
use crate::text;

/// One suggested change.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Remedy {
    /// Change a node's availability or labels.
    Node(NodeEdit),
    /// Change the service's template.
    Service(ServiceEdit),
    /// Recover a node that is down.
    RecoverNode(NodeId),
    /// Free CPU, memory or PIDs on a node.
    FreeCapacity {
        /// The node that lacks capacity.
        node: NodeId,
        /// The amounts to free.
        missing: Resources,
    },
    /// Free host ports that other tasks hold.
    FreePorts {
        /// The node on which the ports are taken.
        node: NodeId,
        /// Each port and the task that holds it.
        taken: Vec<(u16, TaskId)>,
    },
    /// Free generic resources that other tasks hold.
    FreeGenericResources {
        /// The node that has the resources.
        node: NodeId,
        /// Each shortage and the tasks that hold the resource.
        held: Vec<(Obstacle, Vec<TaskId>)>,
    },
    /// Install missing plugins on a node.
    InstallPlugins {
        /// The node that lacks the plugins.
        node: NodeId,
        /// The plugins, as `kind/name`.
        names: Vec<String>,
    },
    /// Add a node to the cluster.
    NewNode(SuggestedNode),
}

/// A suggested change to a node's plan.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct NodeEdit {
    /// The node to change.
    pub node: NodeId,
    /// The new availability, if it changes.
    pub availability: Option<Availability>,
    /// Labels to set.
    pub labels_add: BTreeMap<String, String>,
    /// Labels to remove.
    pub labels_rm: BTreeSet<String>,
}

/// A suggested change to a service's template.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ServiceEdit {
    /// The service to change.
    pub service: ServiceId,
    /// Constraints to remove, spelled as in the spec.
    pub constraints_rm: Vec<String>,
    /// The new reservations, if they change.
    pub reservations: Option<Resources>,
    /// The new `max_replicas_per_node`, if it changes.
    pub max_replicas: Option<u64>,
    /// The new `max_skew`, if it changes.
    pub max_skew: Option<u64>,
    /// Additional platforms that the image must support.
    pub platforms_add: Vec<Platform>,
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

impl NodeEdit {
    /// Creates an edit with no changes.
    #[must_use]
    pub const fn empty(node: NodeId) -> Self {
        Self {
            node,
            availability: None,
            labels_add: BTreeMap::new(),
            labels_rm: BTreeSet::new(),
        }
    }

    pub(super) fn is_empty(&self) -> bool {
        *self == Self::empty(self.node)
    }

    /// Applies the edit to a copy of the node's plan.
    pub fn apply(&self, plan: &mut shoal_proto::object::node::NodePlan) {
        plan.availability = self.availability.unwrap_or(plan.availability);
        plan.labels.extend(self.labels_add.clone());
        plan.labels.retain(|name, _| !self.labels_rm.contains(name));
    }

    fn describe(&self, ctx: &ExplainContext<'_>) -> String {
        let name = ctx.node_name(self.node);
        let add = self
            .labels_add
            .iter()
            .map(|(key, value)| format!("label node {name} {key}={value}"));
        let rm = self
            .labels_rm
            .iter()
            .map(|key| format!("remove the label {key} from node {name}"));
        let activate = self.availability.map(|to| match ctx.state.node(self.node) {
            Some(node) => format!("set node {name} to {to} (currently {})", node.plan.availability),
            None => format!("set node {name} to {to}"),
        });
        activate
            .into_iter()
            .chain(add)
            .chain(rm)
            .collect::<Vec<_>>()
            .join(", ")
    }

    fn command(&self, ctx: &ExplainContext<'_>) -> String {
        let mut line = "shoal node update".to_owned();
        if let Some(to) = self.availability {
            line += &format!(" --availability {to}");
        }
        for (key, value) in &self.labels_add {
            line += &format!(" --label-add {}", text::shell_quote(&format!("{key}={value}")));
        }
        for key in &self.labels_rm {
            line += &format!(" --label-rm {}", text::shell_quote(key));
        }
        format!("{line} {}", text::node_for_command(ctx.state, self.node))
    }
}

impl ServiceEdit {
    /// Creates an edit with no changes.
    #[must_use]
    pub const fn empty(service: ServiceId) -> Self {
        Self {
            service,
            constraints_rm: Vec::new(),
            reservations: None,
            max_replicas: None,
            max_skew: None,
            platforms_add: Vec::new(),
            generic_resources: BTreeMap::new(),
        }
    }

    pub(super) fn is_empty(&self) -> bool {
        *self == Self::empty(self.service)
    }

    /// Applies the edit to a copy of the service's template.
    pub fn apply(&self, template: &mut TaskTemplate) {
        let placement = &mut template.placement;
        placement
            .constraints
            .retain(|text| !self.constraints_rm.contains(text));
        placement.platforms.extend(self.platforms_add.iter().cloned());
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

    /// Returns the kind, old amount and new amount of each reservation that changes.
    fn changed_reservations(&self, before: &Resources) -> Vec<(ResourceKind, u64, u64)> {
        let Some(after) = self.reservations else {
            return Vec::new();
        };
        let both = RESOURCE_KINDS
            .into_iter()
            .map(|resource| (resource, resource.get(before), resource.get(&after)));
        both.filter(|(_, before, after)| before != after).collect()
    }

    fn describe(&self, ctx: &ExplainContext<'_>, template: &TaskTemplate) -> String {
        let mut all: Vec<String> = Vec::new();
        for (resource, before, after) in self.changed_reservations(&template.resources.reservations) {
            let (before, after) = (resource.format(before), resource.format(after));
            all.push(format!("reserve {after} {resource} instead of {before}"));
        }
        for (kind, count) in &self.generic_resources {
            let before = template
                .generic
                .get(kind)
                .map(|request| request.quantity.to_string());
            let before = before.unwrap_or_default();
            all.push(format!("request {count} {kind} instead of {before}"));
        }
        all.extend(
            self.constraints_rm
                .iter()
                .map(|text| format!("remove the constraint {text}")),
        );
        all.extend(
            self.max_replicas
                .map(|to| format!("raise max_replicas_per_node to {to}")),
        );
        all.extend(self.max_skew.map(|to| format!("raise max_skew to {to}")));
        for platform in &self.platforms_add {
            all.push(format!(
                "use an image that is available for {}/{}",
                platform.os, platform.arch
            ));
        }
        let service = ctx.state.service(self.service);
        let name = service.map_or_else(|| self.service.to_string(), |service| service.name.clone());
        format!("service {name}: {}", all.join(", "))
    }

    /// Returns the `shoal service update` command, or `None` if part of the edit has no flag.
    fn command(&self, ctx: &ExplainContext<'_>, template: &TaskTemplate) -> Option<String> {
        let mut line = "shoal service update".to_owned();
        for (resource, _, after) in self.changed_reservations(&template.resources.reservations) {
            line += &match resource {
                ResourceKind::Cpus => format!(" --reserve-cpu {}", resource.format(after)),
                ResourceKind::Memory if after.is_multiple_of(1 << 20) => {
                    format!(" --reserve-memory {}m", after >> 20)
                }
                ResourceKind::Memory => format!(" --reserve-memory {after}"),
                ResourceKind::Pids => return None,
            };
        }
        for (kind, count) in &self.generic_resources {
            line += &format!(" --generic-resource-add {kind}={count}");
        }
        for text in &self.constraints_rm {
            line += &format!(" --constraint-rm {}", text::shell_quote(text));
        }
        if let Some(to) = self.max_replicas {
            line += &format!(" --replicas-max-per-node {to}");
        }
        if let Some(to) = self.max_skew {
            line += &format!(" --max-skew {to}");
        }
        let name = &ctx.state.service(self.service)?.name;
        self.platforms_add.is_empty().then(|| format!("{line} {name}"))
    }
}

impl SuggestedNode {
    fn describe(&self) -> String {
        let mut needs: Vec<String> = Vec::new();
        if let Some(platform) = &self.platform {
            needs.push(format!("platform {}/{}", platform.os, platform.arch));
        }
        for resource in RESOURCE_KINDS
            .into_iter()
            .filter(|resource| resource.get(&self.resources) > 0)
        {
            needs.push(format!(
                "{} {resource}",
                resource.format(resource.get(&self.resources))
            ));
        }
        needs.extend(
            self.generic_resources
                .iter()
                .map(|(kind, amount)| generic::format_amount(kind, amount)),
        );
        needs.extend(
            self.labels
                .iter()
                .map(|(key, value)| format!("label {key}={value}")),
        );
        match needs.as_slice() {
            [] => "add a node".to_owned(),
            needs => format!("add a node with {}", needs.join(", ")),
        }
    }
}

impl Remedy {
    /// Describes the change for the operator.
    #[must_use]
    pub fn describe(&self, ctx: &ExplainContext<'_>, template: &TaskTemplate) -> String {
        match self {
            Self::Node(edit) => edit.describe(ctx),
            Self::Service(edit) => edit.describe(ctx, template),
            Self::RecoverNode(id) => {
                let name = ctx.node_name(*id);
                let state = ctx.state.node(*id).map(|node| node.status.state);
                let state = state.map(|state| format!(" (it is {state})")).unwrap_or_default();
                format!("bring node {name} back{state}: check its host, shoal-agent and Docker Engine")
            }
            Self::FreeCapacity { node, missing } => {
                let short = RESOURCE_KINDS
                    .into_iter()
                    .filter(|resource| resource.get(missing) > 0);
                let short: Vec<String> = short
                    .map(|resource| format!("{} {resource}", resource.format(resource.get(missing))))
                    .collect();
                format!("free {} on node {}", short.join(" and "), ctx.node_name(*node))
            }
            Self::FreePorts { node, taken } => {
                let holder = |id: &TaskId| {
                    ctx.task(*id)
                        .map_or_else(|| id.to_string(), |task| ctx.task_name(task))
                };
                let taken: Vec<String> = taken
                    .iter()
                    .map(|(port, id)| format!("host port {port} (used by {})", holder(id)))
                    .collect();
                format!("free on node {}: {}", ctx.node_name(*node), taken.join(", "))
            }
            Self::FreeGenericResources { node, held } => {
                let held: Vec<String> = held
                    .iter()
                    .map(|(resource, holders)| {
                        format!(
                            "{}, held by {}",
                            format_shortage(resource),
                            generic::task_names(ctx, holders)
                        )
                    })
                    .collect();
                format!("free on node {}: {}", ctx.node_name(*node), held.join("; "))
            }
            Self::InstallPlugins { node, names } => {
                format!(
                    "on the host of node {}, install plugin {}",
                    ctx.node_name(*node),
                    names.join(", ")
                )
            }
            Self::NewNode(suggested) => suggested.describe(),
        }
    }

    /// Returns the CLI command for the change, if there is one.
    #[must_use]
    pub fn command(&self, ctx: &ExplainContext<'_>, template: &TaskTemplate) -> Option<String> {
        match self {
            Self::Node(edit) => Some(edit.command(ctx)),
            Self::Service(edit) => edit.command(ctx, template),
            Self::NewNode(_) => Some("shoal cluster join-token worker".to_owned()),
            Self::RecoverNode(_)
            | Self::FreeCapacity { .. }
            | Self::FreePorts { .. }
            | Self::FreeGenericResources { .. }
            | Self::InstallPlugins { .. } => None,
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

//! Matches the origin's hosts with Shoal's nodes by hostname, and copies their settings.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use shoal_client::api::{ClusterClient, NodeUpdate};
use shoal_proto::id::NodeId;
use shoal_proto::object::node::{
    Availability, Node, NodeDescription, NodePlan, NodeRole, NodeState, NodeStatus,
};
use shoal_proto::object::service::ServiceSpec;
use shoal_proto::spec::constraint;
use shoal_proto::time::Timestamp;

/// The node label with the host's id in the Swarm, which users' files may name in a constraint.
const SWARM_ID_LABEL: &str = "shoal.swarm-node-id";

/// A node of the Swarm, or the host of a Compose project.
#[derive(Debug, Clone, Default)]
pub(crate) struct OriginHost {
    /// Empty for a project's host.
    pub(crate) id: String,
    pub(crate) name: String,
    pub(crate) is_down: bool,
    /// Whether it accepts new tasks.
    pub(crate) is_active: bool,
    pub(crate) labels: BTreeMap<String, String>,
    pub(crate) role: NodeRole,
    pub(crate) address: Option<IpAddr>,
    /// The platform and the Engine's labels.
    pub(crate) description: NodeDescription,
}

impl OriginHost {
    /// Returns the host as a node, against which constraints can be evaluated.
    pub(crate) fn to_node(&self) -> Node {
        Node {
            id: NodeId::new(Timestamp::ZERO, 0),
            meta: Default::default(),
            plan: NodePlan {
                role: self.role,
                desired_role: self.role,
                availability: if self.is_active {
                    Availability::Active
                } else {
                    Availability::Pause
                },
                labels: self.labels.clone(),
                ..NodePlan::default()
            },
            status: NodeStatus {
                state: if self.is_down {
                    NodeState::Down
                } else {
                    NodeState::Ready
                },
                addr: self.address,
                description: Some(NodeDescription {
                    hostname: self.name.clone(),
                    ..self.description.clone()
                }),
                ..NodeStatus::default()
            },
        }
    }
}

/// The changes to Shoal's nodes.
#[derive(Default)]
pub(crate) struct NodeChanges {
    /// All nodes, as they will be afterwards.
    nodes: Vec<Node>,
    updates: Vec<(NodeId, NodeUpdate)>,
    pub(crate) notes: BTreeSet<String>,
    pub(crate) blockers: BTreeSet<String>,
}

impl NodeChanges {
    pub(crate) fn plan(hosts: &[OriginHost], mut nodes: Vec<Node>) -> Self {
        let mut changes = Self::default();
        for host in hosts {
            let name = &host.name;
            let has_twin = hosts
                .iter()
                .any(|other| other.name == *name && other.id != host.id && !other.is_down);
            let mut matches: Vec<_> = nodes.iter_mut().filter(|node| node.name() == *name).collect();
            let problem = match &mut matches[..] {
                // The entry that a host leaves behind when it joins the Swarm again.
                _ if has_twin && host.is_down => None,
                [node] if !has_twin => {
                    changes.copy_settings(host, node);
                    let state = node.status.state;
                    (state != NodeState::Ready)
                        .then(|| format!("the Shoal agent of {name} is {state}: see `shoal why {name}`"))
                }
                [] => Some(format!(
                    "host {name} has no Shoal agent: add it with `shoal node add USER@HOST`, or check the context"
                )),
                _ => Some(format!(
                    "several nodes are named {name}: remove the old one, or give each host its own name"
                )),
            };
            if host.is_down && !has_twin {
                changes
                    .notes
                    .insert(format!("node {name} is down, and is left out"));
            } else if host.is_active {
                changes.blockers.extend(problem);
            }
        }
        changes.nodes = nodes;
        changes
    }

    /// Lets the origin's hosts stand in for nodes that Shoal does not have yet.
    pub(crate) fn assume(&mut self, hosts: &[OriginHost]) {
        self.nodes = hosts.iter().map(OriginHost::to_node).collect();
    }

    fn copy_settings(&mut self, host: &OriginHost, node: &mut Node) {
        let (plan, name, mut update) = (&mut node.plan, &host.name, NodeUpdate::default());
        if !host.id.is_empty() && plan.labels.get(SWARM_ID_LABEL) != Some(&host.id) {
            update
                .labels_add
                .insert(SWARM_ID_LABEL.to_owned(), host.id.clone());
            // Only the first move does this. A pause, unlike a drain, leaves Shoal's own tasks alone.
            if !host.is_active && plan.availability == Availability::Active {
                self.notes.insert(format!(
                    "node {name} accepts no tasks in Swarm, so the move pauses it in Shoal"
                ));
                plan.availability = Availability::Pause;
                update.availability = plan.availability.to_string();
            }
        }
        for (key, value) in &host.labels {
            match plan.labels.get(key) {
                None => drop(update.labels_add.insert(key.clone(), value.clone())),
                Some(own) if own != value => drop(
                    self.notes
                        .insert(format!("node {name} keeps {key}={own}, where Swarm has {value}")),
                ),
                Some(_) => {}
            }
        }
        plan.labels.extend(update.labels_add.clone());
        if update != NodeUpdate::default() {
            self.updates.push((node.id, update));
        }
    }

    pub(crate) async fn apply(&self, cluster: &mut ClusterClient) -> anyhow::Result<()> {
        for (node, update) in &self.updates {
            let done = cluster.update_node(&node.to_string(), update.clone()).await?;
            done.warnings.iter().for_each(|warning| super::warn(warning));
        }
        Ok(())
    }

    /// Returns the nodes that meet a service's constraints and platforms, whatever their state.
    pub(crate) fn suitable(&self, service: &ServiceSpec) -> impl Iterator<Item = &Node> + use<'_> {
        let placement = service.template.placement.clone();
        let constraints = constraint::parse_all(&placement.constraints).unwrap_or_default();
        self.nodes.iter().filter(move |node| {
            let runs_there = |host: &NodeDescription| {
                placement.platforms.is_empty()
                    || placement
                        .platforms
                        .iter()
                        .any(|platform| platform.runs_on(&host.os, &host.arch))
            };
            node.status.description.as_ref().is_some_and(runs_there)
                && constraints.iter().all(|constraint| constraint.matches(node))
        })
    }

    /// Returns the suitable nodes that accept tasks.
    pub(crate) fn eligible(&self, service: &ServiceSpec) -> impl Iterator<Item = &Node> + use<'_> {
        self.suitable(service).filter(|node| {
            node.status.state == NodeState::Ready && node.plan.availability == Availability::Active
        })
    }
}

/// Returns the constraint that admits only these hosts.
pub(crate) fn only_on<'h>(hosts: impl IntoIterator<Item = &'h String>) -> String {
    let hosts: BTreeSet<_> = hosts.into_iter().collect();
    hosts
        .iter()
        .map(|host| format!("node.hostname=={host}"))
        .collect::<Vec<_>>()
        .join(" || ")
}

/// Rewrites a comparison of `node.id` into one of `node.hostname`, if `hostname_of` knows the id.
pub(crate) fn with_hostname(
    constraint: &str,
    hostname_of: impl Fn(&str) -> Option<String>,
) -> Option<String> {
    let (operator, id) = node_id_comparison(constraint)?;
    Some(format!("node.hostname{operator}{}", hostname_of(id)?))
}

fn node_id_comparison(constraint: &str) -> Option<(&'static str, &str)> {
    ["==", "!="].into_iter().find_map(|operator| {
        let (key, id) = constraint.split_once(operator)?;
        key.trim()
            .eq_ignore_ascii_case("node.id")
            .then_some((operator, id.trim()))
    })
}

/// Rewrites the constraints of a file that name Swarm's node ids, exactly as the move did.
pub async fn replace_swarm_node_ids(
    cluster: &mut ClusterClient,
    services: &mut [ServiceSpec],
) -> anyhow::Result<()> {
    let constraints = services
        .iter_mut()
        .flat_map(|service| &mut service.template.placement.constraints);
    let is_foreign = |constraint: &&mut String| {
        node_id_comparison(constraint).is_some_and(|(_, id)| id.parse::<NodeId>().is_err())
    };
    let foreign: Vec<_> = constraints.filter(is_foreign).collect();
    if foreign.is_empty() {
        return Ok(());
    }
    let rows = cluster.nodes(Vec::new()).await?;
    let hostname_of = |id: &str| {
        let row = rows.iter().find(|row| {
            row.node
                .plan
                .labels
                .get(SWARM_ID_LABEL)
                .is_some_and(|label| label == id)
        });
        Some(row?.node.name().into_owned())
    };
    for constraint in foreign {
        if let Some(replaced) = with_hostname(constraint, hostname_of) {
            *constraint = replaced;
        }
    }
    Ok(())
}

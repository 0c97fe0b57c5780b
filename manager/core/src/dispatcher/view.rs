//! Computes a node's network view from the state.
//!
//! The view contains the networks that the node's tasks are attached to, the services and endpoints on those
//! networks, and every service with published ports or routes. The agent derives its forwarding from the view.
//!
//! This file builds a whole view. The `incremental` module patches a view from state events instead, and uses the
//! predicates here to tell which events matter. Both must give the same result.
//!
//! A published port of 0 has not been allocated yet, and is left out. A node's *block* is the part of a network's
//! subnet that holds its gateway and its standalone containers.
//!
//! An *endpoint* is a task's addresses, ports and readiness. During a canary or blue-green *release*, a service has
//! a second replica set next to the live one. Until it is promoted, that new set is the *preview*.

use std::cell::OnceCell;
use std::collections::{BTreeMap, BTreeSet};
use std::net::Ipv4Addr;
use std::sync::Arc;

use shoal_proto::id::{NetworkId, NodeId, ServiceId, TaskId};
use shoal_proto::level;
use shoal_proto::net::ipv6_prefix::Ipv6Prefix;
use shoal_proto::net::subnet::Subnet;
use shoal_proto::net::view::{
    self, Endpoint, EndpointState, ExternalAccess, Isolation, Overlay, Preview, TrafficEncryption, View,
};
use shoal_proto::object::network::{Network, default_route_network, ingress_network};
use shoal_proto::object::release::{Strategy, TaskRole};
use shoal_proto::object::service::{EndpointMode, NetworkTarget, Service, SlotKey, TaskTemplate};
use shoal_proto::object::task::Task;
use shoal_proto::spec::placeholder::{Segment, parse_segments};

use crate::allocator::address::attached_networks;
use crate::ports;
use crate::state::predicates::{accepts_connections, is_lost, is_unfinished};
use crate::state::{AgentInput, Object, ObjectKey, State, StateEvent};

/// The length of a container's default hostname.
const SHORT_ID_CHARS: usize = 12;

/// Computes the complete network view of `node`.
pub fn view_for(state: &State, node: NodeId) -> View {
    let builder = ViewBuilder::new(state, node);
    let mut view = View::new(node, overlay(state));
    view.peers = state.peers().clone();
    for id in builder.services() {
        let Some(service) = state.service(id) else {
            continue;
        };
        let view_service = builder.service(service);
        for task in builder.candidate_tasks(id, view_service.is_exposed()) {
            let endpoint = builder.endpoint(task, &view_service);
            view.endpoints
                .extend(endpoint.map(|endpoint| (task.id, endpoint)));
        }
        view.services.insert(id, view_service);
    }
    view.networks = builder.networks(&view);
    view
}

/// Returns the network over which the routing mesh forwards published ports to the tasks of `template`.
pub fn mesh_network(state: &State, template: &TaskTemplate) -> Option<NetworkId> {
    let networks = attached_networks(template).filter_map(|id| state.network(id));
    default_route_network(networks.map(AsRef::as_ref)).map(|network| network.id)
}

/// Returns whether a node with this view may send new connections to `task`.
pub fn routes_to(view: &View, task: TaskId) -> bool {
    view.endpoints.get(&task).is_some_and(is_routable)
}

/// Returns whether any node may send new connections to `task`. Checking the task's own node is enough,
/// because its view has all of the task's addresses.
pub fn receives_traffic(state: &State, task: &Task) -> bool {
    let (Some(node), Some(service)) = (task.plan.node, state.service(task.plan.service)) else {
        return false;
    };
    let builder = ViewBuilder::new(state, node);
    let endpoint = builder.endpoint(task, &builder.service(service));
    endpoint.is_some_and(|endpoint| is_routable(&endpoint))
}

/// Returns whether the endpoint is ready and has a usable address. An address on the ingress network counts
/// only if the routing mesh uses it.
fn is_routable(endpoint: &Endpoint) -> bool {
    let is_usable = |network: &NetworkId| *network != ingress_network() || endpoint.mesh == Some(*network);
    endpoint.state == EndpointState::Ready && endpoint.addresses.keys().any(is_usable)
}

fn overlay(state: &State) -> Overlay {
    let spec = state.cluster_spec();
    Overlay {
        prefix: state.prefix(),
        encryption: state.cluster().and_then(|cluster| cluster.encryption),
        pending_encryption: state.cluster().and_then(|cluster| cluster.pending_encryption()),
        obeys_firewall: state.level() >= level::FIFTH,
        firewall_bypass: spec.firewall_bypass.clone(),
        ..Overlay::new(spec.overlay_subnet)
    }
}

/// Returns the routing of the service's release, until it is promoted.
fn preview_of(service: &Service) -> Option<Preview> {
    service.unpromoted_release().map(|release| Preview {
        weight: release.weight,
        stack: service
            .stack
            .filter(|_| release.policy.strategy == Strategy::BlueGreen),
    })
}

/// Returns the replica set that stands by in a promoted blue-green release of a stack's service.
fn standby_set(service: &Service) -> Option<u64> {
    let release = service.release.as_deref().filter(|_| service.stack.is_some())?;
    (release.is_promoted() && release.policy.strategy == Strategy::BlueGreen).then_some(release.other_set)
}

/// Returns the replica sets that are live, in preview and on standby. Together they decide which tasks receive
/// connections.
fn routed_sets(service: &Service) -> (u64, Option<u64>, Option<u64>) {
    let preview = service.unpromoted_release().map(|release| release.other_set);
    (service.live_set, preview, standby_set(service))
}

/// Returns the routing mesh network of each endpoint that has one, with duplicates.
fn mesh_networks(view: &View) -> impl Iterator<Item = NetworkId> + '_ {
    let endpoints = view.endpoints.values();
    endpoints.filter_map(|endpoint| endpoint.mesh)
}

/// Returns the networks that the node's non-terminal tasks or its standalone containers are attached to.
fn networks_on_node(state: &State, node: NodeId) -> BTreeSet<NetworkId> {
    let active = state.tasks_on_node(node).filter(|task| is_unfinished(task));
    let attached = active.flat_map(|task| task.plan.addresses.iter().map(|(network, _)| *network));
    attached.chain(standalone_networks(state, node)).collect()
}

fn standalone_networks(state: &State, node: NodeId) -> impl Iterator<Item = NetworkId> + '_ {
    let listed = state
        .node(node)
        .into_iter()
        .flat_map(|node| &node.plan.standalone_networks);
    listed.copied().filter(|id| state.network(*id).is_some())
}

/// Returns whether `event` attaches a node to a network for standalone containers, or changes the form of view that
/// its agent supports.
fn reshapes_view(event: &StateEvent) -> bool {
    matches!(
        (event.before(), event.after()),
        (Some(Object::Node(before)), Some(Object::Node(after)))
            if before.plan.standalone_networks != after.plan.standalone_networks
    )
}

/// Computes the parts of one node's view.
struct ViewBuilder<'a> {
    state: &'a State,
    node: NodeId,
    /// See [`Self::attached`].
    attached: OnceCell<BTreeSet<NetworkId>>,
}

impl<'a> ViewBuilder<'a> {
    fn new(state: &'a State, node: NodeId) -> Self {
        let attached = OnceCell::new();
        Self {
            state,
            node,
            attached,
        }
    }

    /// Returns the networks that the node's own tasks are attached to. Computed lazily, because most queries
    /// about other nodes' tasks do not need it.
    fn attached(&self) -> &BTreeSet<NetworkId> {
        self.attached
            .get_or_init(|| networks_on_node(self.state, self.node))
    }

    /// Returns the services in the view: those with a task or a DNS name on one of the node's networks, those
    /// with an endpoint on the node, and those that are exposed. Sharing only the ingress network does not
    /// count, because no other service is reachable over it.
    fn services(&self) -> BTreeSet<ServiceId> {
        let state = self.state;
        let mut services: BTreeSet<ServiceId> = state.services_with_ports().collect();
        services.extend(state.routed_services().map(|service| service.id));
        let local_tasks = state
            .tasks_on_node(self.node)
            .filter(|task| is_unfinished(task) && !task.plan.addresses.is_empty());
        services.extend(local_tasks.map(|task| task.plan.service));
        for network in self
            .attached()
            .iter()
            .filter(|network| self.resolves_names_on(**network))
        {
            let tasks = state
                .tasks_on_network(*network)
                .filter(|task| is_unfinished(task));
            services.extend(tasks.map(|task| task.plan.service));
            let revisions = state.revisions_using(&ObjectKey::Network(*network));
            services.extend(
                revisions
                    .filter(|revision| {
                        let service = state.service(revision.service);
                        service.is_some_and(|service| service.revision == revision.id)
                    })
                    .map(|revision| revision.service),
            );
        }
        services
    }

    /// Returns whether `service` is one of [`Self::services`].
    fn includes_service(&self, service: &Service) -> bool {
        let mut ports = service.settings.ingress_ports.iter();
        let publishes = service.removed_at.is_none()
            && (!service.settings.routes.is_empty() || ports.any(|port| port.published_port != 0));
        let is_visible = |task: &Task| {
            let mut networks = task.plan.addresses.iter();
            let is_local = task.plan.node == Some(self.node);
            is_unfinished(task) && networks.any(|(network, _)| is_local || self.resolves_names_on(*network))
        };
        publishes
            || self.shares_network(service)
            || self
                .candidate_tasks(service.id, false)
                .any(|task| is_visible(task))
    }

    /// Returns the tasks of a service that can be in the view. Without a published port or a shared network
    /// these are only the node's own tasks, which saves every node a scan of a large service.
    fn candidate_tasks(
        &self,
        service: ServiceId,
        publishes: bool,
    ) -> Box<dyn Iterator<Item = &'a Arc<Task>> + 'a> {
        if publishes
            || self
                .attached()
                .iter()
                .any(|network| self.resolves_names_on(*network))
        {
            return Box::new(self.state.tasks_of_service(service));
        }
        Box::new(
            self.state
                .tasks_on_node(self.node)
                .filter(move |task| task.plan.service == service),
        )
    }

    /// Returns whether the node resolves names on `network`: its tasks are attached to it, and it is not the
    /// ingress network.
    fn resolves_names_on(&self, network: NetworkId) -> bool {
        network != ingress_network() && self.attached().contains(&network)
    }

    /// Builds the view of a service: its published ports, and its virtual IPs and aliases on the networks
    /// where this node resolves names.
    fn service(&self, service: &Service) -> view::ViewService {
        let template = self
            .state
            .revision(service.revision)
            .map(|revision| &revision.template);
        let is_live = service.removed_at.is_none();
        let ports = service
            .settings
            .ingress_ports
            .iter()
            .filter(|port| is_live && port.published_port != 0);
        let ports: Vec<_> = ports.cloned().collect();
        let mode = service.settings.endpoint;
        let addresses = service
            .addresses
            .iter()
            .filter(|(network, _)| mode == EndpointMode::Vip && self.resolves_names_on(*network));
        let entry = view::ViewService {
            name: service.name.clone(),
            mode,
            addresses: addresses.copied().collect(),
            aliases: template
                .map(|template| self.aliases(template))
                .unwrap_or_default(),
            ports,
            preview: preview_of(service),
            stack: service.stack,
            routes: service
                .settings
                .routes
                .iter()
                .filter(|_| is_live)
                .cloned()
                .collect(),
            earlier_ports: Vec::new(),
        };
        self.with_service_targets(service, entry)
    }

    /// Returns the template's DNS aliases on each network where this node resolves names.
    fn aliases(&self, template: &TaskTemplate) -> BTreeMap<NetworkId, Vec<String>> {
        let attachments = template.networks.iter();
        attachments
            .filter_map(|attachment| match attachment.network {
                NetworkTarget::Cluster(id) if self.resolves_names_on(id) => {
                    Some((id, attachment.aliases.clone()))
                }
                _ => None,
            })
            .collect()
    }

    /// Builds the endpoint of a task. Returns `None` if the task is terminal or has no address that this node
    /// can reach.
    fn endpoint(&self, task: &Task, service: &view::ViewService) -> Option<Endpoint> {
        let node = task.plan.node.filter(|_| is_unfinished(task))?;
        let is_local = node == self.node;
        let template = self.state.template_of(task);
        // This node sees all addresses of its own tasks. Of other tasks, it sees those on shared networks and
        // the one that serves the published ports.
        let publishes = service.is_exposed();
        let mesh = template
            .filter(|_| publishes)
            .and_then(|template| mesh_network(self.state, template));
        let is_visible =
            |network: &NetworkId| is_local || self.resolves_names_on(*network) || mesh == Some(*network);
        let addresses = task.plan.addresses.iter().filter(|(network, address)| {
            is_visible(network) && !self.is_left_behind(task, *network, *address)
        });
        let addresses: BTreeMap<NetworkId, Ipv4Addr> = addresses.copied().collect();
        if addresses.is_empty() {
            return None;
        }
        // A task gets new connections only if its node is up and its replica set receives traffic.
        let node_is_up = self.state.node(node).is_some_and(|node| !is_lost(node));
        let stored = self.state.service(task.plan.service)?;
        let role = stored.role_of(&task.plan);
        let readiness = |is_routed: bool| {
            if node_is_up && is_routed && accepts_connections(task) {
                EndpointState::Ready
            } else {
                EndpointState::NotReady
            }
        };
        let stands_by = role == TaskRole::Standby && standby_set(stored).is_some();
        let endpoint = Endpoint {
            service: task.plan.service,
            is_preview: matches!(role, TaskRole::Preview | TaskRole::Check),
            slot: match task.plan.slot {
                SlotKey::Number(number) => Some(number),
                SlotKey::Node(_) => None,
            },
            node,
            aliases: template
                .map(|template| self.aliases(template))
                .unwrap_or_default(),
            names: self.dns_names(
                task,
                service,
                template.and_then(|template| template.container.hostname.as_deref()),
            ),
            mesh: mesh.filter(|network| addresses.contains_key(network)),
            addresses,
            state: readiness(matches!(role, TaskRole::Live | TaskRole::Preview)),
            is_lost: !is_local && !node_is_up && !task.plan.desired.wants_to_run(),
            standby: stands_by.then(|| readiness(true)),
            earlier_ports: None,
        };
        Some(self.with_task_targets(stored, service, task, endpoint))
    }

    /// Returns whether a remote task's address is in a subnet from which the ingress network has moved. A move does
    /// not wait for the tasks of lost nodes, and a route to such an address could capture a host's traffic.
    fn is_left_behind(&self, task: &Task, network: NetworkId, address: Ipv4Addr) -> bool {
        let subnet = || self.state.network(network)?.subnet;
        network == ingress_network()
            && task.plan.node != Some(self.node)
            && !task.plan.desired.wants_to_run()
            && subnet().is_some_and(|subnet| !subnet.contains(address))
    }

    /// Returns the task's hostname and, while it receives connections, its short container id. Omits a
    /// hostname with a placeholder that may have changed its value since the container was created.
    fn dns_names(&self, task: &Task, service: &view::ViewService, hostname: Option<&str>) -> Vec<String> {
        let render = |segment| match segment {
            Segment::Text(text) => Some(text.to_owned()),
            Segment::Value(".Service.ID") => Some(task.plan.service.to_string()),
            Segment::Value(".Service.Name") => Some(service.name.clone()),
            Segment::Value(".Node.ID") => task.plan.node.map(|node| node.to_string()),
            Segment::Value(".Node.Hostname") => Some(self.state.node(task.plan.node?)?.name().into_owned()),
            Segment::Value(".Task.ID") => Some(task.id.to_string()),
            Segment::Value(".Task.Name") => Some(format!("{}.{}.{}", service.name, task.plan.slot, task.id)),
            Segment::Value(".Task.Slot") => Some(task.plan.slot.to_string()),
            Segment::Value(_) | Segment::Label(_) => None,
        };
        let hostname = hostname.and_then(|text| {
            parse_segments(text)
                .ok()?
                .into_iter()
                .map(render)
                .collect::<Option<String>>()
        });
        let container = task
            .status
            .container
            .as_ref()
            .filter(|_| accepts_connections(task));
        let short_id = container.map(|id| id.to_string().chars().take(SHORT_ID_CHARS).collect());
        hostname.into_iter().chain(short_id).collect()
    }

    /// Returns whether `network` is one of [`Self::networks`].
    fn includes_network(&self, view: &View, network: NetworkId) -> bool {
        self.attached().contains(&network) || mesh_networks(view).any(|mesh| mesh == network)
    }

    /// Builds the networks of the view: the node's own, and the routing mesh networks of the endpoints.
    fn networks(&self, view: &View) -> BTreeMap<NetworkId, view::ViewNetwork> {
        let ids: BTreeSet<NetworkId> = self
            .attached()
            .iter()
            .copied()
            .chain(mesh_networks(view))
            .collect();
        let networks = ids.into_iter().filter_map(|id| self.state.network(id));
        networks
            .filter_map(|network| Some((network.id, self.network(network, view.overlay.prefix)?)))
            .collect()
    }

    /// Builds the view of a network. `prefix` is the cluster's IPv6 prefix.
    fn network(&self, network: &Network, prefix: Option<Ipv6Prefix>) -> Option<view::ViewNetwork> {
        let blocks = network
            .blocks
            .iter()
            .filter(|(node, _)| **node == self.node || network.spec.attachable);
        Some(view::ViewNetwork {
            name: network.spec.name.clone(),
            subnet: network.subnet?,
            blocks: blocks.map(|(node, block)| (*node, block.subnet)).collect(),
            external_access: if network.spec.internal {
                ExternalAccess::Blocked
            } else {
                ExternalAccess::Allowed
            },
            isolation: if network.id == ingress_network() {
                Isolation::Isolated
            } else {
                Isolation::Connected
            },
            attachable: network.spec.attachable,
            encryption: if network.spec.is_encrypted() {
                TrafficEncryption::Encrypted
            } else {
                TrafficEncryption::Plaintext
            },
            prefix: prefix.filter(|_| network.spec.ipv6),
        })
    }

    /// Returns whether `event` changes an object that is in the view or belongs in it.
    fn is_affected_by(&self, view: &View, event: &StateEvent) -> bool {
        let mut before_and_after = [event.before(), event.after()].into_iter().flatten();
        before_and_after.any(|object| self.is_relevant(view, object))
    }

    /// Returns whether `object` is in the view or belongs in it.
    fn is_relevant(&self, view: &View, object: &Object) -> bool {
        match object.agent_input() {
            Some(AgentInput::Task(task)) => {
                let mut networks = task.plan.addresses.iter();
                view.services.contains_key(&task.plan.service)
                    || networks.any(|(network, _)| {
                        task.plan.node == Some(self.node) || self.resolves_names_on(*network)
                    })
            }
            Some(AgentInput::Service(service)) => {
                view.services.contains_key(&service.id)
                    || service.settings.is_exposed()
                    || self.shares_network(service)
            }
            Some(AgentInput::Network(network)) => view.networks.contains_key(&network.id),
            Some(AgentInput::Node(_)) => true,
            Some(AgentInput::Cluster | AgentInput::Registry | AgentInput::Volume(_)) | None => false,
        }
    }

    /// Returns whether the service's current revision uses a network on which this node resolves names.
    fn shares_network(&self, service: &Service) -> bool {
        let revision = self.state.revision(service.revision);
        revision.is_some_and(|revision| {
            let mut networks = attached_networks(&revision.template);
            networks.any(|network| self.resolves_names_on(network))
        })
    }
}

/// Returns whether an event can change any node's view. Most events cannot. A change of the cluster's settings
/// recomputes every view and never reaches this check, and `update` compares the peers without events.
pub(super) fn may_change_views(event: &StateEvent) -> bool {
    match (event.before(), event.after()) {
        (Some(Object::Task(before)), Some(Object::Task(after))) => {
            let view_fields = |task: &Task| {
                let wants_to_run = task.plan.desired.wants_to_run();
                is_unfinished(task).then(|| (task.plan.node, accepts_connections(task), wants_to_run))
            };
            view_fields(before) != view_fields(after) || before.plan.addresses != after.plan.addresses
        }
        (Some(Object::Service(before)), Some(Object::Service(after))) => {
            let view_fields = |service: &Service| {
                let removed = service.removed_at.is_some();
                let routing = (routed_sets(service), preview_of(service), service.stack);
                (service.revision, removed, service.settings.endpoint, routing)
            };
            view_fields(before) != view_fields(after)
                || before.settings.ingress_ports != after.settings.ingress_ports
                || before.settings.routes != after.settings.routes
                || before.addresses != after.addresses
                || ports::is_changed(before, after)
        }
        (Some(Object::Node(before)), Some(Object::Node(after))) => {
            is_lost(before) != is_lost(after) || reshapes_view(event)
        }
        (Some(Object::Network(before)), Some(Object::Network(after))) => {
            // Quarantined addresses and the idle times of blocks are not part of a view.
            before.spec != after.spec
                || before.subnet != after.subnet
                || node_blocks(before).ne(node_blocks(after))
        }
        _ => match event.object().agent_input() {
            Some(AgentInput::Task(task)) => is_placed_and_active(task),
            Some(AgentInput::Service(_) | AgentInput::Node(_) | AgentInput::Network(_)) => true,
            Some(AgentInput::Cluster | AgentInput::Registry | AgentInput::Volume(_)) | None => false,
        },
    }
}

/// Returns whether `task` is assigned and not terminal, and so can be an endpoint.
fn is_placed_and_active(task: &Task) -> bool {
    is_unfinished(task) && task.plan.node.is_some()
}

/// Returns each node's address block on `network`.
fn node_blocks(network: &Network) -> impl Iterator<Item = (NodeId, Subnet)> + '_ {
    network.blocks.iter().map(|(node, block)| (*node, block.subnet))
}

mod incremental;
mod targets;
pub use incremental::update;

#[cfg(test)]
mod tests;

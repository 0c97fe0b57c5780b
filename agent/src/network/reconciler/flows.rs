//! Derives conntrack filters from views: the connections that reach a task, and those to delete after a view
//! change.
//!
//! The agent deletes the UDP conntrack entries of a draining task, so that those flows move to another task. For a
//! removed task it deletes all entries except those in `TIME_WAIT`, which a new connection may be reusing. Each search
//! walks the whole conntrack table, so the agent skips tasks that no virtual IP or published port leads to.
//!
//! A `ct timeout` object expires closed TCP connections to tasks after 1 second instead of 2 minutes. When a container
//! stops, the Engine lists its conntrack entries and deletes them later, by port. A client that had reused such a port
//! in between would lose its new connection.

use std::borrow::Cow;
use std::collections::BTreeSet;
use std::net::IpAddr;

use shoal_proto::id::TaskId;
use shoal_proto::object::service::{HostPort, Protocol};

use crate::network::kernel::{DnatFlows, ProxyFlows, StaleFlows};
use crate::network::model::addressing::FamilyAddressing;
use crate::network::model::routed;
use crate::network::model::view::{self, Endpoint, EndpointState, SparedTasks, View};

/// Returns the filter for a task's published-port connections, or `None` if the task is not in the view or no
/// port or virtual IP leads to it.
pub(super) fn dnat_flows(view: &View, task: TaskId, host_ports: &[HostPort]) -> Option<DnatFlows> {
    let endpoint = view.endpoints.get(&task)?;
    if host_ports.is_empty() && !is_balanced(view, endpoint) {
        return None;
    }
    let blocks = |addressing: FamilyAddressing| {
        let networks = view.networks.values();
        networks.map(move |network| addressing.block(network.subnet))
    };
    Some(DnatFlows {
        tasks: families(view)
            .flat_map(|addressing| addresses_in(endpoint, addressing))
            .collect(),
        subnets: families(view).flat_map(blocks).collect(),
        proxies: None,
    })
}

/// Returns the filter for the proxies' connections to a local task, or `None` if no route leads to it. The local proxy
/// connects from the network's gateway, and the others from their nodes' tunnel addresses.
pub(super) fn proxy_flows(view: &View, task: TaskId) -> Option<DnatFlows> {
    let endpoint = view.endpoints.get(&task)?;
    let ports = Some(routed::ports(view.services.get(&endpoint.service)?, endpoint))
        .filter(|ports| !ports.is_empty())?;
    let gateway = view
        .networks
        .get(&endpoint.mesh?)?
        .blocks
        .get(&view.node)?
        .first();
    let sources = vec![
        FamilyAddressing::V4.host_prefix(gateway),
        FamilyAddressing::V4.block(view.overlay.subnet),
    ];
    Some(DnatFlows {
        tasks: [routed::address(endpoint)?.into()].into(),
        subnets: BTreeSet::new(),
        proxies: Some(ProxyFlows { sources, ports }),
    })
}

/// Returns whether the leader's view sends the new requests of a task's service to other tasks.
pub(super) fn is_relieved(view: &View, task: TaskId) -> bool {
    let Some(stopping) = view.endpoints.get(&task) else {
        return false;
    };
    let mut siblings = view
        .endpoints
        .values()
        .filter(|other| other.service == stopping.service);
    stopping.state == EndpointState::NotReady
        && siblings.any(|other| other.state == EndpointState::Ready && !other.is_preview)
}

/// Returns the local tasks that receive new connections.
pub(super) fn routable_tasks(view: &View) -> BTreeSet<TaskId> {
    let ready = view::local_endpoints(view).filter(|(_, endpoint)| view::is_ready(endpoint));
    ready.map(|(task, _)| task).collect()
}

/// Returns the view that applies to existing flows, in which the spared tasks are still ready.
pub(super) fn with_spared<'a>(view: &'a View, spared: &SparedTasks) -> Cow<'a, View> {
    if spared.is_empty() {
        return Cow::Borrowed(view);
    }
    let mut view = view.clone();
    for (task, endpoint) in &mut view.endpoints {
        if let Some(earlier) = spared.get(task) {
            endpoint.state = earlier.state;
            endpoint.standby = earlier.standby;
        }
    }
    Cow::Owned(view)
}

/// Returns the addresses of the tasks that were removed, were lost, left load balancing or changed a UDP port between
/// two views.
///
/// Skips tasks that were not balanced: no rule of the agent has translated a flow to them, and each search walks the
/// kernel's whole conntrack table. The Engine deletes the entries of the host-mode ports that it publishes.
pub(super) fn stale_flows(before: Option<&View>, after: Option<&View>) -> StaleFlows {
    let mut stale_flows = StaleFlows::default();
    let Some(before) = before else {
        return stale_flows;
    };
    let families: Vec<_> = families(before).collect();
    for (task, endpoint) in &before.endpoints {
        if !is_balanced(before, endpoint) {
            continue;
        }
        let addresses = families.iter().flat_map(|family| addresses_in(endpoint, *family));
        let Some((after, current)) = after.and_then(|view| Some((view, view.endpoints.get(task)?))) else {
            stale_flows.removed.extend(addresses);
            continue;
        };
        if current.is_lost && !endpoint.is_lost {
            stale_flows.removed.extend(addresses);
            continue;
        }
        let is_draining = (endpoint.state == EndpointState::Ready
            && current.state == EndpointState::NotReady)
            || (view::is_ready(endpoint) && !view::is_ready(current));
        let is_retargeted = !udp_targets(before, endpoint).is_subset(&udp_targets(after, current));
        if is_draining || is_retargeted || !is_balanced(after, current) {
            stale_flows.draining.extend(addresses);
        }
    }
    stale_flows
}

/// Returns the published UDP ports that lead to a ready task.
pub(super) fn served_udp_ports(view: Option<&View>) -> BTreeSet<u16> {
    let ready = view.into_iter().flat_map(|view| {
        let endpoints = view
            .endpoints
            .values()
            .filter(|endpoint| view::is_ready(endpoint));
        endpoints.flat_map(move |endpoint| udp_targets(view, endpoint))
    });
    ready.map(|(published, _)| published).collect()
}

/// Returns each published UDP port that leads to the task, with the task's port.
fn udp_targets(view: &View, endpoint: &Endpoint) -> BTreeSet<(u16, u16)> {
    let Some(service) = view.services.get(&endpoint.service) else {
        return BTreeSet::new();
    };
    let ports = service.ports.iter().filter(|port| port.protocol == Protocol::Udp);
    ports
        .filter_map(|port| Some((port.published_port, service.targets(endpoint).port(port)?)))
        .collect()
}

/// Returns whether a virtual IP, a published port or a route can lead to the task.
fn is_balanced(view: &View, endpoint: &Endpoint) -> bool {
    view::balanced_addresses(view, endpoint).next().is_some()
}

/// Returns the IP families in which tasks are reachable.
fn families(view: &View) -> impl Iterator<Item = FamilyAddressing> {
    let has_ipv6 = view.networks.values().any(|network| network.prefix.is_some());
    FamilyAddressing::all(view.overlay.prefix.filter(|_| has_ipv6))
}

/// Returns a task's addresses in one family.
fn addresses_in(endpoint: &Endpoint, addressing: FamilyAddressing) -> impl Iterator<Item = IpAddr> {
    endpoint
        .addresses
        .values()
        .map(move |address| addressing.address(*address))
}

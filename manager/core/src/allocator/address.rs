//! Allocates task addresses and service virtual IPs from the lower half of a network's subnet.
//!
//! An address is free if no service or non-terminal task holds it and it is not in quarantine. The services
//! and tasks themselves are the only record of an allocation.

use std::collections::BTreeSet;
use std::net::Ipv4Addr;

use shoal_proto::id::NetworkId;
use shoal_proto::net::subnet::Subnet;
use shoal_proto::object::network::{Network, QuarantinedAddress, ingress_network, quarantine_max};
use shoal_proto::object::reason::NetworkPart;
use shoal_proto::object::service::{
    EndpointMode, NetworkTarget, Service, ServiceSettings, TaskNetwork, TaskTemplate,
};
use shoal_proto::time::Timestamp;

use super::{NetworkFull, QUARANTINE_MS};
use crate::state::State;

/// Utilisation, in percent, at which a warning is raised.
pub const WARN_PERCENT: u64 = 80;

/// Utilisation of a network's task addresses and virtual IPs, or of the subnets in the address pools.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Usage {
    /// Number in use.
    pub used: u64,
    /// Total number.
    pub size: u64,
}

impl Usage {
    /// Returns whether the utilisation has reached the warning threshold.
    pub const fn is_nearly_full(self) -> bool {
        self.used * 100 >= self.size * WARN_PERCENT
    }
}

/// Returns a network's address utilisation, or `None` if it has no subnet.
pub fn usage(state: &State, network: &Network) -> Option<Usage> {
    let subnet = network.subnet?;
    Some(Usage {
        used: state.held_addresses(network.id).count() as u64,
        size: size(subnet),
    })
}

/// Returns the number of addresses for tasks and virtual IPs: the lower half of `subnet`, minus the network
/// address.
pub const fn size(subnet: Subnet) -> u64 {
    subnet.size() / 2 - 1
}

/// Returns the cluster networks that `template` attaches to, sorted and deduplicated.
pub fn networks_of(template: &TaskTemplate) -> BTreeSet<NetworkId> {
    attached_networks(template).collect()
}

/// Returns the cluster networks that `template` attaches to, in the template's order.
pub fn attached_networks(template: &TaskTemplate) -> impl Iterator<Item = NetworkId> + '_ {
    let attachments = template.networks.iter();
    attachments.filter_map(|attachment| match attachment.network {
        NetworkTarget::Cluster(id) => Some(id),
        NetworkTarget::Named(_) | NetworkTarget::Host | NetworkTarget::None => None,
    })
}

/// Returns the address of the newest task on the network. The search for a free address starts after it, so a
/// released address is reused last.
pub fn cursor(state: &State, network: NetworkId) -> Option<Ipv4Addr> {
    let newest = state.tasks_on_network(network).next_back()?;
    let mut addresses = newest.plan.addresses.iter();
    addresses
        .find(|(network_id, _)| *network_id == network)
        .map(|(_, address)| *address)
}

/// Returns the addresses released less than [`QUARANTINE_MS`] ago, and the time when the first of them leaves
/// quarantine.
pub fn quarantined(
    state: &State,
    network: &Network,
    now: Timestamp,
) -> (BTreeSet<Ipv4Addr>, Option<Timestamp>) {
    let mut addresses = BTreeSet::new();
    let mut earliest: Option<Timestamp> = None;
    let mut add = |address: Ipv4Addr, until: Timestamp| {
        addresses.insert(address);
        earliest = Some(earliest.map_or(until, |earliest| earliest.min(until)));
    };
    for entry in network.quarantined.iter().filter(|entry| entry.until > now) {
        add(entry.address, entry.until);
    }
    let since = Timestamp::from_ms(now.as_ms().saturating_sub(QUARANTINE_MS));
    for task in state.ended_on_network(network.id, since) {
        let until = task.status.since + QUARANTINE_MS;
        let on_network = task
            .plan
            .addresses
            .iter()
            .filter(|(network_id, _)| *network_id == network.id);
        on_network.for_each(|(_, address)| add(*address, until));
    }
    (addresses, earliest)
}

/// Returns the first free address after `after` that is not in `excluded`, wrapping around. Returns `None` if the
/// network has no subnet.
///
/// Fails if every address is in use or in quarantine.
pub fn next_free(
    state: &State,
    network: &Network,
    excluded: &BTreeSet<Ipv4Addr>,
    after: Option<Ipv4Addr>,
) -> Result<Option<Ipv4Addr>, NetworkFull> {
    let Some(subnet) = network.subnet else {
        return Ok(None);
    };
    let size = size(subnet);
    let start = after.and_then(|after| subnet.offset_of(after)).unwrap_or(0);
    let gateway: Option<Ipv4Addr> = network.spec.gateway.parse().ok();
    let is_free = |address: &Ipv4Addr| {
        !excluded.contains(address)
            && gateway != Some(*address)
            && state.address_holders(network.id, *address).next().is_none()
    };
    // Try the offsets 1 to `size`, beginning just after `start`. Offset 0 is the network address.
    (0..size)
        .filter_map(|step| subnet.nth((start + step) % size + 1))
        .find(is_free)
        .map(Some)
        .ok_or_else(|| NetworkFull::new(network, NetworkPart::Tasks, size, size))
}

/// Returns the service's virtual IPs: the existing ones, plus a new one on each network of `template` that
/// lacks one. A service in DNS round-robin mode keeps its existing virtual IPs and gets no new ones.
///
/// Fails if a network has no free address.
pub fn virtual_ips(
    state: &State,
    service: &Service,
    template: &TaskTemplate,
    now: Timestamp,
) -> Result<Vec<(NetworkId, Ipv4Addr)>, NetworkFull> {
    let mut addresses = service.addresses.clone();
    addresses.retain(|(network, _)| state.network(*network).is_some());
    if service.settings.endpoint != EndpointMode::Vip {
        return Ok(addresses);
    }
    for id in networks_of(template) {
        // The ingress network has no service discovery, so it needs no virtual IP.
        let Some(network) = state.network(id).filter(|_| id != ingress_network()) else {
            continue;
        };
        if addresses.iter().any(|(network_id, _)| *network_id == id) {
            continue;
        }
        let (excluded, _) = quarantined(state, network, now);
        if let Some(address) = next_free(state, network, &excluded, cursor(state, id))? {
            addresses.push((id, address));
        }
    }
    Ok(addresses)
}

/// Records that `address` is in quarantine until `until`, because its holder is being deleted. Drops expired
/// entries, and the oldest entries if the list exceeds its limit.
pub fn quarantine(network: &mut Network, address: Ipv4Addr, until: Timestamp, now: Timestamp) {
    let Some(subnet) = network.subnet.filter(|subnet| subnet.contains(address)) else {
        return;
    };
    if until <= now {
        return;
    }
    network
        .quarantined
        .retain(|entry| entry.until > now && entry.address != address);
    network.quarantined.push(QuarantinedAddress { address, until });
    network
        .quarantined
        .sort_by_key(|entry| (entry.until, entry.address));
    let surplus = network.quarantined.len().saturating_sub(quarantine_max(subnet));
    network.quarantined.drain(..surplus);
}

/// Attaches a template to the ingress network if it has no other network, or if it is exposed and has
/// only internal networks. Detaches it otherwise. Templates with network mode `host` or `none` are never
/// attached.
pub fn update_ingress_attachment(state: &State, template: &mut TaskTemplate, settings: &ServiceSettings) {
    let ingress = NetworkTarget::Cluster(ingress_network());
    template
        .networks
        .retain(|attachment| attachment.network != ingress);
    let is_host_or_none =
        |attachment: &TaskNetwork| matches!(attachment.network, NetworkTarget::Host | NetworkTarget::None);
    if template.networks.iter().any(is_host_or_none) || state.network(ingress_network()).is_none() {
        return;
    }
    let networks = networks_of(template);
    let is_internal = |id: &NetworkId| state.network(*id).is_some_and(|network| network.spec.internal);
    if networks.is_empty() || (settings.is_exposed() && networks.iter().all(is_internal)) {
        template.networks.push(TaskNetwork::new(ingress));
    }
}

#[cfg(test)]
mod tests;

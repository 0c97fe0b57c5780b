//! Wire conversions for networks and for the addresses of services and tasks.

use std::net::Ipv4Addr;

use super::InvalidField;
use super::checks::{self, id, ipv4, list, map, message, name, optional_id, optional_time};
use crate::id::{NetworkId, NodeId};
use crate::limits::NAME_MAX;
use crate::object::network::{AddressBlock, Network, NetworkSpec, QuarantinedAddress};
use crate::time::Timestamp;
use crate::wire;

impl From<&Network> for wire::Network {
    fn from(network: &Network) -> Self {
        Self {
            id: network.id.to_string(),
            meta: Some((&network.meta).into()),
            stack: network.stack.map(|stack| stack.to_string()),
            spec: Some((&network.spec).into()),
            subnet: network
                .subnet
                .map(|subnet| subnet.to_string())
                .unwrap_or_default(),
            blocks: network.blocks.iter().map(Into::into).collect(),
            resting: network.quarantined.iter().map(Into::into).collect(),
            usage: None,
            prefix: String::new(),
        }
    }
}

impl TryFrom<wire::Network> for Network {
    type Error = InvalidField;
    fn try_from(network: wire::Network) -> Result<Self, InvalidField> {
        let blocks: Vec<(NodeId, AddressBlock)> = list(network.blocks, "blocks")?;
        Ok(Self {
            id: id(&network.id, "id")?,
            meta: message(network.meta, "meta")?,
            stack: optional_id(network.stack, "stack")?,
            spec: message(network.spec, "spec")?,
            subnet: match network.subnet.as_str() {
                "" => None,
                text => Some(checks::subnet(text, "subnet")?),
            },
            blocks: blocks.into_iter().collect(),
            quarantined: list(network.resting, "resting")?,
        })
    }
}

impl From<&NetworkSpec> for wire::NetworkSpec {
    fn from(spec: &NetworkSpec) -> Self {
        Self {
            name: spec.name.clone(),
            labels: spec.labels.clone(),
            driver: spec.driver.clone(),
            driver_options: spec.driver_options.clone(),
            internal: spec.internal,
            attachable: spec.attachable,
            subnet: spec.subnet.clone(),
            gateway: spec.gateway.clone(),
            ipv6: spec.ipv6,
        }
    }
}

impl TryFrom<wire::NetworkSpec> for NetworkSpec {
    type Error = InvalidField;
    fn try_from(spec: wire::NetworkSpec) -> Result<Self, InvalidField> {
        Ok(Self {
            name: name(spec.name, NAME_MAX, "name")?,
            labels: map(spec.labels, "labels")?,
            driver: driver(spec.driver)?,
            driver_options: map(spec.driver_options, "driver_options")?,
            internal: spec.internal,
            attachable: spec.attachable,
            subnet: requested_subnet(spec.subnet)?,
            gateway: gateway(spec.gateway)?,
            ipv6: spec.ipv6,
        })
    }
}

fn driver(value: String) -> Result<String, InvalidField> {
    match value.as_str() {
        "" | "overlay" | "bridge" => Ok(value),
        _ => Err(InvalidField::new(
            "driver",
            format!("{value:?} is not a supported network driver: expected overlay or bridge"),
        )),
    }
}

fn requested_subnet(value: String) -> Result<String, InvalidField> {
    if value.is_empty() {
        return Ok(value);
    }
    let parts = value.split_once('/').and_then(|(address, bits)| {
        let address: std::net::IpAddr = address.parse().ok()?;
        let bits: u8 = bits.parse().ok()?;
        Some((address, bits))
    });
    match parts {
        Some((std::net::IpAddr::V4(_), 1..=30)) | Some((std::net::IpAddr::V6(_), 1..=126)) => Ok(value),
        _ => Err(InvalidField::new(
            "subnet",
            format!("{value:?} is not a subnet: expected one such as 10.1.0.0/24"),
        )),
    }
}

fn gateway(value: String) -> Result<String, InvalidField> {
    checks::optional_ip(&value, "gateway").map(|_| value)
}

impl From<(&NodeId, &AddressBlock)> for wire::NetworkBlock {
    fn from((node, block): (&NodeId, &AddressBlock)) -> Self {
        Self {
            node: node.to_string(),
            subnet: block.subnet.to_string(),
            idle_since_ms: block.idle_since.map(Timestamp::as_ms),
        }
    }
}

impl TryFrom<wire::NetworkBlock> for (NodeId, AddressBlock) {
    type Error = InvalidField;
    fn try_from(block: wire::NetworkBlock) -> Result<Self, InvalidField> {
        let node = id(&block.node, "node")?;
        Ok((
            node,
            AddressBlock {
                subnet: checks::subnet(&block.subnet, "subnet")?,
                idle_since: optional_time(block.idle_since_ms),
            },
        ))
    }
}

impl From<&QuarantinedAddress> for wire::RestingAddress {
    fn from(resting: &QuarantinedAddress) -> Self {
        Self {
            address: resting.address.to_string(),
            until_ms: resting.until.as_ms(),
        }
    }
}

impl TryFrom<wire::RestingAddress> for QuarantinedAddress {
    type Error = InvalidField;
    fn try_from(resting: wire::RestingAddress) -> Result<Self, InvalidField> {
        Ok(Self {
            address: ipv4(&resting.address, "address")?,
            until: Timestamp::from_ms(resting.until_ms),
        })
    }
}

/// A newtype for the address of a task or service on one network, so that it can implement `TryFrom`.
struct Address((NetworkId, Ipv4Addr));

impl TryFrom<wire::NetworkAddress> for Address {
    type Error = InvalidField;
    fn try_from(value: wire::NetworkAddress) -> Result<Self, InvalidField> {
        let network = id(&value.network, "network")?;
        Ok(Self((network, ipv4(&value.address, "address")?)))
    }
}

pub(super) fn addresses_to_wire(addresses: &[(NetworkId, Ipv4Addr)]) -> Vec<wire::NetworkAddress> {
    let to_wire = |(network, address): &(NetworkId, Ipv4Addr)| wire::NetworkAddress {
        network: network.to_string(),
        address: address.to_string(),
    };
    addresses.iter().map(to_wire).collect()
}

pub(super) fn addresses_from_wire(
    addresses: Vec<wire::NetworkAddress>,
) -> Result<Vec<(NetworkId, Ipv4Addr)>, InvalidField> {
    let addresses: Vec<Address> = list(addresses, "addresses")?;
    Ok(addresses.into_iter().map(|Address(pair)| pair).collect())
}

//! Wire conversions for networks and for the addresses of services and tasks.
//!
//! Each macro entry, `Domain = Wire { … }`, generates the conversions in both directions between a domain
//! type and its protobuf type. `macros.rs` has the full syntax.
//!
//! - `a as b`: `a` is named `b` on the wire.
//! - `where check`: validates an incoming value.
//! - `ignoring(…)`: wire fields that the domain type lacks.

use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv4Addr};

use super::InvalidField;
use super::checks::{Checked, ensure, valid_name};
use super::field::Convert;
use crate::id::{NetworkId, NodeId};
use crate::limits::{LIST_ENTRIES_MAX, NAME_MAX};
use crate::object::network::{AddressBlock, Network, NetworkSpec, QuarantinedAddress};
use crate::wire;

messages! {
    Network = Network { blocks, id, meta, stack, spec, subnet, quarantined as resting } ignoring(usage, prefix);
    NetworkSpec = NetworkSpec {
        name where valid_name(NAME_MAX),
        labels,
        driver where network_driver,
        driver_options, internal, attachable,
        subnet where requested_subnet,
        gateway where optional_ip,
        ipv6,
    };
    QuarantinedAddress = RestingAddress { address, until as until_ms };
}

pairs! {
    (NetworkId, Ipv4Addr) = NetworkAddress { network, address };
}

fn network_driver(driver: &str) -> Checked {
    let problem = || format!("{driver:?} is not a supported network driver: expected overlay or bridge");
    ensure(matches!(driver, "" | "overlay" | "bridge"), problem)
}

/// Checks that a subnet is empty, or is in CIDR form with at least four addresses.
fn requested_subnet(subnet: &str) -> Checked {
    let is_valid = subnet.split_once('/').is_some_and(|(address, bits)| {
        matches!(
            (address.parse(), bits.parse::<u8>()),
            (Ok(IpAddr::V4(_)), Ok(1..=30)) | (Ok(IpAddr::V6(_)), Ok(1..=126))
        )
    });
    let problem = || format!("{subnet:?} is not a subnet: expected one such as 10.1.0.0/24");
    ensure(subnet.is_empty() || is_valid, problem)
}

fn optional_ip(text: &str) -> Checked {
    Option::<IpAddr>::from_wire(text.to_owned(), "").map(drop)
}

impl From<(&NodeId, &AddressBlock)> for wire::NetworkBlock {
    fn from((node, block): (&NodeId, &AddressBlock)) -> Self {
        Self {
            node: node.to_wire(),
            subnet: block.subnet.to_wire(),
            idle_since_ms: block.idle_since.to_wire(),
        }
    }
}

impl TryFrom<wire::NetworkBlock> for (NodeId, AddressBlock) {
    type Error = InvalidField;
    fn try_from(block: wire::NetworkBlock) -> Result<Self, InvalidField> {
        let node = Convert::from_wire(block.node, "node")?;
        let subnet = Convert::from_wire(block.subnet, "subnet")?;
        let idle_since = Convert::from_wire(block.idle_since_ms, "idle_since_ms")?;
        Ok((node, AddressBlock { subnet, idle_since }))
    }
}

impl Convert<Vec<wire::NetworkBlock>> for BTreeMap<NodeId, AddressBlock> {
    fn to_wire(&self) -> Vec<wire::NetworkBlock> {
        self.iter().map(Into::into).collect()
    }

    fn from_wire(blocks: Vec<wire::NetworkBlock>, field: &str) -> Result<Self, InvalidField> {
        super::checks::entry_count(blocks.len(), LIST_ENTRIES_MAX).map_err(|error| error.within(field))?;
        let convert = |(index, block): (usize, wire::NetworkBlock)| {
            <(NodeId, AddressBlock)>::try_from(block).map_err(|error| error.at_index(index).within(field))
        };
        blocks.into_iter().enumerate().map(convert).collect()
    }
}

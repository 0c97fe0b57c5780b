//! Wire conversions for nodes.
//!
//! Each macro entry, `Domain = Wire { … }`, generates the conversions in both directions between a domain
//! type and its protobuf type. `macros.rs` has the full syntax.
//!
//! - `a as b`: `a` is named `b` on the wire.
//! - `where check`: validates an incoming value.
//! - `nested!` lets a type with handwritten conversions be a field of other messages.

use super::InvalidField;
use super::checks::{Checked, max_bytes, max_entries, not_empty};
use super::field::Convert;
use crate::limits::HOSTNAME_MAX;
use crate::net::overlay::{InvalidOverlayNumber, OverlayNumber};
use crate::object::node::{
    ADDRESSES_MAX, ManagerMembership, Node, NodeDescription, NodeKeys, NodePlan, NodeStatus, ROUTES_MAX,
};
use crate::wire;

messages! {
    Node = Node { id, meta, plan, status };
    NodePlan = NodePlan {
        desired_role, role, availability, labels, manager, keys,
        removing_since as removing_since_ms,
        overlay, reserved, docker_name, standalone_networks,
    };
    ManagerMembership = ManagerMembership { raft_id, addr };
    NodeStatus = NodeStatus { version, state, since as since_ms, reason, epoch, boot_id, addr, description };
    NodeDescription = NodeDescription {
        hostname where valid_hostname,
        os, arch, machine, resources, engine_version, engine_labels, plugins, agent_version, live_restore,
        has_standby_manager as manager_waits,
        routes where max_entries::<String>(ROUTES_MAX),
        wireguard_key as tunnel_key,
        ipv6, generic, level, network_problems, full_disk, host_problems, restart_due,
        ipv4 where max_entries::<String>(ADDRESSES_MAX),
    };
}

fn valid_hostname(hostname: &str) -> Checked {
    not_empty("must not be empty")(hostname)?;
    max_bytes(HOSTNAME_MAX)(hostname)
}

impl Convert<u32> for OverlayNumber {
    fn to_wire(&self) -> u32 {
        self.get().into()
    }

    fn from_wire(value: u32, field: &str) -> Result<Self, InvalidField> {
        let number = u16::try_from(value).map_err(|_| InvalidOverlayNumber(value));
        number
            .and_then(Self::new)
            .map_err(|error| InvalidField::new(field, error.to_string()))
    }
}

/// `None` is sent as zero.
impl Convert<u32> for Option<OverlayNumber> {
    fn to_wire(&self) -> u32 {
        self.as_ref().map_or(0, Convert::to_wire)
    }

    fn from_wire(value: u32, field: &str) -> Result<Self, InvalidField> {
        (value != 0)
            .then(|| OverlayNumber::from_wire(value, field))
            .transpose()
    }
}

/// Omits the root digests and the next key, which the API does not expose.
impl From<&NodeKeys> for wire::NodeKeys {
    fn from(keys: &NodeKeys) -> Self {
        Self {
            agent: keys.agent.to_wire(),
            manager: keys.manager.to_wire(),
        }
    }
}

impl TryFrom<wire::NodeKeys> for NodeKeys {
    type Error = InvalidField;
    fn try_from(keys: wire::NodeKeys) -> Result<Self, InvalidField> {
        Ok(Self {
            agent: Convert::from_wire(keys.agent, "agent")?,
            manager: Convert::from_wire(keys.manager, "manager")?,
            ..Self::default()
        })
    }
}

nested!(NodeKeys = NodeKeys);

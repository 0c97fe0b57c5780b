//! Wire conversions for tasks.
//!
//! Each macro entry, `Domain = Wire { … }`, generates the conversions in both directions between a domain
//! type and its protobuf type. `macros.rs` has the full syntax.
//!
//! - `a as b`: `a` is named `b` on the wire.
//! - `where check`: validates an incoming value.
//! - `nested!` lets a type with handwritten conversions be a field of other messages.

use super::InvalidField;
use super::checks::{Checked, max_bytes, nonzero_port, required};
use super::field::Convert;
use crate::id::{NodeId, TaskId};
use crate::limits::MESSAGE_BYTES_MAX;
use crate::object::container_id::ContainerId;
use crate::object::image::ImagePin;
use crate::object::listen::AwaitedPorts;
use crate::object::reason::Reason;
use crate::object::task::{ConnectionDrain, Task, TaskPlan, TaskStatus};
use crate::time::Timestamp;
use crate::wire;

messages! {
    Task = Task { id, meta, plan where present, status };
    TaskPlan = TaskPlan {
        service, slot, revision, node, desired,
        inherits_from as inherits,
        replaces, start_after, pending, stop_reason,
        stop_since as stop_since_ms,
        addresses,
        connection_drain as leaving,
        generic_resources as given,
        moves_to, replica_set, awaited_ports, start_grace_ms, disowns_data, lease_ms, stopped_unstarted,
        declares_port, image_pin,
        trial_ms,
    };
    ImagePin = ImagePin { ids, is_required };
    AwaitedPorts = AwaitedPorts { ports, is_required, are_used };
    TaskStatus = TaskStatus {
        message where max_bytes(MESSAGE_BYTES_MAX),
        host_ports, version, state,
        since as since_ms,
        running_since as running_since_ms,
        epoch, reason, fault, exit_code, container, healthy, listening, mounts, lease_ms, image_id, stopped_as_faulty,
        is_unconfirmed, left_data_unchanged, is_unexecutable,
    };
}

pairs! {
    (TaskId, Reason) = Replaces { task, reason };
    (Timestamp, u64) = StartAfter { since_ms, delay_ms };
    (u16, u16) = ChosenPort { container_port where nonzero_port, node_port where nonzero_port };
}

/// Rejects an absent message, which would otherwise be converted as an empty one.
fn present<W>(message: &Option<W>) -> Checked {
    required(message.as_ref(), "").map(drop)
}

impl Convert<String> for ContainerId {
    fn to_wire(&self) -> String {
        self.to_string()
    }

    fn from_wire(text: String, field: &str) -> Result<Self, InvalidField> {
        Ok(String::from_wire(text, field)?.as_str().into())
    }
}

impl Convert<wire::PortList> for Vec<u16> {
    fn to_wire(&self) -> wire::PortList {
        wire::PortList {
            ports: self.to_wire(),
        }
    }

    fn from_wire(list: wire::PortList, field: &str) -> Result<Self, InvalidField> {
        Self::from_wire(list.ports, field)
    }
}

impl From<&ConnectionDrain> for wire::Leaving {
    fn from(drain: &ConnectionDrain) -> Self {
        Self {
            since_ms: drain.since.to_wire(),
            quiet_since_ms: drain.acked_at.to_wire(),
            unheard: drain.unacked.to_wire(),
        }
    }
}

impl TryFrom<wire::Leaving> for ConnectionDrain {
    type Error = InvalidField;
    fn try_from(drain: wire::Leaving) -> Result<Self, InvalidField> {
        // The limit for lists does not apply, because this one can name every node.
        let unacked = drain
            .unheard
            .into_iter()
            .map(|node| NodeId::from_wire(node, "unheard"));
        Ok(Self {
            since: Timestamp::from_ms(drain.since_ms),
            acked_at: drain.quiet_since_ms.map(Timestamp::from_ms),
            unacked: unacked.collect::<Result<_, _>>()?,
        })
    }
}

nested!(ConnectionDrain = Leaving);

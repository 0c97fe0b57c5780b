//! Wire conversions for enums, object metadata, resources, log drivers, platforms, ports and slot keys.
//!
//! Each macro entry, `Domain = Wire { … }`, generates the conversions in both directions between a domain
//! type and its protobuf type. `macros.rs` has the full syntax.
//!
//! - `a as b`: `a` is named `b` on the wire.
//! - `where check`: validates an incoming value.
//! - In `oneofs!`, each line is `domain variant = oneof case`. `: Message { … }` is the case's payload.
//! - `nested!` lets a type with handwritten conversions be a field of other messages.

use super::InvalidField;
use super::checks::{Checked, ensure, nonzero_port};
use super::field::Convert;
use crate::object::cluster::PrivilegedPolicy;
use crate::object::job::JobState;
use crate::object::node::{Availability, NodeRole, NodeState};
use crate::object::reason::{NetworkPart, StopWait};
use crate::object::service::{
    EndpointMode, HostPort, IngressPort, Platform, Protocol, RestartCondition, SlotKey,
};
use crate::object::stack::{DeployState, StackFailureAction};
use crate::object::task::{DesiredState, Fault, TaskState};
use crate::object::update::{PauseAfter, RolloutAction, RolloutDirection, RolloutState};
use crate::object::{Actor, Cause, Meta};
use crate::spec::container::{BindRecursion, LogDriver, PullPolicy};
use crate::spec::dependency::Condition;
use crate::spec::engine::{IpcMode, NamespaceMode};
use crate::spec::resources::{ResourceSpec, Resources};
use crate::wire;

enums! {
    NodeRole = NodeRole { Worker, Manager }
    Availability = Availability { Active, Pause, Drain }
    NodeState = NodeState { Unknown, Ready, Down, EngineDown }
    TaskState = TaskState {
        New, Pending, Assigned, Accepted, Preparing, Ready, Starting, Running, Complete, Shutdown, Failed,
        Rejected, Orphaned,
    }
    DesiredState = DesiredState { Ready, Running, Complete, Shutdown, Remove }
    Fault = Fault { Own, None }
    PauseAfter = PauseAfter { Never, FirstBatch, EachBatch }
    RestartCondition = RestartCondition { None, OnFailure, Any }
    EndpointMode = EndpointMode { Vip, DnsRoundRobin }
    Protocol = Protocol { Tcp, Udp, Sctp }
    PullPolicy = PullPolicy { Missing, Always, Never }
    BindRecursion = Recursion { Enabled, Disabled, Writable, ReadOnly }
    NamespaceMode = Space { Engine, Private, Host }
    IpcMode = IpcMode { Engine, None, Private, Shareable, Host }
    PrivilegedPolicy = Privileged { Allow, Refuse }
    RolloutDirection = Direction { Update, Rollback }
    RolloutState = RolloutState { Running, Paused, Completed }
    JobState = JobState { Running, Complete, Failed }
    RolloutAction = Steering { Pause, Resume, Continue, Abort, Interrupt }
    NetworkPart = NetworkPart { Tasks, Nodes }
    StopWait = StopWait { LastReplica, SilentWitnesses, EarlierMove, OtherServices }
    Condition = Condition { Started, Healthy, Completed }
    StackFailureAction = OnFailure { Pause, Rollback }
    DeployState = OutcomeState {
        InProgress as Going, Converged, Failed, RollingBack as TurnsBack, RolledBack,
    }
}

messages! {
    Meta = Meta { version, changed_at, created_at as created_at_ms, updated_at as updated_at_ms, cause };
    Cause = Cause { actor, action };
    Resources = Resources {
        nano_cpus where resource_amount,
        memory_bytes where resource_amount,
        pids where resource_amount,
    };
    ResourceSpec = ResourceSpec { reservations, limits };
    LogDriver = LogDriver { name, options };
    Platform = Platform { os, arch };
    IngressPort = IngressPort {
        name, protocol,
        container_port where nonzero_port,
        published_port, host_ip,
        prefer as prefer_local,
        preview,
    };
    HostPort = HostPort { protocol, container_port where nonzero_port, published_port, host_ip };
}

oneofs! {
    Actor = cause::Actor {
        Leader = Leader: Nothing {},
        Operator(operator) = Operator(operator),
        Node(node) = Node(node),
    }
    SlotKey = slot_key::Key {
        Number(number) = Number(number),
        Node(node_id) = NodeId(node_id),
    }
}

/// Maximum amount of one resource. It keeps sums far from overflow and fits the Engine's signed integers.
const AMOUNT_MAX: u64 = 1 << 53;

fn resource_amount(value: &u64) -> Checked {
    ensure(*value <= AMOUNT_MAX, || {
        format!("{value} exceeds the limit of {AMOUNT_MAX}")
    })
}

impl From<&SlotKey> for wire::SlotKey {
    fn from(slot: &SlotKey) -> Self {
        Self { key: slot.to_wire() }
    }
}

impl TryFrom<wire::SlotKey> for SlotKey {
    type Error = InvalidField;
    fn try_from(slot: wire::SlotKey) -> Result<Self, InvalidField> {
        Self::from_wire(slot.key, "key")
    }
}

nested!(SlotKey = SlotKey);

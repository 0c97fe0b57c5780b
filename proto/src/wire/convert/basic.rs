//! Wire conversions for enums, resources, log drivers, platforms, ports and slot keys.

use super::checks::{enumeration, id, map, message, optional_ip, port, port_or_zero, required, text};
use super::{InvalidField, enums};
use crate::object::cluster::PrivilegedPolicy;
use crate::object::job::JobState;
use crate::object::node::{Availability, NodeRole, NodeState};
use crate::object::reason::NetworkPart;
use crate::object::service::{
    EndpointMode, HostPort, IngressPort, Platform, Protocol, RestartCondition, RoutingPreference, SlotKey,
};
use crate::object::stack::{DeployState, StackFailureAction};
use crate::object::task::{DesiredState, Fault, TaskState};
use crate::object::update::{
    FailureAction, PauseAfter, RolloutAction, RolloutDirection, RolloutState, UpdateOrder,
};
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
    FailureAction = FailureAction { Pause, Continue, Rollback }
    UpdateOrder = UpdateOrder { StopFirst, StartFirst }
    PauseAfter = PauseAfter { Never, FirstBatch, EachBatch }
    RestartCondition = RestartCondition { None, OnFailure, Any }
    EndpointMode = EndpointMode { Vip, DnsRoundRobin }
    Protocol = Protocol { Tcp, Udp, Sctp }
    PullPolicy = PullPolicy { Missing, Always, Never }
    Recursion = BindRecursion { Enabled, Disabled, Writable, ReadOnly }
    Space = NamespaceMode { Engine, Private, Host }
    IpcMode = IpcMode { Engine, None, Private, Shareable, Host }
    Privileged = PrivilegedPolicy { Allow, Refuse }
    Direction = RolloutDirection { Update, Rollback }
    RolloutState = RolloutState { Running, Paused, Completed }
    JobState = JobState { Running, Complete, Failed }
    Steering = RolloutAction { Pause, Resume, Continue, Abort }
    NetworkPart = NetworkPart { Tasks, Nodes }
    Condition = Condition { Started, Healthy, Completed }
    OnFailure = StackFailureAction { Pause, Rollback }
    OutcomeState = DeployState { Going, Converged, Failed, TurnsBack, RolledBack }
}

impl From<&Resources> for wire::Resources {
    fn from(amounts: &Resources) -> Self {
        Self {
            nano_cpus: amounts.nano_cpus,
            memory_bytes: amounts.memory_bytes,
            pids: amounts.pids,
        }
    }
}

/// Maximum amount of one resource. It keeps sums far from overflow and fits the Engine's signed integers.
const AMOUNT_MAX: u64 = 1 << 53;

impl TryFrom<wire::Resources> for Resources {
    type Error = InvalidField;
    fn try_from(amounts: wire::Resources) -> Result<Self, InvalidField> {
        let bounded = |value: u64, field: &str| match value {
            0..=AMOUNT_MAX => Ok(value),
            _ => Err(InvalidField::new(
                field,
                format!("{value} exceeds the limit of {AMOUNT_MAX}"),
            )),
        };
        Ok(Self {
            nano_cpus: bounded(amounts.nano_cpus, "nano_cpus")?,
            memory_bytes: bounded(amounts.memory_bytes, "memory_bytes")?,
            pids: bounded(amounts.pids, "pids")?,
        })
    }
}

impl From<&ResourceSpec> for wire::ResourceSpec {
    fn from(spec: &ResourceSpec) -> Self {
        Self {
            reservations: Some((&spec.reservations).into()),
            limits: Some((&spec.limits).into()),
        }
    }
}

impl TryFrom<wire::ResourceSpec> for ResourceSpec {
    type Error = InvalidField;
    fn try_from(spec: wire::ResourceSpec) -> Result<Self, InvalidField> {
        Ok(Self {
            reservations: message(spec.reservations, "reservations")?,
            limits: message(spec.limits, "limits")?,
        })
    }
}

impl From<&LogDriver> for wire::LogDriver {
    fn from(driver: &LogDriver) -> Self {
        Self {
            name: driver.name.clone(),
            options: driver.options.clone(),
        }
    }
}

impl TryFrom<wire::LogDriver> for LogDriver {
    type Error = InvalidField;
    fn try_from(driver: wire::LogDriver) -> Result<Self, InvalidField> {
        Ok(Self {
            name: text(driver.name, "name")?,
            options: map(driver.options, "options")?,
        })
    }
}

impl From<&Platform> for wire::Platform {
    fn from(platform: &Platform) -> Self {
        Self {
            os: platform.os.clone(),
            arch: platform.arch.clone(),
        }
    }
}

impl TryFrom<wire::Platform> for Platform {
    type Error = InvalidField;
    fn try_from(platform: wire::Platform) -> Result<Self, InvalidField> {
        Ok(Self {
            os: text(platform.os, "os")?,
            arch: text(platform.arch, "arch")?,
        })
    }
}

impl From<&IngressPort> for wire::IngressPort {
    fn from(port: &IngressPort) -> Self {
        Self {
            name: port.name.clone(),
            protocol: wire::Protocol::from(port.protocol).into(),
            container_port: port.container_port.into(),
            published_port: port.published_port.into(),
            host_ip: port.host_ip.map(|ip| ip.to_string()).unwrap_or_default(),
            prefer_local: port.prefer == Some(RoutingPreference::Local),
        }
    }
}

impl TryFrom<wire::IngressPort> for IngressPort {
    type Error = InvalidField;
    fn try_from(value: wire::IngressPort) -> Result<Self, InvalidField> {
        Ok(Self {
            name: text(value.name, "name")?,
            protocol: enumeration::<wire::Protocol, _>(value.protocol, "protocol")?,
            container_port: port(value.container_port, "container_port")?,
            published_port: port_or_zero(value.published_port, "published_port")?,
            host_ip: optional_ip(&value.host_ip, "host_ip")?,
            prefer: value.prefer_local.then_some(RoutingPreference::Local),
        })
    }
}

impl From<&HostPort> for wire::HostPort {
    fn from(port: &HostPort) -> Self {
        Self {
            protocol: wire::Protocol::from(port.protocol).into(),
            container_port: port.container_port.into(),
            published_port: port.published_port.into(),
            host_ip: port.host_ip.map(|ip| ip.to_string()).unwrap_or_default(),
        }
    }
}

impl TryFrom<wire::HostPort> for HostPort {
    type Error = InvalidField;
    fn try_from(value: wire::HostPort) -> Result<Self, InvalidField> {
        Ok(Self {
            protocol: enumeration::<wire::Protocol, _>(value.protocol, "protocol")?,
            container_port: port(value.container_port, "container_port")?,
            published_port: port_or_zero(value.published_port, "published_port")?,
            host_ip: optional_ip(&value.host_ip, "host_ip")?,
        })
    }
}

impl From<&SlotKey> for wire::SlotKey {
    fn from(slot: &SlotKey) -> Self {
        let key = match slot {
            SlotKey::Number(number) => wire::slot_key::Key::Number(*number),
            SlotKey::Node(node) => wire::slot_key::Key::NodeId(node.to_string()),
        };
        Self { key: Some(key) }
    }
}

impl TryFrom<wire::SlotKey> for SlotKey {
    type Error = InvalidField;
    fn try_from(slot: wire::SlotKey) -> Result<Self, InvalidField> {
        Ok(match required(slot.key, "key")? {
            wire::slot_key::Key::Number(number) => Self::Number(number),
            wire::slot_key::Key::NodeId(node) => Self::Node(id(&node, "node_id")?),
        })
    }
}

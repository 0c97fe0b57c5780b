//! Wire conversions for reasons and obstacles.
//!
//! Older agents and clients reject unknown reason kinds. A newer reason is therefore sent twice: as text in
//! the kind `other`, and as structured data in the field `exact`, which they ignore.

use super::checks::{enumeration, id, list, message, optional_id, port_or_zero, required, text};
use super::{FieldContext as _, InvalidField};
use crate::level;
use crate::object::reason::{Obstacle, Reason};
use crate::wire::{self, Nothing, obstacle, reason};

impl From<&Reason> for wire::Reason {
    fn from(value: &Reason) -> Self {
        let exact = Self {
            kind: Some(value.into()),
            exact: None,
        };
        if level::required(value) == level::FIRST {
            return exact;
        }
        Self {
            kind: Some(reason::Kind::Other(value.to_string())),
            exact: Some(Box::new(exact)),
        }
    }
}

impl From<&Reason> for reason::Kind {
    fn from(value: &Reason) -> Self {
        use reason::Kind;
        match value {
            Reason::NoSuitableNode(obstacles) => Kind::NoSuitableNode(wire::NoSuitableNode {
                obstacles: obstacles.iter().map(Into::into).collect(),
            }),
            Reason::RestartDelay { delay_ms } => Kind::RestartDelayMs(*delay_ms),
            Reason::AttemptsExhausted {
                attempts,
                max_attempts,
            } => Kind::AttemptsExhausted(wire::AttemptsExhausted {
                attempts: *attempts,
                max_attempts: *max_attempts,
            }),
            Reason::RestartNotRequired => Kind::ConditionMet(Nothing {}),
            Reason::TaskEnded { exit_code, message } => Kind::TaskEnded(wire::TaskEnded {
                exit_code: *exit_code,
                message: message.clone(),
            }),
            Reason::NodeDown(node) => Kind::NodeDown(node.to_string()),
            Reason::NodeRemoved(node) => Kind::NodeRemoved(node.to_string()),
            Reason::NodeDrained(node) => Kind::NodeDrained(node.to_string()),
            Reason::Rebalanced(node) => Kind::Rebalanced(node.to_string()),
            Reason::NodeUnsuitable(node, obstacle) => Kind::NodeUnsuitable(wire::NodeUnsuitable {
                node_id: node.to_string(),
                obstacle: Some((&**obstacle).into()),
            }),
            Reason::HostRebooted => Kind::HostRebooted(Nothing {}),
            Reason::EngineRestarted => Kind::EngineRestarted(Nothing {}),
            Reason::ContainerGone => Kind::ContainerGone(Nothing {}),
            Reason::Updated => Kind::Updated(Nothing {}),
            Reason::VolumeMoving(volume) => Kind::VolumeMoving(volume.clone()),
            Reason::ScaledDown => Kind::ScaledDown(Nothing {}),
            Reason::ServiceRemoved => Kind::ServiceRemoved(Nothing {}),
            Reason::Superseded(task) => Kind::Superseded(task.to_string()),
            Reason::TooManyFailures { failed, total, last } => Kind::TooManyFailures(wire::TooManyFailures {
                failed: *failed,
                total: *total,
                last: last.clone(),
            }),
            Reason::Operator(string) => Kind::Operator(string.clone()),
            Reason::Other(string) => Kind::Other(string.clone()),
            Reason::NetworkFull {
                network,
                part,
                used,
                size,
            } => Kind::NetworkFull(wire::NetworkFull {
                network: network.clone(),
                part: wire::NetworkPart::from(*part).into(),
                used: *used,
                size: *size,
            }),
            Reason::WaitsFor {
                service,
                condition,
                obstacle,
            } => Kind::WaitsFor(Box::new(wire::WaitsFor {
                service: service.clone(),
                condition: wire::Condition::from(*condition).into(),
                obstacle: obstacle.as_deref().map(|value| Box::new(value.into())),
            })),
            Reason::MinAvailable {
                running,
                required: wanted,
            } => Kind::MinAvailable(wire::MinAvailable {
                running: *running,
                wanted: *wanted,
            }),
        }
    }
}

impl TryFrom<wire::Reason> for Reason {
    type Error = InvalidField;
    fn try_from(value: wire::Reason) -> Result<Self, InvalidField> {
        use reason::Kind;
        // Fall back to the text if `exact` comes from a newer release and cannot be converted.
        if let Some(Ok(exact)) = value.exact.map(|exact| Self::try_from(*exact)) {
            return Ok(exact);
        }
        Ok(match required(value.kind, "kind")? {
            Kind::NoSuitableNode(no_node) => Self::NoSuitableNode(list(no_node.obstacles, "obstacles")?),
            Kind::RestartDelayMs(delay_ms) => Self::RestartDelay { delay_ms },
            Kind::AttemptsExhausted(counts) => Self::AttemptsExhausted {
                attempts: counts.attempts,
                max_attempts: counts.max_attempts,
            },
            Kind::ConditionMet(_) => Self::RestartNotRequired,
            Kind::TaskEnded(end) => Self::TaskEnded {
                exit_code: end.exit_code,
                message: text(end.message, "task_ended.message")?,
            },
            Kind::NodeDown(node) => Self::NodeDown(id(&node, "node_down")?),
            Kind::NodeRemoved(node) => Self::NodeRemoved(id(&node, "node_removed")?),
            Kind::NodeDrained(node) => Self::NodeDrained(id(&node, "node_drained")?),
            Kind::Rebalanced(node) => Self::Rebalanced(id(&node, "rebalanced")?),
            Kind::NodeUnsuitable(node) => Self::NodeUnsuitable(
                id(&node.node_id, "node_unsuitable.node_id")?,
                Box::new(message(node.obstacle, "node_unsuitable.obstacle")?),
            ),
            Kind::HostRebooted(_) => Self::HostRebooted,
            Kind::EngineRestarted(_) => Self::EngineRestarted,
            Kind::ContainerGone(_) => Self::ContainerGone,
            Kind::Updated(_) => Self::Updated,
            Kind::VolumeMoving(volume) => Self::VolumeMoving(text(volume, "volume_moving")?),
            Kind::ScaledDown(_) => Self::ScaledDown,
            Kind::ServiceRemoved(_) => Self::ServiceRemoved,
            Kind::Superseded(task) => Self::Superseded(id(&task, "superseded")?),
            Kind::TooManyFailures(counts) => Self::TooManyFailures {
                failed: counts.failed,
                total: counts.total,
                last: text(counts.last, "too_many_failures.last")?,
            },
            Kind::Operator(string) => Self::Operator(text(string, "operator")?),
            Kind::Other(string) => Self::Other(text(string, "other")?),
            Kind::NetworkFull(full) => Self::NetworkFull {
                network: text(full.network, "network_full.network")?,
                part: enumeration::<wire::NetworkPart, _>(full.part, "network_full.part")?,
                used: full.used,
                size: full.size,
            },
            Kind::MinAvailable(counts) => Self::MinAvailable {
                running: counts.running,
                required: counts.wanted,
            },
            Kind::WaitsFor(waits) => {
                let obstacle = waits.obstacle.map(|value| Self::try_from(*value)).transpose();
                Self::WaitsFor {
                    service: text(waits.service, "waits_for.service")?,
                    condition: enumeration::<wire::Condition, _>(waits.condition, "waits_for.condition")?,
                    obstacle: obstacle.in_field("waits_for.obstacle")?.map(Box::new),
                }
            }
        })
    }
}

impl From<&(Obstacle, u32)> for wire::ObstacleCount {
    fn from((obstacle, nodes): &(Obstacle, u32)) -> Self {
        Self {
            obstacle: Some(obstacle.into()),
            nodes: *nodes,
        }
    }
}

impl TryFrom<wire::ObstacleCount> for (Obstacle, u32) {
    type Error = InvalidField;
    fn try_from(count: wire::ObstacleCount) -> Result<Self, InvalidField> {
        Ok((message(count.obstacle, "obstacle")?, count.nodes))
    }
}

impl From<&Obstacle> for wire::Obstacle {
    fn from(value: &Obstacle) -> Self {
        use obstacle::Kind;
        let kind = match value {
            Obstacle::NotReady => Kind::NotReady(Nothing {}),
            Obstacle::Paused => Kind::Paused(Nothing {}),
            Obstacle::Drained => Kind::Drained(Nothing {}),
            Obstacle::Constraint(text) => Kind::Constraint(text.clone()),
            Obstacle::Platform(text) => Kind::Platform(text.clone()),
            Obstacle::Cpu { missing_nano_cpus } => Kind::MissingNanoCpus(*missing_nano_cpus),
            Obstacle::Memory { missing_bytes } => Kind::MissingMemoryBytes(*missing_bytes),
            Obstacle::Pids { missing } => Kind::MissingPids(*missing),
            Obstacle::HostPort { port, holder } => Kind::HostPort(wire::HostPortTaken {
                port: (*port).into(),
                holder: holder.map(|task| task.to_string()).unwrap_or_default(),
            }),
            Obstacle::MaxReplicas { limit } => Kind::MaxReplicas(*limit),
            Obstacle::VolumeElsewhere { volume, node } => Kind::VolumeElsewhere(wire::VolumeElsewhere {
                volume: volume.clone(),
                node_id: node.to_string(),
            }),
            Obstacle::Plugin(name) => Kind::Plugin(name.clone()),
            Obstacle::NoAgent => Kind::NoAgent(Nothing {}),
            Obstacle::AgentTooOld { level } => Kind::AgentTooOld(*level),
            Obstacle::VolumeMoving(volume) => Kind::VolumeMoving(volume.clone()),
            Obstacle::GenericResources { kind, missing } => Kind::Things(wire::ThingsMissing {
                kind: kind.clone(),
                missing: *missing,
            }),
            Obstacle::Skew {
                value,
                skew: ahead,
                limit,
            } => Kind::Skew(wire::SkewReached {
                value: value.clone(),
                ahead: *ahead,
                limit: *limit,
            }),
            Obstacle::NamedResource { kind, name, holder } => Kind::Thing(wire::ThingMissing {
                kind: kind.clone(),
                name: name.clone(),
                holder: holder.map(|task| task.to_string()),
            }),
        };
        Self { kind: Some(kind) }
    }
}

impl TryFrom<wire::Obstacle> for Obstacle {
    type Error = InvalidField;
    fn try_from(value: wire::Obstacle) -> Result<Self, InvalidField> {
        use obstacle::Kind;
        Ok(match required(value.kind, "kind")? {
            Kind::NotReady(_) => Self::NotReady,
            Kind::Paused(_) => Self::Paused,
            Kind::Drained(_) => Self::Drained,
            Kind::Constraint(string) => Self::Constraint(text(string, "constraint")?),
            Kind::Platform(string) => Self::Platform(text(string, "platform")?),
            Kind::MissingNanoCpus(missing_nano_cpus) => Self::Cpu { missing_nano_cpus },
            Kind::MissingMemoryBytes(missing_bytes) => Self::Memory { missing_bytes },
            Kind::MissingPids(missing) => Self::Pids { missing },
            Kind::HostPort(taken) => host_port(taken).in_field("host_port")?,
            Kind::MaxReplicas(limit) => Self::MaxReplicas { limit },
            Kind::VolumeElsewhere(elsewhere) => Self::VolumeElsewhere {
                volume: text(elsewhere.volume, "volume_elsewhere.volume")?,
                node: id(&elsewhere.node_id, "volume_elsewhere.node_id")?,
            },
            Kind::Plugin(name) => Self::Plugin(text(name, "plugin")?),
            Kind::NoAgent(_) => Self::NoAgent,
            Kind::AgentTooOld(level) => Self::AgentTooOld { level },
            Kind::VolumeMoving(volume) => Self::VolumeMoving(text(volume, "volume_moving")?),
            Kind::Things(shortfall) => Self::GenericResources {
                kind: text(shortfall.kind, "things.kind")?,
                missing: shortfall.missing,
            },
            Kind::Skew(skew) => Self::Skew {
                value: skew.value,
                skew: skew.ahead,
                limit: skew.limit,
            },
            Kind::Thing(resource) => Self::NamedResource {
                kind: text(resource.kind, "thing.kind")?,
                name: text(resource.name, "thing.name")?,
                holder: optional_id(resource.holder, "thing.holder")?,
            },
        })
    }
}

fn host_port(taken: wire::HostPortTaken) -> Result<Obstacle, InvalidField> {
    let holder = if taken.holder.is_empty() {
        None
    } else {
        Some(id(&taken.holder, "holder")?)
    };
    Ok(Obstacle::HostPort {
        port: port_or_zero(taken.port, "port")?,
        holder,
    })
}

//! Wire conversions for the reasons of decisions, and for the obstacles to placing a task on a node.
//!
//! The previous release rejects unknown kinds of reasons. A newer one is therefore sent twice: as text in
//! the kind `other`, and as structured data in the field `exact`, which it ignores.
//!
//! Each macro entry, `Domain = Wire { … }`, generates the conversions in both directions between a domain
//! type and its protobuf type. `macros.rs` has the full syntax.
//!
//! - In `oneofs!`, each line is `domain variant = oneof case`. `: Message { … }` is the case's payload, and
//!   `in "name"` is its name in error paths.
//! - `nested!` lets a type with handwritten conversions be a field of other messages.

use super::InvalidField;
use super::field::Convert;
use crate::level;
use crate::object::reason::{Obstacle, Reason};
use crate::wire;

oneofs! {
    Reason = reason::Kind {
        NoSuitableNode(obstacles) = NoSuitableNode: NoSuitableNode { obstacles },
        RestartDelay { delay_ms } = RestartDelayMs(delay_ms),
        AttemptsExhausted { attempts, max_attempts } =
            AttemptsExhausted: AttemptsExhausted { attempts, max_attempts },
        RestartNotRequired = ConditionMet: Nothing {},
        TaskEnded { exit_code, message } = TaskEnded: TaskEnded { exit_code, message } in "task_ended",
        NodeDown(node_down) = NodeDown(node_down),
        NodeRemoved(node_removed) = NodeRemoved(node_removed),
        NodeDrained(node_drained) = NodeDrained(node_drained),
        Rebalanced(rebalanced) = Rebalanced(rebalanced),
        NodeUnsuitable(node_id, obstacle) =
            NodeUnsuitable: NodeUnsuitable { node_id, obstacle } in "node_unsuitable",
        HostRebooted = HostRebooted: Nothing {},
        EngineRestarted = EngineRestarted: Nothing {},
        ContainerGone = ContainerGone: Nothing {},
        Updated = Updated: Nothing {},
        VolumeMoving(volume_moving) = VolumeMoving(volume_moving),
        VolumeBackup(volume_backup) = VolumeBackup(volume_backup),
        Displacing { node: node_id, tasks: task_ids } =
            Displacing: Displacing { node_id, task_ids } in "displacing",
        Displaced(displaced) = Displaced(displaced),
        UnconfirmedWriter { service, node: node_id, is_stopping, lease_ms } =
            UnconfirmedWriter: UnconfirmedWriter { service, node_id, is_stopping, lease_ms } in "unconfirmed_writer",
        StopWaits { service, wait } = StopWaits: StopWaits { service, wait } in "stop_waits",
        ReleaseFailed(release_failed) = ReleaseFailed(release_failed),
        ScaledDown = ScaledDown: Nothing {},
        ServiceRemoved = ServiceRemoved: Nothing {},
        Superseded(superseded) = Superseded(superseded),
        TooManyFailures { failed, total, last } =
            TooManyFailures: TooManyFailures { failed, total, last } in "too_many_failures",
        Operator(operator) = Operator(operator),
        Other(other) = Other(other),
        NetworkFull { network, part, used, size } =
            NetworkFull: NetworkFull { network, part, used, size } in "network_full",
        WaitsFor { service, condition, obstacle } =
            WaitsFor: WaitsFor { service, condition, obstacle } in "waits_for",
        MinAvailable { running, required: wanted } = MinAvailable: MinAvailable { running, wanted },
    }
    Obstacle = obstacle::Kind {
        NotReady = NotReady: Nothing {},
        Paused = Paused: Nothing {},
        Drained = Drained: Nothing {},
        Constraint(constraint) = Constraint(constraint),
        Platform(platform) = Platform(platform),
        Cpu { missing_nano_cpus } = MissingNanoCpus(missing_nano_cpus),
        Memory { missing_bytes } = MissingMemoryBytes(missing_bytes),
        Pids { missing } = MissingPids(missing),
        HostPort { port, holder } = HostPort: HostPortTaken { holder, port } in "host_port",
        MaxReplicas { limit } = MaxReplicas(limit),
        VolumeElsewhere { volume, node: node_id } =
            VolumeElsewhere: VolumeElsewhere { volume, node_id } in "volume_elsewhere",
        Plugin(plugin) = Plugin(plugin),
        NoAgent = NoAgent: Nothing {},
        AgentTooOld { level } = AgentTooOld(level),
        VolumeMoving(volume_moving) = VolumeMoving(volume_moving),
        VolumeBackup(volume_backup) = VolumeBackup(volume_backup),
        ApartFrom { service, across } = ApartFrom: ApartFrom { service, across } in "apart_from",
        KeptFor(kept_for) = KeptFor(kept_for),
        GenericResources { kind, missing } = Things: ThingsMissing { kind, missing } in "things",
        NamedResource { kind, name, holder } = Thing: ThingMissing { kind, name, holder } in "thing",
        Skew { value, skew: ahead, limit } = Skew: SkewReached { value, ahead, limit } in "skew",
    }
}

pairs! {
    (Obstacle, u32) = ObstacleCount { obstacle, nodes };
}

nested!(Reason = Reason, Obstacle = Obstacle);

impl From<&Reason> for wire::Reason {
    fn from(value: &Reason) -> Self {
        let exact = Self {
            kind: Some(value.into()),
            exact: None,
        };
        if level::missing_at(level::PREVIOUS, value).is_none() {
            return exact;
        }
        Self {
            kind: Some(wire::reason::Kind::Other(value.to_string())),
            exact: Some(Box::new(exact)),
        }
    }
}

impl TryFrom<wire::Reason> for Reason {
    type Error = InvalidField;
    fn try_from(value: wire::Reason) -> Result<Self, InvalidField> {
        // Fall back to the text if `exact` comes from a newer release and cannot be converted.
        if let Some(exact) = value.exact
            && let Ok(reason) = Self::try_from(*exact)
        {
            return Ok(reason);
        }
        Self::from_wire(value.kind, "kind")
    }
}

/// A reason inside another reason.
impl Convert<Box<wire::Reason>> for Reason {
    fn to_wire(&self) -> Box<wire::Reason> {
        Box::new(self.into())
    }

    fn from_wire(reason: Box<wire::Reason>, field: &str) -> Result<Self, InvalidField> {
        Self::from_wire(*reason, field)
    }
}

impl From<&Obstacle> for wire::Obstacle {
    fn from(value: &Obstacle) -> Self {
        Self {
            kind: value.to_wire(),
        }
    }
}

impl TryFrom<wire::Obstacle> for Obstacle {
    type Error = InvalidField;
    fn try_from(value: wire::Obstacle) -> Result<Self, InvalidField> {
        Self::from_wire(value.kind, "kind")
    }
}

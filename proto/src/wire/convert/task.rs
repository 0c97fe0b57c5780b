//! Wire conversions for tasks.

use super::FieldContext as _;
use super::InvalidField;
use super::checks::{
    bytes_at_most, enumeration, id, list, message, optional, optional_id, optional_text, optional_time, port,
    required, text,
};
use super::generic::{resources_from_wire, resources_to_wire};
use super::network::{addresses_from_wire, addresses_to_wire};
use crate::id::TaskId;
use crate::limits::MESSAGE_BYTES_MAX;
use crate::object::container_id::ContainerId;
use crate::object::reason::Reason;
use crate::object::task::{ConnectionDrain, Task, TaskPlan, TaskStatus};
use crate::time::Timestamp;
use crate::wire;

impl From<&Task> for wire::Task {
    fn from(task: &Task) -> Self {
        Self {
            id: task.id.to_string(),
            meta: Some((&task.meta).into()),
            plan: Some((&task.plan).into()),
            status: Some((&task.status).into()),
        }
    }
}

impl TryFrom<wire::Task> for Task {
    type Error = InvalidField;
    fn try_from(task: wire::Task) -> Result<Self, InvalidField> {
        Ok(Self {
            id: id(&task.id, "id")?,
            meta: message(task.meta, "meta")?,
            plan: TaskPlan::try_from(required(task.plan, "plan")?).in_field("plan")?,
            status: message(task.status, "status")?,
        })
    }
}

impl From<&TaskPlan> for wire::TaskPlan {
    fn from(plan: &TaskPlan) -> Self {
        Self {
            service: plan.service.to_string(),
            slot: Some((&plan.slot).into()),
            revision: plan.revision.to_string(),
            node: plan.node.map(|node| node.to_string()),
            desired: wire::DesiredState::from(plan.desired).into(),
            inherits: plan.inherits_from.map(|task| task.to_string()),
            replaces: plan.replaces().map(|(task, reason)| wire::Replaces {
                task: task.to_string(),
                reason: Some(reason.into()),
            }),
            start_after: plan.start_after().map(|(since, delay_ms)| wire::StartAfter {
                since_ms: since.as_ms(),
                delay_ms,
            }),
            pending: plan.pending.as_deref().map(Into::into),
            stop_reason: plan.stop_reason.as_deref().map(Into::into),
            stop_since_ms: plan.stop_since.map(Timestamp::as_ms),
            addresses: addresses_to_wire(&plan.addresses),
            leaving: plan.connection_drain.as_deref().map(Into::into),
            given: (!plan.generic_resources.is_empty()).then(|| resources_to_wire(&plan.generic_resources)),
            moves_to: plan.moves_to.map(|node| node.to_string()),
        }
    }
}

impl TryFrom<wire::TaskPlan> for TaskPlan {
    type Error = InvalidField;
    fn try_from(plan: wire::TaskPlan) -> Result<Self, InvalidField> {
        Ok(Self {
            service: id(&plan.service, "service")?,
            slot: message(plan.slot, "slot")?,
            revision: id(&plan.revision, "revision")?,
            node: optional_id(plan.node, "node")?,
            desired: enumeration::<wire::DesiredState, _>(plan.desired, "desired")?,
            inherits_from: optional_id(plan.inherits, "inherits")?,
            replaces: plan.replaces.map(replaces).transpose().in_field("replaces")?,
            start_after: plan
                .start_after
                .map(|after| Box::new((Timestamp::from_ms(after.since_ms), after.delay_ms))),
            pending: optional(plan.pending, "pending")?.map(Box::new),
            stop_reason: optional(plan.stop_reason, "stop_reason")?.map(Box::new),
            stop_since: optional_time(plan.stop_since_ms),
            addresses: addresses_from_wire(plan.addresses)?,
            connection_drain: optional(plan.leaving, "leaving")?.map(Box::new),
            generic_resources: resources_from_wire(plan.given.unwrap_or_default()).in_field("given")?,
            moves_to: optional_id(plan.moves_to, "moves_to")?,
        })
    }
}

impl From<&ConnectionDrain> for wire::Leaving {
    fn from(drain: &ConnectionDrain) -> Self {
        Self {
            since_ms: drain.since.as_ms(),
            quiet_since_ms: drain.acked_at.map(Timestamp::as_ms),
            unheard: drain.unacked.iter().map(ToString::to_string).collect(),
        }
    }
}

impl TryFrom<wire::Leaving> for ConnectionDrain {
    type Error = InvalidField;
    fn try_from(drain: wire::Leaving) -> Result<Self, InvalidField> {
        let unacked = drain.unheard.iter().map(|node| id(node, "unheard"));
        Ok(Self {
            since: Timestamp::from_ms(drain.since_ms),
            acked_at: optional_time(drain.quiet_since_ms),
            unacked: unacked.collect::<Result<_, _>>()?,
        })
    }
}

fn replaces(value: wire::Replaces) -> Result<Box<(TaskId, Reason)>, InvalidField> {
    let task = id(&value.task, "task")?;
    Ok(Box::new((task, message(value.reason, "reason")?)))
}

impl From<&TaskStatus> for wire::TaskStatus {
    fn from(status: &TaskStatus) -> Self {
        let ports = status
            .host_ports
            .iter()
            .map(|(container, node)| wire::ChosenPort {
                container_port: (*container).into(),
                node_port: (*node).into(),
            });
        Self {
            version: status.version,
            state: wire::TaskState::from(status.state).into(),
            since_ms: status.since.as_ms(),
            running_since_ms: status.running_since.map(Timestamp::as_ms),
            epoch: status.epoch,
            message: status.message.clone(),
            reason: status.reason.as_deref().map(Into::into),
            fault: wire::Fault::from(status.fault).into(),
            exit_code: status.exit_code,
            container: status.container.as_ref().map(ToString::to_string),
            healthy: status.healthy,
            host_ports: ports.collect(),
        }
    }
}

impl TryFrom<wire::TaskStatus> for TaskStatus {
    type Error = InvalidField;
    fn try_from(status: wire::TaskStatus) -> Result<Self, InvalidField> {
        bytes_at_most(&status.message, MESSAGE_BYTES_MAX).in_field("message")?;
        let ports: Vec<ChosenPort> = list(status.host_ports, "host_ports")?;
        Ok(Self {
            version: status.version,
            state: enumeration::<wire::TaskState, _>(status.state, "state")?,
            since: Timestamp::from_ms(status.since_ms),
            running_since: optional_time(status.running_since_ms),
            epoch: status.epoch,
            message: text(status.message, "message")?,
            reason: optional(status.reason, "reason")?.map(Box::new),
            fault: enumeration::<wire::Fault, _>(status.fault, "fault")?,
            exit_code: status.exit_code,
            container: optional_text(status.container, "container")?
                .as_deref()
                .map(ContainerId::from),
            healthy: status.healthy,
            host_ports: ports.into_iter().map(|ChosenPort(pair)| pair).collect(),
        })
    }
}

/// A newtype for a pair of container port and node port, so that it can implement `TryFrom`.
struct ChosenPort((u16, u16));

impl TryFrom<wire::ChosenPort> for ChosenPort {
    type Error = InvalidField;
    fn try_from(value: wire::ChosenPort) -> Result<Self, InvalidField> {
        let container_port = port(value.container_port, "container_port")?;
        Ok(Self((container_port, port(value.node_port, "node_port")?)))
    }
}

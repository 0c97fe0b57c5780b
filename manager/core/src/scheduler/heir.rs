//! Decides whether a replacement task may reuse (inherit) its predecessor's reservation. The two tasks then
//! count once against the node's capacity, and cannot run at the same time.

use shoal_proto::id::{NodeId, TaskId};
use shoal_proto::reason::Reason;
use shoal_proto::service::TaskTemplate;
use shoal_proto::task::Task;
use shoal_proto::update::UpdateOrder;

use super::volumes;
use crate::orchestrator::draft::Draft;
use crate::orchestrator::update::order_of;

/// Whether a replacement may reuse the reservation of the given task on the given node.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Heir {
    /// The reservation cannot be reused.
    No,
    /// Try the predecessor's reservation before any other node.
    First(TaskId, NodeId),
    /// Reuse the predecessor's reservation only if no node has free capacity.
    Last(TaskId, NodeId),
}

impl Heir {
    /// Determines the reuse mode for `task`. Only a replacement created by an update can reuse a reservation.
    #[must_use]
    pub fn of(draft: &Draft<'_>, template: &TaskTemplate, task: &Task) -> Self {
        let Some((old, Reason::Updated)) = task.plan.replaces() else {
            return Self::No;
        };
        let Some(old) = draft.task(old).filter(|old| !old.status.state.is_terminal()) else {
            return Self::No;
        };
        let Some(node) = old.plan.node else {
            return Self::No;
        };
        let order = draft
            .service(task.plan.service)
            .map_or(UpdateOrder::StopFirst, |s| order_of(&s));
        let alone = volumes::is_exclusive(template);
        if order == UpdateOrder::StopFirst || alone || !old.plan.desired.wants_to_run() {
            return Self::First(old.id, node);
        }
        Self::Last(old.id, node)
    }

    /// Returns the task that holds the reusable reservation.
    #[must_use]
    pub const fn old(self) -> Option<TaskId> {
        match self {
            Self::No => None,
            Self::First(old, _) | Self::Last(old, _) => Some(old),
        }
    }
}

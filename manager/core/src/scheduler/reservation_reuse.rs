//! Decides whether a replacement task may reuse (inherit) its predecessor's reservation. The two tasks then
//! count once against the node's capacity, and cannot run at the same time.

use shoal_proto::id::{NodeId, TaskId};
use shoal_proto::object::reason::Reason;
use shoal_proto::object::service::TaskTemplate;
use shoal_proto::object::task::Task;

use crate::draft::Draft;
use crate::state::predicates::handover;

/// Whether a replacement may reuse the reservation of the given task on the given node.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ReservationReuse {
    /// The reservation cannot be reused.
    Never,
    /// Try the predecessor's reservation before any other node.
    Preferred(TaskId, NodeId),
    /// Reuse the predecessor's reservation only if no node has free capacity.
    Fallback(TaskId, NodeId),
}

impl ReservationReuse {
    /// Determines the reuse mode for `task`. Only a replacement created by an update can reuse a reservation.
    pub fn for_task(draft: &Draft<'_>, template: &TaskTemplate, task: &Task) -> Self {
        let Some((old, Reason::Updated)) = task.plan.replaces() else {
            return Self::Never;
        };
        let Some(old) = draft.task(old).filter(|old| !old.status.state.is_terminal()) else {
            return Self::Never;
        };
        let Some(node) = old.plan.node else {
            return Self::Never;
        };
        let stops_first = draft.service(task.plan.service).is_none_or(|service| {
            handover(draft.state, &service, old, template)
                .placement_obstacle()
                .is_some()
        });
        if stops_first || !old.plan.desired.wants_to_run() {
            return Self::Preferred(old.id, node);
        }
        Self::Fallback(old.id, node)
    }

    /// Returns the task that holds the reusable reservation.
    pub const fn old(self) -> Option<TaskId> {
        match self {
            Self::Never => None,
            Self::Preferred(old, _) | Self::Fallback(old, _) => Some(old),
        }
    }
}

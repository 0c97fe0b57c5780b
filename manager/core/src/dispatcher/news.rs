//! Classifies the events that concern one node by their effect on its assignments. Does not read the state.

use std::collections::BTreeSet;
use std::sync::Arc;

use shoal_proto::id::{NodeId, ServiceId, TaskId};
use shoal_proto::view::View;

use super::view::is_told_apart;
use crate::orchestrator::slot::is_open;
use crate::state::{Batch, Event, Object};

/// The events between two states, grouped by the part of an assignment set that they affect.
#[derive(Debug, Default)]
pub struct News<'e> {
    /// Assigned tasks that changed only in their status and did not become terminal.
    pub(super) reported: Vec<(NodeId, TaskId)>,
    /// Assigned tasks that were created, were deleted, became terminal or have a changed plan.
    pub(super) planned: Vec<(NodeId, TaskId)>,
    /// Services with a changed name, stack or labels.
    pub(super) described: BTreeSet<ServiceId>,
    /// Network events.
    pub(super) networks: Vec<&'e Event>,
    /// Events that may change a network view.
    pub(super) views: Vec<&'e Event>,
}

impl<'e> News<'e> {
    /// Classifies the events that concern the node with this view. Returns `None` if its whole set must be
    /// recomputed.
    #[must_use]
    pub fn of(batches: &'e [Arc<Batch>], view: &View) -> Option<Self> {
        let mut news = Self::default();
        for event in batches.iter().flat_map(|batch| batch.concerning(view)) {
            match event.object() {
                Object::Cluster(_) | Object::Registry(_) => return None,
                Object::Task(task) => {
                    let told = if is_reported(event) {
                        &mut news.reported
                    } else {
                        &mut news.planned
                    };
                    told.extend(task.plan.node.map(|node| (node, task.id)));
                }
                Object::Service(service) if is_described_anew(event) => {
                    news.described.insert(service.id);
                }
                Object::Network(_) => news.networks.push(event),
                _ => {}
            }
            if is_told_apart(event) {
                news.views.push(event);
            }
        }
        Some(news)
    }
}

/// Returns whether `event` is only a status report that leaves the task as terminal or non-terminal as
/// before. A plan change would raise `meta.version`.
fn is_reported(event: &Event) -> bool {
    match (event.before(), event.after()) {
        (Some(Object::Task(before)), Some(Object::Task(after))) => {
            before.meta.version == after.meta.version && is_open(before) == is_open(after)
        }
        _ => false,
    }
}

/// Returns whether `event` changes the service metadata that assignments include.
fn is_described_anew(event: &Event) -> bool {
    match (event.before(), event.after()) {
        (Some(Object::Service(before)), Some(Object::Service(after))) => {
            before.name != after.name
                || before.stack != after.stack
                || before.settings.labels != after.settings.labels
        }
        _ => true,
    }
}

//! Classifies the events that concern one node by their effect on its assignments. Does not read the state.
//!
//! A node's assignment set holds its tasks, their networks, and its network view: the services and endpoints
//! that the node must reach. `AssignmentSet::update` uses a `ChangeSet` to recompute only the affected parts.

use std::collections::BTreeSet;
use std::sync::Arc;

use shoal_proto::id::{NodeId, ServiceId, TaskId};
use shoal_proto::net::view::View;

use super::view::may_change_views;
use crate::state::predicates::{is_unfinished, update_order};
use crate::state::{AgentInput, EventBatch, Object, StateEvent};

/// The events between two states, grouped by the part of an assignment set that they affect.
#[derive(Debug, Default)]
pub struct ChangeSet<'e> {
    /// Assigned tasks that changed only in their status and did not become terminal.
    pub(super) status_changes: Vec<(NodeId, TaskId)>,
    /// Assigned tasks that were created, were deleted, became terminal or have a changed plan (the part of a
    /// task that the leader writes).
    pub(super) plan_changes: Vec<(NodeId, TaskId)>,
    /// Services with a changed name, stack, labels, credentials or treatment of data.
    pub(super) metadata_changes: BTreeSet<ServiceId>,
    pub(super) networks: Vec<&'e StateEvent>,
    /// Events that may change a network view.
    pub(super) views: Vec<&'e StateEvent>,
}

impl<'e> ChangeSet<'e> {
    /// Classifies the events that concern the node with this view. Returns `None` if its whole set must be
    /// recomputed.
    pub fn from_batches(batches: &'e [Arc<EventBatch>], view: &View) -> Option<Self> {
        let mut changes = Self::default();
        for event in batches.iter().flat_map(|batch| batch.relevant_to(view)) {
            match event.object().agent_input() {
                Some(AgentInput::Cluster) if changes_cluster_settings(event) => return None,
                Some(AgentInput::Registry | AgentInput::Volume(_)) => return None,
                Some(AgentInput::Task(task)) => {
                    let list = if is_status_only(event) {
                        &mut changes.status_changes
                    } else {
                        &mut changes.plan_changes
                    };
                    list.extend(task.plan.node.map(|node| (node, task.id)));
                }
                Some(AgentInput::Service(service)) if changes_service_metadata(event) => {
                    changes.metadata_changes.insert(service.id);
                }
                Some(AgentInput::Network(_)) => changes.networks.push(event),
                Some(AgentInput::Cluster | AgentInput::Service(_) | AgentInput::Node(_)) | None => {}
            }
            if may_change_views(event) {
                changes.views.push(event);
            }
        }
        Some(changes)
    }
}

/// Returns whether `event` changes a field of the cluster object that assignments depend on. Every join writes
/// other fields.
fn changes_cluster_settings(event: &StateEvent) -> bool {
    match (event.before(), event.after()) {
        (Some(Object::Cluster(before)), Some(Object::Cluster(after))) => {
            before.spec != after.spec
                || before.encryption != after.encryption
                || before.level != after.level
                || before.incarnation != after.incarnation
                || before.restore != after.restore
        }
        _ => true,
    }
}

/// Returns whether `event` is only a status report that leaves the task as terminal or non-terminal as
/// before. A plan change would raise `meta.version`.
fn is_status_only(event: &StateEvent) -> bool {
    match (event.before(), event.after()) {
        (Some(Object::Task(before)), Some(Object::Task(after))) => {
            before.meta.version == after.meta.version && is_unfinished(before) == is_unfinished(after)
        }
        _ => false,
    }
}

/// Returns whether `event` changes the service metadata that assignments include.
fn changes_service_metadata(event: &StateEvent) -> bool {
    match (event.before(), event.after()) {
        (Some(Object::Service(before)), Some(Object::Service(after))) => {
            before.name != after.name
                || before.stack != after.stack
                || before.settings.labels != after.settings.labels
                || before.settings.data != after.settings.data
                || before.good_revision.is_some() != after.good_revision.is_some()
                || before.settings.mode.is_single() != after.settings.mode.is_single()
                || before.settings.release.is_some() != after.settings.release.is_some()
                || update_order(before) != update_order(after)
                || before.docker_write.is_some() != after.docker_write.is_some()
                || before.registry_credentials != after.registry_credentials
        }
        _ => true,
    }
}

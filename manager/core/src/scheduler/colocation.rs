//! Chooses the node for a service's new data, so that the services that need the same data can all run.
//!
//! ```text
//! db ── db_data ── backup ── files ── app
//! ```
//!
//! `db` and `app` share nothing, but `backup` can run only where both volumes are. So the first of the three to be placed
//! takes a node that suits them all, and the others follow it. This is a preference: a task that does not fit there is
//! placed like any other.

use std::collections::BTreeSet;

use shoal_proto::id::{NodeId, ServiceId};
use shoal_proto::object::service::{SlotKey, TaskTemplate};
use shoal_proto::object::task::Task;

use super::data::{TaskData, named_volumes};
use super::filter::{VolumeBinding, VolumeLocation};
use super::rejections::rejecting_nodes;
use crate::draft::Draft;
use crate::state::predicates::{is_global, is_unfinished};
use crate::state::{ObjectKey, State};

/// Returns the nodes that a task whose data has no place yet should try first, or `None` if all are equal.
pub(super) fn preference(draft: &Draft<'_>, template: &TaskTemplate, task: &Task) -> Option<VolumeBinding> {
    let state = draft.state;
    let own = TaskData::of_task(state, task, template);
    let has_data = named_volumes(template).next().is_some() || own.binds().next().is_some();
    if !has_data || task.plan.slot != SlotKey::Number(1) {
        return None;
    }
    let partners = partners(state, task.plan.service, own)?;
    let mut nodes: BTreeSet<NodeId> = partners
        .iter()
        .flat_map(|(service, data)| places(draft, *service, *data))
        .collect();
    if nodes.is_empty() {
        nodes.extend(state.nodes().map(|node| node.id));
        for (_, data) in &partners {
            nodes.retain(|node| data.suits(*node));
        }
    }
    let rejecting = rejecting_nodes(state, task);
    nodes.retain(|node| !rejecting.contains(node));
    Some(VolumeBinding::Pinned(vec![VolumeLocation {
        volume: String::new(),
        holder: *nodes.first()?,
        nodes,
    }]))
}

/// Returns the other services of the stack that data ties to `service`, directly or through others, if there are any.
fn partners<'a>(
    state: &'a State,
    service: ServiceId,
    own: TaskData<'a>,
) -> Option<Vec<(ServiceId, TaskData<'a>)>> {
    let members = state.stack_members(state.service(service)?.stack?);
    let others = members.filter_map(|key| match key {
        ObjectKey::Service(id) if *id != service => state.service(*id),
        _ => None,
    });
    let mut others: Vec<_> = others
        .filter(|other| other.removed_at.is_none() && !is_global(other))
        .filter_map(|other| {
            Some((
                other.id,
                TaskData::of_revision(state, state.revision(other.revision)?),
            ))
        })
        .collect();
    let (mut group, mut unvisited) = (Vec::new(), vec![own]);
    while let Some(data) = unvisited.pop() {
        for partner in others.extract_if(.., |(_, other)| data.shares_with(*other)) {
            unvisited.push(partner.1);
            group.push(partner);
        }
    }
    (!group.is_empty()).then_some(group)
}

/// Returns the nodes of a service's data and of its active tasks, with those of this step.
fn places(draft: &Draft<'_>, service: ServiceId, data: TaskData<'_>) -> Vec<NodeId> {
    let placed = draft.placed.iter().filter_map(|(id, _)| draft.task(*id));
    let tasks = draft
        .state
        .tasks_of_service(service)
        .map(AsRef::as_ref)
        .chain(placed);
    let active = tasks.filter(|task| {
        task.plan.service == service && task.plan.desired.wants_to_run() && is_unfinished(task)
    });
    let records = data.names().flat_map(|name| draft.state.volumes_named(name));
    let in_use = records
        .filter(|volume| !volume.is_spare())
        .map(|volume| volume.node);
    in_use.chain(active.filter_map(|task| task.plan.node)).collect()
}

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

use shoal_proto::id::{NodeId, ServiceId, StackId};
use shoal_proto::object::node::{Availability, Node, NodeState};
use shoal_proto::object::service::{SlotKey, TaskTemplate};
use shoal_proto::object::task::Task;
use shoal_proto::spec::container::Mount;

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
    let mut others = members(state, state.service(task.plan.service)?.stack?);
    others.retain(|(service, _)| *service != task.plan.service);
    let partners = take_partners(&mut others, own, TaskData::shares_with);
    if partners.is_empty() {
        return None;
    }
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

/// Volumes that must be on one node, because services mount them together.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct VolumeGroup {
    pub volumes: BTreeSet<String>,
    pub services: Vec<ServiceId>,
    /// The ready nodes that suit all the services, and have as much of their data as any other node.
    pub nodes: Vec<NodeId>,
}

/// Returns the nodes on which a stack's volumes can be filled before any task starts. Host paths form no group, because
/// constraints may separate the services that share one.
pub fn volume_groups(state: &State, stack: StackId) -> Vec<VolumeGroup> {
    let shares_volume = |one: TaskData<'_>, other: TaskData<'_>| {
        named_volumes(one.template).any(|name| named_volumes(other.template).any(|theirs| theirs == name))
    };
    let (mut rest, mut groups) = (members(state, stack), Vec::new());
    while let Some(first) = rest.pop() {
        let mut group = take_partners(&mut rest, first.1, shares_volume);
        group.push(first);
        let mounts = group.iter().flat_map(|(_, data)| &data.template.container.mounts);
        let volumes = BTreeSet::from_iter(mounts.filter_map(Mount::volume).map(str::to_owned));
        if !volumes.is_empty() {
            groups.push(VolumeGroup {
                volumes,
                services: group.iter().map(|(service, _)| *service).collect(),
                nodes: nodes_for(state, &group),
            });
        }
    }
    groups
}

fn nodes_for(state: &State, group: &[Member<'_>]) -> Vec<NodeId> {
    let names = BTreeSet::from_iter(group.iter().flat_map(|(_, data)| data.names()));
    let held = |node: &Node| {
        let records = names.iter().flat_map(|name| state.volumes_named(name));
        records
            .filter(|volume| volume.node == node.id && !volume.is_spare())
            .count()
    };
    let most_held = state.nodes().map(|node| held(node)).max();
    let suitable = state.nodes().filter(|node| {
        node.status.state == NodeState::Ready
            && node.plan.availability != Availability::Drain
            && node.plan.removing_since.is_none()
            && Some(held(node)) == most_held
            && group.iter().all(|(_, data)| data.suits(node.id))
    });
    suitable.map(|node| node.id).collect()
}

type Member<'a> = (ServiceId, TaskData<'a>);

/// Returns the services of a stack that data can tie to a node.
fn members(state: &State, stack: StackId) -> Vec<Member<'_>> {
    let services = state.stack_members(stack).filter_map(|key| match key {
        ObjectKey::Service(id) => state.service(*id),
        _ => None,
    });
    services
        .filter(|service| service.removed_at.is_none() && !is_global(service))
        .filter_map(|service| {
            Some((
                service.id,
                TaskData::of_revision(state, state.revision(service.revision)?),
            ))
        })
        .collect()
}

/// Removes from `others` the services that are tied to `own`, directly or through others, and returns them.
fn take_partners<'a>(
    others: &mut Vec<Member<'a>>,
    own: TaskData<'a>,
    is_tied: impl Fn(TaskData<'a>, TaskData<'a>) -> bool,
) -> Vec<Member<'a>> {
    let (mut group, mut unvisited) = (Vec::new(), vec![own]);
    while let Some(data) = unvisited.pop() {
        for partner in others.extract_if(.., |(_, other)| is_tied(data, *other)) {
            unvisited.push(partner.1);
            group.push(partner);
        }
    }
    group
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

//! Decides which nodes get an image ahead of a task, and from which nodes they may copy it.
//!
//! | a node needs the image | it gets it from |
//! | --- | --- |
//! | for a task | the registry, or else another node |
//! | for an update that has not reached it yet | the same |
//! | as a spare, in case the only other node with the image is lost | that node, or else the registry |
//!
//! The state holds no inventory of images. These functions name the nodes to query.

use std::collections::BTreeSet;
use std::hash::{BuildHasher as _, BuildHasherDefault, DefaultHasher};
use std::sync::Arc;

use shoal_proto::id::{NodeId, OperatorId, RevisionId, ServiceId, TaskId};
use shoal_proto::object::Actor;
use shoal_proto::object::node::{Node, NodeState};
use shoal_proto::object::operator::{Operator, OperatorRole};
use shoal_proto::object::service::{Revision, Service};
use shoal_proto::object::task::Task;
use shoal_proto::object::update::RolloutState;
use shoal_proto::spec::command::RUN_LABEL;
use shoal_proto::spec::container::PullPolicy;
use shoal_proto::spec::image::{IMAGE_SOURCE_LABEL, comparison_key};

use crate::ops::access::Permissions;

use crate::scheduler::data::TaskData;
use crate::scheduler::filter::{PlacementRequest, availability_obstacle};
use crate::state::predicates::{has_started, is_global, is_running, is_unfinished, node_of, rollout_state};
use crate::state::{ObjectKey, State};

/// The disk space that a spare must leave free.
const FREE_BYTES_MIN: u64 = 2 << 30;
/// The most disk space that a load takes, as a multiple of the size that the source reports. That may be the compressed
/// size, and the classic image store unpacks the archive before it reads it.
const LOAD_FACTOR: u64 = 4;
/// Maximum number of nodes that are queried for one spare.
const CANDIDATES_MAX: usize = 16;

/// The reason why a node may not copy an image.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum CopyRefusal {
    #[error("an image without a digest is not copied between nodes")]
    MovableTag,
    #[error("another stack's image is not copied between nodes for this deployer")]
    ForeignImage,
}

/// Returns the revision of a task, if `node` has yet to run that task.
pub fn needed_for_task(state: &State, node: NodeId, task: TaskId) -> Option<&Arc<Revision>> {
    let task = state.task(task).filter(|task| task.plan.node == Some(node))?;
    let revision = state.revision(task.plan.revision)?;
    (is_unfinished(task) && task.plan.desired.wants_to_run()).then_some(revision)
}

/// Returns the nodes from which `to` may copy the revision's image, if they have it.
pub fn sources(state: &State, revision: &Revision, to: NodeId) -> Result<Vec<NodeId>, CopyRefusal> {
    if !revision.template.container.has_fixed_image() {
        return Err(CopyRefusal::MovableTag);
    }
    if is_foreign(state, revision) {
        return Err(CopyRefusal::ForeignImage);
    }
    let platform = |id| {
        let description = state.node(id)?.status.description.as_ref()?;
        Some((&description.os, &description.arch))
    };
    let mut nodes = trusted_nodes(state, revision);
    nodes.retain(|node| *node != to && platform(*node) == platform(to));
    Ok(nodes)
}

/// Returns the ready nodes that may run the service, or have done so. An archive cannot be checked against a registry's
/// digest, so any other node could use a copy to run its own code in the service.
fn trusted_nodes(state: &State, revision: &Revision) -> Vec<NodeId> {
    // An update that changes the constraints finds the spare on a node that the earlier ones allow.
    let revisions = [revision].into_iter().chain(good_with_image(state, revision));
    let placements =
        Vec::from_iter(revisions.map(|revision| PlacementRequest::for_template(&revision.template)));
    let is_allowed = |node: &Node| {
        placements
            .iter()
            .any(|placement| placement.suitability_obstacle(node).is_none())
    };
    let used = used_nodes(state, revision);
    let nodes = state.nodes().filter(|node| {
        node.status.state == NodeState::Ready && (used.contains(&node.id) || is_allowed(node))
    });
    nodes.map(|node| node.id).collect()
}

fn used_nodes(state: &State, revision: &Revision) -> BTreeSet<NodeId> {
    let tasks = state.tasks_of_service(revision.service);
    let mut used: BTreeSet<NodeId> = tasks.filter_map(|task| task.plan.node).collect();
    // `shoal run --service` borrows the image of a service, and may be confined to other nodes.
    let container = &revision.template.container;
    if container.is_uploaded() && container.labels.contains_key(RUN_LABEL) {
        let lenders = state.tasks().filter(|task| has_image_of(state, task, revision));
        used.extend(lenders.filter_map(|task| task.plan.node));
    }
    // `stack deploy --images-from` requests the very image that runs in another stack, and so trusts that stack's nodes.
    let source = container.labels.get(IMAGE_SOURCE_LABEL);
    if let Some(stack) = source.and_then(|name| state.stack_named(name)) {
        let tasks = state
            .stack_services(stack.id)
            .flat_map(|service| state.tasks_of_service(service.id));
        let lenders = tasks.filter(|task| has_image_of(state, task, revision));
        used.extend(lenders.filter_map(|task| task.plan.node));
    }
    used
}

/// Returns whether a task's image is that of `revision`.
fn has_image_of(state: &State, task: &Task, revision: &Revision) -> bool {
    let template = state.template_of(task);
    template
        .is_some_and(|own| own.container.image_reference() == revision.template.container.image_reference())
}

/// Returns the service's last good revision, if it has the image of `revision`.
fn good_with_image<'s>(state: &'s State, revision: &Revision) -> Option<&'s Revision> {
    let good = state.revision(state.service(revision.service)?.good_revision?)?;
    (good.template.container.image_reference() == revision.template.container.image_reference())
        .then_some(good)
}

/// Returns whether the service has run the revision's image, which shows that its deployer has access to it.
fn has_run(state: &State, revision: &Revision) -> bool {
    good_with_image(state, revision).is_some()
        || state
            .tasks_of_service(revision.service)
            .any(|task| has_started(task) && has_image_of(state, task, revision))
}

/// Returns whether a service of another owner uses the image, and none of the revision's own owner has run it.
fn is_foreign(state: &State, revision: &Revision) -> bool {
    let image = revision.template.container.image_reference();
    let stack_of = |service: ServiceId| state.service(service)?.stack;
    let (own, foreign): (Vec<_>, Vec<_>) = state
        .revisions()
        .filter(|other| comparison_key(&other.template.container.image_reference()) == comparison_key(&image))
        .partition(|other| {
            other.service == revision.service
                || stack_of(other.service).is_some_and(|stack| stack_of(revision.service) == Some(stack))
                || author_manages(state, revision, other.service)
        });
    !foreign.is_empty() && !own.into_iter().any(|own| has_run(state, own))
}

/// Returns whether the operator who created `revision` may manage a service.
fn author_manages(state: &State, revision: &Revision, service: ServiceId) -> bool {
    let Actor::Operator(author) = &revision.meta.cause.actor else {
        return false;
    };
    let manages = |operator: &Arc<Operator>| {
        operator.rights.role == OperatorRole::Admin
            || Permissions::new(state, operator)
                .check_managed(&ObjectKey::Service(service))
                .is_ok()
    };
    // A name can be used again after a revocation.
    let mut records = state
        .operators()
        .filter(|operator| operator.display_name() == *author)
        .peekable();
    match records.peek() {
        Some(_) => records.all(manages),
        // The local socket and the contexts of the shared token are admins without a record.
        None => author.starts_with("local:") || author.parse::<OperatorId>().is_ok(),
    }
}

/// Returns the revisions whose image should be on two nodes, unless running tasks show that it is. An uploaded image
/// always needs a spare, because no registry has it. One without a digest cannot get a spare, which the status then notes.
pub fn needing_spares(state: &State) -> Vec<&Arc<Revision>> {
    let services = state.services().filter(|service| service.removed_at.is_none());
    let revisions = services.flat_map(|service| {
        let ids: BTreeSet<_> = service
            .good_revision
            .into_iter()
            .chain([service.revision])
            .collect();
        let revisions = ids.into_iter().filter_map(|id| state.revision(id));
        revisions.filter(|revision| {
            let template = &revision.template;
            let can_move = !is_global(service) && !TaskData::of_revision(state, revision).is_node_bound();
            template.container.is_uploaded()
                || (state.cluster_spec().spare_images && can_move && has_run(state, revision))
        })
    });
    let runs_on_two_nodes = |revision: &Revision| {
        let tasks = state.tasks_of_service(revision.service);
        let mut nodes = tasks
            .filter(|task| is_running(state, task) && has_image_of(state, task, revision))
            .map(|task| task.plan.node);
        nodes.next().is_some_and(|first| nodes.any(|node| node != first))
    };
    revisions
        .filter(|revision| !state.is_paused() && !runs_on_two_nodes(revision))
        .collect()
}

/// Returns the nodes to query for a spare of the revision's image. In a large cluster, these are the nodes that have run
/// the service and a stable sample of the others. An uploaded image may be on any node.
pub fn spare_candidates(state: &State, revision: &Revision) -> Vec<NodeId> {
    let mut nodes = trusted_nodes(state, revision);
    if nodes.len() > CANDIDATES_MAX && !revision.template.container.is_uploaded() {
        let used = used_nodes(state, revision);
        let hasher = BuildHasherDefault::<DefaultHasher>::default();
        nodes.sort_by_cached_key(|node| (!used.contains(node), hasher.hash_one((revision.service, node))));
        nodes.truncate(CANDIDATES_MAX);
    }
    nodes
}

/// Chooses the node for a spare of the image on `holder`. `free_bytes` has the nodes that lack the image.
pub fn choose_spare(
    state: &State,
    revision: &Revision,
    (holder, size_bytes): (NodeId, u64),
    free_bytes: impl Iterator<Item = (NodeId, u64)>,
) -> Option<NodeId> {
    let placement = PlacementRequest::for_template(&revision.template);
    let needed = size_bytes
        .saturating_mul(LOAD_FACTOR)
        .saturating_add(FREE_BYTES_MIN);
    let candidates = free_bytes.filter(|&(id, free)| {
        free >= needed
            && state.node(id).is_some_and(|node| can_take_task(&placement, node))
            && sources(state, revision, id).is_ok_and(|sources| sources.contains(&holder))
    });
    candidates.max_by_key(|(_, free)| *free).map(|(id, _)| id)
}

fn can_take_task(placement: &PlacementRequest<'_>, node: &Node) -> bool {
    availability_obstacle(node).is_none() && placement.suitability_obstacle(node).is_none()
}

fn is_updating(state: &State, service: &Service) -> bool {
    rollout_state(service) == RolloutState::Running && service.removed_at.is_none() && !state.is_paused()
}

/// Returns whether a rollout to this revision is running.
pub fn is_rolling_out(state: &State, id: RevisionId) -> bool {
    let service = state
        .revision(id)
        .and_then(|revision| state.service(revision.service));
    service.is_some_and(|service| service.revision == id && is_updating(state, service))
}

/// Returns the revision of each running rollout, with the nodes whose tasks have another image. Their replacements
/// usually start on the same nodes.
pub fn prefetches(state: &State) -> Vec<(&Arc<Revision>, NodeId)> {
    let mut prefetches = Vec::new();
    let updating = state.services().filter(|service| is_updating(state, service));
    for revision in updating.filter_map(|service| state.revision(service.revision)) {
        let container = &revision.template.container;
        if container.pull == PullPolicy::Never && !container.has_fixed_image() {
            continue;
        }
        let placement = PlacementRequest::for_template(&revision.template);
        let tasks = state.tasks_of_service(revision.service);
        let (new, old): (Vec<_>, Vec<_>) = tasks
            .filter(|task| task.plan.desired.wants_to_run())
            .partition(|task| has_image_of(state, task, revision));
        // A node with a new task is getting the image already.
        let mut nodes: BTreeSet<NodeId> = new.iter().filter_map(|task| task.plan.node).collect();
        for node in old.into_iter().filter_map(|task| node_of(state, task)) {
            if nodes.insert(node.id) && can_take_task(&placement, node) {
                prefetches.push((revision, node.id));
            }
        }
    }
    prefetches
}

#[cfg(test)]
mod tests;

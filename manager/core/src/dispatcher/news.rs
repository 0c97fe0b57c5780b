//! Sorts the events that concern one node by their effect on its assignments. Reads no state.

use std::collections::BTreeSet;
use std::sync::Arc;

use shoal_proto::id::{NodeId, ServiceId, TaskId};
use shoal_proto::view::View;

use super::view::is_told_apart;
use crate::orchestrator::slot::is_open;
use crate::state::{Batch, Event, Object};

/// What lies between two states, sorted by whom it concerns.
#[derive(Debug, Default)]
pub struct News<'e> {
    /// Tasks with a node that were only reported on: the same is asked of them as before.
    pub(super) reported: Vec<(NodeId, TaskId)>,
    /// Tasks with a node that came, went, ended, or are asked something else.
    pub(super) planned: Vec<(NodeId, TaskId)>,
    /// Services of which something else is said to their tasks.
    pub(super) described: BTreeSet<ServiceId>,
    /// What became of networks.
    pub(super) networks: Vec<&'e Event>,
    /// What may change the view of some node.
    pub(super) views: Vec<&'e Event>,
}

impl<'e> News<'e> {
    /// Sorts the events that concern the node with this view. `None` if its whole set must be recomputed.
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

/// Whether an agent's report alone changed a task, and it goes on. What is asked of a task has a version of its own.
fn is_reported(event: &Event) -> bool {
    match (event.before(), event.after()) {
        (Some(Object::Task(before)), Some(Object::Task(after))) => {
            before.meta.version == after.meta.version && is_open(before) == is_open(after)
        }
        _ => false,
    }
}

/// Whether something else is said of a service's tasks.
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

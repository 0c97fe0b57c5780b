//! Incremental updates of a network view. The result equals recomputing the view and diffing it, but the cost
//! is proportional to the changes.

use std::collections::{BTreeMap, BTreeSet};

use shoal_proto::id::{NetworkId, ServiceId, TaskId};
use shoal_proto::view::{Endpoint, Parts, View, ViewChange};

use super::{Sight, is_there};
use crate::orchestrator::evict::is_lost;
use crate::state::{Event, Object, State};

/// Applies `events` to `view` and returns the changes. The caller passes only the events that can change a
/// view.
///
/// Returns `None` and leaves `view` untouched if the node's set of attached networks has changed. The caller
/// must then recompute the view.
pub fn follow(view: &mut View, state: &State, events: &[&Event]) -> Option<ViewChange> {
    let sight = Sight::of(state, view.node);
    let is_own = |event: &&Event| event.object().node() == Some(view.node);
    if events.iter().any(is_own) && *sight.carried() != carried(view) {
        return None;
    }
    let mut change = ViewChange::none(view.node);
    change.peers = view.peers_change_to(state.peers());
    view.peers = state.peers().clone();
    let mut touched = Touched::default();
    for event in events {
        if sight.is_concerned(view, event) {
            touched.note(state, event);
        }
    }
    for id in touched.peopled {
        let is_seen = state.service(id).is_some_and(|service| sight.sees(service));
        if is_seen != view.services.contains_key(&id) {
            touched.services.insert(id);
        }
    }
    for id in touched.services {
        follow_service(&sight, view, &mut change, (id, &mut touched.tasks));
    }
    for id in touched.tasks {
        let task = state.task(id);
        let service = task.and_then(|task| view.services.get(&task.plan.service));
        let endpoint = task
            .zip(service)
            .and_then(|(task, service)| sight.endpoint(task, service));
        let mesh = |endpoint: Option<&Endpoint>| endpoint.and_then(|endpoint| endpoint.mesh);
        let (was, is) = (mesh(view.endpoints.get(&id)), mesh(endpoint.as_ref()));
        if was != is {
            touched.meshes.extend(was.into_iter().chain(is));
        }
        set(&mut view.endpoints, &mut change.endpoints, id, endpoint);
    }
    for id in touched.meshes {
        if sight.uses(view, id) != view.networks.contains_key(&id) {
            touched.networks.insert(id);
        }
    }
    for id in touched.networks {
        let network = state.network(id).filter(|_| sight.uses(view, id));
        let network = network.and_then(|network| sight.network(network, view.overlay.prefix));
        set(&mut view.networks, &mut change.networks, id, network);
    }
    Some(change)
}

/// Returns the networks of the node's own tasks, according to `view`.
fn carried(view: &View) -> BTreeSet<NetworkId> {
    let own = view
        .endpoints
        .values()
        .filter(|endpoint| endpoint.node == view.node);
    own.flat_map(|endpoint| endpoint.addresses.keys().copied())
        .collect()
}

/// The entries of a view that must be recomputed.
#[derive(Default)]
struct Touched {
    services: BTreeSet<ServiceId>,
    /// Services that gained or lost a task. A service's visibility depends on where its tasks are, not on
    /// their readiness.
    peopled: BTreeSet<ServiceId>,
    tasks: BTreeSet<TaskId>,
    networks: BTreeSet<NetworkId>,
    /// Routing mesh networks that gained or lost an endpoint.
    meshes: BTreeSet<NetworkId>,
}

impl Touched {
    fn note(&mut self, state: &State, event: &Event) {
        match event.object() {
            Object::Task(task) => {
                self.tasks.insert(task.id);
                let there =
                    |object: Option<&Object>| matches!(object, Some(Object::Task(task)) if is_there(task));
                if there(event.before()) != there(event.after()) {
                    self.peopled.insert(task.plan.service);
                }
            }
            Object::Service(service) => drop(self.services.insert(service.id)),
            Object::Network(network) => drop(self.networks.insert(network.id)),
            Object::Node(node) => {
                let lost = |object: Option<&Object>| match object {
                    Some(Object::Node(node)) => Some(is_lost(node)),
                    _ => None,
                };
                if lost(event.before()) != lost(event.after()) {
                    self.tasks
                        .extend(state.tasks_on_node(node.id).map(|task| task.id));
                }
            }
            _ => {}
        }
    }
}

fn follow_service(
    sight: &Sight<'_>,
    view: &mut View,
    change: &mut ViewChange,
    (id, tasks): (ServiceId, &mut BTreeSet<TaskId>),
) {
    let found = sight.state.service(id).filter(|service| sight.sees(service));
    let service = found.map(|service| sight.service(service));
    let publishes = |service: Option<&shoal_proto::view::Service>| service.map(|of| !of.ports.is_empty());
    let (before, after) = (publishes(view.services.get(&id)), publishes(service.as_ref()));
    if before != after {
        let reachable = sight.tasks_in_reach(id, before == Some(true) || after == Some(true));
        tasks.extend(reachable.map(|task| task.id));
    }
    set(&mut view.services, &mut change.services, id, service);
}

fn set<K: Ord + Copy, V: Clone + PartialEq>(
    all: &mut BTreeMap<K, V>,
    parts: &mut Parts<K, V>,
    key: K,
    value: Option<V>,
) {
    if all.get(&key) == value.as_ref() {
        return;
    }
    match value {
        Some(value) => {
            parts.changed.insert(key, value.clone());
            all.insert(key, value);
        }
        None => {
            parts.removed.push(key);
            all.remove(&key);
        }
    }
}

#[cfg(test)]
#[path = "view_follow_test.rs"]
mod tests;

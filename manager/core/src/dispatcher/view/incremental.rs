//! Incremental updates of a network view. The result equals recomputing the view and diffing it, but the cost
//! is proportional to the changes.
//!
//! A view lists the networks, services and endpoints that one node must reach. The parent module builds whole
//! views.

use std::collections::{BTreeMap, BTreeSet};

use shoal_proto::id::{NetworkId, NodeId, ServiceId, TaskId};
use shoal_proto::net::view::{Endpoint, MapDiff, View, ViewChange, ViewService};

use super::{ViewBuilder, is_placed_and_active, reshapes_view, routed_sets, standalone_networks};
use crate::ports;
use crate::state::{AgentInput, Object, State, StateEvent};

/// Applies `events` to `view` and returns the changes. The caller passes only the events that can change a
/// view.
///
/// Returns `None` and leaves `view` untouched if the node's set of attached networks has changed. The caller
/// must then recompute the view.
pub fn update(view: &mut View, state: &State, events: &[&StateEvent]) -> Option<ViewChange> {
    let builder = ViewBuilder::new(state, view.node);
    let is_local = |event: &&StateEvent| event.object().node() == Some(view.node);
    if events.iter().any(|event| is_local(event) && reshapes_view(event))
        || (events.iter().any(is_local) && *builder.attached() != attached_networks(state, view))
    {
        return None;
    }
    // Update the peers, which are the nodes in the overlay, and collect the entries that the events affect.
    let mut change = ViewChange::empty(view.node);
    change.peers = view.diff_peers(state.peers());
    view.peers = state.peers().clone();
    let mut stale = StaleViewEntries::default();
    for event in events {
        if builder.is_affected_by(view, event) {
            stale.record(state, event);
        }
    }
    stale.record_node_endpoints(view);
    // The order matters: a changed service can make endpoints stale, and a changed endpoint can make networks
    // stale.
    for id in stale.task_set_changed {
        let is_visible = state
            .service(id)
            .is_some_and(|service| builder.includes_service(service));
        if is_visible != view.services.contains_key(&id) {
            stale.services.insert(id);
        }
    }
    for id in stale.services {
        update_service(&builder, view, &mut change, id, &mut stale.tasks);
    }
    for id in stale.tasks {
        let endpoint = state.task(id).and_then(|task| {
            let service = view.services.get(&task.plan.service)?;
            builder.endpoint(task, service)
        });
        let mesh = |endpoint: Option<&Endpoint>| endpoint.and_then(|endpoint| endpoint.mesh);
        let (old_mesh, new_mesh) = (mesh(view.endpoints.get(&id)), mesh(endpoint.as_ref()));
        if old_mesh != new_mesh {
            stale.meshes.extend(old_mesh.into_iter().chain(new_mesh));
        }
        set(&mut view.endpoints, &mut change.endpoints, id, endpoint);
    }
    // A network that carries a service's published ports is in the view only while an endpoint or a local
    // task uses it.
    for id in stale.meshes {
        if builder.includes_network(view, id) != view.networks.contains_key(&id) {
            stale.networks.insert(id);
        }
    }
    for id in stale.networks {
        let network = state.network(id).filter(|_| builder.includes_network(view, id));
        let network = network.and_then(|network| builder.network(network, view.overlay.prefix));
        set(&mut view.networks, &mut change.networks, id, network);
    }
    Some(change)
}

/// Returns the networks of the node's own tasks, according to `view`, and those of its standalone containers.
fn attached_networks(state: &State, view: &View) -> BTreeSet<NetworkId> {
    let local_endpoints = view
        .endpoints
        .values()
        .filter(|endpoint| endpoint.node == view.node);
    local_endpoints
        .flat_map(|endpoint| endpoint.addresses.keys().copied())
        .chain(standalone_networks(state, view.node))
        .collect()
}

/// The entries of a view that must be recomputed.
#[derive(Default)]
struct StaleViewEntries {
    services: BTreeSet<ServiceId>,
    /// Services that gained or lost a task. A service's visibility depends on where its tasks are, not on
    /// their readiness.
    task_set_changed: BTreeSet<ServiceId>,
    tasks: BTreeSet<TaskId>,
    networks: BTreeSet<NetworkId>,
    /// Routing mesh networks that gained or lost an endpoint.
    meshes: BTreeSet<NetworkId>,
    /// Existing nodes that were lost or removed, or that have returned.
    nodes: BTreeSet<NodeId>,
}

impl StaleViewEntries {
    /// Marks the entries that `event` may have changed.
    fn record(&mut self, state: &State, event: &StateEvent) {
        match event.object().agent_input() {
            Some(AgentInput::Task(task)) => {
                self.tasks.insert(task.id);
                let has_endpoint = |object: Option<&Object>| match object {
                    Some(Object::Task(task)) => is_placed_and_active(task) && !task.plan.addresses.is_empty(),
                    _ => false,
                };
                if has_endpoint(event.before()) != has_endpoint(event.after()) {
                    self.task_set_changed.insert(task.plan.service);
                }
            }
            Some(AgentInput::Service(service)) => {
                self.services.insert(service.id);
                if let Some(Object::Service(before)) = event.before()
                    && (routed_sets(before) != routed_sets(service) || ports::is_changed(before, service))
                {
                    self.tasks
                        .extend(state.tasks_of_service(service.id).map(|task| task.id));
                }
            }
            Some(AgentInput::Network(network)) => {
                self.networks.insert(network.id);
                if matches!(event.before(), Some(Object::Network(before)) if before.subnet != network.subnet)
                {
                    self.tasks
                        .extend(state.tasks_on_network(network.id).map(|task| task.id));
                }
            }
            Some(AgentInput::Node(node)) if event.before().is_some() => {
                self.nodes.insert(node.id);
            }
            Some(
                AgentInput::Cluster | AgentInput::Registry | AgentInput::Node(_) | AgentInput::Volume(_),
            )
            | None => {}
        }
    }

    /// Marks the endpoints on the changed nodes. It searches the view, because in a large outage those nodes hold
    /// most of the cluster's tasks, and every session would visit them all.
    fn record_node_endpoints(&mut self, view: &View) {
        if self.nodes.is_empty() {
            return;
        }
        for (id, endpoint) in &view.endpoints {
            if self.nodes.contains(&endpoint.node) {
                self.tasks.insert(*id);
            }
        }
    }
}

/// Recomputes a service's entry. If the service enters or leaves the view, or changes its ports or
/// routes, adds its tasks to `tasks` so that their endpoints are recomputed.
fn update_service(
    builder: &ViewBuilder<'_>,
    view: &mut View,
    change: &mut ViewChange,
    id: ServiceId,
    tasks: &mut BTreeSet<TaskId>,
) {
    let stored = builder
        .state
        .service(id)
        .filter(|service| builder.includes_service(service));
    let service = stored.map(|service| builder.service(service));
    let publishes = |service: Option<&ViewService>| service.map(|service| service.is_exposed());
    // `None` means that the service is not in the view.
    let (before, after) = (publishes(view.services.get(&id)), publishes(service.as_ref()));
    let is_retargeted =
        |(old, new): (&ViewService, &ViewService)| old.ports != new.ports || old.routes != new.routes;
    if before != after
        || view
            .services
            .get(&id)
            .zip(service.as_ref())
            .is_some_and(is_retargeted)
    {
        let reachable = builder.candidate_tasks(id, before == Some(true) || after == Some(true));
        tasks.extend(reachable.map(|task| task.id));
    }
    set(&mut view.services, &mut change.services, id, service);
}

/// Sets `key` to `value`, or removes it for `None`, and records any change in `diff`.
fn set<K: Ord + Copy, V: Clone + PartialEq>(
    entries: &mut BTreeMap<K, V>,
    diff: &mut MapDiff<K, V>,
    key: K,
    value: Option<V>,
) {
    if entries.get(&key) == value.as_ref() {
        return;
    }
    match value {
        Some(value) => {
            diff.changed.insert(key, value.clone());
            entries.insert(key, value);
        }
        None => {
            diff.removed.push(key);
            entries.remove(&key);
        }
    }
}

#[cfg(test)]
mod tests;

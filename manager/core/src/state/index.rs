//! Secondary indexes for ownership, names and references. They are updated on every write and can be rebuilt
//! entirely from the tables.

use std::collections::BTreeSet;
use std::net::{IpAddr, Ipv4Addr};

use imbl::OrdMap;
use shoal_proto::digest::Digest;
use shoal_proto::id::{NetworkId, NodeId, RevisionId, ServiceId, StackId, TaskId, VolumeId};
use shoal_proto::node::Node;
use shoal_proto::object::Kind;
use shoal_proto::service::{NetworkTarget, Protocol, Revision, SlotKey};
use shoal_proto::task::Task;
use shoal_proto::time::Timestamp;
use shoal_proto::view::Peer;

use super::object::{Object, ObjectKey};
use super::table::{Lists, Multi};

/// The number of consecutive slots that share one task list.
const PAGE_SLOTS: u64 = 64;

/// Normalizes a name for case-insensitive comparison.
#[must_use]
pub fn fold_name(name: &str) -> String {
    name.to_lowercase()
}

/// Returns the page of the service's task index that holds a slot's tasks. Pages sort in slot order.
pub(crate) const fn page_of(slot: SlotKey) -> u64 {
    match slot {
        SlotKey::Number(number) => number / PAGE_SLOTS,
        SlotKey::Node(_) => u64::MAX,
    }
}

/// All secondary indexes of a state.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct Indexes {
    pub(crate) names: OrdMap<(Kind, String), ObjectKey>,
    /// Keyed by service and by the [`page_of`] the slot.
    pub(crate) tasks_by_slot: Lists<(ServiceId, u64), (SlotKey, TaskId)>,
    pub(crate) tasks_by_node: Lists<NodeId, TaskId>,
    /// The number of tasks per revision.
    pub(crate) made_of: OrdMap<RevisionId, u64>,
    /// The number of replacement tasks per service.
    pub(crate) successors: OrdMap<ServiceId, u64>,
    pub(crate) revisions_by_service: Multi<ServiceId, (u64, RevisionId)>,
    pub(crate) volumes_by_name: Multi<String, (NodeId, VolumeId)>,
    pub(crate) volumes_by_node: Multi<NodeId, VolumeId>,
    pub(crate) volumes_by_service: Multi<ServiceId, VolumeId>,
    /// Published ports of services that are not removed.
    pub(crate) ports: Multi<(Protocol, u16), ServiceId>,
    pub(crate) stack_members: Multi<StackId, ObjectKey>,
    /// Service revisions retained by the history of a stack that is not removed.
    pub(crate) stack_history: Multi<RevisionId, StackId>,
    /// The revisions that refer to each secret, config and network.
    pub(crate) uses: Multi<ObjectKey, RevisionId>,
    /// The holder of each address: a service or a non-terminal task.
    pub(crate) addresses: Multi<(NetworkId, Ipv4Addr), ObjectKey>,
    /// Non-terminal tasks by network and node.
    pub(crate) carriers: Multi<(NetworkId, NodeId), TaskId>,
    /// All tasks with an address on a network, including terminal ones.
    pub(crate) tasks_by_network: Multi<NetworkId, TaskId>,
    /// Terminal tasks with an address on a network, ordered by end time.
    pub(crate) ended_by_network: Multi<NetworkId, (Timestamp, TaskId)>,
    /// The secrets and configs that refer to each blob.
    pub(crate) blob_holders: Multi<Digest, ObjectKey>,
    /// The nodes in the overlay.
    pub(crate) peers: OrdMap<NodeId, Peer>,
}

impl Indexes {
    pub(crate) fn insert(&mut self, object: &Object) {
        if let Some(name) = object.held_name() {
            self.names
                .insert((object.key().kind(), fold_name(name)), object.key());
        }
        if let (Some(stack), false) = (object.stack(), matches!(object, Object::Stack(_))) {
            self.stack_members.insert(stack, object.key());
        }
        self.each_entry(object, Edit::Insert);
    }

    pub(crate) fn remove(&mut self, object: &Object) {
        if let Some(name) = object.held_name() {
            let entry = (object.key().kind(), fold_name(name));
            if self.names.get(&entry) == Some(&object.key()) {
                self.names.remove(&entry);
            }
        }
        if let (Some(stack), false) = (object.stack(), matches!(object, Object::Stack(_))) {
            self.stack_members.remove(stack, object.key());
        }
        self.each_entry(object, Edit::Remove);
    }

    /// Updates the indexes after a write. Tasks have a fast path, because most writes are either status
    /// reports, which affect no index, or node assignments.
    pub(crate) fn replace(&mut self, before: &Object, after: &Object) {
        let made_of = |Task { id, plan, .. }: &Task| {
            (
                *id,
                plan.service,
                plan.slot,
                plan.revision,
                plan.replaces.is_some(),
            )
        };
        match (before, after) {
            (Object::Task(was), Object::Task(is)) if made_of(was) == made_of(is) => {
                if !is_placed_alike(was, is) {
                    self.each_place(was, Edit::Remove);
                    self.each_place(is, Edit::Insert);
                }
            }
            (Object::Node(was), Object::Node(is)) if peer_of(was) == peer_of(is) => {}
            _ => {
                self.remove(before);
                self.insert(after);
            }
        }
    }

    fn each_entry(&mut self, object: &Object, edit: Edit) {
        match object {
            Object::Task(task) => {
                let plan = &task.plan;
                let page = (plan.service, page_of(plan.slot));
                edit.on_list(&mut self.tasks_by_slot, page, (plan.slot, task.id));
                edit.on_count(&mut self.made_of, plan.revision);
                if plan.replaces.is_some() {
                    edit.on_count(&mut self.successors, plan.service);
                }
                self.each_place(task, edit);
            }
            Object::Node(node) => edit.on_entry(&mut self.peers, node.id, peer_of(node)),
            Object::Revision(revision) => {
                edit.on(
                    &mut self.revisions_by_service,
                    revision.service,
                    (revision.number, revision.id),
                );
                for used in used_by(revision) {
                    edit.on(&mut self.uses, used, revision.id);
                }
            }
            Object::Service(service) => {
                for (network, address) in &service.addresses {
                    edit.on(&mut self.addresses, (*network, *address), object.key());
                }
                let live = service.removed_at.is_none();
                for port in service
                    .settings
                    .ingress_ports
                    .iter()
                    .filter(|port| live && port.published_port != 0)
                {
                    edit.on(&mut self.ports, (port.protocol, port.published_port), service.id);
                }
            }
            Object::Volume(volume) => {
                edit.on(
                    &mut self.volumes_by_name,
                    volume.name.clone(),
                    (volume.node, volume.id),
                );
                edit.on(&mut self.volumes_by_node, volume.node, volume.id);
                edit.on(&mut self.volumes_by_service, volume.service, volume.id);
            }
            Object::Secret(secret) => {
                for version in &secret.versions {
                    edit.on(&mut self.blob_holders, version.digest, object.key());
                }
            }
            Object::Config(config) => {
                for version in &config.versions {
                    edit.on(&mut self.blob_holders, version.digest, object.key());
                }
            }
            Object::Stack(stack) if stack.removed_at.is_none() => {
                let named = stack.revisions.iter().flat_map(|one| one.services.values());
                // Stack revisions share unchanged service revisions, so insert or remove each id only once.
                for revision in named.collect::<BTreeSet<_>>() {
                    edit.on(&mut self.stack_history, *revision, stack.id);
                }
            }
            _ => {}
        }
    }

    /// Updates the indexes that depend on a task's node, addresses and end time. `is_placed_alike` must
    /// compare the same fields.
    fn each_place(&mut self, task: &Task, edit: Edit) {
        if let Some(node) = task.plan.node {
            edit.on_list(&mut self.tasks_by_node, node, task.id);
        }
        for (network, address) in &task.plan.addresses {
            edit.on(&mut self.tasks_by_network, *network, task.id);
            if task.status.state.is_terminal() {
                let ended = (task.status.since, task.id);
                edit.on(&mut self.ended_by_network, *network, ended);
                continue;
            }
            let holder = ObjectKey::Task(task.id);
            edit.on(&mut self.addresses, (*network, *address), holder);
            if let Some(node) = task.plan.node {
                edit.on(&mut self.carriers, (*network, node), task.id);
            }
        }
    }
}

/// Returns a node's overlay peer entry, or `None` until the node has an IPv4 address and an overlay number.
fn peer_of(node: &Node) -> Option<Peer> {
    let Some(IpAddr::V4(host)) = node.status.addr else {
        return None;
    };
    let about = node.status.description.as_ref();
    Some(Peer {
        number: node.plan.overlay?,
        host,
        name: node.name().into_owned(),
        key: about.and_then(|about| about.tunnel_key),
        ipv6: about.and_then(|about| about.ipv6.clone()),
    })
}

fn is_placed_alike(was: &Task, is: &Task) -> bool {
    let ended = |task: &Task| task.status.state.is_terminal().then_some(task.status.since);
    was.plan.node == is.plan.node && was.plan.addresses == is.plan.addresses && ended(was) == ended(is)
}

#[derive(Clone, Copy)]
enum Edit {
    Insert,
    Remove,
}

impl Edit {
    fn on_count<K: Ord + Copy>(self, index: &mut OrdMap<K, u64>, key: K) {
        match (self, index.get_mut(&key)) {
            (Self::Insert, Some(count)) => *count += 1,
            (Self::Insert, None) => drop(index.insert(key, 1)),
            (Self::Remove, Some(count @ 2..)) => *count -= 1,
            (Self::Remove, _) => drop(index.remove(&key)),
        }
    }

    fn on_entry<K: Ord + Copy, V: Clone>(self, index: &mut OrdMap<K, V>, key: K, value: Option<V>) {
        match (self, value) {
            (Self::Insert, Some(value)) => drop(index.insert(key, value)),
            (Self::Remove, Some(_)) => drop(index.remove(&key)),
            (_, None) => {}
        }
    }

    fn on_list<K: Ord + Copy, V: Ord + Copy>(self, index: &mut Lists<K, V>, key: K, value: V) {
        match self {
            Self::Insert => index.insert(key, value),
            Self::Remove => index.remove(key, value),
        }
    }

    fn on<K: Ord + Clone, V: Ord + Clone>(self, index: &mut Multi<K, V>, key: K, value: V) {
        match self {
            Self::Insert => index.insert(key, value),
            Self::Remove => index.remove(key, value),
        }
    }
}

/// Returns the secrets, configs and networks that a revision refers to.
pub(crate) fn used_by(revision: &Revision) -> impl Iterator<Item = ObjectKey> {
    let template = &revision.template;
    let secrets = template
        .container
        .secrets
        .iter()
        .filter_map(|used| used.secret)
        .map(ObjectKey::Secret);
    let configs = template
        .container
        .configs
        .iter()
        .filter_map(|used| used.config)
        .map(ObjectKey::Config);
    let networks = template.networks.iter().filter_map(|used| match used.network {
        NetworkTarget::Cluster(id) => Some(ObjectKey::Network(id)),
        NetworkTarget::Named(_) | NetworkTarget::Host | NetworkTarget::None => None,
    });
    secrets.chain(configs).chain(networks)
}

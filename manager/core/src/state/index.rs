//! Secondary indexes for ownership, names and references. They are updated on every write and can be rebuilt
//! entirely from the tables.

use std::collections::BTreeSet;
use std::net::{IpAddr, Ipv4Addr};

use imbl::OrdMap;
use shoal_proto::digest::Digest;
use shoal_proto::id::{NetworkId, NodeId, RevisionId, ServiceId, StackId, TaskId, VolumeId};
use shoal_proto::net::view::Peer;
use shoal_proto::object::ObjectKind;
use shoal_proto::object::certificate::Certificate;
use shoal_proto::object::node::Node;
use shoal_proto::object::service::{NetworkTarget, Protocol, Service, SlotKey, TaskTemplate};
use shoal_proto::object::task::Task;
use shoal_proto::spec::route::Route;
use shoal_proto::time::Timestamp;

use super::object::{Object, ObjectKey};
use super::table::{ListIndex, MultiIndex};

/// The number of consecutive slots that share one task list.
const PAGE_SLOTS: u64 = 64;

/// Normalizes a name for case-insensitive comparison.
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
    pub(crate) names: OrdMap<(ObjectKind, String), ObjectKey>,
    /// Keyed by service and by the [`page_of`] the slot.
    pub(crate) tasks_by_slot: ListIndex<(ServiceId, u64), (SlotKey, TaskId)>,
    pub(crate) tasks_by_node: ListIndex<NodeId, TaskId>,
    /// The number of tasks per revision.
    pub(crate) task_counts: OrdMap<RevisionId, u64>,
    /// The number of replacement tasks per service.
    pub(crate) replacement_counts: OrdMap<ServiceId, u64>,
    pub(crate) revisions_by_service: MultiIndex<ServiceId, (u64, RevisionId)>,
    pub(crate) volumes_by_name: MultiIndex<String, (NodeId, VolumeId)>,
    pub(crate) volumes_by_node: MultiIndex<NodeId, VolumeId>,
    pub(crate) volumes_by_service: MultiIndex<ServiceId, VolumeId>,
    /// The records of anonymous volumes and host paths, by [`Volume::owner`](shoal_proto::object::volume::Volume::owner).
    pub(crate) volumes_by_owner: MultiIndex<String, VolumeId>,
    /// Published ports of services that are not removed.
    pub(crate) ports: MultiIndex<(Protocol, u16), ServiceId>,
    /// The services that are not removed, by the hosts of their routes.
    pub(crate) routed_hosts: MultiIndex<String, ServiceId>,
    /// The services that are not removed, by the volumes that they back up.
    pub(crate) services_with_backups: MultiIndex<String, ServiceId>,
    /// The services that are not removed, by the folded names in their `apart_from` rules.
    pub(crate) separated_from: MultiIndex<String, ServiceId>,
    /// The services that are not removed, by their priority if that is not zero.
    pub(crate) priorities: MultiIndex<i64, ServiceId>,
    /// The pending tasks that displace others, by the node on which they do that.
    pub(crate) displacers: MultiIndex<NodeId, TaskId>,
    /// The names of issued certificates, by the DNS names in them.
    pub(crate) certified_hosts: MultiIndex<String, String>,
    pub(crate) stack_members: MultiIndex<StackId, ObjectKey>,
    /// Service revisions retained by the history of a stack that is not removed.
    pub(crate) stack_history: MultiIndex<RevisionId, StackId>,
    /// The revisions that refer to each secret, config and network.
    pub(crate) uses: MultiIndex<ObjectKey, RevisionId>,
    /// The holder of each address: a service or a non-terminal task.
    pub(crate) addresses: MultiIndex<(NetworkId, Ipv4Addr), ObjectKey>,
    /// Non-terminal tasks by network and node.
    pub(crate) tasks_by_network_node: MultiIndex<(NetworkId, NodeId), TaskId>,
    /// All tasks with an address on a network, including terminal ones.
    pub(crate) tasks_by_network: MultiIndex<NetworkId, TaskId>,
    /// Terminal tasks with an address on a network, ordered by end time.
    pub(crate) ended_by_network: MultiIndex<NetworkId, (Timestamp, TaskId)>,
    /// The secrets and configs that refer to each blob.
    pub(crate) blob_holders: MultiIndex<Digest, ObjectKey>,
    pub(crate) nodes_by_hostname: MultiIndex<String, NodeId>,
    /// Keyed by the digest of the host's machine id.
    pub(crate) nodes_by_machine: MultiIndex<Digest, NodeId>,
    /// The nodes in the overlay.
    pub(crate) peers: OrdMap<NodeId, Peer>,
}

impl Indexes {
    pub(crate) fn insert(&mut self, object: &Object) {
        if let Some(name) = object.unique_name() {
            self.names
                .insert((object.key().kind(), fold_name(name)), object.key());
        }

        self.update_entries(object, IndexEdit::Insert);
    }

    pub(crate) fn remove(&mut self, object: &Object) {
        if let Some(name) = object.unique_name() {
            let entry = (object.key().kind(), fold_name(name));
            if self.names.get(&entry) == Some(&object.key()) {
                self.names.remove(&entry);
            }
        }

        self.update_entries(object, IndexEdit::Remove);
    }

    /// Updates the indexes after a write. Tasks have a fast path, because most writes are either status
    /// reports, which affect no index, or node assignments.
    pub(crate) fn replace(&mut self, before: &Object, after: &Object) {
        let indexed_fields = |Task { id, plan, .. }: &Task| {
            (
                *id,
                plan.service,
                plan.slot,
                plan.revision,
                plan.replaces.is_some(),
                plan.displacement().map(|(node, _)| node),
            )
        };
        match (before, after) {
            (Object::Task(old), Object::Task(new)) if indexed_fields(old) == indexed_fields(new) => {
                if !has_same_placement(old, new) {
                    self.update_placement(old, IndexEdit::Remove);
                    self.update_placement(new, IndexEdit::Insert);
                }
            }
            (Object::Node(old), Object::Node(new))
                if peer_of(old) == peer_of(new) && host_of(old) == host_of(new) => {}
            _ => {
                self.remove(before);
                self.insert(after);
            }
        }
    }

    /// Inserts or removes the entries of an object in all indexes except `names`.
    fn update_entries(&mut self, object: &Object, edit: IndexEdit) {
        if let Some(stack) = object.stack()
            && !matches!(object, Object::Stack(_))
        {
            edit.apply_to_multi(&mut self.stack_members, stack, object.key());
        }
        for version in object.versions() {
            edit.apply_to_multi(&mut self.blob_holders, version.digest, object.key());
        }
        match object {
            Object::Task(task) => self.update_task(task, edit),
            Object::Node(node) => {
                edit.apply_to_entry(&mut self.peers, node.id, peer_of(node));
                if let Some((hostname, machine)) = host_of(node) {
                    edit.apply_to_multi(&mut self.nodes_by_hostname, hostname.to_owned(), node.id);
                    edit.apply_to_multi(&mut self.nodes_by_machine, machine, node.id);
                }
            }
            Object::Revision(revision) => {
                edit.apply_to_multi(
                    &mut self.revisions_by_service,
                    revision.service,
                    (revision.number, revision.id),
                );
                for used in used_by(&revision.template) {
                    edit.apply_to_multi(&mut self.uses, used, revision.id);
                }
            }
            Object::Service(service) => self.update_service(service, edit),
            Object::Volume(volume) => {
                edit.apply_to_multi(
                    &mut self.volumes_by_name,
                    volume.name.clone(),
                    (volume.node, volume.id),
                );
                edit.apply_to_multi(&mut self.volumes_by_node, volume.node, volume.id);
                edit.apply_to_multi(&mut self.volumes_by_service, volume.service, volume.id);
                if let Some(owner) = volume.owner() {
                    edit.apply_to_multi(&mut self.volumes_by_owner, owner.to_owned(), volume.id);
                }
            }
            Object::Stack(stack) if stack.removed_at.is_none() => {
                let referenced = stack
                    .revisions
                    .iter()
                    .flat_map(|revision| revision.services.values());
                // Stack revisions share unchanged service revisions, so insert or remove each id only once.
                for revision in referenced.collect::<BTreeSet<_>>() {
                    edit.apply_to_multi(&mut self.stack_history, *revision, stack.id);
                }
            }
            Object::Certificate(certificate) => self.update_certificate(certificate, edit),
            Object::Cluster(_)
            | Object::Ingress(_)
            | Object::BackupTarget(_)
            | Object::BackupSeries(_)
            | Object::Notifier(_)
            | Object::Outbox(_)
            | Object::Slot(_)
            | Object::Network(_)
            | Object::Secret(_)
            | Object::Config(_)
            | Object::Stack(_)
            | Object::Registry(_)
            | Object::Operator(_) => {}
        }
    }

    fn update_task(&mut self, task: &Task, edit: IndexEdit) {
        let plan = &task.plan;
        let page = (plan.service, page_of(plan.slot));
        edit.apply_to_list(&mut self.tasks_by_slot, page, (plan.slot, task.id));
        edit.apply_to_count(&mut self.task_counts, plan.revision);
        if plan.replaces.is_some() {
            edit.apply_to_count(&mut self.replacement_counts, plan.service);
        }
        if let Some((node, _)) = plan.displacement() {
            edit.apply_to_multi(&mut self.displacers, node, task.id);
        }
        self.update_placement(task, edit);
    }

    fn update_service(&mut self, service: &Service, edit: IndexEdit) {
        for (network, address) in &service.addresses {
            edit.apply_to_multi(
                &mut self.addresses,
                (*network, *address),
                ObjectKey::Service(service.id),
            );
        }
        let live = service.removed_at.is_none();
        for port in service
            .settings
            .ingress_ports
            .iter()
            .filter(|port| live && port.published_port != 0)
        {
            edit.apply_to_multi(&mut self.ports, (port.protocol, port.published_port), service.id);
        }
        for host in service
            .settings
            .routes
            .iter()
            .filter(|_| live)
            .flat_map(Route::hosts)
        {
            edit.apply_to_multi(&mut self.routed_hosts, host.to_owned(), service.id);
        }
        for backup in service.settings.backups.iter().filter(|_| live) {
            edit.apply_to_multi(&mut self.services_with_backups, backup.volume.clone(), service.id);
        }
        for rule in service.settings.apart_from.iter().filter(|_| live) {
            edit.apply_to_multi(&mut self.separated_from, fold_name(&rule.service), service.id);
        }
        if live && service.settings.priority != 0 {
            edit.apply_to_multi(&mut self.priorities, service.settings.priority, service.id);
        }
    }

    fn update_certificate(&mut self, certificate: &Certificate, edit: IndexEdit) {
        for host in certificate.issued.iter().flat_map(|issued| &issued.hosts) {
            edit.apply_to_multi(&mut self.certified_hosts, host.clone(), certificate.name.clone());
        }
    }

    /// Updates the indexes that depend on a task's node, addresses and end time. `has_same_placement` must
    /// compare the same fields.
    fn update_placement(&mut self, task: &Task, edit: IndexEdit) {
        if let Some(node) = task.plan.node {
            edit.apply_to_list(&mut self.tasks_by_node, node, task.id);
        }
        for (network, address) in &task.plan.addresses {
            edit.apply_to_multi(&mut self.tasks_by_network, *network, task.id);
            if task.status.state.is_terminal() {
                let ended = (task.status.since, task.id);
                edit.apply_to_multi(&mut self.ended_by_network, *network, ended);
                continue;
            }
            let holder = ObjectKey::Task(task.id);
            edit.apply_to_multi(&mut self.addresses, (*network, *address), holder);
            if let Some(node) = task.plan.node {
                edit.apply_to_multi(&mut self.tasks_by_network_node, (*network, node), task.id);
            }
        }
    }
}

/// Returns a node's hostname and machine id, or `None` until the node has a description.
fn host_of(node: &Node) -> Option<(&str, Digest)> {
    let description = node.status.description.as_ref()?;
    Some((&description.hostname, description.machine))
}

/// Returns a node's overlay peer entry, or `None` until the node has an IPv4 address and an overlay number.
fn peer_of(node: &Node) -> Option<Peer> {
    let Some(IpAddr::V4(host)) = node.status.addr else {
        return None;
    };
    let description = node.status.description.as_ref();
    let ipv4 = description.into_iter().flat_map(|description| &description.ipv4);
    Some(Peer {
        number: node.plan.overlay?,
        host,
        name: node.name().into_owned(),
        key: description.and_then(|description| description.wireguard_key),
        ipv6: description.and_then(|description| description.ipv6.clone()),
        ipv4: ipv4.copied().filter(|address| *address != host).collect(),
    })
}

fn has_same_placement(old: &Task, new: &Task) -> bool {
    let ended_at = |task: &Task| task.status.state.is_terminal().then_some(task.status.since);
    old.plan.node == new.plan.node
        && old.plan.addresses == new.plan.addresses
        && ended_at(old) == ended_at(new)
}

/// Whether to add or remove entries, so that one function lists the index entries of an object for both.
#[derive(Clone, Copy)]
enum IndexEdit {
    Insert,
    Remove,
}

impl IndexEdit {
    fn apply_to_count<K: Ord + Copy>(self, index: &mut OrdMap<K, u64>, key: K) {
        match (self, index.get_mut(&key)) {
            (Self::Insert, Some(count)) => *count += 1,
            (Self::Insert, None) => drop(index.insert(key, 1)),
            (Self::Remove, Some(count @ 2..)) => *count -= 1,
            (Self::Remove, _) => drop(index.remove(&key)),
        }
    }

    fn apply_to_entry<K: Ord + Copy, V: Clone>(self, index: &mut OrdMap<K, V>, key: K, value: Option<V>) {
        match (self, value) {
            (Self::Insert, Some(value)) => drop(index.insert(key, value)),
            (Self::Remove, Some(_)) => drop(index.remove(&key)),
            (_, None) => {}
        }
    }

    fn apply_to_list<K: Ord + Copy, V: Ord + Copy>(self, index: &mut ListIndex<K, V>, key: K, value: V) {
        match self {
            Self::Insert => index.insert(key, value),
            Self::Remove => index.remove(key, value),
        }
    }

    fn apply_to_multi<K: Ord + Clone, V: Ord + Clone>(self, index: &mut MultiIndex<K, V>, key: K, value: V) {
        match self {
            Self::Insert => index.insert(key, value),
            Self::Remove => index.remove(key, value),
        }
    }
}

/// Returns the networks, secrets and configs that a template refers to.
pub(crate) fn used_by(template: &TaskTemplate) -> impl Iterator<Item = ObjectKey> {
    let networks = template.networks.iter().filter_map(|used| match used.network {
        NetworkTarget::Cluster(id) => Some(ObjectKey::Network(id)),
        NetworkTarget::Named(_) | NetworkTarget::Host | NetworkTarget::None => None,
    });
    let secrets = template.container.secrets.iter().filter_map(|used| used.secret);
    let configs = template.container.configs.iter().filter_map(|used| used.config);
    networks
        .chain(secrets.map(ObjectKey::Secret))
        .chain(configs.map(ObjectKey::Config))
}

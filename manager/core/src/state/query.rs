//! Read-only queries. Results are ordered by id unless documented otherwise, which keeps decisions
//! deterministic.

use std::collections::BTreeSet;
use std::sync::{Arc, LazyLock};

use imbl::OrdMap;
use shoal_proto::digest::Digest;
use shoal_proto::id::{NodeId, RevisionId, ServiceId, StackId, TaskId};
use shoal_proto::net::ipv6_prefix::Ipv6Prefix;
use shoal_proto::net::view::Peer;
use shoal_proto::object::ObjectKind;
use shoal_proto::object::audit::AuditRecord;
use shoal_proto::object::cluster::{Cluster, ClusterSpec};
use shoal_proto::object::network::Network;
use shoal_proto::object::node::Node;
use shoal_proto::object::registry::Registry;
use shoal_proto::object::release::CHECK_REVISION_NUMBER;
use shoal_proto::object::service::{Protocol, Revision, Service, ServiceSpec, Slot, SlotKey, TaskTemplate};
use shoal_proto::object::task::Task;
use shoal_proto::object::volume::Volume;
use shoal_proto::time::Timestamp;

use super::State;
use super::blob::Blob;
use super::index::{fold_name, page_of};
use super::object::{Object, ObjectKey};

impl State {
    /// Returns the nodes in the overlay.
    pub fn peers(&self) -> &OrdMap<NodeId, Peer> {
        &self.indexes.peers
    }

    /// Returns the number of nodes, in constant time.
    pub fn node_count(&self) -> usize {
        self.tables.nodes.len()
    }

    /// Returns the index of the last applied log entry.
    pub fn index(&self) -> u64 {
        self.index
    }

    /// Returns the latest cluster time of any applied entry. A new leader's clock starts no earlier than
    /// this.
    pub fn newest_time(&self) -> Timestamp {
        self.newest_time
    }

    /// Returns the cluster object, or `None` before the cluster is initialized.
    pub fn cluster(&self) -> Option<&Arc<Cluster>> {
        self.tables.cluster.get(&())
    }

    /// Returns the cluster's IPv6 prefix, or `None` before the cluster is initialized.
    pub fn prefix(&self) -> Option<Ipv6Prefix> {
        self.cluster().map(|cluster| Ipv6Prefix::of_cluster(cluster.id))
    }

    /// Returns the prefix of the IPv6 addresses on a network, or `None` if the network is IPv4-only.
    pub fn prefix_of(&self, network: &Network) -> Option<Ipv6Prefix> {
        self.prefix().filter(|_| network.spec.ipv6)
    }

    /// Returns the cluster's settings, or the defaults before the cluster is initialized.
    pub fn cluster_spec(&self) -> &ClusterSpec {
        static DEFAULTS: LazyLock<ClusterSpec> = LazyLock::new(ClusterSpec::default);
        match self.cluster() {
            Some(cluster) => &cluster.spec,
            None => &DEFAULTS,
        }
    }

    /// Returns the cluster's compatibility level, which is 1 before the cluster is initialized.
    pub fn level(&self) -> u32 {
        self.cluster()
            .map_or(shoal_proto::level::FIRST, |cluster| cluster.level)
    }

    /// Returns whether scheduling is paused after a restore.
    pub fn is_paused(&self) -> bool {
        let restore = self.cluster().and_then(|cluster| cluster.restore);
        restore.is_some_and(|restore| restore.paused)
    }

    /// Looks up an object of any kind.
    pub fn object(&self, key: &ObjectKey) -> Option<Object> {
        self.tables.get(key)
    }

    /// Returns all objects: the cluster first, then each kind in key order.
    pub fn objects(&self) -> impl Iterator<Item = Object> + '_ {
        self.tables.iter()
    }

    /// Looks up an object by kind and name, ignoring case. Removed services and stacks are excluded.
    pub fn named(&self, kind: ObjectKind, name: &str) -> Option<&ObjectKey> {
        self.indexes.names.get(&(kind, fold_name(name)))
    }

    /// Returns all tasks of a service, ordered by slot and then by id.
    pub fn tasks_of_service(&self, service: ServiceId) -> impl DoubleEndedIterator<Item = &Arc<Task>> {
        self.indexes
            .tasks_by_slot
            .range((service, 0)..=(service, u64::MAX))
            .filter_map(|(_, id)| self.task(*id))
    }

    /// Returns the tasks of a service that were created to replace another task.
    pub(crate) fn replacements_of(&self, service: ServiceId) -> Vec<TaskId> {
        if !self.indexes.replacement_counts.contains_key(&service) {
            return Vec::new();
        }
        let tasks = self.tasks_of_service(service);
        let replacements = tasks.filter(|task| task.plan.replaces.is_some());
        replacements.map(|task| task.id).collect()
    }

    /// Returns all tasks of a slot, oldest id first.
    pub fn tasks_of_slot(
        &self,
        service: ServiceId,
        slot: SlotKey,
    ) -> impl DoubleEndedIterator<Item = &Arc<Task>> {
        let page = self.indexes.tasks_by_slot.get((service, page_of(slot)));
        let first = page.partition_point(|(other, _)| *other < slot);
        let end = page.partition_point(|(other, _)| *other <= slot);
        page[first..end].iter().filter_map(|(_, id)| self.task(*id))
    }

    /// Returns all tasks assigned to a node, oldest id first.
    pub fn tasks_on_node(&self, node: NodeId) -> impl DoubleEndedIterator<Item = &Arc<Task>> {
        let ids = self.indexes.tasks_by_node.get(node);
        ids.iter().filter_map(|id| self.task(*id))
    }

    /// Returns all tasks of a revision, ordered by slot and then by id.
    pub fn tasks_of_revision(&self, revision: RevisionId) -> impl DoubleEndedIterator<Item = &Arc<Task>> {
        let is_used = self.indexes.task_counts.contains_key(&revision);
        let stored = self.revision(revision).filter(|_| is_used);
        let tasks = stored
            .into_iter()
            .flat_map(|stored| self.tasks_of_service(stored.service));
        tasks.filter(move |task| task.plan.revision == revision)
    }

    /// Returns the ids of all services that have tasks, including deleted services.
    pub fn services_with_tasks(&self) -> impl Iterator<Item = ServiceId> {
        let services: BTreeSet<ServiceId> = self.tasks().map(|task| task.plan.service).collect();
        services.into_iter()
    }

    /// Returns a service's revisions in ascending order of number.
    pub fn revisions_of(&self, service: ServiceId) -> impl DoubleEndedIterator<Item = &Arc<Revision>> {
        let revisions = self.all_revisions_of(service);
        revisions.filter(|revision| revision.number != CHECK_REVISION_NUMBER)
    }

    /// Like [`Self::revisions_of`], but begins with the revisions that hold the templates of release checks.
    pub fn all_revisions_of(&self, service: ServiceId) -> impl DoubleEndedIterator<Item = &Arc<Revision>> {
        self.indexes
            .revisions_by_service
            .get(&service)
            .filter_map(|(_, id)| self.revision(*id))
    }

    /// Builds the spec of a service from its settings and its desired revision.
    pub fn spec_of(&self, service: &Service) -> Option<ServiceSpec> {
        Some(ServiceSpec {
            name: service.name.clone(),
            settings: service.settings.clone(),
            template: TaskTemplate::clone(&self.revision(service.revision)?.template),
        })
    }

    /// Returns the template of a task's revision.
    pub fn template_of(&self, task: &Task) -> Option<&Arc<TaskTemplate>> {
        self.revision(task.plan.revision)
            .map(|revision| &revision.template)
    }

    /// Returns the stored record of a slot, if it has one.
    pub fn slot(&self, service: ServiceId, key: SlotKey) -> Option<&Arc<Slot>> {
        self.tables.slots.get(&(service, key))
    }

    /// Returns a service's slot records: numbered slots first, then per-node slots.
    pub fn slots_of(&self, service: ServiceId) -> impl Iterator<Item = &Arc<Slot>> {
        self.tables
            .slots
            .entries_from((service, SlotKey::Number(0)))
            .take_while(move |(key, _)| key.0 == service)
            .map(|(_, slot)| slot)
    }

    pub fn nodes_with_hostname<'a>(
        &'a self,
        hostname: &str,
    ) -> impl Iterator<Item = &'a Arc<Node>> + use<'a> {
        let ids = self.indexes.nodes_by_hostname.get(hostname);
        ids.filter_map(|id| self.node(*id))
    }

    /// Returns the nodes whose machine id has this digest.
    pub fn nodes_with_machine(&self, machine: Digest) -> impl Iterator<Item = &Arc<Node>> {
        let ids = self.indexes.nodes_by_machine.get(&machine);
        ids.filter_map(|id| self.node(*id))
    }

    /// Returns the volumes with this name, ordered by node.
    pub fn volumes_named<'a>(&'a self, name: &str) -> impl Iterator<Item = &'a Arc<Volume>> + use<'a> {
        self.indexes
            .volumes_by_name
            .get(name)
            .filter_map(|(_, id)| self.volume(*id))
    }

    pub fn volumes_on_node(&self, node: NodeId) -> impl Iterator<Item = &Arc<Volume>> {
        self.indexes
            .volumes_by_node
            .get(&node)
            .filter_map(|id| self.volume(*id))
    }

    /// Returns the volumes that hold a service's data.
    pub fn volumes_of_service(&self, service: ServiceId) -> impl Iterator<Item = &Arc<Volume>> {
        self.indexes
            .volumes_by_service
            .get(&service)
            .filter_map(|id| self.volume(*id))
    }

    /// Returns the records of the anonymous volumes and host paths of the stack or service with this name.
    pub fn volumes_owned_by<'a>(&'a self, owner: &str) -> impl Iterator<Item = &'a Arc<Volume>> + use<'a> {
        let ids = self.indexes.volumes_by_owner.get(owner);
        ids.filter_map(|id| self.volume(*id))
    }

    /// Returns the service that publishes this port; there is at most one. Removed services are excluded.
    pub fn port_holders(&self, protocol: Protocol, port: u16) -> impl Iterator<Item = ServiceId> + use<'_> {
        self.indexes.ports.get(&(protocol, port)).copied()
    }

    /// Makes every port appear free. Use this only on a scratch copy for planning a transaction.
    pub(crate) fn clear_port_index(&mut self) {
        self.indexes.ports = Default::default();
    }

    /// Returns the services that publish ingress ports, once per port. Removed services are excluded.
    pub fn services_with_ports(&self) -> impl Iterator<Item = ServiceId> + use<'_> {
        self.indexes.ports.values().copied()
    }

    /// Returns the revisions that refer to a secret, config or network.
    pub fn revisions_using(&self, used: &ObjectKey) -> impl Iterator<Item = &Arc<Revision>> + use<'_> {
        self.indexes.uses.get(used).filter_map(|id| self.revision(*id))
    }

    /// Returns the services, networks, secrets and configs of a stack.
    pub fn stack_members(&self, stack: StackId) -> impl Iterator<Item = &ObjectKey> {
        self.indexes.stack_members.get(&stack)
    }

    /// Returns the services of a stack that have not been removed.
    pub fn live_services(&self, stack: StackId) -> Vec<Arc<Service>> {
        let live = self
            .stack_services(stack)
            .filter(|service| service.removed_at.is_none());
        live.cloned().collect()
    }

    /// Returns the services of a stack, including removed ones.
    pub(crate) fn stack_services(&self, stack: StackId) -> impl Iterator<Item = &Arc<Service>> {
        self.stack_members(stack).filter_map(|key| match key {
            ObjectKey::Service(id) => self.service(*id),
            _ => None,
        })
    }

    /// Returns the stack that retains this service revision in its history for rollback.
    pub fn stack_retaining(&self, revision: RevisionId) -> Option<StackId> {
        self.indexes.stack_history.get(&revision).next().copied()
    }

    /// Looks up a blob, which may be incomplete.
    pub fn blob(&self, digest: &Digest) -> Option<&Arc<Blob>> {
        self.blobs.get(digest)
    }

    /// Returns the credentials for a registry.
    pub fn registry(&self, host: &str) -> Option<&Arc<Registry>> {
        self.tables.registries.get(host)
    }

    /// Returns all registry credentials, ordered by host.
    pub fn registries(&self) -> impl DoubleEndedIterator<Item = &Arc<Registry>> {
        self.tables.registries.iter()
    }

    /// Returns the retained audit records, in no particular order.
    pub fn audit_records(&self) -> impl Iterator<Item = AuditRecord> {
        self.audit.iter().map(AuditRecord::from)
    }
}

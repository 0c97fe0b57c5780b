//! The inputs of a permission check that only the nodes have. The API layer queries them before the check.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use shoal_proto::id::StackId;
use shoal_proto::object::service::{Revision, Service, TaskTemplate};
use shoal_proto::object::stack::NAMESPACE_LABEL;

use crate::ops::required_grant::RequiredGrant;
use crate::ops::service::privilege::existing_volume_access;
use crate::state::{Change, Object, State, Transaction, fold_name};

/// The nodes' responses to the queries for one request.
#[derive(Debug, Clone, Default)]
pub struct NodeFacts {
    /// The volumes that exist on any node.
    pub volumes: Vec<ExistingVolume>,
    /// The requested ports on which a manager listens.
    pub manager_ports: BTreeSet<u16>,
}

/// A volume on a node. It keeps its options and labels, whatever a later mount specifies.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ExistingVolume {
    pub(super) name: String,
    /// The stack that created the volume under its own prefix. It may have been removed since.
    pub(super) stack: Option<String>,
    pub(super) host_access: Option<RequiredGrant>,
}

impl ExistingVolume {
    /// Returns the volume that a node reported, or `None` if it has nothing that affects a check.
    pub fn new(
        name: &str,
        driver: &str,
        options: &BTreeMap<String, String>,
        labels: &BTreeMap<String, String>,
    ) -> Option<Self> {
        // A backup agent that is the first to mount `shop_data` on a node labels it, but does not own it.
        let stack = labels.get(NAMESPACE_LABEL).map(|stack| fold_name(stack));
        let stack = stack.filter(|stack| fold_name(name).starts_with(&format!("{stack}_")));
        let host_access = existing_volume_access(name, options).filter(|_| driver == "local");
        (stack.is_some() || host_access.is_some()).then(|| Self {
            name: name.to_owned(),
            stack,
            host_access,
        })
    }
}

/// Returns the names of the template's volumes, with their placeholders.
pub(super) fn volumes_of(template: &TaskTemplate) -> impl Iterator<Item = &str> {
    template
        .container
        .mounts
        .iter()
        .filter_map(|mount| mount.volume())
}

fn planned_templates(transaction: &Transaction) -> impl Iterator<Item = &TaskTemplate> {
    transaction.changes.iter().filter_map(|change| match change {
        Change::Put(Object::Revision(revision)) => Some(revision.template.as_ref()),
        _ => None,
    })
}

fn mounts_volume(revision: &Arc<Revision>) -> bool {
    volumes_of(&revision.template).next().is_some()
}

/// Returns whether a service of the stack mounts a volume, now or after a rollback.
fn stack_mounts_volume(state: &State, id: StackId) -> bool {
    let history = state.stack(id).into_iter().flat_map(|stack| &stack.revisions);
    let deployed = history.flat_map(|deploy| deploy.services.values());
    let members = state.stack_services(id);
    let revisions = members.flat_map(|member| state.all_revisions_of(member.id));
    revisions
        .chain(deployed.filter_map(|id| state.revision(*id)))
        .any(mounts_volume)
}

/// Returns whether the right to use a service can depend on [`NodeFacts::volumes`]. The other services of its stack
/// count, because one with host access restricts the data that it shares.
pub fn service_needs_volumes(state: &State, service: &Service) -> bool {
    match service.stack {
        Some(stack) => stack_mounts_volume(state, stack),
        None => state.all_revisions_of(service.id).any(mounts_volume),
    }
}

/// Returns whether the check of a write can depend on [`NodeFacts::volumes`].
pub fn write_needs_volumes(state: &State, transaction: &Transaction) -> bool {
    let mut seen = BTreeSet::new();
    transaction.changes.iter().any(|change| match change {
        Change::Put(Object::Revision(revision)) => mounts_volume(revision),
        Change::Put(Object::Service(service)) => {
            service.stack.is_none_or(|stack| seen.insert(stack)) && service_needs_volumes(state, service)
        }
        Change::Put(Object::Stack(stack)) => seen.insert(stack.id) && stack_mounts_volume(state, stack.id),
        _ => false,
    })
}

/// Returns the ports that a write publishes, in either mode, and that its services have not published so far.
pub fn new_ports(state: &State, transaction: &Transaction) -> BTreeSet<u16> {
    let ports_of = |service: &Service, template: Option<&TaskTemplate>| -> Vec<u16> {
        let ingress = service
            .settings
            .ingress_ports
            .iter()
            .map(|port| port.published_port);
        let host = template.into_iter().flat_map(|template| &template.host_ports);
        ingress.chain(host.map(|port| port.published_port)).collect()
    };
    let planned = planned_templates(transaction).flat_map(|template| &template.host_ports);
    let mut ports: BTreeSet<u16> = planned.map(|port| port.published_port).collect();
    ports.extend(transaction.services().flat_map(|service| ports_of(service, None)));
    for stored in transaction
        .services()
        .filter_map(|service| state.service(service.id))
    {
        let template = state
            .revision(stored.revision)
            .map(|revision| revision.template.as_ref());
        for port in ports_of(stored, template) {
            ports.remove(&port);
        }
    }
    ports.remove(&0);
    ports
}

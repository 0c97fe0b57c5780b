//! Network creation. A network gets its subnet when it is created, and only the ingress network can change it.

use std::sync::Arc;

use std::collections::BTreeSet;

use shoal_proto::id::{NetworkId, StackId};
use shoal_proto::net::subnet::Subnet;
use shoal_proto::object::network::{
    INGRESS_ENGINE_NAME, INGRESS_NAME, Network, NetworkSpec, ingress_network,
};
use shoal_proto::object::service::HostPort;
use shoal_proto::object::service::Service;
use shoal_proto::object::update::RolloutState;
use shoal_proto::spec::docker_api::ENGINE_NETWORKS;

use crate::allocator::{address, overlay, subnet};
use crate::ops::{ErrorKind, PlanError};
use crate::state::predicates::rollout_state;
use crate::state::{State, Transaction, fold_name};

/// Validates `spec` and builds a new network with its subnet.
///
/// Fails if the name is reserved, if no suitable subnet is available, or if the network is encrypted and the
/// overlay subnet is too small.
pub fn create(
    state: &State,
    id: NetworkId,
    stack: Option<StackId>,
    spec: NetworkSpec,
) -> Result<Network, PlanError> {
    if [INGRESS_NAME, INGRESS_ENGINE_NAME].contains(&fold_name(&spec.name).as_str())
        || ENGINE_NETWORKS.contains(&spec.name.as_str())
    {
        return Err(ErrorKind::Invalid.error(format!(
            "network name {} is reserved: choose another name",
            spec.name
        )));
    }
    if spec.is_encrypted()
        && let Some(cluster) = state.cluster()
    {
        overlay::validate_encrypted(cluster.spec.overlay_subnet, &spec.name)
            .map_err(|error| ErrorKind::FailedPrecondition.error(error.to_string()))?;
    }
    let subnet = subnet::allocate(state, &spec)?;
    Ok(Network {
        subnet: Some(subnet),
        ..Network::new(id, stack, spec)
    })
}

/// Plans the start of the ingress network's move to `to`. The transaction is empty if the network is already
/// there, or on its way.
///
/// Fails if the subnet is in use or too small, or if the restart of the tasks would bypass a paused update or a
/// release.
pub fn move_ingress(state: &State, to: Subnet) -> Result<Transaction, PlanError> {
    let missing = || ErrorKind::NotFound.error(format!("network {INGRESS_NAME} does not exist"));
    let mut network = Network::clone(state.network(ingress_network()).ok_or_else(missing)?);
    let mut transaction = Transaction::new();
    if network.moving_to().or(network.subnet) == Some(to) {
        return Ok(transaction);
    }
    network.spec.subnet = to.to_string();
    subnet::allocate(state, &network.spec)?;
    let (needed, size) = (state.held_addresses(network.id).count() as u64, address::size(to));
    if needed > size {
        return Err(ErrorKind::Invalid.error(format!(
            "subnet {to} has {size} addresses for tasks, and network {INGRESS_NAME} has {needed} tasks: choose a larger one"
        )));
    }
    let mut services = state
        .tasks_on_network(network.id)
        .filter_map(|task| state.service(task.plan.service));
    let is_held = |service: &&Arc<Service>| {
        rollout_state(service) == RolloutState::Paused || service.unpromoted_release().is_some()
    };
    if let Some(service) = services.find(is_held) {
        return Err(ErrorKind::FailedPrecondition.error(format!(
            "the move restarts service {0}, whose update is unfinished: finish it, or run `shoal service update \
             --abort {0}`",
            service.name
        )));
    }
    transaction.put(network);
    Ok(transaction)
}

/// Returns the Compose keys of the fields in which two specs differ.
pub(crate) fn differences(old: &NetworkSpec, new: &NetworkSpec) -> Vec<&'static str> {
    let fields = [
        ("name", old.name != new.name),
        ("labels", old.labels != new.labels),
        ("driver", old.driver != new.driver),
        ("driver_opts", old.driver_options != new.driver_options),
        ("internal", old.internal != new.internal),
        ("attachable", old.attachable != new.attachable),
        ("subnet", old.subnet != new.subnet),
        ("gateway", old.gateway != new.gateway),
        ("enable_ipv6", old.ipv6 != new.ipv6),
    ];
    let different = fields.into_iter().filter(|(_, different)| *different);
    different.map(|(name, _)| name).collect()
}

/// Returns the ports that other hosts can reach, of all services and of their older tasks.
pub fn published_ports(state: &State) -> BTreeSet<HostPort> {
    let ingress = state
        .services()
        .flat_map(|service| &service.settings.ingress_ports);
    let unfinished = state.tasks().filter(|task| !task.status.state.is_terminal());
    let revisions = state
        .services()
        .map(|service| service.revision)
        .chain(unfinished.map(|task| task.plan.revision));
    let revisions = BTreeSet::from_iter(revisions)
        .into_iter()
        .filter_map(|id| state.revision(id));
    let host_mode = revisions.flat_map(|revision| revision.template.host_ports.iter().cloned());
    ingress
        .map(HostPort::from)
        .chain(host_mode)
        .filter(HostPort::is_external)
        .collect()
}

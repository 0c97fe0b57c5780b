//! Network creation. A network gets its subnet when it is created, and its spec and subnet never change
//! afterwards.

use shoal_proto::id::{NetworkId, StackId};
use shoal_proto::object::network::{INGRESS_ENGINE_NAME, INGRESS_NAME, Network, NetworkSpec};

use crate::allocator::{overlay, subnet};
use crate::ops::{ErrorKind, PlanError};
use crate::state::{State, fold_name};

/// Validates `spec` and builds a new network with its subnet.
///
/// # Errors
/// Fails if the name is reserved, if no suitable subnet is available, or if the network is encrypted and the
/// overlay subnet is too small.
pub fn create(
    state: &State,
    id: NetworkId,
    stack: Option<StackId>,
    spec: NetworkSpec,
) -> Result<Network, PlanError> {
    if [INGRESS_NAME, INGRESS_ENGINE_NAME].contains(&fold_name(&spec.name).as_str()) {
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

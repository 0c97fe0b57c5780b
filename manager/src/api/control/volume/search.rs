//! The search for existing data that precedes the write of a service: first its volumes, then its host paths.

use std::collections::BTreeMap;

use shoal_core::state::predicates::host_path_owner;
use shoal_proto::object::service::{Service, ServiceSpec};
use shoal_proto::wire;
use tonic::Status;

use super::discovery::{self, DiscoveredVolumes};
use super::paths;
use crate::api::Api;
use crate::commit::WriteContext;

/// Searches for the data of the services that a request creates or updates. An empty `stack` stands for that of the only
/// service, if it has one. See [`discovery::discover`] for the other arguments.
pub(crate) async fn before_write(
    api: &Api,
    context: &WriteContext,
    (stack, services): (&str, &[ServiceSpec]),
    external: &[String],
    pins: &[wire::VolumePin],
) -> Result<DiscoveredVolumes, Status> {
    let mut data = discovery::discover(api, context, services, external, pins).await?;
    let state = api.state();
    let owner = match (state.stack_named(stack), services) {
        (Some(stack), _) => &stack.name,
        (None, [only]) if stack.is_empty() => {
            let stored = state.service_named(&only.name);
            stored.map_or(only.name.as_str(), |stored| host_path_owner(&state, stored))
        }
        (None, _) => stack,
    };
    let (located, warnings) =
        paths::discover(api, context, (owner, services), |spec| data.nodes_of(spec)).await?;
    data.paths = located;
    data.warnings.extend(warnings);
    Ok(data)
}

/// Searches for the host paths of services that start again, with the settings that they will have. A service that had
/// no task when the cluster began to record host paths has no records.
pub(crate) async fn before_start(
    api: &Api,
    context: &WriteContext,
    services: &[Service],
) -> Result<DiscoveredVolumes, Status> {
    let (state, mut data) = (api.state(), DiscoveredVolumes::default());
    let mut by_owner = BTreeMap::<&str, Vec<ServiceSpec>>::new();
    for service in services {
        let specs = by_owner.entry(host_path_owner(&state, service)).or_default();
        specs.extend(state.spec_of(service));
    }
    for (owner, specs) in by_owner {
        let (located, warnings) = paths::discover(api, context, (owner, &specs), |_| Vec::new()).await?;
        data.paths.extend(located);
        data.warnings.extend(warnings);
    }
    Ok(data)
}

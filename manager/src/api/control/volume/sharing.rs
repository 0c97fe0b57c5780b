//! Warns a deploy about containers outside the cluster that write to its volumes. The agent decides whether a task
//! must wait for them.

use std::collections::BTreeSet;
use std::time::Duration;

use shoal_core::state::State;
use shoal_proto::object::service::ServiceSpec;
use shoal_proto::wire;

use super::rows::reported;
use crate::api::Api;
use crate::dispatcher::volumes::NodeVolumes;
use crate::names::node_name;

/// A node that is slower than this causes no warning.
const QUERY_TIMEOUT: Duration = Duration::from_secs(1);

/// Returns a warning for each such container. `known` has the nodes that the deploy has already queried. Of the
/// others, only those with a record of one of the volumes are queried.
pub(super) async fn warnings(
    api: &Api,
    state: &State,
    services: &[ServiceSpec],
    known: &NodeVolumes,
) -> Vec<String> {
    let mut names = BTreeSet::new();
    for service in services {
        names.extend(
            service
                .template
                .container
                .mounts
                .iter()
                .filter_map(|mount| mount.volume()),
        );
    }
    let records = names.iter().flat_map(|name| state.volumes_named(name));
    let nodes: BTreeSet<_> = records
        .map(|volume| volume.node)
        .filter(|node| !known.contains_key(node))
        .collect();
    let query = wire::LookAtVolumes::default();
    let others = api
        .dispatcher
        .list_volumes(state, |node| nodes.contains(&node.id), query, QUERY_TIMEOUT)
        .await;
    let mut warnings = Vec::new();
    for (node, result) in known.iter().chain(&others) {
        for volume in reported(result)
            .iter()
            .filter(|volume| names.contains(volume.name.as_str()))
        {
            let writers = volume
                .users
                .iter()
                .filter(|user| user.task_id.is_empty() && user.running && user.writes);
            warnings.extend(writers.map(|user| {
                format!(
                    "container {} on node {} mounts volume {} read-write, and is not a task of this cluster: stop \
                     it, because two writers can corrupt the data. A new service that writes to a local volume waits \
                     for that, and so does any task beside a Swarm task or the Compose project of the stack's name",
                    user.container,
                    node_name(state, *node),
                    volume.name
                )
            }));
        }
    }
    warnings
}

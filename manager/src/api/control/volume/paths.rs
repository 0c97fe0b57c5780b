//! Queries the nodes for the files of host paths: for a service that begins to write to one, and for `shoal volume use`.
//! [`shoal_core::ops::host_path`] makes the decisions.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Instant;

use futures::future::join_all;
use shoal_core::ops::host_path::{self, FoundPath, LocatedPath, PathGroup, PathSightings};
use shoal_core::ops::volume_copy::Choice;
use shoal_core::state::State;
use shoal_core::state::predicates::is_lost;
use shoal_proto::id::NodeId;
use shoal_proto::object::service::ServiceSpec;
use shoal_proto::object::volume::host_path_in;
use shoal_proto::time::Timestamp;
use shoal_proto::wire;
use tonic::Status;

use super::LIST_TIMEOUT;
use super::discovery::{RETRY_INTERVAL, UNRESPONSIVE_NODE_TIMEOUT};
use crate::api::Api;
use crate::commit::WriteContext;
use crate::dispatcher::volumes::has_agent;
use crate::dispatcher::{AgentError, AgentRequest, AgentResponse};
use crate::names::node_name;
use crate::rpc::error;

/// The reason why a node that has responded did not report on a path.
const NO_REPORT: &str = "the path's file system does not respond, or the agent is older than the cluster";

async fn look(
    api: &Api,
    node: NodeId,
    paths: &BTreeSet<&str>,
) -> Result<BTreeMap<String, FoundPath>, AgentError> {
    let query = AgentRequest::LookForPaths(wire::LookForPaths {
        paths: paths.iter().map(|path| (*path).to_owned()).collect(),
        describe: true,
    });
    let response = api
        .dispatcher
        .request_with_timeout(node, query, LIST_TIMEOUT)
        .await?;
    let Some(AgentResponse::Paths(report)) = response else {
        return Err(AgentError::EmptyResponse);
    };
    let found = report.found.into_iter().map(|found| match found.modified_at_ms {
        _ if found.is_network => (found.path, FoundPath::Network),
        Some(ms) => (found.path, FoundPath::Files(Timestamp::from_ms(ms))),
        None => (found.path, FoundPath::Empty),
    });
    let missing = report.missing.into_iter().map(|path| (path, FoundPath::Missing));
    Ok(found.chain(missing).collect())
}

/// Queries the nodes of the groups, and retries while one has neither responded nor been declared down. Returns the
/// reports, and the errors of the other nodes.
async fn look_everywhere(
    api: &Api,
    groups: &[PathGroup<'_>],
) -> (PathSightings, BTreeMap<NodeId, AgentError>) {
    let mut wanted = BTreeMap::<NodeId, BTreeSet<&str>>::new();
    for group in groups {
        for node in &group.nodes {
            wanted.entry(*node).or_default().extend(group.paths.keys());
        }
    }
    let deadline = Instant::now() + UNRESPONSIVE_NODE_TIMEOUT;
    let (mut sightings, mut errors) = (PathSightings::new(), BTreeMap::new());
    loop {
        let state = api.state();
        wanted.retain(|id, _| {
            !sightings.contains_key(id)
                && state
                    .node(*id)
                    .is_some_and(|node| has_agent(node) && !is_lost(node))
        });
        if wanted.is_empty() || Instant::now() >= deadline {
            return (sightings, errors);
        }
        if !errors.is_empty() {
            tokio::time::sleep(RETRY_INTERVAL).await;
        }
        let queries: Vec<_> = wanted
            .iter()
            .map(|(node, paths)| look(api, *node, paths))
            .collect();
        for (node, result) in wanted.keys().zip(join_all(queries).await) {
            match result {
                Ok(found) => drop(sightings.insert(*node, found)),
                Err(error) => drop(errors.insert(*node, error)),
            }
        }
    }
}

/// Locates the host paths without a record that `services` write to, and returns them with the warnings. `placed` returns
/// the nodes that the same request gives to a service's volumes.
///
/// Fails if no node has a path's files, and a suitable node that is not down has not reported on it.
pub(super) async fn discover(
    api: &Api,
    context: &WriteContext,
    (owner, services): (&str, &[ServiceSpec]),
    placed: impl Fn(&ServiceSpec) -> Vec<NodeId>,
) -> Result<(Vec<LocatedPath>, Vec<String>), Status> {
    let operator = context.caller.as_ref().and_then(|caller| caller.restricted());
    let groups = host_path::groups(&api.state(), owner, services, operator.map(AsRef::as_ref));
    let (sightings, errors) = look_everywhere(api, &groups).await;
    let (state, mut located, mut warnings) = (api.state(), Vec::new(), Vec::new());
    for group in &groups {
        for path in group
            .paths
            .keys()
            .filter(|path| !group.has_found(&sightings, path))
        {
            let is_silent = |id: &&NodeId| sightings.get(*id).is_none_or(|found| !found.contains_key(*path));
            let silent = group
                .nodes
                .iter()
                .filter(is_silent)
                .filter_map(|id| state.node(*id));
            let (lost, pending): (Vec<_>, Vec<_>) = silent
                .filter(|node| has_agent(node))
                .partition(|node| is_lost(node));
            if let Some(node) = pending.first() {
                let why = errors.get(&node.id).filter(|_| !sightings.contains_key(&node.id));
                return Err(Status::aborted(format!(
                    "cannot check for host path {path}: no response from {} ({}); try again when that is fixed, or exclude \
                     the node with a constraint",
                    node.name(),
                    why.map_or_else(|| NO_REPORT.to_owned(), ToString::to_string)
                )));
            }
            let lost: Vec<_> = lost.iter().map(|node| node.name()).collect();
            warnings.extend((!lost.is_empty()).then(|| {
                format!(
                    "host path {path} starts empty, and nodes that are down were not searched for it ({}): if one has its \
                     files, run `shoal volume use --node NODE {owner}:{path}` when that node is back",
                    lost.join(", ")
                )
            }));
        }
        located.extend(group.locate(&state, owner, &sightings, &placed));
    }
    warnings.extend(located.iter().filter_map(|path| path.warning.clone()));
    Ok((located, warnings))
}

/// Fails unless the chosen node has the files of each host path of `choice`, or the operator accepts an empty one.
pub(super) async fn check_choice(api: &Api, state: &State, choice: &Choice<'_>) -> Result<(), Status> {
    // The plan rejects a name without a record.
    let recorded = choice
        .names
        .iter()
        .filter(|name| state.volumes_named(name).next().is_some());
    let names: BTreeMap<&str, &String> = recorded
        .filter_map(|name| Some((host_path_in(name)?, name)))
        .collect();
    if names.is_empty() {
        return Ok(());
    }
    let node = node_name(state, choice.node);
    let unchecked = |why: &str| {
        Status::failed_precondition(format!(
            "cannot check the host paths on node {node}: {why}; see `shoal why {node}`"
        ))
    };
    let paths = names.keys().copied().collect();
    let reports = look(api, choice.node, &paths)
        .await
        .map_err(|why| unchecked(&why.to_string()))?;
    for (path, name) in &names {
        let found = *reports.get(*path).ok_or_else(|| unchecked(NO_REPORT))?;
        host_path::check_choice(&node, name, found, choice.allow_empty).map_err(error::from_rejection)?;
    }
    let has_only_files = reports.values().all(|found| matches!(found, FoundPath::Files(_)));
    if choice.allow_empty && has_only_files && names.len() == choice.names.len() {
        let paths = Vec::from_iter(paths).join(", ");
        return Err(Status::failed_precondition(format!(
            "node {node} has files in {paths}: omit --empty to use them, or first delete them on the node"
        )));
    }
    Ok(())
}

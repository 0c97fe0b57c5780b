//! Checks at deploy time that the sources of bind mounts exist on the nodes. Otherwise a missing path would
//! only show when a task fails to start. Nodes that do not respond produce no warning.

use std::borrow::Cow;
use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;

use futures::future::join_all;
use shoal_core::ops::host_path;
use shoal_core::scheduler::filter::PlacementRequest;
use shoal_core::state::State;
use shoal_proto::id::NodeId;
use shoal_proto::object::node::Availability;
use shoal_proto::object::service::TaskTemplate;
use shoal_proto::object::stack::StackSpec;
use shoal_proto::object::volume::host_path_name;
use shoal_proto::spec::container::MountKind;
use shoal_proto::wire;

use crate::api::Api;
use crate::api::control::volume::discovery::DiscoveredVolumes;
use crate::dispatcher::{AgentRequest, AgentResponse};

/// Returns the active, connected nodes that are suitable for the template, regardless of the tasks that
/// already run on them.
pub(super) fn eligible_nodes(api: &Api, state: &State, template: &TaskTemplate) -> Vec<NodeId> {
    let placement = PlacementRequest::for_template(template);
    let nodes = state.nodes().filter(|node| {
        node.plan.availability == Availability::Active
            && api.dispatcher.sessions.is_open(node.id)
            && placement.suitability_obstacle(node).is_none()
    });
    nodes.map(|node| node.id).collect()
}

/// One bind mount source that must exist on the nodes of a service.
struct PathCheck<'a> {
    service: &'a str,
    path: &'a str,
    /// Whether a node creates the path if it is missing.
    is_created: bool,
    /// The nodes that are eligible for the service.
    nodes: Vec<NodeId>,
}

/// Returns a warning for each bind mount source that is missing on a node eligible for its service.
pub(super) async fn missing_path_warnings(
    api: &Api,
    state: &State,
    stack: &StackSpec,
    data: &DiscoveredVolumes,
) -> Vec<String> {
    let checks = path_checks(api, state, stack, data);
    let missing_by_node = query_missing_paths(api, &checks).await;

    let mut warnings = Vec::new();
    for check in &checks {
        let lacks_path = |node: &&NodeId| {
            let missing = missing_by_node.get(*node);
            missing.is_some_and(|missing| missing.iter().any(|path| path == check.path))
        };
        let lacking_nodes: Vec<_> = check
            .nodes
            .iter()
            .filter(lacks_path)
            .filter_map(|id| Some(state.node(*id)?.name()))
            .collect();
        let is_new = check.is_created && lacking_nodes.len() == check.nodes.len();
        if !lacking_nodes.is_empty() && !is_new {
            warnings.push(format_warning(check, &lacking_nodes));
        }
    }
    warnings
}

/// Returns those of `nodes` that lack the source of a bind mount of one of the services, which come with their names.
pub(super) async fn lacking_nodes(
    api: &Api,
    services: &[(&str, &TaskTemplate)],
    nodes: &[NodeId],
) -> BTreeSet<NodeId> {
    let mut checks = Vec::new();
    for &(service, template) in services {
        checks.extend(bind_sources(template).map(|(path, is_created)| PathCheck {
            service,
            path,
            is_created,
            nodes: nodes.to_vec(),
        }));
    }
    let mut missing = query_missing_paths(api, &checks).await;
    missing.retain(|_, paths| !paths.is_empty());
    missing.into_keys().collect()
}

/// Returns one check for each distinct bind mount source of each service, unless its tasks stay on the node with it.
fn path_checks<'a>(
    api: &Api,
    state: &State,
    stack: &'a StackSpec,
    data: &DiscoveredVolumes,
) -> Vec<PathCheck<'a>> {
    let mut checks = Vec::new();
    for service in &stack.services {
        let is_located = |path: &str| {
            host_path::is_located(state, &stack.name, service, path)
                || (service.settings.mode.is_single()
                    && data.has_located(&host_path_name(&stack.name, Path::new(path))))
        };
        let mut paths: BTreeMap<&str, bool> = bind_sources(&service.template).collect();
        paths.retain(|path, _| !is_located(path));
        if paths.is_empty() {
            continue;
        }
        let nodes = eligible_nodes(api, state, &service.template);
        for (path, is_created) in paths {
            checks.push(PathCheck {
                service: &service.name,
                path,
                is_created,
                nodes: nodes.clone(),
            });
        }
    }
    checks
}

/// Sends one query to each node of `checks`, and returns the paths that each node reports as missing.
async fn query_missing_paths(api: &Api, checks: &[PathCheck<'_>]) -> BTreeMap<NodeId, Vec<String>> {
    let mut paths_by_node: BTreeMap<NodeId, BTreeSet<&str>> = BTreeMap::new();
    for check in checks {
        for node in &check.nodes {
            paths_by_node.entry(*node).or_default().insert(check.path);
        }
    }
    let queries = paths_by_node.into_iter().map(async |(node, paths)| {
        let paths = paths.into_iter().map(str::to_owned).collect();
        let query = AgentRequest::LookForPaths(wire::LookForPaths {
            paths,
            describe: false,
        });
        match api.dispatcher.query_agent(node, query).await {
            Ok(AgentResponse::Paths(report)) => (node, report.missing),
            _ => (node, Vec::new()),
        }
    });
    join_all(queries).await.into_iter().collect()
}

/// Returns the bind mount sources to check, each with whether it is created on demand. Skips templated ones, which
/// differ by node, and optional ones.
fn bind_sources(template: &TaskTemplate) -> impl Iterator<Item = (&str, bool)> {
    let mounts = template
        .container
        .mounts
        .iter()
        .filter(|mount| !mount.is_optional());
    mounts.filter_map(|mount| match &mount.kind {
        MountKind::Bind { source, create, .. } if !source.contains("{{") => Some((source.as_str(), *create)),
        _ => None,
    })
}

fn format_warning(check: &PathCheck<'_>, lacking_nodes: &[Cow<'_, str>]) -> String {
    let PathCheck { service, path, .. } = check;
    if check.is_created {
        return format!(
            "service {service}: {path} does not exist on {}, so tasks there start with an empty directory: if they need \
             its files, add a constraint for the nodes that have it",
            lacking_nodes.join(", ")
        );
    }
    if lacking_nodes.len() == check.nodes.len() {
        return format!(
            "service {service}: {path} does not exist on any eligible node, so its tasks will fail: create \
             the path on an eligible node"
        );
    }
    format!(
        "service {service}: {path} does not exist on {}, so tasks scheduled there would fail: create the \
         path there, or add a constraint for the nodes that have it",
        lacking_nodes.join(", ")
    )
}

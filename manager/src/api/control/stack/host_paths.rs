//! Checks at deploy time that the sources of bind mounts exist on the nodes. Otherwise a missing path would
//! only show when a task fails to start. Nodes that do not respond produce no warning.

use std::borrow::Cow;
use std::collections::{BTreeMap, BTreeSet};

use futures::future::join_all;
use shoal_core::scheduler::filter::PlacementRequest;
use shoal_core::state::State;
use shoal_proto::id::NodeId;
use shoal_proto::object::node::Availability;
use shoal_proto::object::service::{ServiceSpec, TaskTemplate};
use shoal_proto::spec::container::MountKind;
use shoal_proto::wire;

use crate::api::Api;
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
    /// The nodes that are eligible for the service.
    nodes: Vec<NodeId>,
}

/// Returns a warning for each bind mount source that is missing on a node eligible for its service.
pub(super) async fn missing_path_warnings(api: &Api, state: &State, services: &[ServiceSpec]) -> Vec<String> {
    let checks = path_checks(api, state, services);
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
        if !lacking_nodes.is_empty() {
            warnings.push(format_warning(
                check.service,
                check.path,
                &lacking_nodes,
                check.nodes.len(),
            ));
        }
    }
    warnings
}

/// Returns one check for each distinct bind mount source of each service.
fn path_checks<'a>(api: &Api, state: &State, services: &'a [ServiceSpec]) -> Vec<PathCheck<'a>> {
    let mut checks = Vec::new();
    for service in services {
        let paths: BTreeSet<&str> = bind_sources(&service.template).collect();
        if paths.is_empty() {
            continue;
        }
        let nodes = eligible_nodes(api, state, &service.template);
        for path in paths {
            checks.push(PathCheck {
                service: &service.name,
                path,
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
        let query = AgentRequest::LookForPaths(wire::LookForPaths { paths });
        match api.dispatcher.query_agent(node, query).await {
            Ok(AgentResponse::Paths(report)) => (node, report.missing),
            _ => (node, Vec::new()),
        }
    });
    join_all(queries).await.into_iter().collect()
}

/// Returns the bind mount sources to check. Skips those that are created on demand, and templated ones, which
/// differ by node.
fn bind_sources(template: &TaskTemplate) -> impl Iterator<Item = &str> {
    let mounts = template.container.mounts.iter();
    mounts.filter_map(|mount| match &mount.kind {
        MountKind::Bind {
            source,
            create: false,
            ..
        } if !source.contains("{{") => Some(source.as_str()),
        _ => None,
    })
}

fn format_warning(
    service: &str,
    path: &str,
    lacking_nodes: &[Cow<'_, str>],
    eligible_count: usize,
) -> String {
    if lacking_nodes.len() == eligible_count {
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

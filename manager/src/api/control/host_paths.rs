//! Checks at deploy time that the sources of bind mounts exist on the nodes. Otherwise a missing path would
//! only show when a task fails to start. Nodes that do not respond produce no warning.

use std::borrow::Cow;
use std::collections::{BTreeMap, BTreeSet};

use futures::future::join_all;
use shoal_core::scheduler::filter::Request as Fit;
use shoal_core::state::State;
use shoal_proto::container::MountKind;
use shoal_proto::id::NodeId;
use shoal_proto::node::Availability;
use shoal_proto::service::{ServiceSpec, TaskTemplate};
use shoal_proto::wire;

use crate::api::Api;
use crate::api::dispatcher::{BulkAnswer, Question, ask_once};

/// Returns the active, connected nodes that are suitable for the template, regardless of the tasks that
/// already run on them.
pub(super) fn takers(api: &Api, state: &State, template: &TaskTemplate) -> Vec<NodeId> {
    let fit = Fit::of_anyone(template);
    let nodes = state.nodes().filter(|node| {
        node.plan.availability == Availability::Active
            && api.inner.sessions.is_open(node.id)
            && fit.suitability(node).is_none()
    });
    nodes.map(|node| node.id).collect()
}

/// Returns a warning for each bind mount source that is missing on a node eligible for its service.
pub(super) async fn missing(api: &Api, state: &State, services: &[ServiceSpec]) -> Vec<String> {
    let mut asked: BTreeMap<NodeId, BTreeSet<&str>> = BTreeMap::new();
    let mut wanted = Vec::new();
    for service in services {
        let paths: BTreeSet<&str> = paths(&service.template).collect();
        if paths.is_empty() {
            continue;
        }
        let nodes = takers(api, state, &service.template);
        for node in &nodes {
            asked.entry(*node).or_default().extend(&paths);
        }
        wanted.extend(
            paths
                .into_iter()
                .map(|path| (service.name.as_str(), path, nodes.clone())),
        );
    }
    let looks = asked.into_iter().map(async |(node, paths)| {
        let paths = paths.into_iter().map(str::to_owned).collect();
        let look = Question::Paths(wire::LookForPaths { paths });
        match ask_once(api, node, look).await {
            Ok(BulkAnswer::Paths(seen)) => (node, seen.missing),
            _ => (node, Vec::new()),
        }
    });
    let lacks: BTreeMap<NodeId, Vec<String>> = join_all(looks).await.into_iter().collect();
    let mut warnings = Vec::new();
    for (service, path, nodes) in wanted {
        let without = nodes.iter().filter(|node| {
            let lacks = lacks.get(node);
            lacks.is_some_and(|lacks| lacks.iter().any(|one| one == path))
        });
        let without: Vec<_> = without.filter_map(|id| Some(state.node(*id)?.name())).collect();
        if !without.is_empty() {
            warnings.push(told(service, path, &without, nodes.len()));
        }
    }
    warnings
}

/// Returns the bind mount sources to check. Skips those that are created on demand, and templated ones, which
/// differ by node.
fn paths(template: &TaskTemplate) -> impl Iterator<Item = &str> {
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

fn told(service: &str, path: &str, without: &[Cow<'_, str>], of: usize) -> String {
    if without.len() == of {
        return format!(
            "service {service}: no node that could run it has {path}, and its tasks fail until one does: make it there"
        );
    }
    format!(
        "service {service}: {path} is not on {}, where its tasks could come and would fail: make it there, or name the nodes \
         that have it in a constraint",
        without.join(", ")
    )
}

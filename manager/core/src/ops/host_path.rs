//! Decides which node holds the files of a host path that has no record yet, from what the nodes report about it.
//!
//! Services that share data form a group, and a group needs one node. That is the node of its other data if it has any,
//! and else the one with the most of its paths, or with the latest change. Then, for each path:
//!
//! | the path | is recorded |
//! | --- | --- |
//! | is on a network file system | as such, and ties no task to a node |
//! | has files on one node | there |
//! | has files on several nodes | on the group's node, with a warning |
//! | is empty, and only some nodes have it | as unused on the group's node |
//! | is empty everywhere, or missing everywhere | by the scheduler, with the first task |

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;

use shoal_proto::id::NodeId;
use shoal_proto::level;
use shoal_proto::object::data::{DataOrigin, Storage};
use shoal_proto::object::operator::Operator;
use shoal_proto::object::service::{ServiceSpec, TaskTemplate};
use shoal_proto::object::volume::{Volume, host_path_in, host_path_name};
use shoal_proto::spec::container::{Mount, is_data_path};
use shoal_proto::time::Timestamp;

use super::service::privilege::{host_access, is_allowed};
use super::{ErrorKind, PlanContext, PlanError};
use crate::scheduler::data::{named_volumes, overlap};
use crate::scheduler::filter::{PlacementRequest, availability_obstacle};
use crate::state::predicates::is_unfinished;
use crate::state::{State, Transaction};
use crate::text;

/// The state of a host path on one node.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum FoundPath {
    Missing,
    /// It has no files, or is a socket or a device.
    Empty,
    /// It has files on the node's own disk, which last changed at this time.
    Files(Timestamp),
    Network,
}

/// The paths that each node has reported on.
pub type PathSightings = BTreeMap<NodeId, BTreeMap<String, FoundPath>>;

/// Services of one request that need the same node, and have a host path without a record.
#[derive(Debug)]
pub struct PathGroup<'a> {
    services: Vec<&'a ServiceSpec>,
    /// The nodes that suit all of the services.
    pub nodes: BTreeSet<NodeId>,
    /// The paths without a record, each with the name of the first service that writes to it.
    pub paths: BTreeMap<&'a str, &'a str>,
}

/// The place that was chosen for a host path.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct LocatedPath {
    /// The name of its record.
    pub name: String,
    pub node: NodeId,
    origin: DataOrigin,
    is_unused: bool,
    /// Set if other nodes have files there too.
    pub warning: Option<String>,
}

/// Returns the host paths of a single replica that may hold data, each with whether the service writes to it.
fn binds(spec: &ServiceSpec) -> impl Iterator<Item = (&str, bool)> {
    spec.template.container.mounts.iter().filter_map(|mount| {
        let path = mount.host_path().filter(|path| is_data_path(Path::new(path)))?;
        let is_own = spec.settings.mode.is_single() && spec.settings.data_scope(&mount.destination).is_none();
        is_own.then_some((path, !mount.read_only))
    })
}

/// Returns the name of a service's stack, given the `owner` of its host paths. It is empty for a service without one.
fn stack_name<'a>(owner: &'a str, service: &str) -> &'a str {
    if owner == service { "" } else { owner }
}

fn suitable_nodes(state: &State, template: &TaskTemplate) -> BTreeSet<NodeId> {
    let request = PlacementRequest::for_template(template);
    let suitable = state
        .nodes()
        .filter(|node| request.suitability_obstacle(node).is_none());
    suitable.map(|node| node.id).collect()
}

/// Returns the records that apply to a path of the service.
fn records<'a>(
    state: &'a State,
    owner: &str,
    spec: &'a ServiceSpec,
    path: &'a str,
) -> impl Iterator<Item = &'a Volume> + use<'a> {
    let records = state.volumes_owned_by(owner).map(AsRef::as_ref);
    records.filter(move |volume| {
        let is_own = volume.origin.as_ref().is_some_and(|it| it.service == spec.name);
        (volume.host_path()).is_some_and(|other| overlap(Path::new(path), Path::new(other)))
            && (is_own || suitable_nodes(state, &spec.template).contains(&volume.node))
    })
}

/// Returns whether a record ties the service to the node with the files at `path`.
pub fn is_located(state: &State, owner: &str, spec: &ServiceSpec, path: &str) -> bool {
    let is_local = |volume: &Volume| {
        volume
            .origin
            .as_ref()
            .is_some_and(|it| it.storage == Storage::Local)
    };
    binds(spec).any(|(own, _)| own == path) && records(state, owner, spec, path).any(is_local)
}

/// Returns whether a task of the service is on a node with the path. The orchestrator adopts it there.
fn is_mounted(state: &State, service: &str, path: &str) -> bool {
    let service = state.service_named(service).into_iter();
    let tasks = service.flat_map(|service| state.tasks_of_service(service.id));
    let placed = tasks.filter(|task| task.plan.node.is_some() && is_unfinished(task));
    let templates = placed.filter_map(|task| state.template_of(task));
    let mut paths =
        templates.flat_map(|template| template.container.mounts.iter().filter_map(Mount::data_path));
    paths.any(|mounted| mounted == Path::new(path))
}

fn shares_data(first: &ServiceSpec, second: &ServiceSpec) -> bool {
    let is_apart = |from: &ServiceSpec, to: &ServiceSpec| {
        from.settings.apart_from.iter().any(|rule| rule.names(&to.name))
    };
    let shares_path = binds(first).any(|(path, writes)| {
        binds(second).any(|(other, too)| (writes || too) && overlap(Path::new(path), Path::new(other)))
    });
    let shares_volume =
        named_volumes(&first.template).any(|name| named_volumes(&second.template).any(|other| other == name));
    (shares_path || shares_volume) && !is_apart(first, second) && !is_apart(second, first)
}

/// Returns the groups with the paths to look for. `owner` is the stack of `services`, or the name of a loose one.
///
/// Leaves out a service with host access that the policy or the restricted `operator` lacks. Its write is refused, and
/// must reveal nothing about the nodes' files.
pub fn groups<'a>(
    state: &State,
    owner: &str,
    services: &'a [ServiceSpec],
    operator: Option<&Operator>,
) -> Vec<PathGroup<'a>> {
    let is_permitted = |spec: &&ServiceSpec| {
        host_access(&spec.template).iter().all(|need| {
            is_allowed(state, &need.grant) && operator.is_none_or(|it| it.rights.is_granted(&need.grant))
        })
    };
    let needs_lookup = |spec: &ServiceSpec, path: &str| {
        !path.contains("{{")
            && records(state, owner, spec, path).next().is_none()
            && !is_mounted(state, &spec.name, path)
    };
    if state.level() < level::FIFTH || services.iter().all(|spec| binds(spec).next().is_none()) {
        return Vec::new();
    }
    let mut groups: Vec<PathGroup<'a>> = Vec::new();
    for spec in services.iter().filter(is_permitted) {
        let paths = binds(spec).filter(|(path, writes)| *writes && needs_lookup(spec, path));
        let mut group = PathGroup {
            services: vec![spec],
            nodes: suitable_nodes(state, &spec.template),
            paths: paths.map(|(path, _)| (path, spec.name.as_str())).collect(),
        };
        while let Some(index) = groups.iter().position(|other| {
            !other.nodes.is_disjoint(&group.nodes) && other.services.iter().any(|it| shares_data(spec, it))
        }) {
            let other = groups.remove(index);
            group.nodes.retain(|node| other.nodes.contains(node));
            group.services.extend(other.services);
            group.paths.extend(other.paths);
        }
        groups.push(group);
    }
    groups.retain(|group| !group.paths.is_empty());
    groups
}

impl PathGroup<'_> {
    /// Returns the nodes of the group's other data. `placed` returns those that the same request gives to a service.
    fn anchors(
        &self,
        state: &State,
        owner: &str,
        placed: impl Fn(&ServiceSpec) -> Vec<NodeId>,
    ) -> BTreeSet<NodeId> {
        let mut nodes = BTreeSet::new();
        let is_of_stack =
            |volume: &Volume, stack: &str| volume.origin.as_ref().is_some_and(|it| it.stack == stack);
        for spec in self.services.iter().filter(|spec| spec.settings.mode.is_single()) {
            let named = named_volumes(&spec.template).flat_map(|name| state.volumes_named(name));
            let volumes = named.chain(
                state
                    .volumes_owned_by(&spec.name)
                    .filter(|it| it.host_path().is_none() && is_of_stack(it, stack_name(owner, &spec.name))),
            );
            let paths = binds(spec).filter(|(path, _)| is_located(state, owner, spec, path));
            let paths = paths.flat_map(|(path, _)| records(state, owner, spec, path));
            let used = volumes
                .map(AsRef::as_ref)
                .chain(paths)
                .filter(|it| !it.is_spare());
            nodes.extend(used.map(|volume| volume.node).chain(placed(spec)));
        }
        nodes
    }

    /// Returns the suitable nodes that have reported on the path.
    fn reports(&self, sightings: &PathSightings, path: &str) -> BTreeMap<NodeId, FoundPath> {
        let report = |node: &NodeId| Some((*node, *sightings.get(node)?.get(path)?));
        self.nodes.iter().filter_map(report).collect()
    }

    /// Returns whether a suitable node has reported files at the path, or a network file system.
    pub fn has_found(&self, sightings: &PathSightings, path: &str) -> bool {
        let mut reports = self.reports(sightings, path).into_values();
        reports.any(|found| matches!(found, FoundPath::Files(_) | FoundPath::Network))
    }

    /// Ranks a node as the place of all paths. Files that no other node has count the most.
    fn rank(&self, state: &State, sightings: &PathSightings, node: NodeId) -> impl Ord + use<> {
        let (mut only_here, mut filled, mut latest, mut existing) = (0, 0, None, 0);
        for path in self.paths.keys() {
            let reports = self.reports(sightings, path);
            let found = reports.get(&node).copied().unwrap_or(FoundPath::Missing);
            existing += usize::from(found != FoundPath::Missing);
            if let FoundPath::Files(modified_at) = found {
                only_here += usize::from(with_files(&reports).len() == 1);
                filled += 1;
                latest = latest.max(Some(modified_at));
            }
        }
        let is_available = state
            .node(node)
            .is_some_and(|it| availability_obstacle(it).is_none());
        (only_here, filled, latest, existing, is_available)
    }

    /// Chooses the place of each path that is not left to the scheduler.
    pub fn locate(
        &self,
        state: &State,
        owner: &str,
        sightings: &PathSightings,
        placed: impl Fn(&ServiceSpec) -> Vec<NodeId>,
    ) -> Vec<LocatedPath> {
        let anchors = self.anchors(state, owner, placed);
        let nodes = self.nodes.iter().copied();
        let Some(home) =
            nodes.max_by_key(|node| (anchors.contains(node), self.rank(state, sightings, *node)))
        else {
            return Vec::new();
        };
        let locate = |(path, service): (&&str, &&str)| {
            let reports = self.reports(sightings, path);
            let (node, storage, is_unused) = place(&reports, home, !anchors.is_empty())?;
            let name = host_path_name(owner, Path::new(path));
            let mut others = with_files(&reports);
            others.retain(|other| *other != node);
            let warning = others.first().map(|other| {
                let names: Vec<_> = others.iter().map(|id| text::node_name(state, *id)).collect();
                let (place, remedy) = match storage {
                    Storage::Network => ("its network file system".to_owned(), "a constraint".to_owned()),
                    _ => (
                        format!("node {}", text::node_name(state, node)),
                        format!("`{}`", use_command(&text::node_for_command(state, *other), &name)),
                    ),
                };
                format!(
                    "service {service} uses host path {path} on {place}, but that path also has files on {}: if those are \
                     its data, select them with {remedy}",
                    text::list(&names)
                )
            });
            let origin = DataOrigin::new((stack_name(owner, service), service), 0, path, storage);
            Some(LocatedPath {
                name,
                node,
                origin,
                is_unused,
                warning,
            })
        };
        self.paths.iter().filter_map(locate).collect()
    }
}

fn with_files(reports: &BTreeMap<NodeId, FoundPath>) -> Vec<NodeId> {
    let filled = reports
        .iter()
        .filter(|(_, found)| matches!(found, FoundPath::Files(_)));
    filled.map(|(node, _)| *node).collect()
}

/// Returns the node and the storage for a path's record, and whether it is unused. `home` is the group's node, to which
/// other data may tie it already.
fn place(
    reports: &BTreeMap<NodeId, FoundPath>,
    home: NodeId,
    is_tied: bool,
) -> Option<(NodeId, Storage, bool)> {
    let at_home = reports.get(&home).copied();
    let network = reports.iter().find(|(_, found)| **found == FoundPath::Network);
    // The server of a network file system has the path on its own disk.
    let is_served_by_home = is_tied && matches!(at_home, Some(FoundPath::Files(_) | FoundPath::Empty));
    if let Some((node, _)) = network.filter(|_| !is_served_by_home) {
        return Some((*node, Storage::Network, false));
    }
    let is_prepared =
        at_home == Some(FoundPath::Empty) && reports.values().any(|it| *it == FoundPath::Missing);
    match with_files(reports)[..] {
        [] => (is_prepared && !is_tied).then_some((home, Storage::Local, true)),
        [only] => Some((only, Storage::Local, false)),
        ref several => Some((home, Storage::Local, !several.contains(&home))),
    }
}

impl LocatedPath {
    /// Adds the record to a transaction that writes its service, unless a task has been placed since.
    pub fn record(&self, plan: &mut PlanContext<'_>, transaction: &mut Transaction) {
        let name = &self.origin.service;
        let written = transaction.services().find(|service| service.name == *name);
        let service = written.map(|service| service.id);
        let service = service.or_else(|| Some(plan.state.service_named(name)?.id));
        let is_recorded = plan.state.volumes_named(&self.name).any(|volume| {
            volume.node == self.node || volume.origin.as_ref().is_some_and(|it| it.service == *name)
        });
        if let Some(service) = service.filter(|_| !is_recorded) {
            transaction.put(Volume {
                origin: Some(self.origin.clone()),
                is_unused: self.is_unused,
                ..Volume::new(plan.ids.volume(plan.now), &self.name, self.node, service)
            });
        }
    }
}

fn use_command(node: &str, name: &str) -> String {
    format!("shoal volume use --node {node} {}", text::shell_quote(name))
}

/// Fails if `name` is that of a host path, whose files Shoal never reads or writes. `verb` is the refused action.
pub fn check_is_volume(name: &str, verb: &str) -> Result<(), PlanError> {
    let Some(path) = host_path_in(name) else {
        return Ok(());
    };
    Err(ErrorKind::FailedPrecondition.error(format!(
        "cannot {verb} {path}, because it is a host path: stop its services and copy the files with your own tools; if they \
         are on another node afterwards, run `{}`",
        use_command("NODE", name)
    )))
}

/// Checks that services may continue with the host path `name` as it was `found` on `node`.
pub fn check_choice(node: &str, name: &str, found: FoundPath, allow_empty: bool) -> Result<(), PlanError> {
    let path = host_path_in(name).unwrap_or(name);
    let problem = match found {
        FoundPath::Missing => format!(
            "node {node} has no path {path}: copy the files there, or create it and pass --empty to start without them"
        ),
        FoundPath::Empty if !allow_empty => {
            format!(
                "{path} is empty on node {node}: copy the files there, or pass --empty to start without them"
            )
        }
        _ => return Ok(()),
    };
    Err(ErrorKind::FailedPrecondition.error(problem))
}

#[cfg(test)]
mod tests;

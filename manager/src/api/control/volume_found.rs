//! Discovers volumes that exist on nodes but have no record in the cluster state, such as those left over
//! from Swarm or created manually.
//!
//! A service that mounts such a volume must get its data. The nodes are therefore queried before the first
//! task is scheduled, and the discovered volumes are recorded together with the service.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use shoal_core::orchestrator::evict::is_lost;
use shoal_core::plan::Plan;
use shoal_core::scheduler::filter::Request as Fit;
use shoal_core::scheduler::volumes::node_bound;
use shoal_core::state::{Group, State};
use shoal_proto::container::MountKind;
use shoal_proto::id::NodeId;
use shoal_proto::service::{Mode, ServiceSpec, TaskTemplate};
use shoal_proto::volume::Volume;
use shoal_proto::wire;
use tonic::Status;

use super::volume::ask_all;
use super::volume_rows::Heard;
use crate::api::Api;

/// Time that a write waits for an unresponsive node. Longer than it takes to declare a node down.
const LATE_NODE_WAIT: Duration = Duration::from_secs(14);
const LATE_NODE_POLL: Duration = Duration::from_millis(250);

/// Discovered volumes, as pairs of name and node.
#[derive(Debug, Clone, Default)]
pub(super) struct Found(BTreeSet<(String, NodeId)>);

/// Searches the nodes for unrecorded node-local volumes that `services` mount. The volumes in `external` must
/// exist on some node.
///
/// Fails if an unresponsive node that is not yet down could hold one of the volumes, because starting a task
/// with an empty volume cannot be undone. Also fails if a volume exists with other driver options, or on more
/// nodes than the service has slots.
pub(super) async fn look(api: &Api, services: &[ServiceSpec], external: &[String]) -> Result<Found, Status> {
    let state = api.inner.machine.state();
    let unknown = |name: &str| !name.contains("{{") && !is_known(&state, name);
    let of_slots = services
        .iter()
        .filter_map(|service| Some((service, slots(&service.settings.mode)?)));
    let mounts: Vec<(&ServiceSpec, u64, &str)> = of_slots
        .flat_map(|(service, slots)| node_bound(&service.template).map(move |name| (service, slots, name)))
        .filter(|(.., name)| unknown(name))
        .collect();
    let external: Vec<&str> = external
        .iter()
        .map(String::as_str)
        .filter(|name| unknown(name))
        .collect();
    let changed = changed_options(&state, services);
    if mounts.is_empty() && external.is_empty() && changed.is_empty() {
        return Ok(Found::default());
    }
    let heard = ask_patiently(api).await;
    let state = api.inner.machine.state();
    for mount in changed {
        heard.check_options(&state, mount)?;
    }
    for name in mounts.iter().map(|(.., name)| name).chain(&external) {
        heard.check(&state, name, external.contains(name))?;
    }
    let mut found = Found::default();
    for (service, slots, name) in mounts {
        let fit = Fit::of_anyone(&service.template);
        let fits = |node: &NodeId| {
            state
                .node(*node)
                .is_some_and(|node| fit.suitability(node).is_none())
        };
        let nodes: Vec<NodeId> = heard.nodes(name).filter(fits).collect();
        if nodes.len() as u64 > slots {
            return Err(several(&service.name, name, &names(&state, nodes.iter())));
        }
        found
            .0
            .extend(nodes.into_iter().map(|node| (name.to_owned(), node)));
    }
    Ok(found)
}

/// Queries all nodes, and retries while any node has neither responded nor been declared down. Such a node
/// may have just joined or failed.
async fn ask_patiently(api: &Api) -> Seen {
    let deadline = Instant::now() + LATE_NODE_WAIT;
    loop {
        let heard = ask_all(api, &api.inner.machine.state(), false).await;
        let state = api.inner.machine.state();
        let is_late = |(id, seen): (&NodeId, &Result<_, _>)| {
            seen.is_err() && state.node(*id).is_some_and(|node| !is_lost(node))
        };
        if !heard.iter().any(is_late) || Instant::now() >= deadline {
            return Seen(heard);
        }
        tokio::time::sleep(LATE_NODE_POLL).await;
    }
}

/// The name and the driver options of a mounted volume.
type VolumeOptions<'a> = (&'a str, &'a BTreeMap<String, String>);

fn volume_options(template: &TaskTemplate) -> impl Iterator<Item = VolumeOptions<'_>> {
    template
        .container
        .mounts
        .iter()
        .filter_map(|mount| match &mount.kind {
            MountKind::Volume {
                name, driver_options, ..
            } if !name.is_empty() => Some((name.as_str(), driver_options)),
            _ => None,
        })
}

/// Returns the mounted volumes with driver options that differ from the running service's, and new volumes
/// that have options.
fn changed_options<'a>(state: &State, services: &'a [ServiceSpec]) -> Vec<VolumeOptions<'a>> {
    let mut changed = Vec::new();
    for spec in services {
        let running = state
            .service_named(&spec.name)
            .and_then(|service| state.revision(service.revision));
        let before: BTreeMap<_, _> = running
            .into_iter()
            .flat_map(|revision| volume_options(&revision.template))
            .collect();
        let differs = |(name, options): &VolumeOptions<'_>| {
            before
                .get(name)
                .map_or(!options.is_empty(), |before| before != options)
        };
        changed.extend(volume_options(&spec.template).filter(differs));
    }
    // Templated options differ by node, so they cannot be compared.
    changed.retain(|(_, options)| !options.values().any(|value| value.contains("{{")));
    changed
}

/// The volumes that each node reported.
struct Seen(Heard);

impl Seen {
    fn nodes(&self, name: &str) -> impl Iterator<Item = NodeId> {
        let has = move |(_, seen): &(&NodeId, &Result<Vec<wire::VolumeSeen>, String>)| {
            seen.iter().flatten().any(|volume| volume.name == name)
        };
        self.0.iter().filter(has).map(|(node, _)| *node)
    }

    /// Fails if the volume exists with other driver options. The Docker Engine keeps an existing volume's
    /// options and ignores those of the mount.
    fn check_options(&self, state: &State, (name, options): VolumeOptions<'_>) -> Result<(), Status> {
        let differs = |volume: &wire::VolumeSeen| volume.name == name && volume.options != *options;
        let nodes = self
            .0
            .iter()
            .filter(|(_, seen)| seen.iter().flatten().any(differs));
        let nodes = names(state, nodes.map(|(node, _)| node));
        if nodes.is_empty() {
            return Ok(());
        }
        Err(Status::failed_precondition(format!(
            "volume {name} exists with other driver options on {nodes}, and a volume never changes. Give it another name, \
             or stop the services that use it and run `shoal volume rm --node NODE {name}` for each of those nodes"
        )))
    }

    /// Checks a volume that no node reported. It counts as absent only if every node that is not down has
    /// responded, and absence is an error only for an external volume.
    fn check(&self, state: &State, name: &str, must_be: bool) -> Result<(), Status> {
        if self.nodes(name).next().is_some() {
            return Ok(());
        }
        let silent = self
            .0
            .iter()
            .filter(|(_, seen)| seen.is_err())
            .map(|(node, _)| node);
        let (lost, late): (Vec<&NodeId>, Vec<&NodeId>) =
            silent.partition(|node| state.node(**node).is_none_or(|node| is_lost(node)));
        if !late.is_empty() {
            let late = names(state, late.into_iter());
            return Err(Status::aborted(format!(
                "whether {late} has volume {name} is not known, for it does not answer: try again in a moment"
            )));
        }
        if must_be {
            return Err(missing(name, &names(state, lost.into_iter())));
        }
        Ok(())
    }
}

/// Returns the number of tasks that can each have a separate copy of a volume. `None` for global modes, where
/// each task uses the volume on its own node.
const fn slots(mode: &Mode) -> Option<u64> {
    match mode {
        Mode::Replicated { replicas } => Some(if *replicas == 0 { 1 } else { *replicas }),
        Mode::ReplicatedJob { .. } => Some(1),
        Mode::Global | Mode::GlobalJob => None,
    }
}

fn names<'n>(state: &State, nodes: impl Iterator<Item = &'n NodeId>) -> String {
    let names: Vec<_> = nodes.filter_map(|id| Some(state.node(*id)?.name())).collect();
    names.join(", ")
}

fn missing(name: &str, lost: &str) -> Status {
    let but = if lost.is_empty() {
        String::new()
    } else {
        format!(" (lost: {lost})")
    };
    Status::failed_precondition(format!(
        "volume {name} is external and no node has it{but}: bring its data with `shoal volume restore`, make it with `docker \
         volume create` on the node that is to have it, or take external: out to begin with an empty one"
    ))
}

fn several(service: &str, name: &str, nodes: &str) -> Status {
    Status::failed_precondition(format!(
        "volume {name} is on several nodes, each with data of its own: {nodes}; name the right one in a constraint of \
         {service}, such as node.hostname==NODE, or remove the others with `shoal volume rm --node NODE {name}`"
    ))
}

impl Found {
    /// Adds records for the discovered volumes to `group`, so that tasks are scheduled on the nodes that have
    /// their data.
    pub(super) fn adopt(&self, plan: &mut Plan<'_>, group: &mut Group) {
        for (name, node) in &self.0 {
            if is_known(plan.state, name) {
                continue;
            }
            let id = plan.ids.volume(plan.now);
            // This id belongs to no service, so any service that mounts the volume can use the data.
            let nobody = plan.ids.service(plan.now);
            group.put(Volume::new(id, name, *node, nobody));
        }
    }
}

fn is_known(state: &State, name: &str) -> bool {
    state.volumes_named(name).next().is_some()
}

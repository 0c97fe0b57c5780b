//! Discovers volumes that exist on nodes but have no record in the cluster state, such as those left over
//! from Swarm or created manually.
//!
//! A service that mounts such a volume must get its data. The nodes are therefore queried before the first
//! task is scheduled, and the discovered volumes are recorded together with the service. A recorded volume that
//! no service mounts is looked up too, because an operator may have deleted it to start afresh.
//!
//! The same query checks the mounts against the existing volumes, because Docker would silently reuse a
//! volume with other driver options, including one that binds a host path.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::{Duration, Instant};

use shoal_core::ops::PlanContext;
use shoal_core::ops::access::name_pattern;
use shoal_core::ops::host_path::LocatedPath;
use shoal_core::ops::required_grant::RequiredGrant;
use shoal_core::ops::service::privilege::existing_volume_access;
use shoal_core::ops::volume_copy::{self, Sightings};
use shoal_core::ops::volume_pin::{self, VolumePin, VolumePins};
use shoal_core::scheduler::data::named_volumes;
use shoal_core::scheduler::filter::PlacementRequest;
use shoal_core::state::predicates::is_lost;
use shoal_core::state::{State, Transaction};
use shoal_proto::id::NodeId;
use shoal_proto::object::grant::matches_pattern;
use shoal_proto::object::node::{Node, NodeState};
use shoal_proto::object::service::{SchedulingMode, ServiceSpec, TaskTemplate};
use shoal_proto::object::volume::{Volume, is_generated_name};
use shoal_proto::spec::container::MountKind;
use shoal_proto::suggest::suggest_names;
use shoal_proto::wire;
use tonic::Status;

use super::rows::{gap, reported};
use super::{LIST_TIMEOUT, sharing};
use crate::api::access::limits_host_access;
use crate::api::{Api, refs};
use crate::commit::WriteContext;
use crate::dispatcher::volumes::{NodeVolumes, VolumeListing, sightings};

/// Time that a write waits for an unresponsive node. Longer than it takes to declare a node down.
pub(super) const UNRESPONSIVE_NODE_TIMEOUT: Duration = Duration::from_secs(14);
pub(super) const RETRY_INTERVAL: Duration = Duration::from_millis(250);

/// The result of a discovery.
#[derive(Debug, Clone, Default)]
pub(crate) struct DiscoveredVolumes {
    /// The volumes to record, as pairs of name and node.
    found: BTreeSet<(String, NodeId)>,
    /// The records that no service mounted before this request.
    unused: Vec<Arc<Volume>>,
    sightings: Sightings,
    pins: VolumePins,
    pub(super) paths: Vec<LocatedPath>,
    /// Warnings about other containers that write to the services' volumes, and about nodes that were not searched.
    pub(crate) warnings: Vec<String>,
}

/// Searches the nodes for unrecorded node-local volumes that `services` mount. The volumes in `external` must
/// exist on some node. The volumes of services in `pins` are not searched for.
///
/// Fails if an eligible, unresponsive node that is not yet down could hold one of the volumes, because starting a task
/// with an empty volume cannot be undone. Also fails if a volume exists with other driver options, or on more
/// nodes than the service has replicas, or if it gives host access that is not permitted.
pub(super) async fn discover(
    api: &Api,
    context: &WriteContext,
    services: &[ServiceSpec],
    external: &[String],
    pins: &[wire::VolumePin],
) -> Result<DiscoveredVolumes, Status> {
    let state = api.state();
    check_pin_rights(context, pins)?;
    let pins = resolve_pins(&state, services, pins)?;
    // Collect the volumes that require a query to the nodes.
    let unrecorded_mounts = unrecorded_mounts(&state, services, &pins);
    let unused = unused_records(&state, services, external, &pins);
    let external: Vec<&str> = external
        .iter()
        .map(String::as_str)
        .filter(|name| needs_lookup(&state, name))
        .collect();
    let changed_volumes = changed_options(&state, services);
    // If host access is restricted, a newly mounted volume must not already exist as a bind of a host path.
    let added_patterns: Vec<_> = services
        .iter()
        .filter(|_| limits_host_access(&state, context))
        .map(|spec| (spec, added_mounts(&state, spec)))
        .filter(|(_, patterns)| !patterns.is_empty())
        .collect();
    if unrecorded_mounts.is_empty()
        && unused.is_empty()
        && external.is_empty()
        && changed_volumes.is_empty()
        && added_patterns.is_empty()
    {
        let warnings = sharing::warnings(api, &state, services, &NodeVolumes::new()).await;
        return Ok(DiscoveredVolumes {
            pins,
            warnings,
            ..DiscoveredVolumes::default()
        });
    }
    // Validate them against the volumes that the nodes report.
    let scope = if external.is_empty() && added_patterns.is_empty() {
        QueryScope::Eligible
    } else {
        QueryScope::All
    };
    let has_volumes = |service: &&ServiceSpec| volume_options(&service.template).next().is_some();
    let with_volumes: Vec<_> = services.iter().filter(has_volumes).collect();
    let inventory = query_with_retries(api, &with_volumes, scope).await;
    let state = api.state();
    for (spec, patterns) in added_patterns {
        api.authorize_host_access(context, &spec.name, inventory.host_access(&patterns))?;
    }
    for mount in changed_volumes {
        inventory.check_options(&state, mount)?;
    }
    let mut warnings = sharing::warnings(api, &state, services, &inventory.0).await;
    let names: BTreeSet<_> = unrecorded_mounts
        .iter()
        .map(|mount| &mount.name)
        .chain(&external)
        .collect();
    for name in names {
        warnings.extend(inventory.check_absence(&state, services, name, external.contains(name))?);
    }
    Ok(DiscoveredVolumes {
        found: suitable_copies(&state, &inventory, unrecorded_mounts)?,
        unused,
        sightings: sightings(&inventory.0),
        pins,
        paths: Vec::new(),
        warnings,
    })
}

/// Returns the records that `services` begin to use. Leaves out pinned volumes, and external ones, which never start
/// afresh.
fn unused_records(
    state: &State,
    services: &[ServiceSpec],
    external: &[String],
    pins: &VolumePins,
) -> Vec<Arc<Volume>> {
    let pinned = pinned_names(services, pins);
    let records = services
        .iter()
        .flat_map(|service| volume_copy::unused(state, &service.template));
    let records: BTreeMap<_, _> = records.map(|volume| (volume.id, volume)).collect();
    records
        .into_values()
        .filter(|volume| !external.contains(&volume.name) && !pinned.contains(volume.name.as_str()))
        .collect()
}

fn pinned_names<'a>(services: &'a [ServiceSpec], pins: &VolumePins) -> BTreeSet<&'a str> {
    let pinned = services.iter().filter(|service| pins.contains_key(&service.name));
    pinned
        .flat_map(|service| named_volumes(&service.template))
        .collect()
}

/// A generated name does not show the stack that owns a volume, so only an admin may hand it to a service.
fn check_pin_rights(context: &WriteContext, pins: &[wire::VolumePin]) -> Result<(), Status> {
    let is_restricted = context
        .caller
        .as_ref()
        .is_some_and(|caller| caller.restricted().is_some());
    if is_restricted && pins.iter().any(|pin| !pin.anonymous_volumes.is_empty()) {
        return Err(Status::permission_denied(
            "only an admin can give an existing anonymous volume to a service",
        ));
    }
    Ok(())
}

fn resolve_pins(
    state: &State,
    services: &[ServiceSpec],
    pins: &[wire::VolumePin],
) -> Result<VolumePins, Status> {
    let resolve = |pin: &wire::VolumePin| {
        let (service, nodes) = (&pin.service, &pin.nodes);
        let is_plain = |(path, name): (&String, &String)| path.starts_with('/') && is_generated_name(name);
        let has_volume = |spec: &ServiceSpec| match pin.anonymous_volumes.is_empty() {
            true => named_volumes(&spec.template).next().is_some(),
            false => spec.settings.mode.is_single() && pin.anonymous_volumes.iter().all(is_plain),
        };
        let spec = services
            .iter()
            .find(|spec| spec.name == *service && has_volume(spec));
        let replicas = spec.and_then(|spec| spec.settings.mode.scale());
        if !replicas.is_some_and(|replicas| (1..=replicas.max(1)).contains(&(nodes.len() as u64))) {
            return Err(Status::invalid_argument(format!(
                "invalid volume pin for {service:?}: name a replicated service of this request that has a local volume, and \
                 at most one node for each replica"
            )));
        }
        let ids = nodes.iter().map(|node| Ok(refs::node(state, node)?.id));
        let resolved = VolumePin {
            nodes: ids.collect::<Result<_, Status>>()?,
            anonymous_volumes: pin.anonymous_volumes.clone(),
        };
        Ok((service.clone(), resolved))
    };
    pins.iter().map(resolve).collect()
}

/// Returns the copies of the mounted volumes that are on nodes suitable for their service.
fn suitable_copies(
    state: &State,
    inventory: &VolumeInventory,
    unrecorded_mounts: Vec<UnrecordedMount<'_>>,
) -> Result<BTreeSet<(String, NodeId)>, Status> {
    let mut found = BTreeSet::new();
    for UnrecordedMount {
        service,
        name,
        max_copies,
    } in unrecorded_mounts
    {
        let placement = PlacementRequest::for_template(&service.template);
        let is_suitable = |node: &NodeId| {
            state
                .node(*node)
                .is_some_and(|node| placement.suitability_obstacle(node).is_none())
        };
        let mut suitable = sightings(&inventory.0);
        suitable.retain(|node, _| is_suitable(node));
        let nodes = volume_copy::candidates(name, &suitable);
        if nodes.len() as u64 > max_copies {
            return Err(ambiguous_volume_error(
                &service.name,
                name,
                &node_names(state, nodes.iter()),
            ));
        }
        found.extend(nodes.into_iter().map(|node| (name.to_owned(), node)));
    }
    Ok(found)
}

/// A node-local volume that a service mounts, and that has no record in the state.
struct UnrecordedMount<'a> {
    service: &'a ServiceSpec,
    /// The volume's name.
    name: &'a str,
    /// The number of nodes that may have a volume of this name before the choice is ambiguous.
    max_copies: u64,
}

/// Returns the unrecorded volumes of all services that are not global.
fn unrecorded_mounts<'a>(
    state: &State,
    services: &'a [ServiceSpec],
    pins: &VolumePins,
) -> Vec<UnrecordedMount<'a>> {
    let pinned = pinned_names(services, pins);
    let mut mounts = Vec::new();
    for service in services {
        let Some(max_copies) = copy_limit(&service.settings.mode) else {
            continue;
        };
        for name in named_volumes(&service.template)
            .filter(|name| needs_lookup(state, name) && !pinned.contains(name))
        {
            mounts.push(UnrecordedMount {
                service,
                name,
                max_copies,
            });
        }
    }
    mounts
}

/// Returns whether a volume has no record and can be looked up. Templated names differ by task, so they
/// cannot.
fn needs_lookup(state: &State, name: &str) -> bool {
    !name.contains("{{") && !is_recorded(state, name)
}

/// Returns whether a task of one of `services` could run on a node. That is assumed of a node whose agent has not
/// connected yet.
fn is_eligible<'a>(node: &Node, services: impl IntoIterator<Item = &'a ServiceSpec>) -> bool {
    let suits = |service: &ServiceSpec| {
        PlacementRequest::for_template(&service.template)
            .suitability_obstacle(node)
            .is_none()
    };
    node.status.state == NodeState::Unknown || services.into_iter().any(suits)
}

/// The nodes that a discovery queries.
#[derive(Clone, Copy, PartialEq, Eq)]
enum QueryScope {
    /// The nodes on which the services could run.
    Eligible,
    /// All nodes, for the checks that must hold wherever a service runs later.
    All,
}

/// Queries the nodes, and retries while an eligible one has neither responded nor been declared down. Such a node
/// may have just joined or failed.
async fn query_with_retries(api: &Api, services: &[&ServiceSpec], scope: QueryScope) -> VolumeInventory {
    let deadline = Instant::now() + UNRESPONSIVE_NODE_TIMEOUT;
    let matters = |node: &Node| is_eligible(node, services.iter().copied());
    loop {
        let is_selected = |node: &Node| scope == QueryScope::All || matters(node);
        let query = wire::LookAtVolumes::default();
        let inventory = api
            .dispatcher
            .list_volumes(&api.state(), is_selected, query, LIST_TIMEOUT)
            .await;
        let state = api.state();
        let is_pending = |(id, result): (&NodeId, &Result<_, _>)| {
            result.is_err()
                && state
                    .node(*id)
                    .is_some_and(|node| !is_lost(node) && matters(node))
        };
        if !inventory.iter().any(is_pending) || Instant::now() >= deadline {
            return VolumeInventory(inventory);
        }
        tokio::time::sleep(RETRY_INTERVAL).await;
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
        let before = running_options(state, &spec.name);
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

/// Returns name patterns for the volumes that `spec` mounts and the running service does not.
fn added_mounts(state: &State, spec: &ServiceSpec) -> Vec<String> {
    let before = running_options(state, &spec.name);
    let added = volume_options(&spec.template).filter(|(name, _)| !before.contains_key(name));
    added
        .map(|(name, _)| name_pattern(name, &spec.name).unwrap_or_else(|| "*".to_owned()))
        .collect()
}

/// Returns the driver options of each volume that the service currently mounts, by volume name.
fn running_options<'a>(state: &'a State, service: &str) -> BTreeMap<&'a str, &'a BTreeMap<String, String>> {
    let running = state
        .service_named(service)
        .and_then(|service| state.revision(service.revision));
    running
        .into_iter()
        .flat_map(|revision| volume_options(&revision.template))
        .collect()
}

/// The volumes that each node reported.
struct VolumeInventory(NodeVolumes);

impl VolumeInventory {
    fn nodes(&self, name: &str) -> impl Iterator<Item = NodeId> {
        let has_volume = move |(_, result): &(&NodeId, &VolumeListing)| {
            reported(result).iter().any(|volume| volume.name == name)
        };
        self.0.iter().filter(has_volume).map(|(node, _)| *node)
    }

    /// Returns the host access of the existing volumes that match one of the patterns.
    fn host_access(&self, patterns: &[String]) -> Vec<RequiredGrant> {
        let volumes = self.0.values().flat_map(reported);
        let mut grants: Vec<RequiredGrant> = volumes
            .filter(|volume| {
                volume.driver == "local"
                    && patterns
                        .iter()
                        .any(|pattern| matches_pattern(pattern, &volume.name))
            })
            .filter_map(|volume| existing_volume_access(&volume.name, &volume.options))
            .collect();
        grants.dedup();
        grants
    }

    /// Fails if the volume exists with other driver options. The Docker Engine keeps an existing volume's
    /// options and ignores those of the mount.
    fn check_options(&self, state: &State, (name, options): VolumeOptions<'_>) -> Result<(), Status> {
        let differs = |volume: &wire::VolumeSeen| volume.name == name && volume.options != *options;
        let nodes = self
            .0
            .iter()
            .filter(|(_, result)| reported(result).iter().any(differs));
        let nodes = node_names(state, nodes.map(|(node, _)| node));
        if nodes.is_empty() {
            return Ok(());
        }
        Err(Status::failed_precondition(format!(
            "volume {name} already exists with different driver options on {nodes}, and volumes are \
             immutable. Use another name, or stop the services that use it and run `shoal volume rm --node \
             NODE {name}` for each of those nodes"
        )))
    }

    /// Checks a volume that no node reported. It counts as absent only if every node that is not down, and on which
    /// a service that mounts it could run, has responded. Absence is an error only for an external volume, which may
    /// also belong to a plugin. Returns a warning if such a node is down.
    fn check_absence(
        &self,
        state: &State,
        services: &[ServiceSpec],
        name: &str,
        is_external: bool,
    ) -> Result<Option<String>, Status> {
        if self.nodes(name).next().is_some() {
            return Ok(None);
        }
        let mounts_it =
            |service: &&ServiceSpec| volume_options(&service.template).any(|(mounted, _)| mounted == name);
        let (mut lost, mut pending) = (Vec::new(), Vec::new());
        for (id, result) in &self.0 {
            let (Some(node), Some(why)) = (state.node(*id), gap(result)) else {
                continue;
            };
            if is_lost(node) {
                lost.push(id);
            } else if (is_external || result.is_err()) && is_eligible(node, services.iter().filter(mounts_it))
            {
                pending.push(format!("{} ({why})", node.name()));
            }
        }
        if !pending.is_empty() {
            return Err(Status::aborted(format!(
                "cannot check for volume {name}: no response from {}; try again when that is fixed, or exclude the \
                 node with a constraint",
                pending.join(", ")
            )));
        }
        if is_external {
            let suggestion = suggest_names(
                name,
                self.0.values().flat_map(reported).map(|volume| &volume.name),
            );
            return Err(missing_external_error(
                name,
                &node_names(state, lost.into_iter()),
                &suggestion,
            ));
        }
        lost.retain(|id| {
            state
                .node(**id)
                .is_some_and(|node| is_eligible(node, services.iter().filter(mounts_it)))
        });
        let lost = node_names(state, lost.into_iter());
        Ok((!lost.is_empty()).then(|| {
            format!(
                "volume {name} starts empty, and nodes that are down were not searched for it ({lost}): if one has its \
                 data, run `shoal volume use --node NODE {name}` when that node is back"
            )
        }))
    }
}

/// Returns the number of tasks that can each have a separate copy of a volume. `None` for global modes, where
/// each task uses the volume on its own node.
const fn copy_limit(mode: &SchedulingMode) -> Option<u64> {
    match mode {
        SchedulingMode::Replicated { replicas } => Some(if *replicas == 0 { 1 } else { *replicas }),
        SchedulingMode::ReplicatedJob { .. } => Some(1),
        SchedulingMode::Global | SchedulingMode::GlobalJob => None,
    }
}

fn node_names<'n>(state: &State, nodes: impl Iterator<Item = &'n NodeId>) -> String {
    let node_names: Vec<_> = nodes.filter_map(|id| Some(state.node(*id)?.name())).collect();
    node_names.join(", ")
}

fn missing_external_error(name: &str, lost: &str, suggestion: &str) -> Status {
    let lost_note = if lost.is_empty() {
        String::new()
    } else {
        format!(" (lost: {lost})")
    };
    Status::failed_precondition(format!(
        "external volume {name} not found on any node{lost_note}: restore its data with `shoal volume \
         restore`, create it with `docker volume create` on the intended node, or remove `external:` to \
         start with an empty volume{suggestion}"
    ))
}

fn ambiguous_volume_error(service: &str, name: &str, nodes: &str) -> Status {
    Status::failed_precondition(format!(
        "volume {name} exists on several nodes, each with its own data: {nodes}; select one with a \
         constraint on {service}, such as node.hostname==NODE, or remove the others with `shoal volume rm \
         --node NODE {name}`"
    ))
}

impl DiscoveredVolumes {
    /// Returns the nodes that this request gives to the service's volumes.
    pub(super) fn nodes_of(&self, service: &ServiceSpec) -> Vec<NodeId> {
        let is_mounted = |name: &str| named_volumes(&service.template).any(|own| own == name);
        let found = self.found.iter().filter(|(name, _)| is_mounted(name));
        let pinned = self
            .pins
            .get(&service.name)
            .into_iter()
            .flat_map(|pin| &pin.nodes);
        found.map(|(_, node)| node).chain(pinned).copied().collect()
    }

    /// Returns whether this request has found the node of a host path's record.
    pub(crate) fn has_located(&self, name: &str) -> bool {
        self.paths.iter().any(|path| path.name == name)
    }

    /// Adds records for the discovered volumes to `transaction`, so that tasks are scheduled on the nodes that have
    /// their data.
    pub(crate) fn adopt(&self, plan: &mut PlanContext<'_>, transaction: &mut Transaction) {
        volume_pin::add(plan, transaction, &self.pins);
        for (name, node) in &self.found {
            if is_recorded(plan.state, name) {
                continue;
            }
            transaction.put(volume_copy::adopted(plan, name, *node, &self.sightings));
        }
        for path in &self.paths {
            path.record(plan, transaction);
        }
        for volume in &self.unused {
            if let Some(fresh) = volume_copy::reclaim(plan, volume, &self.sightings) {
                transaction.put(fresh);
            }
        }
    }
}

fn is_recorded(state: &State, name: &str) -> bool {
    state.volumes_named(name).next().is_some()
}

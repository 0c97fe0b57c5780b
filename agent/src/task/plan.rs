//! Builds a `ContainerPlan` from a task assignment: expands placeholders, resolves networks and volumes for
//! this node, and rejects invalid combinations. The code does no I/O and is independent of the Engine's API
//! types.

mod anonymous;

use std::collections::BTreeMap;
use std::sync::Arc;

use shoal_proto::id::{ClusterId, NetworkId, NodeId};
use shoal_proto::net::ipv6_prefix::Ipv6Prefix;
use shoal_proto::net::view::TrafficEncryption;
use shoal_proto::object::data::{KeptData, Storage};
use shoal_proto::object::network::{
    ENCRYPTED_OPTION, INGRESS_ENGINE_NAME, INGRESS_NAME, Network, NetworkSpec, OPTION_MTU,
    default_route_network,
};
use shoal_proto::object::service::{NetworkTarget, SlotKey};
use shoal_proto::object::stack::NAMESPACE_LABEL;
use shoal_proto::spec::container::{ContainerSpec, FileTarget, LogDriver, MountKind};
use shoal_proto::spec::placeholder::UnknownPlaceholder;

pub(super) use self::anonymous::name_anonymous_volumes;
use crate::engine::data::is_same_path;
use crate::engine::{
    Attachment, ContainerPlan, FileMount, LABEL_BOOT, LABEL_CLUSTER, LABEL_EPOCH, LABEL_NETWORK, LABEL_NODE,
    LABEL_REVISION, LABEL_TASK, NetworkMode, NetworkPlan, PlaceholderValues, VolumePlan,
};
use crate::network::ipv6::Ipv6State;
use crate::network::naming;
use crate::task::assignments::AssignedTask;
use crate::task::generic_resources::{self, ResourceSources};

/// The cluster networks known to this node, by id.
pub type Networks = BTreeMap<NetworkId, Network>;

/// The node's identity and the host properties that a plan depends on.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct NodeInfo {
    pub cluster: ClusterId,
    pub node: NodeId,
    /// The session epoch, which increases with each of the node's sessions.
    pub epoch: u64,
    /// The host's boot id.
    pub boot: String,
    pub hostname: String,
    /// Operating system, such as `linux`.
    pub os: String,
    /// CPU architecture, such as `x86_64`.
    pub arch: String,
    /// Whether the host has IPv6.
    pub ipv6: Ipv6State,
    /// The sources from which the host's generic resources are discovered.
    pub resource_sources: ResourceSources,
}

/// The reason why an assignment cannot be turned into a container plan.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum PlanError {
    /// A placeholder is unknown.
    #[error(transparent)]
    Template(#[from] UnknownPlaceholder),
    /// The task refers to a network that the assignment does not include.
    #[error("network {0} is missing from the task's assignment")]
    UnknownNetwork(String),
    /// The task combines `host` or `none` networking with other networks.
    #[error("a task cannot combine the host or none network with other networks")]
    MixedNetworkModes,
    /// A network's MTU option is not a number.
    #[error(
        "network {network}: invalid option {OPTION_MTU}={text}: expected a number of bytes, such as 1400"
    )]
    InvalidMtu {
        /// The network's name.
        network: String,
        /// The option's value.
        text: String,
    },
}

/// Returns a cluster network's name on the Engine. Only the ingress network is renamed, because an Engine in
/// Swarm mode has its own.
fn network_name(spec: &NetworkSpec) -> String {
    if spec.name == INGRESS_NAME {
        return INGRESS_ENGINE_NAME.to_owned();
    }
    spec.name.clone()
}

/// Builds the container plan for a task.
///
/// Fails if a placeholder is unknown, a network is missing from the assignment, or the network settings are
/// invalid.
pub fn plan(
    assigned: &AssignedTask,
    networks: &Networks,
    node_info: &NodeInfo,
) -> Result<ContainerPlan, PlanError> {
    let values = placeholder_values(assigned, node_info);
    let mut spec = assigned.template.container.clone();
    for mount in &mut spec.mounts {
        if let MountKind::Bind { source, create, .. } = &mut mount.kind {
            *create &= kept_host_path(&assigned.kept_data, source).is_none();
        }
    }
    expand_placeholders(&mut spec, &values)?;
    spec.env
        .extend(generic_resources::env_vars(&assigned.generic_resources));
    let network_mode = network_mode(assigned, networks, node_info)?;
    let log = assigned.template.log_driver.as_ref();
    let log = log.or(assigned.default_log.as_deref()).cloned();
    let log = log.unwrap_or_else(LogDriver::bounded_default);
    let task_networks = || assigned.networks().filter_map(|id| networks.get(&id));
    let network_plans = task_networks().map(|network| network_plan(network, node_info));
    Ok(ContainerPlan {
        task: assigned.task,
        name: assigned.task_name(),
        image: spec.image_reference(),
        labels: Arc::new(labels(assigned, node_info)),
        resources: assigned.template.resources,
        log,
        gateway: task_networks().find_map(|network| network.gateway_of(node_info.node)),
        networks: network_plans.collect::<Result<_, _>>()?,
        volumes: volume_plans(&spec, assigned),
        network_mode,
        host_ports: assigned.template.host_ports.clone(),
        files: file_mounts(&spec),
        device_requests: Vec::new(),
        spec,
        values: Arc::new(values),
    })
}

/// Returns the storage of a template's host path, if earlier tasks have their data there.
pub(super) fn kept_host_path(kept: &KeptData, source: &str) -> Option<Storage> {
    let is_per_task = source.contains(".Task.ID") || source.contains(".Task.Name");
    let paths = kept
        .mounts
        .iter()
        .filter(|mount| !is_per_task && is_same_path(&mount.source, source));
    paths
        .map(|mount| mount.storage)
        .find(|storage| matches!(storage, Storage::Local | Storage::MountPoint | Storage::Network))
}

pub(super) fn placeholder_values(assigned: &AssignedTask, node_info: &NodeInfo) -> PlaceholderValues {
    let slot = match assigned.slot {
        SlotKey::Number(number) => number.to_string(),
        SlotKey::Node(node) => node.to_string(),
    };
    let fields = [
        (".Service.ID", assigned.service.to_string()),
        (".Service.Name", assigned.service_name.clone()),
        (".Node.ID", node_info.node.to_string()),
        (".Node.Hostname", node_info.hostname.clone()),
        (".Node.Platform.OS", node_info.os.clone()),
        (".Node.Platform.Architecture", node_info.arch.clone()),
        (".Task.ID", assigned.task.to_string()),
        (".Task.Name", assigned.task_name()),
        (".Task.Slot", slot),
    ];
    PlaceholderValues {
        fields: fields.into(),
        labels: assigned.service_labels.clone(),
    }
}

/// Expands placeholders in the fields where Swarm does: environment, hostname, mounts, and volume labels and
/// options.
fn expand_placeholders(
    spec: &mut ContainerSpec,
    values: &PlaceholderValues,
) -> Result<(), UnknownPlaceholder> {
    for variable in &mut spec.env {
        *variable = values.expand(variable)?;
    }
    if let Some(hostname) = &mut spec.hostname {
        *hostname = values.expand(hostname)?;
    }
    for mount in &mut spec.mounts {
        mount.destination = values.expand(&mount.destination)?;
        match &mut mount.kind {
            MountKind::Bind { source, .. } => *source = values.expand(source)?,
            MountKind::Volume {
                name,
                driver_options,
                labels,
                ..
            } => {
                *name = values.expand(name)?;
                for value in driver_options.values_mut().chain(labels.values_mut()) {
                    *value = values.expand(value)?;
                }
            }
            MountKind::Tmpfs { .. } | MountKind::Image { .. } => {}
        }
    }
    Ok(())
}

fn labels(assigned: &AssignedTask, node_info: &NodeInfo) -> BTreeMap<String, String> {
    let mut labels = assigned.template.container.labels.clone();
    let mut set = |name: &str, value: String| labels.insert(name.to_owned(), value);
    set("com.docker.swarm.node.id", node_info.node.to_string());
    set("com.docker.swarm.service.id", assigned.service.to_string());
    set("com.docker.swarm.service.name", assigned.service_name.clone());
    set("com.docker.swarm.task", String::new());
    set("com.docker.swarm.task.id", assigned.task.to_string());
    set("com.docker.swarm.task.name", assigned.task_name());
    if let Some(stack) = &assigned.stack {
        set(NAMESPACE_LABEL, stack.clone());
    }
    set(LABEL_CLUSTER, node_info.cluster.to_string());
    set(LABEL_NODE, node_info.node.to_string());
    set(LABEL_TASK, assigned.task.to_string());
    set(LABEL_EPOCH, node_info.epoch.to_string());
    set(LABEL_BOOT, node_info.boot.clone());
    set(LABEL_REVISION, assigned.revision.to_string());
    labels
}

fn network_mode(
    assigned: &AssignedTask,
    networks: &Networks,
    node_info: &NodeInfo,
) -> Result<NetworkMode, PlanError> {
    let mut bridges = Vec::new();
    // `host` and `none` cannot be combined with other networks.
    let mut exclusive_mode = None;
    let attached = assigned.networks().filter_map(|id| networks.get(&id));
    let default_network = default_route_network(attached).map(|network| network.id);
    for task_network in &assigned.template.networks {
        match &task_network.network {
            NetworkTarget::Host => exclusive_mode = Some(NetworkMode::Host),
            NetworkTarget::None => exclusive_mode = Some(NetworkMode::None),
            NetworkTarget::Named(name) => return Err(PlanError::UnknownNetwork(name.clone())),
            NetworkTarget::Cluster(id) => {
                let network = networks
                    .get(id)
                    .ok_or_else(|| PlanError::UnknownNetwork(id.to_string()))?;
                let address = assigned.addresses.get(id).copied();
                let prefix = ipv6_prefix(network, node_info);
                bridges.push(Attachment {
                    network: network_name(&network.spec),
                    address,
                    ipv6_address: address.and_then(|address| Some(prefix?.address(address))),
                    is_default_route: default_network == Some(*id),
                    options: task_network.driver_options.clone(),
                });
            }
        }
    }
    match exclusive_mode {
        Some(_) if !bridges.is_empty() => Err(PlanError::MixedNetworkModes),
        Some(exclusive_mode) => Ok(exclusive_mode),
        None => Ok(NetworkMode::Bridges(bridges)),
    }
}

/// Returns the cluster's IPv6 prefix if the network is dual-stack and this node has IPv6.
fn ipv6_prefix(network: &Network, node_info: &NodeInfo) -> Option<Ipv6Prefix> {
    let has_ipv6 = network.spec.ipv6 && node_info.ipv6 == Ipv6State::Enabled;
    has_ipv6.then(|| Ipv6Prefix::of_cluster(node_info.cluster))
}

/// Builds the plan of the bridge that carries a cluster network on this node.
pub(crate) fn network_plan(network: &Network, node_info: &NodeInfo) -> Result<NetworkPlan, PlanError> {
    let spec = &network.spec;
    let mut labels = spec.labels.clone();
    labels.insert(LABEL_CLUSTER.to_owned(), node_info.cluster.to_string());
    labels.insert(LABEL_NODE.to_owned(), node_info.node.to_string());
    labels.insert(LABEL_NETWORK.to_owned(), network.id.to_string());
    // The bridge driver rejects overlay options such as `encrypted` and VXLAN ids.
    let mut options = match spec.driver.as_str() {
        "bridge" => spec.driver_options.clone(),
        _ => BTreeMap::new(),
    };
    let mtu = spec.driver_options.get(OPTION_MTU).map(|text| {
        text.parse().map_err(|_| PlanError::InvalidMtu {
            network: spec.name.clone(),
            text: text.clone(),
        })
    });
    options.remove(OPTION_MTU);
    options.remove(ENCRYPTED_OPTION);
    Ok(NetworkPlan {
        name: network_name(spec),
        labels,
        options,
        internal: spec.internal,
        subnet: network.subnet,
        block: network.blocks.get(&node_info.node).map(|block| block.subnet),
        prefix: ipv6_prefix(network, node_info),
        bridge: naming::bridge(network.id),
        mtu: mtu.transpose()?,
        encryption: if spec.is_encrypted() {
            TrafficEncryption::Encrypted
        } else {
            TrafficEncryption::Plaintext
        },
    })
}

/// Returns a plan for each named volume. The Engine creates anonymous volumes with the container.
fn volume_plans(spec: &ContainerSpec, assigned: &AssignedTask) -> Vec<VolumePlan> {
    let named = spec.mounts.iter().filter_map(|mount| match &mount.kind {
        MountKind::Volume {
            name,
            driver,
            driver_options,
            labels,
            ..
        } if !name.is_empty() => {
            let mut labels = labels.clone();
            if let Some(stack) = &assigned.stack {
                labels
                    .entry(NAMESPACE_LABEL.to_owned())
                    .or_insert_with(|| stack.clone());
            }
            Some(VolumePlan {
                name: name.clone(),
                driver: driver.clone(),
                options: driver_options.clone(),
                labels,
            })
        }
        _ => None,
    });
    named.collect()
}

/// Returns the secret files, then the config files. The executor sets their host paths when it writes them.
fn file_mounts(spec: &ContainerSpec) -> Vec<FileMount> {
    let secrets = spec
        .secret_files()
        .map(|secret| container_path(&secret.file, &secret.name, "/run/secrets/"));
    let configs = spec
        .configs
        .iter()
        .map(|config| container_path(&config.file, &config.name, "/"));
    let destinations = secrets.chain(configs);
    destinations
        .map(|destination| FileMount {
            source: String::new(),
            destination,
        })
        .collect()
}

/// Returns the absolute path of a secret or config in the container. Relative paths are resolved against
/// `base_dir`.
fn container_path(file: &FileTarget, name: &str, base_dir: &str) -> String {
    match file.path.as_str() {
        "" => format!("{base_dir}{name}"),
        path if path.starts_with('/') => path.to_owned(),
        path => format!("{base_dir}{path}"),
    }
}

#[cfg(test)]
mod tests;

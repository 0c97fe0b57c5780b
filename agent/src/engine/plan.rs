//! The description of a container to create, independent of the Engine's API types. `task::plan` builds it.

use std::collections::BTreeMap;
use std::net::{Ipv4Addr, Ipv6Addr};
use std::sync::Arc;

use shoal_proto::id::TaskId;
use shoal_proto::object::service::HostPort;
use shoal_proto::spec::container::{ContainerSpec, LogDriver};
use shoal_proto::spec::resources::ResourceSpec;

use super::{NetworkPlan, PlaceholderValues, VolumePlan};
use crate::network::reconciler::desired::MIN_IPV6_MTU;

/// A request for devices, such as GPUs, from one of the Engine's device drivers.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct DeviceRequest {
    /// The driver's name.
    pub driver: String,
    pub ids: Vec<String>,
    /// The driver capabilities that the container needs.
    pub capabilities: Vec<String>,
    /// Driver-specific options.
    pub options: BTreeMap<String, String>,
}

/// A host file that is bind-mounted read-only into the container.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct FileMount {
    /// Absolute path on the host. Empty until the executor has written the file.
    pub source: String,
    /// Absolute path in the container.
    pub destination: String,
}

/// A container's attachment to one network. It has no DNS aliases: the agent resolves names, because the
/// Engine knows only this node's containers.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Attachment {
    /// The network's name on the Engine.
    pub network: String,
    /// The container's IPv4 address. `None` lets the Engine choose.
    pub address: Option<Ipv4Addr>,
    /// The container's IPv6 address. `None` if the network has no IPv6 on this node.
    pub ipv6_address: Option<Ipv6Addr>,
    /// Whether this network carries the container's default route.
    pub is_default_route: bool,
    /// Driver options for the container's interface.
    pub options: BTreeMap<String, String>,
}

/// A container's network mode.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum NetworkMode {
    /// Attached to these bridge networks, or to the Engine's default bridge if the list is empty.
    Bridges(Vec<Attachment>),
    /// Shares the host's network namespace.
    Host,
    /// No networking.
    None,
}

/// A fully resolved description of the container to create for a task.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ContainerPlan {
    pub task: TaskId,
    /// The container name. It is deterministic, so a retry finds the container of an earlier attempt.
    pub name: String,
    /// The image reference.
    pub image: String,
    /// The user's labels, the Swarm-compatible labels and Shoal's own.
    pub labels: Arc<BTreeMap<String, String>>,
    /// The container spec with its placeholders expanded.
    pub spec: ContainerSpec,
    /// Resource reservations and limits.
    pub resources: ResourceSpec,
    /// The log driver and its options.
    pub log: LogDriver,
    /// The network mode and attachments.
    pub network_mode: NetworkMode,
    /// Ports that the Engine publishes in host mode.
    pub host_ports: Vec<HostPort>,
    /// Secret and config files.
    pub files: Vec<FileMount>,
    /// Device requests for the task's generic resources.
    pub device_requests: Vec<DeviceRequest>,
    /// Networks that must exist before the container is created.
    pub networks: Vec<NetworkPlan>,
    /// Volumes that must exist before the container is created.
    pub volumes: Vec<VolumePlan>,
    /// The container's DNS server: this node's gateway on one of its networks. `None` if the container is on
    /// no cluster network.
    pub gateway: Option<Ipv4Addr>,
    /// Placeholder values for rendering secret and config templates.
    pub values: Arc<PlaceholderValues>,
}

impl ContainerPlan {
    /// Disables IPv6 on each network with an MTU below the IPv6 minimum. Such a device cannot have IPv6
    /// addresses, so the Engine would reject the container.
    pub fn disable_ipv6_below_min_mtu(&mut self) {
        let is_small = |network: &&mut NetworkPlan| network.mtu.is_some_and(|mtu| mtu < MIN_IPV6_MTU);
        for network in self.networks.iter_mut().filter(is_small) {
            network.prefix = None;
            let NetworkMode::Bridges(bridges) = &mut self.network_mode else {
                continue;
            };
            for bridge in bridges.iter_mut().filter(|bridge| bridge.network == network.name) {
                bridge.ipv6_address = None;
            }
        }
    }
}

//! The task template of a service. Changing it creates a revision, and replaces the tasks.

use std::borrow::Cow;
use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use super::HostPort;
use crate::id::NetworkId;
use crate::spec::container::{ContainerSpec, LogDriver};
use crate::spec::docker_api::DockerApi;
use crate::spec::generic::ResourceRequests;
use crate::spec::resources::ResourceSpec;

/// The template from which a service's tasks are created.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct TaskTemplate {
    pub container: ContainerSpec,
    /// The resource reservations and limits.
    pub resources: ResourceSpec,
    /// The placement constraints and preferences.
    pub placement: Placement,
    /// The networks to attach to.
    pub networks: Vec<TaskNetwork>,
    /// The ports that the Engine publishes on the task's node.
    pub host_ports: Vec<HostPort>,
    /// The log driver. `None` means the cluster's default.
    pub log_driver: Option<LogDriver>,
    /// A counter that is incremented to force a new revision of an unchanged template.
    pub force_update: u64,
    /// The generic resources, such as GPUs, that each task needs exclusively.
    #[serde(default)]
    pub generic: ResourceRequests,
    /// The task's access to the Docker API, if it is not the default.
    #[serde(default)]
    pub docker_api: Option<DockerApi>,
}

/// The placement constraints and preferences of a task.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Placement {
    /// Constraints such as `node.labels.zone == a`, stored as written. A node must satisfy all of them.
    pub constraints: Vec<String>,
    /// The labels to spread tasks over, such as `node.labels.zone`, in order of priority.
    pub spread: Vec<String>,
    /// The maximum number of this service's tasks on one node. Zero means no limit.
    pub max_replicas_per_node: u64,
    /// The platforms that the image supports. Empty means any platform.
    pub platforms: Vec<Platform>,
    /// The maximum difference in task count between two values of the first spread label. Zero means no
    /// limit.
    #[serde(default)]
    pub max_skew: u64,
    /// Whether the user specified `platforms`. Otherwise they were detected from the image.
    #[serde(default)]
    #[serde(rename = "platforms_asked")]
    pub platforms_explicit: bool,
}

/// The platform that an image was built for. An empty field matches any value.
#[derive(Debug, Clone, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Platform {
    /// The operating system, such as `linux`.
    pub os: String,
    /// The CPU architecture, such as `amd64` or `arm64`. Kernel names such as `x86_64` are also accepted.
    pub arch: String,
}

impl Platform {
    /// Returns whether this platform matches a host with the given operating system and architecture.
    pub fn runs_on(&self, os: &str, arch: &str) -> bool {
        let same_os = self.os.is_empty() || self.os.eq_ignore_ascii_case(os);
        same_os && (self.arch.is_empty() || normalize_arch(&self.arch) == normalize_arch(arch))
    }
}

/// Normalizes an architecture name to the form that images use, for example `x86_64` to `amd64`.
pub fn normalize_arch(arch: &str) -> Cow<'_, str> {
    if arch.bytes().any(|byte| byte.is_ascii_uppercase()) {
        return normalize_arch(&arch.to_ascii_lowercase()).into_owned().into();
    }
    let normalized = match arch {
        "x86_64" | "x86-64" => "amd64",
        "aarch64" | "arm64/v8" => "arm64",
        "i386" | "i686" | "x86" => "386",
        "armhf" | "armv7l" | "armv6l" | "armel" => "arm",
        other => other,
    };
    normalized.into()
}

/// A task's attachment to a network.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename = "NetworkUse")]
pub struct TaskNetwork {
    /// The network to attach to.
    pub network: NetworkTarget,
    /// Additional DNS names of the service on this network.
    pub aliases: Vec<String>,
    /// The Engine's endpoint options for the task's interface on this network.
    #[serde(default)]
    pub driver_options: BTreeMap<String, String>,
}

impl TaskNetwork {
    /// Creates an attachment without aliases or options.
    pub const fn new(network: NetworkTarget) -> Self {
        Self {
            network,
            aliases: Vec::new(),
            driver_options: BTreeMap::new(),
        }
    }
}

/// A cluster network, or one of the Engine's built-in networks.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum NetworkTarget {
    /// A cluster network by name, as in a request. A revision stores the ID instead.
    Named(String),
    Cluster(NetworkId),
    /// The host's network namespace.
    Host,
    /// No networking.
    None,
}

/// Returns whether `new` is more than a restart of `old` or a change of its placement. Only such a change starts a release.
pub fn is_new_version(old: &TaskTemplate, new: &TaskTemplate) -> bool {
    let restarted = TaskTemplate {
        force_update: new.force_update,
        ..old.clone()
    };
    !differs_only_in_placement(&restarted, new)
}

/// Returns whether two templates differ only in constraints, platforms, spread preferences or a raised
/// per-node replica limit. A lowered limit is a real change, because the excess tasks must move.
pub fn differs_only_in_placement(old: &TaskTemplate, new: &TaskTemplate) -> bool {
    // Destructure exhaustively, so that a new template field causes a compile error here.
    let TaskTemplate {
        container,
        resources,
        placement,
        networks,
        host_ports,
        log_driver,
        force_update,
        generic,
        docker_api,
    } = old;
    let other_fields_match = *force_update == new.force_update
        && *resources == new.resources
        && *networks == new.networks
        && *host_ports == new.host_ports
        && *log_driver == new.log_driver
        && *generic == new.generic
        && *docker_api == new.docker_api
        && *container == new.container;
    other_fields_match && is_limit_not_lowered(placement, &new.placement)
}

fn is_limit_not_lowered(old: &Placement, new: &Placement) -> bool {
    let Placement {
        // The caller checks constraints and platforms against the task's node. Spread preferences only affect
        // new placements.
        constraints: _,
        platforms: _,
        platforms_explicit: _,
        spread: _,
        max_skew: _,
        max_replicas_per_node,
    } = old;
    // Zero means no limit.
    match (*max_replicas_per_node, new.max_replicas_per_node) {
        (_, 0) => true,
        (old, new) => old != 0 && old <= new,
    }
}

//! The workloads of a move in Shoal's terms, with the findings about them.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

use serde::{Deserialize, Serialize};
use shoal_client::api::{ContentKind, VolumePin};
use shoal_compose::check::is_standard_path;
use shoal_proto::object::network::NetworkSpec;
use shoal_proto::object::service::{NetworkTarget, ServiceSpec};
use shoal_proto::object::stack::{ContentSpec, StackSpec};
use shoal_proto::spec::container::Mount;

use crate::record::{MoveRecord, SavedOrigin};

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(crate) enum WorkloadKind {
    Stack,
    /// A Swarm service outside any stack.
    Service,
    Project,
}

#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct Workload {
    pub(crate) kind: WorkloadKind,
    /// The name and the services. A project also has its own networks here, because their subnets are not free until
    /// it has stopped.
    pub(crate) spec: StackSpec,
    /// For each service that depends on the content of its hosts, the host of each replica.
    pub(crate) data_hosts: BTreeMap<String, Vec<String>>,
    /// For each service that takes over anonymous volumes, their names by their paths in the container.
    #[serde(default)]
    pub(crate) anonymous_volumes: BTreeMap<String, BTreeMap<String, String>>,
    #[serde(skip)]
    pub(crate) findings: MoveFindings,
    /// Has an entry for each service, unless the workload comes from a record.
    #[serde(skip)]
    pub(crate) replicas: BTreeMap<String, OriginReplicas>,
}

/// The state of a service on its origin.
#[derive(Debug, Clone)]
pub(crate) struct OriginReplicas {
    /// The host of each replica, from slot 1 on. Empty for a global service, and for one that runs no task on Swarm.
    pub(crate) hosts: Vec<String>,
    /// The containers with its current data: those that run, or else those that are left.
    pub(crate) containers: Vec<OriginContainer>,
}

#[derive(Debug, Clone)]
pub(crate) struct OriginContainer {
    pub(crate) host: String,
    pub(crate) id: String,
    pub(crate) name: String,
    pub(crate) is_running: bool,
    /// False if a project's files name another image than the container was created from.
    pub(crate) has_planned_image: bool,
}

#[derive(Debug, Clone, Default)]
pub(crate) struct MoveFindings {
    /// How the workload will behave differently.
    pub(crate) differences: BTreeSet<String>,
    /// Why it cannot move, each with the remedy.
    pub(crate) blockers: BTreeSet<String>,
    /// The hosts that have, or once had, a copy of each local volume.
    pub(crate) copies: BTreeMap<String, BTreeSet<String>>,
    /// For lack of agents: the services with a container that was not inspected.
    pub(crate) uninspected: BTreeSet<String>,
    /// For lack of agents: the services whose image may differ between the nodes, each with its current hosts.
    pub(crate) uncompared: BTreeMap<String, Vec<String>>,
}

impl MoveFindings {
    pub(crate) fn differs(&mut self, text: String) {
        self.differences.insert(text);
    }

    pub(crate) fn block(&mut self, text: String) {
        self.blockers.insert(text);
    }
}

/// A secret or config to copy.
#[derive(Clone)]
pub(crate) struct MovedContent {
    pub(crate) kind: ContentKind,
    /// The id in the Swarm.
    pub(crate) id: String,
    /// Its digest is set from `data` at the upload.
    pub(crate) spec: ContentSpec,
    /// `None` for a secret whose value is not known yet.
    pub(crate) data: Option<Vec<u8>>,
}

/// The objects that are created in Shoal ahead of the services, by name.
#[derive(Default)]
pub(crate) struct SharedObjects {
    pub(crate) networks: BTreeMap<String, NetworkSpec>,
    pub(crate) contents: BTreeMap<(&'static str, String), MovedContent>,
}

impl SharedObjects {
    pub(crate) fn add(&mut self, content: MovedContent) {
        self.contents
            .insert((content.kind.as_str(), content.spec.name.clone()), content);
    }

    pub(crate) fn unknown_secrets(&self) -> impl Iterator<Item = &MovedContent> {
        self.contents.values().filter(|content| content.data.is_none())
    }
}

/// Workloads that must move together.
#[derive(Default)]
pub(crate) struct Group {
    pub(crate) workloads: Vec<Workload>,
    /// The networks and volumes that tie the workloads together, such as `network proxy`.
    pub(crate) ties: BTreeSet<String>,
    pub(crate) objects: SharedObjects,
    pub(crate) origin: SavedOrigin,
    /// The problems of the shared objects.
    pub(crate) blockers: BTreeSet<String>,
}

impl Group {
    pub(crate) fn names(&self) -> BTreeSet<&str> {
        names(&self.workloads)
    }

    pub(crate) fn all_blockers(&self) -> impl Iterator<Item = &String> {
        self.workloads
            .iter()
            .flat_map(|workload| &workload.findings.blockers)
            .chain(&self.blockers)
    }

    /// Returns whether one of the moves has a service of this group.
    pub(crate) fn is_in(&self, records: &[MoveRecord]) -> bool {
        self.origin.services.keys().any(|name| {
            records
                .iter()
                .any(|record| record.origin.services.contains_key(name))
        })
    }

    pub(crate) fn absorb(&mut self, other: Self) {
        self.workloads.extend(other.workloads);
        self.workloads.sort_by(|a, b| a.spec.name.cmp(&b.spec.name));
        self.ties.extend(other.ties);
        self.objects.networks.extend(other.objects.networks);
        self.objects.contents.extend(other.objects.contents);
        self.origin.services.extend(other.origin.services);
        self.origin.containers.extend(other.origin.containers);
        self.origin.networks.extend(other.origin.networks);
        self.blockers.extend(other.blockers);
    }

    /// Returns the objects that only one of the two systems can use at a time.
    fn exclusive_objects(&self) -> BTreeSet<String> {
        let volumes = services(&self.workloads)
            .flat_map(mounts)
            .filter_map(Mount::volume);
        let volumes = volumes
            .filter(|name| !name.contains("{{.Service"))
            .map(|name| format!("volume {name}"));
        volumes
            .chain(self.origin.networks.keys().map(|name| format!("network {name}")))
            .collect()
    }
}

/// Merges the groups that share a network or a volume, also through a third group.
pub(crate) fn merge_tied(singles: impl IntoIterator<Item = Group>) -> Vec<Group> {
    let mut groups: Vec<(Group, BTreeSet<String>)> = Vec::new();
    for mut group in singles {
        let own = group.exclusive_objects();
        let mut objects = own.clone();
        for (other, of_other) in groups.extract_if(.., |(_, of_other)| !of_other.is_disjoint(&own)) {
            group.ties.extend(&of_other & &own);
            group.absorb(other);
            objects.extend(of_other);
        }
        groups.push((group, objects));
    }
    groups.into_iter().map(|(group, _)| group).collect()
}

impl Workload {
    pub(crate) fn new(kind: WorkloadKind, name: &str) -> Self {
        let spec = StackSpec {
            name: name.to_owned(),
            ..StackSpec::default()
        };
        Self {
            kind,
            spec,
            data_hosts: BTreeMap::new(),
            anonymous_volumes: BTreeMap::new(),
            findings: MoveFindings::default(),
            replicas: BTreeMap::new(),
        }
    }

    pub(crate) fn volume_pins(&self) -> Vec<VolumePin> {
        let with_volumes = self.spec.services.iter().filter(|service| {
            local_volumes(service).next().is_some() || self.anonymous_volumes.contains_key(&service.name)
        });
        let pin = |service: &ServiceSpec| {
            Some(VolumePin {
                service: service.name.clone(),
                nodes: self.data_hosts.get(&service.name)?.clone(),
                anonymous_volumes: self
                    .anonymous_volumes
                    .get(&service.name)
                    .cloned()
                    .unwrap_or_default(),
            })
        };
        with_volumes.filter_map(pin).collect()
    }
}

impl fmt::Display for Workload {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let kind = match self.kind {
            WorkloadKind::Stack => "stack",
            WorkloadKind::Service => "service",
            WorkloadKind::Project => "project",
        };
        write!(f, "{kind} {}", self.spec.name)
    }
}

pub(crate) fn names(workloads: &[Workload]) -> BTreeSet<&str> {
    workloads
        .iter()
        .map(|workload| workload.spec.name.as_str())
        .collect()
}

pub(crate) fn services(workloads: &[Workload]) -> impl Iterator<Item = &ServiceSpec> {
    workloads.iter().flat_map(|workload| &workload.spec.services)
}

pub(crate) fn mounts(service: &ServiceSpec) -> impl Iterator<Item = &Mount> {
    service.template.container.mounts.iter()
}

pub(crate) fn local_volumes(service: &ServiceSpec) -> impl Iterator<Item = &str> {
    mounts(service).filter_map(Mount::local_volume)
}

/// Returns the source of a bind mount whose content another host may lack, such as `/etc/letsencrypt`.
pub(crate) fn content_path(mount: &Mount) -> Option<&str> {
    mount
        .host_path()
        .filter(|path| mount.data_path().is_some() || !is_standard_path(path))
}

pub(crate) fn content_paths(service: &ServiceSpec) -> impl Iterator<Item = &str> {
    mounts(service).filter_map(content_path)
}

/// Returns whether the Engine has generated a volume's name.
pub(crate) fn is_anonymous(volume: &str) -> bool {
    volume.len() == 64 && volume.bytes().all(|byte| byte.is_ascii_hexdigit())
}

pub(crate) fn networks(service: &ServiceSpec) -> impl Iterator<Item = &str> {
    service
        .template
        .networks
        .iter()
        .filter_map(|attachment| match &attachment.network {
            NetworkTarget::Named(name) => Some(name.as_str()),
            NetworkTarget::Cluster(_) | NetworkTarget::Host | NetworkTarget::None => None,
        })
}

/// Returns the fixed ports that a service publishes, such as `80/tcp`.
pub(crate) fn ports(service: &ServiceSpec) -> impl Iterator<Item = String> {
    let ingress = service
        .settings
        .ingress_ports
        .iter()
        .map(|port| (port.published_port, port.protocol));
    let host = service
        .template
        .host_ports
        .iter()
        .map(|port| (port.published_port, port.protocol));
    ingress
        .chain(host)
        .filter(|(number, _)| *number != 0)
        .map(|(number, protocol)| format!("{number}/{protocol}"))
}

/// Returns whether a replica keeps data on its host. The tasks of a global service never change hosts.
pub(crate) fn holds_data(service: &ServiceSpec) -> bool {
    service.settings.mode.scale().is_some()
        && mounts(service).any(|mount| mount.local_volume().is_some() || mount.data_path().is_some())
}

/// Returns whether a task on an unreachable host could have, or still write to, the data of a new task.
pub(crate) fn must_stop_first(service: &ServiceSpec) -> bool {
    holds_data(service)
        || mounts(service).any(|mount| mount.volume() != mount.local_volume() && !mount.read_only)
}

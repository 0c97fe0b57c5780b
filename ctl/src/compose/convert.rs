//! Converts a validated model into the `StackSpec` that is sent to the cluster.
//!
//! The conversion adds the stack prefix to names, applies Swarm's labels and defaults, and turns mounted
//! local files into configs and secrets. It cannot fail, because validation has already rejected invalid
//! input.

mod content;
mod settings;

use std::collections::{BTreeMap, BTreeSet};

use shoal_proto::digest::Digest;
use shoal_proto::object::network::NetworkSpec;
use shoal_proto::object::service::{
    NetworkTarget, Placement, RestartCondition, RestartPolicy, ServiceSettings, ServiceSpec, TaskNetwork,
    TaskTemplate,
};
use shoal_proto::object::stack::{NAMESPACE_LABEL, StackSpec};
use shoal_proto::spec::container::{ContainerSpec, Mount, MountKind};
use shoal_proto::spec::dependency::Dependency;
use shoal_proto::spec::resources::ResourceSpec;

use super::model::{
    ComposeModel, MountSource, Network, NetworkAttachment, NetworkMode, Ownership, Requirement, Service,
    Volume, env_entries,
};

/// The service label that records the image name as written in the Compose file.
pub const IMAGE_LABEL: &str = "com.docker.stack.image";
/// The network for services without a `networks:` key.
const DEFAULT_NETWORK: &str = "default";

/// The contents of a secret or config. A blob is uploaded before the transaction that refers to its digest.
#[derive(Clone, PartialEq, Eq)]
pub struct Blob {
    /// Digest of `bytes`.
    pub digest: Digest,
    /// The raw contents.
    pub bytes: Vec<u8>,
}

/// Omits the contents, which may be secret.
impl std::fmt::Debug for Blob {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Blob")
            .field("digest", &self.digest)
            .field("size_bytes", &self.bytes.len())
            .finish()
    }
}

/// A stack that is ready to deploy.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct ConvertedStack {
    /// The stack's objects, applied in one transaction.
    pub spec: StackSpec,
    /// The contents that `spec` refers to, deduplicated by digest.
    pub blobs: Vec<Blob>,
    /// Full names of the external networks, which must already exist.
    pub external_networks: Vec<String>,
    /// Names of the external secrets, which must already exist.
    pub external_secrets: Vec<String>,
    /// Names of the external configs, which must already exist.
    pub external_configs: Vec<String>,
    /// Names of the external volumes, which must already exist on a node.
    pub external_volumes: Vec<String>,
    /// Local directories that are mounted writable, and so may be intended for data.
    pub writable_directories: Vec<WritableDirectory>,
}

/// A local directory that a service mounts without `:ro`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct WritableDirectory {
    /// The service's full name.
    pub service: String,
    /// The source path as written in the Compose file.
    pub source: String,
    /// The path in the container.
    pub target: String,
}

impl WritableDirectory {
    /// Returns the error message for an image that declares a volume at the target path.
    #[must_use]
    pub fn error_message(&self) -> String {
        let Self {
            service,
            source,
            target,
        } = self;
        let advice = super::read::volume_advice(source, target);
        format!(
            "the image of {service} keeps data in {target}, but nodes get only a read-only copy of {source}; add :ro if that is enough. {advice}"
        )
    }
}

/// Converts a model into the specs of the stack named `stack`.
#[must_use]
pub fn convert(model: &ComposeModel, stack: &str) -> ConvertedStack {
    let converter = Converter { model, stack };
    let mut out = ConvertedStack::default();
    out.spec.name = stack.to_owned();
    out.spec.on_failure = model.on_failure;
    out.spec.services = model
        .services
        .iter()
        .map(|(name, service)| converter.service(name, service))
        .collect();
    for name in used_networks(model) {
        match model.networks.get(name) {
            Some(network) if network.owner == Ownership::External => {
                if predefined_network(&converter.network(name)).is_none() {
                    out.external_networks.push(converter.network(name));
                }
            }
            network => out.spec.networks.push(converter.network_spec(name, network)),
        }
    }
    let mut blobs = BTreeMap::new();
    (out.spec.secrets, out.external_secrets) = converter.contents(&model.secrets, &mut blobs);
    (out.spec.configs, out.external_configs) = converter.contents(&model.configs, &mut blobs);
    converter.add_local_files(&mut out.spec, &mut blobs);
    out.external_volumes = converter.external_volumes();
    out.writable_directories = converter.writable_directories();
    out.blobs = blobs
        .into_iter()
        .map(|(digest, bytes)| Blob { digest, bytes })
        .collect();
    out
}

/// Returns the networks that at least one service uses, including the implicit default network.
fn used_networks(model: &ComposeModel) -> BTreeSet<&str> {
    let mut used = BTreeSet::new();
    for service in model
        .services
        .values()
        .filter(|service| service.network_mode.is_none())
    {
        used.extend(service.networks.keys().map(String::as_str));
        if service.networks.is_empty() {
            used.insert(DEFAULT_NETWORK);
        }
    }
    used
}

/// Recognises the Engine's predefined networks `host` and `none`.
fn predefined_network(name: &str) -> Option<NetworkTarget> {
    match name {
        "host" => Some(NetworkTarget::Host),
        "none" => Some(NetworkTarget::None),
        _ => None,
    }
}

struct Converter<'a> {
    model: &'a ComposeModel,
    stack: &'a str,
}

impl Converter<'_> {
    /// Returns an object's name in the cluster: its `name:` if set, its key if it is external, and
    /// `STACK_KEY` otherwise.
    fn full_name(&self, key: &str, name: Option<&String>, owner: Ownership) -> String {
        match (name, owner) {
            (Some(name), _) => name.clone(),
            (None, Ownership::External) => key.to_owned(),
            (None, Ownership::Stack) => format!("{}_{key}", self.stack),
        }
    }

    fn network(&self, key: &str) -> String {
        match self.model.networks.get(key) {
            Some(network) => self.full_name(key, network.name.as_ref(), network.owner),
            None => self.full_name(key, None, Ownership::Stack),
        }
    }

    fn with_stack_label(&self, labels: &BTreeMap<String, String>) -> BTreeMap<String, String> {
        let mut labels = labels.clone();
        labels.insert(NAMESPACE_LABEL.to_owned(), self.stack.to_owned());
        labels
    }

    fn network_spec(&self, key: &str, network: Option<&Network>) -> NetworkSpec {
        let name = self.network(key);
        let Some(network) = network else {
            let labels = self.with_stack_label(&BTreeMap::new());
            return NetworkSpec {
                name,
                labels,
                driver: "overlay".to_owned(),
                ..NetworkSpec::default()
            };
        };
        let driver = if network.driver.is_empty() {
            "overlay".to_owned()
        } else {
            network.driver.clone()
        };
        NetworkSpec {
            name,
            labels: self.with_stack_label(&network.labels),
            driver,
            driver_options: network.driver_options.clone(),
            internal: network.internal,
            attachable: network.attachable,
            subnet: network.subnet.clone(),
            gateway: network.gateway.clone(),
            ipv6: network.ipv6,
        }
    }

    fn service(&self, key: &str, service: &Service) -> ServiceSpec {
        let deploy = &service.deploy;
        let image = service
            .image
            .as_ref()
            .map(|image| image.value.clone())
            .unwrap_or_default();
        let mut labels = self.with_stack_label(&deploy.labels);
        labels.insert(IMAGE_LABEL.to_owned(), image.clone());
        let (ingress_ports, host_ports) = settings::ports(service);
        ServiceSpec {
            name: format!("{}_{key}", self.stack),
            settings: ServiceSettings {
                mode: settings::mode(deploy),
                labels,
                update: deploy
                    .update
                    .as_ref()
                    .map(|at| at.value.clone())
                    .unwrap_or_default(),
                rollback: deploy
                    .rollback
                    .as_ref()
                    .map(|at| at.value.clone())
                    .unwrap_or_default(),
                restart: deploy
                    .restart
                    .clone()
                    .unwrap_or_else(|| self.default_restart_policy(key)),
                endpoint: deploy.endpoint.as_ref().map(|at| at.value).unwrap_or_default(),
                ingress_ports,
                drain_ms: None,
                min_available: deploy.min_available,
                depends_on: self.dependencies(service),
            },
            template: TaskTemplate {
                container: self.container(service, image),
                resources: ResourceSpec {
                    reservations: deploy.reservations,
                    limits: deploy.limits,
                },
                placement: Placement {
                    constraints: deploy.constraints.iter().map(|text| text.value.clone()).collect(),
                    spread: deploy.spread.iter().map(|text| text.value.clone()).collect(),
                    max_replicas_per_node: deploy.max_per_node,
                    max_skew: deploy.max_skew,
                    platforms: service.platform.clone().into_iter().collect(),
                    platforms_explicit: service.platform.is_some(),
                },
                networks: self.networks(key, service),
                host_ports,
                log_driver: service.logging.clone(),
                force_update: 0,
                generic: deploy.generic.clone(),
            },
        }
    }

    /// Returns the default restart policy. As in Compose, a service is not restarted if another service waits
    /// for it to complete.
    fn default_restart_policy(&self, key: &str) -> RestartPolicy {
        let condition = if self.model.runs_once(key) {
            RestartCondition::None
        } else {
            RestartCondition::Any
        };
        RestartPolicy {
            condition,
            ..RestartPolicy::default()
        }
    }

    /// Converts `depends_on`. Dependencies on undefined or inactive services are dropped; validation has
    /// already reported them.
    fn dependencies(&self, service: &Service) -> Vec<Dependency> {
        let all = service.depends_on.iter();
        let deployed = all.filter(|(key, _)| self.model.services.contains_key(*key));
        deployed
            .map(|(key, dependency)| Dependency {
                service: format!("{}_{key}", self.stack),
                condition: settings::condition(dependency.value.condition),
                required: dependency.value.requirement == Requirement::Required,
                restart: dependency.value.restart,
            })
            .collect()
    }

    fn container(&self, service: &Service, image: String) -> ContainerSpec {
        let (cap_add, cap_drop) = settings::capabilities(&service.cap_add, &service.cap_drop);
        let hosts = service
            .extra_hosts
            .iter()
            .map(|(name, address)| format!("{address} {name}"))
            .collect();
        ContainerSpec {
            image,
            image_digest: None,
            entrypoint: service.entrypoint.clone(),
            command: service.command.clone(),
            env: env_entries(&service.environment),
            labels: self.with_stack_label(&service.labels),
            hostname: service.hostname.clone(),
            dir: service.working_dir.clone(),
            user: service.user.clone(),
            groups: service.groups.clone(),
            tty: service.flags.tty,
            open_stdin: service.flags.stdin_open,
            read_only: service.flags.read_only,
            init: service.flags.init,
            stop_signal: service.stop_signal.clone(),
            stop_grace_ms: service.stop_grace_ms,
            health: service.health.clone(),
            mounts: service
                .mounts
                .iter()
                .filter_map(|mount| self.mount(&mount.value))
                .collect(),
            secrets: self.secrets(service),
            configs: self.configs(service),
            hosts,
            dns: service.dns.clone(),
            cap_add,
            cap_drop,
            privileged: service.flags.privileged,
            security_opt: service.security_opt.clone(),
            sysctls: service.sysctls.clone(),
            ulimits: service.ulimits.clone(),
            devices: service.devices.clone(),
            shm_bytes: service.shm_bytes,
            oom_score_adj: service.oom_score_adj,
            pull: service.pull,
            engine: service.engine.clone(),
            hooks: service.hooks.clone(),
        }
    }

    /// Converts a mount. Returns `None` for a local file, which is shipped as a config or secret instead.
    fn mount(&self, mount: &super::model::Mount) -> Option<Mount> {
        let kind = match &mount.source {
            MountSource::Bind {
                path,
                propagation,
                create,
                recursion,
            } => MountKind::Bind {
                source: path.clone(),
                propagation: propagation.clone(),
                create: *create,
                recursion: *recursion,
            },
            MountSource::Image { image, subpath } => MountKind::Image {
                image: image.clone(),
                subpath: subpath.clone(),
            },
            MountSource::File(_) => return None,
            // An empty tmpfs hides the image's files at the target. The shipped files are mounted into it.
            MountSource::Directory(_) => MountKind::Tmpfs {
                size_bytes: 0,
                mode: 0o755,
                options: String::new(),
            },
            MountSource::Tmpfs {
                size_bytes,
                mode,
                options,
            } => MountKind::Tmpfs {
                size_bytes: *size_bytes,
                mode: *mode,
                options: options.clone(),
            },
            MountSource::Volume {
                name,
                no_copy,
                subpath,
                labels,
            } => {
                let volume = name
                    .as_ref()
                    .and_then(|name| self.model.volumes.get(name).map(|volume| (name, volume)));
                let (name, driver, driver_options, labels) = match volume {
                    Some((key, volume)) => self.volume(key, volume, labels),
                    None => (
                        String::new(),
                        String::new(),
                        BTreeMap::new(),
                        self.with_stack_label(labels),
                    ),
                };
                let (no_copy, subpath) = (*no_copy, subpath.clone());
                MountKind::Volume {
                    name,
                    driver,
                    driver_options,
                    labels,
                    no_copy,
                    subpath,
                }
            }
        };
        Some(Mount {
            destination: mount.target.clone(),
            read_only: mount.read_only || matches!(mount.source, MountSource::Directory(_)),
            kind,
        })
    }

    fn external_volumes(&self) -> Vec<String> {
        let mounts = self.model.services.values().flat_map(|service| &service.mounts);
        let named = mounts.filter_map(|mount| match &mount.value.source {
            MountSource::Volume { name, .. } => name.as_ref(),
            _ => None,
        });
        let used: BTreeSet<&String> = named.collect();
        let external = used.into_iter().filter_map(|key| {
            let volume = self.model.volumes.get(key)?;
            (volume.owner == Ownership::External)
                .then(|| self.full_name(key, volume.name.as_ref(), volume.owner))
        });
        external.collect()
    }

    /// Returns a volume's full name, driver, driver options and labels, including the mount's labels. An
    /// external volume has only a name.
    fn volume(
        &self,
        key: &str,
        volume: &Volume,
        labels: &BTreeMap<String, String>,
    ) -> (String, String, BTreeMap<String, String>, BTreeMap<String, String>) {
        let name = self.full_name(key, volume.name.as_ref(), volume.owner);
        match volume.owner {
            Ownership::External => (name, String::new(), BTreeMap::new(), BTreeMap::new()),
            Ownership::Stack => {
                let mut labels = labels.clone();
                labels.extend(volume.labels.clone());
                let (driver, options) = (volume.driver.clone(), volume.driver_options.clone());
                (name, driver, options, self.with_stack_label(&labels))
            }
        }
    }

    fn networks(&self, key: &str, service: &Service) -> Vec<TaskNetwork> {
        let special_network = service.network_mode.as_ref().map(|mode| match mode.value {
            NetworkMode::Host => NetworkTarget::Host,
            NetworkMode::None => NetworkTarget::None,
        });
        if let Some(network) = special_network {
            return vec![TaskNetwork {
                network,
                aliases: Vec::new(),
                driver_options: Default::default(),
            }];
        }
        let to_network_use = |network: &str, attachment: &NetworkAttachment| {
            let name = self.network(network);
            if let Some(network) = predefined_network(&name) {
                return TaskNetwork {
                    network,
                    aliases: Vec::new(),
                    driver_options: Default::default(),
                };
            }
            let mut seen = BTreeSet::new();
            let extra_aliases = attachment.aliases.iter().chain(&service.container_name);
            let service_alias = (!attachment.aliases_only).then_some(key).into_iter();
            let all = service_alias.chain(extra_aliases.map(String::as_str));
            let all = all
                .filter(|alias| seen.insert(*alias))
                .map(str::to_owned)
                .collect();
            TaskNetwork {
                network: NetworkTarget::Named(name),
                aliases: all,
                driver_options: attachment.driver_options.clone(),
            }
        };
        if service.networks.is_empty() {
            return vec![to_network_use(DEFAULT_NETWORK, &NetworkAttachment::default())];
        }
        service
            .networks
            .iter()
            .map(|(name, attachment)| to_network_use(name, &attachment.value))
            .collect()
    }
}

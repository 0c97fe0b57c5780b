//! Converts a validated model into the `StackSpec` that is sent to the cluster.
//!
//! The conversion adds the stack prefix to names, applies Swarm's labels and defaults, and turns mounted
//! local files into configs and secrets. It cannot fail, because validation has already rejected invalid
//! input.
//!
//! An object's key is its name in the Compose file, such as `web`. Its full name is its name in the cluster,
//! such as `shop_web`.

mod content;

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;

use shoal_proto::digest::Digest;
use shoal_proto::object::network::NetworkSpec;
use shoal_proto::object::service::{NetworkTarget, RestartCondition, ServiceSpec, TaskNetwork};
use shoal_proto::object::stack::{IMAGE_LABEL, NAMESPACE_LABEL, StackSpec};
use shoal_proto::spec::backup::VolumeBackup;
use shoal_proto::spec::container::{Mount, MountKind};
use shoal_proto::spec::dependency::Dependency;
use shoal_proto::spec::route::Route;
use shoal_proto::spec::separation::Separation;
use shoal_proto::value::InvalidValue;
use shoal_text::values::{network_target, to_host_port};

pub(crate) use self::content::shipped_file_name;
use super::model::local::DataVolume;
use super::model::{self, ComposeModel, MountSource, Ownership, PortMode, Service, full_name};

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
    /// Shipped directories that are mounted writable, and so may be intended for data.
    pub writable_directories: Vec<WritableDirectory>,
    /// The volumes that take the place of local paths.
    pub data_volumes: Vec<DataVolume>,
}

impl ConvertedStack {
    /// Fails if a read-only copy would replace a host directory that a service writes to. Docker makes `./data` such a
    /// directory, so this happens with the file of a migrated stack. `running` has the current specs by name.
    pub fn check_live_directories(
        &self,
        running: &BTreeMap<String, ServiceSpec>,
    ) -> Result<(), InvalidValue> {
        for WritableDirectory {
            service,
            source,
            target,
        } in &self.writable_directories
        {
            let mounts = running
                .get(service)
                .into_iter()
                .flat_map(|spec| &spec.template.container.mounts);
            if let Some(path) = mounts
                .filter(|mount| Path::new(&mount.destination) == Path::new(target))
                .find_map(Mount::data_path)
            {
                return Err(InvalidValue(format!(
                    "{service} writes to {0} on its node, and {source} would replace that with a read-only copy: write \
                     `{0}:{target}` with a constraint for that node, or add :ro",
                    path.display()
                )));
            }
        }
        Ok(())
    }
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

/// Converts a model into the specs of the stack named `stack`.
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
    let networks: BTreeSet<&str> = model.services.values().flat_map(Service::network_keys).collect();
    for key in networks {
        match model.networks.get(key) {
            Some(network) if network.owner == Ownership::External => {
                if let NetworkTarget::Named(name) = network_target(&converter.network_name(key)) {
                    out.external_networks.push(name);
                }
            }
            _ => out.spec.networks.push(converter.network_spec(key)),
        }
    }
    let mut blobs = BTreeMap::new();
    (out.spec.secrets, out.external_secrets) = converter.contents(&model.secrets, &mut blobs);
    (out.spec.configs, out.external_configs) = converter.contents(&model.configs, &mut blobs);
    converter.add_local_files(&mut out.spec, &mut blobs);
    out.external_volumes = converter.external_volumes();
    out.writable_directories = converter.writable_directories();
    out.data_volumes.clone_from(&model.data_volumes);
    out.blobs = blobs
        .into_iter()
        .map(|(digest, bytes)| Blob { digest, bytes })
        .collect();
    out
}

/// The inputs of a conversion. `stack` is the stack's name.
struct Converter<'a> {
    model: &'a ComposeModel,
    stack: &'a str,
}

impl Converter<'_> {
    /// Returns the full name of a service, or of another object that has no declaration.
    fn prefixed(&self, key: &str) -> String {
        full_name(self.stack, key, None, Ownership::Stack)
    }

    fn network_name(&self, key: &str) -> String {
        match self.model.networks.get(key) {
            Some(network) => full_name(self.stack, key, network.name.as_deref(), network.owner),
            None => self.prefixed(key),
        }
    }

    fn stack_label(&self) -> [(String, String); 1] {
        [(NAMESPACE_LABEL.to_owned(), self.stack.to_owned())]
    }

    fn network_spec(&self, key: &str) -> NetworkSpec {
        let declared = self.model.networks.get(key);
        let mut spec = declared.map(|network| network.spec.clone()).unwrap_or_default();
        spec.name = self.network_name(key);
        spec.labels.extend(self.stack_label());
        if spec.driver.is_empty() {
            spec.driver = "overlay".to_owned();
        }
        spec
    }

    /// Completes a service's settings and template with the parts that refer to the stack or its objects.
    fn service(&self, key: &str, service: &Service) -> ServiceSpec {
        let (mut settings, mut template) = (service.settings.clone(), service.template.clone());
        let container = &mut template.container;
        if let Some(image) = &service.image {
            container.image.clone_from(&image.value);
        }
        container.labels.extend(self.stack_label());
        container.mounts = service
            .mounts
            .iter()
            .filter_map(|mount| self.mount(&mount.value))
            .collect();
        container.secrets = self.secrets(service);
        // A secret overrides the value of a file that is also used for development.
        container.env.retain(|entry| {
            !service
                .secret_env
                .contains_key(entry.split('=').next().unwrap_or_default())
        });
        container.configs = self.configs(service);
        settings.labels.extend(self.stack_label());
        settings
            .labels
            .insert(IMAGE_LABEL.to_owned(), container.image.clone());
        settings.depends_on = self.dependencies(service);
        settings.apart_from = sorted_unique(service.apart_from.iter().map(|rule| Separation {
            service: self.prefixed(&rule.value.service),
            ..rule.value.clone()
        }));
        match &service.restart {
            Some(policy) => settings.restart = policy.clone(),
            // As in Compose, a service is not restarted if another service waits for it to complete.
            None if self.model.is_awaited_to_complete(key) => {
                settings.restart.condition = RestartCondition::None
            }
            None => {}
        }
        template.networks = self.networks(key, service);
        let ports = |mode| {
            let ports = service.ports.iter().map(|port| &port.value);
            ports.filter(move |port| port.mode == mode).map(|port| &port.spec)
        };
        settings.ingress_ports = sorted_unique(ports(PortMode::Ingress).cloned());
        settings.routes = sorted_unique(service.routes.iter().map(|route| self.route(&route.value)));
        settings.backups = self.backups(service);
        template.host_ports = sorted_unique(ports(PortMode::Host).map(to_host_port));
        settings.restart.may_complete &= settings.restart.condition == RestartCondition::Any
            && !settings.mode.is_job()
            && !settings.is_server(&template);
        ServiceSpec {
            name: self.prefixed(key),
            settings,
            template,
        }
    }

    fn route(&self, route: &Route) -> Route {
        let secret = route.basic_auth.as_ref();
        Route {
            basic_auth: secret.map(|key| self.content_name(key, &self.model.secrets)),
            ..route.clone()
        }
    }

    /// Returns the service's backups with the full names of their volumes, sorted by them.
    fn backups(&self, service: &Service) -> Vec<VolumeBackup> {
        let mut backups = service.backups.clone();
        for backup in &mut backups {
            if let Some(volume) = self.model.volumes.get(&backup.volume) {
                backup.volume = full_name(self.stack, &backup.volume, volume.name.as_deref(), volume.owner);
            }
        }
        backups.sort_by(|a, b| a.volume.cmp(&b.volume));
        backups
    }

    /// Converts `depends_on`. Dependencies on undefined or inactive services are dropped; validation has
    /// already reported them.
    fn dependencies(&self, service: &Service) -> Vec<Dependency> {
        let declared = service.depends_on.iter();
        let deployed = declared.filter(|(key, _)| self.model.services.contains_key(*key));
        deployed
            .map(|(key, dependency)| Dependency {
                service: self.prefixed(key),
                ..dependency.value
            })
            .collect()
    }

    /// Converts a mount. Returns `None` for a local file, which is shipped as a config or secret instead.
    fn mount(&self, mount: &model::Mount) -> Option<Mount> {
        let mut kind = match &mount.source {
            MountSource::Node(kind) => kind.clone(),
            MountSource::Local(_) | MountSource::File(_) => return None,
            // An empty tmpfs hides the image's files at the target. The shipped files are mounted into it.
            MountSource::Directory(_) => MountKind::Tmpfs {
                size_bytes: 0,
                mode: 0o755,
                options: String::new(),
            },
        };
        self.resolve_volume(&mut kind);
        Some(Mount {
            destination: mount.target.clone(),
            read_only: mount.read_only || matches!(mount.source, MountSource::Directory(_)),
            kind,
        })
    }

    /// Replaces the key in a volume mount with the volume's full name, and adds its driver, options and labels.
    /// An external volume has only a name.
    fn resolve_volume(&self, kind: &mut MountKind) {
        let MountKind::Volume {
            name,
            driver,
            driver_options,
            labels,
            ..
        } = kind
        else {
            return;
        };
        // An anonymous volume has an empty name and no declaration.
        if !name.is_empty()
            && let Some(volume) = self.model.volumes.get(name)
        {
            *name = full_name(self.stack, name, volume.name.as_deref(), volume.owner);
            if volume.owner == Ownership::External {
                labels.clear();
                return;
            }
            driver.clone_from(&volume.driver);
            driver_options.clone_from(&volume.driver_options);
            labels.extend(volume.labels.clone());
        }
        labels.extend(self.stack_label());
    }

    fn external_volumes(&self) -> Vec<String> {
        let used = sorted_unique(self.model.services.values().flat_map(Service::volume_keys));
        let external = used.into_iter().filter_map(|key| {
            let volume = self.model.volumes.get(key)?;
            let name = full_name(self.stack, key, volume.name.as_deref(), volume.owner);
            (volume.owner == Ownership::External).then_some(name)
        });
        external.collect()
    }

    /// Converts the service's network attachments. Its aliases on each network are its key, its `aliases:`
    /// and its `container_name:`. The `host` and `none` networks have no aliases.
    fn networks(&self, key: &str, service: &Service) -> Vec<TaskNetwork> {
        if let Some(mode) = &service.network_mode {
            return vec![TaskNetwork::new(mode.value.clone())];
        }
        let attach = |network_key: &str| {
            let network = network_target(&self.network_name(network_key));
            if !matches!(network, NetworkTarget::Named(_)) {
                return TaskNetwork::new(network);
            }
            let attachment = service.networks.get(network_key);
            let attachment = attachment
                .map(|spanned| spanned.value.clone())
                .unwrap_or_default();
            let mut aliases = Vec::new();
            if !attachment.aliases_only {
                aliases.push(key.to_owned());
            }
            aliases.extend(attachment.aliases);
            aliases.extend(service.container_name.clone());
            let mut seen = BTreeSet::new();
            aliases.retain(|alias| seen.insert(alias.clone()));
            TaskNetwork {
                network,
                aliases,
                driver_options: attachment.driver_options,
            }
        };
        service.network_keys().map(attach).collect()
    }
}

fn sorted_unique<T: Ord>(items: impl Iterator<Item = T>) -> Vec<T> {
    items.collect::<BTreeSet<T>>().into_iter().collect()
}

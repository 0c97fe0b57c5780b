//! The typed model of a Compose project.
//!
//! The model holds the cluster's own spec types wherever it can. It adds only source locations, and the
//! references between objects, which have the names that the user wrote. `check` validates those references,
//! and `convert` resolves them and adds the stack prefix.
//!
//! An object's key is its name in the Compose file. A local file is shipped by uploading it to the cluster as
//! a config or secret.

pub mod local;

use std::collections::BTreeMap;
use std::sync::Arc;

use shoal_proto::object::content::ContentForm;
use shoal_proto::object::network::NetworkSpec;
use shoal_proto::object::service::{
    IngressPort, NetworkTarget, RestartPolicy, ServiceSettings, TaskTemplate,
};
use shoal_proto::object::stack::StackFailureAction;
use shoal_proto::spec::backup::VolumeBackup;
use shoal_proto::spec::container::{FileTarget, MountKind};
use shoal_proto::spec::dependency::{Condition, Dependency};
use shoal_proto::spec::route::Route;
use shoal_proto::spec::separation::Separation;

use self::local::{DataVolume, LocalPath, ProjectPaths};
use super::source::SourceSpan;

/// The key of the network for services without a `networks:` key.
pub(super) const DEFAULT_NETWORK: &str = "default";
/// Maximum length of a secret or config name, as in Swarm.
pub(super) const CONTENT_NAME_MAX: usize = 64;

/// A value with its source location.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Spanned<T> {
    /// The parsed value.
    pub value: T,
    /// Location of the value in its file.
    pub span: SourceSpan,
}

impl SourceSpan {
    /// Attaches this location to a value.
    pub(super) fn wrap<T>(self, value: T) -> Spanned<T> {
        Spanned { value, span: self }
    }
}

/// A Compose project, independent of the stack name that it is deployed under.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct ComposeModel {
    /// The top-level `name:`.
    pub name: Option<Spanned<String>>,
    /// The action on a failed deploy, from `x-shoal.on_failure`.
    pub on_failure: Option<StackFailureAction>,
    /// Active services, by key.
    pub services: BTreeMap<String, Service>,
    /// Declared networks, by key.
    pub networks: BTreeMap<String, Network>,
    /// Declared volumes, by key.
    pub volumes: BTreeMap<String, Volume>,
    /// Declared secrets, by key.
    pub secrets: BTreeMap<String, Content>,
    /// Declared configs, by key.
    pub configs: BTreeMap<String, Content>,
    /// Services that have no active profile, each with its list of profiles.
    pub inactive: BTreeMap<String, Vec<String>>,
    pub paths: ProjectPaths,
    /// The mounted volumes that take the place of local paths. Each also has an entry in `volumes`.
    pub data_volumes: Vec<DataVolume>,
}

impl ComposeModel {
    /// Returns whether another service waits for the service `key` to complete.
    pub(super) fn is_awaited_to_complete(&self, key: &str) -> bool {
        let mut dependencies = self
            .services
            .values()
            .filter_map(|other| other.depends_on.get(key));
        dependencies.any(|dependency| dependency.value.condition == Condition::Completed)
    }
}

/// Returns an object's name in the cluster: its `name:` if set, its key if it is external, and `STACK_KEY`
/// otherwise.
pub(super) fn full_name(stack: &str, key: &str, name: Option<&str>, owner: Ownership) -> String {
    match (name, owner) {
        (Some(name), _) => name.to_owned(),
        (None, Ownership::External) => key.to_owned(),
        (None, Ownership::Stack) => format!("{stack}_{key}"),
    }
}

/// An entry of `services:`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Service {
    /// Location of the service's key.
    pub span: SourceSpan,
    /// The service's settings. `convert` adds those that come from the fields below.
    pub settings: ServiceSettings,
    /// The task template. `convert` adds the parts that come from the fields below.
    pub template: TaskTemplate,
    /// The image. May be absent in a partial definition or when `build:` is set.
    pub image: Option<Spanned<String>>,
    /// Location of `build:`, if present.
    pub build: Option<SourceSpan>,
    /// Location of `deploy.endpoint_mode`, if it is `dnsrr`.
    pub dnsrr: Option<SourceSpan>,
    /// The key path and location of the update's `strategy`, if it is canary or blue-green.
    pub strategy: Option<Spanned<String>>,
    /// The policy from `deploy.restart_policy`, or else from `restart`. The default depends on other services.
    pub restart: Option<RestartPolicy>,
    /// Mounts from `volumes:` and `tmpfs:`.
    pub mounts: Vec<Spanned<Mount>>,
    /// Secrets mounted in the container.
    pub secrets: Vec<Spanned<ContentReference>>,
    /// The key of the secret that fills each variable.
    pub secret_env: BTreeMap<String, Spanned<String>>,
    /// Configs mounted in the container.
    pub configs: Vec<Spanned<ContentReference>>,
    /// Published ports, with ranges expanded.
    pub ports: Vec<Spanned<Port>>,
    /// Routes of the ingress proxy. `basic_auth` is a key under the top-level `secrets:`.
    pub routes: Vec<Spanned<Route>>,
    /// The backups that `check` assigns to the service. `volume` is a key under the top-level `volumes:`.
    pub backups: Vec<VolumeBackup>,
    /// Network attachments, by network key. Empty means the `default` network.
    pub networks: BTreeMap<String, Spanned<NetworkAttachment>>,
    /// The `host` or `none` mode, which replaces `networks`.
    pub network_mode: Option<Spanned<NetworkTarget>>,
    /// Dependencies, by service key.
    pub depends_on: BTreeMap<String, Spanned<Dependency>>,
    /// The `apart_from` rules, which name the other services by their keys.
    pub apart_from: Vec<Spanned<Separation>>,
    /// The `container_name:`, which is used only as a network alias.
    pub container_name: Option<String>,
    /// The profiles that enable the service. Empty means always active.
    pub profiles: Vec<String>,
}

impl Service {
    /// Returns the keys of the networks that the service uses, including the implicit default network.
    pub(super) fn network_keys(&self) -> impl Iterator<Item = &str> {
        let default = self.networks.is_empty().then_some(DEFAULT_NETWORK);
        let keys = self.networks.keys().map(String::as_str).chain(default);
        keys.filter(|_| self.network_mode.is_none())
    }

    /// Returns the keys of the named volumes that the service mounts.
    pub(super) fn volume_keys(&self) -> impl Iterator<Item = &str> {
        self.mounts.iter().filter_map(|mount| mount.value.volume_key())
    }
}

/// A mount in a service's container.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Mount {
    /// Absolute path in the container.
    pub target: String,
    pub read_only: bool,
    /// The mount's type and source.
    pub source: MountSource,
}

impl Mount {
    /// Returns the key of the volume, if this mounts a named one.
    pub(super) fn volume_key(&self) -> Option<&str> {
        match &self.source {
            MountSource::Node(MountKind::Volume { name, .. }) if !name.is_empty() => Some(name),
            _ => None,
        }
    }
}

/// The type and source of a mount.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum MountSource {
    /// A source on the node. The name of a volume is its key under the top-level `volumes:`.
    Node(MountKind),
    /// A local path that `load::local` has yet to replace with one of the other sources.
    Local(LocalPath),
    /// A local file, shipped as a config or secret.
    File(LocalFile),
    /// A local directory, shipped file by file.
    Directory(LocalDirectory),
}

/// A bind-mounted directory on the machine that runs the CLI.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct LocalDirectory {
    /// The path as written in the Compose file.
    pub source: String,
    /// The files, by path relative to the directory.
    pub files: BTreeMap<String, LocalFile>,
}

/// A bind-mounted file on the machine that runs the CLI.
#[derive(Clone, PartialEq, Eq)]
pub struct LocalFile {
    /// The path as written in the Compose file.
    pub source: String,
    /// The file's contents.
    pub bytes: Arc<[u8]>,
    /// Permission bits in the container.
    pub mode: u32,
    /// The `(uid, gid)` of a file that only its owner may read. Such a file is shipped as a secret, and any
    /// other file as a config.
    pub owner: Option<(u32, u32)>,
}

/// Omits the contents, which may be secret.
impl std::fmt::Debug for LocalFile {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let size_bytes = self.bytes.len();
        f.debug_struct("LocalFile")
            .field("source", &self.source)
            .field("size_bytes", &size_bytes)
            .finish()
    }
}

/// A service's reference to a secret or config.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ContentReference {
    /// The key under the top-level `secrets:` or `configs:`.
    pub source: String,
    /// The file in the container. Its path defaults to `source`.
    pub file: FileTarget,
}

/// A published port.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Port {
    /// Ingress or host mode.
    pub mode: PortMode,
    /// The port's settings. Host mode uses only the numbers, the protocol and the address.
    pub spec: IngressPort,
}

/// The publish mode of a port.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum PortMode {
    /// Published on every node through the routing mesh.
    #[default]
    Ingress,
    /// Published only on the node that runs the task.
    Host,
}

/// A service's settings for one network.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct NetworkAttachment {
    /// Additional DNS names on the network.
    pub aliases: Vec<String>,
    /// Whether to register only the aliases, and not the service name.
    pub aliases_only: bool,
    /// Driver options for the task's interface on the network.
    pub driver_options: BTreeMap<String, String>,
}

/// An entry of the top-level `networks:`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Network {
    /// Location of the network's key.
    pub span: SourceSpan,
    /// The explicit `name:`, which gets no stack prefix.
    pub name: Option<String>,
    /// Whether the network is created by the stack or is external.
    pub owner: Ownership,
    /// The settings. `convert` adds the name and the default driver.
    pub spec: NetworkSpec,
}

/// Whether an object belongs to the stack or is external.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum Ownership {
    /// The stack creates the object.
    #[default]
    Stack,
    /// The object must already exist (`external: true`).
    External,
}

/// An entry of the top-level `volumes:`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Volume {
    /// Location of the volume's key.
    pub span: SourceSpan,
    /// The explicit `name:`, which gets no stack prefix.
    pub name: Option<String>,
    /// Whether the volume is created by the stack or is external.
    pub owner: Ownership,
    /// Volume driver; empty means `local`.
    pub driver: String,
    /// Options from `driver_opts:`.
    pub driver_options: BTreeMap<String, String>,
    pub labels: BTreeMap<String, String>,
    pub backup: Option<DeclaredBackup>,
}

/// A volume's `x-shoal.backup`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct DeclaredBackup {
    /// Location of the key.
    pub span: SourceSpan,
    /// Location of the target's name.
    pub target_span: SourceSpan,
    /// The key of the service that gets the setting, if the file names one.
    pub service: Option<Spanned<String>>,
    /// The settings, without the volume's name.
    pub spec: VolumeBackup,
}

/// An entry of the top-level `secrets:` or `configs:`.
#[derive(Clone, PartialEq, Eq)]
pub struct Content {
    /// Location of the entry's key.
    pub span: SourceSpan,
    /// The explicit `name:`, which gets no stack prefix.
    pub name: Option<String>,
    /// Labels of the secret or config.
    pub labels: BTreeMap<String, String>,
    /// The contents. `None` if the object is external, or if reading it failed and an error was reported.
    pub bytes: Option<Arc<[u8]>>,
    /// Whether the contents are plain or a template.
    pub form: ContentForm,
    /// Whether the object is created by the stack or is external.
    pub owner: Ownership,
}

/// Omits the contents, which may be secret.
impl std::fmt::Debug for Content {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Content")
            .field("name", &self.name)
            .field("size_bytes", &self.bytes.as_ref().map(|bytes| bytes.len()))
            .field("owner", &self.owner)
            .finish_non_exhaustive()
    }
}

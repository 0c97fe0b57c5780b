//! The container spec: image, command, mounts and the other options that the agent passes to the Docker
//! Engine.

use std::collections::BTreeMap;
use std::path::Path;

use serde::{Deserialize, Serialize};

use crate::id::{ConfigId, SecretId, VersionId};
use crate::spec::engine::EngineOptions;
use crate::spec::hook::Hooks;

/// The label of a volume that takes the place of a relative path in a Compose file. Its value is that path.
pub const LOCAL_PATH_LABEL: &str = "io.shoal.path";

/// The stop grace period of a spec that sets none.
pub const DEFAULT_STOP_GRACE_MS: u64 = 10_000;

/// A container's configuration. `None` and empty values differ wherever they differ in the Docker Engine API.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ContainerSpec {
    /// The image reference as written, such as `nginx:1.27`.
    pub image: String,
    /// The digest (`sha256:…`) that the image resolved to for this revision. `None` if it could not be
    /// resolved.
    pub image_digest: Option<String>,
    /// Overrides the image's entrypoint.
    pub entrypoint: Option<Vec<String>>,
    /// Overrides the image's command.
    pub command: Option<Vec<String>>,
    /// Environment variables as `NAME=value`, or only `NAME` to unset a variable of the image.
    pub env: Vec<String>,
    pub labels: BTreeMap<String, String>,
    /// The hostname, which may contain template placeholders.
    pub hostname: Option<String>,
    /// The working directory.
    pub dir: Option<String>,
    /// The user to run as, in the form `user[:group]`.
    pub user: Option<String>,
    /// Supplementary groups.
    pub groups: Vec<String>,
    /// Whether to allocate a terminal.
    pub tty: bool,
    /// Whether to keep standard input open.
    pub open_stdin: bool,
    /// Whether the root file system is read-only.
    pub read_only: bool,
    /// Whether to run an init process as PID 1. `None` selects the Engine's default.
    pub init: Option<bool>,
    pub stop_signal: Option<String>,
    /// Time between the stop signal and SIGKILL. `None` means ten seconds.
    pub stop_grace_ms: Option<u64>,
    /// The health check. `None` selects the image's.
    pub health: Option<HealthCheck>,
    /// Bind, volume, tmpfs and image mounts.
    pub mounts: Vec<Mount>,
    /// Secrets mounted as files, or passed in variables.
    pub secrets: Vec<SecretUse>,
    /// Configs mounted as files.
    pub configs: Vec<ConfigUse>,
    /// Extra `/etc/hosts` entries, as `IP name…`.
    pub hosts: Vec<String>,
    /// DNS resolver settings.
    pub dns: DnsConfig,
    /// Linux capabilities to add.
    pub cap_add: Vec<String>,
    /// Linux capabilities to drop.
    pub cap_drop: Vec<String>,
    /// Whether the container runs in privileged mode.
    pub privileged: bool,
    /// Security options in the Engine's syntax, such as `no-new-privileges`, `seccomp=…`, `apparmor=…` or
    /// `label=…`.
    pub security_opt: Vec<String>,
    /// Namespaced kernel parameters.
    pub sysctls: BTreeMap<String, String>,
    /// Per-process resource limits.
    pub ulimits: Vec<Ulimit>,
    /// Host devices to expose.
    pub devices: Vec<Device>,
    /// Size of `/dev/shm`. `None` selects the Engine's default.
    pub shm_bytes: Option<u64>,
    /// Added to the score by which the kernel selects a process to kill when memory runs out.
    pub oom_score_adj: Option<i64>,
    /// When to pull the image.
    pub pull: PullPolicy,
    /// Engine options that Swarm services do not have.
    #[serde(default)]
    pub engine: EngineOptions,
    /// Commands to run after the start and before the stop.
    #[serde(default)]
    pub hooks: Hooks,
}

impl ContainerSpec {
    /// Returns the secrets that are mounted as files.
    pub fn secret_files(&self) -> impl Iterator<Item = &SecretUse> {
        self.secrets.iter().filter(|used| used.variable.is_none())
    }

    /// Returns the secrets that are passed in variables, each after its variable's name.
    pub fn secret_variables(&self) -> impl Iterator<Item = (&str, &SecretUse)> {
        self.secrets
            .iter()
            .filter_map(|used| Some((used.variable.as_deref()?, used)))
    }

    /// Returns whether a mount has this path in the container as its destination.
    pub fn has_mount_at(&self, path: &str) -> bool {
        let mut mounts = self.mounts.iter();
        mounts.any(|mount| Path::new(&mount.destination) == Path::new(path))
    }

    /// Returns the paths at which the container gets anonymous volumes, given the paths of its image's `VOLUME`s.
    pub fn anonymous_volume_paths(&self, of_image: &[String]) -> Vec<String> {
        let of_mounts = self.mounts.iter().filter(|mount| mount.is_anonymous_volume());
        let of_image = of_image.iter().filter(|path| !self.has_mount_at(path));
        of_mounts
            .map(|mount| &mount.destination)
            .chain(of_image)
            .cloned()
            .collect()
    }

    /// Returns the reference to pull and run, pinned to the digest if there is one.
    pub fn image_reference(&self) -> String {
        match &self.image_digest {
            Some(digest) if !self.image.contains('@') => format!("{}@{digest}", without_tag(&self.image)),
            _ => self.image.clone(),
        }
    }
}

/// Strips the tag. Older Docker versions reject `name:tag@digest`, and all versions ignore the tag in it.
pub fn without_tag(image: &str) -> &str {
    match image.rfind(':') {
        Some(colon) if !image[colon..].contains('/') => &image[..colon],
        _ => image,
    }
}

/// When an agent pulls an image.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum PullPolicy {
    /// Pull if the node lacks the image, compared by digest if there is one and otherwise by name.
    #[default]
    Missing,
    /// Pull for every task.
    Always,
    /// Use only a local image.
    Never,
}

impl PullPolicy {
    /// Returns the value in a Compose file, or `None` for the default.
    pub const fn as_str(self) -> Option<&'static str> {
        match self {
            Self::Missing => None,
            Self::Always => Some("always"),
            Self::Never => Some("never"),
        }
    }
}

/// A container health check. Zero or empty fields inherit the image's values.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct HealthCheck {
    /// `["NONE"]`, `["CMD", …]` or `["CMD-SHELL", "…"]`.
    pub test: Vec<String>,
    /// Interval between checks.
    pub interval_ms: u64,
    /// Timeout for one check.
    pub timeout_ms: u64,
    /// Initial period in which failures are not counted.
    pub start_period_ms: u64,
    /// Interval between checks during the start period.
    pub start_interval_ms: u64,
    /// Number of consecutive failures that make the container unhealthy.
    pub retries: u32,
}

impl HealthCheck {
    /// Returns the value that also turns off the image's check.
    pub fn disabled() -> Self {
        Self {
            test: vec!["NONE".to_owned()],
            ..Self::default()
        }
    }
}

/// A file system mounted into a container.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Mount {
    /// Absolute path in the container.
    pub destination: String,
    pub read_only: bool,
    /// The mount type and source.
    pub kind: MountKind,
}

/// File system types with which a `local` volume mounts remote storage. Such volumes do not pin a task.
const REMOTE_FS_TYPES: [&str; 8] = [
    "nfs",
    "nfs4",
    "cifs",
    "smb3",
    "ceph",
    "glusterfs",
    "fuse.sshfs",
    "9p",
];

/// The volume label that, set to `true`, declares that the volume's `device` is the same storage on every node.
pub const SHARED_VOLUME_LABEL: &str = "shoal.shared";

/// Host paths with sockets, devices and the system's own files, which containers share by design.
const SYSTEM_PATHS: &str = "/boot /dev /lib /proc /run /sys /tmp/.X11-unix /usr/lib /usr/share/zoneinfo /var/run \
    /etc/group /etc/hostname /etc/hosts /etc/localtime /etc/machine-id /etc/os-release /etc/passwd /etc/resolv.conf \
    /etc/ssl/certs /etc/timezone";

/// The files that describe a host's time zone. Minimal hosts have none, and current distributions no `/etc/timezone`.
const TIME_ZONE_PATHS: [&str; 3] = ["/etc/localtime", "/etc/timezone", "/usr/share/zoneinfo"];

/// Returns whether a host path can hold an application's data, because it is not a part of the system.
pub fn is_data_path(path: &Path) -> bool {
    path.parent().is_some()
        && path != Path::new("/etc")
        && path.extension().is_none_or(|extension| extension != "sock")
        && !SYSTEM_PATHS
            .split_whitespace()
            .any(|system| path.starts_with(system))
}

impl Mount {
    /// Returns the volume's name if this is a named volume that stores its data on the task's node.
    pub fn local_volume(&self) -> Option<&str> {
        let MountKind::Volume {
            name,
            driver,
            driver_options,
            labels,
            ..
        } = &self.kind
        else {
            return None;
        };
        let local = driver.is_empty() || driver == "local";
        let fs_type = driver_options.get("type");
        let remote = fs_type.is_some_and(|kind| REMOTE_FS_TYPES.contains(&kind.as_str()));
        let shared = driver_options.contains_key("device")
            && labels
                .get(SHARED_VOLUME_LABEL)
                .is_some_and(|value| value == "true");
        (local && !remote && !shared && !name.is_empty()).then_some(name.as_str())
    }

    /// Returns the source of a bind mount.
    pub fn host_path(&self) -> Option<&str> {
        match &self.kind {
            MountKind::Bind { source, .. } => Some(source),
            _ => None,
        }
    }

    /// Returns the source of a writable bind mount, unless it is a part of the system.
    pub fn data_path(&self) -> Option<&Path> {
        self.host_path()
            .map(Path::new)
            .filter(|path| !self.read_only && is_data_path(path))
    }

    /// Returns the volume's name or the host path, if the task can write data there that outlives it.
    pub fn written_data(&self) -> Option<&str> {
        let volume = self.volume().filter(|_| !self.read_only);
        volume.or_else(|| self.data_path()?.to_str())
    }

    /// Returns whether this is a volume that takes the place of a relative path in a Compose file.
    pub fn replaces_local_path(&self) -> bool {
        matches!(&self.kind, MountKind::Volume { labels, .. } if labels.contains_key(LOCAL_PATH_LABEL))
    }

    /// Returns whether the mount is writable, and may be the same storage on several nodes.
    pub fn may_be_shared(&self) -> bool {
        !self.read_only && self.volume().or(self.host_path()).is_some() && self.local_volume().is_none()
    }

    /// Returns whether a node that lacks the source of this bind mount starts the task without it.
    pub fn is_optional(&self) -> bool {
        let is_time_zone = |path: &Path| TIME_ZONE_PATHS.iter().any(|known| path.starts_with(known));
        self.host_path().map(Path::new).is_some_and(is_time_zone)
    }

    pub const fn is_anonymous_volume(&self) -> bool {
        matches!(&self.kind, MountKind::Volume { name, .. } if name.is_empty())
    }

    /// Returns the volume name if this mounts a named volume.
    pub fn volume(&self) -> Option<&str> {
        match &self.kind {
            MountKind::Volume { name, .. } if !name.is_empty() => Some(name),
            _ => None,
        }
    }
}

/// The type and source of a mount.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum MountKind {
    /// A bind mount of a host path.
    Bind {
        /// Absolute path on the host.
        source: String,
        /// Mount propagation, such as `rprivate` or `rshared`. Empty selects the Engine's default.
        propagation: String,
        /// Whether to create the host path if it is missing.
        create: bool,
        /// How submounts of the source are handled.
        #[serde(default)]
        recursion: BindRecursion,
    },
    /// A named or anonymous volume.
    Volume {
        /// The volume name. Empty creates an anonymous volume.
        name: String,
        /// The volume driver. Empty selects `local`.
        driver: String,
        driver_options: BTreeMap<String, String>,
        labels: BTreeMap<String, String>,
        /// Whether to skip populating the volume from the image's files at the destination.
        no_copy: bool,
        /// Path inside the volume to mount. Empty mounts the whole volume.
        subpath: String,
    },
    /// An in-memory file system.
    Tmpfs {
        /// The size limit. Zero means that only the host's limit applies.
        size_bytes: u64,
        /// File mode of the root directory. Zero selects 1777 (octal).
        mode: u32,
        /// Additional mount options, such as `uid=1000,exec`.
        #[serde(default)]
        options: String,
    },
    /// A read-only mount of another image's files. Requires Docker Engine 28 or later.
    Image {
        /// The image reference, with a tag or digest.
        image: String,
        /// Path inside the image to mount. Empty mounts the whole image.
        subpath: String,
    },
}

impl MountKind {
    /// Creates the mount of a whole volume with the default driver.
    pub fn volume(name: impl Into<String>) -> Self {
        Self::Volume {
            name: name.into(),
            driver: String::new(),
            driver_options: BTreeMap::new(),
            labels: BTreeMap::new(),
            no_copy: false,
            subpath: String::new(),
        }
    }
}

/// How a bind mount handles submounts of its source.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename = "Recursion")]
pub enum BindRecursion {
    /// Include submounts. In a read-only mount they are also read-only, if the kernel supports that.
    #[default]
    Enabled,
    /// Exclude submounts.
    Disabled,
    /// Include submounts, and leave them writable in a read-only mount.
    Writable,
    /// Include submounts as read-only. The container fails to start if that is not possible.
    ReadOnly,
}

/// The location and permissions of a secret or config file in the container.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct FileTarget {
    /// An absolute path, or a name relative to `/run/secrets` (secrets) or `/` (configs).
    pub path: String,
    /// The owner, as a number or a name known in the container. Empty means 0.
    pub uid: String,
    /// The group, as a number or a name. Empty means 0.
    pub gid: String,
    /// File permission bits.
    pub mode: u32,
}

/// A secret mounted as a file, or passed in an environment variable.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct SecretUse {
    /// The secret's name in the request.
    pub name: String,
    /// The secret's id. `None` in a request, and set when the revision is created.
    pub secret: Option<SecretId>,
    /// The version's id. `None` in a request, and set when the revision is created.
    pub version: Option<VersionId>,
    /// The file in the container.
    pub file: FileTarget,
    /// The variable that gets the content. If set, no file is mounted, and its name is the target for templates.
    #[serde(default)]
    pub variable: Option<String>,
}

impl SecretUse {
    /// Creates the request to mount a secret.
    pub const fn as_file(name: String, file: FileTarget) -> Self {
        Self {
            name,
            secret: None,
            version: None,
            file,
            variable: None,
        }
    }

    /// Creates the request to pass a secret in a variable.
    pub fn as_variable(name: String, variable: String) -> Self {
        let target = FileTarget {
            path: variable.clone(),
            ..FileTarget::default()
        };
        Self {
            variable: Some(variable),
            ..Self::as_file(name, target)
        }
    }
}

/// Returns the value of a variable for a secret's content, which loses one trailing line break. The error completes the
/// phrase "the secret", and quotes nothing of it.
pub fn variable_value(content: &[u8]) -> Result<&str, &'static str> {
    let text = str::from_utf8(content).map_err(|_| "is not UTF-8 text")?;
    match text {
        _ if text.contains('\0') => Err("contains a NUL byte"),
        // The kernel's limit is 128 KiB, including the name.
        _ if text.len() > 127 << 10 => Err("is larger than 127 KiB"),
        _ => Ok(text
            .strip_suffix("\r\n")
            .or_else(|| text.strip_suffix('\n'))
            .unwrap_or(text)),
    }
}

/// A config mounted as a file.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ConfigUse {
    /// The config's name in the request.
    pub name: String,
    /// The config's id. `None` in a request, and set when the revision is created.
    pub config: Option<ConfigId>,
    /// The version's id. `None` in a request, and set when the revision is created.
    pub version: Option<VersionId>,
    /// The file in the container.
    pub file: FileTarget,
}

/// A container's DNS resolver settings, as in `resolv.conf`.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct DnsConfig {
    /// Name server addresses.
    pub nameservers: Vec<String>,
    /// Search domains.
    pub search: Vec<String>,
    /// Resolver options, such as `ndots:2`.
    pub options: Vec<String>,
}

/// A per-process resource limit.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Ulimit {
    /// The limit's name, such as `nofile` or `nproc`.
    pub name: String,
    /// The soft limit, or -1 for unlimited.
    pub soft: i64,
    /// The hard limit, or -1 for unlimited.
    pub hard: i64,
}

/// A host device exposed to a container.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Device {
    /// Path on the host.
    pub host: String,
    /// Path in the container.
    pub container: String,
    /// Cgroup permissions: a subset of `rwm`.
    pub permissions: String,
}

/// The log driver for a task's output.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct LogDriver {
    /// The driver name, such as `json-file`, `local` or `journald`. Empty selects the Engine's default.
    pub name: String,
    pub options: BTreeMap<String, String>,
}

impl LogDriver {
    /// Returns `json-file` with three files of 10 MB, which keeps recent output without filling the disk.
    pub fn bounded_default() -> Self {
        let options = [("max-size", "10m"), ("max-file", "3")];
        Self {
            name: "json-file".to_owned(),
            options: options
                .iter()
                .map(|(k, v)| ((*k).to_owned(), (*v).to_owned()))
                .collect(),
        }
    }
}

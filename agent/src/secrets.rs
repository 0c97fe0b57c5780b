//! Stores secrets and configs as files on the host, in one directory per task, with the requested owner and
//! mode.
//!
//! Secrets are written only to a tmpfs. Configs are stored on disk with the agent's data. The caller decides
//! which tasks still need their files.

pub(crate) mod template;

use std::collections::BTreeSet;
use std::fs::{self, DirBuilder, OpenOptions};
use std::io::{self, Write as _};
use std::os::unix::fs::{DirBuilderExt as _, OpenOptionsExt as _, PermissionsExt as _, chown};
use std::path::{Path, PathBuf};

use rustix::fs::{XattrFlags, setxattr, statfs};
use rustix::mount::{MountFlags, mount};
use shoal_proto::id::TaskId;
use shoal_proto::spec::container::FileTarget;

/// Default directory for secret files.
pub const SECRETS_DIR: &str = "/run/shoal/secrets";
/// The `statfs` file system type of tmpfs.
const TMPFS_MAGIC: u64 = 0x0102_1994;
/// The `statfs` file system type of ramfs.
const RAMFS_MAGIC: u64 = 0x8584_58f6;
/// A file that exists while SELinux is enabled, whether or not it is enforcing.
pub(crate) const SELINUX_STATUS: &str = "/sys/fs/selinux/enforce";
const SELINUX_ATTRIBUTE: &str = "security.selinux";
/// The SELinux label of a file that any container may read. Docker's mount option `z` sets the same.
const CONTAINER_LABEL: &[u8] = b"system_u:object_r:container_file_t:s0";

/// A failure to create or remove secret and config files.
#[derive(Debug, thiserror::Error)]
pub enum SecretsError {
    /// A file system operation failed.
    #[error("{path}: {source}")]
    Io {
        /// The affected file or directory.
        path: PathBuf,
        source: io::Error,
    },
    /// The secrets directory is not in memory, and mounting a tmpfs on it failed.
    #[error("{path} is not a tmpfs and one could not be mounted there: {source}")]
    TmpfsMount {
        /// The secrets directory.
        path: PathBuf,
        source: io::Error,
    },
}

fn io_error(path: &Path) -> impl Fn(io::Error) -> SecretsError {
    |source| SecretsError::Io {
        path: path.to_owned(),
        source,
    }
}

/// Whether a file is a secret or a config.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum FileKind {
    /// Stored in memory only.
    Secret,
    /// Stored on disk.
    Config,
}

/// A secret or config file to write.
#[derive(Debug, Clone, Copy)]
pub struct NewFile<'a> {
    /// Selects the secrets or the configs directory.
    pub kind: FileKind,
    /// The requested owner and mode.
    pub target: &'a FileTarget,
    /// The file's content.
    pub bytes: &'a [u8],
}

/// Manages the files under the secrets directory and the configs directory.
#[derive(Debug, Clone)]
pub struct SecretFiles {
    secrets: PathBuf,
    configs: PathBuf,
    has_selinux: bool,
}

impl SecretFiles {
    /// Uses the given root directories without creating them.
    pub fn new(secrets: impl Into<PathBuf>, configs: impl Into<PathBuf>) -> Self {
        Self {
            secrets: secrets.into(),
            configs: configs.into(),
            has_selinux: false,
        }
    }

    /// Sets whether new files get the SELinux label of containers.
    #[must_use]
    pub fn with_selinux(self, has_selinux: bool) -> Self {
        Self { has_selinux, ..self }
    }

    /// Creates both directories and mounts a tmpfs on the secrets directory, unless it is already in memory,
    /// as when a systemd unit has mounted one.
    ///
    /// Fails if a directory cannot be created or the tmpfs cannot be mounted.
    pub fn prepare(&self) -> Result<(), SecretsError> {
        make_dir(&self.configs)?;
        make_dir(&self.secrets)?;
        if is_in_memory(&self.secrets) {
            return Ok(());
        }
        let mounted = mount_tmpfs(&self.secrets, c"mode=0700,noswap").or_else(|_| {
            // Kernels before 6.4 do not support `noswap`.
            mount_tmpfs(&self.secrets, c"mode=0700")
        });
        mounted.map_err(|source| SecretsError::TmpfsMount {
            path: self.secrets.clone(),
            source,
        })
    }

    /// Returns the directory on the tmpfs.
    pub(crate) fn secrets_dir(&self) -> &Path {
        &self.secrets
    }

    fn dir(&self, kind: FileKind, task: TaskId) -> PathBuf {
        let root = match kind {
            FileKind::Secret => &self.secrets,
            FileKind::Config => &self.configs,
        };
        root.join(&*task.text())
    }

    /// Writes a task's files, replacing existing ones, and returns their paths in the same order.
    ///
    /// Only numeric owners are applied here. An owner given by name is set with [`SecretFiles::set_owner`]
    /// once the container's `/etc/passwd` and `/etc/group` can be read.
    ///
    /// Fails on a file system error.
    pub fn write(&self, task: TaskId, files: &[NewFile<'_>]) -> Result<Vec<PathBuf>, SecretsError> {
        let mut paths = Vec::new();
        for (number, file) in files.iter().enumerate() {
            let dir = self.dir(file.kind, task);
            make_dir(&dir)?;
            let path = dir.join(number.to_string());
            write_file(&path, file).map_err(io_error(&path))?;
            if self.has_selinux {
                label_for_containers(&path);
            }
            paths.push(path);
        }
        Ok(paths)
    }

    /// Sets the owner and group of a file.
    ///
    /// Fails if `chown` fails.
    pub fn set_owner(path: &Path, uid: u32, gid: u32) -> Result<(), SecretsError> {
        chown(path, Some(uid), Some(gid)).map_err(io_error(path))
    }

    /// Removes the files of all tasks that are not in `wanted`. Returns the tasks that had files removed.
    ///
    /// Fails on a file system error. A directory that cannot be removed does not prevent the removal of the
    /// others.
    pub fn sweep(&self, wanted: &BTreeSet<TaskId>) -> Result<BTreeSet<TaskId>, SecretsError> {
        let mut removed = BTreeSet::new();
        let mut last_error = None;
        for root in [&self.secrets, &self.configs] {
            for (task, path) in task_dirs(root)? {
                if wanted.contains(&task) {
                    continue;
                }
                match fs::remove_dir_all(&path) {
                    Ok(()) => drop(removed.insert(task)),
                    Err(source) => last_error = Some(SecretsError::Io { path, source }),
                }
            }
        }
        last_error.map_or(Ok(removed), Err)
    }
}

fn make_dir(path: &Path) -> Result<(), SecretsError> {
    let created = DirBuilder::new().recursive(true).mode(0o700).create(path);
    created.map_err(io_error(path))
}

fn is_in_memory(path: &Path) -> bool {
    let kind = statfs(path).map(|stats| stats.f_type.cast_unsigned() & 0xffff_ffff);
    kind.is_ok_and(|kind| kind == TMPFS_MAGIC || kind == RAMFS_MAGIC)
}

fn mount_tmpfs(path: &Path, options: &std::ffi::CStr) -> io::Result<()> {
    let flags = MountFlags::NODEV | MountFlags::NOSUID | MountFlags::NOEXEC;
    Ok(mount("shoal-secrets", path, "tmpfs", flags, options)?)
}

fn write_file(path: &Path, file: &NewFile<'_>) -> io::Result<()> {
    if path.exists() {
        fs::remove_file(path)?;
    }
    let mut out = OpenOptions::new()
        .write(true)
        .create_new(true)
        .mode(0o600)
        .open(path)?;
    out.write_all(file.bytes)?;
    // An empty owner means root. A name yields `None`, which leaves the owner for `set_owner` to set.
    let numeric_id = |text: &str| {
        if text.is_empty() {
            Some(0)
        } else {
            text.parse().ok()
        }
    };
    chown(path, numeric_id(&file.target.uid), numeric_id(&file.target.gid))?;
    out.set_permissions(fs::Permissions::from_mode(file.target.mode & 0o7777))
}

/// Sets the SELinux label that lets a container read the file. As in Swarm, a failure is only logged, because a
/// policy without that label does not confine containers.
fn label_for_containers(path: &Path) {
    if let Err(error) = setxattr(path, SELINUX_ATTRIBUTE, CONTAINER_LABEL, XattrFlags::empty()) {
        tracing::warn!(
            path = %path.display(),
            %error,
            "cannot set the file's SELinux label; if the task cannot read it, install container-selinux"
        );
    }
}

fn task_dirs(root: &Path) -> Result<Vec<(TaskId, PathBuf)>, SecretsError> {
    let to_error = io_error(root);
    let entries = match fs::read_dir(root) {
        Ok(entries) => entries,
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(Vec::new()),
        Err(error) => return Err(to_error(error)),
    };
    let mut dirs = Vec::new();
    for entry in entries {
        let entry = entry.map_err(&to_error)?;
        // Skip entries that are not named after a task id, such as the files of the ingress proxy.
        if let Some(task) = entry.file_name().to_str().and_then(|name| name.parse().ok()) {
            dirs.push((task, entry.path()));
        }
    }
    Ok(dirs)
}

/// Looks up a user or group name in the content of `/etc/passwd` or `/etc/group` and returns its numeric id.
pub fn lookup_id(database: &str, wanted: &str) -> Option<u32> {
    database.lines().find_map(|line| {
        // A line starts with `NAME:PASSWORD:ID`.
        let mut parts = line.split(':');
        if parts.next()? != wanted {
            return None;
        }
        parts.nth(1)?.parse().ok()
    })
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;
    use std::os::unix::fs::MetadataExt as _;

    use shoal_proto::spec::container::FileTarget;

    use super::{FileKind, NewFile, SecretFiles, lookup_id};
    use crate::testing::task_id;

    #[test]
    fn writes_files_with_their_mode_and_removes_them_with_the_task() {
        let dir = tempfile::tempdir().unwrap();
        let files = SecretFiles::new(dir.path().join("secrets"), dir.path().join("configs"));
        let target = FileTarget {
            path: "x".into(),
            uid: rustix::process::getuid().as_raw().to_string(),
            gid: rustix::process::getgid().as_raw().to_string(),
            mode: 0o440,
        };
        let new_file = |kind| NewFile {
            kind,
            target: &target,
            bytes: b"s3cret",
        };
        let both = [new_file(FileKind::Secret), new_file(FileKind::Config)];
        let paths = files.write(task_id(1), &both).unwrap();
        let rewritten_paths = files.write(task_id(1), &both).unwrap();
        assert_eq!(paths, rewritten_paths);
        assert!(
            paths[0].starts_with(dir.path().join("secrets"))
                && paths[1].starts_with(dir.path().join("configs"))
        );
        assert_eq!(std::fs::metadata(&paths[0]).unwrap().mode() & 0o7777, 0o440);
        assert_eq!(
            files.sweep(&BTreeSet::from([task_id(1)])).unwrap(),
            BTreeSet::new()
        );
        assert_eq!(
            files.sweep(&BTreeSet::new()).unwrap(),
            BTreeSet::from([task_id(1)])
        );
        assert!(!paths[0].exists() && !paths[1].exists());
    }

    #[test]
    fn looks_up_a_uid_by_name() {
        let passwd = "root:x:0:0:root:/root:/bin/sh\napp:x:1001:1002::/:/bin/sh\n";
        assert_eq!(lookup_id(passwd, "app"), Some(1001));
        assert_eq!(lookup_id(passwd, "nobody"), None);
    }
}

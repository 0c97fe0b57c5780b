//! The places other than named volumes in which a task keeps data: anonymous volumes and host paths.
//!
//! A template does not show all of them. An image adds its `VOLUME`s, and only a node knows the file system of a path.
//!
//! ```text
//! agent ── TaskStatus::mounts ──► leader ── Volume::origin ──► state ── KeptData ──► the agent of the slot's next task
//! ```

use serde::{Deserialize, Serialize};

/// An anonymous volume or a bind mount of a container.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct DataMount {
    /// The path in the container.
    pub destination: String,
    /// The volume's name in the Engine, or the path on the host as the template has it.
    pub source: String,
    pub storage: Storage,
}

/// The kind of storage behind a [`DataMount`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum Storage {
    /// A writable anonymous volume that holds only the files of its image.
    Untouched,
    /// An anonymous volume to which a task has written.
    Written,
    /// A host path on the node's own disk.
    Local,
    /// A host path on a network file system.
    Network,
    /// A host path that is a socket, a device or a pipe.
    Special,
    /// A host path that is the mount point of one of the node's own disks. Its record is [`Self::Local`].
    MountPoint,
}

impl Storage {
    pub const fn is_anonymous_volume(self) -> bool {
        matches!(self, Self::Untouched | Self::Written)
    }
}

/// The mount that a volume record stands for, if no template has the record's name.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct DataOrigin {
    /// The name of the service. Unlike the ID, it is the same after the stack is removed and deployed again.
    pub service: String,
    /// The number of the slot, which keeps an anonymous volume while the service has several replicas.
    pub slot: u64,
    /// An anonymous volume's path in the container, or the path on the host.
    pub path: String,
    pub storage: Storage,
    /// The name of the service's stack. Empty if it has none.
    pub stack: String,
    /// Whether a task has found a disk mounted at the host path. Only `shoal volume use` resets it.
    pub is_mount_point: bool,
}

impl DataOrigin {
    pub fn new((stack, service): (&str, &str), slot: u64, path: &str, storage: Storage) -> Self {
        Self {
            service: service.to_owned(),
            slot,
            path: path.to_owned(),
            storage,
            stack: stack.to_owned(),
            is_mount_point: false,
        }
    }
}

/// The instructions for a task's agent about anonymous volumes and host paths.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct KeptData {
    /// Whether the anonymous volumes to which the task writes outlive it.
    pub outlives_task: bool,
    /// The paths of the anonymous volumes that never do.
    pub scratch: Vec<String>,
    /// The data of earlier tasks. A written volume is mounted unless the template has another mount there. A local host
    /// path must exist, and is never created. A mount point must have its disk, or files. A network path must be on a
    /// network file system.
    pub mounts: Vec<DataMount>,
    /// Whether the service has yet to run well, so that any other writer to its local volumes keeps the task waiting.
    pub is_first_use: bool,
    /// Whether the task waits while a service of the same name in another stack writes to its data. A replacement does not.
    pub yields_to_namesake: bool,
}

//! Types that describe the Engine's volumes and the containers that mount them.

use std::path::PathBuf;

use shoal_proto::id::TaskId;
use shoal_proto::object::volume::FoundCopy;
use shoal_proto::time::Timestamp;

use super::{ContainerState, VolumePlan};

/// Marks a helper container that never runs and only mounts a volume for a backup or restore. The value is
/// the volume's name.
pub const LABEL_VOLUME_HELPER: &str = "io.shoal.carrier";
/// Marks a staging volume that a restore is filling. The value is the name of the volume that it will
/// replace.
pub const LABEL_STAGED: &str = "io.shoal.staged";

/// The Engine's built-in volume driver.
pub const LOCAL_DRIVER: &str = "local";

/// A running container that does not belong to this cluster.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct ForeignContainer {
    pub name: String,
    /// Whether it is a task of Swarm, or of another Shoal cluster.
    pub is_task: bool,
    /// Its Compose project, if it has one.
    pub project: Option<String>,
    /// The name of its service, with the stack or project as a prefix.
    pub service: Option<String>,
    /// The volume names and host paths that it mounts read-write.
    pub writes: Vec<String>,
}

/// A volume that exists on the Engine.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct ObservedVolume {
    /// The configuration with which the volume was created.
    pub plan: VolumePlan,
    /// The path of the volume's files on the host.
    pub mountpoint: String,
    /// The creation time, or zero if the Engine does not report it.
    pub created_at: Timestamp,
    /// The containers that mount the volume, running or not.
    pub users: Vec<VolumeUser>,
    /// The identity of this copy.
    pub copy: FoundCopy,
}

/// A container that mounts a volume.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct VolumeUser {
    /// The container id.
    pub container: String,
    /// The container name.
    pub name: String,
    /// The creator of the container.
    pub owner: ContainerOwner,
    pub state: ContainerState,
    /// Whether the mount is writable.
    pub writable: bool,
    /// The container's anonymous volumes below this mount.
    pub anonymous_below: Vec<AnonymousMount>,
    /// The path of the mount in the container.
    pub destination: String,
}

/// A container's mount of an anonymous volume.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct AnonymousMount {
    pub volume: String,
    /// The path in the container.
    pub destination: String,
    /// The path of the volume's files on the host.
    pub source: PathBuf,
}

/// The creator of a container.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ContainerOwner {
    /// This agent created it for a task.
    Task(TaskId),
    /// This agent created it for a backup or restore that is in progress or was interrupted.
    VolumeHelper,
    /// It does not belong to this cluster.
    Foreign,
}

impl ObservedVolume {
    /// Returns the first container that mounts the volume and has not exited.
    pub fn active_user(&self) -> Option<&VolumeUser> {
        let mut users = self.users.iter();
        users.find(|user| user.state != ContainerState::Exited)
    }

    /// Returns the first running container with a writable mount of the volume.
    pub fn writer(&self) -> Option<&VolumeUser> {
        let mut users = self.users.iter();
        users.find(|user| user.writable && user.state == ContainerState::Running)
    }

    /// Returns the host directory that the volume's options bind, if they do.
    pub fn bound_dir(&self) -> Option<PathBuf> {
        super::bind::directory(&self.plan.driver, &self.plan.options)
    }

    /// Returns whether the volume is a plain host directory, as opposed to a file system that is mounted only
    /// while in use.
    pub fn is_host_dir(&self) -> bool {
        let driver = self.plan.driver.as_str();
        // With any of these options, the `local` driver mounts a file system, such as NFS.
        let has_mount_options = ["type", "device", "o"]
            .iter()
            .any(|key| self.plan.options.contains_key(*key));
        (driver.is_empty() || driver == LOCAL_DRIVER) && !has_mount_options && !self.mountpoint.is_empty()
    }
}

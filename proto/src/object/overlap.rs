//! Decides whether a task may run beside the task that it replaces.
//!
//! An explicit order decides by itself. Without one, the new task starts first, unless one of these applies:
//!
//! | the task | stops first in an update | and in a move to another node |
//! | --- | --- | --- |
//! | writes to a volume or a host path, or is the only replica and has an image's `VOLUME` | yes | yes |
//! | listens on no TCP port, like a scheduler that must not run twice | yes | yes |
//! | holds a host port, the host network or a device | yes | no |

use std::fmt;

use crate::object::service::{NetworkTarget, ServiceSettings, TaskTemplate};
use crate::object::task::TaskStatus;
use crate::object::update::UpdateOrder;
use crate::spec::container::Mount;

/// The facts about a running task that its template does not show.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct TaskTraits {
    /// Whether it listens on no TCP port of its own, other than on loopback.
    pub is_worker: bool,
    /// Whether it has an anonymous volume that is kept. An untouched one counts, because Redis writes only when it stops.
    pub has_image_volume: bool,
}

impl TaskTraits {
    /// Returns a task's traits. If its ports are unknown, a published port or a route is taken as evidence of one.
    pub fn of(status: &TaskStatus, settings: &ServiceSettings) -> Self {
        let mut anonymous = (status.mounts.iter()).filter(|mount| mount.storage.is_anonymous_volume());
        Self {
            is_worker: (status.listening.as_ref()).map_or(!settings.is_exposed(), Vec::is_empty),
            has_image_volume: settings.keeps_anonymous_volumes()
                && anonymous.any(|mount| settings.data_scope(&mount.destination).is_none()),
        }
    }
}

/// The reason why the old task stops before the new one starts.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum OverlapObstacle<'a> {
    /// The service's order is `stop-first`.
    Order,
    /// The path in the container of a writable mount.
    Mount(&'a str),
    ImageVolume,
    HostPort(u16),
    HostNetwork,
    Device,
    Worker,
}

impl fmt::Display for OverlapObstacle<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Order => f.write_str("its order is stop-first"),
            Self::Mount(path) => write!(f, "it can write to the mount at {path}"),
            Self::ImageVolume => f.write_str("its image has a VOLUME"),
            Self::HostPort(port) => write!(f, "it holds host port {port}"),
            Self::HostNetwork => f.write_str("it uses the host network"),
            Self::Device => f.write_str("it uses a device"),
            Self::Worker => f.write_str("it listens on no TCP port"),
        }
    }
}

/// The replacement of a running task.
#[derive(Debug, Clone, Copy)]
pub struct Handover<'a> {
    pub order: UpdateOrder,
    pub old: &'a TaskTemplate,
    pub new: &'a TaskTemplate,
    /// The traits of the old task.
    pub traits: TaskTraits,
}

impl<'a> Handover<'a> {
    /// Returns the reason why an update or a rollback stops the old task first, or `None` if the new one starts first.
    pub fn update_obstacle(&self) -> Option<OverlapObstacle<'a>> {
        match self.order {
            UpdateOrder::StartFirst => None,
            UpdateOrder::StopFirst | UpdateOrder::StopFirstInUpdates => Some(OverlapObstacle::Order),
            UpdateOrder::Auto => self.data().or_else(|| node_resource(self.new)).or(self.worker()),
        }
    }

    /// Like [`Self::update_obstacle`], but includes a local volume, which two tasks never share, whatever the order. The
    /// scheduler gives the new task the old one's reservation if there is an obstacle.
    pub fn placement_obstacle(&self) -> Option<OverlapObstacle<'a>> {
        let local = exclusive_mount(self.new).map(|mount| OverlapObstacle::Mount(&mount.destination));
        local.or(self.update_obstacle())
    }

    /// Like [`Self::update_obstacle`], for a move to another node.
    pub fn move_obstacle(&self) -> Option<OverlapObstacle<'a>> {
        match self.order {
            UpdateOrder::StartFirst => None,
            UpdateOrder::StopFirst => Some(OverlapObstacle::Order),
            UpdateOrder::StopFirstInUpdates => lasting_mount(self.new)
                .map(OverlapObstacle::Mount)
                .or(self.image_volume()),
            UpdateOrder::Auto => self.data().or(self.worker()),
        }
    }

    /// Returns the data that the old or the new task can write, if there is any.
    pub fn data(&self) -> Option<OverlapObstacle<'a>> {
        let mount = lasting_mount(self.new).or_else(|| lasting_mount(self.old));
        mount.map(OverlapObstacle::Mount).or(self.image_volume())
    }

    fn image_volume(&self) -> Option<OverlapObstacle<'a>> {
        self.traits
            .has_image_volume
            .then_some(OverlapObstacle::ImageVolume)
    }

    fn worker(&self) -> Option<OverlapObstacle<'a>> {
        self.traits.is_worker.then_some(OverlapObstacle::Worker)
    }
}

/// Returns the container's path of a writable mount that outlives the task: a named volume, or a host path
/// that can hold data.
pub fn lasting_mount(template: &TaskTemplate) -> Option<&str> {
    let mut mounts = template.container.mounts.iter();
    let mount = mounts.find(|mount| mount.written_data().is_some());
    mount.map(|mount| mount.destination.as_str())
}

/// Returns the first writable mount of a node-bound volume. If there is one, two tasks of the template must not run at once.
pub fn exclusive_mount(template: &TaskTemplate) -> Option<&Mount> {
    let mut mounts = template.container.mounts.iter();
    mounts.find(|mount| !mount.read_only && mount.local_volume().is_some())
}

/// Returns a resource that only one task of a node can hold. Starting on another node would move it away from its users.
pub fn node_resource(template: &TaskTemplate) -> Option<OverlapObstacle<'static>> {
    let mut networks = template.networks.iter();
    if let Some(port) = template.host_ports.iter().find(|port| port.published_port != 0) {
        Some(OverlapObstacle::HostPort(port.published_port))
    } else if networks.any(|attachment| attachment.network == NetworkTarget::Host) {
        Some(OverlapObstacle::HostNetwork)
    } else {
        (!template.container.devices.is_empty()).then_some(OverlapObstacle::Device)
    }
}

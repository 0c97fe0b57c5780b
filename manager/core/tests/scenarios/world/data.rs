//! The disks of the simulated agents. An image's `VOLUME` is at `/data`. Every node has every host path, but
//! `/only/NODE` exists on one node, `/nfs` is a network file system, and `/disk` is a mount point on n1. A task that requires
//! that disk logs it.

use shoal_core::dispatcher::assignment::assignments_for;
use shoal_proto::object::data::{DataMount, Storage};
use shoal_proto::object::task::{Fault, Task, TaskState, TaskStatus};

use super::agent::ImageBehavior;
use super::{World, log};

impl World {
    /// Completes a task's next report with its mounts, or rejects the task if a host path is missing. Logs the anonymous
    /// volume on which a task starts.
    pub(super) fn with_mounts(&mut self, task: &Task, mut status: TaskStatus) -> TaskStatus {
        let (Some(template), Some(node)) = (self.state.template_of(task), task.plan.node) else {
            return status;
        };
        for mount in &template.container.mounts {
            let Some(source) = mount.host_path() else {
                continue;
            };
            if source
                .strip_prefix("/only/")
                .is_some_and(|name| name != self.nodes[&node])
            {
                return self.terminal_status(TaskState::Rejected, Fault::Own, None, "no such path");
            }
            status.mounts.push(DataMount {
                destination: mount.destination.clone(),
                source: source.to_owned(),
                storage: if source.starts_with("/nfs") {
                    Storage::Network
                } else if source == "/disk" && self.nodes[&node] == "n1" {
                    Storage::MountPoint
                } else {
                    Storage::Local
                },
            });
        }
        let has_run = task.status.running_since.is_some();
        let starts_on_disk = !has_run
            && status.state == TaskState::Running
            && status.mounts.iter().any(|mount| mount.source == "/disk");
        if starts_on_disk && self.kept(task, Storage::MountPoint).is_some() {
            log::log_line(self, format!("{} requires its disk", self.names[&task.id]));
        }
        let writes = match self.behavior_of(task) {
            Some(ImageBehavior::HasVolume) => false,
            Some(ImageBehavior::WritesVolume) => true,
            Some(ImageBehavior::WritesAtStop) => has_run,
            _ => return status,
        };
        if has_run {
            let volumes = task
                .status
                .mounts
                .iter()
                .filter(|mount| mount.storage.is_anonymous_volume());
            status.mounts.extend(volumes.map(|mount| DataMount {
                storage: if writes { Storage::Written } else { mount.storage },
                ..mount.clone()
            }));
        } else if status.state == TaskState::Running {
            let volume = self.volume_at_start(task, writes);
            log::log_line(
                self,
                format!("{} starts on {}", self.names[&task.id], volume.source),
            );
            status.mounts.push(volume);
        }
        status
    }

    /// Returns the data of earlier tasks on `storage` that the leader names for the task.
    fn kept(&self, task: &Task, storage: Storage) -> Option<DataMount> {
        let assignments = assignments_for(&self.state, task.plan.node?);
        let mut kept = assignments.tasks.get(&task.id)?.kept_data.mounts.iter();
        kept.find(|mount| mount.storage == storage).cloned()
    }

    /// Returns the volume that the leader names for the task, or else a new one.
    fn volume_at_start(&self, task: &Task, writes: bool) -> DataMount {
        self.kept(task, Storage::Written).unwrap_or_else(|| DataMount {
            destination: "/data".to_owned(),
            source: format!("anonymous-{}", self.names[&task.id].replace('/', "-")),
            storage: if writes {
                Storage::Written
            } else {
                Storage::Untouched
            },
        })
    }
}

//! Finds the anonymous volumes that a restart or a stop would discard. Such a volume is deleted with its task.
//!
//! The nodes report the volumes of their containers. For a task whose node does not respond, the volumes are inferred
//! from the service's mounts and its image.

use std::fmt;
use std::path::Path;

use shoal_proto::object::service::Service;
use shoal_proto::object::task::TaskState;
use shoal_proto::spec::container::MountKind;

use super::volume::{VolumeList, VolumeSizes};
use super::{ClusterClient, TaskRow};

/// An anonymous volume of a running task. It displays as a sentence about the effect of ending that task.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct AnonymousVolume {
    /// The name of the task's service.
    pub service: String,
    /// The path in the container, or empty if it is unknown.
    path: String,
    content: VolumeContent,
}

/// What an anonymous volume holds, most serious first.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
enum VolumeContent {
    /// It has data, or could not be measured.
    Files,
    /// Its node does not respond.
    Unchecked {
        node: String,
    },
    Empty,
}

impl AnonymousVolume {
    /// Returns whether the volume is known to hold no data, in every task of the service.
    pub fn is_empty(&self) -> bool {
        self.content == VolumeContent::Empty
    }
}

impl fmt::Display for AnonymousVolume {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let service = &self.service;
        let volume = match self.path.as_str() {
            "" => "an anonymous volume".to_owned(),
            path => format!("{path}, an anonymous volume"),
        };
        match &self.content {
            VolumeContent::Files => write!(f, "{service} would lose the files in {volume}"),
            VolumeContent::Unchecked { node } => {
                write!(
                    f,
                    "{service} may lose files in {volume} on {node}, which does not respond"
                )
            }
            VolumeContent::Empty => write!(f, "{service} does not keep {volume} that is empty now"),
        }
    }
}

impl ClusterClient {
    /// Lists the anonymous volumes of the services' running tasks, once for each service and path. Leaves out jobs,
    /// whose tasks end anyway.
    ///
    /// Fails if no manager responds.
    pub async fn anonymous_volumes(&mut self, services: &[&Service]) -> anyhow::Result<Vec<AnonymousVolume>> {
        let mut services = services.to_vec();
        services.retain(|service| !service.settings.mode.is_job());
        let mut list = self.volumes(Vec::new(), VolumeSizes::Skip).await?;
        // Most services have none, and measuring reads every volume of the cluster.
        if !reported(&list, &services).is_empty() {
            list = self.volumes(Vec::new(), VolumeSizes::Compute).await?;
        }
        let mut found = reported(&list, &services);
        if !list.unresponsive.is_empty() {
            for service in services {
                found.extend(self.unchecked(&list, &service.name).await?);
            }
        }
        found.sort();
        found.dedup_by(|a, b| a.service == b.service && a.path == b.path);
        Ok(found)
    }

    /// Returns the volumes that the service may have on a node that is missing from `list`.
    async fn unchecked(&mut self, list: &VolumeList, service: &str) -> anyhow::Result<Vec<AnonymousVolume>> {
        let mut tasks = self.tasks(vec![format!("service={service}")]).await?;
        tasks.retain(|row| row.task.status.state == TaskState::Running);
        let is_unchecked = |row: &&TaskRow| list.unresponsive.iter().any(|(node, _)| *node == row.node);
        let (unchecked, checked): (Vec<_>, Vec<_>) = tasks.iter().partition(is_unchecked);
        // A task that has been replaced ends anyway when its node returns.
        let is_replaced = |row: &TaskRow| {
            checked
                .iter()
                .any(|other| other.task.plan.slot == row.task.plan.slot)
        };
        let Some(row) = unchecked.into_iter().find(|row| !is_replaced(row)) else {
            return Ok(Vec::new());
        };
        let volume = |path| AnonymousVolume {
            service: service.to_owned(),
            path,
            content: VolumeContent::Unchecked {
                node: row.node.clone(),
            },
        };
        Ok(self
            .anonymous_paths(service)
            .await?
            .into_iter()
            .map(volume)
            .collect())
    }

    /// Returns the paths at which the service's tasks get anonymous volumes. An empty path stands for those of an image
    /// that no responding node has.
    async fn anonymous_paths(&mut self, service: &str) -> anyhow::Result<Vec<String>> {
        let container = self.service(service).await?.spec().template.container;
        let image = self.inspect_image(&container.image_reference()).await?;
        let mut paths = image.volumes;
        paths.retain(|path| {
            !container
                .mounts
                .iter()
                .any(|mount| Path::new(&mount.destination) == Path::new(path))
        });
        for mount in container.mounts {
            if matches!(&mount.kind, MountKind::Volume { name, .. } if name.is_empty()) {
                paths.push(mount.destination);
            }
        }
        if paths.is_empty() && image.node_ids.is_empty() {
            paths.push(String::new());
        }
        Ok(paths)
    }
}

/// Returns the anonymous volumes that the nodes have reported for the services' running containers.
fn reported(list: &VolumeList, services: &[&Service]) -> Vec<AnonymousVolume> {
    let anonymous = list.rows.iter().filter(|row| row.is_anonymous());
    let mut found = Vec::new();
    for volume in anonymous.flat_map(|row| &row.observed) {
        let running = volume
            .mounts
            .iter()
            .filter(|(container, _)| volume.users.contains(container));
        for (container, path) in running {
            // A container is named SERVICE.SLOT.TASK.
            let owner = container.rsplitn(3, '.').nth(2);
            let service = services.iter().find(|service| owner == Some(&service.name));
            found.extend(service.map(|service| AnonymousVolume {
                service: service.name.clone(),
                path: path.clone(),
                content: match volume.size_bytes {
                    Some(0) => VolumeContent::Empty,
                    _ => VolumeContent::Files,
                },
            }));
        }
    }
    found
}

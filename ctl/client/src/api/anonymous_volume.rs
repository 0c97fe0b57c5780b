//! Finds the anonymous volumes that a restart or a stop would discard. Such a volume is deleted with its task. An
//! empty one counts too, because a program such as Redis writes its data when it stops.
//!
//! The nodes report the volumes of their containers. For a task whose node does not respond, the volumes are inferred
//! from the service's mounts and its image.

use std::fmt;

use shoal_proto::object::service::Service;
use shoal_proto::object::task::TaskState;

use super::volume::{VolumeList, VolumeSizes};
use super::{ClusterClient, TaskRow};

/// An anonymous volume of a running task. It displays as a sentence about the effect of ending that task.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct AnonymousVolume {
    /// The name of the task's service.
    pub service: String,
    /// The path in the container, or empty if it is unknown.
    path: String,
    /// The volume's node, if that does not respond.
    silent_node: Option<String>,
}

impl fmt::Display for AnonymousVolume {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let service = &self.service;
        let volume = match self.path.as_str() {
            "" => "an anonymous volume".to_owned(),
            path => format!("{path}, an anonymous volume"),
        };
        match &self.silent_node {
            None => write!(f, "{service} would lose the files in {volume}"),
            Some(node) => write!(
                f,
                "{service} may lose files in {volume} on {node}, which does not respond"
            ),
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
        let list = self.volumes(Vec::new(), VolumeSizes::Skip).await?;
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
            silent_node: Some(row.node.clone()),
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
        let mut paths = container.anonymous_volume_paths(&image.volumes);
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
                silent_node: None,
            }));
        }
    }
    found
}

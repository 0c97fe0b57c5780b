//! Collects the facts that the origin's own objects lack: the volumes and images on each host, and the Shoal cluster.
//!
//! The origin's Engine describes its own host, and Shoal's agents describe the others. A host that did not respond has no
//! entry, which differs from an empty one.

use std::collections::{BTreeMap, BTreeSet};

use serde_json::json;
use shoal_client::api::volume::VolumeSizes;
use shoal_client::api::{ClusterClient, ImageContent, ImageLookup};
use shoal_proto::object::node::{Node, NodeState};
use shoal_proto::object::registry::registry_of;
use shoal_proto::spec::container::without_tag;

use crate::check::ClusterObjects;
use crate::engine::{Engine, encoded};
use crate::group::{self, Workload, WorkloadKind};
use crate::hosts::NodeChanges;
use crate::images::Credentials;
use crate::survey::{Selection, Survey};
use crate::view::{ContainerMount, ContainerSummary, EngineImage, EngineVolumes};

#[derive(Default)]
pub(crate) struct Observation {
    /// By hostname.
    pub(crate) volumes: BTreeMap<String, HostVolumes>,
    /// Without a cluster: the `VOLUME` paths of the images that the origin's Engine has, by reference.
    pub(crate) declared_volumes: BTreeMap<String, Vec<String>>,
    /// Shoal's nodes, or `None` without a cluster.
    pub(crate) nodes: Option<Vec<Node>>,
    pub(crate) objects: ClusterObjects,
    /// The registry's response, by image reference.
    pub(crate) lookups: BTreeMap<String, ImageLookup>,
    /// By image reference, and then by hostname.
    pub(crate) images: BTreeMap<String, BTreeMap<String, HostImage>>,
}

#[derive(Default)]
pub(crate) struct HostVolumes {
    pub(crate) names: BTreeSet<String>,
    pub(crate) mounts: Vec<MountedVolume>,
}

/// A volume in a container, which may have exited.
pub(crate) struct MountedVolume {
    pub(crate) container: String,
    pub(crate) volume: String,
    /// Empty if the agent is too old to report it.
    pub(crate) destination: String,
}

pub(crate) enum HostImage {
    Absent,
    /// The host has the image, but its agent or its Engine does not describe it.
    Undescribed,
    Described(ImageContent),
}

impl HostVolumes {
    async fn read(engine: &Engine) -> anyhow::Result<Self> {
        let filters = encoded(json!({"driver": ["local"]}));
        let listed: EngineVolumes = engine.get(&format!("/volumes?filters={filters}")).await?;
        let containers: Vec<ContainerSummary> = engine.get("/containers/json?all=true").await?;
        Ok(Self::new(
            listed.volumes.into_iter().map(|volume| volume.name).collect(),
            &containers,
        ))
    }

    pub(crate) fn new(mut names: BTreeSet<String>, containers: &[ContainerSummary]) -> Self {
        let mut mounts = Vec::new();
        for container in containers {
            for mount in &container.mounts {
                let ContainerMount::Volume { name, destination } = mount else {
                    continue;
                };
                names.insert(name.clone());
                mounts.extend(container.names.iter().map(|container| MountedVolume {
                    container: container.trim_start_matches('/').to_owned(),
                    volume: name.clone(),
                    destination: destination.clone(),
                }));
            }
        }
        Self { names, mounts }
    }
}

impl Observation {
    pub(crate) async fn read(
        engine: &Engine,
        cluster: Option<&mut ClusterClient>,
        survey: &Survey,
        selection: &Selection,
    ) -> anyhow::Result<Self> {
        let mut observed = Self::default();
        if let Some(cluster) = cluster {
            observed.objects = ClusterObjects::read(cluster).await?;
            let nodes: Vec<Node> = cluster
                .nodes(Vec::new())
                .await?
                .into_iter()
                .map(|row| row.node)
                .collect();
            let is_complete = NodeChanges::plan(&survey.hosts, nodes.clone())
                .blockers
                .is_empty();
            observed.nodes = Some(nodes);
            observed.read_volumes(cluster).await?;
            for workload in survey
                .groups
                .iter()
                .flat_map(|group| &group.workloads)
                .filter(|_| is_complete)
            {
                let credentials = selection.credentials(std::slice::from_ref(workload));
                observed.read_images(cluster, workload, &credentials).await?;
            }
        } else {
            for service in survey
                .groups
                .iter()
                .flat_map(|group| group::services(&group.workloads))
            {
                let reference = service.template.container.image_reference();
                let image: Option<EngineImage> = engine
                    .find(&format!("/images/{}/json", encoded(&reference)))
                    .await?;
                observed
                    .declared_volumes
                    .extend(image.map(|image| (reference, image.config.volumes.into_keys().collect())));
            }
        }
        observed
            .volumes
            .insert(engine.hostname().to_owned(), HostVolumes::read(engine).await?);
        Ok(observed)
    }

    /// Returns `None` if the host did not respond.
    pub(crate) fn image(&self, reference: &str, host: &str) -> Option<&HostImage> {
        self.images.get(reference)?.get(host)
    }

    fn ready_nodes(&self) -> impl Iterator<Item = &Node> {
        self.nodes
            .iter()
            .flatten()
            .filter(|node| node.status.state == NodeState::Ready)
    }

    async fn read_volumes(&mut self, cluster: &mut ClusterClient) -> anyhow::Result<()> {
        let listed = cluster.volumes(Vec::new(), VolumeSizes::Skip).await?;
        self.volumes = self
            .ready_nodes()
            .map(|node| (node.name().into_owned(), HostVolumes::default()))
            .collect();
        for (host, _) in &listed.unresponsive {
            self.volumes.remove(host);
        }
        for row in listed.rows {
            if let (Some(host), Some(volume)) = (self.volumes.get_mut(&row.node), row.observed) {
                host.mounts.extend(
                    volume
                        .mounts
                        .into_iter()
                        .map(|(container, destination)| MountedVolume {
                            container,
                            volume: row.name.clone(),
                            destination,
                        }),
                );
                host.names.insert(row.name);
            }
        }
        Ok(())
    }

    /// Looks up each image in its registry, and on the nodes under every reference that the plan could choose.
    async fn read_images(
        &mut self,
        cluster: &mut ClusterClient,
        workload: &Workload,
        credentials: &Credentials,
    ) -> anyhow::Result<()> {
        let mut references = BTreeSet::new();
        for service in &workload.spec.services {
            let (image, reference) = (
                &service.template.container.image,
                service.template.container.image_reference(),
            );
            if service.settings.mode.scale() == Some(0) {
                continue;
            }
            references.extend((workload.kind == WorkloadKind::Project).then(|| image.clone()));
            if self.lookups.contains_key(&reference) {
                continue;
            }
            let lookup = cluster
                .resolve_image(&reference, credentials.get(registry_of(image)).cloned())
                .await?;
            if let Some(digest) = lookup.digest.as_ref().filter(|_| !reference.contains('@')) {
                references.insert(format!("{}@{digest}", without_tag(image)));
            }
            references.insert(reference.clone());
            self.lookups.insert(reference, lookup);
        }
        for reference in references {
            let found = cluster.inspect_image(&reference).await?;
            let on_node = |node: &Node| {
                let id = node.id.to_string();
                let image = match found.contents.get(&id) {
                    Some(content) => HostImage::Described(content.clone()),
                    None if found.node_ids.contains(&id) => HostImage::Undescribed,
                    None if found.unknown_node_ids.contains(&id) => return None,
                    None => HostImage::Absent,
                };
                Some((node.name().into_owned(), image))
            };
            let hosts = self.ready_nodes().filter_map(on_node).collect();
            self.images.insert(reference, hosts);
        }
        Ok(())
    }
}

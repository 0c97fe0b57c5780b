//! Takes the image of a service whose spec has only a tag, which may have moved since its tasks started.
//!
//! The tasks report the IDs of their images. The taking service gets the first of these references that the nodes confirm
//! to name those images:
//!
//! | reference | typical case |
//! | --- | --- |
//! | the one that it has | it runs the image already, and keeps its tasks |
//! | the tag's digest, or the tag itself if no registry has it | the tag has not moved |
//! | the image ID | the tag has moved, and each of the service's nodes still has the image |
//!
//! An image's ID depends on the Engine's image store, so the images of different nodes are compared by fingerprint.

use std::collections::BTreeMap;

use anyhow::{Context as _, ensure};
use shoal_client::api::{ClusterClient, ImageLookup, RegistryCredential};
use shoal_proto::object::node::NodeState;
use shoal_proto::object::registry::{is_denial, registry_of};
use shoal_proto::object::service::{ServiceSpec, TaskTemplate};
use shoal_proto::object::task::TaskState;
use shoal_proto::spec::container::{ContainerSpec, PullPolicy};

use crate::command::images::{NOT_FOUND_ERRORS, ResolvedImage, resolved_image_of, set_resolved_image};
use crate::command::stack::ship::is_eligible;

/// Gives `service`, which runs as `current`, a reference to the image that the tasks of `lender` run.
///
/// Fails if that image is unknown, or if a node could run another one under every reference.
pub(super) async fn take(
    cluster: &mut ClusterClient,
    (lender, source): (&ServiceSpec, &str),
    service: &mut ServiceSpec,
    current: Option<&ServiceSpec>,
    credentials: Option<&BTreeMap<String, RegistryCredential>>,
) -> anyhow::Result<()> {
    let (name, tag) = (service.name.clone(), service.template.container.image.clone());
    let problem = format!("{} has the image {tag} without a digest", lender.name);
    let remedy = format!("deploy {source} with `--resolve-image always` to pin its image");
    let lent = TaskImages::of(cluster, &lender.name).await?;
    ensure!(
        !lent.fingerprints.is_empty(),
        "{problem}, and no task that shows which image it runs: start it, or {remedy}"
    );
    let lookup = match credentials {
        Some(all) => Some(
            cluster
                .resolve_image(&tag, all.get(registry_of(&tag)).cloned())
                .await?,
        ),
        None => None,
    };
    let mut rows = cluster.nodes(Vec::new()).await?;
    let placement = &service.template.placement;
    rows.retain(|row| row.node.status.state == NodeState::Ready && is_eligible(placement, &row.node));
    let nodes = Vec::from_iter(rows.iter().map(|row| row.node.id.to_string()));
    let search = ReferenceSearch { lent, lookup, nodes };

    let current = current.map(|current| &current.template);
    let mut exact = None;
    for candidate in search.candidates(service, current) {
        let container = &candidate.template.container;
        let holders = ImageHolders::of(cluster, &container.image_reference()).await?;
        if search.is_exact(container, &holders) {
            exact = Some((candidate, holders));
            break;
        }
    }
    let (exact, holders) = exact.with_context(|| {
        format!(
            "{problem}, and not every node that can run {name} is sure to get the image of its tasks: load that \
             image on those nodes, or {remedy}"
        )
    })?;
    *service = exact;
    // Under an unchanged tag, the service's own tasks would stay on the image that they have.
    if let Some(current) = current
        && !current.container.has_fixed_image()
        && current.container.image == service.template.container.image_reference()
        && !TaskImages::of(cluster, &name).await?.are_among(&holders)
    {
        service.template.force_update = current.force_update + 1;
    }
    super::print_taken(service, lender);
    Ok(())
}

/// The images that one reference names on the nodes.
#[derive(Default)]
struct ImageHolders {
    /// The fingerprint by node ID. `None` for a node that may have an image, but has not described it.
    fingerprints: BTreeMap<String, Option<String>>,
    /// The IDs of the containers that run these images.
    containers: Vec<String>,
}

impl ImageHolders {
    async fn of(cluster: &mut ClusterClient, reference: &str) -> anyhow::Result<Self> {
        let found = cluster.inspect_image(reference).await?;
        let mut holders = Self::default();
        for node in found.node_ids.into_iter().chain(found.unknown_node_ids) {
            holders.fingerprints.insert(node, None);
        }
        for (node, content) in found.contents {
            holders.fingerprints.insert(node, Some(content.fingerprint));
            holders.containers.extend(content.container_ids);
        }
        Ok(holders)
    }
}

/// The images of a service's running tasks, or else of its last task.
#[derive(Default)]
struct TaskImages {
    /// The fingerprint by image ID. `None` if no node has the image any longer.
    fingerprints: BTreeMap<String, Option<String>>,
    /// The IDs of the running containers.
    containers: Vec<String>,
}

impl TaskImages {
    async fn of(cluster: &mut ClusterClient, service: &str) -> anyhow::Result<Self> {
        let mut rows = cluster.tasks(vec![format!("service={service}")]).await?;
        rows.retain(|row| row.up_to_date);
        rows.sort_by_key(|row| row.task.id);
        let (mut images, mut ids) = (Self::default(), Vec::new());
        for row in &rows {
            let status = &row.task.status;
            if status.state == TaskState::Running && row.unknown_since.is_none() {
                images
                    .containers
                    .extend(status.container.as_ref().map(ToString::to_string));
                ids.extend(status.image_id.clone());
            }
        }
        if ids.is_empty() {
            ids.extend(rows.iter().rev().find_map(|row| row.task.status.image_id.clone()));
        }
        ids.sort();
        ids.dedup();
        for id in ids {
            let holders = ImageHolders::of(cluster, &id).await?;
            images
                .fingerprints
                .insert(id, holders.fingerprints.into_values().flatten().next());
        }
        Ok(images)
    }

    /// Returns whether the reference of `holders` names all of these images. The containers also show a difference that
    /// a fingerprint omits, such as another health check.
    fn are_among(&self, holders: &ImageHolders) -> bool {
        let mut images = self.fingerprints.values();
        images.all(|image| has_fingerprint(&holders.fingerprints, image.as_deref()))
            && self.containers.iter().all(|id| holders.containers.contains(id))
    }
}

fn has_fingerprint(all: &BTreeMap<String, Option<String>>, fingerprint: Option<&str>) -> bool {
    fingerprint.is_some() && all.values().any(|other| other.as_deref() == fingerprint)
}

/// The facts that decide under which reference a service runs the lender's image.
struct ReferenceSearch {
    lent: TaskImages,
    /// The registry's response for the tag, if it was queried.
    lookup: Option<ImageLookup>,
    /// The IDs of the ready nodes that can run the service.
    nodes: Vec<String>,
}

impl ReferenceSearch {
    /// Returns `service` with each reference that may name the lender's image, in order of preference.
    fn candidates(&self, service: &ServiceSpec, current: Option<&TaskTemplate>) -> Vec<ServiceSpec> {
        let (tag, ids) = (&service.template.container.image, &self.lent.fingerprints);
        let with = |image: &str, resolved: ResolvedImage| {
            let mut candidate = service.clone();
            set_resolved_image(&mut candidate, resolved);
            if ids.contains_key(image) {
                image.clone_into(&mut candidate.template.container.image);
                candidate.template.container.pull = PullPolicy::Never;
            }
            candidate
        };
        let mut candidates = Vec::new();
        if let Some(current) = current
            && (current.container.image == *tag || ids.contains_key(&current.container.image))
        {
            candidates.push(with(&current.container.image, resolved_image_of(current)));
        }
        let resolved = match self.lookup.clone() {
            Some(ImageLookup {
                digest, platforms, ..
            }) => ResolvedImage { digest, platforms },
            None => resolved_image_of(&service.template),
        };
        candidates.push(with(tag, resolved));
        for id in ids.keys() {
            candidates.push(with(id, resolved_image_of(&service.template)));
        }
        candidates
    }

    /// Returns whether `container`, whose image the nodes have as in `holders`, can run only the lender's image.
    fn is_exact(&self, container: &ContainerSpec, holders: &ImageHolders) -> bool {
        if !self.lent.are_among(holders) {
            return false;
        }
        if container.has_fixed_image() {
            return true;
        }
        let failure = self.lookup.as_ref().map_or("", |lookup| lookup.failure.as_str());
        let may_pull = container.pull != PullPolicy::Never
            && !is_denial(failure)
            && !NOT_FOUND_ERRORS.iter().any(|pattern| failure.contains(pattern));
        if may_pull && container.pull == PullPolicy::Always {
            return false;
        }
        // An image that exists only on some nodes has the same limit in both stacks. An ID would add that limit.
        let may_lack = !may_pull && !self.lent.fingerprints.contains_key(&container.image);
        let held = Vec::from_iter(
            self.nodes
                .iter()
                .filter_map(|node| holders.fingerprints.get(node)),
        );
        !held.is_empty()
            && (may_lack || held.len() == self.nodes.len())
            && held
                .iter()
                .all(|image| has_fingerprint(&self.lent.fingerprints, image.as_deref()))
    }
}

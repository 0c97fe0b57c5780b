//! Checks that the nodes can get a group's images, pulls them, and finds the anonymous volumes that they declare.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::pin::pin;

use anyhow::ensure;
use futures::StreamExt as _;
use shoal_proto::object::registry::{is_denial, registry_of};
use shoal_proto::object::service::ServiceSpec;
use shoal_proto::object::stack::StackSpec;
use shoal_proto::spec::container::MountKind;

use super::engine::{Engine, encoded, entries};
use super::group::{self, Workload, WorkloadKind};
use super::hosts::{NodeChanges, only_on};
use super::list;
use crate::client::{ClusterClient, RegistryCredential};

/// This workstation's registry credentials, by host.
pub(super) type Credentials = BTreeMap<String, RegistryCredential>;

/// Loads the credentials for the workloads' images. An image without one may be public.
pub(super) fn load_credentials(workloads: &[Workload]) -> Credentials {
    let images = group::services(workloads).map(|service| service.template.container.image.as_str());
    let by_registry: BTreeMap<_, _> = images
        .map(|image| (registry_of(image).to_owned(), image))
        .collect();
    by_registry
        .into_iter()
        .filter_map(|(registry, image)| Some((registry, crate::registry_auth::for_image(image).ok()?)))
        .collect()
}

/// Blocks the services whose image is out of reach. Returns those that need a pull, confined to the nodes that lack it.
pub(super) async fn check(
    cluster: &mut ClusterClient,
    nodes: &NodeChanges,
    workload: &mut Workload,
    credentials: &Credentials,
) -> anyhow::Result<Vec<ServiceSpec>> {
    let Workload {
        kind,
        spec,
        data_hosts,
        findings,
    } = workload;
    let mut pulls = Vec::new();
    for service in spec
        .services
        .iter_mut()
        .filter(|service| service.settings.mode.scale() != Some(0))
    {
        let (name, template) = (service.name.clone(), &mut service.template);
        let (image, registry) = (
            template.container.image.clone(),
            registry_of(&template.container.image).to_owned(),
        );
        let lookup = cluster
            .resolve_image(
                &template.container.image_reference(),
                credentials.get(&registry).cloned(),
            )
            .await?;
        match (*kind, &lookup.digest) {
            // With the containerd store, a locally built image has a digest that no registry knows.
            (WorkloadKind::Project, None) => template.container.image_digest = None,
            (_, Some(_))
                if template.container.image_digest.is_some() && template.placement.platforms.is_empty() =>
            {
                template.placement.platforms = lookup.platforms
            }
            _ => {}
        }
        let reference = template.container.image_reference();
        let holders = cluster.possible_image_nodes(&reference).await?;
        let lacking = nodes
            .eligible(service)
            .filter(|node| !holders.contains(&node.id.to_string()))
            .map(|node| node.name().into_owned());
        let lacking: Vec<_> = lacking
            .filter(|node| data_hosts.get(&name).is_none_or(|hosts| hosts.contains(node)))
            .collect();
        let (failure, login) = (
            &lookup.failure,
            format!("run `shoal registry login {registry}` or pass --with-registry-auth"),
        );
        if lookup.digest.is_none()
            && reference.contains('@')
            && is_denial(failure)
            && !failure.contains("not found")
        {
            findings.block(format!(
                "{name}: Shoal has no login for {image} ({failure}): {login}"
            ));
        } else if lookup.digest.is_none() && !lacking.is_empty() {
            findings.block(format!(
                "{name}: {image} is not on {}, and cannot be pulled ({failure}): {login}; for a local image, copy it there or add a constraint",
                list(&lacking)
            ));
        } else if !lacking.is_empty() {
            let mut pull = service.clone();
            pull.template.placement.constraints = vec![only_on(&lacking)];
            pulls.push(pull);
        }
    }
    Ok(pulls)
}

pub(super) async fn pull(
    cluster: &mut ClusterClient,
    services: Vec<ServiceSpec>,
    credentials: &Credentials,
) -> anyhow::Result<()> {
    let spec = StackSpec {
        name: "migration".to_owned(),
        services,
        ..StackSpec::default()
    };
    let mut results = pin!(
        cluster
            .pull_stack(&spec.name, Some(&spec), credentials.values().cloned().collect())
            .await?
    );
    while let Some(result) = results.next().await.transpose()? {
        ensure!(
            result.error.is_empty(),
            "{} cannot pull {}: {}",
            result.node_name,
            result.image,
            result.error
        );
    }
    Ok(())
}

/// Returns the paths at which a service has an anonymous volume, or `None` if its image cannot be inspected.
pub(super) async fn anonymous_volumes(
    engine: &Engine,
    cluster: Option<&mut ClusterClient>,
    service: &ServiceSpec,
) -> anyhow::Result<Option<BTreeSet<String>>> {
    let is_anonymous = |kind: &MountKind| matches!(kind, MountKind::Volume { name, .. } if name.is_empty());
    let mut paths: BTreeSet<_> = group::mounts(service)
        .filter(|mount| is_anonymous(&mount.kind))
        .map(|mount| mount.destination.clone())
        .collect();
    let image = service.template.container.image_reference();
    let declared = match (
        engine.find(&format!("/images/{}/json", encoded(&image))).await?,
        cluster,
    ) {
        (Some(local), _) => entries(&local["Config"]["Volumes"])
            .map(|(path, _)| path.clone())
            .collect(),
        (None, Some(cluster)) => cluster.image_volumes(&image, false, None).await?,
        (None, None) => return Ok((!paths.is_empty()).then_some(paths)),
    };
    paths.extend(
        declared.into_iter().filter(|path| {
            group::mounts(service).all(|mount| Path::new(&mount.destination) != Path::new(path))
        }),
    );
    Ok(Some(paths))
}

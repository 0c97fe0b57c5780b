//! Settles the image of each service in a deploy: from a build, the running stack, another stack or a registry.

use std::collections::BTreeMap;

use shoal_client::api::{ClusterClient, DeployOptions, RegistryCredential};
use shoal_compose::build::build_for;
use shoal_compose::{ConvertedStack, LoadedStack};
use shoal_proto::object::service::ServiceSpec;
use shoal_proto::object::stack::{GitCommit, StackSpec};

use super::build::{DockerCli, build_all, keep_running_names};
use super::deploy::PrepareOptions;
use super::{commit, grants, images_from, keep, ship};
use crate::command::images::{ImageResolver, ResolvePolicy};

/// Builds, keeps or takes the images that have `build:`, and pins the others to digests. The builds and uploads are slow,
/// so they come last. Returns the credentials to store in the cluster, and the commit of the code.
pub(super) async fn settle(
    cluster: &mut ClusterClient,
    (loaded, options): (&LoadedStack, &PrepareOptions<'_>),
    converted: &mut ConvertedStack,
    running: &BTreeMap<String, ServiceSpec>,
    credentials: &BTreeMap<String, RegistryCredential>,
) -> anyhow::Result<(Vec<RegistryCredential>, Option<GitCommit>)> {
    let (spec, mode) = (&mut converted.spec, options.build_mode);
    let services = spec.services.as_mut_slice();
    let (settled, commit) = if let Some(source) = options.images_from {
        let credentials = (options.resolve != Some(ResolvePolicy::Never)).then_some(credentials);
        images_from::take_images(cluster, (loaded, source), services, running, credentials).await?
    } else if mode.builds() {
        let names = services.iter().map(|service| service.name.clone());
        let built = Vec::from_iter(names.filter(|name| build_for(&loaded.builds, name).is_some()));
        (
            built,
            commit::of_deploy(cluster, loaded, services, &[], running).await?,
        )
    } else {
        let kept = keep::keep_images(loaded, services, running, options)?;
        let commit = commit::of_deploy(cluster, loaded, services, &kept, running).await?;
        (kept, commit)
    };
    let mut resolver = ImageResolver::new(cluster, credentials);
    let unsettled = spec
        .services
        .iter_mut()
        .filter(|service| !settled.contains(&service.name));
    resolver
        .pin_all(unsettled, running, options.resolve, options.is_deploy)
        .await?;
    let accepted = resolver.accepted_credentials();
    if mode.builds() {
        let unbuilt = StackSpec {
            on_failure: options.on_failure.or(spec.on_failure),
            ..spec.clone()
        };
        let request = DeployOptions {
            prune: options.prune,
            credentials: accepted.clone(),
            external_volumes: converted.external_volumes.clone(),
            ..DeployOptions::default()
        };
        grants::check(cluster, (loaded, mode), unbuilt, running, request).await?;
        let docker = DockerCli::default();
        let mut built = build_all(&docker, &loaded.builds, &mut spec.services, mode).await?;
        keep_running_names(&docker, &mut built, &mut spec.services, running).await?;
        ship::ship(
            cluster,
            &docker,
            (spec.services.as_slice(), running),
            &built,
            mode,
        )
        .await?;
    }
    Ok((accepted, commit))
}

//! Finds a missing grant before a deploy builds and uploads its images.
//!
//! The managers authorize a dry run like a deploy, so the check is a dry run of the stack with the unbuilt images. Its other
//! errors are left to the deploy, because they may come from those images.

use std::collections::BTreeMap;

use shoal_client::api::{ClusterClient, DeployOptions};
use shoal_client::exit::{self, Exit};
use shoal_compose::LoadedStack;
use shoal_compose::build::build_for;
use shoal_proto::object::service::ServiceSpec;
use shoal_proto::object::stack::StackSpec;

use super::build::BuildMode;
use super::keep::copy_image;
use crate::command::warn;

/// Checks that the caller may deploy `spec`, whose images with `build:` do not exist yet.
///
/// Fails with [`Exit::Denied`] if the deploy would be denied whatever the builds produce.
pub(super) async fn check(
    cluster: &mut ClusterClient,
    (loaded, mode): (&LoadedStack, BuildMode),
    mut spec: StackSpec,
    running: &BTreeMap<String, ServiceSpec>,
    options: DeployOptions,
) -> anyhow::Result<()> {
    let is_built = |service: &ServiceSpec| build_for(&loaded.builds, &service.name).is_some();
    if !spec.services.iter().any(is_built) {
        return Ok(());
    }
    let Some(denial) = find_denial(cluster, &spec, &options).await else {
        return Ok(());
    };
    // A build that repeats the running image changes no service, and needs no grant unless it is uploaded.
    let mut may_be_unchanged = false;
    for service in &mut spec.services {
        if let Some((_, build)) = build_for(&loaded.builds, &service.name)
            && !mode.uploads(build)
            && let Some(current) = running.get(&service.name)
            && current.template.container.image == service.template.container.image
        {
            copy_image(&current.template, &mut service.template);
            may_be_unchanged = true;
        }
    }
    if !may_be_unchanged || find_denial(cluster, &spec, &options).await.is_some() {
        return Err(denial.context("nothing was built, because a dry run of the deploy failed"));
    }
    warn(&[format!(
        "the deploy will fail if a build changes its image: {denial}"
    )]);
    Ok(())
}

async fn find_denial(
    cluster: &mut ClusterClient,
    spec: &StackSpec,
    options: &DeployOptions,
) -> Option<anyhow::Error> {
    let options = DeployOptions {
        dry_run: true,
        ..options.clone()
    };
    let error = cluster.deploy_stack(spec, options).await.err()?;
    (exit::from_error(&error) == Exit::Denied).then_some(error)
}

//! Loads the registry credentials for a group's images, and pulls the images.

use std::collections::BTreeMap;
use std::pin::pin;

use anyhow::ensure;
use futures::StreamExt as _;
use shoal_client::api::{ClusterClient, RegistryCredential};
use shoal_client::registry_auth::optional_for_image;
use shoal_proto::object::registry::registry_of;
use shoal_proto::object::service::ServiceSpec;
use shoal_proto::object::stack::StackSpec;

use crate::group::{self, Workload};

/// This workstation's registry credentials, by host.
pub(crate) type Credentials = BTreeMap<String, RegistryCredential>;

/// Loads the credentials for the workloads' images. An image without one may be public.
pub(crate) fn load_credentials(workloads: &[Workload]) -> Credentials {
    let images = group::services(workloads).map(|service| service.template.container.image.as_str());
    let by_registry: BTreeMap<_, _> = images
        .map(|image| (registry_of(image).to_owned(), image))
        .collect();
    by_registry
        .into_iter()
        .filter_map(|(registry, image)| Some((registry, optional_for_image(image)?)))
        .collect()
}

pub(crate) async fn pull(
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

//! Creates and deletes a group's objects in Shoal.

use std::collections::BTreeSet;

use anyhow::{Context as _, ensure};
use shoal_client::api::{ClusterClient, ContentKind, DeployOptions, NotFound};
use shoal_docker_api::stack_of;
use shoal_proto::level;
use shoal_proto::object::registry::registry_of;
use shoal_proto::object::stack::ContentSpec;
use shoal_proto::spec::docker_api::{DockerApi, has_read_only_socket};

use crate::group::{SharedObjects, Workload, WorkloadKind};
use crate::images::Credentials;
use crate::record::MoveRecord;

/// Returns the kind and name of each object.
pub(crate) fn object_names(objects: &SharedObjects) -> BTreeSet<(String, String)> {
    let networks = objects.networks.keys().map(|name| ("network", name));
    networks
        .chain(objects.contents.keys().map(|(kind, name)| (*kind, name)))
        .map(|(kind, name)| (kind.to_owned(), name.clone()))
        .collect()
}

/// Creates each object in the stack that its label names, so that the stack's own file finds it there.
pub(crate) async fn create_objects(
    cluster: &mut ClusterClient,
    objects: &SharedObjects,
) -> anyhow::Result<()> {
    let mut networks: Vec<_> = objects.networks.values().collect();
    // An allocated subnet must not take the place of a fixed one.
    networks.sort_by_key(|spec| spec.subnet.is_empty());
    for spec in networks {
        cluster.create_network(spec, stack_of(&spec.labels)).await?;
    }
    for content in objects.contents.values() {
        let data = content
            .data
            .as_deref()
            .with_context(|| format!("secret {} has no value", content.spec.name))?;
        let spec = ContentSpec {
            digest: cluster.upload(data).await?,
            ..content.spec.clone()
        };
        cluster
            .create_content(content.kind, &spec, stack_of(&spec.labels))
            .await?;
    }
    Ok(())
}

/// Deletes the move's stacks and the objects that it created. Those that other services use stay.
pub(crate) async fn delete_objects(cluster: &mut ClusterClient, record: &MoveRecord) {
    let stacks = record
        .workloads
        .iter()
        .filter(|workload| workload.kind != WorkloadKind::Service);
    let stacks = stacks.map(|workload| ("stack", &workload.spec.name));
    let mut left: Vec<_> = stacks
        .chain(record.created.iter().map(|(kind, name)| (kind.as_str(), name)))
        .collect();
    // A stack's revisions hold its objects for a moment.
    let deleted = shoal_hosts::setup::retry(std::time::Duration::from_secs(5), async || {
        let mut last_error = None;
        for (kind, name) in std::mem::take(&mut left) {
            let result = match kind {
                "stack" => cluster.remove_stack(name).await,
                "network" => cluster.remove_network(name).await,
                "secret" => cluster.remove_content(ContentKind::Secret, name).await,
                _ => cluster.remove_content(ContentKind::Config, name).await,
            };
            if let Err(error) = result
                && !error.is::<NotFound>()
            {
                left.push((kind, name));
                last_error = Some(error);
            }
        }
        last_error.map_or(Ok(()), Err)
    });
    if let Err(error) = deleted.await {
        super::warn(&format!(
            "Shoal keeps {}: {error:#}",
            super::list(left.iter().map(|(kind, name)| format!("{kind} {name}")))
        ));
    }
}

/// Lets the managers plan a workload, and fails if they reject it or a task would find no node.
pub(crate) async fn rehearse(
    cluster: &mut ClusterClient,
    workload: &Workload,
    credentials: &Credentials,
) -> anyhow::Result<()> {
    let mut workload = workload.clone();
    // The project's own bridges still hold their subnets.
    for network in &mut workload.spec.networks {
        (network.subnet, network.gateway) = Default::default();
    }
    // The warnings of a dry run are about the origin's ports, networks and volumes.
    submit(cluster, &workload, credentials, true).await.map(drop)
}

/// Creates a workload's services, unless an interrupted run has done that.
pub(crate) async fn deploy(
    cluster: &mut ClusterClient,
    workload: &Workload,
    credentials: &Credentials,
) -> anyhow::Result<()> {
    let existing = cluster.services(Vec::new()).await?;
    if workload
        .spec
        .services
        .iter()
        .all(|service| existing.iter().any(|row| row.service.name == service.name))
    {
        return Ok(());
    }
    // The Engine's ports were open past the host's firewall.
    let ports = Vec::from_iter(workload.spec.services.iter().flat_map(super::group::ports));
    let (mut warnings, mut workload) = (Vec::new(), workload.clone());
    if cluster.level().await? >= level::FIFTH {
        if !ports.is_empty() {
            warnings = cluster.keep_ports_open(ports.join(",")).await?;
        }
        // The Engine let them write through a read-only mount of its socket.
        let templates = workload
            .spec
            .services
            .iter_mut()
            .map(|service| &mut service.template);
        for template in templates.filter(|template| has_read_only_socket(&template.container.mounts)) {
            template.docker_api.get_or_insert(DockerApi::Unlimited);
        }
    }
    let more = submit(cluster, &workload, credentials, false).await?;
    warnings.extend(Vec::from_iter(
        more.into_iter().filter(|warning| !warnings.contains(warning)),
    ));
    warnings.iter().for_each(|warning| super::warn(warning));
    Ok(())
}

/// Returns the managers' warnings.
async fn submit(
    cluster: &mut ClusterClient,
    workload: &Workload,
    credentials: &Credentials,
    dry_run: bool,
) -> anyhow::Result<Vec<String>> {
    let registries: BTreeSet<_> = workload
        .spec
        .services
        .iter()
        .map(|service| registry_of(&service.template.container.image))
        .collect();
    let mut credentials: Vec<_> = registries
        .into_iter()
        .filter_map(|registry| credentials.get(registry).cloned())
        .collect();
    // An older manager would ignore these pins, and start the services with empty volumes.
    ensure!(
        workload.anonymous_volumes.is_empty() || cluster.level().await? >= level::FIFTH,
        "this cluster cannot keep the anonymous volumes of {workload}: upgrade it, and run `shoal cluster upgrade --finish`"
    );
    let mut volume_pins = workload.volume_pins();
    if let (WorkloadKind::Service, [service]) = (workload.kind, &workload.spec.services[..]) {
        return cluster
            .create_pinned_service(service, credentials.pop(), volume_pins.pop(), dry_run)
            .await
            .map(|_| Vec::new());
    }
    let deployed = cluster
        .deploy_stack(
            &workload.spec,
            DeployOptions {
                credentials,
                dry_run,
                volume_pins,
                ..DeployOptions::default()
            },
        )
        .await?;
    for change in deployed.changes {
        ensure!(
            change.pending_reasons.is_empty(),
            "a task of {} would find no node: {}",
            change.name,
            change.pending_reasons.join("; ")
        );
    }
    Ok(deployed.warnings)
}

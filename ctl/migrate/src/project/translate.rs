//! Makes a group of a project's own files, and checks that they describe the containers that run.

use std::collections::BTreeMap;
use std::path::Path;

use shoal_client::api::ContentKind;
use shoal_compose::{ConvertedStack, LoadedStack};
use shoal_docker_api::network_from_json;
use shoal_docker_api::spec::to_familiar;
use shoal_proto::object::service::{RestartCondition, ServiceSpec};
use shoal_proto::spec::container::{MountKind, without_tag};
use shoal_proto::spec::docker_api::ENGINE_NETWORKS;

use super::{ComposeProject, ProjectContainer, override_name};
use crate::engine::AGENT_LABEL;
use crate::group::{
    self, Group, MoveFindings, MovedContent, OriginContainer, OriginReplicas, Workload, WorkloadKind,
};
use crate::list;
use crate::record::{SavedContainer, SavedNetwork};
use crate::view::{ContainerMount, EngineImage, EngineNetwork, Verbatim};

pub(crate) fn group(project: &ComposeProject, files: &LoadedStack) -> anyhow::Result<Group> {
    let name = &files.stack;
    let converted = shoal_compose::convert(&files.model, name);
    let mut workload = Workload {
        spec: converted.spec.clone(),
        ..Workload::new(WorkloadKind::Project, name)
    };
    let mut group = Group::default();
    for container in &project.containers {
        let service = workload
            .spec
            .services
            .iter_mut()
            .find(|service| belongs_to(container, service));
        match service {
            Some(service) => {
                compare_mounts(container, service, &converted, &mut workload.findings);
                compare_files(container, files, &mut workload.findings);
                compare_settings(container, service, &mut workload.findings);
                if let Some(image) = &container.image {
                    compare_environment(container, image, service, &mut workload.findings);
                    keep_image(container, image, service);
                } else {
                    workload.findings.block(format!("the image of container {} is gone: replace the container with `docker compose up -d`", container.name()));
                }
            }
            None if container.is_running() => workload.findings.block(format!(
                "container {} runs no service of these files: add its file or --profile, or stop it",
                container.name()
            )),
            None => {}
        }
        group
            .origin
            .containers
            .push(SavedContainer::new(&container.inspected));
    }
    // A move fills no volume. A directory that a container writes to already has a better remedy.
    if workload.findings.blockers.is_empty() {
        for volume in &converted.data_volumes {
            let path = &volume.path;
            workload.findings.block(format!(
                "{path} would start empty: write it as an absolute path on {}",
                project.host
            ));
        }
    }
    for network in &project.networks {
        add_network(project, network, &mut group);
    }
    for service in &workload.spec.services {
        workload
            .replicas
            .insert(service.name.clone(), replicas(project, service));
    }
    add_shared_objects(&converted, &mut group)?;
    (workload.spec.secrets, workload.spec.configs) = Default::default();
    group.workloads.push(workload);
    Ok(group)
}

fn belongs_to(container: &ProjectContainer, service: &ServiceSpec) -> bool {
    container.label("oneoff") != "True"
        && service.name == format!("{}_{}", container.label("project"), container.label("service"))
}

/// Returns whether the files name the image that the container was created from.
fn has_image_of(container: &ProjectContainer, service: &ServiceSpec) -> bool {
    to_familiar(&service.template.container.image) == to_familiar(&container.inspected.config.image)
}

/// A project has only one host, so that is also the host of a stopped service's data.
fn replicas(project: &ComposeProject, service: &ServiceSpec) -> OriginReplicas {
    let own = project
        .containers
        .iter()
        .filter(|container| belongs_to(container, service));
    let containers = own.map(|container| OriginContainer {
        host: project.host.clone(),
        id: container.inspected.id.clone(),
        name: container.name().to_owned(),
        is_running: container.is_running(),
        has_planned_image: has_image_of(container, service),
    });
    let count = service.settings.mode.scale().map_or(0, |count| count.max(1));
    OriginReplicas {
        hosts: vec![project.host.clone(); count as usize],
        containers: containers.collect(),
    }
}

/// Adds the project's external networks, secrets and configs, which are created ahead of its services.
fn add_shared_objects(converted: &ConvertedStack, group: &mut Group) -> anyhow::Result<()> {
    for external in converted
        .external_networks
        .iter()
        .filter_map(|name| group.origin.networks.get(name))
    {
        let json = external.substitute();
        let (spec, _) =
            network_from_json(json.to_string().as_bytes()).map_err(|error| anyhow::anyhow!(error.message))?;
        group.objects.networks.insert(spec.name.clone(), spec);
    }
    for (kind, specs) in [
        (ContentKind::Secret, &converted.spec.secrets),
        (ContentKind::Config, &converted.spec.configs),
    ] {
        for spec in specs.iter().cloned() {
            let data = converted
                .blobs
                .iter()
                .find(|blob| blob.digest == spec.digest)
                .map(|blob| blob.bytes.clone());
            group.objects.add(MovedContent {
                kind,
                id: String::new(),
                spec,
                data,
            });
        }
    }
    Ok(())
}

/// Blocks a service that would not get the container's data.
fn compare_mounts(
    container: &ProjectContainer,
    service: &ServiceSpec,
    converted: &ConvertedStack,
    findings: &mut MoveFindings,
) {
    let name = &service.name;
    let mount_at = |target: &str| {
        group::mounts(service).find(|mount| Path::new(&mount.destination) == Path::new(target))
    };
    for mount in &container.inspected.mounts {
        if let ContainerMount::Volume {
            name: volume,
            destination: target,
        } = mount
            && !group::is_anonymous(volume)
            && mount_at(target).and_then(|mount| mount.volume()) != Some(volume.as_str())
        {
            findings.block(format!("{name} has volume {volume} at {target}, but not in these files: pass every file of the project with -c"));
        }
    }
    let remedy = format!(
        "add -c {}, which `shoal migrate export` writes",
        override_name(container.label("project"))
    );
    for (source, target) in container.data_paths() {
        let is_copied_directory = converted
            .writable_directories
            .iter()
            .any(|directory| directory.service == *name && Path::new(&directory.target) == Path::new(target));
        let files = &service.template.container;
        let mut copied_files = files
            .configs
            .iter()
            .map(|used| &used.file)
            .chain(files.secret_files().map(|used| &used.file));
        match mount_at(target).map(|mount| (&mount.kind, mount.read_only)) {
            Some((MountKind::Bind { source: own, .. }, _)) if Path::new(own) == Path::new(source) => {}
            // The user has confirmed the copy with `:ro`.
            Some((MountKind::Tmpfs { .. }, true)) if !is_copied_directory => {}
            None if copied_files.any(|file| file.path == target) => findings.differs(format!(
                "{name} gets a read-only copy of {source}; if it writes to that file, {remedy}"
            )),
            _ => findings.block(format!(
                "{name} can write to {source}, and would lose that directory: {remedy}, or mount it with :ro"
            )),
        }
    }
}

fn compare_environment(
    container: &ProjectContainer,
    image: &EngineImage,
    service: &ServiceSpec,
    findings: &mut MoveFindings,
) {
    let name = &service.name;
    let of_files = service.template.container.env.iter().map(String::as_str);
    let planned = image.config.env.iter().map(String::as_str).chain(of_files);
    let planned: BTreeMap<_, _> = planned
        .map(|entry| entry.split_once('=').unwrap_or((entry, "")))
        .collect();
    for (variable, running) in container
        .inspected
        .config
        .env
        .iter()
        .filter_map(|entry| entry.split_once('='))
    {
        match planned.get(variable).copied().unwrap_or_default() {
            value if value == running => {}
            "" => findings.block(format!(
                "{name} would lose the value of {variable}: pass the file that sets it with -c or --env-file"
            )),
            _ => findings.differs(format!(
                "{name} gets another value of {variable} than its container has"
            )),
        }
    }
}

/// Notes the files that Compose read and that are missing, such as the override file that `-c` turns off.
fn compare_files(container: &ProjectContainer, files: &LoadedStack, findings: &mut MoveFindings) {
    for path in container.label("project.config_files").split_terminator(',') {
        if files
            .report
            .sources
            .names()
            .all(|name| Path::new(name).file_name() != Path::new(path).file_name())
        {
            findings.differs(format!(
                "the project was started with {path}, whose settings are lost unless you pass it with -c"
            ));
        }
    }
}

fn compare_settings(container: &ProjectContainer, service: &ServiceSpec, findings: &mut MoveFindings) {
    let (name, image) = (&service.name, &service.template.container.image);
    if !has_image_of(container, service) {
        findings.differs(format!(
            "{name} gets the image {image} instead of {}",
            container.inspected.config.image
        ));
    }
    if !container.is_running() {
        let policy = &service.settings.restart;
        let restarts = policy.condition == RestartCondition::Any && !policy.may_complete;
        findings.differs(format!(
            "{name} is stopped, and starts again{}",
            if restarts {
                " whenever it exits, unless it has restart: \"no\""
            } else {
                ""
            }
        ));
    }
    if !service.settings.ingress_ports.is_empty() {
        findings.differs(format!("{name} publishes its ports on every node"));
    }
}

/// Pins the image that the container runs, because its tag may have moved on.
fn keep_image(container: &ProjectContainer, image: &EngineImage, service: &mut ServiceSpec) {
    let is_same = has_image_of(container, service);
    let spec = &mut service.template.container;
    let familiar = to_familiar(&spec.image);
    if !spec.image.contains('@') && is_same {
        let mut digests = image
            .repo_digests
            .iter()
            .filter_map(|reference| reference.split_once('@'));
        spec.image_digest = digests
            .find(|(name, _)| *name == without_tag(&familiar))
            .map(|(_, digest)| digest.to_owned());
    }
}

/// Saves one of the project's networks, which must give its name up to Shoal's.
fn add_network(project: &ComposeProject, network: &Verbatim<EngineNetwork>, group: &mut Group) {
    let name = &network.name;
    if ENGINE_NETWORKS.contains(&name.as_str()) || network.labels.contains_key(AGENT_LABEL) {
        return;
    }
    let others = network.containers.as_ref().map(|members| {
        let others = members
            .iter()
            .filter(|(id, _)| project.containers.iter().all(|own| own.inspected.id != **id));
        list(others.map(|(_, endpoint)| &endpoint.name))
    });
    group.blockers.extend(match others {
        _ if network.driver != "bridge" => Some(format!(
            "network {name} has the driver {}: take the project off it first",
            network.driver
        )),
        None => Some(format!(
            "the Engine does not list the containers on network {name}: see `docker network inspect {name}`"
        )),
        Some(others) if others.is_empty() => None,
        Some(others) => Some(format!(
            "network {name} also connects {others}: stop those containers, and move their projects next"
        )),
    });
    group
        .origin
        .networks
        .insert(name.clone(), SavedNetwork::new(network));
}

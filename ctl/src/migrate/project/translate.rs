//! Makes a group of a project's own files, and checks that they describe the containers that run.

use std::collections::BTreeMap;
use std::path::Path;

use anyhow::Context as _;
use serde_json::{Value, json};
use shoal_docker_api::network_from_json;
use shoal_docker_api::spec::to_familiar;
use shoal_proto::object::service::{RestartCondition, ServiceSpec};
use shoal_proto::spec::container::{MountKind, without_tag};
use shoal_proto::spec::docker_api::ENGINE_NETWORKS;

use super::{ProjectContainer, override_name, read_all};
use crate::client::ContentKind;
use crate::compose::{self, ConvertedStack, LoadedStack};
use crate::migrate::engine::{AGENT_LABEL, Engine, entries, items, text};
use crate::migrate::group::{self, Group, MoveFindings, MovedContent, Workload, WorkloadKind};
use crate::migrate::list;
use crate::migrate::record::{SavedContainer, SavedNetwork};

pub(in crate::migrate) async fn group(engine: &Engine, files: &LoadedStack) -> anyhow::Result<Group> {
    let (name, host) = (&files.stack, engine.hostname());
    let containers = read_all(engine).await?.remove(name);
    let containers = containers.with_context(|| {
        format!("{host} has no Compose project {name}: give the name that `docker compose ls` shows there")
    })?;
    let converted = compose::convert(&files.model, name);
    let mut workload = Workload {
        spec: converted.spec.clone(),
        ..Workload::new(WorkloadKind::Project, name)
    };
    let mut group = Group::default();
    for container in &containers {
        let service = workload
            .spec
            .services
            .iter_mut()
            .find(|service| service.name == format!("{name}_{}", container.label("service")));
        match service.filter(|_| container.label("oneoff") != "True") {
            Some(service) => {
                compare_mounts(container, service, &converted, &mut workload.findings);
                compare_files(container, files, &mut workload.findings);
                compare_settings(container, service, &mut workload.findings);
                let image = engine
                    .find(&format!("/images/{}/json", text(&container.0["Image"])))
                    .await?
                    .unwrap_or_default();
                compare_environment(container, &image, service, &mut workload.findings);
                keep_image(container, &image, service);
            }
            None if container.is_running() => workload.findings.block(format!(
                "container {} runs no service of these files: add its file or --profile, or stop it",
                container.name()
            )),
            None => {}
        }
        group.origin.containers.push(save(container));
        add_networks(engine, container, &containers, &mut group).await?;
    }
    for service in workload
        .spec
        .services
        .iter()
        .filter(|service| group::holds_data(service))
    {
        let replicas = service.settings.mode.scale().unwrap_or_default().max(1);
        workload
            .data_hosts
            .insert(service.name.clone(), vec![host.to_owned(); replicas as usize]);
    }
    add_shared_objects(&converted, &mut group)?;
    (workload.spec.secrets, workload.spec.configs) = Default::default();
    group.workloads.push(workload);
    Ok(group)
}

/// Adds the project's external networks, secrets and configs, which are created ahead of its services.
fn add_shared_objects(converted: &ConvertedStack, group: &mut Group) -> anyhow::Result<()> {
    for external in converted
        .external_networks
        .iter()
        .filter_map(|name| group.origin.networks.get(name))
    {
        let mut json = external.spec.clone();
        (json["IPAM"], json["Labels"], json["Attachable"]) = (Value::Null, Value::Null, true.into());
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
    for mount in items(&container.0["Mounts"])
        .iter()
        .filter(|mount| mount["Type"] == "volume")
    {
        let (volume, target) = (text(&mount["Name"]), text(&mount["Destination"]));
        let is_anonymous = volume.len() == 64 && volume.bytes().all(|byte| byte.is_ascii_hexdigit());
        if !is_anonymous && mount_at(target).and_then(|mount| mount.volume()) != Some(volume) {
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
            .chain(files.secrets.iter().map(|used| &used.file));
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
    image: &Value,
    service: &ServiceSpec,
    findings: &mut MoveFindings,
) {
    let name = &service.name;
    let of_files = service.template.container.env.iter().map(String::as_str);
    let planned = items(&image["Config"]["Env"]).iter().map(text).chain(of_files);
    let planned: BTreeMap<_, _> = planned
        .map(|entry| entry.split_once('=').unwrap_or((entry, "")))
        .collect();
    for (variable, running) in items(&container.0["Config"]["Env"])
        .iter()
        .filter_map(|entry| text(entry).split_once('='))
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
    let (name, config) = (&service.name, &container.0["Config"]);
    let image = &service.template.container.image;
    if to_familiar(image) != to_familiar(text(&config["Image"])) {
        findings.differs(format!(
            "{name} gets the image {image} instead of {}",
            text(&config["Image"])
        ));
    }
    if !container.is_running() {
        let restarts = service.settings.restart.condition == RestartCondition::Any;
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
fn keep_image(container: &ProjectContainer, image: &Value, service: &mut ServiceSpec) {
    let spec = &mut service.template.container;
    let familiar = to_familiar(&spec.image);
    if !spec.image.contains('@') && familiar == to_familiar(text(&container.0["Config"]["Image"])) {
        let mut digests = items(&image["RepoDigests"])
            .iter()
            .filter_map(|reference| text(reference).split_once('@'));
        spec.image_digest = digests
            .find(|(name, _)| *name == without_tag(&familiar))
            .map(|(_, digest)| digest.to_owned());
    }
}

fn save(container: &ProjectContainer) -> SavedContainer {
    let endpoints = entries(&container.0["NetworkSettings"]["Networks"]).map(|(name, endpoint)| {
        let kept = ["Aliases", "Links", "IPAMConfig", "DriverOpts"].map(|key| (key, endpoint[key].clone()));
        (
            name.clone(),
            json!({"EndpointConfig": Value::from_iter(kept), "Container": container.0["Id"]}),
        )
    });
    SavedContainer {
        id: text(&container.0["Id"]).to_owned(),
        name: container.name().to_owned(),
        was_running: container.is_running(),
        restart_policy: container.0["HostConfig"]["RestartPolicy"].clone(),
        endpoints: endpoints.collect(),
    }
}

/// Saves the container's networks, which must give their names up to Shoal's.
async fn add_networks(
    engine: &Engine,
    container: &ProjectContainer,
    project: &[ProjectContainer],
    group: &mut Group,
) -> anyhow::Result<()> {
    for (name, endpoint) in entries(&container.0["NetworkSettings"]["Networks"]) {
        let id = text(&endpoint["NetworkID"]);
        if id.is_empty()
            || ENGINE_NETWORKS.contains(&name.as_str())
            || group.origin.networks.contains_key(name)
        {
            continue;
        }
        let network = engine.find(&format!("/networks/{id}")).await?;
        let Some(network) = network.filter(|network| network["Labels"][AGENT_LABEL].is_null()) else {
            continue;
        };
        let others = entries(&network["Containers"])
            .filter(|(id, _)| project.iter().all(|own| own.0["Id"] != id.as_str()));
        let others = list(others.map(|(_, endpoint)| text(&endpoint["Name"])));
        if network["Driver"] != "bridge" {
            group.blockers.insert(format!(
                "network {name} has the driver {}: take the project off it first",
                text(&network["Driver"])
            ));
        } else if !others.is_empty() {
            group.blockers.insert(format!(
                "network {name} also connects {others}: stop those containers, and move their projects next"
            ));
        }
        group
            .origin
            .networks
            .insert(name.clone(), SavedNetwork::new(&network));
    }
    Ok(())
}

//! Writes a Compose file for each of Swarm's stacks, and an override file for each Compose project that needs one.
//!
//! Each stack's file is loaded back, so that a setting that it cannot express is reported.

mod stack_file;

use std::collections::BTreeMap;
use std::path::{Component, Path};

use anyhow::ensure;
use shoal_client::api::{ClusterClient, ContentKind};
use shoal_compose::{ComposeInput, LoadOptions};
use shoal_docker_api::network_from_json;
use shoal_proto::object::service::ServiceSpec;
use shoal_proto::object::stack::IMAGE_LABEL;
use shoal_proto::spec::spelling::normalized;
use shoal_terminal::render::output::print_line;
use shoal_text::escape;

use crate::engine::Engine;
use crate::group::{Group, Workload, WorkloadKind};
use crate::observe::Observation;
use crate::record::{self, write_private};
use crate::survey::{Selection, Survey, check_names};
use crate::swarm::{Swarm, translate};
use crate::{list, plan, project, warn};

/// The contents of files, by their path in the output directory.
type ExportedFiles = BTreeMap<String, Vec<u8>>;

/// Writes the files of the named stacks and projects, or of all, and prints their paths.
pub async fn export(
    engine: &Engine,
    cluster: Option<ClusterClient>,
    selection: &Selection,
    dir: &Path,
) -> anyhow::Result<()> {
    let names = &selection.names;
    let is_wanted = |name: &String| names.is_empty() || names.contains(name);
    let (projects, mut files) = (project::read_all(engine).await?, ExportedFiles::new());
    for (name, containers) in projects.iter().filter(|(name, _)| is_wanted(name)) {
        files.extend(
            project::override_file(containers, engine.hostname())
                .map(|yaml| (project::override_name(name), yaml.into())),
        );
    }
    let of_swarm: Vec<_> = names
        .iter()
        .filter(|name| !projects.contains_key(*name))
        .cloned()
        .collect();
    let is_swarm_wanted =
        !of_swarm.is_empty() || (names.is_empty() && (projects.is_empty() || engine.is_swarm_manager()));
    let groups = if is_swarm_wanted {
        swarm_groups(engine, cluster, selection).await?
    } else {
        Vec::new()
    };
    check_names(engine, &of_swarm, &groups)?;
    for loose in groups
        .iter()
        .flat_map(|group| &group.workloads)
        .filter(|workload| workload.kind == WorkloadKind::Service && is_wanted(&workload.spec.name))
    {
        warn(&format!("{loose} is in no stack, so it gets no file"));
    }
    let workloads = groups
        .iter()
        .flat_map(|group| group.workloads.iter().map(move |workload| (workload, group)));
    let stacks: Vec<_> = workloads
        .filter(|(workload, _)| workload.kind == WorkloadKind::Stack && is_wanted(&workload.spec.name))
        .collect();
    files.extend(stacks.iter().flat_map(|(stack, group)| files_of(stack, group)));
    ensure!(
        !files.is_empty(),
        "nothing to write: only Swarm's stacks, and Compose projects with data directories or local images, get a file"
    );
    write_all(&files, dir)?;
    for (stack, group) in stacks {
        print_warnings(stack, group, dir);
    }
    Ok(())
}

fn print_warnings(stack: &Workload, group: &Group, dir: &Path) {
    if !stack.findings.uncompared.is_empty() {
        warn(&format!(
            "{}.yaml keeps {} on the current hosts, because an image without a digest can differ between nodes; \
             to compare the images, export as an admin once every host has a Shoal agent",
            stack.spec.name,
            list(stack.findings.uncompared.keys())
        ));
    }
    let idle = stack
        .spec
        .services
        .iter()
        .filter(|service| service.settings.mode.scale() == Some(0));
    idle.for_each(|service| {
        warn(&format!(
            "{} runs no task, so its file has `replicas: 0`",
            service.name
        ))
    });
    for problem in stack
        .findings
        .blockers
        .iter()
        .chain(&group.blockers)
        .chain(&verify(stack, dir))
    {
        warn(&format!("check {}.yaml: {problem}", stack.spec.name));
    }
}

/// Returns the groups that Swarm runs, and those that it ran until a recorded move.
async fn swarm_groups(
    engine: &Engine,
    mut cluster: Option<ClusterClient>,
    selection: &Selection,
) -> anyhow::Result<Vec<Group>> {
    let (swarm, mut records) = (Swarm::read(engine).await?, record::read_all()?);
    records.retain(|record| record.is_from(engine) && !record.is_project());
    let mut groups = translate::groups(&swarm);
    groups.retain(|group| !group.is_in(&records));
    let (wanted, mut groups): (Vec<_>, Vec<_>) =
        groups.into_iter().partition(|group| selection.includes(group));
    let survey = Survey {
        hosts: swarm.hosts(),
        groups: wanted,
    };
    let observed = Observation::read(engine, cluster.as_mut(), &survey, selection).await?;
    groups.extend(plan::for_export(survey, &observed, selection)?);
    for record in records {
        let mut group = Group {
            workloads: record.workloads,
            ..Group::default()
        };
        let networks = record.origin.networks.into_iter();
        group
            .objects
            .networks
            .extend(networks.filter_map(|(name, saved)| {
                Some((name, network_from_json(saved.spec.to_string().as_bytes()).ok()?.0))
            }));
        swarm
            .configs
            .iter()
            .for_each(|config| translate::add_content(ContentKind::Config, config, &mut group));
        groups.push(group);
    }
    Ok(groups)
}

pub(crate) fn files_of(stack: &Workload, group: &Group) -> ExportedFiles {
    let configs = stack
        .spec
        .services
        .iter()
        .flat_map(|service| &service.template.container.configs);
    let configs = configs.filter_map(|used| {
        group
            .objects
            .contents
            .get(&(ContentKind::Config.as_str(), used.name.clone()))
    });
    let configs =
        configs.filter_map(|config| Some((stack_file::config_path(&config.spec.name), config.data.clone()?)));
    configs
        .chain([(
            format!("{}.yaml", stack.spec.name),
            stack_file::write(stack, &group.objects).into(),
        )])
        .collect()
}

/// Writes nothing if that would replace a different file, which may be the user's own.
pub(crate) fn write_all(files: &ExportedFiles, dir: &Path) -> anyhow::Result<()> {
    for (name, content) in files {
        ensure!(
            Path::new(name)
                .components()
                .all(|part| matches!(part, Component::Normal(_))),
            "{name:?} is not a file name: export the other stacks by name"
        );
        let path = dir.join(name);
        let is_free = path.symlink_metadata().is_err()
            || std::fs::read(&path).is_ok_and(|existing| existing == *content);
        ensure!(
            is_free,
            "{} already exists, so nothing was written: remove it, or choose another directory with --output",
            path.display()
        );
    }
    for (name, content) in files {
        write_private(&dir.join(name), content)?;
        print_line(escape::line(&dir.join(name).to_string_lossy()));
    }
    Ok(())
}

/// Loads a written file, and returns the ways in which it differs from the stack.
pub(crate) fn verify(stack: &Workload, dir: &Path) -> Vec<String> {
    let name = &stack.spec.name;
    let options = LoadOptions {
        files: vec![ComposeInput::File(dir.join(format!("{name}.yaml")))],
        stack_name: Some(name.clone()),
        ..LoadOptions::default()
    };
    let Ok(loaded) = shoal_compose::load(&options) else {
        return vec!["it has errors, which `shoal stack check` shows".to_owned()];
    };
    let written: Vec<_> = shoal_compose::convert(&loaded.model, name)
        .spec
        .services
        .iter()
        .map(comparable)
        .collect();
    let differing = stack
        .spec
        .services
        .iter()
        .filter(|service| !written.contains(&comparable(service)));
    differing
        .map(|service| {
            format!(
                "it cannot express every setting of {}; after the move, `shoal stack diff` shows which",
                service.name
            )
        })
        .collect()
}

/// Drops the parts of a spec that a deploy derives, or keeps from the running service.
fn comparable(service: &ServiceSpec) -> ServiceSpec {
    let mut service = ServiceSpec {
        template: normalized(&service.template),
        ..service.clone()
    };
    (
        service.template.container.image_digest,
        service.template.placement.platforms,
        service.template.force_update,
    ) = Default::default();
    service.settings.labels.remove(IMAGE_LABEL);
    service.settings.ingress_ports.sort();
    service
}

//! The report: what moves as it is, what will differ, and what cannot move.

use std::collections::BTreeSet;

use super::engine::Engine;
use super::group::{self, Group, Workload};
use super::survey::{Selection, Survey};
use super::{list, loose_ends, project, record};
use crate::client::ClusterClient;
use crate::exit::Exit;
use crate::render::output::{print_line, write_stdout};
use crate::render::{count_of, escape};

fn print(line: &str) {
    print_line(escape::line(line));
}

/// Prints one indented line for each text that is not empty.
fn print_facts(topic: &str, texts: impl IntoIterator<Item: AsRef<str>>) {
    for text in texts.into_iter().filter(|text| !text.as_ref().is_empty()) {
        print(&format!("  {topic:<9} {}", text.as_ref()));
    }
}

/// Prints the report. `cluster` is the Shoal cluster, or the reason why it is not checked.
pub(crate) async fn report(
    engine: &Engine,
    mut cluster: Result<ClusterClient, String>,
    selection: &Selection,
) -> anyhow::Result<Exit> {
    let is_overview = selection.project.is_none() && selection.names.is_empty();
    let mut records = record::read_all()?;
    records.retain(|record| record.is_from(engine));
    let problems = loose_ends::find(engine, &records).await?;
    if !problems.is_empty() {
        problems.iter().for_each(|problem| print(problem));
        return Ok(Exit::CheckFailed);
    }
    records
        .iter()
        .for_each(|record| print(&format!("{}: moved", list(record.names()))));
    let is_recorded = |name: &String| {
        records
            .iter()
            .any(|record| record.names().contains(name.as_str()))
    };
    if !is_overview && selection.names.iter().all(is_recorded) {
        return Ok(Exit::Success);
    }
    let has_projects = is_overview && print_project_hints(engine, None).await?;
    if is_overview && (has_projects || !records.is_empty()) && !engine.is_swarm_manager() {
        return Ok(Exit::Success);
    }

    let mut survey = Survey::read(engine, selection).await?;
    survey.check(engine, cluster.as_mut().ok(), selection).await?;
    let can_move = |group: &&Group| {
        group
            .all_blockers()
            .chain(&survey.nodes.blockers)
            .next()
            .is_none()
    };
    for group in &survey.groups {
        group
            .workloads
            .iter()
            .for_each(|workload| print_workload(workload, group));
        print_group(engine, group, selection);
    }
    if selection.project.is_some()
        && survey
            .groups
            .iter()
            .any(|group| group.all_blockers().next().is_some())
    {
        print_project_hints(engine, selection.names.first().map(String::as_str)).await?;
    }
    print_hosts(engine, &survey, cluster.err());
    let (movable, total) = (survey.groups.iter().filter(can_move).count(), survey.groups.len());
    print_line(match total {
        0 => format!(
            "\nthe Swarm has no services; end it with `{}`",
            engine.address.command("finish")
        ),
        _ => format!(
            "\n{movable} of {} can move; nothing was changed",
            count_of(total as u64, "group")
        ),
    });
    Ok(if movable == total {
        Exit::Success
    } else {
        Exit::CheckFailed
    })
}

/// `unchecked` is the reason why the report has no cluster.
fn print_hosts(engine: &Engine, survey: &Survey, unchecked: Option<String>) {
    print(&format!(
        "hosts: {}",
        list(
            survey
                .hosts
                .iter()
                .map(|host| format!("{}{}", host.name, if host.is_down { " (down)" } else { "" }))
                .collect::<BTreeSet<_>>()
        )
    ));
    print_facts("note", &survey.nodes.notes);
    print_facts("blocked", &survey.nodes.blockers);
    print_facts(
        "unchecked",
        unchecked.map(|reason| format!("agents, registry logins and Shoal's own names and ports: {reason}")),
    );
    if !survey.uninspected.is_empty() {
        print_facts(
            "unchecked",
            [format!(
                "anonymous volumes of {}: {} lacks the image",
                list(&survey.uninspected),
                engine.hostname()
            )],
        );
    }
}

fn print_workload(workload: &Workload, group: &Group) {
    let (services, findings) = (&workload.spec.services, &workload.findings);
    let verdict = match (
        findings.blockers.len(),
        group.all_blockers().count(),
        findings.differences.len(),
    ) {
        (1.., ..) => "cannot move",
        (_, 1.., _) => "is held up by its group",
        (.., 1..) => "moves, with differences",
        _ => "moves as it is",
    };
    print(&format!("{workload} {verdict}"));
    print_facts("services", [list(services.iter().map(|service| &service.name))]);
    print_facts("ports", [list(services.iter().flat_map(group::ports))]);
    let networks: BTreeSet<_> = services.iter().flat_map(group::networks).collect();
    let with_subnet = |name: &str| match group
        .objects
        .networks
        .values()
        .chain(&workload.spec.networks)
        .find(|spec| spec.name == name)
    {
        Some(spec) if spec.subnet.is_empty() => format!("{name} (new subnet)"),
        Some(spec) => format!("{name} (keeps {})", spec.subnet),
        None => name.to_owned(),
    };
    print_facts("networks", [list(networks.into_iter().map(with_subnet))]);
    let volumes: BTreeSet<_> = services.iter().flat_map(group::local_volumes).collect();
    print_facts(
        "volume",
        volumes
            .into_iter()
            .map(|volume| describe_volume(volume, workload, group)),
    );
    print_facts("differs", &findings.differences);
    print_facts("blocked", &findings.blockers);
}

fn describe_volume(volume: &str, workload: &Workload, group: &Group) -> String {
    let users: Vec<_> = group::services(&group.workloads)
        .filter(|service| group::local_volumes(service).any(|name| name == volume))
        .collect();
    if users
        .iter()
        .any(|service| service.settings.mode.scale().is_none())
    {
        return format!("{volume}: each node keeps its own copy");
    }
    let hosts = group.workloads.iter().flat_map(|workload| &workload.data_hosts);
    let live: BTreeSet<_> = hosts
        .filter(|(name, _)| users.iter().any(|service| service.name == **name))
        .flat_map(|(_, hosts)| hosts)
        .collect();
    let unused = list(
        workload
            .findings
            .copies
            .get(volume)
            .into_iter()
            .flatten()
            .filter(|host| !live.contains(host)),
    );
    let live = if live.is_empty() {
        "no task uses it".to_owned()
    } else {
        format!("live copy on {}", list(live))
    };
    format!(
        "{volume}: {live}{}{unused}",
        if unused.is_empty() {
            ""
        } else {
            "; unused copy on "
        }
    )
}

fn print_group(engine: &Engine, group: &Group, selection: &Selection) {
    if !group.ties.is_empty() {
        print(&format!(
            "{} move together, because they share {}",
            list(group.names()),
            list(&group.ties)
        ));
    }
    let secrets = list(group.objects.unknown_secrets().map(|secret| &secret.spec.name));
    print_facts("secrets", [&secrets]);
    print_facts("blocked", &group.blockers);
    let flags = [
        (" --read-secrets", !secrets.is_empty()),
        (" --with-registry-auth", selection.with_registry_auth),
        (
            " --discard-anonymous-volumes",
            selection.discard_anonymous_volumes,
        ),
    ];
    let flags: String = flags
        .into_iter()
        .filter_map(|(flag, is_set)| is_set.then_some(flag))
        .collect();
    if group.all_blockers().next().is_none() {
        print_facts(
            "command",
            [match selection.project {
                Some(_) => "shoal migrate move, with the same arguments".to_owned(),
                None => format!(
                    "{}{flags} {}",
                    engine.address.command("move"),
                    shell_words::join(group.names())
                ),
            }],
        );
    }
    print("");
}

/// Prints how to move the running Compose projects, or the named one. Returns whether there are any.
pub(crate) async fn print_project_hints(engine: &Engine, only: Option<&str>) -> anyhow::Result<bool> {
    let mut projects = project::read_all(engine).await?;
    projects.retain(|name, containers| {
        only.map_or_else(
            || containers.iter().any(project::ProjectContainer::is_running),
            |only| only == name,
        )
    });
    for (name, containers) in &projects {
        print(&format!(
            "project {name} on {} moves from its own files",
            engine.hostname()
        ));
        let newest = containers
            .last()
            .map_or("", |container| container.label("project.config_files"));
        let mut files: Vec<String> = newest.split(',').map(str::to_owned).collect();
        if let Some(yaml) = project::override_file(containers, engine.hostname()) {
            files.push(project::override_name(name));
            print_facts(
                "override",
                [format!(
                    "`{} {name}` writes this file, which keeps data directories and local images:",
                    engine.address.command("export")
                )],
            );
            write_stdout(&String::from_iter(
                yaml.lines()
                    .map(|line| format!("{:14}{}\n", "", escape::line(line))),
            ));
        }
        let arguments = files.iter().flat_map(|file| ["-c", file]).chain([name.as_str()]);
        print_facts(
            "command",
            [format!(
                "{} {}",
                engine.address.command("report"),
                shell_words::join(arguments)
            )],
        );
        print("");
    }
    Ok(!projects.is_empty())
}

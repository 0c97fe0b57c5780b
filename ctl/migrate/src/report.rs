//! The report: what moves as it is, what will differ, and what cannot move.

use std::collections::BTreeSet;

use shoal_client::api::ClusterClient;
use shoal_client::exit::Exit;
use shoal_terminal::render::output::{print_line, write_stdout};
use shoal_text::escape;
use shoal_text::words::count_of;

use crate::engine::{Engine, EngineAddress};
use crate::group::{self, Group, Workload};
use crate::observe::Observation;
use crate::plan::{self, MovePlan};
use crate::survey::{Selection, Survey};
use crate::{list, loose_ends, project, record};

fn print(line: &str) {
    print_line(escape::line(line));
}

/// The text of a report.
#[derive(Default)]
struct ReportText(String);

impl ReportText {
    fn line(&mut self, line: &str) {
        self.0 += &format!("{}\n", escape::line(line));
    }

    /// Adds one indented line for each text that is not empty.
    fn facts(&mut self, topic: &str, texts: impl IntoIterator<Item: AsRef<str>>) {
        for text in texts.into_iter().filter(|text| !text.as_ref().is_empty()) {
            self.line(&format!("  {topic:<9} {}", text.as_ref()));
        }
    }
}

/// Prints the report. `cluster` is the Shoal cluster, or the reason why it is not checked.
pub async fn report(
    engine: &Engine,
    mut cluster: anyhow::Result<ClusterClient>,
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

    let survey = Survey::read(engine, selection).await?;
    let observed = Observation::read(engine, cluster.as_mut().ok(), &survey, selection).await?;
    let plan = plan::for_move(survey, &observed, selection)?;
    write_stdout(&describe_groups(&plan, &engine.address, selection));
    let is_free = |group: &&Group| group.all_blockers().next().is_none();
    let (free, total) = (plan.groups.iter().filter(is_free).count(), plan.groups.len());
    if selection.project.is_some() && free < total {
        print_project_hints(engine, selection.names.first().map(String::as_str)).await?;
    }
    write_stdout(&describe_hosts(&plan, cluster.err()));
    let movable = if plan.nodes.blockers.is_empty() { free } else { 0 };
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

pub(crate) fn describe_groups(plan: &MovePlan, from: &EngineAddress, selection: &Selection) -> String {
    let mut text = ReportText::default();
    for group in &plan.groups {
        for workload in &group.workloads {
            add_workload(&mut text, workload, group);
        }
        add_group(&mut text, from, group, selection);
    }
    text.0
}

/// `unchecked` is the reason why the report has no cluster.
pub(crate) fn describe_hosts(plan: &MovePlan, unchecked: Option<anyhow::Error>) -> String {
    let mut text = ReportText::default();
    let hosts = plan
        .hosts
        .iter()
        .map(|host| format!("{}{}", host.name, if host.is_down { " (down)" } else { "" }));
    text.line(&format!("hosts: {}", list(BTreeSet::from_iter(hosts))));
    text.facts("note", &plan.nodes.notes);
    text.facts("blocked", &plan.nodes.blockers);
    text.facts(
        "unchecked",
        unchecked
            .map(|reason| format!("agents, registry logins and Shoal's own names and ports: {reason:#}")),
    );
    let findings = || {
        plan.groups
            .iter()
            .flat_map(|group| &group.workloads)
            .map(|workload| &workload.findings)
    };
    for (topic, services) in [
        (
            "anonymous volumes",
            list(findings().flat_map(|found| &found.uninspected)),
        ),
        (
            "local images",
            list(findings().flat_map(|found| found.uncompared.keys())),
        ),
    ] {
        text.facts(
            "unchecked",
            (!services.is_empty())
                .then(|| format!("{topic} of {services}: that needs an agent on each host")),
        );
    }
    text.0
}

fn add_workload(text: &mut ReportText, workload: &Workload, group: &Group) {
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
    text.line(&format!("{workload} {verdict}"));
    text.facts("services", [list(services.iter().map(|service| &service.name))]);
    text.facts("ports", [list(services.iter().flat_map(group::ports))]);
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
    text.facts("networks", [list(networks.into_iter().map(with_subnet))]);
    let volumes: BTreeSet<_> = services.iter().flat_map(group::local_volumes).collect();
    text.facts(
        "volume",
        volumes
            .into_iter()
            .map(|volume| describe_volume(volume, workload, group)),
    );
    text.facts("differs", &findings.differences);
    text.facts("blocked", &findings.blockers);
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
    let is_running = users
        .iter()
        .any(|service| service.settings.mode.scale() != Some(0));
    let (used, others) = match list(live) {
        hosts if hosts.is_empty() => ("no task uses it".to_owned(), "copy"),
        hosts if is_running => (format!("live copy on {hosts}"), "unused copy"),
        hosts => (
            format!("no task uses it; the next one gets the copy on {hosts}"),
            "unused copy",
        ),
    };
    match unused.is_empty() {
        true => format!("{volume}: {used}"),
        false => format!("{volume}: {used}; {others} on {unused}"),
    }
}

fn add_group(text: &mut ReportText, from: &EngineAddress, group: &Group, selection: &Selection) {
    if !group.ties.is_empty() {
        text.line(&format!(
            "{} move together, because they share {}",
            list(group.names()),
            list(&group.ties)
        ));
    }
    let secrets = list(group.objects.unknown_secrets().map(|secret| &secret.spec.name));
    text.facts("secrets", [&secrets]);
    text.facts("blocked", &group.blockers);
    let flags = [
        (" --read-secrets", !secrets.is_empty()),
        (" --with-registry-auth", selection.with_registry_auth),
    ];
    let flags: String = flags
        .into_iter()
        .filter_map(|(flag, is_set)| is_set.then_some(flag))
        .collect();
    if group.all_blockers().next().is_none() {
        text.facts(
            "command",
            [match selection.project {
                Some(_) => "shoal migrate move, with the same arguments".to_owned(),
                None => format!(
                    "{}{flags}{} {}",
                    from.command("move"),
                    selection.choices.flags_for(group),
                    shell_words::join(group.names())
                ),
            }],
        );
    }
    text.line("");
}

/// Prints how to move the running Compose projects, or the named one. Returns whether there are any.
pub async fn print_project_hints(engine: &Engine, only: Option<&str>) -> anyhow::Result<bool> {
    let mut projects = project::read_all(engine).await?;
    projects.retain(|name, containers| {
        only.map_or_else(
            || containers.iter().any(project::ProjectContainer::is_running),
            |only| only == name,
        )
    });
    let mut text = ReportText::default();
    for (name, containers) in &projects {
        text.line(&format!(
            "project {name} on {} moves from its own files",
            engine.hostname()
        ));
        let newest = containers
            .last()
            .map_or("", |container| container.label("project.config_files"));
        let mut files: Vec<String> = newest.split(',').map(str::to_owned).collect();
        if let Some(yaml) = project::override_file(containers, engine.hostname()) {
            files.push(project::override_name(name));
            text.facts(
                "override",
                [format!(
                    "`{} {name}` writes this file, which keeps data directories and local images:",
                    engine.address.command("export")
                )],
            );
            yaml.lines()
                .for_each(|line| text.line(&format!("{:14}{line}", "")));
        }
        let arguments = files.iter().flat_map(|file| ["-c", file]).chain([name.as_str()]);
        text.facts(
            "command",
            [format!(
                "{} {}",
                engine.address.command("report"),
                shell_words::join(arguments)
            )],
        );
        text.line("");
    }
    write_stdout(&text.0);
    Ok(!projects.is_empty())
}

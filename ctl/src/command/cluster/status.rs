//! `shoal cluster status`: prints the cluster's health, object counts and managers.

use clap::Args;
use serde_json::json;
use shoal_proto::object::health::Problem;

use super::spare;
use crate::client::{ClusterStatus, ManagerRow, PausedRestore};
use crate::command::warn;
use crate::exit::{Exit, ExitError};
use crate::render::legacy::{Output, with_old_keys};
use crate::render::output::{Format, FormatArgs, write_stdout};
use crate::render::table::{Table, time_ago};
use crate::render::{escape, inspect};
use crate::session::Session;

/// Arguments of `cluster status`.
#[derive(Debug, Args)]
pub struct ClusterStatusArgs {
    /// Exit with code 8 if anything needs attention. Without quorum, the exit code is always 6
    #[arg(long)]
    check: bool,
    #[command(flatten)]
    output: FormatArgs,
}

pub(super) async fn run(session: &Session, args: ClusterStatusArgs) -> anyhow::Result<Exit> {
    let status = session.cluster().await?.status().await?;
    if args.output.format == Format::Json {
        write_stdout(&format!("{}\n", to_json(&status)));
    } else {
        write_stdout(
            &[
                health_report(&status),
                summary(&status),
                managers(&status.managers),
            ]
            .concat(),
        );
        write_stdout(&status.paused.as_ref().map(pause_report).unwrap_or_default());
        warn(&status.warnings);
    }
    match status.health {
        _ if status.quorum_lost => Ok(Exit::NoManager),
        Some(health) if args.check && health.state.is_problem() => Ok(Exit::CheckFailed),
        None if args.check => Err(ExitError::with(
            Exit::Failure,
            "the leader is too old to report health: upgrade every manager (`shoal version` lists them)",
        )),
        _ => Ok(Exit::Success),
    }
}

fn health_report(status: &ClusterStatus) -> String {
    let Some(health) = &status.health else {
        return String::new();
    };
    let heading = format!("Health:    {}\n", escape::line(&health.to_string()));
    if status.problems.is_empty() {
        return heading;
    }
    let mut table = Table::new(&["PROBLEM", "HEALTH", "SINCE", "REASON"]);
    for Problem { kind, name, health } in &status.problems {
        table.row(vec![
            format!("{kind} {name}"),
            health.state.to_string(),
            time_ago(health.since),
            health.reason.clone(),
        ]);
    }
    format!("{heading}\n{}\n", table.render())
}

fn summary(status: &ClusterStatus) -> String {
    // Without quorum, the counts date from the last time there was one.
    let suffix = if status.quorum_lost { " (last known)" } else { "" };
    let fault_tolerance = match status.tolerated_manager_failures {
        _ if status.quorum_lost => "no quorum".to_owned(),
        count => format!("failures tolerated: {count}"),
    };
    // Spare capacity is only meaningful if the cluster has no other problems.
    let spare = status.spare.as_ref().filter(|_| status.problems.is_empty());
    let lines = [
        ("Cluster:", Some(status.id.clone())),
        (
            "Nodes:",
            Some(format!("{} ready of {}{suffix}", status.nodes.0, status.nodes.1)),
        ),
        (
            "Services:",
            Some(format!(
                "{}, {} tasks running{suffix}",
                status.services, status.tasks_running
            )),
        ),
        (
            "Managers:",
            Some(format!("{}; {fault_tolerance}", status.managers.len())),
        ),
        ("Spare:", spare.map(spare::format_line)),
        (
            "Autolock:",
            status
                .autolock
                .then(|| "managers need the unlock key to start".to_owned()),
        ),
        (
            "Root CA:",
            status
                .ca
                .rotation
                .as_ref()
                .map(|progress| format!("rotating, {progress}")),
        ),
        ("Level:", Some(status.level.to_string())),
    ];
    lines
        .into_iter()
        .filter_map(|(label, text)| Some(format!("{label:<11}{}\n", text?)))
        .collect()
}

fn managers(managers: &[ManagerRow]) -> String {
    let mut table = Table::new(&["MANAGER", "ADDRESS", "STATUS", "VERSION"]);
    for manager in managers {
        let state = match manager {
            ManagerRow { disk_full: true, .. } => "disk full",
            ManagerRow { leader: true, .. } => "leader",
            ManagerRow { reachable: false, .. } => "unreachable",
            ManagerRow { voter: true, .. } => "reachable",
            _ => "learner",
        };
        table.row(vec![
            manager.hostname.clone(),
            manager.addr.clone(),
            state.to_owned(),
            manager.version.clone(),
        ]);
    }
    format!("\n{}", table.render())
}

fn pause_report(paused: &PausedRestore) -> String {
    let heading = format!(
        "\n\
         Scheduling is paused after the restore of a backup from {}. Run `shoal cluster resume` to resume \
         it.\n",
        inspect::time(paused.backup_at)
    );
    if paused.differences.is_empty() {
        return heading;
    }
    let mut table = Table::new(&["NODE", "DIFFERENCE FROM THE BACKUP"]);
    for (node, description) in &paused.differences {
        table.row(vec![node.clone(), description.clone()]);
    }
    format!("{heading}\n{}", table.render())
}

fn pause_json(paused: &PausedRestore) -> serde_json::Value {
    let differences = paused
        .differences
        .iter()
        .map(|(node, text)| json!({"Node": node, "Description": text}));
    json!({
        "BackupAt": inspect::time(paused.backup_at),
        "RestoredAt": inspect::time(paused.restored_at),
        "Differences": differences.collect::<Vec<_>>(),
    })
}

fn to_json(status: &ClusterStatus) -> serde_json::Value {
    let manager = |m: &ManagerRow| json!({"NodeID": m.node, "Hostname": m.hostname, "Addr": m.addr, "Leader": m.leader, "Reachable": m.reachable, "Voter": m.voter, "DiskFull": m.disk_full, "Version": m.version});
    let problem = |entry: &Problem| json!({"Kind": entry.kind, "Name": entry.name, "Health": inspect::health(&entry.health)});
    let object = json!({
        "ID": status.id,
        "Health": status.health.as_ref().map(inspect::health),
        "Problems": status.problems.iter().map(problem).collect::<Vec<_>>(),
        "QuorumLost": status.quorum_lost,
        "Index": status.index,
        "AgeMs": status.age_ms,
        "NodesReady": status.nodes.0,
        "Nodes": status.nodes.1,
        "Services": status.services,
        "TasksRunning": status.tasks_running,
        "ToleratedFailures": status.tolerated_manager_failures,
        "Managers": status.managers.iter().map(manager).collect::<Vec<_>>(),
        "Level": status.level,
        "Paused": status.paused.as_ref().map(pause_json),
        "Autolock": status.autolock,
        "RootRotation": status.ca.rotation,
        "Warnings": status.warnings,
        "Spare": status.spare.as_ref().map(spare::to_json),
    });
    with_old_keys(Output::Cluster, object)
}

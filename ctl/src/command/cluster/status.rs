//! `shoal cluster status`: prints the cluster's health, object counts and managers.

use clap::Args;
use serde_json::json;
use shoal_client::api::{ClusterStatus, ManagerRow, PausedRestore};
use shoal_client::exit::Exit;
use shoal_client::inspect;
use shoal_client::session::Session;
use shoal_client::view::time_ago;
use shoal_proto::object::health::Problem;
use shoal_proto::time::Timestamp;
use shoal_terminal::render::output::{Format, FormatArgs, print_line, write_stdout};
use shoal_terminal::render::table;
use shoal_text::escape;
use shoal_text::values::format_duration;
use shoal_text::words::count_of;

use super::spare;
use crate::command::warn;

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
        print_line(to_json(&status));
    } else {
        write_stdout(&(health_report(&status) + &summary(&status) + &managers_table(&status.managers)));
        write_stdout(&status.spare.as_ref().map(spare::format_note).unwrap_or_default());
        write_stdout(&status.paused.as_ref().map(pause_report).unwrap_or_default());
        warn(&status.warnings);
    }
    match status.health {
        _ if status.quorum_lost => Ok(Exit::NoManager),
        Some(health) if args.check && health.state.is_problem() => Ok(Exit::CheckFailed),
        None if args.check => anyhow::bail!("the manager has reported no health: run this again"),
        _ => Ok(Exit::Success),
    }
}

/// Formats the `Health:` line and the table of problems. Empty if the leader does not report health.
fn health_report(status: &ClusterStatus) -> String {
    let Some(health) = &status.health else {
        return String::new();
    };
    let heading = format!("Health:    {}\n", escape::line(&health.to_string()));
    if status.problems.is_empty() {
        return heading;
    }
    let rows = status.problems.iter().map(|Problem { kind, name, health }| {
        let (state, since) = (health.state.to_string(), time_ago(health.since));
        [format!("{kind} {name}"), state, since, health.reason.clone()]
    });
    let table = table::render(&["PROBLEM", "HEALTH", "SINCE", "REASON"], rows);
    format!("{heading}\n{table}\n")
}

/// Formats the labelled lines from `Cluster:` to `Version:`.
fn summary(status: &ClusterStatus) -> String {
    // Without quorum, the counts date from the last time there was one.
    let suffix = if status.quorum_lost { " (last known)" } else { "" };
    let (ready, nodes) = status.nodes;
    let reachable = status.managers.iter().filter(|m| m.reachable).count();
    let tolerance = match status.tolerated_manager_failures {
        _ if status.quorum_lost => "no quorum".to_owned(),
        count => format!("tolerates {}", count_of(count, "failure")),
    };
    let mut out = String::new();
    let mut line = |label: &str, text: &str| out.push_str(&format!("{label:<11}{text}\n"));
    line("Cluster:", &status.id);
    line("Nodes:", &format!("{ready} of {nodes} ready{suffix}"));
    line("Services:", &format!("{}{suffix}", status.services));
    line("Tasks:", &format!("{} running{suffix}", status.tasks_running));
    let managers = format!("{reachable} of {} reachable, {tolerance}", status.managers.len());
    line("Managers:", &managers);
    // Spare capacity is only meaningful if the cluster has no other problems.
    if let Some(spare) = status.spare.as_ref().filter(|_| status.problems.is_empty()) {
        line("Spare:", &spare::format_line(spare));
    }
    if status.heartbeat_period_ms != status.spec.heartbeat_period_ms {
        let period = format_duration(status.heartbeat_period_ms);
        line(
            "Heartbeat:",
            &format!("every {period}, because of the cluster's size"),
        );
    }
    if status.autolock {
        line("Autolock:", "managers need the unlock key to start");
    }
    if let Some(progress) = &status.ca.rotation {
        line("Root CA:", &format!("rotating, {progress}"));
    }
    line("Version:", &format!("compatibility level {}", status.level));
    out
}

fn managers_table(managers: &[ManagerRow]) -> String {
    let rows = managers.iter().map(|manager| {
        let state = match manager {
            ManagerRow { disk_full: true, .. } => "disk full",
            ManagerRow { leader: true, .. } => "leader",
            ManagerRow { reachable: false, .. } => "unreachable",
            ManagerRow { voter: true, .. } => "reachable",
            _ => "learner",
        };
        [manager.hostname.as_str(), &manager.addr, state, &manager.version]
    });
    let table = table::render(&["MANAGER", "ADDRESS", "STATUS", "VERSION"], rows);
    format!("\n{table}")
}

/// Formats the notice that scheduling is paused after a restore, with the nodes' differences from the backup.
fn pause_report(paused: &PausedRestore) -> String {
    let heading = format!(
        "\n\
         Scheduling is paused after the restore of a backup from {}. Run `shoal cluster resume` to resume \
         it.\n",
        inspect::time(Timestamp::from_ms(paused.backup_at_ms))
    );
    if paused.differences.is_empty() {
        return heading;
    }
    let rows = paused
        .differences
        .iter()
        .map(|entry| [&entry.node, &entry.description]);
    let table = table::render(&["NODE", "DIFFERENCE FROM THE BACKUP"], rows);
    format!("{heading}\n{table}")
}

fn pause_json(paused: &PausedRestore) -> serde_json::Value {
    let differences = paused.differences.iter();
    let differences = differences.map(|entry| json!({"Node": entry.node, "Description": entry.description}));
    json!({
        "BackupAt": inspect::time(Timestamp::from_ms(paused.backup_at_ms)),
        "RestoredAt": inspect::time(Timestamp::from_ms(paused.restored_at_ms)),
        "Differences": differences.collect::<Vec<_>>(),
    })
}

/// Returns the JSON output.
fn to_json(status: &ClusterStatus) -> serde_json::Value {
    let manager = |m: &ManagerRow| json!({"NodeID": m.node, "Hostname": m.hostname, "Addr": m.addr, "Leader": m.leader, "Reachable": m.reachable, "Voter": m.voter, "DiskFull": m.disk_full, "Version": m.version});
    let problem = |entry: &Problem| json!({"Kind": entry.kind, "Name": entry.name, "Health": inspect::health(&entry.health)});
    json!({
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
        "HeartbeatPeriodMs": status.heartbeat_period_ms,
        "Paused": status.paused.as_ref().map(pause_json),
        "Autolock": status.autolock,
        "RootRotation": status.ca.rotation,
        "Warnings": status.warnings,
        "Spare": status.spare.as_ref().map(spare::to_json),
    })
}

//! `shoal version` and `shoal cluster upgrade`.

use clap::Args;
use serde_json::json;
use shoal_proto::level;

use super::warn;
use crate::client::{ClusterStatus, NodeRow};
use crate::exit::Exit;
use crate::render::output::{Format, FormatArgs, write_stdout};
use crate::render::table::Table;
use crate::session::Session;

/// Arguments of `version`.
#[derive(Debug, Args)]
pub struct VersionArgs {
    #[command(flatten)]
    output: FormatArgs,
}

/// Arguments of `cluster upgrade`.
#[derive(Debug, Args)]
pub struct UpgradeArgs {
    /// Raise the cluster's level, which enables the new features. Managers cannot be downgraded afterwards
    #[arg(long)]
    finish: bool,
}

/// Prints the client's version even if no manager responds.
pub(crate) async fn run(session: &Session, args: &VersionArgs) -> anyhow::Result<Exit> {
    let status = async { session.cluster().await?.status().await }.await;
    let cluster_status = status.as_ref().ok();
    if args.output.format == Format::Json {
        let managers = cluster_status.iter().flat_map(|status| &status.managers);
        let managers: Vec<_> = managers
            .map(|one| json!({"Hostname": one.hostname, "Version": one.version}))
            .collect();
        let client = json!({"Version": level::VERSION, "Level": level::CURRENT});
        let cluster = cluster_status.map(|status| json!({"Level": status.level, "Managers": managers}));
        write_stdout(&format!("{}\n", json!({"Client": client, "Cluster": cluster})));
    } else {
        write_stdout(&format!(
            "Client:    {} (level {})\n",
            level::VERSION,
            level::CURRENT
        ));
        write_stdout(&cluster_status.map(cluster_versions).unwrap_or_default());
    }
    status.map(|_| Exit::Success)
}

fn cluster_versions(status: &ClusterStatus) -> String {
    let mut table = Table::new(&["MANAGER", "VERSION"]);
    for manager in &status.managers {
        let note = if manager.reachable { "" } else { " (unreachable)" };
        table.row(vec![
            manager.hostname.clone(),
            format!("{}{note}", manager.version),
        ]);
    }
    format!("Cluster:   level {}\n\n{}", status.level, table.render())
}

/// Returns the version of a node's agent, followed by the version of its manager if the two differ.
pub(super) fn node_version(row: &NodeRow) -> String {
    match (
        agent_version(row),
        row.manager.as_ref().map(|manager| manager.version.as_str()),
    ) {
        ("", manager) => manager.unwrap_or_default().to_owned(),
        (agent, Some(manager)) if manager != agent => format!("{agent} (manager {manager})"),
        (agent, _) => agent.to_owned(),
    }
}

pub(super) fn agent_version(row: &NodeRow) -> &str {
    row.node
        .status
        .description
        .as_ref()
        .map_or("", |description| &description.agent_version)
}

pub(super) async fn upgrade(session: &Session, args: &UpgradeArgs) -> anyhow::Result<Exit> {
    let mut cluster = session.cluster().await?;
    if args.finish {
        cluster.finish_upgrade().await?;
    }
    let status = cluster.status().await?;
    write_stdout(&cluster_versions(&status));
    write_stdout(if status.level < level::CURRENT.into() {
        "\nThe upgrade is not finished. When every manager runs the new version, run `shoal cluster upgrade --finish`.\n"
    } else {
        "\nThe upgrade is finished.\n"
    });
    let nodes = cluster.nodes(Vec::new()).await?;
    let mismatched = nodes
        .iter()
        .filter(|row| !["", level::VERSION].contains(&agent_version(row)));
    warn(
        &mismatched
            .map(|row| format!("the agent on {} runs {}", row.node.name(), agent_version(row)))
            .collect::<Vec<_>>(),
    );
    Ok(Exit::Success)
}

//! `shoal version` and `shoal cluster upgrade`: print the release versions and the compatibility level.
//!
//! The cluster's level determines which features are enabled. `cluster upgrade --finish` raises it once every
//! manager runs the new release.

use clap::Args;
use serde_json::json;
use shoal_client::api::ClusterStatus;
use shoal_client::exit::Exit;
use shoal_client::session::Session;
use shoal_client::view::node::agent_version;
use shoal_proto::level;
use shoal_terminal::render::output::{Format, FormatArgs, print_line, write_stdout};
use shoal_terminal::render::table;

use super::warn;

/// Arguments of `version`.
#[derive(Debug, Args)]
pub struct VersionArgs {
    #[command(flatten)]
    output: FormatArgs,
}

/// Prints the client's version even if no manager responds.
pub(crate) async fn run(session: &Session, args: &VersionArgs) -> anyhow::Result<Exit> {
    let status = async { session.cluster().await?.status().await }.await;
    let cluster_status = status.as_ref().ok();
    if args.output.format == Format::Json {
        let managers = cluster_status.iter().flat_map(|status| &status.managers);
        let managers: Vec<_> = managers
            .map(|manager| json!({"Hostname": manager.hostname, "Version": manager.version}))
            .collect();
        let client = json!({"Version": level::VERSION, "Level": level::CURRENT});
        let cluster = cluster_status.map(|status| json!({"Level": status.level, "Managers": managers}));
        print_line(json!({"Client": client, "Cluster": cluster}));
    } else {
        print_line(format!(
            "Client:    {} (level {})",
            level::VERSION,
            level::CURRENT
        ));
        write_stdout(&cluster_status.map(cluster_versions).unwrap_or_default());
    }
    status.map(|_| Exit::Success)
}

fn cluster_versions(status: &ClusterStatus) -> String {
    let rows = status.managers.iter().map(|manager| {
        let note = if manager.reachable { "" } else { " (unreachable)" };
        [manager.hostname.clone(), format!("{}{note}", manager.version)]
    });
    let table = table::render(&["MANAGER", "VERSION"], rows);
    format!("Cluster:   level {}\n\n{table}", status.level)
}

/// Prints the progress of an upgrade, after raising the level if `finish` is set.
pub(super) async fn print_upgrade(session: &Session, finish: bool) -> anyhow::Result<Exit> {
    let mut cluster = session.cluster().await?;
    if finish {
        warn(&cluster.finish_upgrade().await?);
    }
    let status = cluster.status().await?;
    write_stdout(&cluster_versions(&status));
    let is_finished = status.level >= level::CURRENT.into();
    // An older leader raises the level only to its own, and reports success.
    anyhow::ensure!(
        is_finished || !finish,
        "the leading manager is too old for level {}: install {} on every manager, then run this again",
        level::CURRENT,
        level::VERSION
    );
    write_stdout(if is_finished {
        "\nThe upgrade is finished.\n"
    } else {
        "\nThe upgrade is not finished. When every manager runs the new version, run `shoal cluster upgrade --finish`.\n"
    });
    if finish && let Err(error) = super::cluster::encryption::wait(&mut cluster).await {
        warn(&[format!("{error:#}")]);
    }
    for row in cluster.nodes(Vec::new()).await? {
        let version = agent_version(&row);
        if !["", level::VERSION].contains(&version) {
            warn(&[format!("the agent on {} runs {version}", row.node.name())]);
        }
    }
    Ok(Exit::Success)
}

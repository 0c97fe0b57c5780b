//! `shoal service scale`, and the check of a scale to zero that it shares with `service update`.

use std::io::IsTerminal as _;

use clap::Args;
use shoal_client::api::ClusterClient;
use shoal_client::exit::{Exit, usage_error};
use shoal_client::session::Session;
use shoal_proto::object::service::Service;
use shoal_terminal::confirm;
use shoal_terminal::wait::{self, Goal, WaitArgs};

use crate::command::warn;

/// Arguments of `service scale`.
#[derive(Debug, Args)]
pub struct ScaleArgs {
    /// Services and their new replica counts
    #[arg(required = true, value_name = "SERVICE=REPLICAS")]
    pub(crate) scales: Vec<String>,
    #[command(flatten)]
    pub(super) wait: WaitArgs,
}

pub(super) async fn run(session: &Session, args: ScaleArgs) -> anyhow::Result<Exit> {
    let mut scales = Vec::new();
    for text in &args.scales {
        let parsed = text
            .split_once('=')
            .and_then(|(service, replicas)| Some((service.to_owned(), replicas.parse::<u64>().ok()?)));
        let invalid = || format!("invalid scale {text:?}: expected SERVICE=REPLICAS, such as web=5");
        scales.push(parsed.ok_or_else(|| usage_error(invalid()))?);
    }
    let mut cluster = session.cluster().await?;
    let (mut ids, mut emptied) = (Vec::new(), Vec::new());
    for (name, replicas) in &scales {
        let service = cluster.service(name).await?.row.service;
        ids.push(service.id.to_string());
        emptied.extend((*replicas == 0).then_some(service));
    }
    confirm_data_loss(&mut cluster, &Vec::from_iter(&emptied)).await?;
    let response = cluster.scale(&scales).await?;
    warn(&response.warnings);
    for (service, replicas) in &scales {
        args.wait
            .print_accepted(&format!("{service} scaled to {replicas}\n"));
    }
    wait::services(&mut cluster, ids, Goal::Settled, args.wait).await
}

/// Asks before a scale to zero discards anonymous volumes, because a person may take it for a pause. Without a terminal it
/// only warns, because scripts for Swarm rely on the scale.
pub(super) async fn confirm_data_loss(
    cluster: &mut ClusterClient,
    services: &[&Service],
) -> anyhow::Result<()> {
    let mut services = services.to_vec();
    services.retain(|service| service.settings.mode.scale().is_some());
    if services.is_empty() {
        return Ok(());
    }
    let losses = match cluster.anonymous_volumes(&services).await {
        Ok(volumes) => Vec::from_iter(
            volumes
                .iter()
                .map(|volume| format!("{volume}; a named volume would keep them")),
        ),
        // The scale needs neither the right to list volumes, nor a manager that can.
        Err(error) => vec![format!("cannot check for anonymous volumes: {error:#}")],
    };
    warn(&losses);
    if losses.is_empty() || !std::io::stdin().is_terminal() {
        return Ok(());
    }
    confirm::prompt("A scale to zero deletes anonymous volumes").await
}

//! `shoal service scale`.

use clap::Args;
use shoal_client::exit::{Exit, usage_error};
use shoal_client::session::Session;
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
    let mut ids = Vec::new();
    for (name, _) in &scales {
        ids.push(cluster.service(name).await?.row.service.id.to_string());
    }
    let response = cluster.scale(&scales).await?;
    warn(&response.warnings);
    for (service, replicas) in &scales {
        args.wait
            .print_accepted(&format!("{service} scaled to {replicas}\n"));
    }
    wait::services(&mut cluster, ids, Goal::Settled, args.wait).await
}

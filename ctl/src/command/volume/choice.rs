//! `shoal volume use`.

use clap::Args;
use clap::builder::NonEmptyStringValueParser;
use shoal_client::api::volume::UseVolumesRequest;
use shoal_client::exit::Exit;
use shoal_client::session::Session;
use shoal_terminal::wait::{self, Goal, WaitArgs};

pub(super) const HELP: &str = "\
A task waits if its volume is missing, stale or was created again, and `shoal why SERVICE` then lists the copies. Tasks
that run on another copy stop, and start on the chosen one. No data is copied or deleted.

Examples:
  shoal volume use --node h2 shop_data
  shoal volume use --empty --node h1 shop_cache
  shoal volume use --node h2 shop:/srv/db    # after you have copied the files of a host path to h2";

/// Arguments of `volume use`.
#[derive(Debug, Args)]
pub struct VolumeUseArgs {
    /// Node that has the copy to use
    #[arg(long, value_parser = NonEmptyStringValueParser::new())]
    node: String,
    /// Node that has the copy to give up, if replicas use several
    #[arg(long, value_name = "NODE")]
    from: Option<String>,
    /// Start with an empty volume, on a node that has no copy
    #[arg(long)]
    empty: bool,
    #[command(flatten)]
    wait: WaitArgs,
    /// Volume names. To change the node, name all volumes of a service together
    #[arg(required = true, value_name = "VOLUME")]
    pub(super) volumes: Vec<String>,
}

pub(super) async fn run(session: &Session, args: VolumeUseArgs) -> anyhow::Result<Exit> {
    let wait = args.wait;
    wait.run(async {
        let mut cluster = session.cluster().await?;
        let request = UseVolumesRequest {
            names: args.volumes.clone(),
            node: args.node,
            from: args.from.unwrap_or_default(),
            empty: args.empty,
            ..UseVolumesRequest::default()
        };
        let services = cluster.use_volumes(request).await?;
        wait.print_accepted(&format!("{}\n", args.volumes.join("\n")));
        wait::services(&mut cluster, services, Goal::Running, wait).await
    })
    .await
}

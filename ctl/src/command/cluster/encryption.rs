//! Waits for a running cluster to switch to encrypted traffic between its nodes.

use std::time::Duration;

use shoal_client::api::ClusterClient;
use shoal_client::exit::{Exit, ExitError};

/// The nodes need about five seconds to exchange keys and prove their paths.
const TIMEOUT: Duration = Duration::from_secs(45);

/// Returns once the encryption that the cluster's setting asks for is in force.
pub(crate) async fn wait(cluster: &mut ClusterClient) -> anyhow::Result<()> {
    let switched =
        shoal_hosts::setup::retry(TIMEOUT, async || match cluster.status().await?.encryption_wait {
            Some(cause) => Err(anyhow::anyhow!(
                "{cause}. The cluster switches by itself afterwards"
            )),
            None => Ok(()),
        });
    switched
        .await
        .map_err(|error| ExitError::with(Exit::TimedOut, format!("{error:#}")))
}

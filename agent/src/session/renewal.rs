//! Renews the node's certificate at half its lifetime or when the root CAs change, through any manager that
//! responds. The old certificate stays in use until the renewal succeeds.

use std::time::Duration;

use shoal_proto::identity::renew;

use super::Link;
use crate::clock;

/// Maximum sleep between checks of the wall clock, because the host may be suspended in the meantime.
const LOOK_AGAIN_MS: u64 = 600_000;
/// Initial retry delay. It doubles after each failure, up to `RETRY_LONGEST_MS`.
const RETRY_FIRST_MS: u64 = 2_000;
const RETRY_LONGEST_MS: u64 = 60_000;

pub(super) async fn run(link: Link) {
    loop {
        tokio::select! {
            () = half_life(&link) => {}
            () = link.renew.notified() => {}
        }
        let before = link.live.load().roots().digest();
        let mut retry_ms = RETRY_FIRST_MS;
        while !with_anybody(&link).await {
            // Add jitter: a root rotation reaches all nodes at once, and the leader's signing rate is
            // limited.
            tokio::time::sleep(Duration::from_millis(rand::random_range(retry_ms / 2..=retry_ms))).await;
            retry_ms = (retry_ms * 2).min(RETRY_LONGEST_MS);
        }
        if link.live.load().roots().digest() != before {
            // Renew once more. That request confirms to the leader that the new roots are stored on disk.
            link.renew.notify_one();
        }
    }
}

async fn half_life(link: &Link) {
    while let left_ms @ 1.. = link.live.load().certificate().renew_at().ms_since(clock::wall()) {
        tokio::time::sleep(Duration::from_millis(left_ms.min(LOOK_AGAIN_MS))).await;
    }
}

async fn with_anybody(link: &Link) -> bool {
    for address in link.candidates() {
        if now(link, &address).await {
            return true;
        }
    }
    false
}

/// Renews the certificate through the manager at `address`. Returns whether it succeeded.
pub(super) async fn now(link: &Link, address: &str) -> bool {
    let renewed = async {
        let channel = link.dial(address).await?;
        let renewed = renew(channel, &link.live.load())
            .await
            .map_err(|error| error.to_string())?;
        link.folder
            .write_certificate(&renewed.credentials)
            .map_err(|error| error.to_string())?;
        link.live.swap(renewed.credentials);
        link.keep_managers(renewed.managers);
        Ok::<_, String>(())
    };
    match renewed.await {
        Ok(()) => {
            tracing::info!(address, "certificate renewed");
            true
        }
        Err(error) => {
            tracing::warn!(address, error, "certificate could not be renewed");
            false
        }
    }
}

//! Renews the node's certificate at half its lifetime or when the root CAs change, through any manager that
//! responds. The old certificate stays in use until the renewal succeeds.

use std::time::Duration;

use shoal_identity::renew;

use super::SessionContext;
use super::backoff::Backoff;
use crate::clock;

/// Maximum sleep between checks of the wall clock, because the host may be suspended in the meantime.
const CLOCK_CHECK_INTERVAL_MS: u64 = 600_000;

/// Renews the certificate whenever it is due or `context.renew` is notified, and retries with backoff.
pub(super) async fn run(context: SessionContext) {
    loop {
        tokio::select! {
            () = wait_until_due(&context) => {}
            () = context.renew.notified() => {}
        }
        let old_roots = context.credentials.load().roots().digest();
        let mut backoff = Backoff::RENEWAL;
        while !renew_with_any_manager(&context).await {
            backoff.sleep().await;
        }
        if context.credentials.load().roots().digest() != old_roots {
            // Renew once more. That request confirms to the leader that the new roots are stored on disk.
            context.renew.notify_one();
        }
    }
}

async fn wait_until_due(context: &SessionContext) {
    let renew_at = || context.credentials.load().certificate().renew_at();
    loop {
        let remaining_ms = renew_at().ms_since(clock::wall());
        if remaining_ms == 0 {
            return;
        }
        tokio::time::sleep(Duration::from_millis(remaining_ms.min(CLOCK_CHECK_INTERVAL_MS))).await;
    }
}

async fn renew_with_any_manager(context: &SessionContext) -> bool {
    for address in context.candidates() {
        if renew_with(context, &address).await {
            return true;
        }
    }
    false
}

/// Renews the certificate through the manager at `address`. Returns whether it succeeded.
pub(super) async fn renew_with(context: &SessionContext, address: &str) -> bool {
    let renewed = async {
        let channel = context.dial(address).await?;
        let renewed = renew(channel, &context.credentials.load()).await?;
        context.identity_dir.write_certificate(&renewed.credentials)?;
        context.credentials.swap(renewed.credentials);
        context.save_managers(renewed.managers);
        anyhow::Ok(())
    };
    match renewed.await {
        Ok(()) => {
            tracing::info!(address, "certificate renewed");
            true
        }
        Err(error) => {
            tracing::warn!(
                address,
                error = error.to_string(),
                "failed to renew the certificate"
            );
            false
        }
    }
}

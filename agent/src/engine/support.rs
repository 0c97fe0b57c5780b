//! Checks at startup that the agent supports the Engine.

use std::time::Duration;

use tokio::time::{sleep, timeout};

use super::{Engine, EngineError, EngineResult};

/// Kept short: while the agent waits, it sends no heartbeats and serves no DNS.
const CHECK_TIMEOUT: Duration = Duration::from_secs(2);
const RETRY_INTERVAL: Duration = Duration::from_secs(2);

/// Fails if the Engine responds promptly and is unsupported. An unresponsive Engine passes, because it may
/// start later.
pub(crate) async fn check(engine: &dyn Engine) -> EngineResult<()> {
    match timeout(CHECK_TIMEOUT, engine.info()).await {
        Ok(Err(error)) if error.is_unsupported() => Err(error),
        _ => Ok(()),
    }
}

/// Waits for the Engine's first response. Returns only if the Engine is unsupported.
pub(crate) async fn until_unsupported(engine: &dyn Engine) -> EngineError {
    loop {
        match engine.info().await {
            Ok(_) => return std::future::pending().await,
            Err(error) if error.is_unsupported() => return error,
            Err(_) => sleep(RETRY_INTERVAL).await,
        }
    }
}

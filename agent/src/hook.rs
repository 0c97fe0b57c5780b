//! Runs a task's `post_start` and `pre_stop` hooks in its container.

use std::sync::Arc;
use std::time::{Duration, Instant};

use shoal_proto::hook::Hook;

use crate::engine::exec::{self, Ended};
use crate::engine::{ContainerState, Engine, EngineError, EngineResult};

/// Delay before inspecting the container after a failed hook. The Engine notices a container's exit slightly
/// later than the exit of the commands in it.
const END_PAUSE: Duration = Duration::from_millis(300);
/// Minimum grace period that remains for the container after its `pre_stop` hooks.
const GRACE_LEFT_MIN_MS: u64 = 1_000;

/// Runs the `post_start` hooks in order and stops at the first failure. A failure is ignored if the container
/// itself has exited.
///
/// # Errors
/// Fails if the Engine is unreachable or a hook fails. The error has the hook's program and the tail of its
/// output.
pub(crate) async fn post_start(
    engine: &Arc<dyn Engine>,
    container: &str,
    hooks: &[Hook],
) -> EngineResult<()> {
    for hook in hooks {
        let Err(error) = run(engine, container, hook).await else {
            continue;
        };
        tokio::time::sleep(END_PAUSE).await;
        let seen = engine.inspect(container).await?;
        let runs = seen.is_some_and(|seen| seen.state == ContainerState::Running);
        return if runs { Err(error) } else { Ok(()) };
    }
    Ok(())
}

/// Runs the `pre_stop` hooks in order, even if some fail, for at most the grace period. Returns the remaining
/// grace period in milliseconds.
pub(crate) async fn pre_stop(
    engine: &Arc<dyn Engine>,
    container: &str,
    hooks: &[Hook],
    grace_ms: u64,
) -> u64 {
    if hooks.is_empty() {
        return grace_ms;
    }
    let begun = Instant::now();
    let all = async {
        for hook in hooks {
            if let Err(error) = run(engine, container, hook).await {
                tracing::warn!(container, %error, "pre_stop");
            }
        }
    };
    if tokio::time::timeout(Duration::from_millis(grace_ms), all)
        .await
        .is_err()
    {
        tracing::warn!(
            container,
            grace_ms,
            "pre_stop hooks took all the time the container has to stop"
        );
    }
    let used_ms = u64::try_from(begun.elapsed().as_millis()).unwrap_or(u64::MAX);
    grace_ms
        .saturating_sub(used_ms)
        .max(GRACE_LEFT_MIN_MS.min(grace_ms))
}

async fn run(engine: &Arc<dyn Engine>, container: &str, hook: &Hook) -> EngineResult<()> {
    let Ended { code, said } = exec::run(engine, container, &hook.command()).await?;
    if code == 0 {
        return Ok(());
    }
    // Report only the program, because the arguments may contain a password.
    let program = hook.words.first().map_or("", String::as_str);
    let said = if said.is_empty() { "it said nothing" } else { &said };
    Err(EngineError::Refused(format!(
        "{program} ended with {code}: {said}"
    )))
}

#[cfg(test)]
#[path = "hook_test.rs"]
mod tests;

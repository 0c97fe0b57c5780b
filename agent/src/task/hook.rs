//! Runs a task's `post_start` and `pre_stop` hooks in its container.

use std::sync::Arc;
use std::time::{Duration, Instant};

use shoal_proto::spec::hook::Hook;

use crate::engine::exec::{self, ExecResult};
use crate::engine::{ContainerState, Engine, EngineError, EngineResult};

/// Delay before inspecting the container after a failed hook. The Engine notices a container's exit slightly
/// later than the exit of the commands in it.
const EXIT_DETECTION_DELAY: Duration = Duration::from_millis(300);
/// Minimum grace period that remains for the container after its `pre_stop` hooks.
const MIN_REMAINING_GRACE_MS: u64 = 1_000;

/// Runs the `post_start` hooks in order and stops at the first failure. A failure is ignored if the container
/// itself has exited.
///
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
        tokio::time::sleep(EXIT_DETECTION_DELAY).await;
        let observed = engine.inspect(container).await?;
        let is_running = observed.is_some_and(|observed| observed.state == ContainerState::Running);
        return if is_running { Err(error) } else { Ok(()) };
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
    let started = Instant::now();
    let run_hooks = async {
        for hook in hooks {
            if let Err(error) = run(engine, container, hook).await {
                tracing::warn!(container, %error, "pre_stop hook failed");
            }
        }
    };
    if tokio::time::timeout(Duration::from_millis(grace_ms), run_hooks)
        .await
        .is_err()
    {
        tracing::warn!(
            container,
            grace_ms,
            "pre_stop hooks exceeded the stop grace period"
        );
    }
    let used_ms = u64::try_from(started.elapsed().as_millis()).unwrap_or(u64::MAX);
    grace_ms
        .saturating_sub(used_ms)
        .max(MIN_REMAINING_GRACE_MS.min(grace_ms))
}

/// Runs one hook, and fails if its exit code is not zero.
async fn run(engine: &Arc<dyn Engine>, container: &str, hook: &Hook) -> EngineResult<()> {
    let ExecResult { code, output } = exec::run(engine, container, &hook.command()).await?;
    if code == 0 {
        return Ok(());
    }
    // Report only the program, because the arguments may contain a password.
    let program = hook.argv.first().map_or("", String::as_str);
    let output = if output.is_empty() { "no output" } else { &output };
    Err(EngineError::Rejected(format!(
        "{program} exited with code {code}: {output}"
    )))
}

#[cfg(test)]
mod tests;

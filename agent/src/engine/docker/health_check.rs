//! Restarts the health checks that Engine 20.10 abandons when it restarts with live-restore.
//!
//! Pausing and unpausing a container restarts its check. That freezes the application for a moment, so the check must
//! first miss a result. The repair is repeated until a result arrives.

use std::time::Duration;

use bollard::models::{ContainerInspectResponse, Health, HealthStatusEnum};

use super::DockerEngine;
use super::readiness::{DEFAULT_PERIOD_MS, duration_ms};
use crate::engine::{EngineError, EngineResult, HealthResult};

/// The API version of Engine 23, the first that resumes health checks.
const API_THAT_RESUMES: (u32, u32) = (1, 42);
/// Time that a busy Engine may add to a round.
const SLACK: Duration = Duration::from_secs(5);
/// How long a starting container stays paused. If containerd's event for the pause arrives after the unpause, the
/// Engine marks the container as unhealthy, which ends its start period.
const STARTING_PAUSE: Duration = Duration::from_secs(2);

pub(super) async fn resume(engine: &DockerEngine, container: &str) -> EngineResult<()> {
    if engine.api().await? >= API_THAT_RESUMES {
        return Ok(());
    }
    let client = engine.client()?;
    let inspect = || async { engine.check(client.inspect_container(container, None).await) };
    loop {
        let before = inspect().await?;
        let (interval, timeout) = periods(&before);
        tokio::time::sleep(interval + SLACK).await;
        let mut after = inspect().await?;
        // A check that is merely slow shows as an exec.
        if is_abandoned(&before, &after) && after.exec_ids.as_ref().is_some_and(|ids| !ids.is_empty()) {
            tokio::time::sleep(timeout).await;
            after = inspect().await?;
        }
        if !is_abandoned(&before, &after) {
            return Ok(());
        }
        restart(engine, container, &after).await?;
    }
}

async fn restart(
    engine: &DockerEngine,
    container: &str,
    seen: &ContainerInspectResponse,
) -> EngineResult<()> {
    let client = engine.client()?;
    tracing::info!(
        container,
        "restarting a health check that the Docker Engine abandoned"
    );
    // An earlier try that failed between the two calls left the container paused.
    let is_paused = seen
        .state
        .as_ref()
        .is_some_and(|state| state.paused == Some(true));
    let is_starting = health(seen).is_some_and(|health| health.status == Some(HealthStatusEnum::STARTING));
    let container = container.to_owned();
    // Spawned, so that a cancellation does not leave the container paused.
    let restarted = tokio::spawn(async move {
        if !is_paused {
            client.pause_container(&container).await?;
        }
        if is_starting {
            tokio::time::sleep(STARTING_PAUSE).await;
        }
        client.unpause_container(&container).await
    });
    let restarted = restarted.await;
    engine.check(restarted.map_err(|error| EngineError::Rejected(error.to_string()))?)
}

/// Returns the interval and the timeout of the container's check.
fn periods(container: &ContainerInspectResponse) -> (Duration, Duration) {
    let check = container
        .config
        .as_ref()
        .and_then(|config| config.healthcheck.as_ref());
    let period = |nanos| Duration::from_millis(duration_ms(nanos).unwrap_or(DEFAULT_PERIOD_MS));
    (
        period(check.and_then(|check| check.interval)),
        period(check.and_then(|check| check.timeout)),
    )
}

/// Returns the results of a running container's check.
fn health(container: &ContainerInspectResponse) -> Option<&Health> {
    let state = container
        .state
        .as_ref()
        .filter(|state| state.running == Some(true));
    state?.health.as_ref()
}

/// Returns whether a running container got no result between two inspections.
fn is_abandoned(before: &ContainerInspectResponse, after: &ContainerInspectResponse) -> bool {
    health(before)
        .zip(health(after))
        .is_some_and(|(before, after)| before.log == after.log)
}

/// Returns the results that the Engine has kept.
pub(super) async fn log(engine: &DockerEngine, container: &str) -> EngineResult<Vec<HealthResult>> {
    let inspected = engine.check(engine.client()?.inspect_container(container, None).await)?;
    let results = inspected
        .state
        .and_then(|state| state.health?.log)
        .unwrap_or_default();
    let results = results.into_iter().map(|result| HealthResult {
        at_ms: result
            .start
            .map_or(0, |at| u64::try_from(at.unix_timestamp()).unwrap_or(0) * 1_000),
        exit_code: result.exit_code.unwrap_or_default(),
        output: result.output.unwrap_or_default(),
    });
    Ok(results.collect())
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::{ContainerInspectResponse, Duration, is_abandoned, periods};

    fn container(status: &str, checked_at: &str) -> ContainerInspectResponse {
        let health = json!({"Status": status, "Log": [{"End": format!("2026-01-01T00:{checked_at}Z")}]});
        parse(json!({"State": {"Running": true, "Health": health}}))
    }

    fn parse(value: Value) -> ContainerInspectResponse {
        serde_json::from_value(value).unwrap()
    }

    #[test]
    fn only_a_check_without_a_new_result_is_abandoned() {
        for status in ["healthy", "starting", "unhealthy"] {
            assert!(is_abandoned(
                &container(status, "00:00"),
                &container(status, "00:00")
            ));
            assert!(!is_abandoned(
                &container(status, "00:00"),
                &container(status, "00:30")
            ));
        }
        let unchecked = parse(json!({"State": {"Running": true}}));
        assert!(!is_abandoned(&unchecked, &unchecked));
    }

    #[test]
    fn zero_period_means_the_default() {
        let check = parse(json!({"Config": {"Healthcheck": {"Interval": 2_000_000_000, "Timeout": 0}}}));
        assert_eq!(periods(&check), (Duration::from_secs(2), Duration::from_secs(30)));
    }
}

//! Restarts the health checks that Engine 20.10 abandons when it restarts with live-restore.
//!
//! Pausing and unpausing a container restarts its check. A container whose check does run would become unhealthy
//! that way, so the check must first miss a whole round.

use std::time::Duration;

use bollard::models::{ContainerInspectResponse, Health, HealthStatusEnum};

use super::DockerEngine;
use crate::engine::{EngineError, EngineResult};

/// The API version of Engine 23, the first that resumes health checks.
const API_THAT_RESUMES: (u32, u32) = (1, 42);
/// The Engine's default for both the interval and the timeout of a check.
const DEFAULT_PERIOD: Duration = Duration::from_secs(30);
/// Time that a busy Engine may add to a round.
const SLACK: Duration = Duration::from_secs(5);

pub(super) async fn resume(engine: &DockerEngine, container: &str) -> EngineResult<()> {
    if engine.api().await? >= API_THAT_RESUMES {
        return Ok(());
    }
    let client = engine.client()?;
    let before = engine.check(client.inspect_container(container, None).await)?;
    tokio::time::sleep(round(&before) + SLACK).await;
    let after = engine.check(client.inspect_container(container, None).await)?;
    if !is_abandoned(&before, &after) {
        return Ok(());
    }
    tracing::info!(
        container,
        "restarting a health check that the Docker Engine abandoned"
    );
    // An agent that was killed between the two calls left the container paused.
    let is_paused = after.state.is_some_and(|state| state.paused == Some(true));
    let container = container.to_owned();
    // Spawned, so that a cancellation does not leave the container paused.
    let restarted = tokio::spawn(async move {
        if !is_paused {
            client.pause_container(&container).await?;
        }
        client.unpause_container(&container).await
    });
    let restarted = restarted.await;
    engine.check(restarted.map_err(|error| EngineError::Rejected(error.to_string()))?)
}

/// Returns the longest time between the results of two checks.
fn round(container: &ContainerInspectResponse) -> Duration {
    let check = container
        .config
        .as_ref()
        .and_then(|config| config.healthcheck.as_ref());
    let period = |nanos: Option<i64>| {
        let nanos = nanos
            .and_then(|nanos| u64::try_from(nanos).ok())
            .filter(|nanos| *nanos > 0);
        nanos.map_or(DEFAULT_PERIOD, Duration::from_nanos)
    };
    period(check.and_then(|check| check.interval)) + period(check.and_then(|check| check.timeout))
}

/// Returns whether a running container that is not unhealthy got no result between two inspections.
fn is_abandoned(before: &ContainerInspectResponse, after: &ContainerInspectResponse) -> bool {
    fn health(container: &ContainerInspectResponse) -> Option<&Health> {
        let state = container
            .state
            .as_ref()
            .filter(|state| state.running == Some(true));
        state?.health.as_ref()
    }
    health(after).is_some_and(|health| health.status != Some(HealthStatusEnum::UNHEALTHY))
        && health(before) == health(after)
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::{ContainerInspectResponse, Duration, is_abandoned, round};

    fn container(status: &str, checked_at: &str) -> ContainerInspectResponse {
        let health = json!({"Status": status, "Log": [{"End": format!("2026-01-01T00:{checked_at}Z")}]});
        parse(json!({"State": {"Running": true, "Health": health}}))
    }

    fn parse(value: Value) -> ContainerInspectResponse {
        serde_json::from_value(value).unwrap()
    }

    #[test]
    fn only_a_check_without_a_new_result_is_abandoned() {
        for status in ["healthy", "starting"] {
            assert!(is_abandoned(
                &container(status, "00:00"),
                &container(status, "00:00")
            ));
            assert!(!is_abandoned(
                &container(status, "00:00"),
                &container(status, "00:30")
            ));
        }
        for idle in [
            container("unhealthy", "00:00"),
            parse(json!({"State": {"Running": true}})),
        ] {
            assert!(!is_abandoned(&idle, &idle));
        }
    }

    #[test]
    fn round_is_the_interval_and_the_timeout() {
        let check = parse(json!({"Config": {"Healthcheck": {"Interval": 2_000_000_000, "Timeout": 0}}}));
        assert_eq!(round(&check), Duration::from_secs(32));
    }
}

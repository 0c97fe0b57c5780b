//! Extracts from an inspection what the agent needs to tell when a container can serve.

use bollard::models::{ContainerInspectResponse, HealthConfig, HostConfig};
use shoal_proto::time::Timestamp;

use crate::engine::{ExtraCheck, ObservedCheck};

/// The pause between two extra checks.
const EXTRA_INTERVAL_MS: u64 = 1_000;
/// The Engine's default for both the interval and the timeout of a check.
pub(super) const DEFAULT_PERIOD_MS: u64 = 30_000;
/// The Engine's default number of consecutive failed checks that make a container unhealthy.
const DEFAULT_RETRIES: i64 = 3;
const NANOS_PER_MS: u64 = 1_000_000;
/// Parts of the names of the runtimes whose containers use the host's kernel for TCP, unlike gVisor or Kata.
const NATIVE_RUNTIMES: [&str; 3] = ["runc", "crun", "nvidia"];

/// Returns whether `/proc/PID/net` shows exactly the container's sockets, and a client could reach them.
pub(super) fn has_own_sockets(config: &HostConfig) -> bool {
    let runtime = config.runtime.as_deref().unwrap_or_default();
    !matches!(config.network_mode.as_deref(), Some("host" | "none"))
        && NATIVE_RUNTIMES.iter().any(|name| runtime.contains(name))
}

pub(super) fn retries(check: Option<&HealthConfig>) -> i64 {
    let retries = check.and_then(|check| check.retries);
    retries.filter(|retries| *retries > 0).unwrap_or(DEFAULT_RETRIES)
}

/// Converts one of a check's durations. Zero means that it is not set.
pub(super) fn duration_ms(nanos: Option<i64>) -> Option<u64> {
    let nanos = u64::try_from(nanos?).ok().filter(|nanos| *nanos > 0)?;
    Some(nanos.div_ceil(NANOS_PER_MS))
}

/// Returns the container's health check, if it has one.
pub(super) fn observed_check(response: &ContainerInspectResponse) -> Option<ObservedCheck> {
    let config = response.config.as_ref()?;
    let check = config.healthcheck.as_ref()?;
    let (kind, words) = check.test.as_ref()?.split_first()?;
    let mut argv = match (kind.as_str(), &config.shell) {
        ("CMD", _) => Vec::new(),
        ("CMD-SHELL", Some(shell)) if !shell.is_empty() => shell.clone(),
        ("CMD-SHELL", _) => vec!["/bin/sh".to_owned(), "-c".to_owned()],
        _ => return None,
    };
    argv.extend_from_slice(words);
    let health = response.state.as_ref().and_then(|state| state.health.as_ref());
    let results = health.into_iter().flat_map(|health| &health.log).flatten();
    let failures = results.rev().take_while(|result| result.exit_code != Some(0));
    let failures = failures.filter_map(|result| {
        let nanos = u64::try_from(result.start?.unix_timestamp_nanos()).ok()?;
        Some(Timestamp::from_ms(nanos / NANOS_PER_MS))
    });
    let mut exposed = config.exposed_ports.iter().flatten();
    Some(ObservedCheck {
        extra: extra_interval_ms(check).map(|interval_ms| ExtraCheck {
            argv,
            timeout_ms: duration_ms(check.timeout).unwrap_or(DEFAULT_PERIOD_MS),
            interval_ms,
        }),
        // The Engine applies a `start_interval` only within a `start_period`.
        has_start_interval: duration_ms(check.start_interval)
            .and(duration_ms(check.start_period))
            .is_some(),
        exposes_port: exposed.any(|port| port.ends_with("/tcp") || !port.contains('/')),
        retries: usize::try_from(retries(Some(check))).unwrap_or(usize::MAX),
        failures: failures.collect(),
    })
}

/// Returns the pause between extra checks, unless the Engine checks as often itself.
fn extra_interval_ms(check: &HealthConfig) -> Option<u64> {
    let interval_ms = duration_ms(check.start_interval).unwrap_or(EXTRA_INTERVAL_MS);
    (interval_ms < duration_ms(check.interval).unwrap_or(DEFAULT_PERIOD_MS)).then_some(interval_ms)
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, from_value, json};

    use super::{has_own_sockets, observed_check};

    const SECOND: u64 = 1_000_000_000;

    #[test]
    fn extra_checks_yield_to_a_start_interval_and_to_a_short_interval() {
        let interval = |mut check: Value| {
            check["Test"] = json!(["CMD", "true"]);
            let response = from_value(json!({"Config": {"Healthcheck": check}})).unwrap();
            let check = observed_check(&response).unwrap();
            (
                check.extra.map(|extra| extra.interval_ms),
                check.has_start_interval,
            )
        };
        assert_eq!(interval(json!({})), (Some(1_000), false));
        assert_eq!(
            interval(json!({"StartPeriod": 60 * SECOND})),
            (Some(1_000), false)
        );
        assert_eq!(interval(json!({"Interval": SECOND})), (None, false));
        assert_eq!(
            interval(json!({"StartInterval": 5 * SECOND})),
            (Some(5_000), false)
        );
        let both = json!({"StartInterval": 5 * SECOND, "StartPeriod": 60 * SECOND});
        // The end of a trial still needs the check.
        assert_eq!(interval(both), (Some(5_000), true));
    }

    #[test]
    fn check_has_the_shell_of_the_image_and_the_failures_since_the_last_pass() {
        let result =
            |second, code| json!({"Start": format!("1970-01-01T00:00:0{second}Z"), "ExitCode": code});
        let response = json!({
            "Config": {
                "Healthcheck": {"Test": ["CMD-SHELL", "a | b"]}, "Shell": ["bash", "-c"],
                "ExposedPorts": {"53/udp": {}},
            },
            "State": {"Health": {"Log": [result(1, 1), result(2, 0), result(3, 1)]}},
        });
        let check = observed_check(&from_value(response).unwrap()).unwrap();
        assert_eq!(check.extra.unwrap().argv, ["bash", "-c", "a | b"]);
        assert_eq!(check.failures, [crate::testing::at(3_000)]);
        assert!(!check.exposes_port);
        let disabled = json!({"Config": {"Healthcheck": {"Test": ["NONE"]}}});
        assert_eq!(observed_check(&from_value(disabled).unwrap()), None);
    }

    #[test]
    fn sockets_are_unknown_on_the_host_network_and_in_a_sandbox() {
        let is_known = |runtime, network| {
            has_own_sockets(&from_value(json!({"Runtime": runtime, "NetworkMode": network})).unwrap())
        };
        assert!(is_known("runc", "shop_default"));
        assert!(!is_known("runc", "host") && !is_known("runsc", "shop_default"));
    }
}

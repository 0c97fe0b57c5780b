//! Flags for the health check and the log driver.

use anyhow::{Context as _, bail};
use shoal_proto::object::service::ServiceSpec;
use shoal_proto::spec::container::HealthCheck;
use shoal_text::values::parse_duration_ms;

use super::FlagAction::{Set, Switch};
use super::container::container;
use super::{Flag, insert, set};

/// Each entry has a name, a value name and example, help text and an action that applies `v` to spec `s`.
pub(super) static FLAGS: &[Flag] = &[
    Flag::new(
        "health-cmd",
        ("COMMAND", "wget -q localhost"),
        "Command to run to check the container's health",
        Set(|s, v| {
            health(s).test = vec!["CMD-SHELL".to_owned(), v.to_owned()];
            Ok(())
        }),
    ),
    Flag::new(
        "health-interval",
        ("DURATION", "10s"),
        "Time between two checks",
        Set(|s, v| set(&mut health(s).interval_ms, parse_duration_ms(v))),
    ),
    Flag::new(
        "health-timeout",
        ("DURATION", "3s"),
        "Time one check may take",
        Set(|s, v| set(&mut health(s).timeout_ms, parse_duration_ms(v))),
    ),
    Flag::new(
        "health-start-period",
        ("DURATION", "20s"),
        "Startup period during which failed checks do not count",
        Set(|s, v| set(&mut health(s).start_period_ms, parse_duration_ms(v))),
    ),
    Flag::new(
        "health-start-interval",
        ("DURATION", "1s"),
        "Time between two checks in the start period",
        Set(|s, v| set(&mut health(s).start_interval_ms, parse_duration_ms(v))),
    ),
    Flag::new(
        "health-retries",
        ("N", "3"),
        "Consecutive failures needed to report unhealthy",
        Set(|s, v| {
            set(
                &mut health(s).retries,
                v.parse::<u32>().context("expected a number"),
            )
        }),
    ),
    Flag::new(
        "no-healthcheck",
        ("BOOL", "true"),
        "Disable the image's health check",
        Switch(no_healthcheck),
    ),
    Flag::new(
        "log-driver",
        ("NAME", "json-file"),
        "Log driver for the containers",
        Set(|s, v| {
            s.template.log_driver.get_or_insert_default().name = v.to_owned();
            Ok(())
        }),
    ),
    Flag::new(
        "log-opt",
        ("KEY=VALUE", "max-size=1m"),
        "Option of the log driver",
        Set(|s, v| match &mut s.template.log_driver {
            Some(driver) => insert(&mut driver.options, v),
            None => bail!("log options require a log driver: add --log-driver"),
        }),
    ),
];

/// Returns the health check for editing. Creates it if absent, and re-enables it if it was disabled.
fn health(spec: &mut ServiceSpec) -> &mut HealthCheck {
    let health = container(spec).health.get_or_insert_with(HealthCheck::default);
    if health.test.first().is_some_and(|test| test == "NONE") {
        health.test.clear();
    }
    health
}

/// Disables the health check. `--no-healthcheck=false` returns to the image's own check.
fn no_healthcheck(spec: &mut ServiceSpec, disable: bool) {
    container(spec).health = disable.then(HealthCheck::disabled);
}

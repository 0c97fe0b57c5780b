//! Flags for the health check and the log driver.

use anyhow::{Context as _, bail};
use shoal_proto::object::service::ServiceSpec;
use shoal_proto::spec::container::{HealthCheck, LogDriver};

use super::FlagAction::{Set, Switch as Toggle};
use super::FlagScope::Both;
use super::container::container;
use super::{Flag, Switch, parse_key_value};
use crate::values;

pub(super) static FLAGS: &[&[Flag]] = &[HEALTH, LOG];

static HEALTH: &[Flag] = &[
    Flag::new(
        "health-cmd",
        Both,
        "wget -q localhost",
        "Command to run to check the container's health",
        Set(|s, v| {
            health(s)?.test = vec!["CMD-SHELL".to_owned(), v.to_owned()];
            Ok(())
        }),
    ),
    Flag::new(
        "health-interval",
        Both,
        "10s",
        "Time between two checks",
        Set(|s, v| duration(&mut health(s)?.interval_ms, v)),
    ),
    Flag::new(
        "health-timeout",
        Both,
        "3s",
        "Time one check may take",
        Set(|s, v| duration(&mut health(s)?.timeout_ms, v)),
    ),
    Flag::new(
        "health-start-period",
        Both,
        "20s",
        "Startup period during which failed checks do not count",
        Set(|s, v| duration(&mut health(s)?.start_period_ms, v)),
    ),
    Flag::new(
        "health-start-interval",
        Both,
        "1s",
        "Time between two checks in the start period",
        Set(|s, v| duration(&mut health(s)?.start_interval_ms, v)),
    ),
    Flag::new(
        "health-retries",
        Both,
        "3",
        "Consecutive failures needed to report unhealthy",
        Set(|s, v| {
            health(s)?.retries = v.parse().context("expected a number")?;
            Ok(())
        }),
    ),
    Flag::new(
        "no-healthcheck",
        Both,
        "true",
        "Disable the image's health check",
        Toggle(no_healthcheck),
    ),
];

static LOG: &[Flag] = &[
    Flag::new(
        "log-driver",
        Both,
        "json-file",
        "Log driver for the containers",
        Set(|s, v| {
            s.template.log_driver.get_or_insert_with(LogDriver::default).name = v.to_owned();
            Ok(())
        }),
    ),
    Flag::new(
        "log-opt",
        Both,
        "max-size=1m",
        "Option of the log driver",
        Set(|s, v| {
            let Some(driver) = s.template.log_driver.as_mut() else {
                bail!("log options require a log driver: add --log-driver");
            };
            let (key, value) = parse_key_value(v)?;
            driver.options.insert(key, value);
            Ok(())
        }),
    ),
];

fn duration(field: &mut u64, value: &str) -> anyhow::Result<()> {
    *field = values::parse_duration_ms(value)?;
    Ok(())
}

fn health(spec: &mut ServiceSpec) -> anyhow::Result<&mut HealthCheck> {
    let health = container(spec).health.get_or_insert_with(HealthCheck::default);
    enable(health);
    Ok(health)
}

/// Disables the health check. `--no-healthcheck=false` only reverts that, and keeps any other health check.
fn no_healthcheck(spec: &mut ServiceSpec, disable: Switch) {
    let health = &mut container(spec).health;
    if disable == Switch::True {
        *health = Some(HealthCheck {
            test: vec!["NONE".to_owned()],
            ..HealthCheck::default()
        });
    } else if let Some(check) = health {
        enable(check);
        health.take_if(|check| *check == HealthCheck::default());
    }
}

fn enable(check: &mut HealthCheck) {
    if check.test.first().is_some_and(|test| test == "NONE") {
        check.test.clear();
    }
}

//! Wire conversions for container specs.
//!
//! Each macro entry, `Domain = Wire { … }`, generates the conversions in both directions between a domain
//! type and its protobuf type. `macros.rs` has the full syntax.
//!
//! - `where check`: validates an incoming value.

use super::InvalidField;
use super::checks::{Checked, absolute_path, duration, each, ensure, if_set, in_range, not_empty};
use super::field::Convert;
use crate::digest::Digest;
use crate::spec::container::{ContainerSpec, Device, DnsConfig, HealthCheck, Ulimit};
use crate::spec::option;
use crate::wire;

messages! {
    ContainerSpec = ContainerSpec {
        image where image_name,
        // The digest stays a string, exactly as the registry returned it.
        image_digest where if_set(|text: &String| digest(text)),
        entrypoint, command,
        env where each(|entry: &String| env_entry(entry)),
        labels, hostname, dir, user, groups, tty, open_stdin, read_only, init, stop_signal,
        stop_grace_ms where if_set(duration),
        health, mounts, secrets, configs, hosts, dns,
        cap_add, cap_drop, privileged, security_opt, sysctls, ulimits, devices, shm_bytes,
        oom_score_adj where if_set(in_range(option::OOM_SCORE_ADJ_RANGE)),
        pull, engine, hooks,
    };
    HealthCheck = HealthCheck {
        test where health_test,
        interval_ms where duration,
        timeout_ms where duration,
        start_period_ms where duration,
        start_interval_ms where duration,
        retries,
    };
    DnsConfig = DnsConfig { nameservers, search, options };
    Ulimit = Ulimit {
        name where not_empty("is empty: expected nofile, nproc or another limit's name"),
        soft, hard,
    };
    Device = Device {
        permissions where device_permissions,
        host where absolute_path,
        container where absolute_path,
    };
}

fn image_name(image: &str) -> Checked {
    let is_valid = !image.is_empty() && image.len() <= 1_024 && !image.contains(char::is_whitespace);
    ensure(is_valid, || {
        format!("{image:?} is not an image: expected a name such as nginx:1.27")
    })
}

fn digest(text: &str) -> Checked {
    text.parse::<Digest>()?;
    Ok(())
}

fn env_entry(entry: &str) -> Checked {
    let is_valid = !entry.is_empty() && !entry.starts_with('=') && !entry.contains('\0');
    ensure(is_valid, || {
        format!("{entry:?} is not an environment entry: expected NAME=value or NAME")
    })
}

fn health_test(test: &[String]) -> Checked {
    let is_valid = match test.first().map(String::as_str) {
        None => true,
        Some("NONE") => test.len() == 1,
        Some("CMD") => test.len() > 1,
        Some("CMD-SHELL") => test.len() == 2,
        Some(_) => false,
    };
    let expected = "NONE, CMD with arguments, or CMD-SHELL with one line";
    ensure(is_valid, || {
        format!("{test:?} is not a valid health check test: expected {expected}")
    })
}

fn device_permissions(permissions: &str) -> Checked {
    let problem = || format!("{permissions:?} are not device permissions: expected rwm or part of it");
    ensure(permissions.chars().all(|c| matches!(c, 'r' | 'w' | 'm')), problem)
}

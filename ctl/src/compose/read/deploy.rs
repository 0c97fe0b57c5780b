//! Reads a service's `deploy:` section and the equivalent service-level keys, such as `scale`, `restart` and
//! `mem_limit`.

use shoal_proto::object::service::{EndpointMode, RestartCondition, RestartPolicy};
use shoal_proto::object::update::{FailureAction, UpdateOrder, UpdatePolicy};
use shoal_proto::spec::resources::Resources;

use super::{ModelReader, Section, generic_resources};
use crate::compose::finding::Finding;
use crate::compose::model::{DeployConfig, ServiceMode, Spanned};

/// The Engine's default CFS scheduler period.
const DEFAULT_CPU_PERIOD_US: u64 = 100_000;

/// Reads a service's scaling, placement, resource, restart and update settings.
pub(super) fn read(reader: &mut ModelReader<'_>, service: &Section<'_, '_>) -> DeployConfig {
    let mut deploy = match reader.section(service, "deploy") {
        Some(section) => read_deploy_section(reader, &section),
        None => DeployConfig::default(),
    };
    generic_resources::read_gpus(reader, service, &mut deploy.generic);
    let restart = restart(reader, service);
    deploy.restart = deploy.restart.or(restart);
    scale(reader, service, &mut deploy);
    apply_legacy_limits(reader, service, &mut deploy);
    deploy
}

fn read_deploy_section(reader: &mut ModelReader<'_>, deploy: &Section<'_, '_>) -> DeployConfig {
    let mut out = DeployConfig {
        mode: reader.parse_key(deploy, "mode", mode),
        replicas: reader.spanned_number(deploy, "replicas"),
        max_concurrent: reader.spanned_number(deploy, "max_concurrent"),
        labels: reader.text_map(deploy, "labels"),
        endpoint: reader.parse_key(deploy, "endpoint_mode", endpoint),
        restart: reader
            .section(deploy, "restart_policy")
            .map(|section| restart_policy(reader, &section)),
        update: update_policy(reader, deploy, "update_config"),
        rollback: update_policy(reader, deploy, "rollback_config"),
        ..DeployConfig::default()
    };
    if let Some(extension) = reader.section(deploy, "x-shoal") {
        out.min_available = reader.number(&extension, "min_available").unwrap_or_default();
    }
    if let Some(placement) = reader.section(deploy, "placement") {
        out.constraints = reader.spanned_texts(&placement, "constraints");
        out.max_per_node = reader
            .number(&placement, "max_replicas_per_node")
            .unwrap_or_default();
        out.spread = preferences(reader, &placement);
        if let Some(extension) = reader.section(&placement, "x-shoal") {
            out.constraints
                .extend(reader.spanned_text(&extension, "constraint"));
            out.max_skew = reader.number(&extension, "max_skew").unwrap_or_default();
        }
    }
    if let Some(resources) = reader.section(deploy, "resources") {
        out.limits = read_resources(reader, &resources, "limits");
        out.reservations = read_resources(reader, &resources, "reservations");
        // `read_resources` has already reported a value that is not a mapping.
        if let Some((node, path)) = resources.get("reservations")
            && let Some(map) = node.as_map()
        {
            generic_resources::read_reservations(reader, &Section { map, path }, &mut out.generic);
        }
    }
    out
}

fn mode(text: &str) -> Result<ServiceMode, String> {
    match text {
        "" | "replicated" => Ok(ServiceMode::Replicated),
        "global" => Ok(ServiceMode::Global),
        "replicated-job" => Ok(ServiceMode::ReplicatedJob),
        "global-job" => Ok(ServiceMode::GlobalJob),
        _ => Err(format!(
            "{text:?} is not a mode; expected replicated, global, replicated-job or global-job"
        )),
    }
}

fn endpoint(text: &str) -> Result<EndpointMode, String> {
    match text.to_ascii_lowercase().as_str() {
        "vip" => Ok(EndpointMode::Vip),
        "dnsrr" => Ok(EndpointMode::DnsRoundRobin),
        _ => Err(format!("{text:?} is not an endpoint mode; expected vip or dnsrr")),
    }
}

fn preferences(reader: &mut ModelReader<'_>, placement: &Section<'_, '_>) -> Vec<Spanned<String>> {
    let items = reader.items(placement, "preferences");
    let path = placement.path.key("preferences");
    let mut spread = Vec::new();
    for (index, item) in items.iter().enumerate() {
        let path = path.item(index);
        let Some(section) = reader.as_section(item, path) else {
            continue;
        };
        match reader.spanned_text(&section, "spread") {
            Some(descriptor) => spread.push(descriptor),
            None => reader.error(item.span, path, "expected spread: and a node label"),
        }
    }
    spread
}

fn read_resources(reader: &mut ModelReader<'_>, resources: &Section<'_, '_>, key: &str) -> Resources {
    let Some(section) = reader.section(resources, key) else {
        return Resources::default();
    };
    Resources {
        nano_cpus: reader
            .parse_key(&section, "cpus", nano_cpus)
            .map_or(0, |at| at.value),
        memory_bytes: reader.bytes(&section, "memory").unwrap_or_default(),
        pids: pids(reader, &section, "pids"),
    }
}

/// Reads a process limit. Negative values, such as -1, mean unlimited and are returned as zero.
fn pids(reader: &mut ModelReader<'_>, section: &Section<'_, '_>, key: &str) -> u64 {
    let read = |text: &str| match text.parse::<i64>() {
        Ok(number) => Ok(u64::try_from(number).unwrap_or(0)),
        Err(_) => Err(format!("{text:?} is not a number of processes")),
    };
    reader.parse_key(section, key, read).map_or(0, |at| at.value)
}

/// Parses a CPU count into billionths of a core. Accepts fractions such as `1/4`, as Swarm does.
fn nano_cpus(text: &str) -> Result<u64, String> {
    let Some((numerator, denominator)) = text.split_once('/') else {
        return crate::values::parse_nano_cpus(text).map_err(|error| error.to_string());
    };
    let number = |text: &str| text.trim().parse::<u64>().ok();
    let nanos = number(numerator).zip(number(denominator).filter(|denominator| *denominator > 0));
    let nanos =
        nanos.and_then(|(numerator, denominator)| Some((numerator.checked_mul(1_000_000_000)?, denominator)));
    match nanos {
        Some((nanos, denominator)) if nanos % denominator == 0 => Ok(nanos / denominator),
        Some(_) => Err(format!("{text:?} is finer than a billionth of a core")),
        None => Err(format!(
            "{text:?} is not a number of cores; expected one such as 0.5"
        )),
    }
}

fn restart_policy(reader: &mut ModelReader<'_>, section: &Section<'_, '_>) -> RestartPolicy {
    let default = RestartPolicy::default();
    let condition = reader.parse_key(section, "condition", |text| match text {
        "none" | "no" => Ok(RestartCondition::None),
        "on-failure" => Ok(RestartCondition::OnFailure),
        "any" | "always" | "unless-stopped" | "" => Ok(RestartCondition::Any),
        _ => Err(format!(
            "{text:?} is not a condition; expected none, on-failure or any"
        )),
    });
    RestartPolicy {
        condition: condition.map_or(default.condition, |at| at.value),
        delay_ms: reader.duration_ms(section, "delay").unwrap_or(default.delay_ms),
        max_attempts: reader
            .number(section, "max_attempts")
            .unwrap_or(default.max_attempts),
        window_ms: reader.duration_ms(section, "window").unwrap_or(default.window_ms),
    }
}

/// Converts the Docker-style `restart:` key into a restart policy.
fn restart(reader: &mut ModelReader<'_>, service: &Section<'_, '_>) -> Option<RestartPolicy> {
    let policy = |condition, max_attempts| RestartPolicy {
        condition,
        max_attempts,
        ..RestartPolicy::default()
    };
    let read = |text: &str| match text
        .split_once(':')
        .map_or((text, None), |(name, n)| (name, Some(n)))
    {
        ("always" | "unless-stopped", None) => Ok(policy(RestartCondition::Any, 0)),
        ("no" | "false", None) => Ok(policy(RestartCondition::None, 0)),
        ("on-failure", None) => Ok(policy(RestartCondition::OnFailure, 0)),
        ("on-failure", Some(attempts)) => match attempts.parse() {
            Ok(attempts) => Ok(policy(RestartCondition::OnFailure, attempts)),
            Err(_) => Err(format!("{attempts:?} is not a number of attempts")),
        },
        _ => Err(format!(
            "{text:?} is not a restart policy; expected no, always, unless-stopped, on-failure or on-failure:N"
        )),
    };
    // Only warn about an invalid value. Swarm ignores this key, so Swarm files may contain any value.
    let raw = reader
        .spanned_text(service, "restart")
        .filter(|raw| !raw.value.is_empty())?;
    let ignore = |error| {
        reader.warning(
            raw.span,
            service.path.key("restart"),
            format!("{error}. It is ignored"),
        )
    };
    read(&raw.value).map_err(ignore).ok()
}

fn scale(reader: &mut ModelReader<'_>, service: &Section<'_, '_>, deploy: &mut DeployConfig) {
    let Some(scale) = reader.spanned_number::<u64>(service, "scale") else {
        return;
    };
    match &deploy.replicas {
        Some(replicas) if replicas.value != scale.value => {
            let message = format!(
                "scale is {} and deploy.replicas is {}; keep one of them",
                scale.value, replicas.value
            );
            let finding = Finding::error(service.path.key("scale").to_string(), message);
            reader.findings.push(
                finding
                    .at(scale.span)
                    .with_related(replicas.span, "deploy.replicas is set here"),
            );
        }
        Some(_) => {}
        None => deploy.replicas = Some(scale),
    }
}

/// Applies `cpus`, `cpu_quota`, `mem_limit`, `mem_reservation` and `pids_limit`. Values from
/// `deploy.resources` take precedence.
fn apply_legacy_limits(reader: &mut ModelReader<'_>, service: &Section<'_, '_>, deploy: &mut DeployConfig) {
    let cpus = reader
        .parse_key(service, "cpus", nano_cpus)
        .map_or(0, |at| at.value);
    let share = quota(reader, service);
    let memory = reader.bytes(service, "mem_limit").unwrap_or_default();
    let reserved = reader.bytes(service, "mem_reservation").unwrap_or_default();
    let pids = pids(reader, service, "pids_limit");
    for (amount, legacy) in [
        (&mut deploy.limits.nano_cpus, if cpus == 0 { share } else { cpus }),
        (&mut deploy.limits.memory_bytes, memory),
        (&mut deploy.reservations.memory_bytes, reserved),
        (&mut deploy.limits.pids, pids),
    ] {
        if *amount == 0 {
            *amount = legacy;
        }
    }
}

/// Converts `cpu_quota` and `cpu_period`, both in microseconds, into billionths of a core.
fn quota(reader: &mut ModelReader<'_>, service: &Section<'_, '_>) -> u64 {
    let period = reader.parse_key(service, "cpu_period", |text| match text.parse::<u64>() {
        Ok(0) => Ok(DEFAULT_CPU_PERIOD_US),
        Ok(us) if (1_000..=1_000_000).contains(&us) => Ok(us),
        _ => Err(format!(
            "{text:?} is not a period; expected microseconds from 1000 to 1000000"
        )),
    });
    let quota = reader.parse_key(service, "cpu_quota", |text| match text.parse::<i64>() {
        Ok(-1 | 0) => Ok(0),
        Ok(us) if us >= 1_000 => Ok(us.unsigned_abs()),
        _ => Err(format!(
            "{text:?} is not a quota; expected at least 1000 microseconds, or -1 for no limit"
        )),
    });
    if let (Some(period), None) = (&period, service.map.entry("cpu_quota")) {
        let message = "has no effect without cpu_quota; use deploy.resources.limits.cpus";
        reader.warning(period.span, service.path.key("cpu_period"), message);
    }
    let period_us = period.map_or(DEFAULT_CPU_PERIOD_US, |at| at.value);
    quota.map_or(0, |at| at.value.saturating_mul(1_000_000_000) / period_us)
}

fn update_policy(
    reader: &mut ModelReader<'_>,
    deploy: &Section<'_, '_>,
    key: &str,
) -> Option<Spanned<UpdatePolicy>> {
    let section = reader.section(deploy, key)?;
    let span = deploy.map.entry(key)?.span;
    let default = UpdatePolicy::default();
    let rollback = key == "rollback_config";
    let action = reader.parse_key(&section, "failure_action", |text| match text {
        "pause" => Ok(FailureAction::Pause),
        "continue" => Ok(FailureAction::Continue),
        "rollback" => Ok(FailureAction::Rollback),
        _ => Err(format!(
            "{text:?} is not an action; expected pause, continue or rollback"
        )),
    });
    let action = action.filter(|action| {
        let is_circular = rollback && action.value == FailureAction::Rollback;
        if is_circular {
            reader.warning(
                action.span,
                section.path.key("failure_action"),
                "a rollback that fails is paused, as in Swarm",
            );
        }
        !is_circular
    });
    let order = reader.parse_key(&section, "order", |text| match text {
        "stop-first" => Ok(UpdateOrder::StopFirst),
        "start-first" => Ok(UpdateOrder::StartFirst),
        _ => Err(format!(
            "{text:?} is not an order; expected stop-first or start-first"
        )),
    });
    let ratio = reader.parse_key(&section, "max_failure_ratio", |text| match text.parse::<f64>() {
        Ok(ratio) if (0.0..=1.0).contains(&ratio) => Ok((ratio * 1e6).round() as u32),
        _ => Err(format!("{text:?} is not a ratio; expected a number from 0 to 1")),
    });
    let extension = reader.section(&section, "x-shoal");
    let pause_after = extension
        .as_ref()
        .filter(|_| !rollback)
        .and_then(|extension| reader.parse_key(extension, "pause_after", str::parse));
    let deadline_ms = extension.and_then(|extension| reader.duration_ms(&extension, "progress_deadline"));
    let value = UpdatePolicy {
        parallelism: reader
            .number(&section, "parallelism")
            .unwrap_or(default.parallelism),
        delay_ms: reader.duration_ms(&section, "delay").unwrap_or(default.delay_ms),
        failure_action: action.map_or(default.failure_action, |at| at.value),
        monitor_ms: reader
            .duration_ms(&section, "monitor")
            .unwrap_or(default.monitor_ms),
        max_failure_ratio_ppm: ratio.map_or(default.max_failure_ratio_ppm, |at| at.value),
        order: order.map_or(default.order, |at| at.value),
        progress_deadline_ms: deadline_ms.unwrap_or(default.progress_deadline_ms),
        pause_after: pause_after.map_or(default.pause_after, |at| at.value),
    };
    Some(Spanned { value, span })
}

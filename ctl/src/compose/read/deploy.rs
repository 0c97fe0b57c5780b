//! Reads a service's `deploy:` section and the equivalent service-level keys, such as `scale`, `restart` and
//! `mem_limit`.

use shoal_proto::resources::Resources;
use shoal_proto::service::{EndpointMode, RestartCondition, RestartPolicy};
use shoal_proto::update::{FailureAction, UpdateOrder, UpdatePolicy};

use super::{Reader, Section, things};
use crate::compose::finding::Finding;
use crate::compose::model::{At, Deploy, ModeName};

/// The Engine's default CFS scheduler period.
const PERIOD_US: u64 = 100_000;

/// Reads a service's scaling, placement, resource, restart and update settings.
pub(super) fn read(reader: &mut Reader<'_>, service: &Section<'_, '_>) -> Deploy {
    let mut deploy = match reader.section(service, "deploy") {
        Some(section) => section_of(reader, &section),
        None => Deploy::default(),
    };
    things::gpus(reader, service, &mut deploy.generic);
    let restart = restart(reader, service);
    deploy.restart = deploy.restart.or(restart);
    scale(reader, service, &mut deploy);
    older_limits(reader, service, &mut deploy);
    deploy
}

fn section_of(reader: &mut Reader<'_>, deploy: &Section<'_, '_>) -> Deploy {
    let mut out = Deploy {
        mode: reader.parsed(deploy, "mode", mode),
        replicas: reader.number_at(deploy, "replicas"),
        max_concurrent: reader.number_at(deploy, "max_concurrent"),
        labels: reader.text_map(deploy, "labels"),
        endpoint: reader.parsed(deploy, "endpoint_mode", endpoint),
        restart: reader
            .section(deploy, "restart_policy")
            .map(|section| restart_policy(reader, &section)),
        update: update_policy(reader, deploy, "update_config"),
        rollback: update_policy(reader, deploy, "rollback_config"),
        ..Deploy::default()
    };
    if let Some(ours) = reader.section(deploy, "x-shoal") {
        out.min_available = reader.number(&ours, "min_available").unwrap_or_default();
    }
    if let Some(placement) = reader.section(deploy, "placement") {
        out.constraints = reader.texts_at(&placement, "constraints");
        out.max_per_node = reader
            .number(&placement, "max_replicas_per_node")
            .unwrap_or_default();
        out.spread = preferences(reader, &placement);
        if let Some(ours) = reader.section(&placement, "x-shoal") {
            out.constraints.extend(reader.text_at(&ours, "constraint"));
            out.max_skew = reader.number(&ours, "max_skew").unwrap_or_default();
        }
    }
    if let Some(resources) = reader.section(deploy, "resources") {
        out.limits = amounts(reader, &resources, "limits");
        out.reservations = amounts(reader, &resources, "reservations");
        // `amounts` has already reported a value that is not a mapping.
        if let Some((node, path)) = resources.at("reservations")
            && let Some(map) = node.as_map()
        {
            things::reserved(reader, &Section { map, path }, &mut out.generic);
        }
    }
    out
}

fn mode(text: &str) -> Result<ModeName, String> {
    match text {
        "" | "replicated" => Ok(ModeName::Replicated),
        "global" => Ok(ModeName::Global),
        "replicated-job" => Ok(ModeName::ReplicatedJob),
        "global-job" => Ok(ModeName::GlobalJob),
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

fn preferences(reader: &mut Reader<'_>, placement: &Section<'_, '_>) -> Vec<At<String>> {
    let items = reader.items(placement, "preferences");
    let path = placement.path.key("preferences");
    let mut spread = Vec::new();
    for (index, item) in items.iter().enumerate() {
        let path = path.item(index);
        let Some(section) = reader.as_section(item, path) else {
            continue;
        };
        match reader.text_at(&section, "spread") {
            Some(descriptor) => spread.push(descriptor),
            None => reader.error(item.place, path, "expected spread: and a node label"),
        }
    }
    spread
}

fn amounts(reader: &mut Reader<'_>, resources: &Section<'_, '_>, key: &str) -> Resources {
    let Some(section) = reader.section(resources, key) else {
        return Resources::default();
    };
    Resources {
        nano_cpus: reader
            .parsed(&section, "cpus", nano_cpus)
            .map_or(0, |at| at.value),
        memory_bytes: reader.bytes(&section, "memory").unwrap_or_default(),
        pids: pids(reader, &section, "pids"),
    }
}

/// Reads a process limit. Negative values, such as -1, mean unlimited and are returned as zero.
fn pids(reader: &mut Reader<'_>, section: &Section<'_, '_>, key: &str) -> u64 {
    let read = |text: &str| match text.parse::<i64>() {
        Ok(number) => Ok(u64::try_from(number).unwrap_or(0)),
        Err(_) => Err(format!("{text:?} is not a number of processes")),
    };
    reader.parsed(section, key, read).map_or(0, |at| at.value)
}

/// Parses a CPU count into billionths of a core. Accepts fractions such as `1/4`, as Swarm does.
fn nano_cpus(text: &str) -> Result<u64, String> {
    let Some((above, below)) = text.split_once('/') else {
        return crate::values::nano_cpus(text).map_err(|error| error.to_string());
    };
    let number = |text: &str| text.trim().parse::<u64>().ok();
    let nanos = number(above).zip(number(below).filter(|below| *below > 0));
    let nanos = nanos.and_then(|(above, below)| Some((above.checked_mul(1_000_000_000)?, below)));
    match nanos {
        Some((nanos, below)) if nanos % below == 0 => Ok(nanos / below),
        Some(_) => Err(format!("{text:?} is finer than a billionth of a core")),
        None => Err(format!(
            "{text:?} is not a number of cores; expected one such as 0.5"
        )),
    }
}

fn restart_policy(reader: &mut Reader<'_>, section: &Section<'_, '_>) -> RestartPolicy {
    let default = RestartPolicy::default();
    let condition = reader.parsed(section, "condition", |text| match text {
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
fn restart(reader: &mut Reader<'_>, service: &Section<'_, '_>) -> Option<RestartPolicy> {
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
    let written = reader
        .text_at(service, "restart")
        .filter(|written| !written.value.is_empty())?;
    let ignore = |error| {
        reader.warning(
            written.place,
            service.path.key("restart"),
            format!("{error}. It is ignored"),
        )
    };
    read(&written.value).map_err(ignore).ok()
}

fn scale(reader: &mut Reader<'_>, service: &Section<'_, '_>, deploy: &mut Deploy) {
    let Some(scale) = reader.number_at::<u64>(service, "scale") else {
        return;
    };
    match &deploy.replicas {
        Some(replicas) if replicas.value != scale.value => {
            let message = format!(
                "scale is {} and deploy.replicas is {}; keep one of them",
                scale.value, replicas.value
            );
            let finding = Finding::error(service.path.key("scale").to_string(), message);
            reader
                .findings
                .push(finding.at(scale.place).and(replicas.place, "the other number"));
        }
        Some(_) => {}
        None => deploy.replicas = Some(scale),
    }
}

/// Applies `cpus`, `cpu_quota`, `mem_limit`, `mem_reservation` and `pids_limit`. Values from
/// `deploy.resources` take precedence.
fn older_limits(reader: &mut Reader<'_>, service: &Section<'_, '_>, deploy: &mut Deploy) {
    let cpus = reader.parsed(service, "cpus", nano_cpus).map_or(0, |at| at.value);
    let share = quota(reader, service);
    let memory = reader.bytes(service, "mem_limit").unwrap_or_default();
    let reserved = reader.bytes(service, "mem_reservation").unwrap_or_default();
    let pids = pids(reader, service, "pids_limit");
    for (amount, older) in [
        (&mut deploy.limits.nano_cpus, if cpus == 0 { share } else { cpus }),
        (&mut deploy.limits.memory_bytes, memory),
        (&mut deploy.reservations.memory_bytes, reserved),
        (&mut deploy.limits.pids, pids),
    ] {
        if *amount == 0 {
            *amount = older;
        }
    }
}

/// Converts `cpu_quota` and `cpu_period`, both in microseconds, into billionths of a core.
fn quota(reader: &mut Reader<'_>, service: &Section<'_, '_>) -> u64 {
    let period = reader.parsed(service, "cpu_period", |text| match text.parse::<u64>() {
        Ok(0) => Ok(PERIOD_US),
        Ok(us) if (1_000..=1_000_000).contains(&us) => Ok(us),
        _ => Err(format!(
            "{text:?} is not a period; expected microseconds from 1000 to 1000000"
        )),
    });
    let quota = reader.parsed(service, "cpu_quota", |text| match text.parse::<i64>() {
        Ok(-1 | 0) => Ok(0),
        Ok(us) if us >= 1_000 => Ok(us.unsigned_abs()),
        _ => Err(format!(
            "{text:?} is not a quota; expected microseconds from 1000 on, or -1 for none"
        )),
    });
    if let (Some(period), None) = (&period, service.map.entry("cpu_quota")) {
        let words = "has no effect without cpu_quota; use deploy.resources.limits.cpus";
        reader.warning(period.place, service.path.key("cpu_period"), words);
    }
    let period_us = period.map_or(PERIOD_US, |at| at.value);
    quota.map_or(0, |at| at.value.saturating_mul(1_000_000_000) / period_us)
}

fn update_policy(reader: &mut Reader<'_>, deploy: &Section<'_, '_>, key: &str) -> Option<At<UpdatePolicy>> {
    let section = reader.section(deploy, key)?;
    let place = deploy.map.entry(key)?.place;
    let default = UpdatePolicy::default();
    let rollback = key == "rollback_config";
    let action = reader.parsed(&section, "failure_action", |text| match text {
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
                action.place,
                section.path.key("failure_action"),
                "a rollback that fails is paused, as in Swarm",
            );
        }
        !is_circular
    });
    let order = reader.parsed(&section, "order", |text| match text {
        "stop-first" => Ok(UpdateOrder::StopFirst),
        "start-first" => Ok(UpdateOrder::StartFirst),
        _ => Err(format!(
            "{text:?} is not an order; expected stop-first or start-first"
        )),
    });
    let ratio = reader.parsed(&section, "max_failure_ratio", |text| match text.parse::<f64>() {
        Ok(ratio) if (0.0..=1.0).contains(&ratio) => Ok((ratio * 1e6).round() as u32),
        _ => Err(format!("{text:?} is not a ratio; expected a number from 0 to 1")),
    });
    let ours = reader.section(&section, "x-shoal");
    let pause_after = ours
        .as_ref()
        .filter(|_| !rollback)
        .and_then(|ours| reader.parsed(ours, "pause_after", str::parse));
    let deadline_ms = ours.and_then(|ours| reader.duration_ms(&ours, "progress_deadline"));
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
    Some(At { value, place })
}

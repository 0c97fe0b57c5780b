//! Reads a service's `deploy:` section and the equivalent service-level keys, such as `scale`, `restart` and
//! `mem_limit`.

use shoal_proto::limits::REPLICAS_MAX;
use shoal_proto::object::service::{
    EndpointMode, Placement, RestartCondition, RestartPolicy, SchedulingMode,
};
use shoal_proto::object::update::{FailureAction, UpdatePolicy};
use shoal_proto::spec::constraint;
use shoal_proto::spec::data::DataMark;
use shoal_proto::spec::resources::{ResourceSpec, Resources};
use shoal_proto::spec::validate::check_priority;
use shoal_proto::value::InvalidValue;
use shoal_text::values;

use super::{ModelReader, Section, extension, generic_resources, release, route, schedule, separation};
use crate::finding::Finding;
use crate::model::{Service, Spanned};

/// The Engine's default CFS scheduler period.
const DEFAULT_CPU_PERIOD_US: u64 = 100_000;

/// Reads a service's scaling, placement, resource, restart and update settings into `service`.
pub(super) fn read(reader: &mut ModelReader<'_>, section: &Section<'_, '_>, service: &mut Service) {
    let deploy = &reader.section_or_empty(section, "deploy");
    let (settings, template) = (&mut service.settings, &mut service.template);
    settings.mode = mode(reader, section, deploy);
    settings.labels = reader.text_map(deploy, "labels");
    let shoal = &reader.section_or_empty(section, "x-shoal");
    settings.update = update_policy(reader, deploy, shoal, "update_config", &settings.mode);
    settings.rollback = update_policy(reader, deploy, shoal, "rollback_config", &settings.mode);
    let nested = &reader.section_or_empty(deploy, "x-shoal");
    let holder = extension::holder_of(reader, shoal, nested, "drain");
    settings.drain_ms = reader.duration_ms(holder, "drain");
    let holder = extension::holder_of(reader, shoal, nested, "min_available");
    settings.min_available = reader.number(holder, "min_available").unwrap_or_default();
    if let Some(endpoint) = reader.parse_spanned(deploy, "endpoint_mode", values::parse_endpoint_mode) {
        settings.endpoint = endpoint.value;
        service.dnsrr = (endpoint.value == EndpointMode::DnsRoundRobin).then_some(endpoint.span);
    }
    service.restart = restart_policy(reader, deploy).or(restart(reader, section));
    settings.restart.may_complete = service.restart.is_none() && section.key_span("deploy").is_none();
    settings.priority = priority(reader, shoal);
    settings.data = data_marks(reader, shoal);
    settings.lease_ms = reader.duration_ms(shoal, "lease").unwrap_or_default();
    service.secret_env = super::reference::read_variables(reader, shoal);
    let rules = &reader.section_or_empty(deploy, "placement");
    let shoal_rules = &extension::section(reader, shoal, rules, "placement");
    template.placement = placement(reader, section, rules, shoal_rules);
    settings.stays_in_place = reader.flag(shoal_rules, "rebalance") == Some(false);
    service.apart_from = separation::read(reader, shoal_rules);
    let resources = reader.section_or_empty(deploy, "resources");
    let limits = reader.section_or_empty(&resources, "limits");
    let reservations = reader.section_or_empty(&resources, "reservations");
    template.resources.limits = read_resources(reader, &limits);
    template.resources.reservations = read_resources(reader, &reservations);
    apply_legacy_limits(reader, section, &mut template.resources);
    template.generic = generic_resources::read(reader, section, &reservations);
    template.docker_api = reader.parse(shoal, "docker_api", str::parse);
    extension::apply_port_settings(reader, shoal, &mut service.ports);
    // `update_policy` has reported any error in these two sections, and findings are not repeated.
    let update = &reader.section_or_empty(deploy, "update_config");
    let release = &extension::section(reader, shoal, update, "update_config");
    release::read(reader, release, service);
    route::read(reader, shoal, service);
    service.settings.schedule = schedule::read_job(reader, shoal, service).map(Box::new);
}

/// Reads `x-shoal.data`, sorted by path.
fn data_marks(reader: &mut ModelReader<'_>, shoal: &Section<'_, '_>) -> Vec<DataMark> {
    let section = reader.section_or_empty(shoal, "data");
    let marks = section.map.entries.iter().filter_map(|entry| {
        let key = section.path.key(&entry.key);
        if entry.value.is_null() {
            return reader.reject(entry.span, key, "expected scratch, per-node or shared");
        }
        Some(DataMark {
            path: entry.key.clone(),
            scope: reader.value(&entry.value, key, str::parse)?.value,
        })
    });
    let mut marks = Vec::from_iter(marks);
    marks.sort();
    marks
}

/// Reads `mode:` with the replica count and `max_concurrent:`, and reports those that the mode does not have.
fn mode(reader: &mut ModelReader<'_>, service: &Section<'_, '_>, deploy: &Section<'_, '_>) -> SchedulingMode {
    let declared = reader.parse_spanned(deploy, "mode", values::parse_mode);
    let mut mode = declared
        .as_ref()
        .map(|spanned| spanned.value.clone())
        .unwrap_or_default();
    if let Some(Spanned { value: count, span }) = replicas(reader, service, deploy) {
        let path = deploy.path.key("replicas");
        if count > REPLICAS_MAX {
            let message = format!("{count} replicas exceed the limit of {REPLICAS_MAX}");
            reader.error(span, path, message);
        }
        if let Some(scaled) = mode.scaled(count) {
            mode = scaled;
        } else if let Some(global) = declared {
            let message = "a global service runs once on every node; remove replicas or set mode: replicated";
            let finding = Finding::error(path.to_string(), message).at(span);
            reader
                .findings
                .push(finding.with_related(global.span, "set to global here"));
        }
    }
    match (reader.spanned_number(deploy, "max_concurrent"), &mut mode) {
        (Some(max), SchedulingMode::ReplicatedJob { max_concurrent, .. }) => *max_concurrent = max.value,
        (Some(max), _) => {
            let message = "requires mode: replicated-job; remove it or set that mode";
            reader.error(max.span, deploy.path.key("max_concurrent"), message);
        }
        (None, _) => {}
    }
    mode
}

/// Reads `deploy.replicas`, or else `scale`. It is an error if the two disagree.
fn replicas(
    reader: &mut ModelReader<'_>,
    service: &Section<'_, '_>,
    deploy: &Section<'_, '_>,
) -> Option<Spanned<u64>> {
    let replicas = reader.spanned_number::<u64>(deploy, "replicas");
    let scale = reader.spanned_number(service, "scale");
    if let (Some(replicas), Some(scale)) = (&replicas, &scale)
        && replicas.value != scale.value
    {
        let message = format!(
            "scale is {} and deploy.replicas is {}; keep one of them",
            scale.value, replicas.value
        );
        let finding = Finding::error(service.path.key("scale").to_string(), message).at(scale.span);
        let finding = finding.with_related(replicas.span, "deploy.replicas is set here");
        reader.findings.push(finding);
    }
    replicas.or(scale)
}

fn priority(reader: &mut ModelReader<'_>, shoal: &Section<'_, '_>) -> i64 {
    let parse = |text: &str| text.parse().map_err(|_| format!("{text:?} is not an integer"));
    let Some(priority) = reader.parse_spanned(shoal, "priority", parse) else {
        return 0;
    };
    if let Err(error) = check_priority(priority.value) {
        reader.error(priority.span, shoal.path.key("priority"), error.to_string());
    }
    priority.value
}

/// Reads `deploy.placement` with its `x-shoal` extensions, and the service's `platform:`.
fn placement(
    reader: &mut ModelReader<'_>,
    service: &Section<'_, '_>,
    section: &Section<'_, '_>,
    extension: &Section<'_, '_>,
) -> Placement {
    let mut constraints = reader.spanned_texts(section, "constraints");
    constraints.extend(reader.spanned_text(extension, "constraint"));
    for text in &constraints {
        if let Err(error) = constraint::parse(&text.value) {
            reader.error(text.span, section.path.key("constraints"), error.to_string());
        }
    }
    let spread = reader.list(section, "preferences", |reader, item, path| {
        let preference = reader.as_section(item, path)?;
        let Some(text) = reader.spanned_text(&preference, "spread") else {
            return reader.reject(item.span, path, "expected spread: and a node label");
        };
        if let Err(error) = constraint::parse_spread(&text.value) {
            let message = format!("is ignored, as in Swarm: {error}");
            reader.warning(text.span, section.path.key("preferences"), message);
            return None;
        }
        Some(text.value)
    });
    let platform = reader.parse(service, "platform", super::service::parse_platform);
    Placement {
        constraints: constraints.into_iter().map(|text| text.value).collect(),
        spread,
        max_replicas_per_node: reader.number(section, "max_replicas_per_node").unwrap_or(0),
        max_skew: reader.number(extension, "max_skew").unwrap_or(0),
        platforms_explicit: platform.is_some(),
        platforms: platform.into_iter().collect(),
    }
}

fn read_resources(reader: &mut ModelReader<'_>, section: &Section<'_, '_>) -> Resources {
    Resources {
        nano_cpus: reader.parse(section, "cpus", nano_cpus).unwrap_or(0),
        memory_bytes: reader.bytes(section, "memory").unwrap_or(0),
        pids: pids(reader, section, "pids"),
    }
}

/// Reads a process limit. Negative values, such as -1, mean unlimited and are returned as zero.
fn pids(reader: &mut ModelReader<'_>, section: &Section<'_, '_>, key: &str) -> u64 {
    let parse_limit = |text: &str| match text.parse::<i64>() {
        Ok(number) => Ok(u64::try_from(number).unwrap_or(0)),
        Err(_) => Err(format!("{text:?} is not a number of processes")),
    };
    reader.parse(section, key, parse_limit).unwrap_or(0)
}

/// Parses a CPU count into billionths of a core. Accepts fractions such as `1/4`, as Swarm does.
fn nano_cpus(text: &str) -> Result<u64, InvalidValue> {
    let Some((numerator, denominator)) = text.split_once('/') else {
        return values::parse_nano_cpus(text);
    };
    let number = |text: &str| text.trim().parse::<u64>().ok();
    let invalid = || {
        InvalidValue(format!(
            "{text:?} is not a number of cores; expected one such as 0.5"
        ))
    };
    let nanos = number(numerator)
        .and_then(|cores| cores.checked_mul(1_000_000_000))
        .ok_or_else(invalid)?;
    let denominator = number(denominator)
        .filter(|denominator| *denominator > 0)
        .ok_or_else(invalid)?;
    if !nanos.is_multiple_of(denominator) {
        return Err(InvalidValue(format!(
            "{text:?} is finer than a billionth of a core"
        )));
    }
    Ok(nanos / denominator)
}

/// Reads `deploy.restart_policy`. The condition may also use the names of `restart:`, such as `always`.
fn restart_policy(reader: &mut ModelReader<'_>, deploy: &Section<'_, '_>) -> Option<RestartPolicy> {
    let policy = &reader.section(deploy, "restart_policy")?;
    let default = RestartPolicy::default();
    let condition = reader.parse(policy, "condition", |text| match text {
        "no" => Ok(RestartCondition::None),
        "always" | "unless-stopped" => Ok(RestartCondition::Any),
        _ => values::parse_restart_condition(text),
    });
    Some(RestartPolicy {
        condition: condition.unwrap_or(default.condition),
        delay_ms: reader.duration_ms(policy, "delay").unwrap_or(default.delay_ms),
        max_attempts: reader
            .number(policy, "max_attempts")
            .unwrap_or(default.max_attempts),
        window_ms: reader.duration_ms(policy, "window").unwrap_or(default.window_ms),
        may_complete: false,
    })
}

/// Converts the Docker-style `restart:` key into a restart policy.
fn restart(reader: &mut ModelReader<'_>, service: &Section<'_, '_>) -> Option<RestartPolicy> {
    let Spanned { value: text, span } = reader.spanned_text(service, "restart")?;
    let parsed = match (text.as_str(), text.strip_prefix("on-failure:")) {
        ("", _) => return None,
        ("always" | "unless-stopped", _) => Ok((RestartCondition::Any, 0)),
        ("no" | "false", _) => Ok((RestartCondition::None, 0)),
        ("on-failure", _) => Ok((RestartCondition::OnFailure, 0)),
        (_, Some(attempts)) => match attempts.parse() {
            Ok(attempts) => Ok((RestartCondition::OnFailure, attempts)),
            Err(_) => Err(format!("{attempts:?} is not a number of attempts")),
        },
        _ => Err(format!(
            "{text:?} is not a restart policy; expected no, always, unless-stopped, on-failure or on-failure:N"
        )),
    };
    // Only warn about an invalid value. Swarm ignores this key, so Swarm files may contain any value.
    let warn = |error| {
        reader.warning(
            span,
            service.path.key("restart"),
            format!("{error}. It is ignored"),
        )
    };
    let (condition, max_attempts) = parsed.map_err(warn).ok()?;
    Some(RestartPolicy {
        condition,
        max_attempts,
        ..RestartPolicy::default()
    })
}

/// Applies `cpus`, `cpu_quota`, `mem_limit`, `mem_reservation` and `pids_limit`. Values from
/// `deploy.resources` take precedence.
fn apply_legacy_limits(reader: &mut ModelReader<'_>, service: &Section<'_, '_>, spec: &mut ResourceSpec) {
    let cpus = reader.parse(service, "cpus", nano_cpus).unwrap_or(0);
    let quota_cpus = quota(reader, service);
    let memory = reader.bytes(service, "mem_limit").unwrap_or_default();
    let reserved = reader.bytes(service, "mem_reservation").unwrap_or_default();
    let pids = pids(reader, service, "pids_limit");
    for (amount, legacy) in [
        (
            &mut spec.limits.nano_cpus,
            if cpus == 0 { quota_cpus } else { cpus },
        ),
        (&mut spec.limits.memory_bytes, memory),
        (&mut spec.reservations.memory_bytes, reserved),
        (&mut spec.limits.pids, pids),
    ] {
        if *amount == 0 {
            *amount = legacy;
        }
    }
}

/// Converts `cpu_quota` and `cpu_period`, both in microseconds, into billionths of a core.
fn quota(reader: &mut ModelReader<'_>, service: &Section<'_, '_>) -> u64 {
    let period = reader.parse_spanned(service, "cpu_period", |text| match text.parse::<u64>() {
        Ok(0) => Ok(DEFAULT_CPU_PERIOD_US),
        Ok(us) if (1_000..=1_000_000).contains(&us) => Ok(us),
        _ => Err(format!(
            "{text:?} is not a period; expected microseconds from 1000 to 1000000"
        )),
    });
    let quota = reader.parse_spanned(service, "cpu_quota", |text| match text.parse::<i64>() {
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
    let period_us = period.map_or(DEFAULT_CPU_PERIOD_US, |spanned| spanned.value);
    quota.map_or(0, |spanned| {
        spanned.value.saturating_mul(1_000_000_000) / period_us
    })
}

/// Reads `update_config:` or `rollback_config:`. Jobs have neither.
fn update_policy(
    reader: &mut ModelReader<'_>,
    deploy: &Section<'_, '_>,
    shoal: &Section<'_, '_>,
    key: &str,
    mode: &SchedulingMode,
) -> UpdatePolicy {
    let policy = &reader.section_or_empty(deploy, key);
    let extension = &extension::section(reader, shoal, policy, key);
    let default = UpdatePolicy::default();
    let is_rollback = key == "rollback_config";
    if mode.is_job()
        && let Some(span) = deploy.key_span(key).or_else(|| shoal.key_span(key))
    {
        let message = format!(
            "jobs do not support rolling updates: a change stops all tasks and reruns the job; remove {key}"
        );
        reader.error(span, policy.path, message);
    }
    let mut action = reader.parse_spanned(policy, "failure_action", values::parse_failure_action);
    // A rollback cannot itself be rolled back, so that action is dropped in favour of the default.
    if let Some(circular) = action.take_if(|spanned| is_rollback && spanned.value == FailureAction::Rollback)
    {
        let message = "a rollback that fails is paused, as in Swarm";
        reader.warning(circular.span, policy.path.key("failure_action"), message);
    }
    let order = reader.parse(policy, "order", values::parse_update_order);
    let ratio = reader.parse(policy, "max_failure_ratio", values::parse_ratio_ppm);
    let deadline_ms = reader.duration_ms(extension, "progress_deadline");
    let pause_after = if is_rollback {
        None
    } else {
        reader.parse(extension, "pause_after", str::parse)
    };
    let delay_ms = reader.duration_ms(policy, "delay");
    UpdatePolicy {
        parallelism: reader
            .number(policy, "parallelism")
            .unwrap_or(default.parallelism),
        delay_ms: delay_ms.unwrap_or(default.delay_ms),
        watches_first_batch: delay_ms.is_none(),
        failure_action: action.map_or(default.failure_action, |spanned| spanned.value),
        monitor_ms: reader
            .duration_ms(policy, "monitor")
            .unwrap_or(default.monitor_ms),
        max_failure_ratio_ppm: ratio.unwrap_or(default.max_failure_ratio_ppm),
        order: order.unwrap_or(default.order),
        progress_deadline_ms: deadline_ms.unwrap_or(default.progress_deadline_ms),
        pause_after: pause_after.unwrap_or(default.pause_after),
    }
}

//! Validates the rules that involve several keys or several services: references, mount targets, modes,
//! limits and dependencies.

use std::collections::BTreeMap;

use shoal_proto::object::service::RestartCondition;
use shoal_proto::spec::constraint;
use shoal_proto::suggest::{did_you_mean, nearest};

use crate::compose::finding::{Finding, Findings, MAX_FINDINGS, Severity};
use crate::compose::model::{
    ComposeModel, DependencyCondition, MountSource, Ownership, Requirement, Service, ServiceMode, Spanned,
};

/// Maximum replicas per service. Mirrors the managers' limit.
const REPLICAS_MAX: u64 = 100_000;
/// Maximum number of environment variables, mounts or constraints per service. Mirrors the managers' limit.
const LIST_MAX: usize = 1_000;
/// Maximum duration in any policy (365 days). Mirrors the managers' limit.
const DURATION_MAX_MS: u64 = 365 * 24 * 3_600 * 1_000;

pub(super) fn check(model: &ComposeModel, findings: &mut Findings) {
    for (name, service) in &model.services {
        references(model, name, service, findings);
        check_targets(name, service, findings);
        mode(name, service, findings);
        check_placement(name, service, findings);
        check_dependencies(model, name, service, findings);
        check_resources(name, service, findings);
        check_list_lengths(name, service, findings);
        check_durations(name, service, findings);
    }
    warn_unused(model, findings);
    if model.services.is_empty() {
        let message = match model
            .inactive
            .values()
            .flatten()
            .collect::<std::collections::BTreeSet<_>>()
        {
            profiles if profiles.is_empty() => "the stack has no services".to_owned(),
            profiles => {
                let list: Vec<&str> = profiles.into_iter().map(String::as_str).collect();
                format!(
                    "no service is active; the profiles are {}: set COMPOSE_PROFILES",
                    list.join(", ")
                )
            }
        };
        findings.push(Finding::warning("services", message));
    }
}

/// Returns the message for a reference to an undeclared object, with a suggestion.
fn undeclared_message<'a>(
    kind: &str,
    name: &str,
    known: impl Iterator<Item = &'a String>,
    findings: &Findings,
) -> String {
    // The error limit is reached, so skip the expensive search for a suggestion.
    if findings.is_full() {
        return format!("{name:?} is not declared under {kind}:");
    }
    let known: Vec<&str> = known.map(String::as_str).collect();
    let hint = match nearest(name, known.iter().copied()) {
        Some(near) => format!("did you mean {near}?"),
        None => format!("declare it under {kind}:, or add the file that declares it with another -c"),
    };
    format!("{name:?} is not declared under {kind}:; {hint}")
}

fn references(model: &ComposeModel, name: &str, service: &Service, findings: &mut Findings) {
    for (network, attachment) in &service.networks {
        if network != "default" && !model.networks.contains_key(network) {
            let message = undeclared_message("networks", network, model.networks.keys(), findings);
            findings.push(
                Finding::error(format!("services.{name}.networks.{network}"), message).at(attachment.span),
            );
        }
    }
    for mount in &service.mounts {
        let MountSource::Volume {
            name: Some(volume),
            labels,
            ..
        } = &mount.value.source
        else {
            continue;
        };
        let key = format!("services.{name}.volumes");
        match model.volumes.get(volume) {
            None => {
                let message = undeclared_message("volumes", volume, model.volumes.keys(), findings);
                findings.push(Finding::error(key, message).at(mount.span));
            }
            Some(found) if found.owner == Ownership::External && !labels.is_empty() => {
                let message = format!("{volume} is external and keeps its own labels");
                findings.push(Finding::warning(key, message).at(mount.span));
            }
            Some(_) => {}
        }
    }
    let uses = [
        ("secrets", &service.secrets, &model.secrets),
        ("configs", &service.configs, &model.configs),
    ];
    for (kind, references, declared) in uses {
        for reference in references {
            if !declared.contains_key(&reference.value.source) {
                let message = undeclared_message(kind, &reference.value.source, declared.keys(), findings);
                findings.push(Finding::error(format!("services.{name}.{kind}"), message).at(reference.span));
            }
        }
    }
}

/// Reports mounts, secrets and configs that have the same target path in the container.
fn check_targets(name: &str, service: &Service, findings: &mut Findings) {
    let mounts = service
        .mounts
        .iter()
        .map(|mount| ("volumes", mount.value.target.as_str(), mount.span));
    let file = |kind, folder: &str, reference: &Spanned<crate::compose::model::ContentReference>| {
        let target = reference
            .value
            .target
            .as_deref()
            .unwrap_or(&reference.value.source);
        let path = if target.starts_with('/') {
            target.to_owned()
        } else {
            format!("{folder}{target}")
        };
        (kind, path, reference.span)
    };
    let mut seen = BTreeMap::new();
    let all = mounts
        .map(|(kind, target, span)| (kind, target.to_owned(), span))
        .chain(
            service
                .secrets
                .iter()
                .map(|reference| file("secrets", "/run/secrets/", reference)),
        )
        .chain(
            service
                .configs
                .iter()
                .map(|reference| file("configs", "/", reference)),
        );
    for (kind, target, span) in all {
        let target = if target.len() > 1 {
            target.trim_end_matches('/').to_owned()
        } else {
            target
        };
        if let Some(first) = seen.get(&target) {
            let message = format!("duplicate mount target {target}");
            findings.push(
                Finding::error(format!("services.{name}.{kind}"), message)
                    .at(span)
                    .with_related(*first, "first used here"),
            );
        } else {
            seen.insert(target, span);
        }
    }
}

fn mode(name: &str, service: &Service, findings: &mut Findings) {
    let deploy = &service.deploy;
    let error = |key: &str, message: String, span| {
        Finding::error(format!("services.{name}.deploy.{key}"), message).at(span)
    };
    if let Some(replicas) = deploy
        .replicas
        .as_ref()
        .filter(|replicas| replicas.value > REPLICAS_MAX)
    {
        let message = format!("{} replicas exceed the limit of {REPLICAS_MAX}", replicas.value);
        findings.push(error("replicas", message, replicas.span));
    }
    let kind = deploy.mode.as_ref().map(|mode| mode.value).unwrap_or_default();
    if let Some(max) = deploy
        .max_concurrent
        .as_ref()
        .filter(|_| kind != ServiceMode::ReplicatedJob)
    {
        let message = "requires mode: replicated-job; remove it or set that mode";
        findings.push(error("max_concurrent", message.to_owned(), max.span));
    }
    let Some(mode) = &deploy.mode else { return };
    if matches!(kind, ServiceMode::ReplicatedJob | ServiceMode::GlobalJob) {
        check_job(name, service, findings);
    }
    match kind {
        ServiceMode::Replicated | ServiceMode::ReplicatedJob => {}
        ServiceMode::Global | ServiceMode::GlobalJob => {
            if let Some(replicas) = &deploy.replicas {
                let message =
                    "a global service runs once on every node; remove replicas or set mode: replicated";
                let finding = error("replicas", message.to_owned(), replicas.span);
                findings.push(finding.with_related(mode.span, "set to global here"));
            }
        }
    }
}

/// Rejects `update_config` and `rollback_config`, because jobs have no rolling updates.
fn check_job(name: &str, service: &Service, findings: &mut Findings) {
    let rules = [
        ("update_config", &service.deploy.update),
        ("rollback_config", &service.deploy.rollback),
    ];
    for (key, rules) in rules {
        if let Some(rules) = rules {
            let message = format!(
                "jobs do not support rolling updates: a change stops all tasks and reruns the job; remove \
                 {key}"
            );
            let key = format!("services.{name}.deploy.{key}");
            findings.push(Finding::error(key, message).at(rules.span));
        }
    }
}

fn check_placement(name: &str, service: &Service, findings: &mut Findings) {
    for text in &service.deploy.constraints {
        if let Err(error) = constraint::parse(&text.value) {
            let key = format!("services.{name}.deploy.placement.constraints");
            findings.push(Finding::error(key, error.to_string()).at(text.span));
        }
    }
    for text in &service.deploy.spread {
        if let Err(error) = constraint::parse_spread(&text.value) {
            let key = format!("services.{name}.deploy.placement.preferences");
            findings.push(Finding::error(key, error.to_string()).at(text.span));
        }
    }
}

/// Rejects durations above `DURATION_MAX_MS`.
fn check_durations(name: &str, service: &Service, findings: &mut Findings) {
    let deploy = &service.deploy;
    let update = deploy.update.as_ref().map(|at| &at.value);
    let rollback = deploy.rollback.as_ref().map(|at| &at.value);
    let durations = [
        ("deploy.update_config.delay", update.map(|policy| policy.delay_ms)),
        (
            "deploy.update_config.monitor",
            update.map(|policy| policy.monitor_ms),
        ),
        (
            "deploy.rollback_config.delay",
            rollback.map(|policy| policy.delay_ms),
        ),
        (
            "deploy.rollback_config.monitor",
            rollback.map(|policy| policy.monitor_ms),
        ),
        (
            "deploy.restart_policy.delay",
            deploy.restart.as_ref().map(|policy| policy.delay_ms),
        ),
        (
            "deploy.restart_policy.window",
            deploy.restart.as_ref().map(|policy| policy.window_ms),
        ),
        ("stop_grace_period", service.stop_grace_ms),
    ];
    for (key, _) in durations
        .into_iter()
        .filter(|(_, ms)| ms.is_some_and(|ms| ms > DURATION_MAX_MS))
    {
        let finding = Finding::error(
            format!("services.{name}.{key}"),
            format!("{key} exceeds the limit of 365 days"),
        );
        findings.push(finding.at(service.span));
    }
}

/// Warns about networks and volumes that no service uses. Skipped if a service is inactive, because that
/// service may use them.
fn warn_unused(model: &ComposeModel, findings: &mut Findings) {
    let services = || model.services.values();
    let default_used =
        services().any(|service| service.networks.is_empty() && service.network_mode.is_none());
    for (name, network) in &model.networks {
        let used = services().any(|service| service.networks.contains_key(name))
            || (name == "default" && default_used);
        if let Some(span) = network.span.filter(|_| !used && model.inactive.is_empty()) {
            let finding = Finding::warning(
                format!("networks.{name}"),
                "is not used by any service, so it is not created",
            );
            findings.push(finding.at(span));
        }
    }
    let mounts = |wanted: &str| {
        let all = services().flat_map(|service| &service.mounts);
        all.into_iter().any(|mount| matches!(&mount.value.source, MountSource::Volume { name: Some(name), .. } if name == wanted))
    };
    for (name, volume) in &model.volumes {
        if model.inactive.is_empty() && !mounts(name) {
            let finding = Finding::warning(
                format!("volumes.{name}"),
                "is not mounted by any service, so it is not created",
            );
            findings.push(finding.at(volume.span));
        }
    }
}

/// Rejects lists with more than `LIST_MAX` entries.
fn check_list_lengths(name: &str, service: &Service, findings: &mut Findings) {
    let lengths = [
        ("environment", service.environment.len()),
        ("volumes", service.mounts.len()),
        ("deploy.placement.constraints", service.deploy.constraints.len()),
    ];
    for (key, count) in lengths.into_iter().filter(|(_, count)| *count > LIST_MAX) {
        let message = format!("has {count} entries, the limit is {LIST_MAX}");
        findings.push(Finding::error(format!("services.{name}.{key}"), message).at(service.span));
    }
}

fn check_resources(name: &str, service: &Service, findings: &mut Findings) {
    let deploy = &service.deploy;
    let error = |key: &str, message: String| {
        Finding::error(format!("services.{name}.deploy.resources.{key}"), message).at(service.span)
    };
    let limits = &deploy.limits;
    if limits.memory_bytes > 0 && limits.memory_bytes < 6 << 20 {
        let message = format!(
            "a memory limit of {} bytes is below the Engine's minimum of 6m",
            limits.memory_bytes
        );
        findings.push(error("limits.memory", message));
    }
}

fn check_dependencies(model: &ComposeModel, name: &str, service: &Service, findings: &mut Findings) {
    for (other, dependency) in &service.depends_on {
        let key = format!("services.{name}.depends_on.{other}");
        let finding = match (model.services.get(other), model.inactive.get(other)) {
            (Some(target), _)
                if dependency.value.condition == DependencyCondition::Healthy && target.health.is_none() =>
            {
                let message = format!(
                    "{other} has no healthcheck: in this file; it can become healthy only if its image \
                 defines one"
                );
                Finding::warning(key, message)
            }
            (Some(target), _) if dependency.value.condition == DependencyCondition::Completed => {
                let policy = target.deploy.restart.as_ref();
                if policy.is_none_or(|policy| policy.condition != RestartCondition::Any) {
                    continue;
                }
                let message =
                    format!("{other} is restarted whenever it exits; set restart: \"no\" on that service");
                Finding::warning(key, message)
            }
            (Some(_), _) => continue,
            (None, Some(profiles)) if dependency.value.requirement == Requirement::Required => {
                let message = format!(
                    "{other} is not active; activate it with --profile {}, or set required: false",
                    profiles.first().map_or("NAME", String::as_str)
                );
                Finding::error(key, message)
            }
            (None, _) if dependency.value.requirement == Requirement::Optional => Finding::warning(
                key,
                format!("optional dependency {other} is not an active service, so it is ignored"),
            ),
            // Only warn: Swarm ignores `depends_on`, so Swarm files may refer to services of other stacks.
            (None, _) => {
                let is_shown = findings.count(Severity::Warning) < MAX_FINDINGS;
                let near = did_you_mean(
                    other,
                    model.services.keys().map(String::as_str).take_while(|_| is_shown),
                );
                Finding::warning(
                    key,
                    format!("{other} is not a service of this stack, so the dependency is ignored{near}"),
                )
            }
        };
        findings.push(finding.at(dependency.span));
    }
}

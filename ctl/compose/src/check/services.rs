//! Validates the rules that involve several keys or several services: references, mount targets, limits and
//! dependencies.

use std::collections::{BTreeMap, BTreeSet};

use shoal_proto::limits::LIST_ENTRIES_MAX;
use shoal_proto::object::service::RestartCondition;
use shoal_proto::spec::constraint::SeparationError;
use shoal_proto::spec::container::MountKind;
use shoal_proto::spec::container::variable_value;
use shoal_proto::spec::dependency::Condition;
use shoal_proto::spec::route::parse_passwords;
use shoal_proto::spec::separation::SEPARATIONS_MAX;
use shoal_proto::spec::validate::{LIST_MAX, MEMORY_LIMIT_MIN_BYTES, WAIT_MAX_MS};
use shoal_proto::suggest::{did_you_mean, nearest};

use crate::finding::{Finding, Findings, MAX_FINDINGS, Severity};
use crate::model::{ComposeModel, DEFAULT_NETWORK, MountSource, Ownership, Service, Spanned};

pub(super) fn check(model: &ComposeModel, findings: &mut Findings) {
    for (name, service) in &model.services {
        check_references(model, name, service, findings);
        check_password_files(model, name, service, findings);
        check_secret_variables(model, name, service, findings);
        check_targets(name, service, findings);
        check_dependencies(model, name, service, findings);
        check_separations(model, name, service, findings);
        check_limits(name, service, findings);
    }
    warn_unused(model, findings);
    if model.services.is_empty() {
        let profiles: BTreeSet<&str> = model.inactive.values().flatten().map(String::as_str).collect();
        let message = if profiles.is_empty() {
            "the stack has no services".to_owned()
        } else {
            let list = Vec::from_iter(profiles).join(", ");
            format!("no service is active; the profiles are {list}: set COMPOSE_PROFILES")
        };
        findings.push(Finding::warning("services", message));
    }
}

/// Returns the message for a reference to an undeclared object, with a suggestion.
fn undeclared_message<T>(kind: &str, name: &str, known: &BTreeMap<String, T>, findings: &Findings) -> String {
    // The error limit is reached, so skip the expensive search for a suggestion.
    if findings.is_full() {
        return format!("{name:?} is not declared under {kind}:");
    }
    let hint = match nearest(name, known.keys().map(String::as_str)) {
        Some(near) => format!("did you mean {near}?"),
        None => format!("declare it under {kind}:, or add the file that declares it with another -c"),
    };
    format!("{name:?} is not declared under {kind}:; {hint}")
}

/// Reports references to undeclared networks, volumes, secrets and configs.
fn check_references(model: &ComposeModel, name: &str, service: &Service, findings: &mut Findings) {
    for (network, attachment) in &service.networks {
        if network != DEFAULT_NETWORK && !model.networks.contains_key(network) {
            let message = undeclared_message("networks", network, &model.networks, findings);
            findings.error(
                attachment.span,
                format!("services.{name}.networks.{network}"),
                message,
            );
        }
    }
    for mount in &service.mounts {
        let (volume, labels) = match &mount.value.source {
            MountSource::Node(MountKind::Volume { name, labels, .. }) if !name.is_empty() => (name, labels),
            _ => continue,
        };
        let key = format!("services.{name}.volumes");
        match model.volumes.get(volume) {
            None => {
                let message = undeclared_message("volumes", volume, &model.volumes, findings);
                findings.error(mount.span, key, message);
            }
            Some(declaration) if declaration.owner == Ownership::External && !labels.is_empty() => {
                let message = format!("{volume} is external and keeps its own labels");
                findings.warning(mount.span, key, message);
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
                let message = undeclared_message(kind, &reference.value.source, declared, findings);
                findings.error(reference.span, format!("services.{name}.{kind}"), message);
            }
        }
    }
}

/// Reports the routes whose `basic_auth` secret is undeclared, or is not a password file.
fn check_password_files(model: &ComposeModel, name: &str, service: &Service, findings: &mut Findings) {
    for route in &service.routes {
        let Some(key) = &route.value.basic_auth else {
            continue;
        };
        let problem = match model.secrets.get(key) {
            None => Some(undeclared_message("secrets", key, &model.secrets, findings)),
            Some(secret) => secret.bytes.as_ref().and_then(|bytes| {
                let error = parse_passwords(&String::from_utf8_lossy(bytes)).err()?;
                Some(format!("secret {key} is not a password file: {error}"))
            }),
        };
        if let Some(message) = problem {
            findings.error(route.span, format!("services.{name}.x-shoal.routes"), message);
        }
    }
}

/// Reports the entries of `secret_env` whose secret is undeclared, or does not fit a variable.
fn check_secret_variables(model: &ComposeModel, name: &str, service: &Service, findings: &mut Findings) {
    for (variable, Spanned { value: key, span }) in &service.secret_env {
        let problem = match model.secrets.get(key) {
            None => Some(undeclared_message("secrets", key, &model.secrets, findings)),
            Some(secret) => secret.bytes.as_ref().and_then(|bytes| {
                Some(format!(
                    "secret {key} {}; mount it as a file instead",
                    variable_value(bytes).err()?
                ))
            }),
        };
        if let Some(message) = problem {
            findings.error(
                *span,
                format!("services.{name}.x-shoal.secret_env.{variable}"),
                message,
            );
        }
    }
}

/// Reports mounts, secrets and configs that have the same target path in the container.
fn check_targets(name: &str, service: &Service, findings: &mut Findings) {
    // Each entry has the Compose key, the base directory for a relative path, the path and its location.
    let mut targets = Vec::new();
    for mount in &service.mounts {
        targets.push(("volumes", "", &mount.value.target, mount.span));
    }
    for (kind, base_dir, references) in [
        ("secrets", "/run/secrets/", &service.secrets),
        ("configs", "/", &service.configs),
    ] {
        targets.extend(
            references
                .iter()
                .map(|reference| (kind, base_dir, &reference.value.file.path, reference.span)),
        );
    }
    let mut seen = BTreeMap::new();
    for (kind, base_dir, path, span) in targets {
        let base_dir = if path.starts_with('/') { "" } else { base_dir };
        let mut target = format!("{base_dir}{path}");
        while target.len() > 1 && target.ends_with('/') {
            target.pop();
        }
        if let Some(first) = seen.get(&target) {
            let message = format!("duplicate mount target {target}");
            let finding = Finding::error(format!("services.{name}.{kind}"), message).at(span);
            findings.push(finding.with_related(*first, "first used here"));
        } else {
            seen.insert(target, span);
        }
    }
}

/// Applies the managers' limits on durations, list lengths and memory. `check_specs` enforces them too, but its
/// errors do not name the Compose key.
fn check_limits(name: &str, service: &Service, findings: &mut Findings) {
    let mut error =
        |key: &str, message: String| findings.error(service.span, format!("services.{name}.{key}"), message);
    let (settings, template) = (&service.settings, &service.template);
    let restart = service.restart.clone().unwrap_or_default();
    let durations = [
        ("deploy.update_config.delay", settings.update.delay_ms),
        ("deploy.update_config.monitor", settings.update.monitor_ms),
        ("deploy.rollback_config.delay", settings.rollback.delay_ms),
        ("deploy.rollback_config.monitor", settings.rollback.monitor_ms),
        ("deploy.restart_policy.delay", restart.delay_ms),
        ("deploy.restart_policy.window", restart.window_ms),
        ("stop_grace_period", template.container.stop_grace_ms.unwrap_or(0)),
    ];
    for (key, _) in durations.into_iter().filter(|(_, ms)| *ms > WAIT_MAX_MS) {
        error(key, format!("{key} exceeds the limit of 365 days"));
    }
    let constraints = &template.placement.constraints;
    let lengths = [
        ("environment", template.container.env.len(), LIST_ENTRIES_MAX),
        ("volumes", service.mounts.len(), LIST_MAX),
        ("deploy.placement.constraints", constraints.len(), LIST_MAX),
    ];
    for (key, count, limit) in lengths.into_iter().filter(|(_, count, limit)| count > limit) {
        error(key, format!("has {count} entries, the limit is {limit}"));
    }
    if let bytes @ 1..MEMORY_LIMIT_MIN_BYTES = template.resources.limits.memory_bytes {
        let message = format!("a memory limit of {bytes} bytes is below the Engine's minimum of 6m");
        error("deploy.resources.limits.memory", message);
    }
}

/// Warns about networks and volumes that no service uses. Skipped if a service is inactive, because that
/// service may use them.
fn warn_unused(model: &ComposeModel, findings: &mut Findings) {
    if !model.inactive.is_empty() {
        return;
    }
    let used: BTreeSet<&str> = model.services.values().flat_map(Service::network_keys).collect();
    for (name, network) in &model.networks {
        if !used.contains(name.as_str()) {
            let message = "is not used by any service, so it is not created";
            findings.warning(network.span, format!("networks.{name}"), message);
        }
    }
    let used: BTreeSet<&str> = model.services.values().flat_map(Service::volume_keys).collect();
    for (name, volume) in &model.volumes {
        if !used.contains(name.as_str()) && volume.backup.is_none() {
            let message = "is not mounted by any service, so it is not created";
            findings.warning(volume.span, format!("volumes.{name}"), message);
        }
    }
}

/// Reports the `apart_from` rules that name an unknown service or cannot hold.
fn check_separations(model: &ComposeModel, name: &str, service: &Service, findings: &mut Findings) {
    let key = || format!("services.{name}.x-shoal.placement.apart_from");
    if let Some(extra) = service.apart_from.get(SEPARATIONS_MAX) {
        return findings.error(
            extra.span,
            key(),
            format!("has more than {SEPARATIONS_MAX} rules"),
        );
    }
    for (index, Spanned { value: rule, span }) in service.apart_from.iter().enumerate() {
        let Some(partner) = model.services.get(&rule.service) else {
            // The rule applies once the profile of an inactive service is deployed.
            if !model.inactive.contains_key(&rule.service) {
                let message = undeclared_message("services", &rule.service, &model.services, findings);
                findings.error(*span, key(), message);
            }
            continue;
        };
        let earlier = service.apart_from[..index].iter().map(|earlier| &earlier.value);
        let both = [(name, service), (rule.service.as_str(), partner)];
        let global = both
            .into_iter()
            .find(|(_, one)| one.settings.mode.scale().is_none());
        let [own, other] = both.map(|(_, one)| &one.template.placement.constraints);
        let result = match global {
            Some((name, _)) => Err(SeparationError::Global(name.to_owned())),
            None => rule
                .validate(name, earlier)
                .and_then(|()| rule.check_constraints(own, other)),
        };
        if let Err(error) = result {
            findings.error(*span, key(), error.to_string());
        }
    }
}

/// Reports `depends_on` entries that name a missing or inactive service, or whose condition may never be met.
fn check_dependencies(model: &ComposeModel, name: &str, service: &Service, findings: &mut Findings) {
    for (target_name, dependency) in &service.depends_on {
        let key = format!("services.{name}.depends_on.{target_name}");
        let finding = match (model.services.get(target_name), model.inactive.get(target_name)) {
            (Some(target), _)
                if dependency.value.condition == Condition::Healthy
                    && target.template.container.health.is_none() =>
            {
                let message = format!(
                    "{target_name} has no healthcheck: in this file; it can become healthy only if its image \
                 defines one"
                );
                Finding::warning(key, message)
            }
            (Some(target), _) if dependency.value.condition == Condition::Completed => {
                let policy = target.restart.as_ref();
                // A job restarts only its failed tasks, whatever the condition is.
                if target.settings.mode.is_job()
                    || policy.is_none_or(|policy| policy.condition != RestartCondition::Any)
                {
                    continue;
                }
                let message = format!(
                    "{target_name} is restarted whenever it exits; on that service, set restart: \"no\", or \
                     condition: on-failure if it has a restart_policy"
                );
                Finding::warning(key, message)
            }
            (Some(_), _) => continue,
            (None, Some(profiles)) if dependency.value.required => {
                let message = format!(
                    "{target_name} is not active; activate it with --profile {}, or set required: false",
                    profiles.first().map_or("NAME", String::as_str)
                );
                Finding::error(key, message)
            }
            (None, _) if !dependency.value.required => Finding::warning(
                key,
                format!("optional dependency {target_name} is not an active service, so it is ignored"),
            ),
            // Only warn: Swarm ignores `depends_on`, so Swarm files may refer to services of other stacks.
            (None, _) => {
                // Beyond the limit the warning is dropped, so skip the expensive search for a suggestion.
                let is_shown = findings.count(Severity::Warning) < MAX_FINDINGS;
                let hint = if is_shown {
                    did_you_mean(target_name, model.services.keys().map(String::as_str))
                } else {
                    String::new()
                };
                Finding::warning(
                    key,
                    format!(
                        "{target_name} is not a service of this stack, so the dependency is ignored{hint}"
                    ),
                )
            }
        };
        findings.push(finding.at(dependency.span));
    }
}

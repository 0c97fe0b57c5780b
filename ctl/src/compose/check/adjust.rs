//! Adjusts settings that Swarm or Compose accept but the managers would reject. Each is replaced by the
//! closest valid setting, with a warning.

use std::collections::HashSet;

use shoal_proto::object::service::SLOT_ATTEMPTS_MAX;

use super::ports;
use crate::compose::finding::{Finding, Findings};
use crate::compose::model::{ComposeModel, Service, ServiceMode};

pub(super) fn apply(model: &mut ComposeModel, findings: &mut Findings) {
    for (name, service) in &mut model.services {
        for (key, message) in clamp_limits(service) {
            findings
                .push(Finding::warning(format!("services.{name}.deploy.{key}"), message).at(service.span));
        }
    }
    ports::drop_unreachable(model, findings);
    for (name, other) in find_cycle_edges(model) {
        let dependency = model
            .services
            .get_mut(&name)
            .and_then(|service| service.depends_on.remove(&other));
        if let Some(dependency) = dependency {
            let message =
                format!("{name} and {other} form a dependency cycle, so this dependency is ignored");
            findings.push(
                Finding::warning(format!("services.{name}.depends_on.{other}"), message).at(dependency.span),
            );
        }
    }
}

/// Clamps or clears out-of-range `deploy` settings. Returns the key and a warning for each adjustment.
fn clamp_limits(service: &mut Service) -> Vec<(&'static str, String)> {
    let deploy = &mut service.deploy;
    let mut adjusted = Vec::new();
    for (key, reserved, limit) in [
        (
            "resources.reservations.memory",
            &mut deploy.reservations.memory_bytes,
            deploy.limits.memory_bytes,
        ),
        (
            "resources.reservations.cpus",
            &mut deploy.reservations.nano_cpus,
            deploy.limits.nano_cpus,
        ),
    ] {
        if limit > 0 && *reserved > limit {
            *reserved = limit;
            adjusted.push((
                key,
                "is above the limit, so only the limit is reserved".to_owned(),
            ));
        }
    }
    let is_global = deploy
        .mode
        .as_ref()
        .is_some_and(|mode| matches!(mode.value, ServiceMode::Global | ServiceMode::GlobalJob));
    if is_global && std::mem::take(&mut deploy.max_per_node) > 0 {
        adjusted.push((
            "placement.max_replicas_per_node",
            "is ignored: a global service runs once on every node".to_owned(),
        ));
    }
    let attempts_max = SLOT_ATTEMPTS_MAX as u64 - 1;
    if let Some(restart) = deploy
        .restart
        .as_mut()
        .filter(|restart| restart.window_ms > 0 && restart.max_attempts > attempts_max)
    {
        restart.max_attempts = attempts_max;
        adjusted.push((
            "restart_policy.max_attempts",
            format!("is reduced to {attempts_max}, the maximum when a window is set"),
        ));
    }
    adjusted
}

/// Returns the `depends_on` edges that close a cycle, as `(service, dependency)` pairs.
fn find_cycle_edges(model: &ComposeModel) -> Vec<(String, String)> {
    let dependencies = |name: &str| {
        model
            .services
            .get(name)
            .into_iter()
            .flat_map(|service| service.depends_on.keys())
    };
    let (mut back_edges, mut visited, mut on_path) = (Vec::new(), HashSet::new(), HashSet::new());
    for start in model.services.keys() {
        let mut path = Vec::new();
        if visited.insert(start) {
            on_path.insert(start);
            path.push((start, dependencies(start)));
        }
        while let Some((name, rest)) = path.last_mut() {
            match rest.next() {
                None => {
                    on_path.remove(*name);
                    path.pop();
                }
                Some(next) if on_path.contains(next) => back_edges.push(((*name).clone(), next.clone())),
                Some(next) if visited.insert(next) => {
                    on_path.insert(next);
                    path.push((next, dependencies(next)));
                }
                Some(_) => {}
            }
        }
    }
    back_edges
}

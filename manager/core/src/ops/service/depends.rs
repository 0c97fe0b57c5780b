//! Validates `depends_on` and sorts services by their dependencies. Required dependencies must exist, and
//! cycles are rejected.
//!
//! A service's `waits_for` lists the dependencies that its latest deployment is still waiting for. This
//! module also computes that list after a change.

use std::collections::BTreeSet;

use shoal_proto::object::service::{RestartCondition, Service, ServiceSettings, ServiceSpec};
use shoal_proto::object::update::{Approval, RolloutState};
use shoal_proto::spec::dependency::{Condition, DEPENDENCIES_MAX, Dependency};
use shoal_proto::suggest::suggest_names;

use crate::orchestrator::depends::find_cycle_through;
use crate::state::{State, fold_name};

/// An invalid `depends_on` list.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum DependencyError {
    /// A required dependency does not exist.
    #[error("dependency {name} does not exist: create it first, or make the dependency optional{suggestion}")]
    Missing { name: String, suggestion: String },
    /// A dependency is listed twice.
    #[error("duplicate dependency {0}: list it once, with one condition")]
    Duplicate(String),
    /// The list exceeds the maximum length.
    #[error("too many dependencies: {0}; the limit is {DEPENDENCIES_MAX}")]
    TooMany(usize),
    /// The dependencies form a cycle, so none of the services could start.
    #[error("dependency cycle {0}: remove one of the dependencies")]
    Cycle(String),
}

/// Validates the dependencies in `spec`. A dependency that `before` already had may be missing, because this
/// change did not introduce it.
///
/// # Errors
/// See [`DependencyError`].
pub fn validate(state: &State, before: Option<&Service>, spec: &ServiceSpec) -> Result<(), DependencyError> {
    let (name, dependencies) = (&spec.name, &spec.settings.depends_on);
    let before = before.map_or(&[][..], |before| &before.settings.depends_on);
    if dependencies.len() > DEPENDENCIES_MAX {
        return Err(DependencyError::TooMany(dependencies.len()));
    }
    let mut seen = BTreeSet::new();
    for dependency in dependencies {
        if !seen.insert(fold_name(&dependency.service)) {
            return Err(DependencyError::Duplicate(dependency.service.clone()));
        }
        let is_existing = before
            .iter()
            .any(|existing| same_name(&existing.service, &dependency.service));
        if dependency.required
            && !is_existing
            && !same_name(&dependency.service, name)
            && state.service_named(&dependency.service).is_none()
        {
            let others = state
                .services()
                .filter(|other| other.removed_at.is_none() && other.name != *name);
            return Err(DependencyError::Missing {
                name: dependency.service.clone(),
                suggestion: suggest_names(&dependency.service, others.map(|other| &other.name)),
            });
        }
    }
    match find_cycle_through(state, name, dependencies) {
        Some(path) => Err(DependencyError::Cycle(path.join(" → "))),
        None => Ok(()),
    }
}

/// A service's name and its dependencies.
pub type DependencyNode<'a> = (&'a str, &'a [Dependency]);

/// Returns the indices of `services` in topological order, dependencies first. Dependencies outside
/// `services` are ignored.
///
/// Fails if the dependencies form a cycle.
pub fn topological_order(services: &[DependencyNode<'_>]) -> Result<Vec<usize>, DependencyError> {
    let mut remaining: Vec<usize> = (0..services.len()).collect();
    let mut order = Vec::with_capacity(remaining.len());
    while !remaining.is_empty() {
        let remaining_names: BTreeSet<String> = remaining
            .iter()
            .map(|index| fold_name(services[*index].0))
            .collect();
        let is_blocked = |index: &usize| {
            let mut dependencies = services[*index].1.iter();
            dependencies.any(|dependency| remaining_names.contains(&fold_name(&dependency.service)))
        };
        let (blocked, ready): (Vec<usize>, Vec<usize>) = remaining.into_iter().partition(is_blocked);
        if ready.is_empty() {
            let waiting: Vec<DependencyNode<'_>> = blocked.into_iter().map(|index| services[index]).collect();
            return Err(DependencyError::Cycle(find_cycle(&waiting).join(" → ")));
        }
        order.extend(ready);
        remaining = blocked;
    }
    Ok(order)
}

/// Returns the dependencies that a template update must wait for: those that are still being deployed, and
/// those that the service was already waiting for. Work that is not retried, such as a migration, also waits for those that
/// must be healthy.
pub(super) fn waits_after_update(
    state: &State,
    before: &Service,
    settings: &ServiceSettings,
) -> Vec<Dependency> {
    let is_deploying = |dependency: &Dependency| {
        let other = state.service_named(&dependency.service);
        other.is_some_and(|other| {
            let is_rolling_out = other.rollout.as_ref().is_some_and(|rollout| {
                rollout.state == RolloutState::Running || rollout.approval == Approval::Pending
            });
            // A dependency without a good revision is still starting. One that had a good revision and is
            // unhealthy now does not block the update.
            is_rolling_out || !other.waits_for.is_empty() || other.good_revision.is_none()
        })
    };
    let is_never_retried =
        settings.restart.condition == RestartCondition::None && settings.schedule.is_none();
    let dependencies = settings.depends_on.iter();
    dependencies
        .filter(|dependency| {
            contains_dependency(&before.waits_for, dependency)
                || is_deploying(dependency)
                || (is_never_retried && dependency.condition == Condition::Healthy)
        })
        .cloned()
        .collect()
}

/// Returns the unmet dependencies that remain after a change of the settings alone.
pub(super) fn waits_after_settings_change(before: &Service, settings: &ServiceSettings) -> Vec<Dependency> {
    if settings.depends_on == before.settings.depends_on {
        // After `stack start`, the list may also have indirect dependencies.
        return before.waits_for.clone();
    }
    let dependencies = settings.depends_on.iter();
    dependencies
        .filter(|dependency| contains_dependency(&before.waits_for, dependency))
        .cloned()
        .collect()
}

fn contains_dependency(list: &[Dependency], dependency: &Dependency) -> bool {
    list.iter()
        .any(|other| same_name(&other.service, &dependency.service))
}

fn same_name(a: &str, b: &str) -> bool {
    fold_name(a) == fold_name(b)
}

/// Returns a cycle among `waiting`, in which every service depends on another. Follows dependencies from the
/// first service until one repeats.
fn find_cycle<'a>(waiting: &[DependencyNode<'a>]) -> Vec<&'a str> {
    let mut path: Vec<DependencyNode<'a>> = waiting.iter().copied().take(1).collect();
    while let Some((_, others)) = path.last() {
        let is_next =
            |(name, _): &DependencyNode<'a>| others.iter().any(|other| same_name(&other.service, name));
        let Some(next) = waiting.iter().copied().find(is_next) else {
            break;
        };
        let visited_at = path.iter().position(|(name, _)| *name == next.0);
        path.push(next);
        if let Some(index) = visited_at {
            path.drain(..index);
            break;
        }
    }
    path.into_iter().map(|(name, _)| name).collect()
}

#[cfg(test)]
mod tests;

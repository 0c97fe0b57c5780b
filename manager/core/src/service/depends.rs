//! Validates `depends_on` and sorts services by their dependencies. Required dependencies must exist, and
//! cycles are rejected.

use std::collections::BTreeSet;

use shoal_proto::dependency::{DEPENDENCIES_MAX, Dependency};
use shoal_proto::service::{Service, ServiceSettings, ServiceSpec};
use shoal_proto::update::{Approval, RolloutState};

use crate::state::{State, fold_name};

/// An invalid `depends_on` list.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum DependencyError {
    /// A required dependency does not exist.
    #[error("it depends on {0}, which does not exist: create that first, or make the dependency optional")]
    Missing(String),
    /// A dependency is listed twice.
    #[error("it depends on {0} twice: name it once, with one condition")]
    Twice(String),
    /// The list exceeds the maximum length.
    #[error("it depends on {0} services: at most {DEPENDENCIES_MAX} are possible")]
    TooMany(usize),
    /// The dependencies form a cycle, so none of the services could start.
    #[error("these wait for each other: {0}: take one of the dependencies away")]
    Cycle(String),
}

/// Validates the dependencies in `spec`. A dependency that `before` already had may be missing, because this
/// change did not introduce it.
///
/// # Errors
/// See [`DependencyError`].
pub fn check(state: &State, before: Option<&Service>, spec: &ServiceSpec) -> Result<(), DependencyError> {
    let (name, wanted) = (&spec.name, &spec.settings.depends_on);
    let before = before.map_or(&[][..], |before| &before.settings.depends_on);
    if wanted.len() > DEPENDENCIES_MAX {
        return Err(DependencyError::TooMany(wanted.len()));
    }
    let mut seen = BTreeSet::new();
    for one in wanted {
        if !seen.insert(fold_name(&one.service)) {
            return Err(DependencyError::Twice(one.service.clone()));
        }
        let known = before.iter().any(|known| same(&known.service, &one.service));
        if one.required && !known && !same(&one.service, name) && live(state, &one.service).is_none() {
            return Err(DependencyError::Missing(one.service.clone()));
        }
    }
    match trail(state, name, wanted) {
        Some(trail) => Err(DependencyError::Cycle(trail.join(" → "))),
        None => Ok(()),
    }
}

/// A service's name and its dependencies.
pub type Node<'a> = (&'a str, &'a [Dependency]);

/// Returns the indices of `services` in topological order, dependencies first. Dependencies outside
/// `services` are ignored.
///
/// # Errors
/// Fails if the dependencies form a cycle.
pub fn in_order(services: &[Node<'_>]) -> Result<Vec<usize>, DependencyError> {
    let mut rest: Vec<usize> = (0..services.len()).collect();
    let mut order = Vec::with_capacity(rest.len());
    while !rest.is_empty() {
        let names: BTreeSet<String> = rest.iter().map(|at| fold_name(services[*at].0)).collect();
        let waits = |at: &usize| {
            let mut others = services[*at].1.iter();
            others.any(|other| names.contains(&fold_name(&other.service)))
        };
        let (later, now): (Vec<usize>, Vec<usize>) = rest.into_iter().partition(waits);
        if now.is_empty() {
            let waiting: Vec<Node<'_>> = later.into_iter().map(|at| services[at]).collect();
            return Err(DependencyError::Cycle(circle(&waiting).join(" → ")));
        }
        order.extend(now);
        rest = later;
    }
    Ok(order)
}

/// Returns the dependencies that a template update must wait for: those that are still being deployed, and
/// those that the service was already waiting for.
#[must_use]
pub(super) fn of_update(state: &State, before: &Service, settings: &ServiceSettings) -> Vec<Dependency> {
    let changes = |one: &Dependency| {
        let other = live(state, &one.service);
        other.is_some_and(|other| {
            let rolls = other.rollout.as_ref().is_some_and(|rollout| {
                rollout.state == RolloutState::Running || rollout.approval == Approval::Awaited
            });
            // A dependency without a good revision is still starting. One that had a good revision and is
            // unhealthy now does not block the update.
            rolls || !other.waits_for.is_empty() || other.good_revision.is_none()
        })
    };
    let wanted = settings.depends_on.iter();
    wanted
        .filter(|one| names(&before.waits_for, one) || changes(one))
        .cloned()
        .collect()
}

/// Returns the unmet dependencies that remain after a change of the settings alone.
#[must_use]
pub(super) fn of_settings(before: &Service, settings: &ServiceSettings) -> Vec<Dependency> {
    let wanted = settings.depends_on.iter();
    wanted
        .filter(|one| names(&before.waits_for, one))
        .cloned()
        .collect()
}

fn names(all: &[Dependency], one: &Dependency) -> bool {
    all.iter().any(|other| same(&other.service, &one.service))
}

fn same(one: &str, other: &str) -> bool {
    fold_name(one) == fold_name(other)
}

fn live<'a>(state: &'a State, name: &str) -> Option<&'a Service> {
    let found = state.service_named(name).map(AsRef::as_ref);
    found.filter(|found| found.removed_at.is_none())
}

/// Returns a dependency path from the service `name` back to itself, if one exists.
fn trail(state: &State, name: &str, wanted: &[Dependency]) -> Option<Vec<String>> {
    let next = |trail: &[String], all: &[Dependency]| -> Vec<Vec<String>> {
        let longer = all
            .iter()
            .map(|one| [trail, std::slice::from_ref(&one.service)].concat());
        longer.collect()
    };
    let mut open = next(&[name.to_owned()], wanted);
    let mut seen = BTreeSet::new();
    while let Some(trail) = open.pop() {
        let last = trail.last()?;
        if same(last, name) {
            return Some(trail);
        }
        if let Some(other) = live(state, last).filter(|other| seen.insert(other.id)) {
            open.extend(next(&trail, &other.settings.depends_on));
        }
    }
    None
}

/// Returns a cycle among `waiting`, in which every service depends on another.
fn circle<'a>(waiting: &[Node<'a>]) -> Vec<&'a str> {
    let mut trail: Vec<Node<'a>> = waiting.iter().copied().take(1).collect();
    while let Some((_, others)) = trail.last() {
        let is_next = |(name, _): &Node<'a>| others.iter().any(|other| same(&other.service, name));
        let Some(next) = waiting.iter().copied().find(is_next) else {
            break;
        };
        let before = trail.iter().position(|(name, _)| *name == next.0);
        trail.push(next);
        if let Some(at) = before {
            trail.drain(..at);
            break;
        }
    }
    trail.into_iter().map(|(name, _)| name).collect()
}

#[cfg(test)]
#[path = "depends_test.rs"]
mod tests;

//! Which services a service may wait for: those that are there, and none that waits for it. And in which order several are
//! made, so that each finds what it waits for.

use std::collections::BTreeSet;

use shoal_proto::dependency::{DEPENDENCIES_MAX, Dependency};
use shoal_proto::service::{Service, ServiceSettings, ServiceSpec};
use shoal_proto::update::{Approval, RolloutState};

use crate::state::{State, fold_name};

/// Why a service cannot wait for another.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum DependencyError {
    /// No such service.
    #[error("it depends on {0}, which does not exist: create that first, or make the dependency optional")]
    Missing(String),
    /// One is named twice.
    #[error("it depends on {0} twice: name it once, with one condition")]
    Twice(String),
    /// More than anybody needs.
    #[error("it depends on {0} services: at most {DEPENDENCIES_MAX} are possible")]
    TooMany(usize),
    /// None of them could ever begin.
    #[error("these wait for each other: {0}: take one of the dependencies away")]
    Cycle(String),
}

/// Checks what a service is to wait for. What it waited for before may be gone since: that is no mistake of this change.
///
/// # Errors
/// As [`DependencyError`] says.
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

/// A service's name, and what it depends on.
pub type Node<'a> = (&'a str, &'a [Dependency]);

/// The places of the services in the order in which they are made: each after those among them that it waits for.
///
/// # Errors
/// When some wait for each other.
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

/// What a service waits for that gets another content: dependencies that change, too, or that it still waited for.
#[must_use]
pub(super) fn of_update(state: &State, before: &Service, settings: &ServiceSettings) -> Vec<Dependency> {
    let changes = |one: &Dependency| {
        let other = live(state, &one.service);
        other.is_some_and(|other| {
            let rolls = other.rollout.as_ref().is_some_and(|rollout| {
                rollout.state == RolloutState::Running || rollout.approval == Approval::Awaited
            });
            // One that never ran everywhere is still on its way; one that did and is ill now is no reason to wait.
            rolls || !other.waits_for.is_empty() || other.good_revision.is_none()
        })
    };
    let wanted = settings.depends_on.iter();
    wanted
        .filter(|one| names(&before.waits_for, one) || changes(one))
        .cloned()
        .collect()
}

/// What is left to wait for when the settings change and the content does not.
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

/// From the service over those that it waits for back to itself.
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

/// A circle among services of which each waits for another one.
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

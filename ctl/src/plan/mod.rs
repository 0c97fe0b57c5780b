//! Computes a plan: the changes that a deployment would make, or the differences between two revisions of a
//! stack.
//!
//! A plan has one `Change` per service, network, secret or config. To compare two service specs, both are
//! flattened into maps from Compose key to formatted value, and the maps are diffed. Each differing field
//! records whether it replaces tasks.
//!
//! This module does no I/O. It works on the managers' responses, and `render::plan` prints the result.

mod container;
mod engine;
mod fields;

use std::collections::{BTreeMap, BTreeSet};

use shoal_proto::service::{ServiceSettings, ServiceSpec, TaskTemplate};

pub use self::fields::Effect;
use self::fields::Fields;
use crate::client::{SpecNames, StackChange, StackDeployed, StackRevisionDetail};
use crate::render::inspect;
use crate::render::table::since;

/// The change to one object of a stack.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Change {
    /// `service`, `network`, `secret` or `config`.
    pub kind: String,
    /// Full name of the object.
    pub name: String,
    /// Overall outcome for the object.
    pub what: What,
    /// The fields that differ.
    pub fields: Vec<FieldChange>,
    /// Remarks for the operator, such as reverted drift or predicted placement.
    pub notes: Vec<String>,
}

/// The overall outcome for an object in a plan.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum What {
    /// The object is created.
    Created,
    /// The object changes without affecting any task.
    InPlace,
    /// The service's tasks are replaced by a rolling update.
    Rolled,
    /// The secret or config gets a new version.
    NewVersion,
    /// The object is removed.
    Removed,
    /// The object stays as it is.
    Unchanged,
}

/// The difference in one field.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct FieldChange {
    /// Compose key path, such as `deploy.replicas`.
    pub field: String,
    /// Old value. `None` if the field was unset.
    pub before: Option<String>,
    /// New value. `None` if the field becomes unset.
    pub after: Option<String>,
    /// Effect on the service's tasks.
    pub effect: Effect,
}

impl What {
    /// Returns the label used in plan output.
    #[must_use]
    pub const fn word(self) -> &'static str {
        match self {
            Self::Created => "created",
            Self::InPlace => "changed in place",
            Self::Rolled => "rolled",
            Self::NewVersion => "new version",
            Self::Removed => "removed",
            Self::Unchanged => "unchanged",
        }
    }
}

/// The managers' change type for a secret or config that gets new labels but no new version.
const RELABELLED: &str = "relabelled";

/// Builds a plan from the managers' response to a deployment or dry run.
#[must_use]
pub fn of(deployed: &StackDeployed) -> Vec<Change> {
    let change = |change: &StackChange| {
        let (before, after) = (change.before.as_ref(), change.after.as_ref());
        let what = match change.what.as_str() {
            "created" => What::Created,
            "removed" => What::Removed,
            "unchanged" => What::Unchanged,
            RELABELLED => What::InPlace,
            _ if change.kind != "service" => What::NewVersion,
            _ if change.rolls => What::Rolled,
            _ => What::InPlace,
        };
        let mut fields = between((before, after), (&deployed.names, &deployed.names));
        if change.what == RELABELLED {
            fields.push(FieldChange {
                field: "labels".to_owned(),
                before: None,
                after: None,
                effect: Effect::InPlace,
            });
        }
        let mut notes = notes(change);
        if what == What::Rolled && fields.iter().all(|field| field.effect == Effect::InPlace) {
            notes.insert(0, "its paused update goes on".to_owned());
        }
        Change {
            kind: change.kind.clone(),
            name: change.name.clone(),
            what,
            fields,
            notes,
        }
    };
    deployed.changes.iter().map(change).collect()
}

fn notes(change: &StackChange) -> Vec<String> {
    let mut notes = Vec::new();
    if let Some((cause, at)) = &change.drift {
        notes.push(format!(
            "{} changed its content {} ({}): that is set back",
            inspect::actor(&cause.actor),
            since(*at),
            cause.action
        ));
    }
    for (setting, (writer, at)) in &change.set_back {
        notes.push(format!(
            "{writer} changed {setting} {}: that is set to what the file says",
            since(*at)
        ));
    }
    if let Some(writer) = &change.scaled_by {
        notes.push(format!(
            "replicas stays as {writer} set it: the file has not changed there"
        ));
    }
    if let Some((before, after)) = &change.digests {
        notes.push(format!("image {before} → {after}"));
    }
    if !change.places.is_empty() {
        let places = change.places.iter().map(|(node, tasks)| match tasks {
            1 => node.clone(),
            tasks => format!("{node} ({tasks})"),
        });
        notes.push(format!(
            "its tasks would be on {}",
            places.collect::<Vec<_>>().join(", ")
        ));
    }
    notes.extend(
        change
            .waits
            .iter()
            .map(|why| format!("DOES NOT FIT, tasks would wait: {why}")),
    );
    notes
}

/// Builds the plan that turns one stack revision into another.
#[must_use]
pub fn between_revisions(from: &StackRevisionDetail, to: &StackRevisionDetail) -> Vec<Change> {
    let by_name = |detail: &StackRevisionDetail| -> BTreeMap<String, ServiceSpec> {
        let services = detail.services.iter();
        services
            .map(|service| (service.name.clone(), service.clone()))
            .collect()
    };
    let (before, after) = (by_name(from), by_name(to));
    let lost: BTreeSet<&String> = from.lost.iter().chain(&to.lost).collect();
    let names: BTreeSet<&String> = before
        .keys()
        .chain(after.keys())
        .chain(lost.iter().copied())
        .collect();
    let change = |name: &String| {
        let (old, new) = (before.get(name), after.get(name));
        let mut notes = Vec::new();
        let mut fields = Vec::new();
        if lost.contains(name) {
            notes.push("what it was made of is not kept any more".to_owned());
        } else {
            fields = between((old, new), (&from.names, &to.names));
        }
        let rolls = fields.iter().any(|field| field.effect != Effect::InPlace);
        let is_in = |detail: &StackRevisionDetail, found: bool| found || detail.lost.contains(name);
        let what = match (is_in(from, old.is_some()), is_in(to, new.is_some())) {
            (false, _) => What::Created,
            (true, false) => What::Removed,
            (true, true) if rolls || lost.contains(name) => What::Rolled,
            (true, true) if fields.is_empty() => What::Unchanged,
            (true, true) => What::InPlace,
        };
        Change {
            kind: "service".to_owned(),
            name: name.clone(),
            what,
            fields,
            notes,
        }
    };
    names.into_iter().map(change).collect()
}

/// Returns the differing fields, sorted by name. For a new service, these are its non-default fields. For a
/// removed service, there are none.
fn between(
    (before, after): (Option<&ServiceSpec>, Option<&ServiceSpec>),
    (names_before, names_after): (&SpecNames, &SpecNames),
) -> Vec<FieldChange> {
    let Some(after) = after else {
        return Vec::new();
    };
    let plain = ServiceSpec {
        name: after.name.clone(),
        settings: ServiceSettings::default(),
        template: TaskTemplate::default(),
    };
    let old = Fields::of(before.unwrap_or(&plain), names_before).found;
    let new = Fields::of(after, names_after).found;
    let keys: BTreeSet<_> = old.keys().chain(new.keys()).collect();
    let mut found = Vec::new();
    for key in keys {
        let (was, is) = (old.get(key), new.get(key));
        // Skip equal fields, and default values that a new service does not have.
        if was == is || (before.is_none() && is.is_none()) {
            continue;
        }
        let effect = is.or(was).map_or(Effect::InPlace, |(_, effect)| *effect);
        let text = |value: Option<&(String, Effect)>| value.map(|(text, _)| text.clone());
        found.push(FieldChange {
            field: key.0.clone(),
            before: before.and(text(was)),
            after: text(is),
            effect,
        });
    }
    if let Some(before) = before {
        found.extend(reordered(before, after, &found));
    }
    found
}

/// Returns a synthetic `order` change if the task templates differ but no field explains why, for example
/// after a list was reordered.
fn reordered(before: &ServiceSpec, after: &ServiceSpec, found: &[FieldChange]) -> Option<FieldChange> {
    let rolls = found.iter().any(|field| field.effect != Effect::InPlace);
    (before.template != after.template && !rolls).then(|| FieldChange {
        field: "order".to_owned(),
        before: None,
        after: Some(
            "entries of a list stand in another order, or the same name means another thing".to_owned(),
        ),
        effect: Effect::Rolls,
    })
}

#[cfg(test)]
#[path = "../plan_test.rs"]
mod tests;

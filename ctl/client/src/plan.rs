//! Computes a plan: the changes that a deployment would make, or the differences between two revisions of a
//! stack.
//!
//! A plan has one `PlannedChange` per service, network, secret or config. To compare two service specs, both are
//! flattened into maps from Compose key to formatted value, and the maps are diffed. Each differing field
//! records whether it replaces tasks.
//!
//! This module does no I/O. It works on the managers' responses, and `plan::render` prints the result.

mod container;
pub mod failover;
mod fields;
pub mod interruption;
mod release;
pub mod render;
mod schedule;

use std::collections::{BTreeMap, BTreeSet};

use shoal_proto::object::service::{ServiceSettings, ServiceSpec, TaskTemplate, is_new_version};

use self::fields::SpecFields;
pub use self::fields::TaskImpact;
use shoal_text::words::count_of;

use crate::api::{DeployResult, ServiceDetail, SpecNames, StackChange, StackRevisionDetail};
use crate::inspect;
use crate::view::time_ago;

/// The change to one object of a stack.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PlannedChange {
    /// `service`, `network`, `secret` or `config`.
    pub kind: String,
    /// Full name of the object.
    pub name: String,
    /// Overall outcome for the object.
    pub change_kind: ChangeKind,
    /// The fields that differ.
    pub fields: Vec<FieldChange>,
    /// Remarks for the operator, such as reverted drift or predicted placement.
    pub notes: Vec<String>,
}

/// The overall outcome for an object in a plan.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ChangeKind {
    Created,
    /// The object changes without affecting any task.
    InPlace,
    /// The service's tasks are replaced by a rolling update.
    Rolled,
    /// The service's tasks are replaced by a canary or blue-green release.
    Released,
    /// A canary or blue-green release is undone, and all traffic returns to the old tasks that still run.
    Reverted,
    /// The secret or config gets a new version.
    NewVersion,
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
    pub effect: TaskImpact,
}

impl ChangeKind {
    /// Returns the label used in plan output.
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::Created => "created",
            Self::InPlace => "changed in place",
            Self::Rolled => "rolling update",
            Self::Released => "release",
            Self::Reverted => "undone",
            Self::NewVersion => "new version",
            Self::Removed => "removed",
            Self::Unchanged => "unchanged",
        }
    }
}

/// The managers' change type for a secret or config that gets new labels but no new version.
const RELABELLED: &str = "relabelled";

/// Builds a plan from the managers' response to a deployment or dry run.
pub fn from_deployment(deployed: &DeployResult) -> Vec<PlannedChange> {
    let change = |change: &StackChange| {
        let (before, after) = (change.before.as_ref(), change.after.as_ref());
        let change_kind = match change.action.as_str() {
            "created" => ChangeKind::Created,
            "removed" => ChangeKind::Removed,
            "unchanged" => ChangeKind::Unchanged,
            RELABELLED => ChangeKind::InPlace,
            _ if change.kind != "service" => ChangeKind::NewVersion,
            _ if change.reverts_release => ChangeKind::Reverted,
            _ if change.starts_release => ChangeKind::Released,
            _ if change.replaces_tasks => ChangeKind::Rolled,
            _ => ChangeKind::InPlace,
        };
        let mut fields = diff_specs(before, after, &deployed.names, &deployed.names);
        if change.action == RELABELLED {
            fields.push(FieldChange {
                field: "labels".to_owned(),
                before: None,
                after: None,
                effect: TaskImpact::InPlace,
            });
        }
        let mut notes = notes(change);
        // No changed field replaces tasks, so the replacement must come from an earlier, paused update.
        if change_kind == ChangeKind::Rolled && fields.iter().all(|field| field.effect == TaskImpact::InPlace)
        {
            notes.insert(0, "resumes the paused update".to_owned());
        }
        PlannedChange {
            kind: change.kind.clone(),
            name: change.name.clone(),
            change_kind,
            fields,
            notes,
        }
    };
    deployed.changes.iter().map(change).collect()
}

/// Returns whether the update of a service from the template `old` to `after` is a canary or blue-green release.
pub fn starts_release(old: &TaskTemplate, after: &ServiceSpec) -> bool {
    after.settings.release.is_some() && is_new_version(old, &after.template)
}

/// Returns the dry run that gives one service the spec `after`.
pub fn update_of(
    detail: &ServiceDetail,
    after: ServiceSpec,
    names: SpecNames,
    reverts_release: bool,
) -> DeployResult {
    let before = detail.spec();
    let replaces_tasks = after.template != before.template;
    let change = StackChange {
        kind: "service".to_owned(),
        name: after.name.clone(),
        action: if after == before { "unchanged" } else { "updated" }.to_owned(),
        replaces_tasks,
        starts_release: starts_release(&before.template, &after),
        reverts_release,
        traits: detail.row.status.traits,
        before: Some(before),
        after: Some(after),
        ..StackChange::default()
    };
    DeployResult {
        changes: vec![change],
        names,
        ..DeployResult::default()
    }
}

/// Returns the Compose key and the value of each setting that differs from its default.
pub fn settings_of(spec: &ServiceSpec, names: &SpecNames) -> Vec<(String, String)> {
    let fields = diff_specs(None, Some(spec), names, names).into_iter();
    fields
        .filter_map(|change| Some((change.field, change.after?)))
        .collect()
}

/// Returns the remarks on the changes from outside the stack's deploys that this one reverts.
fn drift_notes(change: &StackChange) -> Vec<String> {
    let mut notes = Vec::new();
    if let Some((cause, at)) = &change.drift {
        notes.push(format!(
            "reverting a change made by {} {} ({})",
            inspect::actor(&cause.actor),
            time_ago(*at),
            cause.action
        ));
    }
    for (setting, (writer, at)) in &change.reset_settings {
        // "Resetting data" would read as a loss of files.
        let setting = if setting == "data" {
            "x-shoal.data"
        } else {
            setting
        };
        notes.push(format!(
            "resetting {setting} to the file's value (changed by {writer} {})",
            time_ago(*at)
        ));
    }
    notes
}

/// Returns the remarks on a change: reverted drift, replica counts,
/// new image digests, scheduled times, the steps of a canary or blue-green release, and predicted placement.
fn notes(change: &StackChange) -> Vec<String> {
    let mut notes = drift_notes(change);
    if change.action == "started" && change.after.is_some() {
        notes.push("starts the stopped service".to_owned());
    }
    if let Some((before, after)) = change.replicas {
        notes.push(format!("replicas {before} → {after}"));
    }
    if let Some(writer) = &change.scaled_by {
        let (kept, declared) = match change.kept_replicas {
            Some((kept, declared)) => (count_of(kept, "replica"), format!(", {declared},")),
            None => ("the current replicas".to_owned(), String::new()),
        };
        notes.push(format!(
            "keeping {kept} (scaled by {writer}); the file's value{declared} has not changed"
        ));
        if matches!(change.kept_replicas, Some((0, _))) {
            notes.push("to run it, use `shoal service scale`".into());
        }
    }
    if let Some((before, after)) = &change.digests {
        notes.push(format!("image {before} → {after}"));
    }
    if let Some(spec) = change.after.as_ref().filter(|_| change.action != "unchanged") {
        notes.extend(schedule::notes(&spec.settings, crate::clock::now()));
    }
    if change.reverts_release {
        notes.push("all traffic returns to the old tasks, and the new ones stop".to_owned());
        return notes;
    }
    if let Some(spec) = change.after.as_ref().filter(|_| change.starts_release) {
        notes.extend(release::notes(&spec.settings));
    }
    let replacement = interruption::Replacement::planned(change);
    notes.extend(replacement.map(|replacement| format!("order: {}", replacement.order())));
    if !change.placements.is_empty() {
        let placements = change.placements.iter().map(|(node, tasks)| match tasks {
            1 => node.clone(),
            tasks => format!("{node} ({tasks})"),
        });
        notes.push(format!(
            "tasks would be placed on {}",
            placements.collect::<Vec<_>>().join(", ")
        ));
    }
    let rest = if change.placements.is_empty() {
        "tasks"
    } else {
        "the other tasks"
    };
    notes.extend(
        change
            .pending_reasons
            .iter()
            .map(|reason| format!("DOES NOT FIT, {rest} would stay pending: {reason}")),
    );
    notes
}

/// Builds the plan that turns one stack revision into another.
pub fn between_revisions(from: &StackRevisionDetail, to: &StackRevisionDetail) -> Vec<PlannedChange> {
    let by_name = |detail: &StackRevisionDetail| -> BTreeMap<String, ServiceSpec> {
        let services = detail.services.iter();
        services
            .map(|service| (service.name.clone(), service.clone()))
            .collect()
    };
    let (before, after) = (by_name(from), by_name(to));
    // A pruned service belongs to the revision, but its spec has been deleted from the history.
    let pruned: BTreeSet<&String> = from.pruned_services.iter().chain(&to.pruned_services).collect();
    let names: BTreeSet<&String> = before
        .keys()
        .chain(after.keys())
        .chain(pruned.iter().copied())
        .collect();
    let change = |name: &String| {
        let (old, new) = (before.get(name), after.get(name));
        let mut notes = Vec::new();
        let mut fields = Vec::new();
        if pruned.contains(name) {
            notes.push("the spec of this revision is no longer retained".to_owned());
        } else {
            fields = diff_specs(old, new, &from.names, &to.names);
        }
        let replaces_tasks = fields.iter().any(|field| field.effect != TaskImpact::InPlace);
        let has_service =
            |detail: &StackRevisionDetail, has_spec: bool| has_spec || detail.pruned_services.contains(name);
        let change_kind = match (has_service(from, old.is_some()), has_service(to, new.is_some())) {
            (false, _) => ChangeKind::Created,
            (true, false) => ChangeKind::Removed,
            (true, true) if replaces_tasks || pruned.contains(name) => ChangeKind::Rolled,
            (true, true) if fields.is_empty() => ChangeKind::Unchanged,
            (true, true) => ChangeKind::InPlace,
        };
        PlannedChange {
            kind: "service".to_owned(),
            name: name.clone(),
            change_kind,
            fields,
            notes,
        }
    };
    names.into_iter().map(change).collect()
}

/// Returns the differing fields, sorted by name. For a new service, these are its non-default fields. For a
/// removed service, there are none.
fn diff_specs(
    before: Option<&ServiceSpec>,
    after: Option<&ServiceSpec>,
    names_before: &SpecNames,
    names_after: &SpecNames,
) -> Vec<FieldChange> {
    let Some(after) = after else {
        return Vec::new();
    };
    let default_spec = ServiceSpec {
        name: after.name.clone(),
        settings: ServiceSettings::default(),
        template: TaskTemplate::default(),
    };
    let old = SpecFields::from_spec(before.unwrap_or(&default_spec), names_before).values;
    let new = SpecFields::from_spec(after, names_after).values;
    let keys: BTreeSet<_> = old.keys().chain(new.keys()).collect();
    let mut changes = Vec::new();
    for key in keys {
        let (old_value, new_value) = (old.get(key), new.get(key));
        // Skip equal fields, and default values that a new service does not have.
        if old_value == new_value || (before.is_none() && new_value.is_none()) {
            continue;
        }
        let effect = new_value
            .or(old_value)
            .map_or(TaskImpact::InPlace, |(_, effect)| *effect);
        let text = |value: Option<&(String, TaskImpact)>| value.map(|(text, _)| text.clone());
        let (field, _entry) = key;
        changes.push(FieldChange {
            field: field.clone(),
            // A new service has no old values. The defaults served only for the comparison.
            before: before.and(text(old_value)),
            after: text(new_value),
            effect,
        });
    }
    if let Some(before) = before {
        changes.extend(order_change(before, after, &changes));
    }
    changes
}

/// Returns a synthetic `order` change if the task templates differ but no field explains why, for example
/// after a list was reordered.
fn order_change(before: &ServiceSpec, after: &ServiceSpec, changes: &[FieldChange]) -> Option<FieldChange> {
    let replaces_tasks = changes.iter().any(|field| field.effect != TaskImpact::InPlace);
    (before.template != after.template && !replaces_tasks).then(|| FieldChange {
        field: "order".to_owned(),
        before: None,
        after: Some("a list was reordered, or a name now refers to a different object".to_owned()),
        effect: TaskImpact::ReplacesAll,
    })
}

#[cfg(test)]
mod tests;

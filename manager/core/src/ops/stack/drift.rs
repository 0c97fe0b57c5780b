//! Drift detection. Finds the changes made to a service outside its stack since the last deployment, and
//! reports those that the next deployment reverts.

use serde_json::{Map, Value};
use shoal_proto::id::RevisionId;
use shoal_proto::object::Meta;
use shoal_proto::object::service::{Service, ServiceSettings, TaskTemplate};
use shoal_proto::object::stack::StackRevision;

use super::response::{SettingDrift, StackChange};
use super::settings::overwritten;
use crate::settings::was_rolled_back;
use crate::state::State;

/// Records in `change` which drift since the `last` deployment is kept and which is reverted.
///
/// `before` is the service before this deployment, and `file_settings` holds the settings from the stack file.
/// `state` already includes this deployment.
pub(super) fn record_drift(
    change: &mut StackChange,
    state: &State,
    before: &Service,
    file_settings: &ServiceSettings,
    last: &StackRevision,
) {
    let Some(after) = state.service(before.id) else {
        return;
    };
    let writer = |setting: &str| before.setting_writers.get(setting).cloned().unwrap_or_default();
    change.scaled_by = (after.settings.mode != file_settings.mode).then(|| writer("replicas"));
    let drift = |setting: &str| {
        let changed_at = before.settings_changed_at.get(setting);
        SettingDrift {
            setting: setting.to_owned(),
            writer: writer(setting),
            changed_at: *changed_at.unwrap_or(&before.meta.updated_at),
        }
    };
    if let Some(previous_settings) = last.settings.get(&before.id) {
        let mut names = overwritten(&before.settings, &after.settings, previous_settings);
        names.retain(|name| !was_rolled_back(before, name));
        change.reverted_settings = names.into_iter().map(drift).collect();
    }
    let deployed = last.services.get(&before.id);
    change.drifted_by =
        deployed.and_then(|deployed| reverted_revision_meta(state, before, *deployed, after.revision));
}

/// Returns the metadata of the service's current revision, if it differs from the `deployed` one and `next`
/// reverts part of that difference.
fn reverted_revision_meta(
    state: &State,
    before: &Service,
    deployed: RevisionId,
    next: RevisionId,
) -> Option<Meta> {
    if before.revision == deployed || before.revision == next {
        return None;
    }
    let current = state.revision(before.revision)?;
    let (deployed, next) = (state.revision(deployed)?, state.revision(next)?);
    let [deployed_json, current_json, next_json] =
        [deployed, current, next].map(|revision| comparable(&revision.template));
    reverts(&deployed_json, &current_json, &next_json).then(|| current.meta.clone())
}

/// Converts a template to JSON for comparison. Ignores `force_update`, so that a restart is not drift.
fn comparable(template: &TaskTemplate) -> Value {
    let content = TaskTemplate {
        force_update: 0,
        ..template.clone()
    };
    serde_json::to_value(content).expect("templates are made of plain data")
}

/// Returns whether `next` reverts any change from `deployed` to `current`: a changed field changes again, an
/// added list entry is dropped, or a removed list entry returns.
fn reverts(deployed: &Value, current: &Value, next: &Value) -> bool {
    match (deployed, current, next) {
        (Value::Object(deployed), Value::Object(current), Value::Object(next)) => {
            let mut keys = deployed.keys().chain(current.keys());
            keys.any(|key| reverts(field(deployed, key), field(current, key), field(next, key)))
        }
        (Value::Array(deployed), Value::Array(current), Value::Array(next)) => {
            let drops_added_entry = current
                .iter()
                .any(|entry| !deployed.contains(entry) && !next.contains(entry));
            let restores_removed_entry = deployed
                .iter()
                .any(|entry| !current.contains(entry) && next.contains(entry));
            drops_added_entry || restores_removed_entry
        }
        _ => deployed != current && current != next,
    }
}

fn field<'v>(fields: &'v Map<String, Value>, name: &str) -> &'v Value {
    fields.get(name).unwrap_or(&Value::Null)
}

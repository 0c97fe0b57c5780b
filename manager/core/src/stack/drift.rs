//! Drift detection. Finds the changes made to a service outside its stack since the last deployment, and
//! reports those that the next deployment reverts.

use serde_json::{Map, Value};
use shoal_proto::id::RevisionId;
use shoal_proto::object::Meta;
use shoal_proto::service::{Service, ServiceSettings, TaskTemplate};
use shoal_proto::stack::StackRevision;

use super::answer::{SettingDrift, StackChange};
use super::settings::overwritten;
use crate::state::State;

/// Records in `change` which drift since the `last` deployment is kept and which is reverted.
///
/// `before` is the service before this deployment, and `asked` holds the settings from the stack file.
/// `state` already includes this deployment.
pub(super) fn tell(
    change: &mut StackChange,
    state: &State,
    before: &Service,
    asked: &ServiceSettings,
    last: &StackRevision,
) {
    let Some(after) = state.service(before.id) else {
        return;
    };
    let writer = |setting: &str| before.setting_writers.get(setting).cloned().unwrap_or_default();
    change.scaled_by = (after.settings.mode != asked.mode).then(|| writer("replicas"));
    let drift = |setting: &str| {
        let at = before.settings_changed_at.get(setting);
        SettingDrift {
            setting: setting.to_owned(),
            writer: writer(setting),
            changed_at: *at.unwrap_or(&before.meta.updated_at),
        }
    };
    if let Some(asked_before) = last.settings.get(&before.id) {
        let names = overwritten(&before.settings, &after.settings, asked_before);
        change.set_back = names.into_iter().map(drift).collect();
    }
    let deployed = last.services.get(&before.id);
    change.drifted_by = deployed.and_then(|deployed| set_back(state, before, *deployed, after.revision));
}

/// Returns the metadata of the service's current revision, if it differs from the `deployed` one and `next`
/// reverts part of that difference.
fn set_back(state: &State, before: &Service, deployed: RevisionId, next: RevisionId) -> Option<Meta> {
    if before.revision == deployed || before.revision == next {
        return None;
    }
    let current = state.revision(before.revision)?;
    let (deployed, next) = (state.revision(deployed)?, state.revision(next)?);
    let [was, is, will] = [deployed, current, next].map(|revision| content(&revision.template));
    takes_back(&was, &is, &will).then(|| current.meta.clone())
}

/// Converts a template to JSON for comparison. Ignores `force_update`, so that a restart is not drift.
fn content(template: &TaskTemplate) -> Value {
    let content = TaskTemplate {
        force_update: 0,
        ..template.clone()
    };
    serde_json::to_value(content).expect("templates are made of plain data")
}

/// Returns whether the third value reverts any change between the first two: a changed field changes again,
/// an added list entry is dropped, or a removed list entry returns.
fn takes_back(was: &Value, is: &Value, will: &Value) -> bool {
    match (was, is, will) {
        (Value::Object(was), Value::Object(is), Value::Object(will)) => {
            let mut keys = was.keys().chain(is.keys());
            keys.any(|key| takes_back(field(was, key), field(is, key), field(will, key)))
        }
        (Value::Array(was), Value::Array(is), Value::Array(will)) => {
            let goes = is.iter().any(|one| !was.contains(one) && !will.contains(one));
            goes || was.iter().any(|one| !is.contains(one) && will.contains(one))
        }
        _ => was != is && is != will,
    }
}

fn field<'v>(fields: &'v Map<String, Value>, name: &str) -> &'v Value {
    fields.get(name).unwrap_or(&Value::Null)
}

//! Drift detection. Finds the changes made to a service outside its stack since the last deployment, and
//! reports those that the next deployment reverts.

use serde_json::{Map, Value};
use shoal_proto::id::RevisionId;
use shoal_proto::object::reason::Reason;
use shoal_proto::object::service::{Service, ServiceSettings, TaskTemplate};
use shoal_proto::object::stack::{DeployState, Stack, StackRevision, StackSpec};
use shoal_proto::object::update::RolloutDirection;
use shoal_proto::object::{Actor, Meta};

use super::detail::service_name;
use super::response::{SettingDrift, StackChange};
use super::settings::overwritten;
use crate::settings::was_rolled_back;
use crate::state::State;

/// Returns the sorted names of the services that were changed, scaled or removed since the last deployment.
pub fn drifted_services(state: &State, stack: &Stack) -> Vec<String> {
    let Some(last) = stack.revisions.last() else {
        return Vec::new();
    };
    let drifted = last.services.keys().filter(|id| match state.service(**id) {
        Some(service) if service.removed_at.is_none() => {
            has_template_drift(state, service, last) || has_settings_drift(service, last)
        }
        // A service that no file declared is not missing.
        _ => last.settings.contains_key(id),
    });
    let mut names: Vec<String> = drifted.map(|id| service_name(state, last, *id)).collect();
    names.sort();
    names
}

/// Returns whether a file that changes no service contains a template that was set by hand. Its deployment needs a
/// stack revision, or the template would remain drift.
pub(super) fn is_adopted(state: &State, spec: &StackSpec, last: &StackRevision) -> bool {
    let mut services = spec
        .services
        .iter()
        .filter_map(|desired| state.service_named(&desired.name));
    services.any(|service| has_template_drift(state, service, last))
}

/// Returns whether repeating the `last` deployment would revert a manual change of the service's template.
fn has_template_drift(state: &State, service: &Service, last: &StackRevision) -> bool {
    let Some(&deployed) = last.services.get(&service.id) else {
        return false;
    };
    let Some(meta) = reverted_revision_meta(state, service, deployed, deployed) else {
        return false;
    };
    // The rollback of a failed or aborted deployment belongs to that deployment's outcome.
    let rollout = service.rollout.as_ref();
    let is_undone =
        rollout.is_some_and(|it| it.direction == RolloutDirection::Rollback && it.from == deployed);
    let has_converged = last
        .outcome
        .as_ref()
        .is_some_and(|it| it.state == DeployState::Converged);
    !is_undone || (has_converged && meta.cause.actor != Actor::Leader)
}

fn has_settings_drift(service: &Service, last: &StackRevision) -> bool {
    let Some(declared) = last.settings.get(&service.id) else {
        return false;
    };
    // `stack stop` saves the replica count, and `stack start` restores it.
    let is_only_stopped =
        service.stopped_replicas.is_some() && service.stopped_replicas == declared.mode.scale();
    let is_exempt = |name: &str| was_rolled_back(service, name) || (name == "replicas" && is_only_stopped);
    !overwritten(&service.settings, declared, declared)
        .into_iter()
        .all(is_exempt)
}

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
    let is_automatic_rollback = before.rollout.as_ref().is_some_and(|rollout| {
        rollout.direction == RolloutDirection::Rollback
            && rollout.from == deployed
            && rollout.reason.as_ref().is_some_and(Reason::is_rollout_failure)
    });
    if before.revision == deployed || before.revision == next || is_automatic_rollback {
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

#[cfg(test)]
mod tests {
    use shoal_proto::object::service::Service;
    use shoal_proto::object::update::RolloutDirection;
    use shoal_proto::time::Timestamp;

    use crate::ops::service::stop::RunState;
    use crate::ops::stack::deploy::Prune;
    use crate::ops::stack::fixture::{StackFixture, fixture_with_shop};
    use crate::state::Transaction;

    fn drifted(fixture: &StackFixture) -> Vec<String> {
        super::drifted_services(&fixture.state, fixture.stack())
    }

    fn edit_stored_web(fixture: &mut StackFixture, edit: impl FnOnce(&mut Service)) {
        let mut web = Service::clone(fixture.state.service_named("shop_web").unwrap());
        edit(&mut web);
        let mut transaction = Transaction::new();
        transaction.put(web);
        fixture.apply(transaction);
    }

    #[test]
    fn lists_manual_changes_until_they_are_reverted() {
        let (mut fixture, spec) = fixture_with_shop();
        fixture.scale("shop_web", 7);
        fixture.edit("shop_api", |api| {
            api.template.container.image = "nginx:2".to_owned()
        });
        assert_eq!(drifted(&fixture), ["shop_api", "shop_web"]);
        fixture.deploy(&spec, Prune::Nothing).unwrap();
        assert_eq!(drifted(&fixture), ["shop_web"], "a deployment keeps the count");
        fixture.scale("shop_web", 1);
        assert_eq!(drifted(&fixture), [""; 0]);
        edit_stored_web(&mut fixture, |web| web.removed_at = Some(Timestamp::ZERO));
        assert_eq!(drifted(&fixture), ["shop_web"]);
    }

    #[test]
    fn file_that_adopts_a_manual_change_ends_the_drift() {
        let (mut fixture, mut spec) = fixture_with_shop();
        fixture.edit("shop_api", |api| {
            api.template.container.image = "nginx:2".to_owned()
        });
        spec.services[1].template.container.image = "nginx:2".to_owned();
        for _ in 0..2 {
            fixture.deploy(&spec, Prune::Nothing).unwrap();
            assert_eq!(drifted(&fixture), [""; 0]);
            assert_eq!(fixture.stack().revisions.len(), 2);
        }
    }

    #[test]
    fn restart_and_stop_are_not_drift() {
        let (mut fixture, _) = fixture_with_shop();
        fixture.restart(&[]).unwrap();
        fixture.stop(&[], RunState::Stopped).unwrap();
        assert_eq!(drifted(&fixture), [""; 0]);
    }

    #[test]
    fn rollback_of_a_failed_deployment_is_not_drift() {
        let (mut fixture, _) = fixture_with_shop();
        fixture.edit("shop_web", |web| {
            web.template.container.image = "nginx:0".to_owned()
        });
        edit_stored_web(&mut fixture, |web| {
            web.rollout.as_mut().unwrap().direction = RolloutDirection::Rollback
        });
        assert_eq!(drifted(&fixture), [""; 0]);
    }
}

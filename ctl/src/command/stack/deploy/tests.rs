//! Tests for a deploy's wait goals and for the image data it carries over from running services.
//!
//! A goal is the condition that the deploy waits for in one service. `Converged` means that the service runs
//! the requested spec, and treats a rollback as a failure. `Settled` accepts an earlier rollback, and so does
//! `Unchanged`, for a service that has nothing to do but work.

use serde_json::json;
use shoal_client::api::StackChange;
use shoal_proto::id::{RevisionId, ServiceId};
use shoal_proto::object::Meta;
use shoal_proto::object::reason::Reason;
use shoal_proto::object::service::{
    Platform, SchedulingMode, Service, ServiceSettings, ServiceSpec, TaskTemplate,
};
use shoal_proto::object::update::{RolloutDirection, RolloutState};
use shoal_proto::time::Timestamp;
use shoal_terminal::wait::Goal;

use super::{change_lines, goal, still_paused_rollout, unpause_flag};
use crate::command::images::{resolved_image_of, set_resolved_image};

/// Returns the service `shop_web` at this revision, optionally with a rollout to it from revision 1.
pub(crate) fn service(revision: u128, rollout: Option<(RolloutDirection, RolloutState)>) -> Service {
    let id = |number| RevisionId::new(Timestamp::ZERO, number).to_string();
    let rollout = rollout.map(|(direction, state)| {
        json!({
            "direction": direction,
            "state": state,
            "from": id(1),
            "to": id(revision),
            "started_at": 0,
            "ended_at": null,
            "batch_done_at": null,
            "failed_slots": 0,
            "reason": null,
        })
    });
    let value = json!({
        "id": ServiceId::new(Timestamp::ZERO, 1).to_string(),
        "meta": Meta::default(),
        "name": "shop_web",
        "stack": null,
        "settings": ServiceSettings::default(),
        "setting_writers": {},
        "revision": id(revision),
        "previous_revision": null,
        "good_revision": null,
        "last_revision_number": 2,
        "previous_settings": null,
        "rollout": rollout,
        "removed_at": null,
    });
    serde_json::from_value(value).unwrap()
}

/// Returns the goal for a service that the deploy reports with this `action`, given its state before and
/// after.
fn goal_of(action: &str, before: Option<&Service>, after: Option<&Service>) -> Goal {
    let change = StackChange {
        kind: "service".to_owned(),
        action: action.to_owned(),
        ..StackChange::default()
    };
    goal(&change, before, after)
}

#[test]
fn repeated_deploy_waits_for_an_unfinished_update() {
    let with_rollout = |direction, state| service(2, Some((direction, state)));
    let redeploy_goal = |before: &Service| goal_of("unchanged", Some(before), Some(before));
    for state in [RolloutState::Running, RolloutState::Paused] {
        assert_eq!(
            redeploy_goal(&with_rollout(RolloutDirection::Update, state)),
            Goal::Converged
        );
        // The rollback already targets the revision that this deploy requests.
        assert_eq!(
            redeploy_goal(&with_rollout(RolloutDirection::Rollback, state)),
            Goal::Unchanged
        );
    }
    assert_eq!(
        redeploy_goal(&with_rollout(RolloutDirection::Update, RolloutState::Completed)),
        Goal::Unchanged
    );
    assert_eq!(redeploy_goal(&service(1, None)), Goal::Unchanged);
}

#[test]
fn waits_for_a_settings_change_only_if_it_affects_tasks() {
    let before = service(1, None);
    let goal_with = |change: fn(&mut ServiceSettings)| {
        let mut after = before.clone();
        change(&mut after.settings);
        goal_of("updated", Some(&before), Some(&after))
    };
    let labelled = goal_with(|settings| settings.labels = [("team".to_owned(), "a".to_owned())].into());
    let scaled = goal_with(|settings| settings.mode = SchedulingMode::Replicated { replicas: 5 });
    assert_eq!((labelled, scaled), (Goal::Unchanged, Goal::Settled));
}

#[test]
fn waits_for_created_updated_and_removed_services() {
    let (old, new) = (service(1, None), service(2, None));
    assert_eq!(goal_of("created", None, Some(&new)), Goal::Converged);
    assert_eq!(goal_of("updated", Some(&old), Some(&new)), Goal::Converged);
    assert_eq!(goal_of("removed", Some(&old), None), Goal::Removed);
}

#[test]
fn names_the_flag_for_an_update_that_stays_paused() {
    let paused = service(2, Some((RolloutDirection::Update, RolloutState::Paused)));
    let mut after = paused.clone();
    after.settings.labels = [("team".to_owned(), "a".to_owned())].into();
    // Returns the flag that the deploy suggests for a rollout that stays paused.
    let flag = |after: &Service| still_paused_rollout(Some(&paused), Some(after)).map(unpause_flag);
    assert_eq!(flag(&after), Some("--resume"));
    let rollout = after.rollout.as_mut().unwrap();
    rollout.reason = Some(Reason::TooManyFailures {
        failed: 1,
        total: 1,
        last: String::new(),
    });
    assert_eq!(flag(&after), Some("--continue"));
    // The rollout was restarted and paused again.
    after.rollout.as_mut().unwrap().started_at = Timestamp::from_ms(1);
    assert_eq!(flag(&after), None);
    let running_update = service(2, Some((RolloutDirection::Update, RolloutState::Running)));
    assert_eq!(flag(&running_update), None);
    assert!(
        still_paused_rollout(Some(&running_update), Some(&paused)).is_none()
            && still_paused_rollout(None, Some(&paused)).is_none()
    );
}

#[test]
fn drops_a_platform_removed_from_the_file() {
    let platform = |arch: &str| Platform {
        os: "linux".to_owned(),
        arch: arch.to_owned(),
    };
    let mut running = TaskTemplate::default();
    running.container.image_digest = Some("sha256:ab".to_owned());
    running.placement.platforms = vec![platform("arm64")];
    // A platform that the old file set explicitly is dropped. One that came from the image is carried over.
    for (explicit, expected) in [(true, vec![]), (false, vec![platform("arm64")])] {
        running.placement.platforms_explicit = explicit;
        let mut service = ServiceSpec {
            name: "web".to_owned(),
            settings: Default::default(),
            template: TaskTemplate::default(),
        };
        set_resolved_image(&mut service, resolved_image_of(&running));
        assert_eq!(service.template.placement.platforms, expected);
        assert_eq!(
            service.template.container.image_digest,
            running.container.image_digest
        );
    }
}

#[test]
fn result_lists_unchanged_services_only_if_nothing_changed() {
    let change = |action: &str, kind: &str, name: &str| StackChange {
        action: action.to_owned(),
        kind: kind.to_owned(),
        name: name.to_owned(),
        ..StackChange::default()
    };
    let changes = [
        change("unchanged", "network", "default"),
        change("unchanged", "service", "db"),
        change("updated", "service", "web"),
    ];
    assert_eq!(change_lines(&changes), ["updated service web"]);
    assert_eq!(change_lines(&changes[..2]), ["unchanged service db"]);
}

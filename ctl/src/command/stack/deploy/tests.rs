//! Tests for a deploy's wait goals and for the image data it carries over from running services.

use serde_json::json;
use shoal_proto::id::{RevisionId, ServiceId};
use shoal_proto::object::Meta;
use shoal_proto::object::reason::Reason;
use shoal_proto::object::service::{
    Platform, SchedulingMode, Service, ServiceSettings, ServiceSpec, TaskTemplate,
};
use shoal_proto::object::update::{RolloutDirection, RolloutState};
use shoal_proto::time::Timestamp;

use super::{goal, still_paused_rollout, unpause_flag};
use crate::client::StackChange;
use crate::command::images::{resolved_image_of, set_resolved_image};
use crate::wait::Goal;

fn service(revision: u128, rollout: Option<(RolloutDirection, RolloutState)>) -> Service {
    let id = |which| RevisionId::new(Timestamp::ZERO, which).to_string();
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

fn goal_of(action: &str, before: Option<&Service>, now: Option<&Service>) -> Goal {
    let change = StackChange {
        kind: "service".to_owned(),
        action: action.to_owned(),
        ..StackChange::default()
    };
    goal(&change, before, now)
}

#[test]
fn a_repeated_deploy_waits_for_an_unfinished_update() {
    let with = |direction, state| service(2, Some((direction, state)));
    let again = |before: &Service| goal_of("unchanged", Some(before), Some(before));
    for state in [RolloutState::Running, RolloutState::Paused] {
        assert_eq!(again(&with(RolloutDirection::Update, state)), Goal::Converged);
        // The rollback already targets the revision that this deploy requests.
        assert_eq!(again(&with(RolloutDirection::Rollback, state)), Goal::Unchanged);
    }
    assert_eq!(
        again(&with(RolloutDirection::Update, RolloutState::Completed)),
        Goal::Unchanged
    );
    assert_eq!(again(&service(1, None)), Goal::Unchanged);
}

#[test]
fn waits_for_a_settings_change_only_if_it_affects_tasks() {
    let before = service(1, None);
    let goal_with = |change: fn(&mut ServiceSettings)| {
        let mut now = before.clone();
        change(&mut now.settings);
        goal_of("updated", Some(&before), Some(&now))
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
fn does_not_wait_for_an_update_that_stays_paused() {
    let paused = service(2, Some((RolloutDirection::Update, RolloutState::Paused)));
    let mut now = paused.clone();
    now.settings.labels = [("team".to_owned(), "a".to_owned())].into();
    let flag = |now: &Service| still_paused_rollout(Some(&paused), Some(now)).map(unpause_flag);
    assert_eq!(flag(&now), Some("--resume"));
    let rollout = now.rollout.as_mut().unwrap();
    rollout.reason = Some(Reason::TooManyFailures {
        failed: 1,
        total: 1,
        last: String::new(),
    });
    assert_eq!(flag(&now), Some("--continue"));
    // The rollout was restarted and paused again.
    now.rollout.as_mut().unwrap().started_at = Timestamp::from_ms(1);
    assert_eq!(flag(&now), None);
    let runs = service(2, Some((RolloutDirection::Update, RolloutState::Running)));
    assert_eq!(flag(&runs), None);
    assert!(
        still_paused_rollout(Some(&runs), Some(&paused)).is_none()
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

//! Tests for a deploy's wait goals and for the image data it carries over from running services.

use serde_json::json;
use shoal_proto::id::{RevisionId, ServiceId};
use shoal_proto::object::Meta;
use shoal_proto::reason::Reason;
use shoal_proto::service::{Mode, Platform, Service, ServiceSettings, ServiceSpec, TaskTemplate};
use shoal_proto::time::Timestamp;
use shoal_proto::update::{Direction, RolloutState};

use super::{goal, goes_on_with, stays_paused};
use crate::client::StackChange;
use crate::command::images::{resolved_for, set};
use crate::wait::Goal;

fn service(revision: u128, rollout: Option<(Direction, RolloutState)>) -> Service {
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
    let read = json!({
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
    serde_json::from_value(read).unwrap()
}

fn goal_of(what: &str, before: Option<&Service>, now: Option<&Service>) -> Goal {
    let change = StackChange {
        kind: "service".to_owned(),
        what: what.to_owned(),
        ..StackChange::default()
    };
    goal(&change, before, now)
}

#[test]
fn a_deployment_that_is_repeated_is_waited_for_like_the_first() {
    let with = |direction, state| service(2, Some((direction, state)));
    let again = |before: &Service| goal_of("unchanged", Some(before), Some(before));
    for state in [RolloutState::Running, RolloutState::Paused] {
        assert_eq!(again(&with(Direction::Update, state)), Goal::Converged);
        // The rollback already targets the revision that this deploy requests.
        assert_eq!(again(&with(Direction::Rollback, state)), Goal::Found);
    }
    assert_eq!(
        again(&with(Direction::Update, RolloutState::Completed)),
        Goal::Found
    );
    assert_eq!(again(&service(1, None)), Goal::Found);
}

#[test]
fn a_service_that_gets_other_settings_is_waited_for_if_its_tasks_change() {
    let before = service(1, None);
    let goal_with = |change: fn(&mut ServiceSettings)| {
        let mut now = before.clone();
        change(&mut now.settings);
        goal_of("updated", Some(&before), Some(&now))
    };
    let labelled = goal_with(|settings| settings.labels = [("team".to_owned(), "a".to_owned())].into());
    let scaled = goal_with(|settings| settings.mode = Mode::Replicated { replicas: 5 });
    assert_eq!((labelled, scaled), (Goal::Found, Goal::Settled));
}

#[test]
fn what_is_new_must_converge_and_what_is_removed_must_go() {
    let (old, new) = (service(1, None), service(2, None));
    assert_eq!(goal_of("created", None, Some(&new)), Goal::Converged);
    assert_eq!(goal_of("updated", Some(&old), Some(&new)), Goal::Converged);
    assert_eq!(goal_of("removed", Some(&old), None), Goal::Removed);
}

#[test]
fn an_update_that_stays_paused_is_not_waited_for_whatever_else_changes() {
    let paused = service(2, Some((Direction::Update, RolloutState::Paused)));
    let mut now = paused.clone();
    now.settings.labels = [("team".to_owned(), "a".to_owned())].into();
    let word = |now: &Service| stays_paused(Some(&paused), Some(now)).map(goes_on_with);
    assert_eq!(word(&now), Some("--resume"));
    let rollout = now.rollout.as_mut().unwrap();
    rollout.reason = Some(Reason::TooManyFailures {
        failed: 1,
        total: 1,
        last: String::new(),
    });
    assert_eq!(word(&now), Some("--continue"));
    // The rollout was restarted and paused again.
    now.rollout.as_mut().unwrap().started_at = Timestamp::from_ms(1);
    assert_eq!(word(&now), None);
    let runs = service(2, Some((Direction::Update, RolloutState::Running)));
    assert_eq!(word(&runs), None);
    assert!(
        stays_paused(Some(&runs), Some(&paused)).is_none() && stays_paused(None, Some(&paused)).is_none()
    );
}

#[test]
fn a_platform_that_the_file_no_longer_names_is_forgotten() {
    let platform = |arch: &str| Platform {
        os: "linux".to_owned(),
        arch: arch.to_owned(),
    };
    let mut running = TaskTemplate::default();
    running.container.image_digest = Some("sha256:ab".to_owned());
    running.placement.platforms = vec![platform("arm64")];
    for (asked, wanted) in [(true, vec![]), (false, vec![platform("arm64")])] {
        running.placement.platforms_asked = asked;
        let mut service = ServiceSpec {
            name: "web".to_owned(),
            settings: Default::default(),
            template: TaskTemplate::default(),
        };
        set(&mut service, resolved_for(&running));
        assert_eq!(service.template.placement.platforms, wanted);
        assert_eq!(
            service.template.container.image_digest,
            running.container.image_digest
        );
    }
}

//! Tests for rollout actions and their error messages.

use shoal_proto::object::reason::Reason;
use shoal_proto::object::service::{Service, ServiceSpec, TaskTemplate};
use shoal_proto::object::update::{Rollout, RolloutAction, RolloutDirection, RolloutState};

use super::apply_rollout_action;
use crate::fixture::Fixture;
use crate::ops::service::revise::{ReviseRequest, create, update};
use crate::state::Transaction;

fn spec(image: &str) -> ServiceSpec {
    let mut template = TaskTemplate::default();
    image.clone_into(&mut template.container.image);
    ServiceSpec {
        name: "web".to_owned(),
        settings: Default::default(),
        template,
    }
}

/// Creates a service with an update in progress, and applies `change` to its rollout.
fn service_with_rollout(change: impl FnOnce(&mut Rollout)) -> (Fixture, Service) {
    let mut fixture = Fixture::new();
    let created = submit(&mut fixture, |request| create(request, spec("app:1"), None)).expect("created");
    let mut service =
        submit(&mut fixture, |request| update(request, created.id, spec("app:2"))).expect("updated");
    change(service.rollout.as_mut().expect("a rollout"));
    // Store the edited rollout, as the only transaction of a log entry.
    let mut transaction = Transaction::new();
    transaction.put(service.clone());
    fixture.transactions(vec![transaction]);
    (fixture, service)
}

/// Plans and applies a request by the operator `ann`. Returns the stored service, or the error message.
fn submit<E: std::fmt::Display>(
    fixture: &mut Fixture,
    operation: impl FnOnce(&mut ReviseRequest<'_>) -> Result<crate::ops::service::ServicePlan, E>,
) -> Result<Service, String> {
    let result = fixture
        .submit("ann", operation)
        .map_err(|error| error.to_string());
    result.map(|(service, _)| service)
}

/// Applies `action` to an update in progress whose rollout `change` has edited first. Returns the resulting
/// rollout, or the error message.
fn apply_action(action: RolloutAction, change: impl FnOnce(&mut Rollout)) -> Result<Rollout, String> {
    let (mut fixture, service) = service_with_rollout(change);
    let updated = submit(&mut fixture, |request| {
        apply_rollout_action(request, service.id, action)
    })?;
    Ok(updated.rollout.expect("a rollout"))
}

fn pause_by_failures(rollout: &mut Rollout) {
    rollout.state = RolloutState::Paused;
    rollout.failed_slots = 1;
    rollout.reason = Some(Reason::TooManyFailures {
        failed: 1,
        total: 1,
        last: "task ended with exit code 1".to_owned(),
    });
}

#[test]
fn pause_records_the_operator_and_resume_clears_it() {
    let paused = apply_action(RolloutAction::Pause, |_| {}).expect("paused");
    assert_eq!(paused.state, RolloutState::Paused);
    assert_eq!(paused.reason, Some(Reason::Operator("paused by ann".to_owned())));
    let resumed = apply_action(RolloutAction::Resume, |rollout| *rollout = paused.clone()).expect("resumed");
    assert_eq!(
        (resumed.state, resumed.reason, resumed.ended_at),
        (RolloutState::Running, None, None)
    );
    assert_eq!(
        resumed.started_at, paused.started_at,
        "earlier failures still count"
    );
}

#[test]
fn failed_rollout_needs_continue_instead_of_resume() {
    let error = apply_action(RolloutAction::Resume, pause_by_failures).unwrap_err();
    assert!(
        error.contains("1 of 1 slots failed") && error.contains("use --continue to ignore these failures"),
        "{error}"
    );
    let continued = apply_action(RolloutAction::Continue, pause_by_failures).expect("continued");
    assert_eq!(
        (continued.state, continued.failed_slots, continued.reason),
        (RolloutState::Running, 0, None)
    );
}

#[test]
fn abort_rolls_back_and_leaves_no_previous_revision() {
    let (mut fixture, service) = service_with_rollout(|_| {});
    let rollback = submit(&mut fixture, |request| {
        apply_rollout_action(request, service.id, RolloutAction::Abort)
    })
    .expect("aborted");
    let rollout = rollback.rollout.expect("a rollout");
    assert_eq!(
        (rollout.direction, rollout.state),
        (RolloutDirection::Rollback, RolloutState::Running)
    );
    assert_eq!(
        rollout.reason,
        Some(Reason::Operator("update aborted by ann".to_owned()))
    );
    let image = |id| {
        fixture
            .state
            .revision(id)
            .expect("kept")
            .template
            .container
            .image
            .clone()
    };
    assert_eq!(image(rollback.revision), "app:1");
    assert_eq!(rollback.previous_revision, None);
}

#[test]
fn rejects_actions_in_the_wrong_state() {
    let ended = |rollout: &mut Rollout| rollout.state = RolloutState::Completed;
    let paused = |rollout: &mut Rollout| {
        rollout.state = RolloutState::Paused;
        rollout.reason = Some(Reason::Operator("paused by bob".to_owned()));
    };
    let rollback = |rollout: &mut Rollout| rollout.direction = RolloutDirection::Rollback;
    let expected = [
        (
            apply_action(RolloutAction::Pause, ended),
            "has no update in progress to pause",
        ),
        (
            apply_action(RolloutAction::Abort, ended),
            "has no update in progress to abort",
        ),
        (
            apply_action(RolloutAction::Pause, paused),
            "is already paused: paused by bob",
        ),
        (apply_action(RolloutAction::Resume, |_| {}), "is not paused"),
        (apply_action(RolloutAction::Continue, |_| {}), "is not paused"),
        (
            apply_action(RolloutAction::Abort, rollback),
            "is already being rolled back",
        ),
    ];
    for (error, expected) in expected {
        let error = error.unwrap_err();
        assert!(error.contains(expected), "{error}");
    }
}

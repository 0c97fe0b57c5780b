//! Tests that a deployment fails only for problems that it could have caused.
//!
//! The default progress deadline is 10 minutes, so a problem that counts against a deployment leaves it in
//! progress at minute 0 and has failed it by minute 60.

use std::assert_matches;

use shoal_proto::id::SessionId;
use shoal_proto::ingress::{ClosedPort, IngressReport};
use shoal_proto::object::reason::Reason;
use shoal_proto::object::service::{CrashStreak, SchedulingMode, Slot, SlotKey, TaskTemplate};
use shoal_proto::object::stack::StackRevision;
use shoal_proto::object::task::TaskState;
use shoal_proto::object::update::RolloutState;
use shoal_proto::spec::route::Route;
use shoal_proto::time::Timestamp;

use super::{DeployProgress, evaluate, evaluate_routes};
use crate::fixture::{Fixture, TestService};
use crate::seen::Seen;

const MINUTE_MS: u64 = 60_000;

/// Returns a stack revision with these services, created at the fixture's current time.
fn deployment(fixture: &Fixture, services: &[TestService]) -> StackRevision {
    StackRevision {
        number: 2,
        created_at: fixture.now,
        deployed_by: "ann".to_owned(),
        services: services
            .iter()
            .map(|service| (service.id, service.revision))
            .collect(),
        settings: Default::default(),
        names: Default::default(),
        restores: None,
        on_failure: Default::default(),
        outcome: None,
        commit: None,
    }
}

/// Returns the status some minutes after the deployment: `converged`, `in progress`, or the name of the
/// failed service.
fn status_after(fixture: &Fixture, deployed: &StackRevision, minutes: u64) -> String {
    match evaluate(
        &fixture.state,
        deployed,
        deployed.created_at + minutes * MINUTE_MS,
    ) {
        DeployProgress::Converged => "converged".to_owned(),
        DeployProgress::InProgress => "in progress".to_owned(),
        DeployProgress::Failed(service, _) => service,
    }
}

/// Puts slot 1 of the service into a crash loop that began at `since`.
fn crash(fixture: &mut Fixture, service: TestService, since: Timestamp) {
    fixture.put(Slot {
        attempts_total: 5,
        crashes: Some(CrashStreak { count: 5, since }),
        ..Slot::new(service.id, SlotKey::Number(1), service.revision)
    });
    fixture.task(service, 1, None, TaskState::Failed);
}

#[test]
fn ignores_a_task_that_was_already_pending() {
    let mut fixture = Fixture::new();
    let db = fixture.service("db", 1);
    fixture.task(db, 1, None, TaskState::Pending);
    fixture.now = fixture.now + MINUTE_MS;
    let deployed = deployment(&fixture, &[db]);
    assert_eq!(
        [0, 60].map(|minutes| status_after(&fixture, &deployed, minutes)),
        ["converged"; 2]
    );
    // A pending task that the deployment added does delay it.
    fixture.edit_service(db.id, |db| {
        db.settings.mode = SchedulingMode::Replicated { replicas: 2 }
    });
    assert_eq!(status_after(&fixture, &deployed, 0), "in progress");
    fixture.task(db, 2, None, TaskState::Pending);
    assert_eq!(
        [0, 60].map(|minutes| status_after(&fixture, &deployed, minutes)),
        ["in progress", "db"]
    );
}

#[test]
fn ignores_a_preexisting_crash_loop() {
    let mut fixture = Fixture::new();
    let (old, new) = (fixture.service("old", 1), fixture.service("new", 1));
    let before = fixture.now;
    crash(&mut fixture, old, before);
    fixture.now = fixture.now + MINUTE_MS;
    let since = fixture.now;
    crash(&mut fixture, new, since);
    let deployed = deployment(&fixture, &[old]);
    assert_eq!(
        [0, 60].map(|minutes| status_after(&fixture, &deployed, minutes)),
        ["converged"; 2]
    );
    let deployed = deployment(&fixture, &[old, new]);
    assert_eq!(
        [0, 60].map(|minutes| status_after(&fixture, &deployed, minutes)),
        ["in progress", "new"]
    );
}

#[test]
fn ignores_an_update_that_was_already_paused() {
    let failures = Reason::TooManyFailures {
        failed: 1,
        total: 1,
        last: String::new(),
    };
    let by_operator = Reason::Operator("paused by ann".to_owned());
    for (reason, expected) in [(failures, "web"), (by_operator, "in progress")] {
        let mut fixture = Fixture::new();
        let web = fixture.service("web", 1);
        let next = fixture.revision(web.id, 2, TaskTemplate::default());
        fixture.begin_rollout(web.id, next);
        fixture.now = fixture.now + MINUTE_MS;
        // A pause after a deployment began fails it or delays it, depending on the reason.
        let earlier = deployment(&fixture, &[web]);
        assert_eq!(status_after(&fixture, &earlier, 0), "in progress");
        fixture.now = fixture.now + MINUTE_MS;
        let ended_at = Some(fixture.now);
        fixture.edit_service(web.id, |web| {
            let rollout = web.rollout.as_mut().unwrap();
            (rollout.state, rollout.ended_at) = (RolloutState::Paused, ended_at);
            rollout.reason = Some(reason);
        });
        assert_eq!(status_after(&fixture, &earlier, 2), expected);
        fixture.now = fixture.now + MINUTE_MS;
        // A deployment after the pause ignores it.
        let deployed = deployment(&fixture, &[web]);
        assert_eq!(status_after(&fixture, &deployed, 0), "converged");
    }
}

#[test]
fn refused_routes_fail_only_the_deployment_that_changed_the_service() {
    let mut fixture = Fixture::new();
    let (node, web) = (fixture.node(), fixture.service("web", 1));
    let task = fixture.task(web, 1, Some(node), TaskState::Running);
    fixture.edit_service(web.id, |web| {
        web.settings.routes = vec![Route::new("shop.test", 80)]
    });
    let (mut seen, session) = (Seen::new(fixture.now), SessionId::new(fixture.now, 1));
    seen.session_opened(node, session, 1, fixture.now);
    let report = IngressReport {
        closed_ports: vec![ClosedPort { task, port: 80 }],
        ..IngressReport::default()
    };
    seen.set_proxy(&fixture.state, node, session, report).unwrap();
    let progress = |fixture: &Fixture, deployed: &StackRevision| {
        evaluate_routes(&fixture.state, Some(&seen), deployed, fixture.now)
    };
    let deployed = deployment(&fixture, &[web]);
    assert_eq!(progress(&fixture, &deployed), DeployProgress::InProgress);
    fixture.now = fixture.now + 60 * MINUTE_MS;
    assert_matches!(progress(&fixture, &deployed), DeployProgress::Failed(..));
    assert_eq!(
        progress(&fixture, &deployment(&fixture, &[web])),
        DeployProgress::Converged
    );
}

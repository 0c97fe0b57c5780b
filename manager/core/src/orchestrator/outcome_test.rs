//! Tests that a deployment fails only for problems that it could have caused.

use shoal_proto::id::{RevisionId, ServiceId};
use shoal_proto::object::Meta;
use shoal_proto::reason::Reason;
use shoal_proto::service::{Crashes, Mode, Slot, SlotKey, TaskTemplate};
use shoal_proto::stack::StackRevision;
use shoal_proto::task::TaskState;
use shoal_proto::time::Timestamp;
use shoal_proto::update::RolloutState;

use super::{Verdict, judge};
use crate::fixture::Fixture;

const MINUTE_MS: u64 = 60_000;

type Made = (ServiceId, RevisionId);

/// Returns a stack revision with these services, created at the fixture's current time.
fn deployment(fixture: &Fixture, services: &[Made]) -> StackRevision {
    StackRevision {
        number: 2,
        created_at: fixture.now,
        by: "ann".to_owned(),
        services: services.iter().copied().collect(),
        settings: Default::default(),
        names: Default::default(),
        restores: None,
        on_failure: Default::default(),
        outcome: None,
    }
}

/// Returns the status some minutes after the deployment: `converged`, `going`, or the name of the failed
/// service.
fn after(fixture: &Fixture, deployed: &StackRevision, minutes: u64) -> String {
    match judge(
        &fixture.state,
        deployed,
        deployed.created_at + minutes * MINUTE_MS,
    ) {
        Verdict::Converged => "converged".to_owned(),
        Verdict::Going => "going".to_owned(),
        Verdict::Failed(service, _) => service,
    }
}

/// Puts slot 1 of the service into a crash loop that began at `since`.
fn crash(fixture: &mut Fixture, service: Made, since: Timestamp) {
    fixture.put(Slot {
        service: service.0,
        key: SlotKey::Number(1),
        meta: Meta::default(),
        revision: service.1,
        attempts: Vec::new(),
        attempts_total: 5,
        spent: None,
        home: None,
        update_failed_at: None,
        crashes: Some(Crashes { ends: 5, since }),
    });
    fixture.task(service, 1, None, TaskState::Failed);
}

#[test]
fn a_task_that_waited_for_a_place_before_holds_no_deployment_up() {
    let mut fixture = Fixture::new();
    let db = fixture.service("db", 1);
    fixture.task(db, 1, None, TaskState::Pending);
    fixture.now = fixture.now + MINUTE_MS;
    let deployed = deployment(&fixture, &[db]);
    assert_eq!([0, 60].map(|m| after(&fixture, &deployed, m)), ["converged"; 2]);
    // A pending task that the deployment added does delay it.
    fixture.edit_service(db.0, |db| db.settings.mode = Mode::Replicated { replicas: 2 });
    assert_eq!(after(&fixture, &deployed, 0), "going");
    fixture.task(db, 2, None, TaskState::Pending);
    assert_eq!([0, 60].map(|m| after(&fixture, &deployed, m)), ["going", "db"]);
}

#[test]
fn a_crash_loop_counts_only_if_the_deployment_can_have_caused_it() {
    let mut fixture = Fixture::new();
    let (old, new) = (fixture.service("old", 1), fixture.service("new", 1));
    let before = fixture.now;
    crash(&mut fixture, old, before);
    fixture.now = fixture.now + MINUTE_MS;
    let since = fixture.now;
    crash(&mut fixture, new, since);
    let deployed = deployment(&fixture, &[old]);
    assert_eq!([0, 60].map(|m| after(&fixture, &deployed, m)), ["converged"; 2]);
    let deployed = deployment(&fixture, &[old, new]);
    assert_eq!([0, 60].map(|m| after(&fixture, &deployed, m)), ["going", "new"]);
}

#[test]
fn an_update_that_was_paused_before_is_not_waited_for() {
    let failures = Reason::TooManyFailures {
        failed: 1,
        total: 1,
        last: String::new(),
    };
    let by_hand = Reason::Operator("paused by ann".to_owned());
    for (reason, since) in [(failures, "web"), (by_hand, "going")] {
        let mut fixture = Fixture::new();
        let web = fixture.service("web", 1);
        let next = fixture.revision(web.0, 2, TaskTemplate::default());
        fixture.begin_rollout(web.0, next);
        fixture.now = fixture.now + MINUTE_MS;
        let earlier = deployment(&fixture, &[web]);
        assert_eq!(after(&fixture, &earlier, 0), "going");
        fixture.now = fixture.now + MINUTE_MS;
        let ended_at = Some(fixture.now);
        fixture.edit_service(web.0, |web| {
            let rollout = web.rollout.as_mut().unwrap();
            (rollout.state, rollout.ended_at) = (RolloutState::Paused, ended_at);
            rollout.reason = Some(reason);
        });
        assert_eq!(after(&fixture, &earlier, 2), since);
        fixture.now = fixture.now + MINUTE_MS;
        let deployed = deployment(&fixture, &[web]);
        assert_eq!(after(&fixture, &deployed, 0), "converged");
    }
}

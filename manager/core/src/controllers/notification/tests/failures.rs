//! Tests of the messages about failed jobs, deploys, tasks and renewals.

use std::sync::Arc;

use shoal_proto::object::service::{Slot, SlotKey};
use shoal_proto::object::task::{DesiredState, Fault};

use super::*;

#[test]
fn job_that_keeps_failing_is_reported_twice_a_day() {
    let mut watched = Watched::new();
    let job = watched
        .fixture
        .service_with("report", SchedulingMode::GlobalJob, TaskTemplate::default());
    let mut enter = |state, hours: u64| {
        watched.fixture.now = watched.fixture.now + hours * 3_600_000;
        let status = JobStatus {
            state,
            reason: Some(failure()),
            ..JobStatus::started(job.revision, watched.fixture.now)
        };
        watched.fixture.edit_service(job.id, |job| job.job = Some(status));
        watched.pass(60)
    };
    assert_eq!(enter(JobState::Failed, 0), ["job report failed"]);
    assert_eq!(enter(JobState::Running, 1), NOTHING);
    assert_eq!(enter(JobState::Failed, 0), NOTHING);
    assert_eq!(enter(JobState::Failed, 12), ["job report failed"]);
    assert_eq!(enter(JobState::Complete, 1), ["job report recovered"]);
    watched.assert_no_output();
}

#[test]
fn next_scheduled_run_is_reported_only_if_it_fails_too() {
    let mut watched = Watched::new();
    let job = watched
        .fixture
        .service_with("report", SchedulingMode::GlobalJob, TaskTemplate::default());
    for (number, state, messages) in [
        (1, JobRunState::Failed, 1),
        (2, JobRunState::Running, 0),
        (3, JobRunState::Failed, 1),
    ] {
        let at = watched.fixture.now + 24 * 3_600_000;
        watched.fixture.now = at;
        let run = JobRun {
            number: Some(number),
            at,
            instants: 1,
            state,
            duration_ms: None,
            reason: Some(failure()),
        };
        watched.fixture.edit_service(job.id, |service| {
            service.job = Some(JobStatus::started(job.revision, at));
            service.runs.get_or_insert_default().history.push(run);
        });
        assert_eq!(watched.pass(60), vec!["job report failed"; messages]);
    }
}

#[test]
fn missed_run_is_reported() {
    let mut watched = Watched::new();
    let job = watched
        .fixture
        .service_with("report", SchedulingMode::GlobalJob, TaskTemplate::default());
    let at = watched.fixture.now;
    let run = JobRun {
        number: None,
        at,
        instants: 1,
        state: JobRunState::Missed,
        duration_ms: None,
        reason: None,
    };
    watched.fixture.edit_service(job.id, |service| {
        service.job = Some(JobStatus::started(job.revision, at));
        service.runs.get_or_insert_default().history.push(run);
    });
    assert_eq!(watched.pass(60), ["job report degraded"]);
    assert!(watched.outbox().queue[0].items[0].reason.contains("missed"));
}

#[test]
fn failed_deploy_is_one_message_unless_it_precedes_the_notifier() {
    for (age_ms, expected) in [(0, vec!["deploy shop failed"]), (1, vec![])] {
        let mut fixture = Fixture::new();
        fixture.state = fixture_with_shop().0.state;
        let mut stack = Arc::unwrap_or_clone(fixture.state.stack_named("shop").unwrap().clone());
        stack.revisions[0].outcome = Some(DeployOutcome {
            state: DeployState::Failed,
            since: fixture.now,
            failure: Some(("shop_web".to_owned(), failure())),
        });
        fixture.put(stack);
        fixture.now = fixture.now + age_ms;
        let mut watched = Watched::on(fixture);
        watched.fail_update("shop_web");
        assert_eq!(watched.pass(600), expected);
        watched.assert_no_output();
    }
}

#[test]
fn output_is_stored_on_request_and_without_confidential_values() {
    let mut watched = Watched::new();
    watched.add("verbose", |notifier| notifier.spec.task_output = true);
    let mut template = TaskTemplate::default();
    template.container.env = ["DB=pg://ann:hunter2@db", "KEY=0123456789abcdef", "DEBUG=1"]
        .map(str::to_owned)
        .into();
    let web = watched
        .fixture
        .service_with("web", SchedulingMode::Replicated { replicas: 1 }, template);
    watched.set_slot(web, 1, TaskState::Ready);
    watched.pass(60);
    let item = &watched.outbox().queue[0].items[0];
    assert_eq!(item.reason, "a task failed its health check");
    assert_eq!(item.full_reason, Some(OUTPUT.replace("hunter2", "***")));
    assert_eq!(
        ConfidentialValues::of(&watched.fixture.state).mask("é 0123456789…"),
        "é ***…"
    );
    assert_eq!(
        ConfidentialValues::of(&fixture_with_shop().0.state).mask("a secret"),
        "a ***"
    );
    assert_eq!(
        summarize("task: non-zero exit (137: SIGKILL)"),
        "a task exited with code 137"
    );
    assert!(!summarize("hunter2").contains("hunter2"));
}

#[test]
fn failed_renewal_is_reported_with_its_cause() {
    let (mut watched, _) = Watched::with_database();
    let (fixture, host) = (&mut watched.fixture, "shop.test".to_owned());
    let (now, web) = (fixture.now, fixture.state.service_named("web").unwrap().id);
    fixture.edit_service(web, |web| web.settings.routes.push(Route::new(&host, 80)));
    let mut ingress = Ingress::default();
    ingress.settings.acme = Some(AcmeSettings {
        directory: String::new(),
        email: None,
        roots_pem: None,
    });
    fixture.put(ingress);
    let issued = IssuedCertificate {
        hosts: vec![host.clone()],
        issuer: String::new(),
        not_before: now,
        not_after: now + 3_600_000,
        pem: CertificatePem {
            chain: String::new(),
            key: Default::default(),
        },
    };
    let mut record = Certificate {
        name: host,
        ..Certificate::default()
    };
    record_issued(&mut record, issued, "", now);
    record_failure(
        &mut record,
        &AcmeErrorKind::Refused.error(AcmeFailureCause::NoDnsRecord, ""),
        now,
    );
    fixture.put(record);
    assert_eq!(watched.pass(60), ["route shop.test degraded"]);
    assert!(
        watched.outbox().queue[0].items[0]
            .reason
            .contains("has no DNS record")
    );
}

#[test]
fn deploy_that_fails_later_is_named_with_the_way_back() {
    let mut fixture = Fixture::new();
    fixture.state = fixture_with_shop().0.state;
    let mut stack = Arc::unwrap_or_clone(fixture.state.stack_named("shop").unwrap().clone());
    stack.revisions[0].outcome = Some(DeployOutcome {
        state: DeployState::Converged,
        since: fixture.now,
        failure: Some(("shop_web".to_owned(), failure())),
    });
    fixture.put(stack);
    let web = fixture.state.service_named("shop_web").unwrap().id;
    fixture.edit_service(web, |web| web.previous_revision = Some(web.revision));
    let mut watched = Watched::on(fixture);
    assert_eq!(watched.pass(600), ["deploy shop failed"]);
    assert_eq!(
        watched.outbox().queue[0].items[0].reason,
        "stack revision 1 failed after it had converged, because of service shop_web: a task failed its health check; \
         undo it with `shoal service rollback shop_web`"
    );
}

#[test]
fn update_that_fails_later_is_named_with_the_way_back() {
    let mut watched = Watched::new();
    let fixture = &mut watched.fixture;
    let (node, mut web) = (fixture.node(), fixture.service("web", 1));
    let mut template = TaskTemplate::default();
    template.container.image = "web:2".to_owned();
    web.revision = fixture.revision(web.id, 2, template);
    fixture.begin_rollout(web.id, web.revision);
    let (updated_at, crashed_at) = (fixture.now, fixture.now + 70_000);
    fixture.edit_service(web.id, |web| {
        let rollout = web.rollout.as_mut().unwrap();
        (rollout.state, rollout.ended_at) = (RolloutState::Completed, Some(updated_at));
    });
    fixture.now = crashed_at;
    fixture.put(Slot {
        attempts: vec![crashed_at],
        attempts_total: 1,
        ..Slot::new(web.id, SlotKey::Number(1), web.revision)
    });
    fixture.task_with(web, 1, Some(node), |task| {
        (task.plan.desired, task.status.state) = (DesiredState::Shutdown, TaskState::Failed);
        (task.status.running_since, task.status.since) = (Some(updated_at), crashed_at);
        (task.status.exit_code, task.status.fault) = (Some(3), Fault::Own);
    });
    assert_eq!(watched.pass(20), ["update web failed"]);
    let reason = &watched.outbox().queue[0].items[0].reason;
    assert!(
        reason.starts_with("service revision 2 failed after")
            && reason.ends_with("`shoal service rollback web`"),
        "{reason}"
    );
}

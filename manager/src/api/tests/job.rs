//! Tests a replicated job through the API, from creation to completion, with two tasks at a time, and a
//! scheduled job.
//!
//! `TestManager` is a real manager, and `operator` returns an admin's client. A `FakeAgent` is a worker node
//! that the test drives.

use shoal_proto::wire;
use shoal_proto::wire::control_client::ControlClient;
use shoal_proto::wire::mode::Kind;
use tonic::transport::Channel;

use super::{FakeAgent, TEST_TIMEOUT, create_request, operator, request_id, web_spec};
use crate::tests::fixture::TestManager;

/// Returns the job `batch`, which needs three completed tasks and runs at most two at once.
fn batch_job_spec() -> wire::ServiceSpec {
    let mut spec = web_spec();
    "batch".clone_into(&mut spec.name);
    let mode = wire::Mode {
        kind: Some(Kind::ReplicatedJob(wire::ReplicatedJob {
            max_concurrent: 2,
            total_completions: 3,
        })),
    };
    spec.settings.as_mut().unwrap().mode = Some(mode);
    spec
}

async fn service_row(control: &mut ControlClient<Channel>) -> wire::ServiceRow {
    let listed = control.list_services(wire::ListRequest::default()).await.unwrap();
    listed.into_inner().services.remove(0)
}

/// Waits until the agent is assigned `count` tasks that are not in `known`, reports them as running, and
/// returns their ids.
async fn start_new_tasks(agent: &mut FakeAgent, known: &mut Vec<String>, count: usize) -> Vec<String> {
    let mut new = Vec::new();
    while new.len() < count {
        for assigned in agent.next_assignments().await.tasks {
            let task = assigned.task.unwrap().id;
            if !known.contains(&task) {
                agent.report(&task, wire::TaskState::Running).await;
                known.push(task.clone());
                new.push(task);
            }
        }
    }
    new
}

#[tokio::test]
async fn job_respects_max_concurrent_and_completes() {
    let fixture = TestManager::init().await;
    let mut control = operator(&fixture).await;
    let mut agent = FakeAgent::join(&fixture, "host1").await;
    control
        .create_service(create_request(1, batch_job_spec()))
        .await
        .unwrap();
    // Two tasks start at first.
    let mut known = Vec::new();
    let first = start_new_tasks(&mut agent, &mut known, 2).await;
    let current = service_row(&mut control).await;
    assert_eq!((current.desired_tasks, current.completed_tasks), (2, 0));
    // The third starts when one of them completes.
    agent.report(&first[0], wire::TaskState::Complete).await;
    let last = start_new_tasks(&mut agent, &mut known, 1).await;
    for task in [&first[1], &last[0]] {
        agent.report(task, wire::TaskState::Complete).await;
    }
    // The job ends with no running tasks and three completed ones.
    let complete = async {
        loop {
            let current = service_row(&mut control).await;
            if current.service.unwrap().job.unwrap().state == i32::from(wire::JobState::Complete) {
                return (current.running_tasks, current.completed_tasks);
            }
            tokio::task::yield_now().await;
        }
    };
    assert_eq!(
        tokio::time::timeout(TEST_TIMEOUT, complete).await.unwrap(),
        (0, 3)
    );
    assert_eq!(known.len(), 3, "nothing runs twice");
    // Scaling a job sets its number of completions.
    let scale_up = wire::ScaleServicesRequest {
        request_id: request_id(2),
        scales: vec![wire::Scale {
            r#ref: "batch".to_owned(),
            replicas: 4,
        }],
    };
    control.scale_services(scale_up).await.unwrap();
    assert_eq!(
        start_new_tasks(&mut agent, &mut known, 1).await.len(),
        1,
        "scaling up by one starts one more task"
    );
    fixture.manager.stop().await;
}

#[tokio::test]
async fn a_retried_request_starts_one_run_of_a_scheduled_job() {
    let fixture = TestManager::init().await;
    let mut control = operator(&fixture).await;
    let mut agent = FakeAgent::join(&fixture, "host1").await;
    let mut spec = batch_job_spec();
    spec.settings.as_mut().unwrap().schedule = Some(wire::JobSchedule {
        schedule: Some(wire::Schedule {
            cron: "0 0 29 2 *".to_owned(),
            time_zone: None,
        }),
        ..Default::default()
    });
    control.create_service(create_request(1, spec)).await.unwrap();
    let run = |number| wire::SteerJobRequest {
        request_id: request_id(number),
        r#ref: "batch".to_owned(),
        action: wire::JobAction::Run.into(),
    };
    for _ in 0..2 {
        assert_eq!(control.steer_job(run(2)).await.unwrap().into_inner().run, 1);
    }
    start_new_tasks(&mut agent, &mut Vec::new(), 2).await;
    let refused = control.steer_job(run(3)).await.unwrap_err();
    assert!(refused.message().contains("still running"), "{refused}");
    fixture.manager.stop().await;
}

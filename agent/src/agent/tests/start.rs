//! Tests of a task's way from its prepared container to readiness.

use shoal_proto::spec::container::HealthCheck;

use super::*;
use crate::engine::{ExtraCheck, ObservedCheck};

#[tokio::test]
async fn extra_checks_repeat_until_one_passes() {
    let mut node = TestNode::new();
    let mut task = assigned(1, DesiredState::Running);
    Arc::make_mut(&mut task.template).container.health = Some(HealthCheck {
        test: vec!["CMD".to_owned(), "check".to_owned()],
        ..HealthCheck::default()
    });
    node.assign(vec![task]);
    node.until("the start", |node| node.count("start") == 1).await;
    let set_exit_code = |engine: &FakeEngine, code: &str| {
        let check = ObservedCheck {
            extra: Some(ExtraCheck {
                argv: vec!["exit".to_owned(), code.to_owned()],
                timeout_ms: 5_000,
                interval_ms: 10,
            }),
            exposes_port: false,
            retries: 1,
            failures: Vec::new(),
        };
        engine.with(|core| core.edit(FIRST_CONTAINER, |seen| seen.check = Some(check)));
    };
    set_exit_code(&node.engine, "1");
    node.until("several failures", |node| node.count("exec exit 1") > 3)
        .await;
    assert_eq!(node.states[&1], TaskState::Starting);
    set_exit_code(&node.engine, "0");
    node.until_state(1, TaskState::Running).await;
    tokio::time::sleep(Duration::from_millis(100)).await;
    assert_eq!(node.count("exec exit 0"), 1);
}

#[tokio::test]
async fn prepared_task_gets_its_secret_files_back_after_a_reboot() {
    let mut node = TestNode::new();
    let (version, bytes) = secret();
    let mut task = task_with_secret(version, &bytes);
    task.desired = DesiredState::Ready;
    node.assign(vec![task.clone()]);
    node.until_state(1, TaskState::Ready).await;
    let path = node.engine.with(|core| {
        core.edit(FIRST_CONTAINER, |seen| seen.boot = "an earlier boot".to_owned());
        core.plan_of(FIRST_CONTAINER).expect("made").files[0]
            .source
            .clone()
    });
    std::fs::remove_file(&path).expect("removed");
    node.restart().await;
    task.desired = DesiredState::Running;
    node.assign(vec![task]);
    node.until_state(1, TaskState::Running).await;
    assert_eq!(std::fs::read(&path).expect("secret"), bytes);
}

//! Tests of a task's way from its prepared container to readiness.

use shoal_proto::object::image::ImagePin;
use shoal_proto::spec::container::{HealthCheck, PullPolicy};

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
            has_start_interval: false,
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

#[tokio::test]
async fn pinned_task_runs_its_image_after_the_tag_has_moved() {
    let mut node = TestNode::new();
    node.engine.with(|core| {
        core.build("shop:1", "sha256:old");
        core.build("shop:1", "sha256:new");
    });
    let cases = [
        (
            &["sha256:gone", "sha256:old"][..],
            PullPolicy::Missing,
            "sha256:old",
        ),
        (&["sha256:old"], PullPolicy::Always, "sha256:old"),
        (&["sha256:new"], PullPolicy::Missing, "shop:1"),
        (&["sha256:gone"], PullPolicy::Missing, "shop:1"),
    ];
    let mut tasks = Vec::new();
    for (number, (ids, pull, expected)) in (1..).zip(cases) {
        let mut task = pinned(number, ids, false);
        Arc::make_mut(&mut task.template).container.pull = pull;
        tasks.push(task);
        node.assign(tasks.clone());
        node.until_state(number, TaskState::Running).await;
        let container = format!("c{number:04}");
        let image = node
            .engine
            .with(|core| core.plan_of(&container).expect("made").image.clone());
        assert_eq!(image, expected);
    }
    tasks.push(pinned(5, &["sha256:gone"], true));
    node.assign(tasks);
    node.until_message(5, "the tag shop:1 now names another image")
        .await;
    node.until_state(5, TaskState::Rejected).await;
    assert_eq!((node.count("create"), node.count("pull")), (4, 0));
}

fn pinned(number: u64, ids: &[&str], is_required: bool) -> AssignedTask {
    let mut task = assigned(number, DesiredState::Running);
    Arc::make_mut(&mut task.template).container.image = "shop:1".to_owned();
    task.image_pin = Some(ImagePin {
        ids: ids.iter().map(|id| (*id).to_owned()).collect(),
        is_required,
    });
    task
}

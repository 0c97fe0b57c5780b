//! Tests of the hooks against the fake Engine.

use std::sync::Arc;

use shoal_proto::hook::Hook;
use shoal_proto::task::DesiredState;

use super::{GRACE_LEFT_MIN_MS, post_start, pre_stop};
use crate::engine::Engine;
use crate::engine::fake::FakeEngine;
use crate::testing::{Bench, assigned};

struct Running {
    engine: FakeEngine,
    lent: Arc<dyn Engine>,
    container: String,
}

fn running() -> Running {
    let mut bench = Bench::new();
    bench.assign(vec![assigned(1, DesiredState::Running)]);
    bench.settle();
    let container = bench.container_of(1);
    let engine = FakeEngine::new(bench.engine);
    let lent = Arc::new(engine.clone());
    Running {
        engine,
        lent,
        container,
    }
}

fn hooks(commands: &[&str]) -> Vec<Hook> {
    let words = |command: &&str| command.split(' ').map(str::to_owned).collect();
    let hook = |command| Hook {
        words: words(command),
        ..Hook::default()
    };
    commands.iter().map(hook).collect()
}

#[tokio::test]
async fn hooks_after_the_start_run_in_order_until_one_fails() {
    let task = running();
    let ended = post_start(
        &task.lent,
        &task.container,
        &hooks(&["exit 0", "exit 3", "exit 0"]),
    )
    .await;
    let words = ended.expect_err("it fails").to_string();
    assert_eq!(words, "exit ended with 3: out\nerr");
    let calls = task.engine.with(|core| core.calls.clone());
    let ran: Vec<_> = calls.iter().filter(|call| call.starts_with("exec")).collect();
    assert_eq!(ran, ["exec exit 0", "exec exit 3"]);
}

#[tokio::test]
async fn a_hook_is_not_blamed_for_the_end_of_its_container() {
    let task = running();
    task.engine.with(|core| core.exit(&task.container, 1));
    let ended = post_start(&task.lent, &task.container, &hooks(&["exit 137"])).await;
    assert_eq!(ended, Ok(()));
}

#[tokio::test]
async fn hooks_before_a_stop_all_run_and_take_no_more_than_its_grace() {
    let task = running();
    let left_ms = pre_stop(&task.lent, &task.container, &hooks(&["exit 3", "exit 0"]), 10_000).await;
    assert!((GRACE_LEFT_MIN_MS..=10_000).contains(&left_ms));
    let calls = task.engine.with(|core| core.calls.clone());
    assert_eq!(calls.iter().filter(|call| call.starts_with("exec")).count(), 2);

    let left_ms = pre_stop(&task.lent, &task.container, &hooks(&["sleep"]), 1_500).await;
    assert_eq!(left_ms, GRACE_LEFT_MIN_MS);
    assert_eq!(pre_stop(&task.lent, &task.container, &[], 0).await, 0);
}

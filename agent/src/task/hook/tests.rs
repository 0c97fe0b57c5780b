//! Tests of the hooks against the fake Engine.
//!
//! In the fake Engine, `exit N` prints `out` and `err` and exits with code N, and `sleep` never exits.

use std::sync::Arc;

use shoal_proto::object::task::DesiredState;
use shoal_proto::spec::hook::Hook;

use super::{MIN_REMAINING_GRACE_MS, post_start, pre_stop};
use crate::engine::Engine;
use crate::engine::fake::FakeEngine;
use crate::testing::{SimulatedNode, assigned};

/// A running container. `engine` and `dyn_engine` are the same fake Engine, to inspect and to pass on.
struct RunningTask {
    engine: FakeEngine,
    dyn_engine: Arc<dyn Engine>,
    container: String,
}

fn start_task() -> RunningTask {
    let mut node = SimulatedNode::new();
    node.assign(vec![assigned(1, DesiredState::Running)]);
    node.settle();
    let container = node.container_of(1);
    let engine = FakeEngine::new(node.engine);
    let dyn_engine = Arc::new(engine.clone());
    RunningTask {
        engine,
        dyn_engine,
        container,
    }
}

fn hooks(commands: &[&str]) -> Vec<Hook> {
    let args = |command: &&str| command.split(' ').map(str::to_owned).collect();
    let hook = |command| Hook {
        argv: args(command),
        ..Hook::default()
    };
    commands.iter().map(hook).collect()
}

#[tokio::test]
async fn post_start_hooks_run_in_order_until_one_fails() {
    let task = start_task();
    let result = post_start(
        &task.dyn_engine,
        &task.container,
        &hooks(&["exit 0", "exit 3", "exit 0"]),
    )
    .await;
    let message = result.expect_err("the second hook fails").to_string();
    assert_eq!(message, "exit exited with code 3: out\nerr");
    let calls = task.engine.with(|core| core.calls.clone());
    let ran: Vec<_> = calls.iter().filter(|call| call.starts_with("exec")).collect();
    assert_eq!(ran, ["exec exit 0", "exec exit 3"]);
}

#[tokio::test]
async fn ignores_a_hook_failure_if_the_container_exited() {
    let task = start_task();
    task.engine.with(|core| core.exit(&task.container, 1));
    let result = post_start(&task.dyn_engine, &task.container, &hooks(&["exit 137"])).await;
    assert_eq!(result, Ok(()));
}

#[tokio::test]
async fn all_pre_stop_hooks_run_within_the_grace_period() {
    let task = start_task();
    let remaining_ms = pre_stop(
        &task.dyn_engine,
        &task.container,
        &hooks(&["exit 3", "exit 0"]),
        10_000,
    )
    .await;
    assert!((MIN_REMAINING_GRACE_MS..=10_000).contains(&remaining_ms));
    let calls = task.engine.with(|core| core.calls.clone());
    assert_eq!(calls.iter().filter(|call| call.starts_with("exec")).count(), 2);

    // A hook that hangs uses up the grace period of 1.5 s, but the container still gets the minimum to exit.
    let remaining_ms = pre_stop(&task.dyn_engine, &task.container, &hooks(&["sleep"]), 1_500).await;
    assert_eq!(remaining_ms, MIN_REMAINING_GRACE_MS);
    assert_eq!(pre_stop(&task.dyn_engine, &task.container, &[], 0).await, 0);
}

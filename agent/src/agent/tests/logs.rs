//! Tests that a removal saves the container's log.

use super::*;
use crate::engine::LogChunk;
use crate::log_archive::DIRECTORY;

/// Runs a task that writes one line, and waits until its container is removed.
async fn run_and_remove(node: &mut TestNode) {
    node.assign(vec![assigned(1, DesiredState::Running)]);
    node.until_state(1, TaskState::Running).await;
    let chunk = LogChunk {
        stderr: false,
        time: String::new(),
        bytes: "last words\n".into(),
    };
    node.engine.with(|core| core.write_log(FIRST_CONTAINER, [chunk]));
    node.handle.send(ManagerCommand::Remove(task_id(1)));
    node.until("the removal", |node| node.count("remove stack_web") == 1)
        .await;
}

#[tokio::test]
async fn removal_saves_the_log() {
    let mut node = TestNode::new();
    run_and_remove(&mut node).await;
    let logs = node.handle.logs.find(|_, task| task == task_id(1)).await.unwrap();
    assert_eq!(logs.len(), 1);
}

#[tokio::test]
async fn removal_continues_if_the_log_cannot_be_saved() {
    let mut node = TestNode::new();
    std::fs::write(node.dir.path().join(DIRECTORY), "not a directory").unwrap();
    run_and_remove(&mut node).await;
}

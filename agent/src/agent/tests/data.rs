//! Tests of the scans of anonymous volumes that no Engine event causes.

use shoal_proto::object::data::Storage;

use super::*;
use crate::engine::fake::IMAGE_VOLUME;

async fn node_with_untouched_volume() -> TestNode {
    let mut node = TestNode::new();
    node.engine
        .with(|core| core.images_with_volume.insert(IMAGE.to_owned()));
    let mut task = assigned(1, DesiredState::Running);
    task.kept_data.outlives_task = true;
    node.assign(vec![task]);
    node.until_state(1, TaskState::Running).await;
    assert_eq!(node.status(1).mounts[0].storage, Storage::Untouched);
    node
}

#[tokio::test(start_paused = true)]
async fn write_of_a_running_task_is_reported() {
    let mut node = node_with_untouched_volume().await;
    node.engine
        .with(|core| core.write_data(FIRST_CONTAINER, IMAGE_VOLUME, b"rows"));
    node.until("the report", |node| {
        node.status(1).mounts[0].storage == Storage::Written
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn volume_of_a_container_that_was_removed_by_hand_is_scanned_once_more() {
    for (content, storage, remaining) in [(&b"rows"[..], Storage::Written, 1), (b"", Storage::Untouched, 0)] {
        let mut node = node_with_untouched_volume().await;
        node.engine.with(|core| {
            core.write_data(FIRST_CONTAINER, IMAGE_VOLUME, content);
            core.remove(FIRST_CONTAINER).expect("removed");
        });
        node.until_state(1, TaskState::Failed).await;
        assert_eq!(node.status(1).mounts[0].storage, storage);
        crate::volumes::sweep(&node.engine, crate::testing::cluster()).await;
        assert_eq!(node.engine.with(|core| core.volume_names().len()), remaining);
    }
}

//! Tests the pagination of long task lists.

use std::time::Duration;

use futures::TryStreamExt as _;
use shoal_proto::wire;
use shoal_proto::wire::mode::Kind;

use super::{create_request, operator, web_spec};
use crate::raft::tests::bed::TEST_TIMEOUT;
use crate::tests::fixture::TestManager;

#[tokio::test]
async fn task_pages_add_up_to_the_unpaged_list() {
    let fixture = TestManager::init().await;
    let mut control = operator(&fixture).await;
    // A page holds 500 tasks.
    let mut spec = web_spec();
    spec.settings.as_mut().unwrap().mode = Some(wire::Mode {
        kind: Some(Kind::Replicated(wire::Replicated { replicas: 501 })),
    });
    control.create_service(create_request(1, spec)).await.unwrap();
    let request = wire::ListTasksRequest::default;
    let created = async {
        loop {
            let unpaged = control.list_tasks(request()).await.unwrap().into_inner();
            if unpaged.tasks.len() == 501 {
                return unpaged;
            }
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
    };
    let unpaged = tokio::time::timeout(TEST_TIMEOUT, created).await.unwrap();

    let pages = control.list_task_pages(request()).await.unwrap().into_inner();
    let pages: Vec<_> = pages.map_ok(|page| page.tasks).try_collect().await.unwrap();
    assert_eq!(pages.iter().map(Vec::len).collect::<Vec<_>>(), [500, 1]);
    let id = |row: &wire::TaskRow| row.task.as_ref().unwrap().id.clone();
    assert!(pages.iter().flatten().map(id).eq(unpaged.tasks.iter().map(id)));
}

//! Tests the pagination of long task lists.

use std::time::Duration;

use futures::TryStreamExt as _;
use shoal_proto::wire;
use shoal_proto::wire::mode::Kind;

use super::api_test::{create, operator, web};
use crate::raft::bed_test::PATIENCE;
use crate::testing::House;

#[tokio::test]
async fn the_pages_of_a_task_list_add_up_to_the_unpaged_list() {
    let house = House::found().await;
    let mut control = operator(&house).await;
    let mut spec = web();
    spec.settings.as_mut().unwrap().mode = Some(wire::Mode {
        kind: Some(Kind::Replicated(wire::Replicated { replicas: 501 })),
    });
    control.create_service(create(1, spec)).await.unwrap();
    let request = wire::ListTasksRequest::default;
    let created = async {
        loop {
            let whole = control.list_tasks(request()).await.unwrap().into_inner();
            if whole.tasks.len() == 501 {
                return whole;
            }
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
    };
    let whole = tokio::time::timeout(PATIENCE, created).await.unwrap();

    let pages = control.list_task_pages(request()).await.unwrap().into_inner();
    let pages: Vec<_> = pages.map_ok(|page| page.tasks).try_collect().await.unwrap();
    assert_eq!(pages.iter().map(Vec::len).collect::<Vec<_>>(), [500, 1]);
    let id = |row: &wire::TaskRow| row.task.as_ref().unwrap().id.clone();
    assert!(pages.iter().flatten().map(id).eq(whole.tasks.iter().map(id)));
}

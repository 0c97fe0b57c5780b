//! Tests of `--watch` in a pipe.

use std::sync::atomic::{AtomicUsize, Ordering};

use prost::Message as _;
use shoal_proto::object::task::TaskState;
use shoal_proto::wire;
use tonic::Status;

use super::responses::tasks;
use super::{FAILURE, run};

fn led_by(hostname: &str) -> Vec<u8> {
    let leader = wire::ManagerStatus {
        hostname: hostname.to_owned(),
        leader: true,
        ..Default::default()
    };
    let status = wire::ClusterStatus {
        managers: vec![leader],
        ..Default::default()
    };
    status.encode_to_vec()
}

#[tokio::test]
async fn watch_appends_changes_and_survives_an_outage() {
    let reads = AtomicUsize::new(0);
    let output = run(
        "service ps --watch --format {{.CurrentState}} shop_api",
        move |method| match method {
            "GetClusterStatus" if reads.load(Ordering::Relaxed) < 3 => Ok(led_by("h1")),
            "GetClusterStatus" => Ok(led_by("h2")),
            "ListTasks" => Err(Status::unimplemented("")),
            "ListTaskPages" => match reads.fetch_add(1, Ordering::Relaxed) {
                0 | 1 => Ok(tasks(TaskState::Pending)),
                // The response of a manager that has restarted and is locked.
                2 => Err(Status::unimplemented("")),
                3 => Ok(tasks(TaskState::Running)),
                _ => Err(Status::not_found("service shop_api not found")),
            },
            _ => Ok(Vec::new()),
        },
    )
    .await;
    assert_eq!(String::from_utf8_lossy(&output.stdout), "pending\n\nrunning\n");
    let stderr = String::from_utf8_lossy(&output.stderr);
    for expected in ["not updated since", "h2 is the new leader", "shop_api not found"] {
        assert!(stderr.contains(expected), "{stderr}");
    }
    assert_eq!(output.status.code(), Some(FAILURE));
}

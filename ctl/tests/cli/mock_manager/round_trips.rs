//! Tests that the commands make no needless round trip, of which each takes long through SSH.

use std::sync::Mutex;

use super::backup::assert_exit;
use super::responses::service_detail;
use super::*;

/// Deploys the running service `shop_api` again. Returns the output, and how often `counted` was called. The first
/// `failures` of those calls find no leader.
async fn redeploy(counted: &'static str, failures: usize) -> (Output, usize) {
    let folder = tempfile::tempdir().expect("the directory is created");
    let file = "services: {api: {image: 'api:2'}}";
    std::fs::write(folder.path().join("compose.yaml"), file).expect("a file is written");
    let status = wire::ClusterStatus {
        level: shoal_proto::level::CURRENT.into(),
        ..Default::default()
    };
    let calls = Arc::new(AtomicUsize::new(0));
    let counter = Arc::clone(&calls);
    let line = "stack deploy --detach --resolve-image never -c compose.yaml shop";
    let (_folder, child) = start_in(folder, line, move |method| {
        if method == counted && counter.fetch_add(1, Ordering::Relaxed) < failures {
            return Err(Status::unavailable("no leader"));
        }
        Ok(match method {
            "GetClusterStatus" => status.encode_to_vec(),
            "ListServices" => services(),
            "GetService" => service_detail(|_| {}),
            "DeployStack" => deployed_network(),
            _ => Vec::new(),
        })
    });
    (wait_for_exit(child).await, calls.load(Ordering::Relaxed))
}

#[tokio::test]
async fn concurrent_reads_of_services_survive_an_election() {
    for failures in [0, 2] {
        let (output, calls) = redeploy("GetService", failures).await;
        assert_exit(&output, 0, "");
        assert_eq!(calls, failures + 1);
    }
}

#[tokio::test]
async fn deploy_reads_the_level_once() {
    let (output, calls) = redeploy("GetClusterStatus", 0).await;
    assert_exit(&output, 0, "");
    assert_eq!(calls, 1);
}

/// Runs a command in the project `shop`, whose service `shop_api` is up to date. Returns the methods that it called, sorted
/// because concurrent calls arrive in any order.
async fn calls_of(line: &str) -> String {
    let folder = tempfile::tempdir().expect("the directory is created");
    let file = "name: shop\nservices: {api: {image: 'api:2'}}";
    std::fs::write(folder.path().join("compose.yaml"), file).expect("a file is written");
    let status = wire::ClusterStatus {
        level: shoal_proto::level::CURRENT.into(),
        ..Default::default()
    };
    let calls = Arc::new(Mutex::new(Vec::<String>::new()));
    let recorder = Arc::clone(&calls);
    let (_folder, child) = start_in(folder, line, move |method| {
        recorder.lock().expect("no holder panics").push(method.to_owned());
        Ok(match method {
            "GetClusterStatus" => status.encode_to_vec(),
            "ListServices" => services(),
            "ListTasks" => tasks(TaskState::Running),
            "GetService" => service_detail(|_| {}),
            "GetStack" => stack(&[revision(2, 2)]),
            "DeployStack" => deployed_service("unchanged"),
            _ => Vec::new(),
        })
    });
    assert_exit(&wait_for_exit(child).await, 0, "");
    let mut methods = calls.lock().expect("no holder panics").clone();
    methods.sort();
    methods.join(" ")
}

#[tokio::test]
async fn daily_commands_make_no_needless_call() {
    for (line, expected) in [
        ("stack services shop", "GetStack ListServices"),
        ("stack history shop", "GetStack ListServices"),
        (
            "stack deploy --detach --resolve-image never -c compose.yaml shop",
            "DeployStack GetClusterStatus GetService ListServices",
        ),
        (
            "stack deploy --resolve-image never -c compose.yaml shop",
            "DeployStack GetClusterStatus GetService GetStack ListServices ListServices ListServices ListTasks",
        ),
    ] {
        assert_eq!(calls_of(line).await, expected, "{line}");
    }
}

//! Tests that the commands make no needless round trip, of which each takes long through SSH.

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

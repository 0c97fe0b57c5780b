//! Tests of commands whose object changes between their read and their write.

use shoal_proto::object::cluster::ClusterSpec;
use shoal_proto::object::ingress::IngressSettings;
use shoal_proto::object::service::{SchedulingMode, Service, ServiceSpec};
use shoal_proto::spec::backup::{BackupTargetSpec, BucketLocation};
use tempfile::TempDir;

use super::backup::{assert_exit, received};
use super::responses::service_detail;
use super::*;

const UPDATE: &str = "service update --detach --env-add A=1 shop_api";

fn conflict() -> Status {
    Status::aborted("service shop_api is at version 2, not 1: read it again")
}

/// Responds as a cluster whose objects are at `version`. The service has that many replicas.
fn at_version(version: u64, method: &str) -> Vec<u8> {
    match method {
        "GetService" => service_detail(|service| {
            service.meta.version = version;
            service.settings.mode = SchedulingMode::Replicated { replicas: version };
        }),
        "GetClusterStatus" => wire::ClusterStatus {
            level: shoal_proto::level::CURRENT.into(),
            version,
            spec: Some((&ClusterSpec::default()).into()),
            ..Default::default()
        }
        .encode_to_vec(),
        "GetIngress" => {
            let settings = IngressSettings {
                constraints: vec![format!("node.labels.version=={version}")],
                ..IngressSettings::DEFAULT
            };
            wire::IngressStatus {
                settings: Some((&settings).into()),
                nodes: Vec::new(),
            }
            .encode_to_vec()
        }
        "ListBackupTargets" => {
            let spec = BackupTargetSpec {
                location: BucketLocation {
                    endpoint: "https://s3.test".to_owned(),
                    region: "r".to_owned(),
                    bucket: "b".to_owned(),
                    prefix: "p".to_owned(),
                    virtual_hosts: false,
                    roots_pem: None,
                },
                cluster_keep: 1,
                recipients: vec!["age1".to_owned()],
                credentials_secret: "s3".to_owned(),
                ..BackupTargetSpec::default()
            };
            let targets = vec![wire::BackupTargetRow {
                name: "offsite".to_owned(),
                version,
                spec: Some((&spec).into()),
                volumes: Vec::new(),
            }];
            wire::ListBackupTargetsResponse { targets }.encode_to_vec()
        }
        _ => Vec::new(),
    }
}

/// Runs a command whose first calls of the method `write` end with `failures`, each of which raises the version. Also returns
/// the number of those calls.
async fn run_failing(line: &str, write: &'static str, failures: Vec<Status>) -> (TempDir, Output, usize) {
    let calls = Arc::new(AtomicUsize::new(0));
    let writes = Arc::clone(&calls);
    let (folder, child) = start(line, move |method| {
        if method != write {
            return Ok(at_version(writes.load(Ordering::Relaxed) as u64 + 1, method));
        }
        let failure = failures.get(writes.fetch_add(1, Ordering::Relaxed));
        failure.cloned().map_or(Ok(Vec::new()), Err)
    });
    let output = wait_for_exit(child).await;
    (folder, output, calls.load(Ordering::Relaxed))
}

/// Returns the last update of the service, and its spec.
fn last_update(folder: &TempDir) -> (wire::UpdateServiceRequest, ServiceSpec) {
    let mut request: wire::UpdateServiceRequest =
        received(folder, "UpdateService").expect("the update was sent");
    let spec = request.spec.take().expect("the update has a spec");
    (request, spec.try_into().expect("the spec is valid"))
}

#[tokio::test]
async fn a_restart_is_applied_once_to_the_latest_service() {
    for line in [
        "service update -d --force shop_api",
        "service restart -d shop_api",
    ] {
        let (folder, output, writes) = run_failing(line, "UpdateService", vec![conflict(); 2]).await;
        assert_exit(&output, 0, "");
        assert_eq!(output.stdout, b"shop_api\n");
        let (request, spec) = last_update(&folder);
        assert_eq!((writes, request.version), (3, 3));
        assert_eq!(spec.settings.mode, SchedulingMode::Replicated { replicas: 3 });
        assert_eq!(spec.template.force_update, 1);
    }
}

#[tokio::test]
async fn a_repeated_update_keeps_its_lookup_and_prints_its_note_once() {
    let digest = format!("sha256:{}", "a".repeat(64));
    let resolved = wire::ResolvedImage {
        digest: digest.clone(),
        ..Default::default()
    };
    let (lookups, writes) = (AtomicUsize::new(0), AtomicUsize::new(0));
    let line = "service update -d --image api:3 --replicas 1 --mount-add type=bind,source=/srv/db,target=/data shop_api";
    let (folder, child) = start(line, move |method| match method {
        "ResolveImage" if lookups.fetch_add(1, Ordering::Relaxed) == 0 => Ok(resolved.encode_to_vec()),
        "ResolveImage" => Err(Status::failed_precondition("the lookup was repeated")),
        // The first call is the validation.
        "UpdateService" if writes.fetch_add(1, Ordering::Relaxed) == 1 => Err(conflict()),
        _ => Ok(at_version(1, method)),
    });
    let text = assert_exit(&wait_for_exit(child).await, 0, "");
    assert_eq!(text.matches("stays on one node").count(), 1, "{text}");
    let (_, spec) = last_update(&folder);
    assert_eq!(spec.template.container.image_digest, Some(digest));
    assert_eq!(spec.template.container.mounts.len(), 1);
}

#[tokio::test]
async fn the_validation_before_a_lookup_accepts_any_version() {
    let line = "service update --image api:3 shop_api";
    let refusal = Status::invalid_argument("the spec is invalid");
    let (folder, output, _) = run_failing(line, "UpdateService", vec![refusal]).await;
    assert_exit(&output, FAILURE, "the spec is invalid");
    let (request, _) = last_update(&folder);
    assert_eq!((request.dry_run, request.version), (true, 0));
}

#[tokio::test]
async fn an_update_is_repeated_only_after_a_certain_conflict_and_not_for_ever() {
    let mut unknown = Status::unavailable("the leader changed");
    unknown
        .metadata_mut()
        .insert(wire::OUTCOME_UNKNOWN_METADATA, 1.into());
    let silent_node = Status::aborted("cannot check for volume db: no response from h2");
    for (failures, expected_writes, message) in [
        (vec![conflict(); 11], 10, "during each of 10 attempts"),
        (vec![unknown, conflict()], 2, "the change is not confirmed"),
        (vec![silent_node], 1, "no response from h2"),
    ] {
        let (_, output, writes) = run_failing(UPDATE, "UpdateService", failures).await;
        let text = assert_exit(&output, FAILURE, message);
        assert!(!text.contains("read it again"), "{text}");
        assert_eq!(writes, expected_writes, "{text}");
    }
}

#[tokio::test]
async fn a_repeated_restart_passes_the_checks_again() {
    let writes = AtomicUsize::new(0);
    let stop = |service: &mut Service| service.stopped_replicas = Some(1);
    let output = run("service restart -d shop_api", move |method| match method {
        "UpdateService" if writes.fetch_add(1, Ordering::Relaxed) == 0 => Err(conflict()),
        "GetService" if writes.load(Ordering::Relaxed) > 0 => Ok(service_detail(stop)),
        _ => Ok(at_version(1, method)),
    });
    assert_exit(&output.await, FAILURE, "shop_api is stopped");
}

#[tokio::test]
async fn settings_are_read_and_edited_again() {
    let run_twice = async |line: &str, write: &'static str, message: &str| {
        let (folder, output, writes) = run_failing(line, write, vec![Status::aborted(message)]).await;
        assert_exit(&output, 0, "");
        assert_eq!(writes, 2, "{line}");
        folder
    };

    let message = "the cluster is at version 2, not 1: read it again";
    let folder = run_twice("cluster update --task-history-limit 7", "UpdateCluster", message).await;
    let request: wire::UpdateClusterRequest = received(&folder, "UpdateCluster").unwrap();
    let spec: ClusterSpec = request.spec.unwrap().try_into().unwrap();
    assert_eq!((request.version, spec.task_history_limit), (2, 7));

    let message = "the ingress settings changed in the meantime: run the command again";
    let folder = run_twice("ingress update --http-port 8080", "UpdateIngress", message).await;
    let request: wire::UpdateIngressRequest = received(&folder, "UpdateIngress").unwrap();
    let settings: IngressSettings = request.settings.unwrap().try_into().unwrap();
    assert_eq!(settings.constraints, ["node.labels.version==2"]);
    assert_eq!(settings.proxy.http_port, 8080);

    let message = "backup target offsite changed in the meantime: try again";
    let folder = run_twice(
        "backup target update offsite --min-age 1d",
        "PutBackupTarget",
        message,
    )
    .await;
    let request: wire::PutBackupTargetRequest = received(&folder, "PutBackupTarget").unwrap();
    assert_eq!(request.version, Some(2));
}

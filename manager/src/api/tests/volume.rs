//! Tests of listing, removing, backing up and restoring volumes. Also provides a fake agent that serves bulk
//! requests for other tests.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use shoal_proto::wire;
use shoal_proto::wire::bulk_down::Message as Down;
use shoal_proto::wire::bulk_up::Message as Up;
use shoal_proto::wire::control_client::ControlClient;
use shoal_proto::wire::dispatcher_client::DispatcherClient;
use shoal_proto::wire::restore_volume_up::Message as Part;
use shoal_proto::wire::session_down::Message;
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::transport::Channel;
use tonic::{Code, Status, Streaming};

use super::{FakeAgent, TEST_TIMEOUT, create_request, operator, request_id, web_spec};
use crate::tests::fixture::TestManager;

/// The volumes of a fake host, by name.
type FakeDisk = Arc<Mutex<BTreeMap<String, wire::VolumeSeen>>>;

pub(super) fn disk(names: &[&str]) -> FakeDisk {
    let seen = |name: &&str| {
        let volume = wire::VolumeSeen {
            name: (*name).to_owned(),
            driver: "local".to_owned(),
            ..wire::VolumeSeen::default()
        };
        ((*name).to_owned(), volume)
    };
    Arc::new(Mutex::new(names.iter().map(seen).collect()))
}

/// Sends heartbeats until the session ends.
pub(super) async fn send_heartbeats(mut client: DispatcherClient<Channel>, welcome: wire::Welcome) {
    let request = wire::HeartbeatRequest {
        session_id: welcome.session_id,
        epoch: welcome.epoch,
        applied_index: 0,
    };
    while client
        .heartbeat(request.clone())
        .await
        .is_ok_and(|response| response.into_inner().known)
    {
        tokio::time::sleep(Duration::from_millis(500)).await;
    }
}

/// Runs a fake agent that opens each requested bulk connection and serves it from `disk`.
pub(super) async fn run_fake_agent(mut agent: FakeAgent, disk: FakeDisk) {
    tokio::spawn(send_heartbeats(agent.client.clone(), agent.welcome.clone()));
    loop {
        let open = agent.down.message().await.unwrap().unwrap();
        if let Some(Message::OpenBulk(open)) = open.message {
            tokio::spawn(serve_bulk(agent.client.clone(), open.bulk_id, disk.clone()));
        }
    }
}

async fn serve_bulk(mut client: DispatcherClient<Channel>, bulk_id: u64, disk: FakeDisk) {
    let (up, outgoing) = mpsc::channel(16);
    let send = async |message| {
        up.send(wire::BulkUp {
            message: Some(message),
        })
        .await
        .unwrap()
    };
    send(Up::Attach(bulk_id)).await;
    let down = client.bulk(ReceiverStream::new(outgoing)).await;
    let mut down = down.unwrap().into_inner();
    while let Ok(Some(command)) = down.message().await {
        let request = command.request;
        let mut error = String::new();
        match command.message {
            Some(Down::LookAtVolumes(_)) => {
                let volumes = disk.lock().unwrap().values().cloned().collect();
                send(Up::Volumes(wire::VolumeReport { request, volumes })).await;
            }
            Some(Down::RemoveVolume(args)) if args.name == "stuck" => "device busy".clone_into(&mut error),
            Some(Down::RemoveVolume(args)) => drop(disk.lock().unwrap().remove(&args.name)),
            Some(Down::SaveVolume(args)) => {
                send(Up::Open(wire::PipeOpen { request })).await;
                let bytes = disk.lock().unwrap()[&args.name].mountpoint.clone().into_bytes();
                let piece = wire::Piece {
                    request,
                    stderr: false,
                    bytes,
                };
                send(Up::Piece(piece)).await;
            }
            Some(Down::FillVolume(args)) => {
                send(Up::Open(wire::PipeOpen { request })).await;
                let mut files = String::new();
                while let Some(Down::Input(bytes)) = down.message().await.unwrap().unwrap().message {
                    files.push_str(std::str::from_utf8(&bytes).unwrap());
                }
                error = fill_volume(&disk, args, files);
            }
            // The names in `disk` also stand for existing paths, loaded images and ports in use.
            Some(Down::LookForPaths(args)) => {
                let contents = disk.lock().unwrap().clone();
                let missing = args.paths.into_iter();
                let missing = missing.filter(|path| !contents.contains_key(path)).collect();
                send(Up::Paths(wire::PathsSeen { request, missing })).await;
            }
            Some(Down::LookForPorts(args)) => {
                let taken = taken(&disk, &args);
                send(Up::Ports(wire::PortsSeen { request, taken })).await;
            }
            Some(Down::LoadImage(args)) => {
                send(Up::Open(wire::PipeOpen { request })).await;
                load_image(&mut down, &disk, args.image).await;
            }
            other => panic!("unexpected request: {other:?}"),
        }
        send(Up::End(wire::BulkEnd { request, error })).await;
    }
}

/// Restores a volume from `files`. Returns an error message, or an empty string on success.
fn fill_volume(disk: &FakeDisk, args: wire::FillVolumeOnNode, files: String) -> String {
    let mut disk = disk.lock().unwrap();
    // An aborted upload ends its stream just like a complete one, so only the archive's own end marker shows
    // that it is complete.
    if !files.ends_with("two") {
        return "it is not whole".to_owned();
    }
    if disk.contains_key(&args.name) && !args.replace {
        return "it is not empty".to_owned();
    }
    let volume = wire::VolumeSeen {
        name: args.name.clone(),
        driver: "local".to_owned(),
        mountpoint: files,
        ..wire::VolumeSeen::default()
    };
    disk.insert(args.name, volume);
    String::new()
}

fn taken(disk: &FakeDisk, args: &wire::LookForPorts) -> Vec<String> {
    let contents = disk.lock().unwrap();
    let ports = args.ports.iter().map(|port| port.published_port.to_string());
    let taken = ports.filter(|port| contents.contains_key(port));
    taken.map(|port| format!("port {port} is taken")).collect()
}

/// Stores an uploaded image. Reads no data if the image already exists.
async fn load_image(down: &mut Streaming<wire::BulkDown>, disk: &FakeDisk, name: String) {
    let known = disk.lock().unwrap().contains_key(&name);
    let mut archive = String::new();
    while !known && let Some(Down::Input(bytes)) = down.message().await.unwrap().unwrap().message {
        archive.push_str(std::str::from_utf8(&bytes).unwrap());
    }
    let image = wire::VolumeSeen {
        mountpoint: archive,
        ..wire::VolumeSeen::default()
    };
    disk.lock().unwrap().entry(name).or_insert(image);
}

/// Returns the `web` service with a mount of the given kind at `/data`.
pub(super) fn web_with(kind: wire::mount::Kind) -> wire::ServiceSpec {
    let mut spec = web_spec();
    let mount = wire::Mount {
        destination: "/data".to_owned(),
        read_only: false,
        kind: Some(kind),
    };
    let container = spec.template.as_mut().unwrap().container.as_mut().unwrap();
    container.mounts = vec![mount];
    spec
}

pub(super) fn web_with_volume(name: &str) -> wire::ServiceSpec {
    web_with(wire::mount::Kind::Volume(wire::VolumeMount {
        name: name.to_owned(),
        ..wire::VolumeMount::default()
    }))
}

/// Waits until a task is assigned, and returns its node's name.
pub(super) async fn wait_for_placement(control: &mut ControlClient<Channel>) -> String {
    let placement = async {
        loop {
            let tasks = control.list_tasks(wire::ListTasksRequest::default()).await;
            let mut nodes = tasks
                .unwrap()
                .into_inner()
                .tasks
                .into_iter()
                .map(|row| row.node_name);
            if let Some(node) = nodes.find(|node| !node.is_empty()) {
                return node;
            }
        }
    };
    tokio::time::timeout(TEST_TIMEOUT, placement).await.unwrap()
}

async fn list(control: &mut ControlClient<Channel>) -> wire::ListVolumesResponse {
    let call = control.list_volumes(wire::ListVolumesRequest::default());
    tokio::time::timeout(TEST_TIMEOUT, call)
        .await
        .unwrap()
        .unwrap()
        .into_inner()
}

/// Returns the name, the hostname, whether the cluster has a record of the volume, and whether the node
/// reports it.
fn summarize(row: &wire::VolumeRow) -> (&str, &str, bool, bool) {
    (&row.name, &row.hostname, row.known.is_some(), row.seen.is_some())
}

async fn remove(
    control: &mut ControlClient<Channel>,
    number: u128,
    name: &str,
    node: &str,
) -> Result<(), (Code, String)> {
    let request = wire::RemoveVolumeRequest {
        request_id: request_id(number),
        name: name.to_owned(),
        node: node.to_owned(),
    };
    let removed = control.remove_volume(request).await;
    removed
        .map(drop)
        .map_err(|status| (status.code(), status.message().to_owned()))
}

#[tokio::test]
async fn list_merges_node_and_cluster_volumes_and_names_unreachable_nodes() {
    let fixture = TestManager::init().await;
    let mut control = operator(&fixture).await;
    control
        .create_service(create_request(1, web_with_volume("db")))
        .await
        .unwrap();
    let mut one = FakeAgent::join(&fixture, "one").await;
    one.next_assignments().await;
    let agent_tasks = tokio::spawn(run_fake_agent(one, disk(&["by-hand"])));
    let listing = list(&mut control).await;
    let rows: Vec<_> = listing.volumes.iter().map(summarize).collect();
    assert_eq!(
        rows,
        [("by-hand", "one", false, true), ("db", "one", true, false)]
    );
    assert_eq!(listing.volumes[1].service_name, "web");
    assert!(listing.silent.is_empty(), "{:?}", listing.silent);

    agent_tasks.abort();
    let gone = async {
        loop {
            let listing = list(&mut control).await;
            if let Some(node) = listing.silent.first() {
                assert_eq!(node.hostname, "one");
                let rows: Vec<_> = listing.volumes.iter().map(summarize).collect();
                assert_eq!(rows, [("db", "one", true, false)]);
                return;
            }
        }
    };
    tokio::time::timeout(TEST_TIMEOUT, gone).await.unwrap();
    let stale = wire::ListVolumesRequest {
        stale: true,
        ..wire::ListVolumesRequest::default()
    };
    let known = control.list_volumes(stale).await.unwrap().into_inner();
    assert_eq!(
        (known.volumes.len(), known.silent.len()),
        (1, 0),
        "a stale read queries no nodes"
    );
    fixture.manager.stop().await;
}

/// Returns an agent's report that a task has shut down.
fn shutdown_report(task_id: String) -> wire::SessionUp {
    let status = wire::TaskStatus {
        state: wire::TaskState::Shutdown.into(),
        ..wire::TaskStatus::default()
    };
    let status = Some(status);
    let reports = vec![wire::TaskReport { task_id, status }];
    wire::SessionUp {
        message: Some(wire::session_up::Message::Reports(wire::TaskReports { reports })),
    }
}

#[tokio::test]
async fn removes_only_unused_and_unambiguous_volumes() {
    let fixture = TestManager::init().await;
    let mut control = operator(&fixture).await;
    // No agent is connected yet, so the manager cannot check whether the volume exists.
    control
        .create_service(create_request(1, web_with_volume("db")))
        .await
        .unwrap();
    let mut one = FakeAgent::join(&fixture, "one").await;
    let task = one.next_assignments().await.tasks[0].task.clone().unwrap().id;
    one.report(&task, wire::TaskState::Running).await;
    let (first, second) = (disk(&["db", "both", "stuck"]), disk(&["both"]));
    let two = FakeAgent::join(&fixture, "two").await;
    let up = one.up.clone();
    let agent_tasks = [
        tokio::spawn(run_fake_agent(one, first.clone())),
        tokio::spawn(run_fake_agent(two, second.clone())),
    ];

    let (code, message) = remove(&mut control, 2, "db", "").await.unwrap_err();
    assert_eq!(code, Code::FailedPrecondition);
    assert!(
        message.contains("db on node one is in use by task web.1"),
        "{message}"
    );
    let (_, message) = remove(&mut control, 3, "both", "").await.unwrap_err();
    assert!(message.contains("one, two; select one with --node"), "{message}");
    let (code, message) = remove(&mut control, 4, "stukc", "").await.unwrap_err();
    assert!(
        code == Code::NotFound && message.ends_with("did you mean stuck?"),
        "{message}"
    );
    let (_, message) = remove(&mut control, 5, "stuck", "").await.unwrap_err();
    assert!(
        message.contains("node one failed to remove volume stuck: device busy"),
        "{message}"
    );
    remove(&mut control, 6, "both", "two").await.unwrap();
    assert!(second.lock().unwrap().is_empty() && first.lock().unwrap().len() == 3);

    let service = wire::RemoveRequest {
        request_id: request_id(7),
        r#ref: "web".to_owned(),
    };
    control.remove_service(service).await.unwrap();
    up.send(shutdown_report(task)).await.unwrap();
    let removed = async {
        let mut number = 8;
        while let Err((code, message)) = remove(&mut control, number, "db", "").await {
            assert!(
                code == Code::FailedPrecondition && message.contains("in use by task"),
                "{message}"
            );
            number += 1;
        }
        number
    };
    let number = tokio::time::timeout(TEST_TIMEOUT, removed).await.unwrap();
    let retried = remove(&mut control, number, "db", "").await;
    assert_eq!(retried, Ok(()), "a retry returns the first result");
    let (code, _) = remove(&mut control, number + 1, "db", "").await.unwrap_err();
    assert_eq!(code, Code::NotFound);
    assert!(!first.lock().unwrap().contains_key("db"));
    assert!(
        list(&mut control)
            .await
            .volumes
            .iter()
            .all(|row| row.known.is_none())
    );
    agent_tasks.iter().for_each(tokio::task::JoinHandle::abort);
    fixture.manager.stop().await;
}

async fn restore(
    control: &mut ControlClient<Channel>,
    number: u128,
    name: &str,
    replace: bool,
) -> Result<(), Status> {
    let start = wire::RestoreVolumeStart {
        request_id: request_id(number),
        name: name.to_owned(),
        node: String::new(),
        replace,
    };
    let chunks = [b"one ".to_vec(), b"two".to_vec()].map(Part::Piece);
    let messages = std::iter::once(Part::Start(start)).chain(chunks);
    let messages: Vec<_> = messages
        .map(|message| wire::RestoreVolumeUp {
            message: Some(message),
        })
        .collect();
    control
        .restore_volume(futures::stream::iter(messages))
        .await
        .map(drop)
}

#[tokio::test]
async fn backup_round_trips_and_a_restored_volume_pins_tasks() {
    let fixture = TestManager::init().await;
    let mut control = operator(&fixture).await;
    let contents = disk(&[]);
    let agent_tasks = tokio::spawn(run_fake_agent(
        FakeAgent::join(&fixture, "one").await,
        contents.clone(),
    ));
    let backup = wire::BackupVolumeRequest {
        name: "db".to_owned(),
        ..wire::BackupVolumeRequest::default()
    };
    let missing = control.backup_volume(backup.clone()).await.unwrap_err();
    assert_eq!(missing.code(), Code::NotFound, "{missing}");

    restore(&mut control, 1, "db", false).await.unwrap();
    let listing = list(&mut control).await;
    assert_eq!(
        listing.volumes.iter().map(summarize).collect::<Vec<_>>(),
        [("db", "one", true, true)]
    );
    let known = listing.volumes[0].known.as_ref().unwrap();
    assert!(
        known.restored_at_ms.is_some(),
        "the restore time is recorded, so that tasks from a lost node follow the volume"
    );
    let rejected = restore(&mut control, 2, "db", false).await.unwrap_err();
    assert_eq!(
        (rejected.code(), rejected.message()),
        (Code::FailedPrecondition, "it is not empty")
    );
    restore(&mut control, 3, "db", true).await.unwrap();
    assert_eq!(
        list(&mut control).await.volumes.len(),
        1,
        "the volume is listed once"
    );

    let mut chunks = control.backup_volume(backup).await.unwrap().into_inner();
    let mut files = Vec::new();
    while let Some(piece) = chunks.message().await.unwrap() {
        files.extend(piece.bytes);
    }
    assert_eq!(files, b"one two");

    // With a second node available, the task is still placed on the node that has its volume.
    let _two = FakeAgent::join(&fixture, "two").await;
    control
        .create_service(create_request(4, web_with_volume("db")))
        .await
        .unwrap();
    assert_eq!(wait_for_placement(&mut control).await, "one");
    restore(&mut control, 5, "new", false)
        .await
        .expect_err("the target node is ambiguous");
    agent_tasks.abort();
    fixture.manager.stop().await;
}

#[tokio::test]
async fn aborted_restore_leaves_no_volume_record() {
    let fixture = TestManager::init().await;
    let mut control = operator(&fixture).await;
    let agent_tasks = tokio::spawn(run_fake_agent(FakeAgent::join(&fixture, "one").await, disk(&[])));
    let start = wire::RestoreVolumeStart {
        request_id: request_id(1),
        name: "db".to_owned(),
        ..wire::RestoreVolumeStart::default()
    };
    let messages = [Part::Start(start), Part::Piece(b"one ".to_vec())].map(|message| wire::RestoreVolumeUp {
        message: Some(message),
    });
    let messages = futures::StreamExt::chain(futures::stream::iter(messages), futures::stream::pending());
    let mut other = control.clone();
    let restoring = tokio::spawn(async move { other.restore_volume(messages).await.map(drop) });
    assert_eq!(
        list(&mut control).await.volumes.len(),
        0,
        "no volume is recorded before the restore completes"
    );
    restoring.abort();
    assert_eq!(list(&mut control).await.volumes.len(), 0);
    agent_tasks.abort();
    fixture.manager.stop().await;
}

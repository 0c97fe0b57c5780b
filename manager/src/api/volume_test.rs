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

use super::api_test::{Agent, SOON, create, operator, request_id, web};
use crate::testing::House;

/// The volumes of a fake host, by name.
type Disk = Arc<Mutex<BTreeMap<String, wire::VolumeSeen>>>;

pub(super) fn disk(names: &[&str]) -> Disk {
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
pub(super) async fn beat(mut client: DispatcherClient<Channel>, welcome: wire::Welcome) {
    let sign = wire::HeartbeatRequest {
        session_id: welcome.session_id,
        epoch: welcome.epoch,
        applied_index: 0,
    };
    while client
        .heartbeat(sign.clone())
        .await
        .is_ok_and(|answer| answer.into_inner().known)
    {
        tokio::time::sleep(Duration::from_millis(500)).await;
    }
}

/// Runs a fake agent that opens each requested bulk connection and serves it from `disk`.
pub(super) async fn answer(mut agent: Agent, disk: Disk) {
    tokio::spawn(beat(agent.client.clone(), agent.welcome.clone()));
    loop {
        let open = agent.down.message().await.unwrap().unwrap();
        if let Some(Message::OpenBulk(open)) = open.message {
            tokio::spawn(talk(agent.client.clone(), open.bulk_id, disk.clone()));
        }
    }
}

async fn talk(mut client: DispatcherClient<Channel>, bulk_id: u64, disk: Disk) {
    let (up, waiting) = mpsc::channel(16);
    let say = async |message| {
        up.send(wire::BulkUp {
            message: Some(message),
        })
        .await
        .unwrap()
    };
    say(Up::Attach(bulk_id)).await;
    let down = client.bulk(ReceiverStream::new(waiting)).await;
    let mut down = down.unwrap().into_inner();
    while let Ok(Some(question)) = down.message().await {
        let request = question.request;
        let mut error = String::new();
        match question.message {
            Some(Down::LookAtVolumes(_)) => {
                let volumes = disk.lock().unwrap().values().cloned().collect();
                say(Up::Volumes(wire::VolumeReport { request, volumes })).await;
            }
            Some(Down::RemoveVolume(asked)) if asked.name == "stuck" => "device busy".clone_into(&mut error),
            Some(Down::RemoveVolume(asked)) => drop(disk.lock().unwrap().remove(&asked.name)),
            Some(Down::SaveVolume(asked)) => {
                say(Up::Open(wire::PipeOpen { request })).await;
                let bytes = disk.lock().unwrap()[&asked.name].mountpoint.clone().into_bytes();
                let piece = wire::Piece {
                    request,
                    stderr: false,
                    bytes,
                };
                say(Up::Piece(piece)).await;
            }
            Some(Down::FillVolume(asked)) => {
                say(Up::Open(wire::PipeOpen { request })).await;
                let mut files = String::new();
                while let Some(Down::Input(bytes)) = down.message().await.unwrap().unwrap().message {
                    files.push_str(std::str::from_utf8(&bytes).unwrap());
                }
                error = fill(&disk, asked, files);
            }
            // The names in `disk` also stand for existing paths, loaded images and ports in use.
            Some(Down::LookForPaths(asked)) => {
                let there = disk.lock().unwrap().clone();
                let missing = asked.paths.into_iter();
                let missing = missing.filter(|path| !there.contains_key(path)).collect();
                say(Up::Paths(wire::PathsSeen { request, missing })).await;
            }
            Some(Down::LookForPorts(asked)) => {
                let taken = taken(&disk, &asked);
                say(Up::Ports(wire::PortsSeen { request, taken })).await;
            }
            Some(Down::LoadImage(asked)) => {
                say(Up::Open(wire::PipeOpen { request })).await;
                take_image(&mut down, &disk, asked.image).await;
            }
            other => panic!("not asked here: {other:?}"),
        }
        say(Up::End(wire::BulkEnd { request, error })).await;
    }
}

/// Restores a volume from `files`. Returns an error message, or an empty string on success.
fn fill(disk: &Disk, asked: wire::FillVolumeOnNode, files: String) -> String {
    let mut disk = disk.lock().unwrap();
    // An aborted upload ends its stream just like a complete one, so only the archive's own end marker shows
    // that it is complete.
    if !files.ends_with("two") {
        return "it is not whole".to_owned();
    }
    if disk.contains_key(&asked.name) && !asked.replace {
        return "it is not empty".to_owned();
    }
    let volume = wire::VolumeSeen {
        name: asked.name.clone(),
        driver: "local".to_owned(),
        mountpoint: files,
        ..wire::VolumeSeen::default()
    };
    disk.insert(asked.name, volume);
    String::new()
}

fn taken(disk: &Disk, asked: &wire::LookForPorts) -> Vec<String> {
    let there = disk.lock().unwrap();
    let ports = asked.ports.iter().map(|port| port.published_port.to_string());
    let taken = ports.filter(|port| there.contains_key(port));
    taken.map(|port| format!("port {port} is taken")).collect()
}

/// Stores an uploaded image. Reads no data if the image already exists.
async fn take_image(down: &mut Streaming<wire::BulkDown>, disk: &Disk, name: String) {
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
    let mut spec = web();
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
pub(super) async fn placed(control: &mut ControlClient<Channel>) -> String {
    let placed = async {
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
    tokio::time::timeout(SOON, placed).await.unwrap()
}

async fn list(control: &mut ControlClient<Channel>) -> wire::ListVolumesResponse {
    let asked = control.list_volumes(wire::ListVolumesRequest::default());
    tokio::time::timeout(SOON, asked)
        .await
        .unwrap()
        .unwrap()
        .into_inner()
}

/// Returns the name, the hostname, whether the cluster has a record of the volume, and whether the node
/// reports it.
fn told(row: &wire::VolumeRow) -> (&str, &str, bool, bool) {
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
async fn a_list_shows_what_only_the_node_or_only_the_cluster_knows_and_who_was_not_heard() {
    let house = House::found().await;
    let mut control = operator(&house).await;
    control
        .create_service(create(1, web_with_volume("db")))
        .await
        .unwrap();
    let mut one = Agent::come(&house, "one").await;
    one.assigned().await;
    let answering = tokio::spawn(answer(one, disk(&["by-hand"])));
    let found = list(&mut control).await;
    let rows: Vec<_> = found.volumes.iter().map(told).collect();
    assert_eq!(
        rows,
        [("by-hand", "one", false, true), ("db", "one", true, false)]
    );
    assert_eq!(found.volumes[1].service_name, "web");
    assert!(found.silent.is_empty(), "{:?}", found.silent);

    answering.abort();
    let gone = async {
        loop {
            let found = list(&mut control).await;
            if let Some(node) = found.silent.first() {
                assert_eq!(node.hostname, "one");
                let rows: Vec<_> = found.volumes.iter().map(told).collect();
                assert_eq!(rows, [("db", "one", true, false)]);
                return;
            }
        }
    };
    tokio::time::timeout(SOON, gone).await.unwrap();
    let stale = wire::ListVolumesRequest {
        stale: true,
        ..wire::ListVolumesRequest::default()
    };
    let known = control.list_volumes(stale).await.unwrap().into_inner();
    assert_eq!(
        (known.volumes.len(), known.silent.len()),
        (1, 0),
        "nobody is asked"
    );
    house.manager.stop().await;
}

/// Returns an agent's report that a task has shut down.
fn ended(task_id: String) -> wire::SessionUp {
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
async fn a_volume_goes_when_no_task_uses_it_and_its_node_is_named_where_several_have_one() {
    let house = House::found().await;
    let mut control = operator(&house).await;
    // No agent is connected yet, so the manager cannot check whether the volume exists.
    control
        .create_service(create(1, web_with_volume("db")))
        .await
        .unwrap();
    let mut one = Agent::come(&house, "one").await;
    let task = one.assigned().await.tasks[0].task.clone().unwrap().id;
    one.report(&task, wire::TaskState::Running).await;
    let (first, second) = (disk(&["db", "both", "stuck"]), disk(&["both"]));
    let two = Agent::come(&house, "two").await;
    let up = one.up.clone();
    let answering = [
        tokio::spawn(answer(one, first.clone())),
        tokio::spawn(answer(two, second.clone())),
    ];

    let (code, words) = remove(&mut control, 2, "db", "").await.unwrap_err();
    assert_eq!(code, Code::FailedPrecondition);
    assert!(
        words.contains("db on node one is in use by task web.1"),
        "{words}"
    );
    let (_, words) = remove(&mut control, 3, "both", "").await.unwrap_err();
    assert!(words.contains("one, two; say --node"), "{words}");
    let (code, words) = remove(&mut control, 4, "stukc", "").await.unwrap_err();
    assert!(
        code == Code::NotFound && words.ends_with("did you mean stuck?"),
        "{words}"
    );
    let (_, words) = remove(&mut control, 5, "stuck", "").await.unwrap_err();
    assert!(
        words.contains("node one keeps volume stuck: device busy"),
        "{words}"
    );
    remove(&mut control, 6, "both", "two").await.unwrap();
    assert!(second.lock().unwrap().is_empty() && first.lock().unwrap().len() == 3);

    let service = wire::RemoveRequest {
        request_id: request_id(7),
        r#ref: "web".to_owned(),
    };
    control.remove_service(service).await.unwrap();
    up.send(ended(task)).await.unwrap();
    let removed = async {
        let mut number = 8;
        while let Err((code, words)) = remove(&mut control, number, "db", "").await {
            assert!(
                code == Code::FailedPrecondition && words.contains("in use by task"),
                "{words}"
            );
            number += 1;
        }
    };
    tokio::time::timeout(SOON, removed).await.unwrap();
    assert!(!first.lock().unwrap().contains_key("db"));
    assert!(
        list(&mut control)
            .await
            .volumes
            .iter()
            .all(|row| row.known.is_none())
    );
    answering.iter().for_each(tokio::task::JoinHandle::abort);
    house.manager.stop().await;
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
    let pieces = [b"one ".to_vec(), b"two".to_vec()].map(Part::Piece);
    let said = std::iter::once(Part::Start(start)).chain(pieces);
    let said: Vec<_> = said
        .map(|message| wire::RestoreVolumeUp {
            message: Some(message),
        })
        .collect();
    control
        .restore_volume(futures::stream::iter(said))
        .await
        .map(drop)
}

#[tokio::test]
async fn files_pass_both_ways_and_what_was_restored_binds_tasks_to_its_node() {
    let house = House::found().await;
    let mut control = operator(&house).await;
    let there = disk(&[]);
    let answering = tokio::spawn(answer(Agent::come(&house, "one").await, there.clone()));
    let backup = wire::BackupVolumeRequest {
        name: "db".to_owned(),
        ..wire::BackupVolumeRequest::default()
    };
    let missing = control.backup_volume(backup.clone()).await.unwrap_err();
    assert_eq!(missing.code(), Code::NotFound, "{missing}");

    restore(&mut control, 1, "db", false).await.unwrap();
    let found = list(&mut control).await;
    assert_eq!(
        found.volumes.iter().map(told).collect::<Vec<_>>(),
        [("db", "one", true, true)]
    );
    let known = found.volumes[0].known.as_ref().unwrap();
    assert!(known.restored_at_ms.is_some(), "who lost it elsewhere follows it");
    let held = restore(&mut control, 2, "db", false).await.unwrap_err();
    assert_eq!(
        (held.code(), held.message()),
        (Code::FailedPrecondition, "it is not empty")
    );
    restore(&mut control, 3, "db", true).await.unwrap();
    assert_eq!(list(&mut control).await.volumes.len(), 1, "known once");

    let mut pieces = control.backup_volume(backup).await.unwrap().into_inner();
    let mut files = Vec::new();
    while let Some(piece) = pieces.message().await.unwrap() {
        files.extend(piece.bytes);
    }
    assert_eq!(files, b"one two");

    // With a second node available, the task is still placed on the node that has its volume.
    let _two = Agent::come(&house, "two").await;
    control
        .create_service(create(4, web_with_volume("db")))
        .await
        .unwrap();
    assert_eq!(placed(&mut control).await, "one");
    restore(&mut control, 5, "new", false)
        .await
        .expect_err("on which of the two");
    answering.abort();
    house.manager.stop().await;
}

#[tokio::test]
async fn a_restore_whose_operator_goes_away_leaves_no_volume_that_is_known_and_not_there() {
    let house = House::found().await;
    let mut control = operator(&house).await;
    let answering = tokio::spawn(answer(Agent::come(&house, "one").await, disk(&[])));
    let start = wire::RestoreVolumeStart {
        request_id: request_id(1),
        name: "db".to_owned(),
        ..wire::RestoreVolumeStart::default()
    };
    let said = [Part::Start(start), Part::Piece(b"one ".to_vec())].map(|message| wire::RestoreVolumeUp {
        message: Some(message),
    });
    let said = futures::StreamExt::chain(futures::stream::iter(said), futures::stream::pending());
    let mut other = control.clone();
    let restoring = tokio::spawn(async move { other.restore_volume(said).await.map(drop) });
    assert_eq!(
        list(&mut control).await.volumes.len(),
        0,
        "not before all is there"
    );
    restoring.abort();
    assert_eq!(list(&mut control).await.volumes.len(), 0);
    answering.abort();
    house.manager.stop().await;
}

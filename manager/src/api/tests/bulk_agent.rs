//! A fake agent that serves volume, host path, port and image requests from an in-memory host. The manager
//! sends these requests on a bulk connection: a gRPC stream that is separate from the agent's session.
//!
//! `Down` messages go to the agent, and `Up` messages to the manager. The agent starts a connection with
//! `Attach`, acknowledges a streaming request with `Open`, and finishes every request with `End`.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use shoal_proto::wire;
use shoal_proto::wire::bulk_down::Message as Down;
use shoal_proto::wire::bulk_up::Message as Up;
use shoal_proto::wire::dispatcher_client::DispatcherClient;
use shoal_proto::wire::session_down::Message;
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::Streaming;
use tonic::transport::Channel;

use super::FakeAgent;

/// The marker that ends a complete volume archive.
pub(super) const ARCHIVE_END: &str = "END";

/// The volumes of a fake host, by name. The names also stand for its existing paths, loaded images and ports
/// in use. The data of a volume or image is kept in `mountpoint`. Removing a volume named `stuck` fails, and
/// so does any pull on a host with the name `offline`.
pub(super) type FakeDisk = Arc<Mutex<BTreeMap<String, wire::VolumeSeen>>>;

/// Returns a fake host with an empty local volume for each of `names`.
pub(super) fn disk(names: &[&str]) -> FakeDisk {
    let entry = |name: &&str| {
        let volume = wire::VolumeSeen {
            name: (*name).to_owned(),
            driver: "local".to_owned(),
            ..wire::VolumeSeen::default()
        };
        ((*name).to_owned(), volume)
    };
    Arc::new(Mutex::new(names.iter().map(entry).collect()))
}

/// Sends heartbeats until the session ends.
pub(super) async fn send_heartbeats(mut client: DispatcherClient<Channel>, welcome: wire::Welcome) {
    let request = wire::HeartbeatRequest {
        session_id: welcome.session_id,
        epoch: welcome.epoch,
        ..Default::default()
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
        let down = agent.down.message().await.unwrap().unwrap();
        if let Some(Message::OpenBulk(open)) = down.message {
            tokio::spawn(serve_bulk(agent.client.clone(), open.bulk_id, disk.clone()));
        }
    }
}

/// Opens the bulk connection `bulk_id`, and responds to the manager's requests from `disk`.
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
                send(Up::Volumes(volume_report(&disk, request))).await;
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
            Some(Down::LookForPaths(args)) => send(Up::Paths(path_report(&disk, args, request))).await,
            Some(Down::Pull(_)) if disk.lock().unwrap().contains_key("offline") => {
                "no route".clone_into(&mut error)
            }
            Some(Down::Pull(pull)) => drop(disk.lock().unwrap().entry(pull.image).or_default()),
            Some(Down::ListForeignNetworks(_)) => {
                let names = disk.lock().unwrap().keys().cloned().collect();
                send(Up::ForeignNetworks(wire::ForeignNetworks { request, names })).await;
            }
            Some(Down::LookForPorts(args)) => {
                let taken = port_conflicts(&disk, &args);
                send(Up::Ports(wire::PortsSeen {
                    request,
                    taken,
                    is_screened: true,
                    ..Default::default()
                }))
                .await;
            }
            Some(Down::LoadImage(args)) => {
                send(Up::Open(wire::PipeOpen { request })).await;
                load_image(&mut down, &disk, args.image).await;
            }
            Some(Down::InspectImage(name)) => send(Up::LocalImage(local_image(&disk, &name, request))).await,
            other => panic!("unexpected request: {other:?}"),
        }
        send(Up::End(wire::BulkEnd { request, error })).await;
    }
}

/// Describes paths. One has files if its `created_at_ms` is set, and hangs if its driver is `hung`.
fn path_report(disk: &FakeDisk, args: wire::LookForPaths, request: u64) -> wire::PathsSeen {
    let mut report = wire::PathsSeen {
        request,
        ..wire::PathsSeen::default()
    };
    for path in args.paths {
        match disk.lock().unwrap().get(&path) {
            None => report.missing.push(path),
            Some(entry) if entry.driver == "hung" => {}
            Some(entry) => report.found.push(wire::HostPathSeen {
                path,
                is_network: false,
                modified_at_ms: Some(entry.created_at_ms).filter(|ms| *ms > 0),
            }),
        }
    }
    report
}

fn local_image(disk: &FakeDisk, name: &str, request: u64) -> wire::LocalImage {
    wire::LocalImage {
        size_bytes: 0,
        free_bytes: 0,
        request,
        present: disk.lock().unwrap().contains_key(name),
        volumes: vec![format!("/{name}")],
        content: Some(wire::ImageContent::default()),
    }
}

/// Lists the volumes. The name `stall` also stands for a plugin that hangs, and `old` for an agent that loses attributes.
fn volume_report(disk: &FakeDisk, request: u64) -> wire::VolumeReport {
    let disk = disk.lock().unwrap();
    wire::VolumeReport {
        request,
        volumes: disk.values().cloned().collect(),
        silent_plugins: disk.keys().filter(|name| *name == "stall").cloned().collect(),
        keeps_attributes: !disk.contains_key("old"),
        compose_mounts: Vec::new(),
    }
}

/// Restores a volume from `files`. Returns an error message, or an empty string on success.
fn fill_volume(disk: &FakeDisk, args: wire::FillVolumeOnNode, files: String) -> String {
    let mut disk = disk.lock().unwrap();
    // An aborted upload ends its stream just like a complete one, so only the archive's own end marker shows
    // that it is complete.
    if !files.ends_with(ARCHIVE_END) {
        return "archive is incomplete".to_owned();
    }
    if disk.contains_key(&args.name) && !args.replace {
        return "volume is not empty".to_owned();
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

/// Returns a message for each requested port that is in use.
fn port_conflicts(disk: &FakeDisk, args: &wire::LookForPorts) -> Vec<String> {
    let contents = disk.lock().unwrap();
    let ports = args.ports.iter().map(|port| port.published_port.to_string());
    let taken = ports.filter(|port| contents.contains_key(port));
    taken.map(|port| format!("port {port} is taken")).collect()
}

/// Stores an uploaded image. Reads no data if the image already exists.
async fn load_image(down: &mut Streaming<wire::BulkDown>, disk: &FakeDisk, name: String) {
    let exists = disk.lock().unwrap().contains_key(&name);
    let mut archive = String::new();
    while !exists && let Some(Down::Input(bytes)) = down.message().await.unwrap().unwrap().message {
        archive.push_str(std::str::from_utf8(&bytes).unwrap());
    }
    let image = wire::VolumeSeen {
        mountpoint: archive,
        ..wire::VolumeSeen::default()
    };
    disk.lock().unwrap().entry(name).or_insert(image);
}

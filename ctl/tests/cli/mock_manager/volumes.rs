//! Tests of the commands that show, back up and remove anonymous volumes and host paths.

use shoal_proto::backup::Checksum;
use shoal_proto::id::VolumeId;
use shoal_proto::object::data::{DataOrigin, Storage};
use shoal_proto::object::volume::Volume;

use super::backup::{assert_exit, received};
use super::*;

fn recorded(name: &str, service: &str, path: &str, storage: Storage) -> wire::VolumeRow {
    let at = Timestamp::from_ms(7);
    let (stack, _) = service.rsplit_once('_').unwrap_or_default();
    let volume = Volume {
        origin: Some(DataOrigin::new((stack, service), 1, path, storage)),
        ..Volume::new(
            VolumeId::new(at, 1),
            name,
            NodeId::new(at, 1),
            ServiceId::new(at, 7),
        )
    };
    wire::VolumeRow {
        name: name.to_owned(),
        hostname: "h1".to_owned(),
        answered: true,
        stack_name: stack.to_owned(),
        known: Some((&volume).into()),
        ..Default::default()
    }
}

fn anonymous(digit: &str, service: &str) -> wire::VolumeRow {
    recorded(&digit.repeat(64), service, "/db/data", Storage::Written)
}

fn host_path() -> wire::VolumeRow {
    recorded("shop:/srv/db", "shop_api", "/srv/db", Storage::Local)
}

fn listing(volumes: Vec<wire::VolumeRow>) -> Vec<u8> {
    let response = wire::ListVolumesResponse {
        volumes,
        ..Default::default()
    };
    response.encode_to_vec()
}

/// Runs a command on a cluster with these volumes, of which the first `late` appear when the stack is removed. Returns the
/// name of the last volume that it removed.
async fn run_with(args: &str, volumes: Vec<wire::VolumeRow>, late: usize) -> (Output, Option<String>) {
    let is_removed = OnceLock::new();
    let (folder, child) = start(args, move |method| match (method, is_removed.get()) {
        ("GetStack", _) => Ok(stack(&[revision(1, 1)])),
        ("RemoveStack", _) => {
            is_removed.set(()).ok();
            Ok(Vec::new())
        }
        ("ListServices", None) => Ok(services()),
        ("GetService", _) => Err(Status::not_found("no such service")),
        ("ListVolumes", None) => Ok(listing(volumes[late..].to_vec())),
        ("ListVolumes", Some(())) => Ok(listing(volumes.clone())),
        _ => Ok(Vec::new()),
    });
    let output = wait_for_exit(child).await;
    let removal: Option<wire::RemoveVolumeRequest> = received(&folder, "RemoveVolume");
    (output, removal.map(|request| request.name))
}

#[tokio::test]
async fn listed_name_is_short_and_works_in_commands() {
    let volumes = || vec![anonymous("a", "shop_api"), host_path()];
    let listed = assert_exit(
        &run_with("volume ls", volumes(), 0).await.0,
        0,
        "shop_api:/db/data",
    );
    assert!(
        listed.contains("\naaaaaaaaaaaa ") && listed.contains("host path"),
        "{listed}"
    );
    let (output, _) = run_with("volume inspect -f {{.Origin.Path}} aaaaaaaaaaaa", volumes(), 0).await;
    assert_exit(&output, 0, "/db/data");
    let (_, removed) = run_with("volume rm --force aaaaaaaaaaaa", volumes(), 0).await;
    assert_eq!(removed, Some("a".repeat(64)));
    let (output, _) = run_with("volume rm shop:/srv/db", volumes(), 0).await;
    assert!(!assert_exit(&output, USAGE, "keep their files").contains("deleted"));
}

#[tokio::test]
async fn down_keeps_an_anonymous_volume_unless_asked() {
    // The second volume belongs to the stack `shop_old`.
    let volumes = || vec![anonymous("a", "shop_api"), anonymous("b", "shop_old_db")];
    for late in [0, 1] {
        let (output, removed) = run_with("stack rm shop", volumes(), late).await;
        assert_exit(
            &output,
            0,
            "kept with their data: volume aaaaaaaaaaaa (shop_api:/db/data)",
        );
        assert_eq!(removed, None);
        let (output, removed) = run_with("stack rm --volumes --force shop", volumes(), late).await;
        assert_exit(&output, 0, "");
        assert_eq!(removed, Some("a".repeat(64)));
    }
    let (output, removed) = run_with("stack rm --volumes --force shop", vec![host_path()], 0).await;
    assert_exit(&output, 0, "host paths kept with their files: /srv/db on node h1");
    assert_eq!(removed.as_deref(), Some("shop:/srv/db"));
}

#[tokio::test]
async fn backup_that_lacks_an_anonymous_volume_fails() {
    let mounted_at = |path: &str, row: wire::VolumeRow| wire::VolumeRow {
        seen: Some(wire::VolumeSeen {
            users: vec![wire::VolumeUser {
                container: "shop_api.1.task".to_owned(),
                destination: path.to_owned(),
                ..Default::default()
            }],
            ..Default::default()
        }),
        ..row
    };
    let named = wire::VolumeRow {
        name: "db".to_owned(),
        ..Default::default()
    };
    let volumes = listing(vec![
        mounted_at("/db", named),
        mounted_at("/db/data", anonymous("a", "shop_api")),
    ]);
    let piece = wire::VolumePiece {
        bytes: Checksum::default().finish().to_vec(),
        warning: "some files are elsewhere".to_owned(),
    };
    let folder = tempfile::tempdir().unwrap();
    std::fs::write(folder.path().join("good"), "older").unwrap();
    for (file, expected) in [
        ("good", "does not replace"),
        ("new", "lacks the files in volume aaaaaaaaaaaa"),
    ] {
        let (volumes, piece) = (volumes.clone(), piece.encode_to_vec());
        let args = format!("volume backup -o {} db", folder.path().join(file).display());
        let output = run(&args, move |method| match method {
            "BackupVolume" => Ok(piece.clone()),
            "ListVolumes" => Ok(volumes.clone()),
            _ => Ok(Vec::new()),
        });
        assert_exit(&output.await, FAILURE, expected);
    }
    let read = |file| std::fs::read(folder.path().join(file)).unwrap();
    assert_eq!(read("good"), b"older");
    assert_eq!(
        [read("good.unproved"), read("new")],
        [piece.bytes.clone(), piece.bytes]
    );
}

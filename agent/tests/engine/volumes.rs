//! Tests of volume backup and restore against a real Engine. A restore preserves owners, modes and links, and
//! leaves no staging volume or helper container behind.
//!
//! A restore unpacks into a staging volume and swaps it with the target. The Engine reaches a volume's files
//! through a temporary helper container, whose label `io.shoal.carrier` names the volume.

use std::assert_matches;

use bytes::Bytes;
use shoal_agent::engine::{ContainerOwner, Engine as _, EngineError};
use shoal_agent::volumes::{
    Fidelity, LiveBackup, ReplacePolicy, SizeMode, VolumeError, backup, list, remove, restore, sweep,
};
use shoal_proto::id::ClusterId;
use shoal_proto::time::Timestamp;
use tokio::sync::mpsc;

use crate::bed::{IMAGE, block_on, shared, test_node_info};

/// Runs a shell script in a container that mounts `volume` at `/v`, and returns its output.
fn run_in_volume(volume: &str, script: &str) -> String {
    let mount = format!("{volume}:/v");
    shared().docker(&[
        "run",
        "--rm",
        "--network",
        "none",
        "-v",
        &mount,
        IMAGE,
        "sh",
        "-c",
        script,
    ])
}

async fn take_backup(volume: &str, live: LiveBackup) -> Result<Vec<Bytes>, VolumeError> {
    let (sender, mut receiver) = mpsc::channel(1_000);
    backup(
        &*shared().engine,
        test_node_info().cluster,
        (volume, live),
        sender,
    )
    .await?;
    let mut chunks = Vec::new();
    while let Some(chunk) = receiver.recv().await {
        chunks.push(chunk);
    }
    Ok(chunks)
}

async fn restore_from(volume: &str, replace: ReplacePolicy, chunks: &[Bytes]) -> Result<(), VolumeError> {
    let (sender, receiver) = mpsc::channel(1_000);
    for chunk in chunks {
        sender
            .send(chunk.clone())
            .await
            .expect("the channel has capacity");
    }
    drop(sender);
    restore(
        &*shared().engine,
        test_node_info().cluster,
        (volume, replace),
        Fidelity::Exact,
        receiver,
    )
    .await
    .map(drop)
}

/// Lists the volumes of `restore_is_exact_and_atomic`, including any staging volume.
fn volume_names() -> String {
    shared().docker(&["volume", "ls", "-q", "-f", "name=vol-"])
}

/// Prints the metadata and content that a task could observe, including the metadata of the volume's root
/// directory.
const DESCRIBE_FILES: &str = "cd /v && find . | sort | while read f; do stat -c '%n %u %g %a %h %F' \"$f\"; done; cat a/file; \
                   readlink link; sha256sum large | cut -c 1-64";

#[test]
fn restore_is_exact_and_atomic() {
    // Create a hard link, a symlink, a large file, unusual owners and modes, and a name with a space.
    let fill = "cd /v && mkdir -p a && echo text > a/file && ln a/file a/hard && ln -s a/file link && \
                dd if=/dev/urandom of=large bs=1M count=3 2>/dev/null && chown -R 999:998 . && chmod 700 . && \
                chmod 4755 a/file && touch 'with space'";
    run_in_volume("vol-db", fill);
    let before = run_in_volume("vol-db", DESCRIBE_FILES);
    assert!(
        before.contains(". 999 998 700") && before.contains("./a/file 999 998 4755 2"),
        "{before}"
    );
    block_on(async {
        let saved = take_backup("vol-db", LiveBackup::Forbidden)
            .await
            .expect("backup");
        restore_from("vol-copy", ReplacePolicy::Forbidden, &saved)
            .await
            .expect("restore");
        assert_eq!(run_in_volume("vol-copy", DESCRIBE_FILES), before);

        // A volume with data is replaced only with permission and from a complete backup.
        run_in_volume("vol-db", "rm -rf /v/a && echo newer > /v/newer");
        let newer = run_in_volume("vol-db", "ls /v");
        let not_empty = restore_from("vol-db", ReplacePolicy::Forbidden, &saved)
            .await
            .unwrap_err();
        assert_eq!(not_empty, VolumeError::NotEmpty("vol-db".to_owned()));
        let half = &saved[..saved.len() / 2];
        let error = restore_from("vol-db", ReplacePolicy::Allowed, half)
            .await
            .unwrap_err();
        assert_matches!(error, VolumeError::Corrupt(_), "{error}");
        assert_eq!(
            run_in_volume("vol-db", "ls /v"),
            newer,
            "a failed restore leaves the volume unchanged"
        );
        restore_from("vol-db", ReplacePolicy::Allowed, &saved)
            .await
            .expect("restore");
        assert_eq!(run_in_volume("vol-db", DESCRIBE_FILES), before);
        assert_eq!(volume_names(), "vol-copy\nvol-db");
        // Other tests share the Engine, and have helper containers for their own volumes.
        let helped = shared().docker(&["ps", "-a", "--format", r#"{{.Label "io.shoal.carrier"}}"#]);
        assert!(
            !helped.lines().any(|volume| volume.starts_with("vol-")),
            "a helper container remains: {helped}"
        );

        let missing = take_backup("vol-none", LiveBackup::Allowed).await.unwrap_err();
        assert_eq!(missing, VolumeError::Missing("vol-none".to_owned()));
        assert_eq!(
            volume_names(),
            "vol-copy\nvol-db",
            "the backup did not create the missing volume"
        );
    });
}

#[test]
fn restores_a_bound_directory_in_place() {
    let directory = shared().dir.join("bound");
    std::fs::create_dir(&directory).unwrap();
    let device = format!("--opt=device={}", directory.display());
    shared().docker(&[
        "volume",
        "create",
        "--opt=type=none",
        "--opt=o=bind",
        &device,
        "bound",
    ]);
    run_in_volume(
        "bound",
        "cd /v && mkdir a && echo text >a/file && touch large && chown -R 999:998 . && chmod 750 .",
    );
    let before = run_in_volume("bound", DESCRIBE_FILES);
    block_on(async {
        let saved = take_backup("bound", LiveBackup::Forbidden).await.unwrap();
        run_in_volume(
            "bound",
            "cd /v && rm -r * && touch newer && chown 0:0 . && chmod 777 .",
        );
        for (replace, chunks) in [
            (ReplacePolicy::Forbidden, &saved[..]),
            (ReplacePolicy::Allowed, &saved[..1]),
        ] {
            restore_from("bound", replace, chunks).await.unwrap_err();
            assert_eq!(run_in_volume("bound", "ls -A /v"), "newer");
        }
        restore_from("bound", ReplacePolicy::Allowed, &saved)
            .await
            .unwrap();
    });
    assert_eq!(run_in_volume("bound", DESCRIBE_FILES), before);
    assert_eq!(
        shared().docker(&["volume", "ls", "-q", "-f", "name=bound"]),
        "bound"
    );
}

#[test]
fn refuses_to_restore_a_bound_directory_in_use() {
    let bed = shared();
    let parent = bed.dir.join("busy").display().to_string();
    let directory = format!("{parent}/data");
    std::fs::create_dir_all(&directory).unwrap();
    let device = format!("--opt=device={directory}");
    for name in ["busy", "busy-alias"] {
        bed.docker(&[
            "volume",
            "create",
            "--opt=type=none",
            "--opt=o=bind",
            &device,
            name,
        ]);
    }
    run_in_volume("busy", "touch /v/older");
    block_on(async {
        let saved = take_backup("busy", LiveBackup::Forbidden).await.unwrap();
        run_in_volume("busy", "mv /v/older /v/newer");
        for source in ["busy", "busy-alias", &directory, &parent] {
            let mount = format!("--volume={source}:/v");
            let container = bed.docker(&["run", "-d", "--network=none", &mount, IMAGE, "sleep", "1000"]);
            let result = restore_from("busy", ReplacePolicy::Allowed, &saved).await;
            bed.docker(&["rm", "-f", &container]);
            assert_matches!(result, Err(VolumeError::InUse { .. }), "{source}: {result:?}");
            assert_eq!(run_in_volume("busy", "ls -A /v"), "newer", "{source}");
        }
    });
}

#[test]
fn volume_in_use_blocks_removal_and_non_live_backup() {
    let bed = shared();
    let container = bed.docker(&[
        "run",
        "-d",
        "--network",
        "none",
        "-v",
        "in-use:/v",
        IMAGE,
        "sleep",
        "1000",
    ]);
    let cluster = test_node_info().cluster;
    block_on(async {
        let error = take_backup("in-use", LiveBackup::Forbidden)
            .await
            .unwrap_err()
            .to_string();
        assert!(
            error.contains("which the cluster does not manage") && error.contains("--live"),
            "{error}"
        );
        take_backup("in-use", LiveBackup::Allowed)
            .await
            .expect("a live backup is allowed");
        let error = remove(&*bed.engine, cluster, "in-use").await.unwrap_err();
        assert_matches!(error, VolumeError::InUse { .. }, "{error}");
        // The swap that ends a restore fails too, and leaves both volumes as they were.
        run_in_volume("swap-source", "echo 1 > /v/file");
        let error = bed
            .engine
            .exchange_volumes(cluster, "in-use", "swap-source")
            .await;
        assert_matches!(error, Err(EngineError::Conflict(_)));
        assert_eq!(
            run_in_volume("swap-source", "cat /v/file"),
            "1",
            "the volume swap was reverted"
        );
        // The listing shows the empty volume with its one user, a container from outside the cluster.
        let all = list(&*bed.engine, cluster, SizeMode::Measure)
            .await
            .expect("list volumes")
            .volumes;
        let (volume_in_use, size) = all
            .iter()
            .find(|(volume, _)| volume.plan.name == "in-use")
            .expect("the volume is listed");
        assert_eq!(
            (volume_in_use.users.len(), volume_in_use.users[0].owner, *size),
            (1, ContainerOwner::Foreign, Some(0))
        );
        assert!(volume_in_use.created_at.as_ms() > 1_700_000_000_000 && volume_in_use.is_host_dir());
        bed.docker(&["rm", "-f", &container]);
        remove(&*bed.engine, cluster, "in-use").await.expect("removed");
        remove(&*bed.engine, cluster, "swap-source")
            .await
            .expect("removed");
        assert_eq!(bed.docker(&["volume", "ls", "-q", "-f", "name=in-use"]), "");
    });
}

#[test]
fn sweep_removes_a_leftover_helper_container() {
    let bed = shared();
    run_in_volume("swept", "echo 1 > /v/file");
    // Use a separate cluster id, so that the sweep does not interrupt the backups of other tests.
    let cluster = ClusterId::new(Timestamp::from_ms(77), 77);
    // Drop the runtime before the cleanup can run, as if the agent had been killed.
    let reading = block_on(async { bed.engine.read_volume(cluster, "swept").await.expect("read") });
    std::mem::forget(reading);
    let helpers = || bed.docker(&["ps", "-aq", "-f", "label=io.shoal.carrier=swept"]);
    assert_ne!(helpers(), "");
    block_on(sweep(&*bed.engine, cluster));
    assert_eq!(helpers(), "");
    block_on(remove(&*bed.engine, cluster, "swept")).expect("the volume is no longer in use");
}

//! Tests of volume backup and restore against a real Engine. A restore preserves owners, modes and links, and
//! leaves no staging volume or helper container behind.

use bytes::Bytes;
use shoal_agent::engine::{Engine as _, EngineError, Maker};
use shoal_agent::volumes::{Live, Replace, Sizes, VolumeError, look, remove, restore, save, sweep};
use shoal_proto::id::ClusterId;
use shoal_proto::time::Timestamp;
use tokio::sync::mpsc;

use crate::bed::{IMAGE, block, facts, shared};

/// Runs a shell script in a container that mounts `volume` at `/v`, and returns its output.
fn inside(volume: &str, script: &str) -> String {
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

async fn backup(volume: &str, live: Live) -> Result<Vec<Bytes>, VolumeError> {
    let (to, mut from) = mpsc::channel(1_000);
    save(&*shared().engine, facts().cluster, (volume, live), to).await?;
    let mut pieces = Vec::new();
    while let Some(piece) = from.recv().await {
        pieces.push(piece);
    }
    Ok(pieces)
}

async fn bring(volume: &str, replace: Replace, pieces: &[Bytes]) -> Result<(), VolumeError> {
    let (to, from) = mpsc::channel(1_000);
    for piece in pieces {
        to.send(piece.clone()).await.expect("there is room");
    }
    drop(to);
    restore(&*shared().engine, facts().cluster, (volume, replace), from).await
}

fn names() -> String {
    shared().docker(&["volume", "ls", "-q", "-f", "name=vol-"])
}

/// Prints the metadata and content that a task could observe, including the metadata of the volume's root
/// directory.
const SEE: &str = "cd /v && find . | sort | while read f; do stat -c '%n %u %g %a %h %F' \"$f\"; done; cat a/file; \
                   readlink link; sha256sum large | cut -c 1-64";

#[test]
fn a_volume_comes_back_as_it_was_and_never_by_half() {
    let fill = "cd /v && mkdir -p a && echo text > a/file && ln a/file a/hard && ln -s a/file link && \
                dd if=/dev/urandom of=large bs=1M count=3 2>/dev/null && chown -R 999:998 . && chmod 700 . && \
                chmod 4755 a/file && touch 'with space'";
    inside("vol-db", fill);
    let before = inside("vol-db", SEE);
    assert!(
        before.contains(". 999 998 700") && before.contains("./a/file 999 998 4755 2"),
        "{before}"
    );
    block(async {
        let saved = backup("vol-db", Live::Refused).await.expect("backup");
        bring("vol-copy", Replace::Refused, &saved)
            .await
            .expect("restore");
        assert_eq!(inside("vol-copy", SEE), before);

        inside("vol-db", "rm -rf /v/a && echo newer > /v/newer");
        let newer = inside("vol-db", "ls /v");
        let held = bring("vol-db", Replace::Refused, &saved).await.unwrap_err();
        assert_eq!(held, VolumeError::NotEmpty("vol-db".to_owned()));
        let half = &saved[..saved.len() / 2];
        let error = bring("vol-db", Replace::Allowed, half).await.unwrap_err();
        assert!(matches!(error, VolumeError::Broken(_)), "{error}");
        assert_eq!(inside("vol-db", "ls /v"), newer, "nothing has changed");
        bring("vol-db", Replace::Allowed, &saved).await.expect("restore");
        assert_eq!(inside("vol-db", SEE), before);
        assert_eq!(names(), "vol-copy\nvol-db");
        let left = shared().docker(&["ps", "-aq", "-f", "label=io.shoal.carrier"]);
        assert_eq!(left, "", "nothing holds them");

        let missing = backup("vol-none", Live::Allowed).await.unwrap_err();
        assert_eq!(missing, VolumeError::Missing("vol-none".to_owned()));
        assert_eq!(names(), "vol-copy\nvol-db", "none was made");
    });
}

#[test]
fn a_container_that_has_a_volume_keeps_it_from_being_removed_or_saved_unasked() {
    let bed = shared();
    let user = bed.docker(&[
        "run",
        "-d",
        "--network",
        "none",
        "-v",
        "used:/v",
        IMAGE,
        "sleep",
        "1000",
    ]);
    let cluster = facts().cluster;
    block(async {
        let error = backup("used", Live::Refused).await.unwrap_err().to_string();
        assert!(
            error.contains("not the cluster's") && error.contains("--live"),
            "{error}"
        );
        backup("used", Live::Allowed).await.expect("as it was said");
        let error = remove(&*bed.engine, cluster, "used").await.unwrap_err();
        assert!(matches!(error, VolumeError::InUse { .. }), "{error}");
        inside("beside", "echo 1 > /v/file");
        let error = bed.engine.exchange_volumes(cluster, "used", "beside").await;
        assert!(matches!(error, Err(EngineError::Conflict(_))), "{error:?}");
        assert_eq!(inside("beside", "cat /v/file"), "1", "both have changed back");
        let all = look(&*bed.engine, cluster, Sizes::Count).await.expect("look");
        let (used, size) = all
            .iter()
            .find(|(volume, _)| volume.plan.name == "used")
            .expect("there");
        assert_eq!(
            (used.users.len(), used.users[0].maker, *size),
            (1, Maker::Stranger, Some(0))
        );
        assert!(used.created_at.as_ms() > 1_700_000_000_000 && used.is_folder());
        bed.docker(&["rm", "-f", &user]);
        remove(&*bed.engine, cluster, "used").await.expect("removed");
        remove(&*bed.engine, cluster, "beside").await.expect("removed");
        assert_eq!(bed.docker(&["volume", "ls", "-q", "-f", "name=used"]), "");
    });
}

#[test]
fn what_a_backup_left_behind_is_swept() {
    let bed = shared();
    inside("swept", "echo 1 > /v/file");
    // Use a separate cluster id, so that the sweep does not interrupt the backups of other tests.
    let cluster = ClusterId::new(Timestamp::from_ms(77), 77);
    // Drop the runtime before the cleanup can run, as if the agent had been killed.
    let reading = block(async { bed.engine.read_volume(cluster, "swept").await.expect("read") });
    std::mem::forget(reading);
    let carriers = || bed.docker(&["ps", "-aq", "-f", "label=io.shoal.carrier=swept"]);
    assert_ne!(carriers(), "");
    block(sweep(&*bed.engine, cluster));
    assert_eq!(carriers(), "");
    block(remove(&*bed.engine, cluster, "swept")).expect("free");
}

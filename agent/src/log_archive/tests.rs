//! Tests of saving and reading logs, and a fixture that saves one.

use std::os::unix::fs::PermissionsExt as _;

use shoal_proto::object::task::DesiredState;

use super::*;
use crate::engine::fake::FakeEngine;
use crate::testing::{SimulatedNode, assigned};

/// Returns a node on which task `n` has exited, and its container.
fn exited(n: u64) -> (SimulatedNode, ObservedContainer) {
    let mut node = SimulatedNode::new();
    node.assign(vec![assigned(n, DesiredState::Running)]);
    node.settle();
    let id = node.container_of(n);
    node.engine.stop(&id).unwrap();
    let container = node.engine.container(&id).unwrap().clone();
    (node, container)
}

/// Saves the log of task `n` as a removal does, and waits for the copy.
pub(crate) async fn save(archive: &LogArchive, n: u64, chunks: Vec<LogChunk>) {
    let (mut node, container) = exited(n);
    node.engine.write_log(&container.id, chunks);
    let log = archive.prepare(&container).unwrap();
    if let Some(chunks) = log.open(&FakeEngine::new(node.engine)).await.unwrap() {
        log.copy_until_closed(chunks).await;
    }
}

fn line(number: u64) -> LogChunk {
    LogChunk {
        stderr: number.is_multiple_of(2),
        time: "1970-01-01T00:00:01Z".to_owned(),
        bytes: format!("line {number}\n").into(),
    }
}

fn new_archive() -> (tempfile::TempDir, LogArchive) {
    let dir = tempfile::tempdir().unwrap();
    let archive = LogArchive {
        floor_bytes: 0,
        ..LogArchive::new(dir.path().join(DIRECTORY))
    };
    (dir, archive)
}

async fn only_log(archive: &LogArchive) -> SavedLog {
    let mut logs = archive.find(|_, _| true).await.unwrap();
    assert_eq!(logs.len(), 1, "{logs:?}");
    logs.remove(0)
}

async fn read(log: &SavedLog, tail: Option<u64>) -> EngineResult<Vec<LogChunk>> {
    log.chunks(tail).await?.try_collect().await
}

#[tokio::test]
async fn long_log_keeps_its_end_in_a_private_compressed_file() {
    let (_dir, archive) = new_archive();
    let lines: Vec<LogChunk> = (0..=LINES_MAX).map(line).collect();
    save(&archive, 1, lines.clone()).await;
    let log = only_log(&archive).await;
    assert_eq!(log.name, "stack_web.1");
    assert!(read(&log, None).await.unwrap() == lines[1..]);
    assert_eq!(read(&log, Some(1)).await.unwrap(), [line(LINES_MAX)]);
    assert_eq!(log.gap(0).await.unwrap(), "only its last 100000 lines were saved");
    assert_eq!(log.gap(2_000_000_000).await, None);
    let metadata = fs::metadata(&log.path).unwrap();
    assert_eq!(metadata.permissions().mode() & 0o777, 0o600);
    assert!(metadata.len() < 10 * LINES_MAX, "{metadata:?}");
}

#[tokio::test(start_paused = true)]
async fn log_is_saved_although_the_engine_is_slow_and_other_copies_take_long() {
    let (_dir, archive) = new_archive();
    let (mut node, container) = exited(1);
    node.engine.write_log(&container.id, vec![line(1)]);
    node.engine.log_delay = Duration::from_secs(30);
    let others = archive.copies.acquire_many(COPIES_MAX.try_into().unwrap()).await;
    let log = archive.prepare(&container).unwrap();
    log.start_copy(&FakeEngine::new(node.engine)).await;
    sleep(COPY_TIMEOUT * 2).await;
    drop(others);
    timeout(COPY_TIMEOUT, archive.has_grown.notified()).await.unwrap();
    assert_eq!(read(&only_log(&archive).await, None).await.unwrap(), [line(1)]);
}

#[tokio::test]
async fn empty_log_leaves_no_file_and_a_full_disk_an_empty_one() {
    let (_dir, mut archive) = new_archive();
    save(&archive, 1, Vec::new()).await;
    archive.floor_bytes = u64::MAX;
    save(&archive, 2, vec![line(1)]).await;
    assert!(only_log(&archive).await.is_lost);
}

#[tokio::test]
async fn log_that_breaks_off_keeps_its_start() {
    let (_dir, archive) = new_archive();
    fs::create_dir(&archive.dir).unwrap();
    let chunks = stream::iter([Ok(line(1)), Err(EngineError::Rejected("damaged".to_owned()))]);
    let unsaved = archive.prepare(&exited(1).1).unwrap();
    unsaved.copy(chunks.boxed()).await.unwrap();
    let log = only_log(&archive).await;
    assert_eq!(read(&log, None).await.unwrap(), [line(1)]);
    assert_eq!(log.gap(0).await.unwrap(), "its end was not saved");
}

#[tokio::test]
async fn truncated_file_is_an_error() {
    let (_dir, archive) = new_archive();
    save(&archive, 1, vec![line(1)]).await;
    let log = only_log(&archive).await;
    let bytes = fs::read(&log.path).unwrap();
    fs::write(&log.path, &bytes[..bytes.len() - 4]).unwrap();
    assert!(read(&log, None).await.is_err());
}

#[tokio::test(start_paused = true)]
async fn closing_ends_the_wait_for_a_log_that_hangs() {
    let (_dir, archive) = new_archive();
    let (mut node, container) = exited(1);
    node.engine.log_delay = OPEN_TIMEOUT * 2;
    let (log, engine) = (archive.prepare(&container).unwrap(), FakeEngine::new(node.engine));
    let started = Instant::now();
    let close = async {
        sleep(Duration::from_secs(1)).await;
        archive.close();
    };
    tokio::join!(log.start_copy(&engine), close);
    assert!(started.elapsed() < OPEN_TIMEOUT);
}

#[test]
fn closed_archive_saves_nothing() {
    let (_dir, archive) = new_archive();
    archive.close();
    assert!(archive.prepare(&exited(1).1).is_none());
}

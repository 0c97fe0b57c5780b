//! Tests that the log keeps every acknowledged entry after a crash or power loss. They record the file
//! operations of some appends or of a checkpoint, and open the file as it would be at each point in between.
//!
//! The helpers are in `tests.rs`: `open` opens or creates the log in a directory, `entry(term, index, text)`
//! builds an entry, `append` waits until its entries are synced, and `texts` reads all entries back.
//! `copy_of` copies a log's directory.

use super::write_ahead::{checkpoint, start_wal};
use super::*;

/// Records all file operations, so that a test can simulate a crash at any point.
#[derive(Debug, Default)]
struct Recorder {
    ops: Mutex<Vec<FileOp>>,
}

#[derive(Debug, Clone)]
enum FileOp {
    /// The offset and the data.
    Write(u64, Vec<u8>),
    /// Sets the length of the file.
    Len(u64),
    Sync,
}

impl FaultInjector for Recorder {
    fn before_write(&self, offset: u64, data: &[u8]) -> io::Result<()> {
        self.ops
            .lock()
            .unwrap()
            .push(FileOp::Write(offset, data.to_vec()));
        Ok(())
    }

    fn before_set_len(&self, len: u64) -> io::Result<()> {
        self.ops.lock().unwrap().push(FileOp::Len(len));
        Ok(())
    }

    fn before_sync(&self) -> io::Result<()> {
        self.ops.lock().unwrap().push(FileOp::Sync);
        Ok(())
    }
}

/// The contents of the log file at a simulated crash.
#[derive(Clone)]
struct FileImage(Vec<u8>);

impl FileImage {
    /// Applies an operation. Of a write, only the first `written_bytes` reach the file.
    fn apply(&mut self, op: &FileOp, written_bytes: usize) {
        match op {
            FileOp::Write(offset, data) => {
                let end = *offset as usize + written_bytes;
                if self.0.len() < end {
                    self.0.resize(end, 0);
                }
                self.0[*offset as usize..end].copy_from_slice(&data[..written_bytes]);
            }
            FileOp::Len(len) => self.0.resize(*len as usize, 0),
            FileOp::Sync => {}
        }
    }
}

fn write_len(op: &FileOp) -> usize {
    if let FileOp::Write(_, data) = op {
        data.len()
    } else {
        0
    }
}

/// The file operations on the database during a test's writes.
struct Recording {
    dir: tempfile::TempDir,
    /// The log file before the first operation.
    initial_file: FileImage,
    ops: Vec<FileOp>,
    /// For each entry, the number of operations after which it was acknowledged.
    acknowledged: Vec<usize>,
}

/// Appends a few entries through a `Recorder`.
async fn record_appends() -> Recording {
    let dir = tempfile::tempdir().unwrap();
    open(dir.path()).unwrap().close().await;
    let initial_file = FileImage(fs::read(log_path(dir.path())).unwrap());
    let recorder = Arc::new(Recorder::default());
    let mut log = open_with(dir.path(), Some(recorder.clone())).unwrap();
    let mut acknowledged = Vec::new();
    for index in 0..12 {
        append(&mut log, vec![entry(1, index, &format!("entry {index}"))])
            .await
            .unwrap();
        acknowledged.push(recorder.ops.lock().unwrap().len());
    }
    let ops = recorder.ops.lock().unwrap().clone();
    log.close().await;
    // The final high-water mark would correctly reject every earlier state of the log.
    fs::remove_file(dir.path().join("log.witness")).unwrap();
    Recording {
        dir,
        initial_file,
        ops,
        acknowledged,
    }
}

/// Records the checkpoint of entries that were acknowledged from the write-ahead log.
async fn record_checkpoint() -> Recording {
    let live = tempfile::tempdir().unwrap();
    let recorder = Arc::new(Recorder::default());
    let mut log = start_wal(live.path(), Some(recorder.clone())).await;
    append_each(&mut log, 1..12).await;
    let dir = copy_of(live.path());
    recorder.ops.lock().unwrap().clear();
    checkpoint(&log, 11).await;
    let ops = recorder.ops.lock().unwrap().clone();
    assert!(ops.iter().any(|op| write_len(op) > 0));
    log.close().await;
    Recording {
        initial_file: FileImage(fs::read(log_path(dir.path())).unwrap()),
        dir,
        ops,
        acknowledged: vec![0; 12],
    }
}

/// Asserts that the log opens from `file`, has every acknowledged entry, and accepts a new one.
async fn assert_recovers(dir: &Path, file: &FileImage, acknowledged_count: usize, when: &str) {
    let copy = copy_of(dir);
    fs::write(log_path(copy.path()), &file.0).unwrap();
    let mut log = match open(copy.path()) {
        Ok(log) => log,
        Err(e) => panic!("{when}: {e}"),
    };
    let recovered = texts(&mut log).await;
    let expected: Vec<String> = (0..recovered.len()).map(|n| format!("entry {n}")).collect();
    assert_eq!(recovered, expected, "{when}");
    assert!(
        recovered.len() >= acknowledged_count,
        "{when}: {} of {acknowledged_count} acknowledged entries are left",
        recovered.len()
    );
    let next = recovered.len() as u64;
    append(&mut log, vec![entry(1, next, "after recovery")])
        .await
        .unwrap();
    log.close().await;
}

#[tokio::test]
async fn recovers_from_a_crash_at_any_write() {
    crash_at_each_write(record_appends().await).await;
    crash_at_each_write(record_checkpoint().await).await;
}

async fn crash_at_each_write(recording: Recording) {
    let Recording {
        dir,
        initial_file: mut file,
        ops,
        acknowledged,
    } = recording;
    // `file` has the operations before `n` applied. Crash just before operation `n`, and part-way through it.
    for (n, op) in ops.iter().enumerate() {
        let acknowledged_count = acknowledged.iter().filter(|op_count| **op_count <= n).count();
        assert_recovers(dir.path(), &file, acknowledged_count, &format!("before op {n}")).await;
        for written_bytes in [1, write_len(op) / 2, write_len(op).saturating_sub(1)] {
            if written_bytes < write_len(op) {
                let mut torn = file.clone();
                torn.apply(op, written_bytes);
                assert_recovers(
                    dir.path(),
                    &torn,
                    acknowledged_count,
                    &format!("{written_bytes} bytes into op {n}"),
                )
                .await;
            }
        }
        file.apply(op, write_len(op));
    }
}

#[tokio::test]
async fn recovers_from_losing_any_unsynced_writes() {
    cut_power_before_each_sync(record_appends().await).await;
    cut_power_before_each_sync(record_checkpoint().await).await;
}

async fn cut_power_before_each_sync(recording: Recording) {
    let Recording {
        dir,
        initial_file: mut synced,
        ops,
        acknowledged,
    } = recording;
    // A fixed seed for the pseudo-random choice of the writes that survive.
    let mut rng = 0x2545_f491_4f6c_dd1d_u64;
    let mut first_unsynced = 0;
    // Cut the power just before each sync. The file then has everything up to the previous sync (`synced`),
    // and a random subset of the writes since then.
    for n in 0..ops.len() {
        if !matches!(ops[n], FileOp::Sync) {
            continue;
        }
        let acknowledged_count = acknowledged.iter().filter(|op_count| **op_count <= n).count();
        for round in 0..4 {
            let mut file = synced.clone();
            // File systems keep metadata such as the length in order. Any subset of the page writes may
            // survive.
            let mut survives = |op: &&FileOp| {
                rng = rng.rotate_left(13).wrapping_mul(0x9e37_79b9_7f4a_7c15);
                rng & 1 == 1 || matches!(op, FileOp::Len(_))
            };
            ops[first_unsynced..n]
                .iter()
                .filter(|op| survives(op))
                .for_each(|op| file.apply(op, write_len(op)));
            assert_recovers(
                dir.path(),
                &file,
                acknowledged_count,
                &format!("power cut before sync {n}, round {round}"),
            )
            .await;
        }
        ops[first_unsynced..n]
            .iter()
            .for_each(|op| synced.apply(op, write_len(op)));
        first_unsynced = n + 1;
    }
}

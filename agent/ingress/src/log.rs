//! Log output that never blocks a request. A thread writes the lines, and a full queue drops them.

use std::io::{self, Write};
use std::sync::{LazyLock, Mutex};
use std::time::{Duration, Instant};

use tokio::sync::mpsc;

use crate::lock;

const QUEUE_LINES: usize = 4_096;
const WARNING_INTERVAL: Duration = Duration::from_secs(30);

static ACCESS_LOG: LazyLock<LineQueue> = LazyLock::new(|| LineQueue::new(io::stdout()));
static MESSAGES: LazyLock<LineQueue> = LazyLock::new(|| LineQueue::new(io::stderr()));

struct LineQueue(mpsc::Sender<Vec<u8>>);

impl LineQueue {
    fn new(mut output: impl Write + Send + 'static) -> Self {
        let (sender, mut lines) = mpsc::channel::<Vec<u8>>(QUEUE_LINES);
        std::thread::spawn(move || {
            while let Some(line) = lines.blocking_recv() {
                let _ = output.write_all(&line);
            }
        });
        Self(sender)
    }
}

impl Write for &LineQueue {
    fn write(&mut self, line: &[u8]) -> io::Result<usize> {
        let _ = self.0.try_send(line.to_vec());
        Ok(line.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// Sends the proxy's messages to standard error. Those of libraries are left out, since any client can cause them.
pub(crate) fn init() {
    let filter = std::env::var("SHOAL_LOG").unwrap_or_else(|_| "shoal_ingress=info".to_owned());
    tracing_subscriber::fmt()
        .with_env_filter(filter)
        .with_writer(|| &*MESSAGES)
        .init();
}

/// Queues a line of the access log for standard output.
pub(crate) fn access(entry: &serde_json::Value) {
    static WARNINGS: Throttle = Throttle::new();
    if ACCESS_LOG.0.try_send(format!("{entry}\n").into_bytes()).is_err() && WARNINGS.allows() {
        tracing::warn!("the access log is dropping lines, because the journal cannot keep up");
    }
}

/// Waits until the queued lines are written.
pub(crate) async fn flush() {
    for LineQueue(queue) in [&*ACCESS_LOG, &*MESSAGES] {
        // The thread takes this empty line only after it has written the last real one.
        let _ = queue.send(Vec::new()).await;
        let _ = queue.reserve_many(QUEUE_LINES).await;
    }
}

/// Limits the rate of one warning.
pub(crate) struct Throttle(Mutex<Option<Instant>>);

impl Throttle {
    pub(crate) const fn new() -> Self {
        Self(Mutex::new(None))
    }

    pub(crate) fn allows(&self) -> bool {
        let mut last = lock(&self.0);
        let is_due = last.is_none_or(|last| last.elapsed() >= WARNING_INTERVAL);
        if is_due {
            *last = Some(Instant::now());
        }
        is_due
    }
}

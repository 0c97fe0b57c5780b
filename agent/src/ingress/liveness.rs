//! Detects a worker of the proxy that hangs, and ends it. Such a worker keeps its sockets open, so only its silence
//! shows the fault.

use std::os::unix::fs::MetadataExt as _;
use std::pin::pin;
use std::time::Duration;

use rustix::process::{Pid, Signal, kill_process};
use tokio::net::unix::UCred;
use tokio::time::timeout;

/// A worker sends a heartbeat every second, and hangs if it is silent for this many.
const SILENT_SECONDS_MAX: u32 = 10;
/// The time for which the node reports a hang. The restart itself is too quick for any status to show it.
pub(super) const REPORT_TIME: Duration = Duration::from_secs(30);

pub(super) fn report() -> String {
    format!("the ingress proxy did not respond for {SILENT_SECONDS_MAX} s, so the agent restarted it")
}

/// Returns `None` if `read` takes too long. Counts single seconds, so that a pause of the whole host counts as one.
pub(super) async fn unless_silent<T>(read: impl Future<Output = T>) -> Option<T> {
    let mut read = pin!(read);
    for _ in 0..SILENT_SECONDS_MAX {
        if let Ok(result) = timeout(Duration::from_secs(1), &mut read).await {
            return Some(result);
        }
    }
    None
}

/// Kills the process that opened a control connection, unless its id now belongs to another user.
pub(super) fn kill(worker: UCred) {
    let has_user =
        |pid: &i32| std::fs::metadata(format!("/proc/{pid}")).is_ok_and(|entry| entry.uid() == worker.uid());
    if let Some(pid) = worker.pid().filter(has_user).and_then(Pid::from_raw) {
        // The process may have exited since.
        kill_process(pid, Signal::KILL).ok();
    }
}

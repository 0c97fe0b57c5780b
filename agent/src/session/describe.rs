//! Periodically builds the node description. If the Engine is unresponsive, its last known info is reused, so
//! that it cannot delay a session.

use std::path::Path;
use std::time::Duration;

use shoal_daemon::kind::Kind;
use shoal_daemon::local_client::DaemonClient;
use shoal_daemon::order::Phase;
use shoal_proto::node::NodeDescription;
use tokio::sync::watch;
use tokio::time::timeout;

use super::{Link, convert};
use crate::engine::EngineInfo;

/// Interval between polls.
const PERIOD_MS: u64 = 10_000;
/// Timeout of the Engine's info request.
const ENGINE_TIMEOUT_MS: u64 = 3_000;
/// Timeout of the status request to this host's manager.
const MANAGER_TIMEOUT_MS: u64 = 1_000;
/// How long a new session waits for the first description.
const FIRST_TIMEOUT_MS: u64 = 4_000;

/// Limits on the number and length of the network problems in a description. `shoal network doctor` shows all
/// of them.
const PROBLEMS_MAX: usize = 3;
const PROBLEM_CHARS_MAX: usize = 300;

/// A disk counts as full below either of these limits.
const FREE_BYTES_MIN: u64 = 8 << 20;
const FREE_INODES_MIN: u64 = 100;

/// The latest node description, or `None` before the first poll.
pub(super) type Described = watch::Receiver<Option<NodeDescription>>;

pub(super) async fn run(link: Link, to: watch::Sender<Option<NodeDescription>>) {
    let mut info = EngineInfo::default();
    let mut outages = Vec::new();
    let mut sealed = link.agent.sealed.clone();
    while !to.is_closed() {
        match timeout(Duration::from_millis(ENGINE_TIMEOUT_MS), link.engine.info()).await {
            Ok(Ok(now)) => info = now,
            Ok(Err(error)) => tracing::warn!(%error, "engine does not describe itself"),
            Err(_) => tracing::warn!("engine does not describe itself within {ENGINE_TIMEOUT_MS} ms"),
        }
        let mut now = convert::description(&link.facts, link.machine, info.clone());
        let waits = manager_waits(&link.manager_socket);
        now.manager_waits = timeout(Duration::from_millis(MANAGER_TIMEOUT_MS), waits)
            .await
            .unwrap_or(false);
        let key = sealed.borrow_and_update().key;
        now.tunnel_key = key;
        // Report only problems that were also present at the previous poll, because most are repaired
        // immediately.
        let previous = std::mem::replace(&mut outages, link.agent.progress.borrow().network.outages.clone());
        let lasting = outages
            .iter()
            .filter(|outage| previous.contains(outage))
            .take(PROBLEMS_MAX);
        now.network_problems = lasting.map(|outage| first_line(outage)).collect();
        let directories = [
            Path::new(&info.root_dir),
            &link.folder.path().with_file_name("agent"),
        ];
        now.full_disk = directories
            .into_iter()
            .find(|path| is_full(path))
            .map(|path| path.display().to_string());
        to.send_if_modified(|known| {
            let changed = known.as_ref() != Some(&now);
            *known = Some(now);
            changed
        });
        // Poll early if the WireGuard key changes, so that the managers receive it without delay.
        let pause = Duration::from_millis(PERIOD_MS);
        let other = sealed.wait_for(|told| told.key != key);
        if let Ok(Err(_)) = timeout(pause, other).await {
            return;
        }
    }
}

/// Returns whether the file system of `path` has too little space or too few inodes to create a container.
fn is_full(path: &Path) -> bool {
    rustix::fs::statvfs(path).is_ok_and(|disk| {
        // The daemons run as root, which may also use the reserved blocks. Some file systems report no inodes at all.
        disk.f_bfree.saturating_mul(disk.f_frsize) < FREE_BYTES_MIN
            || (disk.f_files > 0 && disk.f_ffree < FREE_INODES_MIN)
    })
}

fn first_line(text: &str) -> String {
    text.chars()
        .take_while(|c| !c.is_control())
        .take(PROBLEM_CHARS_MAX)
        .collect()
}

/// Returns whether an uninitialised manager daemon is waiting on this host, which a promotion requires.
async fn manager_waits(socket: &Path) -> bool {
    if !socket.exists() {
        return false;
    }
    let Ok(mut manager) = DaemonClient::connect(Kind::Manager, socket).await else {
        return false;
    };
    matches!(manager.status().await, Ok(said) if said.daemon == Kind::Manager.name() && said.state == Phase::Waiting.as_str())
}

/// Returns the latest description. If the first poll takes too long, builds one without the Engine's info.
pub(super) async fn newest(link: &Link, described: &mut Described) -> NodeDescription {
    let first = timeout(
        Duration::from_millis(FIRST_TIMEOUT_MS),
        described.wait_for(Option::is_some),
    )
    .await;
    let known = first.ok().and_then(Result::ok).and_then(|known| known.clone());
    described.mark_unchanged();
    known.unwrap_or_else(|| NodeDescription {
        tunnel_key: link.agent.sealed.borrow().key,
        ..convert::description(&link.facts, link.machine, EngineInfo::default())
    })
}

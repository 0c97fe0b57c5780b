//! Periodically builds the node description: the host's resources, versions and problems, which the session
//! sends to the leader. If the Engine is unresponsive, its last known info is reused, so that it cannot delay
//! a session.

use std::path::Path;
use std::time::Duration;

use shoal_daemon::command::DaemonPhase;
use shoal_daemon::kind::DaemonKind;
use shoal_daemon::local_client::DaemonClient;
use shoal_proto::object::node::NodeDescription;
use tokio::sync::watch;
use tokio::time::timeout;

use super::{SessionContext, convert};
use crate::channel::send_if_changed;
use crate::engine::EngineInfo;
use crate::network::host::ipv4;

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

const CONTAINERD_CONFIG: &str = "/etc/containerd/config.toml";

/// The latest node description, or `None` before the first poll.
pub(super) type DescriptionReceiver = watch::Receiver<Option<NodeDescription>>;

/// Keeps the published description up to date, until the agent stops or no receiver is left.
pub(super) async fn run(context: SessionContext, sender: watch::Sender<Option<NodeDescription>>) {
    tokio::select! {
        () = poll(&context, &sender) => {}
        () = follow_addresses(&context, &sender) => {}
    }
}

/// Publishes a change of the host's addresses at once. Until the peers know a new address, the host's own connections from
/// it to their published ports can fail.
async fn follow_addresses(context: &SessionContext, sender: &watch::Sender<Option<NodeDescription>>) {
    let (mut progress, mut known) = (context.agent.progress.clone(), None);
    while progress.changed().await.is_ok() {
        let addresses = progress.borrow_and_update().network.addresses.clone();
        if std::mem::replace(&mut known, addresses) == known {
            continue;
        }
        let description = sender.borrow().clone().map(|description| NodeDescription {
            ipv4: ipv4::host_addresses(),
            ipv6: context.node_info.ipv6.addresses(),
            ..description
        });
        send_if_changed(sender, description);
    }
}

/// Rebuilds the description every `PERIOD_MS` and publishes it if it has changed.
async fn poll(context: &SessionContext, sender: &watch::Sender<Option<NodeDescription>>) {
    let mut info = EngineInfo::default();
    let mut outages = Vec::new();
    let mut unreadable = Vec::new();
    let mut wireguard = context.agent.wireguard.clone();
    while !sender.is_closed() {
        match timeout(Duration::from_millis(ENGINE_TIMEOUT_MS), context.engine.info()).await {
            Ok(Ok(latest_info)) => info = latest_info,
            Ok(Err(error)) => tracing::warn!(%error, "failed to get Docker Engine info"),
            Err(_) => tracing::warn!("Docker Engine info request timed out after {ENGINE_TIMEOUT_MS} ms"),
        }
        let standby_check = is_manager_waiting(&context.manager_socket);
        let is_standby = timeout(Duration::from_millis(MANAGER_TIMEOUT_MS), standby_check).await;
        let mut description = convert::description(&context.node_info, context.machine, info.clone());
        description.has_standby_manager = is_standby.unwrap_or(false);
        let key = wireguard.borrow_and_update().key;
        description.wireguard_key = key;
        // Report only problems that were also present at the previous poll, because most are repaired
        // immediately.
        let previous_outages = std::mem::replace(
            &mut outages,
            context.agent.progress.borrow().network.outages.clone(),
        );
        let lasting = outages
            .iter()
            .filter(|outage| previous_outages.contains(outage))
            .take(PROBLEMS_MAX);
        description.network_problems = lasting.map(|outage| first_line(outage)).collect();
        let previous = std::mem::replace(
            &mut unreadable,
            context.agent.progress.borrow().unreadable.clone(),
        );
        let lasting = unreadable.iter().filter(|problem| previous.contains(problem));
        description
            .host_problems
            .splice(..0, lasting.take(PROBLEMS_MAX).map(|problem| first_line(problem)));
        let ingress_problem = context.agent.ingress.problem();
        description
            .host_problems
            .splice(..0, ingress_problem.as_deref().map(first_line));
        let containerd_config = std::fs::read_to_string(CONTAINERD_CONFIG).unwrap_or_default();
        let directories = [
            Path::new(&info.root_dir),
            containerd_root(&containerd_config),
            &context.identity_dir.path().with_file_name("agent"),
        ];
        description.full_disk = directories
            .into_iter()
            .find(|path| is_full(path))
            .map(|path| path.display().to_string());
        send_if_changed(sender, Some(description));
        // Poll early if the WireGuard key changes, so that the managers receive it without delay.
        let period = Duration::from_millis(PERIOD_MS);
        let key_changed = wireguard.wait_for(|status| status.key != key);
        // `Ok(Err(_))` means that the agent has stopped and dropped the sender.
        if let Ok(Err(_)) = timeout(period, key_changed).await {
            return;
        }
    }
}

/// Returns the directory in which containerd keeps its containers and, with its image store, their layers. The Engine
/// does not report it.
fn containerd_root(config: &str) -> &Path {
    // The top-level keys of a TOML file precede its first table.
    let top_level = config
        .lines()
        .map(str::trim)
        .take_while(|line| !line.starts_with('['));
    let mut settings = top_level.filter_map(|line| line.split_once('='));
    let root = settings.find(|(key, _)| key.trim() == "root");
    let root = root.and_then(|(_, value)| value.split(['"', '\'']).nth(1));
    Path::new(root.unwrap_or("/var/lib/containerd"))
}

/// Returns the disk space that is free for images, in either of the Engine's stores.
pub(super) fn free_image_bytes(engine_root: &str) -> u64 {
    let containerd_config = std::fs::read_to_string(CONTAINERD_CONFIG).unwrap_or_default();
    let directories = [Path::new(engine_root), containerd_root(&containerd_config)];
    let disks = directories
        .into_iter()
        .filter_map(|path| rustix::fs::statvfs(path).ok());
    disks
        .map(|disk| disk.f_bavail.saturating_mul(disk.f_frsize))
        .min()
        .unwrap_or_default()
}

/// Returns whether the file system of `path` has too little space or too few inodes to create a container.
fn is_full(path: &Path) -> bool {
    rustix::fs::statvfs(path).is_ok_and(|disk| {
        // The daemons run as root, which may also use the reserved blocks. Some file systems report no
        // inodes at all.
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
async fn is_manager_waiting(socket: &Path) -> bool {
    if !socket.exists() {
        return false;
    }
    let Ok(mut manager) = DaemonClient::connect(DaemonKind::Manager, socket).await else {
        return false;
    };
    matches!(manager.status().await, Ok(status) if status.daemon == DaemonKind::Manager.name() && status.state == DaemonPhase::Waiting.as_str())
}

/// Returns the latest description. If the first poll takes too long, builds one without the Engine's info.
pub(super) async fn latest(context: &SessionContext, receiver: &mut DescriptionReceiver) -> NodeDescription {
    let first = timeout(
        Duration::from_millis(FIRST_TIMEOUT_MS),
        receiver.wait_for(Option::is_some),
    )
    .await;
    let published = first
        .ok()
        .and_then(Result::ok)
        .and_then(|published| published.clone());
    receiver.mark_unchanged();
    published.unwrap_or_else(|| NodeDescription {
        wireguard_key: context.agent.wireguard.borrow().key,
        ..convert::description(&context.node_info, context.machine, EngineInfo::default())
    })
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    #[test]
    fn containerd_root_is_the_configured_one_or_the_default() {
        for (config, root) in [
            ("", "/var/lib/containerd"),
            (
                "#root = \"/old\"\n[plugins]\n  root = \"/plugin\"",
                "/var/lib/containerd",
            ),
            (
                "version = 2\nroot = '/data/containerd' # moved",
                "/data/containerd",
            ),
        ] {
            assert_eq!(super::containerd_root(config), Path::new(root));
        }
    }
}

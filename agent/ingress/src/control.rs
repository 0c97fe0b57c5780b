//! The connection to the agent: commands in, acknowledgements, heartbeats and traffic reports out.

use std::io;
use std::path::Path;
use std::sync::atomic::Ordering::Relaxed;
use std::time::{Duration, Instant};

use shoal_proto::ingress::proxy::{ProxyCommand, ProxyEvent};
use tokio::io::{AsyncBufReadExt, AsyncWriteExt, BufReader};
use tokio::net::UnixStream;
use tokio::net::unix::OwnedWriteHalf;
use tokio::sync::oneshot;
use tokio::time::{MissedTickBehavior, interval, timeout};

use crate::config::Registry;
use crate::limits::AGENT_ABSENCE_MAX;
use crate::log::Throttle;

const RECONNECT_INTERVAL: Duration = Duration::from_millis(100);
const REPORT_INTERVAL: Duration = Duration::from_secs(1);

/// Follows the agent's commands until `stop`. Without an agent, the last configuration stays in effect.
pub(crate) async fn run(path: &Path, mut registry: Registry, mut stop: oneshot::Receiver<()>) {
    let warnings = Throttle::new();
    let mut heard_at = Instant::now();
    while let Err(error) = follow(path, &mut registry, &mut stop, &mut heard_at).await {
        registry
            .is_stale
            .store(heard_at.elapsed() > AGENT_ABSENCE_MAX, Relaxed);
        if warnings.allows() {
            tracing::warn!(%error, "no connection to {}, so routes cannot change: check that shoal-agent runs", path.display());
        }
        registry.close_idle_connections();
        if timeout(RECONNECT_INTERVAL, &mut stop).await.is_ok() {
            return;
        }
    }
}

async fn follow(
    path: &Path,
    registry: &mut Registry,
    stop: &mut oneshot::Receiver<()>,
    heard_at: &mut Instant,
) -> io::Result<()> {
    let (reader, mut writer) = UnixStream::connect(path).await?.into_split();
    send_heartbeat(&mut writer).await?;
    let mut lines = BufReader::new(reader).lines();
    let mut reports = interval(REPORT_INTERVAL);
    reports.set_missed_tick_behavior(MissedTickBehavior::Delay);
    loop {
        let event = tokio::select! {
            line = lines.next_line() => apply(registry, &line?.ok_or(io::ErrorKind::UnexpectedEof)?),
            _ = reports.tick() => {
                send_heartbeat(&mut writer).await?;
                registry.close_idle_connections();
                registry.take_traffic()
            }
            _ = &mut *stop => {
                let _ = send(&mut writer, registry.take_traffic()).await;
                return Ok(());
            }
        };
        send(&mut writer, event).await?;
        *heard_at = Instant::now();
    }
}

fn apply(registry: &mut Registry, line: &str) -> Option<ProxyEvent> {
    // The parser's error can quote the line, which holds keys.
    let Ok(command) = serde_json::from_str::<ProxyCommand>(line) else {
        tracing::warn!(
            "skipped an unreadable command: check that the agent and the proxy are of one release"
        );
        return None;
    };
    registry.apply(command.update, command.services);
    registry.is_stale.store(false, Relaxed);
    Some(ProxyEvent::Applied(command.sequence))
}

/// Waits for a thread that serves requests first, because this one keeps running if all of those are stuck.
async fn send_heartbeat(writer: &mut OwnedWriteHalf) -> io::Result<()> {
    tokio::spawn(async {}).await?;
    send(writer, Some(ProxyEvent::Heartbeat)).await
}

async fn send(writer: &mut OwnedWriteHalf, event: Option<ProxyEvent>) -> io::Result<()> {
    let Some(event) = event else { return Ok(()) };
    let mut line = serde_json::to_vec(&event)?;
    line.push(b'\n');
    writer.write_all(&line).await
}

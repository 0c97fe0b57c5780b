//! The control socket, on which each worker of the proxy receives commands and sends events. The proxy faces the
//! internet, so the agent limits its connections and lines, and never waits for one worker on behalf of another.

use std::fs::{self, Permissions};
use std::io;
use std::os::unix::fs::{PermissionsExt as _, chown};
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use anyhow::{Context as _, Result};
use shoal_proto::ingress::IngressUpdate;
use shoal_proto::ingress::proxy::{ProxyCommand, ProxyEvent};
use tokio::io::{AsyncBufReadExt as _, AsyncReadExt as _, AsyncWriteExt as _, BufReader};
use tokio::net::unix::{ReadHalf, WriteHalf};
use tokio::net::{UnixListener, UnixStream};
use tokio::task::JoinSet;

use super::state::{SharedIngress, wait_until};
use super::{liveness, store};
use crate::network::host::proxy_user::ProxyUser;

pub(super) const SOCKET: &str = "/run/shoal-ingress/control.sock";
/// Enough for the traffic of about 20,000 routes.
pub(super) const LINE_BYTES_MAX: u64 = 4 << 20;
/// One worker serves, and each recent restart has left one that drains.
const WORKERS_MAX: usize = 32;
const ACCEPT_RETRY: Duration = Duration::from_secs(1);

/// Creates the socket, which only root and the proxy's group can reach.
pub(super) fn bind() -> Result<UnixListener> {
    let (path, group) = (Path::new(SOCKET), ProxyUser::find()?.gid);
    let share = |path: &Path, mode| {
        fs::set_permissions(path, Permissions::from_mode(mode))?;
        chown(path, None, Some(group))
    };
    let create = || {
        let dir = path.with_file_name("");
        fs::create_dir_all(&dir)?;
        share(&dir, 0o750)?;
        store::delete(path);
        let listener = UnixListener::bind(path)?;
        share(path, 0o660).map(|()| listener)
    };
    create().with_context(|| format!("cannot create {SOCKET}"))
}

/// Serves the workers until it is dropped.
pub(super) async fn serve(listener: UnixListener, state: SharedIngress) {
    let mut connections = JoinSet::new();
    loop {
        tokio::select! {
            Some(_) = connections.join_next() => {}
            accepted = listener.accept(), if connections.len() < WORKERS_MAX => match accepted {
                Ok((stream, _)) => _ = connections.spawn(WorkerConnection::new(&state).serve(stream)),
                Err(error) => {
                    tracing::warn!(%error, "cannot accept a connection of the ingress proxy");
                    tokio::time::sleep(ACCEPT_RETRY).await;
                }
            },
        }
    }
}

/// A worker's entry in the state, for as long as it is connected.
struct WorkerConnection {
    id: u64,
    state: SharedIngress,
}

impl WorkerConnection {
    fn new(state: &SharedIngress) -> Self {
        static NEXT_ID: AtomicU64 = AtomicU64::new(0);
        let id = NEXT_ID.fetch_add(1, Ordering::Relaxed);
        state.send_modify(|state| _ = state.workers.insert(id, 0));
        Self {
            id,
            state: state.clone(),
        }
    }

    async fn serve(self, mut stream: UnixStream) {
        let (reader, writer) = stream.split();
        let result = tokio::select! {
            result = self.receive_events(reader) => result,
            result = self.send_commands(writer) => result,
        };
        match result {
            // A worker that exits with unread commands resets the connection.
            Err(error)
                if !matches!(
                    error.kind(),
                    io::ErrorKind::BrokenPipe | io::ErrorKind::ConnectionReset
                ) =>
            {
                tracing::warn!(%error, "closed the connection to a worker of the ingress proxy");
            }
            result => tracing::debug!(?result, "a worker of the ingress proxy has disconnected"),
        }
    }

    /// Sends the latest configuration after each change. A slow worker skips the ones in between.
    async fn send_commands(&self, mut writer: WriteHalf<'_>) -> io::Result<()> {
        let (mut sequence, mut sent) = (0, Arc::default());
        loop {
            wait_until(&self.state, |state| {
                state.services.is_some() && state.sequence != sequence
            })
            .await;
            let Some(command) = self.command(&mut sent) else {
                continue;
            };
            sequence = command.sequence;
            let mut line = serde_json::to_vec(&command)?;
            line.push(b'\n');
            writer.write_all(&line).await?;
        }
    }

    /// Returns the command for a worker that has the update `sent`, and replaces that with the current one.
    fn command(&self, sent: &mut Arc<IngressUpdate>) -> Option<ProxyCommand> {
        let state = self.state.borrow();
        let services = state.services.as_ref()?.to_vec();
        let previous = std::mem::replace(sent, state.update.clone()?);
        let update = (*sent != previous).then(|| sent.abridged(&previous));
        Some(ProxyCommand {
            sequence: state.sequence,
            update,
            services,
        })
    }

    /// Reads events until the stream ends, a line exceeds the limit or the worker hangs.
    async fn receive_events(&self, reader: ReadHalf<'_>) -> io::Result<()> {
        let process = reader.as_ref().peer_cred()?;
        let (mut reader, mut has_warned) = (BufReader::new(reader), false);
        loop {
            let (mut line, mut limited) = (Vec::new(), (&mut reader).take(LINE_BYTES_MAX));
            let read = limited.read_until(b'\n', &mut line);
            if liveness::unless_silent(read).await.transpose()?.is_none() {
                self.state.send_modify(|state| {
                    state.workers.remove(&self.id);
                    state.hung_workers.push(process);
                });
            }
            if !line.ends_with(b"\n") {
                return match line.len() as u64 {
                    LINE_BYTES_MAX => Err(io::Error::other(format!(
                        "an event exceeds {LINE_BYTES_MAX} bytes"
                    ))),
                    _ => Ok(()),
                };
            }
            match serde_json::from_slice::<ProxyEvent>(&line) {
                Ok(event) => self.state.send_modify(|state| state.record(self.id, event)),
                // A worker must not be able to flood the journal.
                Err(error) if !std::mem::replace(&mut has_warned, true) => {
                    tracing::warn!(%error, "ignoring unreadable events of the ingress proxy")
                }
                Err(error) => tracing::debug!(%error, "ignored an unreadable event of the ingress proxy"),
            }
            // A flood of buffered lines must not occupy the thread.
            tokio::task::yield_now().await;
        }
    }
}

impl Drop for WorkerConnection {
    fn drop(&mut self) {
        self.state.send_modify(|state| {
            state.workers.remove(&self.id);
            state.closed_ports.clear();
        });
    }
}

//! gRPC client for a daemon's local Unix socket, used by subcommands such as `init`, `join`, `leave` and
//! `status`.

use std::collections::BTreeMap;
use std::fmt;
use std::path::Path;
use std::time::Duration;

use shoal_identity::{DialError, dial_local};
use shoal_proto::object::cluster::ClusterSpec;
use shoal_proto::wire;
use shoal_proto::wire::local_client::LocalClient;
use tokio::time::{Instant, timeout_at};
use tonic::Status;
use tonic::transport::Channel;

use crate::command::{DaemonPhase, LeaveMode, RecoverMode, RestoreCommand};
use crate::kind::DaemonKind;

/// How long `wait_until_running` polls the daemon.
const START_TIMEOUT: Duration = Duration::from_secs(60);
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// A connection to a daemon on this host.
#[derive(Debug, Clone)]
pub struct DaemonClient(LocalClient<Channel>);

/// An error from a request to a local daemon.
#[derive(Debug, thiserror::Error)]
pub enum DaemonCallError {
    /// No daemon is listening on the socket, or this user may not open it.
    #[error(
        "{reason}: run this command as root, and start the daemon with `systemctl start {program}` or `{program} run`",
        program = .kind.program()
    )]
    Unreachable {
        /// The expected daemon.
        kind: DaemonKind,
        /// Not a `source`, because its message already has the root cause.
        reason: DialError,
    },
    /// The daemon closed the connection without a response.
    #[error(
        "the daemon exited before it responded: start it with `systemctl start shoal-agent` or `systemctl start shoal-manager`, and try again"
    )]
    Exited,
    /// The daemon rejected the request. The status message is meant for operators.
    #[error("{}", .0.message())]
    Rejected(Box<Status>),
    /// The daemon accepted the request, but has not connected to its cluster in time.
    #[error(
        "{program} is not running in the cluster after {START_TIMEOUT:?} ({message}): see `journalctl -u {program}`",
        program = .kind.program()
    )]
    NotRunning {
        /// The daemon that timed out.
        kind: DaemonKind,
        /// Its last status message.
        message: String,
    },
}

impl From<wire::JoinResponse> for MembershipSummary {
    fn from(response: wire::JoinResponse) -> Self {
        Self {
            cluster: response.cluster_id,
            node: response.node_id,
            already_member: response.already,
            warnings: response.warnings,
        }
    }
}

impl From<Status> for DaemonCallError {
    fn from(status: Status) -> Self {
        // Only transport errors have a source.
        if std::error::Error::source(&status).is_some() {
            return Self::Exited;
        }
        Self::Rejected(Box::new(status))
    }
}

/// The result of an init, join or reconnect request.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct MembershipSummary {
    /// The cluster id.
    pub cluster: String,
    /// The node id.
    pub node: String,
    /// Whether the daemon was already a member of this cluster.
    pub already_member: bool,
    pub warnings: Vec<String>,
}

/// Options for joining a cluster.
#[derive(Debug, Clone, Default)]
pub struct JoinOptions {
    /// Address of a manager. The port is optional.
    pub address: String,
    /// The complete join token.
    pub token: String,
    pub labels: BTreeMap<String, String>,
    /// The address or interface to advertise. Detected if empty.
    pub advertise: String,
    /// Whether to discard an existing membership first.
    pub reset: bool,
}

/// Options for creating a cluster.
#[derive(Debug, Clone, Default)]
pub struct InitOptions {
    /// Addresses of managers that may already have a cluster. Init fails if one of them responds.
    pub peers: Vec<String>,
    pub labels: BTreeMap<String, String>,
    /// The address or interface to advertise. Detected if empty.
    pub advertise: String,
    /// Whether to create a cluster even though this host previously belonged to one.
    pub reset: bool,
    /// The initial cluster settings.
    pub spec: ClusterSpec,
}

/// The status that a daemon reports.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct DaemonStatus {
    /// `agent` or `manager`.
    pub daemon: String,
    /// `waiting`, `locked`, `joining`, `running` or `removed`.
    pub state: String,
    /// The cluster id. Empty in the `waiting` state.
    pub cluster: String,
    /// The node id. Empty in the `waiting` state.
    pub node: String,
    /// The current error, or the event that the daemon is waiting for.
    pub message: String,
    /// Addresses (host:port) of the known managers.
    pub managers: Vec<String>,
    /// Problems detected on the host.
    pub problems: Vec<String>,
}

impl fmt::Display for DaemonStatus {
    /// Writes one line for each non-empty value.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} {}", self.daemon, self.state)?;
        let fields = [
            ("cluster", &self.cluster),
            ("node", &self.node),
            ("note", &self.message),
        ];
        let managers = self.managers.iter().map(|manager| ("manager", manager));
        let problems = self.problems.iter().map(|problem| ("problem", problem));
        for (name, value) in fields.into_iter().chain(managers).chain(problems) {
            if !value.is_empty() {
                write!(f, "\n{name}: {value}")?;
            }
        }
        Ok(())
    }
}

impl DaemonClient {
    /// Connects to the daemon on `socket`.
    ///
    /// Fails if no daemon is listening.
    pub async fn connect(kind: DaemonKind, socket: &Path) -> Result<Self, DaemonCallError> {
        let channel = dial_local(socket)
            .await
            .map_err(|reason| DaemonCallError::Unreachable { kind, reason })?;
        Ok(Self(LocalClient::new(channel)))
    }

    /// Creates a new cluster.
    ///
    /// Fails if the daemon rejects the request or exits.
    pub async fn init(&mut self, options: InitOptions) -> Result<MembershipSummary, DaemonCallError> {
        let request = wire::InitRequest {
            peers: options.peers,
            labels: options.labels.into_iter().collect(),
            advertise: options.advertise,
            reset: options.reset,
            spec: Some((&options.spec).into()),
        };
        let response = self.0.init(request).await?.into_inner();
        Ok(MembershipSummary {
            cluster: response.cluster_id,
            node: response.node_id,
            already_member: response.already,
            warnings: response.warnings,
        })
    }

    /// Joins a cluster.
    ///
    /// Fails if the daemon rejects the request or exits.
    pub async fn join(&mut self, options: JoinOptions) -> Result<MembershipSummary, DaemonCallError> {
        let request = wire::JoinRequest {
            address: options.address,
            token: options.token,
            labels: options.labels.into_iter().collect(),
            reset: options.reset,
            advertise: options.advertise,
        };
        Ok(self.0.join(request).await?.into_inner().into())
    }

    /// Points the agent at another manager of its cluster.
    ///
    /// Fails if the agent or the manager rejects the request.
    pub async fn reconnect(
        &mut self,
        address: String,
        token: String,
    ) -> Result<MembershipSummary, DaemonCallError> {
        let request = wire::ReconnectRequest { address, token };
        Ok(self.0.reconnect(request).await?.into_inner().into())
    }

    /// Sends a backup to the manager, which writes it to disk and then starts.
    ///
    /// Fails if the manager rejects the backup or cannot write it.
    pub async fn restore(
        &mut self,
        command: RestoreCommand,
    ) -> Result<wire::RestoreResponse, DaemonCallError> {
        let request = wire::RestoreRequest {
            snapshot: command.snapshot,
            backup_at_ms: command.backup_at.as_ms(),
            advertise: command.advertise.unwrap_or_default(),
            dry_run: command.dry_run,
        };
        Ok(self.0.restore(request).await?.into_inner())
    }

    /// Polls the daemon on `socket` until it is running as a cluster member.
    ///
    /// # Errors
    /// Times out after one minute.
    pub async fn wait_until_running(kind: DaemonKind, socket: &Path) -> Result<(), DaemonCallError> {
        let deadline = Instant::now() + START_TIMEOUT;
        loop {
            // Reconnect for each poll, because a manager replaces the server on its socket once it has
            // started.
            let status = async { Self::connect(kind, socket).await?.status().await };
            let message = match timeout_at(deadline, status).await {
                Ok(Ok(status)) if status.state == DaemonPhase::Running.as_str() => return Ok(()),
                Ok(Ok(status)) => status.message,
                Ok(Err(error)) => error.to_string(),
                Err(_) => "it does not respond".to_owned(),
            };
            if Instant::now() + POLL_INTERVAL >= deadline {
                return Err(DaemonCallError::NotRunning { kind, message });
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }

    /// Leaves the cluster. Returns descriptions of the cluster resources that remain on this host.
    ///
    /// Fails if the daemon rejects the request or exits.
    pub async fn leave(&mut self, mode: LeaveMode) -> Result<Vec<String>, DaemonCallError> {
        let force = mode == LeaveMode::Forced;
        let response = self.0.leave(wire::LeaveRequest { force }).await?;
        Ok(response.into_inner().left)
    }

    /// Unlocks a locked manager so that it can start.
    ///
    /// Fails if the daemon rejects the request or exits.
    pub async fn unlock(&mut self, key: String) -> Result<(), DaemonCallError> {
        self.0.unlock(wire::UnlockRequest { key }).await?;
        Ok(())
    }

    /// Recovers from a loss of quorum by making this manager the only one.
    ///
    /// Fails if the daemon rejects the request or exits.
    pub async fn recover(&mut self, mode: RecoverMode) -> Result<(), DaemonCallError> {
        let force = mode == RecoverMode::Forced;
        self.0.recover(wire::RecoverRequest { force }).await?;
        Ok(())
    }

    /// Returns the daemon's status.
    ///
    /// Fails if the daemon exits during the request.
    pub async fn status(&mut self) -> Result<DaemonStatus, DaemonCallError> {
        let response = self.0.status(wire::LocalStatusRequest {}).await?.into_inner();
        Ok(DaemonStatus {
            daemon: response.daemon,
            state: response.state,
            cluster: response.cluster_id,
            node: response.node_id,
            message: response.message,
            managers: response.managers,
            problems: response.problems,
        })
    }
}

#[cfg(test)]
mod tests {
    use std::assert_matches;

    use super::{DaemonCallError, DaemonClient, DaemonStatus};
    use crate::kind::DaemonKind;

    #[test]
    fn status_omits_empty_fields() {
        let mut status = DaemonStatus {
            daemon: "agent".to_owned(),
            state: "waiting".to_owned(),
            message: "join".to_owned(),
            ..DaemonStatus::default()
        };
        assert_eq!(status.to_string(), "agent waiting\nnote: join");
        status.cluster = "c".to_owned();
        status.managers = vec!["a:1".to_owned(), "b:2".to_owned()];
        status.problems = vec!["port 80 is taken".to_owned()];
        assert_eq!(
            status.to_string(),
            "agent waiting\ncluster: c\nnote: join\nmanager: a:1\nmanager: b:2\nproblem: port 80 is taken"
        );
    }

    #[tokio::test]
    async fn connect_error_names_the_start_command() {
        let dir = tempfile::tempdir().unwrap();
        let result = DaemonClient::connect(DaemonKind::Agent, &dir.path().join("none.sock")).await;
        let error = result.unwrap_err();
        assert_matches!(error, DaemonCallError::Unreachable { .. });
        assert!(
            error.to_string().contains("`systemctl start shoal-agent`"),
            "{error}"
        );
        assert!(error.to_string().contains("No such file"), "{error}");
        assert!(std::error::Error::source(&error).is_none());
    }
}

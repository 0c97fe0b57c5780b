//! gRPC server for the daemon's local Unix socket.
//!
//! Handlers parse each request into a command, send it to the daemon's main loop through a channel, and wait
//! for the result.

use shoal_identity::{JoinToken, Membership, with_default_port};
use shoal_proto::object::cluster::ClusterSpec;
use shoal_proto::time::Timestamp;
use shoal_proto::wire;
use shoal_proto::wire::local_server::{Local, LocalServer};
use tokio::sync::{mpsc, oneshot, watch};
use tonic::{Request, Response, Status};

use crate::command::{
    DaemonCommand, DaemonState, ExistingMembership, InitCommand, JoinCommand, LeaveMode, MembershipChange,
    MembershipOutcome, ReconnectCommand, RecoverMode, Responder, RestoreCommand,
};
use crate::kind::DaemonKind;

/// Number of commands that can be queued while one is running.
const COMMAND_QUEUE_LEN: usize = 4;

/// Implements the `shoal.v1.Local` service.
#[derive(Debug, Clone)]
pub struct LocalService {
    kind: DaemonKind,
    commands: mpsc::Sender<DaemonCommand>,
    state: watch::Receiver<DaemonState>,
}

/// The receiving end of the command queue.
pub type CommandReceiver = mpsc::Receiver<DaemonCommand>;

impl LocalService {
    pub fn new(kind: DaemonKind, state: watch::Receiver<DaemonState>) -> (Self, CommandReceiver) {
        let (commands, receiver) = mpsc::channel(COMMAND_QUEUE_LEN);
        (
            Self {
                kind,
                commands,
                state,
            },
            receiver,
        )
    }

    /// Wraps the service in a tonic server.
    pub fn into_server(self) -> LocalServer<Self> {
        // A restore sends a whole snapshot in one message. Only root and its group can reach this socket.
        LocalServer::new(self).max_decoding_message_size(usize::MAX)
    }

    /// Queues the command that `make` builds for the daemon's main loop, and waits for its result.
    async fn execute<T>(&self, make: impl FnOnce(Responder<T>) -> DaemonCommand) -> Result<T, Status> {
        let (responder, response) = oneshot::channel();
        let stopping = || Status::unavailable("the daemon is stopping");
        self.commands
            .send(make(responder))
            .await
            .map_err(|_| stopping())?;
        response.await.map_err(|_| stopping())?
    }
}

#[tonic::async_trait]
impl Local for LocalService {
    async fn init(
        &self,
        request: Request<wire::InitRequest>,
    ) -> Result<Response<wire::InitResponse>, Status> {
        let request = request.into_inner();
        let spec = request.spec.map(ClusterSpec::try_from).transpose();
        let spec = spec.map_err(|error| Status::invalid_argument(error.to_string()))?;
        let command = InitCommand {
            spec: spec.unwrap_or_default(),
            peers: request.peers,
            labels: request.labels.into_iter().collect(),
            advertise: non_empty(request.advertise),
            existing: existing_membership(request.reset),
        };
        let outcome = self
            .execute(|responder| DaemonCommand::Init(command, responder))
            .await?;
        Ok(Response::new(wire::InitResponse {
            cluster_id: outcome.membership.cluster.to_string(),
            node_id: node_id_text(&outcome.membership),
            already: outcome.change == MembershipChange::Unchanged,
            warnings: outcome.warnings,
        }))
    }

    async fn join(
        &self,
        request: Request<wire::JoinRequest>,
    ) -> Result<Response<wire::JoinResponse>, Status> {
        let command = join_command(request.into_inner())?;
        self.execute(|responder| DaemonCommand::Join(command, responder))
            .await
            .map(join_response)
    }

    async fn reconnect(
        &self,
        request: Request<wire::ReconnectRequest>,
    ) -> Result<Response<wire::JoinResponse>, Status> {
        let request = request.into_inner();
        let command = ReconnectCommand {
            address: with_default_port(&request.address),
            token: parse_token(&request.token)?,
        };
        self.execute(|responder| DaemonCommand::Reconnect(command, responder))
            .await
            .map(join_response)
    }

    async fn restore(
        &self,
        request: Request<wire::RestoreRequest>,
    ) -> Result<Response<wire::RestoreResponse>, Status> {
        let request = request.into_inner();
        let command = RestoreCommand {
            snapshot: request.snapshot,
            backup_at: Timestamp::from_ms(request.backup_at_ms),
            advertise: non_empty(request.advertise),
            dry_run: request.dry_run,
        };
        let restored = self
            .execute(|responder| DaemonCommand::Restore(command, responder))
            .await?;
        Ok(Response::new(wire::RestoreResponse {
            address: restored.address,
            token: restored.token.reveal().to_string(),
            warnings: restored.warnings,
        }))
    }

    async fn leave(
        &self,
        request: Request<wire::LeaveRequest>,
    ) -> Result<Response<wire::LeaveResponse>, Status> {
        let mode = if request.into_inner().force {
            LeaveMode::Forced
        } else {
            LeaveMode::Graceful
        };
        let leftovers = self
            .execute(|responder| DaemonCommand::Leave(mode, responder))
            .await?;
        Ok(Response::new(wire::LeaveResponse { left: leftovers }))
    }

    async fn unlock(
        &self,
        request: Request<wire::UnlockRequest>,
    ) -> Result<Response<wire::UnlockResponse>, Status> {
        let key = request.get_ref().key.parse();
        let key = key.map_err(|error| Status::invalid_argument(format!("{error}")))?;
        self.execute(|responder| DaemonCommand::Unlock(key, responder))
            .await?;
        Ok(Response::new(wire::UnlockResponse {}))
    }

    async fn recover(
        &self,
        request: Request<wire::RecoverRequest>,
    ) -> Result<Response<wire::RecoverResponse>, Status> {
        let mode = if request.get_ref().force {
            RecoverMode::Forced
        } else {
            RecoverMode::DryRun
        };
        self.execute(|responder| DaemonCommand::Recover(mode, responder))
            .await?;
        Ok(Response::new(wire::RecoverResponse {}))
    }

    async fn status(
        &self,
        _request: Request<wire::LocalStatusRequest>,
    ) -> Result<Response<wire::LocalStatusResponse>, Status> {
        let state = self.state.borrow().clone();
        let membership = state.membership.as_ref();
        Ok(Response::new(wire::LocalStatusResponse {
            daemon: self.kind.name().to_owned(),
            state: state.phase.as_str().to_owned(),
            cluster_id: membership
                .map(|membership| membership.cluster.to_string())
                .unwrap_or_default(),
            node_id: membership.map(node_id_text).unwrap_or_default(),
            managers: membership
                .map(|membership| membership.managers.clone())
                .unwrap_or_default(),
            message: state.message,
            problems: state.problems,
            version: env!("CARGO_PKG_VERSION").to_owned(),
        }))
    }
}

fn parse_token(text: &str) -> Result<JoinToken, Status> {
    text.parse()
        .map_err(|error| Status::invalid_argument(format!("{error}")))
}

fn join_response(outcome: MembershipOutcome) -> Response<wire::JoinResponse> {
    Response::new(wire::JoinResponse {
        cluster_id: outcome.membership.cluster.to_string(),
        node_id: node_id_text(&outcome.membership),
        already: outcome.change == MembershipChange::Unchanged,
        warnings: outcome.warnings,
    })
}

fn join_command(request: wire::JoinRequest) -> Result<JoinCommand, Status> {
    Ok(JoinCommand {
        address: with_default_port(&request.address),
        token: parse_token(&request.token)?,
        labels: request.labels.into_iter().collect(),
        advertise: non_empty(request.advertise),
        existing: existing_membership(request.reset),
    })
}

fn node_id_text(membership: &Membership) -> String {
    membership.node.map(|node| node.to_string()).unwrap_or_default()
}

fn non_empty(text: String) -> Option<String> {
    if text.is_empty() { None } else { Some(text) }
}

const fn existing_membership(reset: bool) -> ExistingMembership {
    if reset {
        ExistingMembership::Reset
    } else {
        ExistingMembership::Keep
    }
}

//! The stream of one session with one manager. Sends the hello, then receives commands and sends reports
//! until the session ends. The two directions progress independently, so full buffers cannot deadlock the
//! agent and the manager.
//!
//! Wire messages are named by direction: `Down` comes from the manager, and `Up` goes to it.

use std::pin::pin;
use std::time::Duration;

use shoal_daemon::kind::DaemonKind;
use shoal_daemon::local_client::{DaemonClient, JoinOptions};
use shoal_proto::ingress::IngressUpdate;
use shoal_proto::limits::SESSION_BYTES_MAX;
use shoal_proto::wire::dispatcher_client::DispatcherClient;
use shoal_proto::wire::{self, session_down::Message as Down, session_up::Message as Up};
use tokio::sync::mpsc;
use tokio_stream::StreamExt as _;
use tokio_stream::wrappers::ReceiverStream;
use tokio_util::task::AbortOnDropHandle;
use tonic::Streaming;
use tonic::transport::Channel;

use super::describe::DescriptionReceiver;
use super::heartbeat::{HeartbeatHandle, HeartbeatTarget};
use super::{DisconnectReason, SessionContext, bulk, convert, describe};
use crate::clock;
use crate::handle::ManagerCommand;

/// Capacity of the outgoing message queue.
const OUTGOING_QUEUE_MAX: usize = 8;
/// Timeout for the manager's first message.
const WELCOME_TIMEOUT_MS: u64 = 10_000;
/// Lower bound of the heartbeat period that the welcome message sets.
const HEARTBEAT_PERIOD_MIN_MS: u64 = 100;

/// Creates a dispatcher client with a raised message size limit, because a complete assignment set can exceed
/// the usual one.
fn client(channel: Channel) -> DispatcherClient<Channel> {
    DispatcherClient::new(channel).max_decoding_message_size(SESSION_BYTES_MAX)
}

/// Wraps a message for the manager.
fn envelope(message: Up) -> wire::SessionUp {
    wire::SessionUp {
        message: Some(message),
    }
}

/// Distinguishes a manager's error response from a broken connection. Only the latter has a source error.
fn disconnect_reason(address: &str, status: tonic::Status) -> DisconnectReason {
    match std::error::Error::source(&status) {
        Some(_) => DisconnectReason::Lost(format!("lost the connection to {address}: {}", status.message())),
        None => DisconnectReason::Rejected(Box::new(status)),
    }
}

/// One attempt at a session with the manager at `address`.
pub(super) struct SessionStream<'a> {
    pub(super) context: &'a SessionContext,
    pub(super) heartbeats: &'a HeartbeatHandle,
    pub(super) address: &'a str,
    pub(super) channel: Channel,
    /// The number of this session among the node's sessions. `None` until the manager accepts the session.
    pub(super) epoch: Option<u64>,
    /// The latest image pruning. A newer list of images to keep cancels it.
    pub(super) pruning: Option<AbortOnDropHandle<()>>,
    /// Whether the manager has sent an ingress update, and so understands ingress reports.
    pub(super) has_ingress_update: bool,
}

impl SessionStream<'_> {
    /// Opens the session and serves it. Returns why it ended.
    pub(super) async fn run(&mut self, mut descriptions: DescriptionReceiver) -> DisconnectReason {
        let description = describe::latest(self.context, &mut descriptions).await;
        let hello = envelope(Up::Hello(self.hello((&description).into())));
        let (up, queued) = mpsc::channel(OUTGOING_QUEUE_MAX);
        let requests = tokio_stream::once(hello).chain(ReceiverStream::new(queued));
        let mut client = client(self.channel.clone());
        // The first response is a welcome if the manager accepts the session. A redirect or a removal ends
        // it.
        let opened = tokio::time::timeout(Duration::from_millis(WELCOME_TIMEOUT_MS), async {
            let mut down = client.session(requests).await?.into_inner();
            let first = down.message().await?.and_then(|first| first.message);
            Ok::<_, tonic::Status>((first, down))
        });
        let lost = |problem: &str| DisconnectReason::Lost(format!("{}: {problem}", self.address));
        match opened.await {
            Err(_) => lost(&format!("no response within {WELCOME_TIMEOUT_MS} ms")),
            Ok(Err(status)) => disconnect_reason(self.address, status),
            Ok(Ok((None, _))) => lost("session closed without a response"),
            Ok(Ok((Some(first), down))) => match self.handle_message(first) {
                Some(reason) => reason,
                None => self.serve(up, down, descriptions).await,
            },
        }
    }

    /// Builds the first message, with the node's latest accepted assignment version and all task statuses.
    fn hello(&self, description: wire::NodeDescription) -> wire::Hello {
        let accepted = self.context.agent.progress.borrow().accepted;
        let statuses = self.context.agent.outbox.reporter().start_session();
        wire::Hello {
            description: Some(description),
            boot_id: self.context.node_info.boot.clone(),
            incarnation: accepted.incarnation,
            index: accepted.index,
            reports: Some(convert::encode_reports(statuses, self.context.node_info.epoch)),
            clock_ms: clock::wall().as_ms(),
            advertise: self.context.advertise.clone(),
        }
    }

    /// Handles the manager's messages and sends reports until the stream or the heartbeats fail.
    async fn serve(
        &mut self,
        up: mpsc::Sender<wire::SessionUp>,
        mut down: Streaming<wire::SessionDown>,
        mut descriptions: DescriptionReceiver,
    ) -> DisconnectReason {
        let outbox = self.context.agent.outbox.clone();
        let mut reports_due = pin!(outbox.due());
        let mut failures = self.heartbeats.failures.subscribe();
        // Whether there may be a message to send.
        let mut has_pending = true;
        // A changed node description that is waiting for space in the outgoing queue.
        let mut pending_description = None;
        let mut ingress_reports = self.context.agent.ingress.reports();
        let mut pending_ingress = None;
        loop {
            tokio::select! {
                message = down.message() => match message {
                    Ok(Some(wire::SessionDown { message: Some(message) })) => {
                        if let Some(reason) = self.handle_message(message) {
                            return reason;
                        }
                    }
                    Ok(Some(_)) => return DisconnectReason::Lost(format!("{} sent an unknown message", self.address)),
                    Ok(None) => return DisconnectReason::Lost(format!("{} ended the session", self.address)),
                    Err(status) => return disconnect_reason(self.address, status),
                },
                // Reserve queue space before taking a report, so that a full queue never blocks receiving.
                permit = up.reserve(), if has_pending => {
                    let Ok(permit) = permit else {
                        return DisconnectReason::Lost(format!("{} stopped accepting messages", self.address));
                    };
                    if let Some(message) = pending_description.take().map(Up::Description).or_else(|| pending_ingress.take()) {
                        permit.send(envelope(message));
                        continue;
                    }
                    let report = outbox.reporter().take_next();
                    match report {
                        Some(report) => permit.send(envelope(convert::encode_report(report, self.epoch.unwrap_or(0)))),
                        None => has_pending = false,
                    }
                },
                () = &mut reports_due, if !has_pending => {
                    reports_due.set(outbox.due());
                    has_pending = true;
                }
                report = ingress_reports.next(), if self.has_ingress_update && pending_ingress.is_none() => {
                    pending_ingress = Some(Up::Ingress((&report).into()));
                    has_pending = true;
                }
                Ok(()) = failures.changed() => return DisconnectReason::Lost(failures.borrow().clone()),
                changed = descriptions.changed() => {
                    if changed.is_err() {
                        return DisconnectReason::Lost("this agent is stopping".to_owned());
                    }
                    pending_description = descriptions.borrow_and_update().as_ref().map(Into::into);
                    has_pending = true;
                }
            }
        }
    }

    /// Handles a message from the manager. Returns `Some` if the message ends the session.
    fn handle_message(&mut self, message: Down) -> Option<DisconnectReason> {
        match message {
            Down::Redirect(redirect) => return Some(DisconnectReason::Redirect(redirect.leader)),
            Down::Removed(removed) => return Some(DisconnectReason::Removed(removed.message)),
            Down::Welcome(welcome) => self.welcome(welcome),
            Down::Managers(list) => self.context.save_managers(list.managers),
            Down::Assignments(set) => match convert::decode_update(set) {
                Ok(update) => self.context.agent.send(ManagerCommand::Update(Box::new(update))),
                Err(error) => {
                    let error_message =
                        format!("{} sent an invalid assignment update: {error}", self.address);
                    return Some(DisconnectReason::Lost(error_message));
                }
            },
            // The manager's keep-or-remove decisions on the containers that this node reported as unknown.
            Down::Verdicts(verdicts) => {
                for verdict in verdicts.verdicts {
                    let Ok(task) = verdict.task_id.parse() else {
                        return Some(DisconnectReason::Lost(format!(
                            "invalid task id {:?} in the manager's keep-or-remove decision",
                            verdict.task_id
                        )));
                    };
                    self.context.agent.send(if verdict.remove {
                        ManagerCommand::Remove(task)
                    } else {
                        ManagerCommand::Keep(task)
                    });
                }
            }
            Down::OpenBulk(open) => {
                let (context, address) = (self.context.clone(), self.address.to_owned());
                tokio::spawn(bulk::run(context, address, open.bulk_id));
            }
            Down::PruneImages(request) => self.start_pruning(request.keep),
            Down::RollCall(_) => self.heartbeats.roll_call.notify_one(),
            Down::Renew(_) => self.context.renew.notify_one(),
            Down::Ingress(update) => match IngressUpdate::try_from(update) {
                Ok(update) => {
                    self.has_ingress_update = true;
                    self.context.agent.send(ManagerCommand::Ingress(Box::new(update)));
                }
                Err(error) => {
                    let problem = format!("{} sent an invalid ingress update: {error}", self.address);
                    return Some(DisconnectReason::Lost(problem));
                }
            },
            Down::Promote(promote) => {
                let socket = self.context.manager_socket.clone();
                tokio::spawn(promote_local_manager(
                    socket,
                    self.context.advertise.clone(),
                    promote,
                ));
            }
        }
        None
    }

    fn start_pruning(&mut self, keep: Vec<String>) {
        let engine = self.context.engine.clone();
        let pruning = tokio::spawn(async move {
            if let Err(error) = engine.prune_images(&keep).await {
                tracing::warn!(%error, "failed to prune unused images");
            }
        });
        self.pruning = Some(AbortOnDropHandle::new(pruning));
    }

    /// Handles the acceptance of the session: records the epoch and starts the heartbeats.
    fn welcome(&mut self, welcome: wire::Welcome) {
        self.epoch = Some(welcome.epoch);
        self.context.agent.send(ManagerCommand::Session(welcome.epoch));
        self.context.contents.set_channel(Some(self.channel.clone()));
        tracing::info!(address = self.address, epoch = welcome.epoch, "session started");
        for warning in &welcome.warnings {
            tracing::warn!("{warning}");
        }
        self.heartbeats.target.send_replace(Some(HeartbeatTarget {
            address: self.address.to_owned(),
            session: welcome.session_id,
            epoch: welcome.epoch,
            period: Duration::from_millis(welcome.heartbeat_period_ms.max(HEARTBEAT_PERIOD_MIN_MS)),
        }));
        self.context.session_status.send_modify(|status| {
            self.address.clone_into(&mut status.manager);
            status.message = welcome.warnings.join("; ");
        });
    }
}

/// Promotes this node by passing a single-use join token to the manager daemon that is waiting on this host.
async fn promote_local_manager(socket: std::path::PathBuf, advertise: String, promote: wire::Promote) {
    let joined = async {
        let mut manager = DaemonClient::connect(DaemonKind::Manager, &socket)
            .await
            .map_err(|error| format!("cannot connect to shoal-manager on this host: {error}"))?;
        let mut last_error = "no manager to join through".to_owned();
        for address in promote.managers {
            // The manager's own choice comes first. It has none on a host with several addresses.
            let node_address = Some(advertise.clone())
                .filter(|ip| !ip.is_empty())
                .or_else(|| source_address(&address));
            for advertise in std::iter::once(String::new()).chain(node_address) {
                let options = JoinOptions {
                    address: address.clone(),
                    token: promote.token.clone(),
                    advertise,
                    ..JoinOptions::default()
                };
                match manager.join(options).await {
                    Ok(_) => return Ok(()),
                    Err(error) => last_error = error.to_string(),
                }
            }
        }
        Err(last_error)
    };
    match joined.await {
        Ok(()) => tracing::info!("the manager on this host has joined"),
        Err(error) => tracing::error!(error, "promotion failed"),
    }
}

/// Returns the IP address from which this host reaches `manager`. Connecting a UDP socket sends nothing.
fn source_address(manager: &str) -> Option<String> {
    let manager: std::net::SocketAddr = manager.parse().ok()?;
    let socket = std::net::UdpSocket::bind(if manager.is_ipv4() { "0.0.0.0:0" } else { "[::]:0" }).ok()?;
    socket.connect(manager).ok()?;
    Some(socket.local_addr().ok()?.ip().to_string())
}

#[cfg(test)]
mod tests;

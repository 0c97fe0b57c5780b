//! The stream of one session with one manager. Sends the hello, then receives commands and sends reports
//! until the session ends. The two directions progress independently, so full buffers cannot deadlock the
//! agent and the manager.

use std::time::Duration;

use shoal_daemon::kind::DaemonKind;
use shoal_daemon::local_client::{DaemonClient, JoinOptions};
use shoal_proto::limits::SESSION_BYTES_MAX;
use shoal_proto::wire::dispatcher_client::DispatcherClient;
use shoal_proto::wire::{self, session_down::Message as Down, session_up::Message as Up};
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::Streaming;
use tonic::transport::Channel;

use super::heartbeat::{HeartbeatHandle, HeartbeatTarget};
use super::{DisconnectReason, SessionContext, bulk, convert, describe};
use crate::agent::ManagerCommand;
use crate::clock;

/// Capacity of the outgoing message queue.
const OUTGOING_QUEUE_MAX: usize = 8;
/// Timeout for the manager's first message.
const WELCOME_TIMEOUT_MS: u64 = 10_000;

/// Creates a dispatcher client with a raised message size limit, because a complete assignment set can exceed
/// the usual one.
fn client(channel: Channel) -> DispatcherClient<Channel> {
    DispatcherClient::new(channel).max_decoding_message_size(SESSION_BYTES_MAX)
}

pub(super) struct SessionStream<'a> {
    context: &'a SessionContext,
    heartbeats: &'a HeartbeatHandle,
    address: &'a str,
    channel: Channel,
    described: describe::DescriptionReceiver,
    epoch: u64,
    accepted: bool,
}

impl<'a> SessionStream<'a> {
    pub(super) fn new(
        context: &'a SessionContext,
        heartbeats: &'a HeartbeatHandle,
        address: &'a str,
        channel: Channel,
        described: describe::DescriptionReceiver,
    ) -> Self {
        Self {
            context,
            heartbeats,
            address,
            channel,
            described,
            epoch: 0,
            accepted: false,
        }
    }

    /// Returns whether the manager accepted the session.
    pub(super) fn accepted(&self) -> bool {
        self.accepted
    }

    pub(super) async fn run(&mut self) -> DisconnectReason {
        let described = describe::latest(self.context, &mut self.described).await;
        let (up, up_stream) = mpsc::channel(OUTGOING_QUEUE_MAX);
        let hello = self.hello((&described).into());
        if up
            .send(wire::SessionUp {
                message: Some(Up::Hello(hello)),
            })
            .await
            .is_err()
        {
            return DisconnectReason::Lost("failed to start the session".to_owned());
        }
        let mut client = client(self.channel.clone());
        let opened = client.session(ReceiverStream::new(up_stream));
        let first = tokio::time::timeout(Duration::from_millis(WELCOME_TIMEOUT_MS), async {
            let mut down = opened.await?.into_inner();
            let first = down.message().await?;
            Ok::<_, tonic::Status>((first, down))
        });
        match first.await {
            Err(_) => DisconnectReason::Lost(format!(
                "{}: no response within {WELCOME_TIMEOUT_MS} ms",
                self.address
            )),
            Ok(Err(status)) => DisconnectReason::Rejected(Box::new(status)),
            Ok(Ok((first, down))) => match first.and_then(|down| down.message) {
                Some(first) => match self.handle_message(first) {
                    Some(reason) => reason,
                    None => self.serve(up, down).await,
                },
                None => {
                    DisconnectReason::Lost(format!("{}: session closed without a response", self.address))
                }
            },
        }
    }

    fn hello(&self, description: wire::NodeDescription) -> wire::Hello {
        let seen = self.context.agent.progress.borrow().accepted;
        let statuses = self.context.agent.outbox.reporter().start_session();
        wire::Hello {
            description: Some(description),
            boot_id: self.context.facts.boot.clone(),
            incarnation: seen.incarnation,
            index: seen.index,
            reports: Some(convert::encode_reports(statuses, self.context.facts.epoch)),
            clock_ms: clock::wall().as_ms(),
            advertise: self.context.advertise.clone(),
        }
    }

    async fn serve(
        &mut self,
        up: mpsc::Sender<wire::SessionUp>,
        mut down: Streaming<wire::SessionDown>,
    ) -> DisconnectReason {
        let mut described = self.described.clone();
        let outbox = self.context.agent.outbox.clone();
        let mut lost = self.heartbeats.lost();
        // Whether there may be a message to send.
        let mut has_pending = true;
        // A changed node description that is waiting for space in the outgoing queue.
        let mut pending_description = None;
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
                    Err(status) => return DisconnectReason::Rejected(Box::new(status)),
                },
                permit = up.reserve(), if has_pending => {
                    let Ok(permit) = permit else {
                        return DisconnectReason::Lost(format!("{} stopped accepting messages", self.address));
                    };
                    if let Some(description) = pending_description.take() {
                        permit.send(wire::SessionUp { message: Some(Up::Description(description)) });
                        continue;
                    }
                    let report = outbox.reporter().take_next();
                    match report {
                        Some(report) => permit.send(convert::encode_report(report, self.epoch)),
                        None => has_pending = false,
                    }
                },
                () = outbox.notify.notified() => has_pending = true,
                error_message = lost.recv() => {
                    return DisconnectReason::Lost(error_message.unwrap_or_else(|| "heartbeats ended".to_owned()));
                }
                changed = described.changed() => {
                    if changed.is_err() {
                        return DisconnectReason::Lost("this agent is stopping".to_owned());
                    }
                    pending_description = described.borrow_and_update().as_ref().map(Into::into);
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
            Down::Assignments(set) => match convert::update(set) {
                Ok(update) => self.context.agent.send(ManagerCommand::Update(Box::new(update))),
                Err(error) => {
                    let error_message =
                        format!("{} sent an invalid assignment update: {error}", self.address);
                    return Some(DisconnectReason::Lost(error_message));
                }
            },
            Down::Verdicts(verdicts) => {
                for verdict in verdicts.verdicts {
                    let Ok(task) = verdict.task_id.parse() else {
                        return Some(DisconnectReason::Lost(format!(
                            "invalid task id {:?} in a verdict from the manager",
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
                tokio::spawn(bulk::run(
                    self.context.clone(),
                    self.address.to_owned(),
                    open.bulk_id,
                ));
            }
            Down::Renew(_) => self.context.renew.notify_one(),
            Down::Promote(promote) => {
                tokio::spawn(promote_local_manager(
                    self.context.manager_socket.clone(),
                    promote,
                ));
            }
        }
        None
    }

    fn welcome(&mut self, welcome: wire::Welcome) {
        self.accepted = true;
        self.epoch = welcome.epoch;
        self.context.agent.send(ManagerCommand::Session(welcome.epoch));
        self.context.contents.set_channel(Some(self.channel.clone()));
        tracing::info!(address = self.address, epoch = welcome.epoch, "session started");
        for warning in &welcome.warnings {
            tracing::warn!("{warning}");
        }
        self.heartbeats.beat(HeartbeatTarget {
            address: self.address.to_owned(),
            session: welcome.session_id,
            epoch: welcome.epoch,
            period: Duration::from_millis(welcome.heartbeat_period_ms.max(100)),
        });
        self.context.update_status(|status| {
            self.address.clone_into(&mut status.manager);
            status.message = welcome.warnings.join("; ");
            status.epoch = welcome.epoch;
        });
    }
}

/// Promotes this node by passing a single-use join token to the manager daemon that is waiting on this host.
async fn promote_local_manager(socket: std::path::PathBuf, promote: wire::Promote) {
    let joined = async {
        let mut manager = DaemonClient::connect(DaemonKind::Manager, &socket)
            .await
            .map_err(|error| format!("cannot connect to shoal-manager on this host: {error}"))?;
        let mut last_error = "no manager to join through".to_owned();
        for address in promote.managers {
            let options = JoinOptions {
                address,
                token: promote.token.clone(),
                ..JoinOptions::default()
            };
            match manager.join(options).await {
                Ok(_) => return Ok(()),
                Err(error) => last_error = error.to_string(),
            }
        }
        Err(last_error)
    };
    match joined.await {
        Ok(()) => tracing::info!("the manager on this host has joined"),
        Err(error_message) => tracing::error!(error_message, "promotion failed"),
    }
}

#[cfg(test)]
mod tests;

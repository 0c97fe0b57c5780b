//! The `Watch` RPC. Streams every change after a given index, in order, from this manager's event buffer.
//!
//! If the buffer no longer reaches back to the client's position, the stream sends `Resync` and the client
//! must list all objects again.
//!
//! The stream starts after the log index `since`, at the current index if that is zero, or at the start of
//! the buffer if `oldest` is set. Besides changed and deleted objects, it carries:
//!
//! - `Current`, which confirms that the client has every change up to an index, and serves as a keep-alive;
//! - notices, if requested: events that are not in the log, such as elections;
//! - the progress of tasks, such as image pulls, if the request names services.
//!
//! A stack comes without its history: see [`StateEvent::abridged`].

use std::collections::BTreeSet;
use std::time::Duration;

use prost::Message as _;
use shoal_core::state::watch::{WatchFilter, WatchResult};
use shoal_core::state::{Object, State, StateEvent};
use shoal_proto::id::ServiceId;
use shoal_proto::object::ObjectKind;
use shoal_proto::wire::{self, InvalidField, watch_event::What};
use tokio::sync::watch as channel;
use tonic::{Request, Response, Status};

use super::Api;
use super::control::{TaskProgress, progress, task_row};
use super::redact::Redactor;
use crate::rpc::{ResponseQueue, ResponseStream, RpcResult, parse_field};

/// Maximum interval between two `Current` messages, which serve as keep-alives.
const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(2);
/// Poll interval for task progress that is not in the log. Applies only to watches that name services.
const PROGRESS_INTERVAL: Duration = Duration::from_millis(300);
/// Number and size of the events buffered for a slow client.
const BUFFERED_EVENTS_MAX: usize = 256;
const BUFFERED_BYTES_MAX: u32 = 256 * 1024;
/// How long to wait for this manager to apply the requested index.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(10);
/// Maximum number of services that a watch may name.
const SERVICES_MAX: usize = 1_000;

/// Maximum number of concurrent watches.
pub(super) const WATCHERS_MAX: usize = 1_000;

fn watchable_kinds() -> impl Iterator<Item = ObjectKind> {
    Object::KINDS.iter().copied().filter(|kind| match kind {
        ObjectKind::Cluster
        | ObjectKind::Node
        | ObjectKind::Service
        | ObjectKind::Revision
        | ObjectKind::Task
        | ObjectKind::Network
        | ObjectKind::Secret
        | ObjectKind::Config
        | ObjectKind::Volume
        | ObjectKind::Stack => true,
        ObjectKind::Slot
        | ObjectKind::Registry
        | ObjectKind::Operator
        | ObjectKind::Ingress
        | ObjectKind::Certificate
        | ObjectKind::BackupTarget
        | ObjectKind::BackupSeries
        | ObjectKind::Notifier
        | ObjectKind::Outbox => false,
    })
}

pub(super) async fn watch(
    api: &Api,
    request: Request<wire::WatchRequest>,
) -> RpcResult<ResponseStream<wire::WatchEvent>> {
    let redactor = Redactor::for_request(&request)?;
    let request = request.into_inner();
    let kinds = parse_kinds(&request.kinds)?;
    let services = parse_services(&request.service_ids)?;

    // Wait until this manager has applied the index that the watch starts from.
    let mut applied = api.store.machine.applied();
    let start_index = match request.since {
        _ if request.oldest => api.store.machine.events().oldest(),
        0 => *applied.borrow(),
        since => since,
    };
    let reached =
        tokio::time::timeout(CATCH_UP_TIMEOUT, applied.wait_for(|index| *index >= start_index)).await;
    let reached = reached.is_ok_and(|reached| reached.is_ok());
    if !reached {
        let applied_index = *applied.borrow();
        return Err(Status::unavailable(format!(
            "this manager is at index {applied_index} and did not catch up to {start_index} in time: try \
             another manager"
        )));
    }

    // Serve the watch in its own task.
    let permit = api.limits.watchers.try_acquire()?;
    let (out, events) = ResponseQueue::new(
        BUFFERED_EVENTS_MAX,
        BUFFERED_BYTES_MAX,
        wire::WatchEvent::encoded_len,
    );
    let watcher = Watcher {
        api: api.clone(),
        redactor,
        kinds,
        services,
        with_previous_version: request.before,
        sent_index: start_index,
        sent_progress: TaskProgress::new(),
        next_notice: request.notices.then(|| {
            if request.oldest {
                0
            } else {
                api.notices.first_after(start_index)
            }
        }),
        out,
    };
    if request.oldest {
        // The first message reports how far back the history reaches.
        let discarded_until_ms = api.store.machine.events().discarded_until().as_ms();
        let first = wire::WatchEvent {
            index: start_index,
            what: Some(What::Current(true)),
            discarded_until_ms,
            ..Default::default()
        };
        // The queue is empty, so this neither waits nor fails.
        watcher.out.send(Ok(first)).await.ok();
    }
    tokio::spawn(async move {
        watcher.run(applied).await;
        drop(permit);
    });
    Ok(Response::new(events))
}

/// Parses the requested kinds. An empty list selects all kinds.
fn parse_kinds(names: &[String]) -> Result<BTreeSet<ObjectKind>, InvalidField> {
    if names.is_empty() {
        return Ok(watchable_kinds().collect());
    }
    let parse_kind = |name: &String| {
        let found = watchable_kinds().find(|kind| kind.to_string() == *name);
        found.ok_or_else(|| {
            let all: Vec<String> = watchable_kinds().map(|kind| kind.to_string()).collect();
            InvalidField::new(
                "kinds",
                format!("invalid kind {name:?}: expected {}", all.join(", ")),
            )
        })
    };
    names.iter().map(parse_kind).collect()
}

fn parse_services(ids: &[String]) -> Result<BTreeSet<ServiceId>, InvalidField> {
    if ids.len() > SERVICES_MAX {
        return Err(InvalidField::new(
            "service_ids",
            format!("too many services ({}): the limit is {SERVICES_MAX}", ids.len()),
        ));
    }
    ids.iter().map(|id| parse_field("service_ids", id)).collect()
}

/// The watch has ended, because the client disconnected or the manager is stopping.
struct WatchClosed;

/// The task that serves one watch.
struct Watcher {
    api: Api,
    redactor: Redactor,
    kinds: BTreeSet<ObjectKind>,
    /// The services to watch. Empty means no filter.
    services: BTreeSet<ServiceId>,
    /// Whether an event also includes the changed object's previous version.
    with_previous_version: bool,
    /// The log index up to which changes have been sent.
    sent_index: u64,
    /// The task progress at the last poll, so that only changes are sent.
    sent_progress: TaskProgress,
    /// The number of the next notice to send. `None` if the client wants no notices.
    next_notice: Option<usize>,
    out: ResponseQueue<wire::WatchEvent>,
}

impl Watcher {
    async fn run(mut self, mut applied: channel::Receiver<u64>) {
        let stop = self.api.stop.clone();
        let mut keepalive = tokio::time::interval(KEEPALIVE_INTERVAL);
        let mut progress = tokio::time::interval(PROGRESS_INTERVAL);
        applied.mark_changed();
        loop {
            let result = tokio::select! {
                changed = applied.changed() => match changed {
                    Ok(()) => self.send_changes().await,
                    Err(_) => Err(WatchClosed),
                },
                _ = keepalive.tick() => self.send_current().await,
                _ = progress.tick(), if !self.services.is_empty() => self.send_progress().await,
                () = self.out.closed() => Err(WatchClosed),
                () = stop.cancelled() => {
                    // Make a client that is still connected switch to another manager.
                    let _disconnected = self.out.send(Err(Status::unavailable("this manager is shutting down: try another manager"))).await;
                    Err(WatchClosed)
                }
            };
            if result.is_err() {
                return;
            }
        }
    }

    /// Sends the matching changes after `sent_index`, or `Resync` if the event buffer no longer has them.
    async fn send_changes(&mut self) -> Result<(), WatchClosed> {
        let filter = WatchFilter {
            kinds: self.kinds.clone(),
            ..WatchFilter::default()
        };
        let result = self.api.store.machine.events().since(self.sent_index, &filter);
        match result {
            WatchResult::Resync { newest } => {
                self.sent_index = newest;
                self.send(newest, What::Resync(true)).await
            }
            WatchResult::Events { upto, events } => {
                let state = self.api.state();
                let matching: Vec<_> = events
                    .into_iter()
                    .filter(|(_, event)| self.matches_services(event))
                    .collect();
                let sent_any = !matching.is_empty();
                for (index, event) in matching {
                    if let Some(what) = self.event_message(&state, &event) {
                        // Send earlier notices first, to keep the stream in index order.
                        self.send_notices(index - 1).await?;
                        let previous_version = self.previous_version(&state, &event, index);
                        self.send_with_previous(index, what, previous_version).await?;
                    }
                }
                self.sent_index = upto;
                if sent_any {
                    self.send_current().await
                } else {
                    Ok(())
                }
            }
        }
    }

    /// Sends the pending notices and then `Current`, which confirms that the client has every change up to
    /// `sent_index`.
    async fn send_current(&mut self) -> Result<(), WatchClosed> {
        self.send_notices(self.sent_index).await?;
        self.send(self.sent_index, What::Current(true)).await
    }

    async fn send_notices(&mut self, upto: u64) -> Result<(), WatchClosed> {
        let due = self
            .next_notice
            .as_mut()
            .map(|next| self.api.notices.take(next, upto));
        for event in due.unwrap_or_default() {
            self.out.send(Ok(event)).await.map_err(|_| WatchClosed)?;
        }
        Ok(())
    }

    fn matches_services(&self, event: &StateEvent) -> bool {
        self.services.is_empty()
            || event
                .object()
                .service()
                .is_some_and(|service| self.services.contains(&service))
    }

    /// Converts an event to the new version of its object, or to `Deleted`.
    fn event_message(&self, state: &State, event: &StateEvent) -> Option<What> {
        let Some(object) = event.after() else {
            let key = event.key();
            return Some(What::Deleted(wire::Deleted {
                kind: key.kind().to_string(),
                id: key.id(),
            }));
        };
        self.object_message(state, object)
    }

    /// Returns the object's previous version, if the client requested it.
    fn previous_version(
        &self,
        state: &State,
        event: &StateEvent,
        index: u64,
    ) -> Option<Box<wire::WatchEvent>> {
        let object = event.before().filter(|_| self.with_previous_version)?;
        let what = self.object_message(state, object);
        Some(Box::new(wire::WatchEvent {
            index,
            what,
            ..Default::default()
        }))
    }

    fn object_message(&self, state: &State, object: &Object) -> Option<What> {
        Some(match object {
            Object::Cluster(cluster) => What::Cluster(self.redactor.cluster_spec(&cluster.spec)),
            Object::Node(node) => What::Node(node.as_ref().into()),
            Object::Service(service) => What::Service(self.redactor.service(state, service)),
            Object::Revision(revision) => What::Revision(self.redactor.revision(state, revision)),
            Object::Task(task) => What::Task(task_row(state, task, &progress(&self.api, [task.id]))),
            Object::Network(network) => What::Network(network.as_ref().into()),
            Object::Secret(secret) => What::Secret(self.redactor.content(state, secret)),
            Object::Config(config) => What::Config(self.redactor.content(state, config)),
            Object::Volume(volume) => What::Volume(volume.as_ref().into()),
            Object::Stack(stack) => What::Stack(self.redactor.stack(state, stack)),
            Object::Slot(_)
            | Object::Registry(_)
            | Object::Operator(_)
            | Object::Ingress(_)
            | Object::Certificate(_)
            | Object::BackupTarget(_)
            | Object::BackupSeries(_)
            | Object::Notifier(_)
            | Object::Outbox(_) => return None,
        })
    }

    /// Sends changes in task progress, such as image pulls and container creation. Only the leader has this
    /// information, because it is not replicated.
    async fn send_progress(&mut self) -> Result<(), WatchClosed> {
        let state = self.api.state();
        let tasks: Vec<_> = self
            .services
            .iter()
            .flat_map(|service| state.tasks_of_service(*service))
            .cloned()
            .collect();
        let latest = progress(&self.api, tasks.iter().map(|task| task.id));
        for task in &tasks {
            if latest.contains_key(&task.id) && latest.get(&task.id) != self.sent_progress.get(&task.id) {
                self.send(self.sent_index, What::Task(task_row(&state, task, &latest)))
                    .await?;
            }
        }
        self.sent_progress = latest;
        Ok(())
    }

    async fn send(&self, index: u64, what: What) -> Result<(), WatchClosed> {
        self.send_with_previous(index, what, None).await
    }

    async fn send_with_previous(
        &self,
        index: u64,
        what: What,
        previous_version: Option<Box<wire::WatchEvent>>,
    ) -> Result<(), WatchClosed> {
        let at = self.api.store.machine.events().time_of(index);
        let event = wire::WatchEvent {
            index,
            at_ms: at.unwrap_or_default().as_ms(),
            what: Some(what),
            before: previous_version,
            ..Default::default()
        };
        self.out.send(Ok(event)).await.map_err(|_| WatchClosed)
    }
}

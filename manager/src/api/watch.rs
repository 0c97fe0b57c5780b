//! The `Watch` RPC. Streams every change after a given index, in order, from this manager's event buffer.
//!
//! If the buffer no longer reaches back to the client's position, the stream sends `Resync` and the client
//! must list all objects again.

use std::collections::BTreeSet;
use std::time::Duration;

use shoal_core::state::watch::{Interest, Since};
use shoal_core::state::{Event, Object, State};
use shoal_proto::id::ServiceId;
use shoal_proto::object::Kind;
use shoal_proto::wire::{self, Invalid, watch_event::What};
use tokio::sync::{mpsc, watch as channel};
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Request, Response, Status};

use super::Api;
use super::control::{Answers, Progress, progress, task_row};
use super::write::id_of;

/// Maximum interval between two `Current` messages, which serve as keep-alives.
const CURRENT_EVERY: Duration = Duration::from_secs(2);
/// Poll interval for task progress that is not in the log. Applies only to watches that name services.
const PROGRESS_EVERY: Duration = Duration::from_millis(300);
/// Number of events buffered for a slow client.
const WAITING_MAX: usize = 256;
/// How long to wait for this manager to apply the requested index.
const CATCH_UP: Duration = Duration::from_secs(10);
/// Maximum number of services that a watch may name.
const SERVICES_MAX: usize = 1_000;

/// Maximum number of concurrent watches.
pub(super) const WATCHERS_MAX: usize = 1_000;

const KINDS: &[Kind] = &[
    Kind::Node,
    Kind::Service,
    Kind::Revision,
    Kind::Task,
    Kind::Network,
    Kind::Secret,
    Kind::Config,
    Kind::Volume,
    Kind::Stack,
    Kind::Cluster,
];

pub(super) async fn watch(
    api: &Api,
    request: Request<wire::WatchRequest>,
) -> Result<Response<Answers<wire::WatchEvent>>, Status> {
    let asked = request.into_inner();
    let kinds = kinds(&asked.kinds)?;
    let services = services(&asked.service_ids)?;
    let mut applied = api.inner.machine.applied();
    let from = match asked.since {
        _ if asked.oldest => api.inner.machine.oldest(),
        0 => *applied.borrow(),
        since => since,
    };
    let reached = tokio::time::timeout(CATCH_UP, applied.wait_for(|index| *index >= from)).await;
    let reached = reached.is_ok_and(|reached| reached.is_ok());
    if !reached {
        let here = *applied.borrow();
        return Err(Status::unavailable(format!(
            "this manager is at index {here} and does not reach {from}: try another"
        )));
    }
    let place = super::one_of(&api.inner.watchers, "watches", WATCHERS_MAX)?;
    let (out, events) = mpsc::channel(WAITING_MAX);
    let watcher = Watcher {
        api: api.clone(),
        kinds,
        services,
        telling: if asked.before {
            Telling::Both
        } else {
            Telling::After
        },
        upto: from,
        told: Progress::new(),
        next_notice: asked.notices.then(|| {
            if asked.oldest {
                0
            } else {
                api.inner.notices.first_after(from)
            }
        }),
        out,
    };
    if asked.oldest {
        let discarded_until_ms = api.inner.machine.discarded_until().as_ms();
        let first = wire::WatchEvent {
            index: from,
            what: Some(What::Current(true)),
            discarded_until_ms,
            ..Default::default()
        };
        // The channel is empty, so this cannot fail.
        watcher.out.try_send(Ok(first)).ok();
    }
    tokio::spawn(async move {
        watcher.run(applied).await;
        drop(place);
    });
    Ok(Response::new(Box::pin(ReceiverStream::new(events))))
}

fn kinds(asked: &[String]) -> Result<BTreeSet<Kind>, Invalid> {
    if asked.is_empty() {
        return Ok(KINDS.iter().copied().collect());
    }
    let known = |name: &String| {
        let found = KINDS.iter().find(|kind| kind.to_string() == *name).copied();
        found.ok_or_else(|| {
            let all: Vec<String> = KINDS.iter().map(Kind::to_string).collect();
            Invalid::new(
                "kinds",
                format!("{name:?} is not a kind: expected {}", all.join(", ")),
            )
        })
    };
    asked.iter().map(known).collect()
}

fn services(asked: &[String]) -> Result<BTreeSet<ServiceId>, Invalid> {
    if asked.len() > SERVICES_MAX {
        return Err(Invalid::new(
            "service_ids",
            format!("{} services: at most {SERVICES_MAX}", asked.len()),
        ));
    }
    asked
        .iter()
        .map(|id| {
            id.parse()
                .map_err(|error| Invalid::new("service_ids", format!("{error}")))
        })
        .collect()
}

/// The watch has ended, because the client disconnected or the manager is stopping.
struct Gone;

/// The versions of a changed object that an event includes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Telling {
    /// Only the new version.
    After,
    /// The previous version and the new one.
    Both,
}

struct Watcher {
    api: Api,
    kinds: BTreeSet<Kind>,
    /// The services to watch. Empty means no filter.
    services: BTreeSet<ServiceId>,
    telling: Telling,
    upto: u64,
    told: Progress,
    /// The number of the next notice to send. `None` if the client wants no notices.
    next_notice: Option<usize>,
    out: mpsc::Sender<Result<wire::WatchEvent, Status>>,
}

impl Watcher {
    async fn run(mut self, mut applied: channel::Receiver<u64>) {
        let stop = self.api.inner.stop.clone();
        let mut current = tokio::time::interval(CURRENT_EVERY);
        let mut progress = tokio::time::interval(PROGRESS_EVERY);
        applied.mark_changed();
        loop {
            let done = tokio::select! {
                changed = applied.changed() => match changed {
                    Ok(()) => self.follow().await,
                    Err(_) => Err(Gone),
                },
                _ = current.tick() => self.send_current().await,
                _ = progress.tick(), if !self.services.is_empty() => self.tell_progress().await,
                () = self.out.closed() => Err(Gone),
                () = stop.cancelled() => {
                    // Make a client that is still connected switch to another manager.
                    let _gone = self.out.send(Err(Status::unavailable("this manager shuts down: watch another"))).await;
                    Err(Gone)
                }
            };
            if done.is_err() {
                return;
            }
        }
    }

    async fn follow(&mut self) -> Result<(), Gone> {
        let interest = Interest {
            kinds: self.kinds.clone(),
            ..Interest::default()
        };
        match self.api.inner.machine.since(self.upto, &interest) {
            Since::Resync { newest } => {
                self.upto = newest;
                self.send(newest, What::Resync(true)).await
            }
            Since::Events { upto, events } => {
                let state = self.api.inner.machine.state();
                let wanted: Vec<_> = events
                    .into_iter()
                    .filter(|(_, event)| self.concerns(event))
                    .collect();
                let sent_any = !wanted.is_empty();
                for (index, event) in wanted {
                    if let Some(what) = self.message(&state, &event) {
                        self.send_notices(index - 1).await?;
                        let before = self.before(&state, &event, index);
                        self.send_with(index, what, before).await?;
                    }
                }
                self.upto = upto;
                if sent_any {
                    self.send_current().await
                } else {
                    Ok(())
                }
            }
        }
    }

    async fn send_current(&mut self) -> Result<(), Gone> {
        self.send_notices(self.upto).await?;
        self.send(self.upto, What::Current(true)).await
    }

    async fn send_notices(&mut self, upto: u64) -> Result<(), Gone> {
        let due = self
            .next_notice
            .as_mut()
            .map(|next| self.api.inner.notices.take(next, upto));
        for event in due.unwrap_or_default() {
            self.out.send(Ok(event)).await.map_err(|_| Gone)?;
        }
        Ok(())
    }

    fn concerns(&self, event: &Event) -> bool {
        self.services.is_empty()
            || event
                .object()
                .service()
                .is_some_and(|service| self.services.contains(&service))
    }

    fn message(&self, state: &State, event: &Event) -> Option<What> {
        let Some(object) = event.after() else {
            let key = event.key();
            return Some(What::Deleted(wire::Deleted {
                kind: key.kind().to_string(),
                id: id_of(&key),
            }));
        };
        self.as_it_is(state, object)
    }

    /// Returns the object's previous version, if the client requested it.
    fn before(&self, state: &State, event: &Event, index: u64) -> Option<Box<wire::WatchEvent>> {
        let object = event.before().filter(|_| self.telling == Telling::Both)?;
        let what = self.as_it_is(state, object);
        Some(Box::new(wire::WatchEvent {
            index,
            what,
            ..Default::default()
        }))
    }

    fn as_it_is(&self, state: &State, object: &Object) -> Option<What> {
        Some(match object {
            Object::Cluster(cluster) => What::Cluster((&cluster.spec).into()),
            Object::Node(node) => What::Node(node.as_ref().into()),
            Object::Service(service) => What::Service(service.as_ref().into()),
            Object::Revision(revision) => What::Revision(revision.as_ref().into()),
            Object::Task(task) => What::Task(task_row(state, task, &progress(&self.api, [task.id]))),
            Object::Network(network) => What::Network(network.as_ref().into()),
            Object::Secret(secret) => What::Secret(secret.as_ref().into()),
            Object::Config(config) => What::Config(config.as_ref().into()),
            Object::Volume(volume) => What::Volume(volume.as_ref().into()),
            Object::Stack(stack) => What::Stack(stack.as_ref().into()),
            Object::Slot(_) | Object::Registry(_) => return None,
        })
    }

    /// Sends changes in task progress, such as image pulls and container creation. Only the leader has this
    /// information, because it is not replicated.
    async fn tell_progress(&mut self) -> Result<(), Gone> {
        let state = self.api.inner.machine.state();
        let tasks: Vec<_> = self
            .services
            .iter()
            .flat_map(|service| state.tasks_of_service(*service))
            .cloned()
            .collect();
        let heard = progress(&self.api, tasks.iter().map(|task| task.id));
        for task in &tasks {
            if heard.contains_key(&task.id) && heard.get(&task.id) != self.told.get(&task.id) {
                self.send(self.upto, What::Task(task_row(&state, task, &heard)))
                    .await?;
            }
        }
        self.told = heard;
        Ok(())
    }

    async fn send(&self, index: u64, what: What) -> Result<(), Gone> {
        self.send_with(index, what, None).await
    }

    async fn send_with(
        &self,
        index: u64,
        what: What,
        before: Option<Box<wire::WatchEvent>>,
    ) -> Result<(), Gone> {
        self.out
            .send(Ok(wire::WatchEvent {
                index,
                at_ms: self.api.inner.machine.time_of(index).unwrap_or_default().as_ms(),
                what: Some(what),
                before,
                ..Default::default()
            }))
            .await
            .map_err(|_| Gone)
    }
}

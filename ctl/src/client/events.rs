//! The watch stream behind `shoal events`: cluster changes in order, each with the object's previous state.

use shoal_proto::cluster::ClusterSpec;
use shoal_proto::config::Config;
use shoal_proto::network::Network;
use shoal_proto::node::Node;
use shoal_proto::secret::Secret;
use shoal_proto::service::Service;
use shoal_proto::stack::Stack;
use shoal_proto::time::Timestamp;
use shoal_proto::volume::Volume;
use shoal_proto::wire::{self, watch_event::What};
use tonic::Streaming;

use super::rows::{read, task_row};
use super::{Cluster, ContentKind, ContentRow, TaskRow};

/// The object kinds to watch. Revisions are omitted because the service events cover them.
const KINDS: [&str; 9] = [
    "node", "service", "task", "network", "secret", "config", "volume", "stack", "cluster",
];

/// An object's state before or after a change.
#[derive(Debug, Clone)]
pub enum Thing {
    /// A node.
    Node(Box<Node>),
    /// A service.
    Service(Box<Service>),
    /// A task.
    Task(Box<TaskRow>),
    /// A network.
    Network(Box<Network>),
    /// A secret or a config.
    Content(ContentKind, Box<ContentRow>),
    /// A named volume.
    Volume(Box<Volume>),
    /// A stack.
    Stack(Box<Stack>),
    /// The cluster settings.
    Rules(Box<ClusterSpec>),
}

/// An item of the watch stream.
#[derive(Debug, Clone)]
pub enum News {
    /// An object was created, updated or removed.
    Changed {
        /// The previous state, or `None` if the object was created.
        before: Option<Thing>,
        /// The new state, or `None` if the object was removed.
        after: Option<Thing>,
    },
    /// The manager observed a leader election or a health change.
    Notice {
        /// `cluster` or `service`.
        kind: String,
        /// The object's name.
        name: String,
        /// The one-word event name that filters match.
        event: String,
        /// A description of the event.
        message: String,
    },
    /// Events up to this time are no longer retained. Sent first when a watch starts from the oldest event.
    Discarded(Timestamp),
    /// The watch missed events that are no longer retained.
    Missed,
    /// The watch has caught up with the current state.
    Current,
}

/// The starting point of a watch.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Begin {
    /// At the current state.
    Now,
    /// After this Raft index.
    After(u64),
    /// At the oldest retained event.
    Oldest,
}

/// An open watch stream.
pub struct Events(Streaming<wire::WatchEvent>);

impl Cluster {
    /// Opens a watch stream.
    ///
    /// # Errors
    /// Fails if no manager responds.
    pub async fn events(&mut self, from: Begin) -> anyhow::Result<Events> {
        let request = wire::WatchRequest {
            since: match from {
                Begin::After(index) => index,
                Begin::Now | Begin::Oldest => 0,
            },
            kinds: KINDS.map(str::to_owned).to_vec(),
            service_ids: Vec::new(),
            before: true,
            oldest: from == Begin::Oldest,
            notices: true,
        };
        // Skips the compatibility check: a manager that ignores `notices` still sends all other events.
        self.call_with_retries(request, async |c, r| c.watch(r).await)
            .await
            .map(Events)
    }
}

impl Events {
    /// Returns the next item with its Raft index and time. Returns `None` if the connection was lost; the
    /// caller should then reopen the watch after the last index.
    ///
    /// # Errors
    /// Fails if the event cannot be decoded.
    pub async fn next(&mut self) -> anyhow::Result<Option<(u64, Option<Timestamp>, News)>> {
        let Ok(Some(event)) = self.0.message().await else {
            return Ok(None);
        };
        let before = match event.before {
            Some(before) => before.what.map(thing).transpose()?.flatten(),
            None => None,
        };
        let at = (event.at_ms > 0).then(|| Timestamp::from_ms(event.at_ms));
        if let Some(wire::Notice {
            kind,
            name,
            event: word,
            message,
        }) = event.notice
        {
            return Ok(Some((
                event.index,
                at,
                News::Notice {
                    kind,
                    name,
                    event: word,
                    message,
                },
            )));
        }
        let news = match event.what {
            _ if event.discarded_until_ms > 0 => {
                News::Discarded(Timestamp::from_ms(event.discarded_until_ms))
            }
            Some(What::Current(_)) | None => News::Current,
            Some(What::Resync(_)) => News::Missed,
            Some(what) => News::Changed {
                before,
                after: thing(what)?,
            },
        };
        Ok(Some((event.index, at, news)))
    }
}

fn thing(what: What) -> anyhow::Result<Option<Thing>> {
    Ok(Some(match what {
        What::Node(node) => Thing::Node(Box::new(read(node)?)),
        What::Service(service) => Thing::Service(Box::new(read(service)?)),
        What::Task(task) => Thing::Task(Box::new(task_row(task)?)),
        What::Network(network) => Thing::Network(Box::new(read(network)?)),
        What::Secret(secret) => {
            Thing::Content(ContentKind::Secret, Box::new(read::<_, Secret>(secret)?.into()))
        }
        What::Config(config) => {
            Thing::Content(ContentKind::Config, Box::new(read::<_, Config>(config)?.into()))
        }
        What::Volume(volume) => Thing::Volume(Box::new(read(volume)?)),
        What::Stack(stack) => Thing::Stack(Box::new(read(stack)?)),
        What::Cluster(spec) => Thing::Rules(Box::new(read(spec)?)),
        What::Revision(_) | What::Deleted(_) | What::Resync(_) | What::Current(_) => return Ok(None),
    }))
}

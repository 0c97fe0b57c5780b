//! What changed in the cluster, one thing after the other, with how each was before.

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

/// Kinds that are told; revisions are told by the services that run them.
const KINDS: [&str; 9] = [
    "node", "service", "task", "network", "secret", "config", "volume", "stack", "cluster",
];

/// One thing as it is or was.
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
    /// The cluster's rules.
    Rules(Box<ClusterSpec>),
}

/// What comes of watching.
#[derive(Debug, Clone)]
pub enum News {
    /// Something was made, changed or removed.
    Changed {
        /// As it was; none for what is new.
        before: Option<Thing>,
        /// As it is; none for what is gone.
        after: Option<Thing>,
    },
    /// The manager observed an election or a change of health.
    Notice {
        /// `cluster` or `service`.
        kind: String,
        /// The object's name.
        name: String,
        /// One word, for filters.
        event: String,
        /// The event in words.
        message: String,
    },
    /// Events up to this time are no longer kept. Comes first in a watch from the oldest event.
    Discarded(Timestamp),
    /// What happened before this is not kept any more.
    Missed,
    /// Nothing more happened up to now.
    Current,
}

/// Where a watch begins.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Begin {
    /// Now.
    Now,
    /// After this Raft index.
    After(u64),
    /// With the oldest event that is kept.
    Oldest,
}

/// An open watch.
pub struct Events(Streaming<wire::WatchEvent>);

impl Cluster {
    /// Begins to watch.
    ///
    /// # Errors
    /// When no manager answers.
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
        // A manager that ignores `notices` still sends every other event.
        self.call_with_retries(request, async |c, r| c.watch(r).await)
            .await
            .map(Events)
    }
}

impl Events {
    /// What comes next, with its Raft index and time; none when the manager is gone: watch again after the last index.
    ///
    /// # Errors
    /// When the answer is not understood.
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

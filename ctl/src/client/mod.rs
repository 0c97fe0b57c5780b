//! The cluster as the commands see it: domain types in and out, the wire kept inside.
//!
//! A call that finds no leader, or whose manager went away, is asked again of another manager for as long as an election
//! may take. Writing calls carry a request id, so that asking again never does a thing twice.

mod backup;
mod connect;
mod content;
pub(crate) mod diagnosis;
mod events;
pub(crate) mod exec;
#[cfg(test)]
pub(crate) mod house_test;
mod image;
mod keys;
mod names;
mod node;
mod race;
mod retry;
mod rows;
mod service;
pub(crate) mod simulate;
mod stack;
mod stack_rows;
pub(crate) mod usage;
pub(crate) mod volume;
mod watch;
pub(crate) mod why;

pub use connect::{LOCAL_SOCKET, Target};
pub use events::{Begin, Events, News, Thing};
pub use image::LocalImage;
pub use keys::{CaStatus, LockChange};
pub use names::{Name, Named};
pub use node::{NodeUpdate, TokenKind};
pub use rows::{
    ClusterStatus, ContentKind, ContentRow, ContentUser, Created, Holds, JoinToken, ManagerRow, NetworkRow,
    NodeRow, PausedRestore, RegistryRow, ServiceDetail, ServiceRow, StackRow, TaskRow,
};
pub use service::{LogLine, LogOptions, Rollback};
use shoal_proto::level;
use shoal_proto::wire::{self, control_client::ControlClient};
pub use stack::{DeployOrder, Extent, Presence};
pub use stack_rows::{ImagePulled, SpecNames, StackChange, StackDeployed, StackRevisionDetail};
use tonic::metadata::MetadataMap;
use tonic::service::interceptor::InterceptedService;
use tonic::transport::Channel;
use tonic::{Code, Status};
pub use watch::Changes;

use crate::exit::{Ends, Exit};

/// In the metadata of a stale answer: for how long its manager has known of no leader or had no room, milliseconds.
const AGE: &str = "shoal-age-ms";

/// How fresh an answer must be.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum Freshness {
    /// Holds everything that was acknowledged before the question.
    #[default]
    Newest,
    /// Whatever the manager that is asked has, even while nobody leads.
    Stale,
    /// As stale, from whoever answers first: asked once, with nothing told and nothing kept.
    Glimpse,
}

impl Freshness {
    const fn is_stale(self) -> bool {
        matches!(self, Self::Stale | Self::Glimpse)
    }
}

/// A cluster that answered.
#[derive(Clone)]
pub struct Cluster {
    target: Target,
    /// Where the manager is that answered; none for the local socket.
    address: Option<String>,
    /// All managers, as last told.
    managers: String,
    channel: Channel,
    control: Control,
    freshness: Freshness,
    paused: bool,
    /// Whether a call has succeeded.
    has_responded: bool,
    /// Whether slow calls go unreported.
    is_quiet: bool,
}

type Control = ControlClient<InterceptedService<Channel, Announce>>;
type Announce = fn(tonic::Request<()>) -> Result<tonic::Request<()>, Status>;

/// In the metadata of every answer: host:port of all managers, with commas between.
const MANAGERS: &str = "shoal-managers";

/// Credentials for a registry, to be used once or kept.
#[derive(Clone, PartialEq, Eq)]
pub struct Credential {
    /// `registry.example:5000`.
    pub host: String,
    /// Who.
    pub username: String,
    /// Password or token.
    pub password: String,
}

impl From<Credential> for wire::RegistryCredential {
    fn from(credential: Credential) -> Self {
        Self {
            host: credential.host,
            username: credential.username,
            password: credential.password,
        }
    }
}

impl Cluster {
    /// Connects to a manager of the cluster that is meant.
    ///
    /// # Errors
    /// When none answers.
    pub async fn connect(target: Target, freshness: Freshness) -> anyhow::Result<Self> {
        let reached = match freshness {
            Freshness::Glimpse => target.glimpse().await?,
            Freshness::Newest | Freshness::Stale => target.connect(None).await?,
        };
        Ok(Self {
            target,
            address: reached.address,
            managers: String::new(),
            control: client(reached.channel.clone()),
            channel: reached.channel,
            freshness,
            paused: false,
            has_responded: false,
            is_quiet: false,
        })
    }

    /// Whether the last response said that scheduling is paused after a restore.
    #[must_use]
    pub const fn is_paused(&self) -> bool {
        self.paused
    }

    /// Stops reporting slow calls on standard error.
    pub const fn be_quiet(&mut self) {
        self.is_quiet = true;
    }

    /// Calls a method, unless the request has a field that the cluster's managers might ignore.
    async fn call<Q, A, F>(&mut self, request: Q, method: F) -> anyhow::Result<A>
    where
        Q: Clone + prost::Name,
        F: AsyncFn(&mut Control, Q) -> Result<tonic::Response<A>, Status>,
    {
        if wire::schema::newer_field(&request, level::FIRST).is_some() {
            let cluster_level = u32::try_from(self.brief_status().await?.level).unwrap_or(u32::MAX);
            if let Some(field) = wire::schema::newer_field(&request, cluster_level) {
                let feature = format!("the setting {}", field.path);
                return Err(Ends::with(
                    Exit::Refused,
                    level::upgrade_needed(&feature, field.level),
                ));
            }
        }
        self.call_with_retries(request, method).await
    }

    /// For calls with a stream, which are made once: nothing is repeated that may have begun to do something. Whoever answers
    /// this has a leader.
    async fn find_leader(&mut self) -> anyhow::Result<()> {
        self.newest_index().await.map(drop)
    }

    /// The index of the newest change.
    ///
    /// # Errors
    /// When no manager leads.
    pub async fn newest_index(&mut self) -> anyhow::Result<u64> {
        Ok(self.brief_status().await?.index)
    }

    async fn brief_status(&mut self) -> anyhow::Result<wire::ClusterStatus> {
        let request = wire::GetClusterStatusRequest {
            stale: false,
            brief: true,
        };
        self.call_with_retries(request, async |c, r| c.get_cluster_status(r).await)
            .await
    }

    fn hear_of_managers(&mut self, metadata: &MetadataMap) {
        let told = metadata.get(MANAGERS).and_then(|told| told.to_str().ok());
        if let Some(told) = told.filter(|told| *told != self.managers) {
            self.target.keep_managers(told, self.address.as_deref());
            self.managers = told.to_owned();
        }
    }
}

fn client(channel: Channel) -> Control {
    /// Largest answer: a list of a hundred thousand tasks.
    const ANSWER_BYTES_MAX: usize = 64 << 20;
    let announce: Announce = |mut request| {
        request
            .metadata_mut()
            .insert(wire::LEVEL_METADATA, level::CURRENT.into());
        Ok(request)
    };
    ControlClient::with_interceptor(channel, announce).max_decoding_message_size(ANSWER_BYTES_MAX)
}

/// A manager that went away shows as a broken transport, which tonic calls `Unknown` or `Cancelled`.
fn may_ask_again(status: &Status) -> bool {
    match status.code() {
        Code::Unavailable => true,
        Code::Unknown | Code::Cancelled | Code::Internal => std::error::Error::source(status).is_some(),
        _ => false,
    }
}

const NO_SUCH_CALL: &str = "the manager that answers does not serve this: it belongs to no cluster yet (`shoal-manager \
                            status` says so; `shoal-manager init` founds one, `shoal-manager join ADDR --token T` joins \
                            one), it is locked (`shoal-manager unlock`), or it is of another version than this \
                            program (`shoal --version`)";

/// How managers since 0.1.0 refuse a method that they do not know.
const UNKNOWN_METHOD: &str = "the call is not in the call table";

/// What to tell of a call that failed, with the exit code it deserves.
fn explain(status: &Status) -> anyhow::Error {
    let message = status.message().to_owned();
    match status.code() {
        Code::Unavailable => Ends::with(Exit::NoManager, message),
        // Whoever waits for an order serves nothing else, and says so in no words.
        Code::Unimplemented if message.is_empty() => Ends::with(Exit::NoManager, NO_SUCH_CALL),
        _ if message.contains(UNKNOWN_METHOD) => Ends::with(
            Exit::Refused,
            format!(
                "a manager is too old for this command: install Shoal {} on every manager (`shoal version` lists them)",
                level::VERSION
            ),
        ),
        Code::OutOfRange => Ends::with(Exit::StalePlan, message),
        Code::DeadlineExceeded => Ends::with(Exit::TimedOut, message),
        _ if may_ask_again(status) => {
            Ends::with(Exit::NoManager, format!("the manager went away: {message}"))
        }
        _ => Ends::with(Exit::Refused, message),
    }
}

//! The dashboard's copy of the cluster, which all tabs share.
//!
//! ```text
//! Watch stream ---> tasks and recent events ---------------+
//!       |                                                  +--> Snapshot --> pages
//!       +---------> OutdatedRows --> filtered list calls --+
//! status probe -------^
//! ```
//!
//! The managers compute health, so an event only marks the rows that it concerns, and the mirror reads those again. A
//! manager that is cut off keeps its watches open, so the data counts as current only while the leader responds to a
//! probe and the watch reaches the leader's index. After any failure, the mirror starts over on another manager.

mod cache;
mod mirror;
mod outdated;
mod snapshot;

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::rc::Rc;
use std::time::Duration;

use anyhow::Result;
use futures::future::{FutureExt as _, LocalBoxFuture, Shared};
use shoal_proto::time::Timestamp;
use tokio::sync::watch;
use tokio::time::{Instant, sleep, timeout, timeout_at};

use self::cache::ReadCache;
use self::mirror::ClusterMirror;
pub(crate) use self::snapshot::Snapshot;
use shoal_client::api::{ClusterClient, Freshness, OperatorRow};
use shoal_client::clock;
use shoal_client::exit::{self, Exit, ExitError};
use shoal_client::session::Session;

/// Unconfirmed data is stale after this time, even if no call has failed yet. It spans two probes and two keepalives.
const CONFIRMATION_AGE_MAX_MS: u64 = 6_000;
/// Timeout of a probe. A manager waits up to 4 seconds for an election.
const PROBE_TIMEOUT: Duration = Duration::from_secs(5);
/// How long a page waits for a read. A slower read continues, and the page is rendered again when it ends.
const PAGE_WAIT: Duration = Duration::from_millis(400);
/// Longer than the leader waits for the volumes of a dead node.
const PAGE_READ_TIMEOUT: Duration = Duration::from_secs(15);
/// A little less than the shortest interval of the usage samples, each of which has the pages rendered.
const MEASUREMENT_AGE_MAX: Duration = Duration::from_secs(4);
const RECONNECT_DELAY_MIN: Duration = Duration::from_millis(250);
const RECONNECT_DELAY_MAX: Duration = Duration::from_secs(4);
/// The mirror gives up after this many denials in a row, because each one adds an audit record.
const DENIALS_MAX: u32 = 3;
const WAITING_MESSAGE: &str = "waiting for the manager to respond";

/// Completes when a read ends, or has taken `PAGE_WAIT`.
type ReadWait = Shared<LocalBoxFuture<'static, ()>>;

/// Why the data may be out of date, and by how much.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Staleness {
    pub(crate) reason: String,
    pub(crate) age_ms: u64,
}

/// A handle to the mirrored cluster.
#[derive(Clone)]
pub(crate) struct LiveCluster {
    state: Rc<RefCell<LiveState>>,
    cache: Rc<ReadCache>,
    running_reads: Rc<RefCell<BTreeMap<String, ReadWait>>>,
    changes: watch::Sender<()>,
}

struct LiveState {
    client: ClusterClient,
    snapshot: Rc<Snapshot>,
    /// The snapshot has every change up to this time. It is wall-clock time, which also passes while a laptop sleeps.
    confirmed_at: Timestamp,
    /// The reason why no mirror is running.
    outage: Option<anyhow::Error>,
    /// The last denial of a mirror. It outlasts other outages, and ends when a mirror runs again.
    denial: Option<String>,
}

impl LiveCluster {
    /// Reads the cluster, and follows it in a task of the current `LocalSet`.
    ///
    /// Fails if no manager responds or the operator has no access. It needs no quorum.
    pub(crate) async fn start(session: &Session) -> Result<Self> {
        let session = Session {
            freshness: Freshness::Linearizable,
            ..session.clone()
        };
        let mut client = session.cluster().await?;
        client.set_quiet();
        let now = clock::now();
        let (snapshot, mirror, outage) = match ClusterMirror::open(&client).await {
            Ok(mirror) => (mirror.snapshot(), Some(mirror), None),
            Err(error) if exit::from_error(&error) == Exit::NoManager => {
                // Only the leader reports the operator's role.
                let snapshot = ClusterMirror::read_stale(&client, OperatorRow::default()).await?;
                (snapshot, None, Some(error))
            }
            Err(error) => return Err(error),
        };
        let state = LiveState {
            client,
            confirmed_at: Timestamp::from_ms(now.as_ms().saturating_sub(snapshot.status.age_ms)),
            snapshot: Rc::new(snapshot),
            outage,
            denial: None,
        };
        let live = Self {
            state: Rc::new(RefCell::new(state)),
            cache: Rc::default(),
            running_reads: Rc::default(),
            changes: watch::Sender::new(()),
        };
        tokio::task::spawn_local(live.clone().run(mirror));
        Ok(live)
    }

    /// Returns a client for reads, which are stale during an outage. It does not reconnect, so get one for each attempt.
    pub(crate) fn client(&self) -> ClusterClient {
        let freshness = match self.staleness() {
            Some(_) => Freshness::Stale,
            None => Freshness::Linearizable,
        };
        self.state.borrow().client.single_attempt(freshness)
    }

    /// Returns a client for actions, which retries through an election.
    pub(crate) fn writer(&self) -> ClusterClient {
        self.state.borrow().client.clone()
    }

    pub(crate) fn snapshot(&self) -> Rc<Snapshot> {
        Rc::clone(&self.state.borrow().snapshot)
    }

    /// Returns a receiver that fires whenever a page may render differently.
    pub(crate) fn changes(&self) -> watch::Receiver<()> {
        self.changes.subscribe()
    }

    /// Returns `None` while the snapshot is current. A silent connection changes the result without a notification.
    pub(crate) fn staleness(&self) -> Option<Staleness> {
        let state = self.state.borrow();
        let age_ms = clock::now().ms_since(state.confirmed_at);
        let reason = match &state.outage {
            Some(error) => format!("{error:#}"),
            None if age_ms > CONFIRMATION_AGE_MAX_MS => WAITING_MESSAGE.to_owned(),
            None => return None,
        };
        Some(Staleness { reason, age_ms })
    }

    /// Fails if the managers deny the operator's access. Pages must then show nothing that was read earlier.
    pub(crate) fn check_access(&self) -> Result<()> {
        match &self.state.borrow().denial {
            Some(denial) => Err(ExitError::with(Exit::Denied, denial.as_str())),
            None => Ok(()),
        }
    }

    /// Returns the result of `read`, which runs again only after a change. During an outage or a slow read, it
    /// returns the last value, and fails if there is none.
    pub(crate) async fn cached<T: 'static>(
        &self,
        key: &str,
        read: impl AsyncFnOnce(&mut ClusterClient) -> Result<T> + 'static,
    ) -> Result<Rc<T>> {
        if self.staleness().is_some()
            && let Some(value) = self.cache.last_value(key)
        {
            return Ok(value);
        }
        if self.cache.needs_read(key) {
            self.start_read(key, read).await;
        }
        self.cache.get(key)
    }

    /// Like [`Self::cached`], for a value that an agent measures, and that changes without an event.
    pub(crate) async fn measured<T: 'static>(
        &self,
        key: &str,
        read: impl AsyncFnOnce(&mut ClusterClient) -> Result<T> + 'static,
    ) -> Result<Rc<T>> {
        self.cache.expire(key, MEASUREMENT_AGE_MAX);
        self.cached(key, read).await
    }

    /// Starts a read in its own task, unless one is running for this key.
    fn start_read<T: 'static>(
        &self,
        key: &str,
        read: impl AsyncFnOnce(&mut ClusterClient) -> Result<T> + 'static,
    ) -> ReadWait {
        let mut running = self.running_reads.borrow_mut();
        if let Some(wait) = running.get(key) {
            return wait.clone();
        }
        let (live, own_key, deadline) = (self.clone(), key.to_owned(), Instant::now() + PAGE_WAIT);
        let task = tokio::task::spawn_local(async move {
            let mut client = live.client();
            let read = within(PAGE_READ_TIMEOUT, Box::pin(read(&mut client)));
            live.cache.store(&own_key, read).await;
            live.running_reads.borrow_mut().remove(&own_key);
            if Instant::now() >= deadline {
                live.notify();
            }
        });
        let wait = timeout_at(deadline, task).map(drop).boxed_local().shared();
        running.insert(key.to_owned(), wait.clone());
        wait
    }

    /// Marks all cached reads as outdated, and has the pages rendered again.
    pub(crate) fn invalidate(&self) {
        self.cache.invalidate();
        self.notify();
    }

    /// Has the pages rendered again.
    pub(super) fn notify(&self) {
        self.changes.send_replace(());
    }

    fn publish(&self, mut new: Snapshot) {
        let old = self.snapshot();
        // A new watch has yet to replay its history.
        if new.events.is_empty() {
            new.events.clone_from(&old.events);
        }
        if (&old.operator.role, &old.operator.stacks, &old.operator.grants)
            != (&new.operator.role, &new.operator.stacks, &new.operator.grants)
        {
            self.cache.clear();
        }
        if old.status.index != new.status.index
            || old.status.problems != new.status.problems
            || outdated::has_other_members(&old.status, &new.status)
        {
            self.cache.invalidate();
        }
        self.state.borrow_mut().snapshot = Rc::new(new);
        self.notify();
    }

    /// Alternates between following a manager and finding the next one.
    async fn run(self, mut mirror: Option<ClusterMirror>) {
        let (mut delay, mut denials) = (RECONNECT_DELAY_MIN, 0);
        while denials < DENIALS_MAX {
            if let Some(mirror) = mirror.take() {
                let started_at = Instant::now();
                self.report_outage(self.follow(mirror).await);
                denials = 0;
                if started_at.elapsed() > RECONNECT_DELAY_MAX {
                    delay = RECONNECT_DELAY_MIN;
                }
            }
            sleep(delay).await;
            delay = RECONNECT_DELAY_MAX.min(delay * 2);
            match self.reconnect().await {
                Ok(opened) => mirror = Some(opened),
                Err(error) if exit::from_error(&error) == Exit::Denied => {
                    denials += 1;
                    let message = format!("{error:#}; restart `shoal ui` once you have access");
                    self.report_outage(ExitError::with(Exit::Denied, message));
                }
                Err(error) => self.report_outage(error),
            }
        }
    }

    fn report_outage(&self, error: anyhow::Error) {
        if exit::from_error(&error) == Exit::Denied {
            self.cache.clear();
            self.state.borrow_mut().denial = Some(format!("{error:#}"));
        }
        self.state.borrow_mut().outage = Some(error);
        self.notify();
    }

    /// Publishes the mirror's changes until it fails.
    async fn follow(&self, mut mirror: ClusterMirror) -> anyhow::Error {
        self.state.borrow_mut().outage = None;
        self.state.borrow_mut().denial = None;
        loop {
            self.state.borrow_mut().confirmed_at = mirror.confirmed_at();
            match mirror.advance().await {
                Ok(true) => self.publish(mirror.snapshot()),
                Ok(false) if self.cache.take_due_retry() => self.notify(),
                Ok(false) => {}
                Err(error) => return error,
            }
        }
    }

    /// Opens a mirror on another manager, if there is one.
    async fn reconnect(&self) -> Result<ClusterMirror> {
        let mut client = self.writer();
        client.switch_manager().await?;
        self.state.borrow_mut().client = client.clone();
        let opened = ClusterMirror::open(&client).await;
        match &opened {
            Ok(mirror) => {
                self.publish(mirror.snapshot());
                self.invalidate();
            }
            // The first error explains the outage, whether or not a stale read works.
            Err(error) if exit::from_error(error) == Exit::NoManager => {
                _ = self.show_lost_quorum(&client).await
            }
            Err(_) => {}
        }
        opened
    }

    /// Publishes the state of a manager without a quorum, unless it is already shown or older than the snapshot.
    async fn show_lost_quorum(&self, client: &ClusterClient) -> Result<()> {
        let mut reader = client.single_attempt(Freshness::Stale);
        let status = within(PROBE_TIMEOUT, reader.status_without_health()).await?;
        let shown = self.snapshot();
        let is_shown = shown.status.quorum_lost && status.index == shown.status.index;
        if status.quorum_lost && status.index >= shown.status.index && !is_shown {
            self.publish(ClusterMirror::read_stale(client, shown.operator.clone()).await?);
        }
        Ok(())
    }
}

/// Limits the duration of a call.
pub(super) async fn within<T>(limit: Duration, call: impl Future<Output = Result<T>>) -> Result<T> {
    timeout(limit, call).await.unwrap_or_else(|_| {
        let message = format!("the manager did not respond within {} s", limit.as_secs());
        Err(ExitError::with(Exit::NoManager, message))
    })
}

#[cfg(test)]
mod tests;

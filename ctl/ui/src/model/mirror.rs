//! Keeps a snapshot current over one connection. Each round collects events, and then reads the outdated rows.
//!
//! A list may be ahead of the watch, so an event can briefly set a task back. The task's later events correct that.

use std::collections::VecDeque;
use std::time::Duration;

use anyhow::{Context as _, Result, bail};
use shoal_client::api::{
    ClusterClient, EventStream, Freshness, NotFound, OperatorRow, ServiceRow, WatchItem, WatchStart,
    WatchedObject,
};
use shoal_client::clock;
use shoal_client::view::event::{EventDescriber, EventRow};
use shoal_proto::time::Timestamp;
use tokio::time::{Instant, timeout_at};

use super::outdated::{OutdatedRows, has_other_members};
use super::snapshot::Snapshot;
use super::{PROBE_TIMEOUT, within};

/// The limits of the time for which a round collects events. It grows with the cost of the last round's reads.
const WINDOW_MIN: Duration = Duration::from_millis(200);
const WINDOW_MAX: Duration = Duration::from_millis(600);
const PROBE_INTERVAL: Duration = Duration::from_secs(1);
/// How often an idle cluster's problems are read. Certificates expire and backups fall due without an event.
const STATUS_INTERVAL: Duration = Duration::from_secs(15);
/// Timeout of a round's reads, which may list every task over a slow link.
const READ_TIMEOUT: Duration = Duration::from_secs(60);
/// A watch that is behind the leader and delivers no change for this long is given up.
const STALL_TIMEOUT: Duration = Duration::from_secs(8);
const EVENTS_MAX: usize = 100;

pub(super) struct ClusterMirror {
    client: ClusterClient,
    stream: EventStream,
    snapshot: Snapshot,
    outdated: OutdatedRows,
    describer: EventDescriber,
    /// The events that are not in the snapshot yet, newest first.
    new_events: VecDeque<EventRow>,
    /// The first lists include all changes up to this index. The watch replays those only for the recent events.
    listed_index: u64,
    /// The watch has delivered all changes up to this index.
    watched_index: u64,
    /// The leader's index and the time of a probe, until the watch has reached that index.
    unconfirmed: Option<(u64, Timestamp)>,
    confirmed_at: Timestamp,
    /// When the watch last delivered a change, or was level with the leader.
    progressed_at: Instant,
    probed_at: Instant,
    status_read_at: Instant,
    window: Duration,
}

impl ClusterMirror {
    /// Reads the cluster from the leader, and starts to watch it.
    pub(super) async fn open(client: &ClusterClient) -> Result<Self> {
        let mut client = client.single_attempt(Freshness::Linearizable);
        let operator = within(PROBE_TIMEOUT, client.who_am_i()).await?;
        within(READ_TIMEOUT, Box::pin(Self::load(client, operator))).await
    }

    /// Reads the connected manager's own state and events once.
    pub(super) async fn read_stale(client: &ClusterClient, operator: OperatorRow) -> Result<Snapshot> {
        let read = async {
            let mut mirror = Self::load(client.single_attempt(Freshness::Stale), operator).await?;
            while mirror.watched_index < mirror.listed_index {
                mirror.collect_events().await?;
            }
            Ok(mirror.snapshot)
        };
        within(READ_TIMEOUT, Box::pin(read)).await
    }

    async fn load(mut client: ClusterClient, operator: OperatorRow) -> Result<Self> {
        let confirmed_at = clock::now();
        // The watch opens first, so that it starts no later than the lists.
        let stream = client.events(WatchStart::Oldest).await?;
        let mut snapshot = Snapshot::new(client.status_without_spare().await?, operator);
        read_rows(&mut client, &mut snapshot, OutdatedRows::all_lists()).await?;
        let now = Instant::now();
        Ok(Self {
            client,
            stream,
            outdated: OutdatedRows::default(),
            describer: EventDescriber::new(&snapshot.nodes),
            new_events: VecDeque::new(),
            listed_index: snapshot.status.index,
            watched_index: 0,
            snapshot,
            unconfirmed: None,
            confirmed_at,
            progressed_at: now,
            probed_at: now,
            status_read_at: now,
            window: WINDOW_MIN,
        })
    }

    pub(super) fn snapshot(&self) -> Snapshot {
        self.snapshot.clone()
    }

    /// Returns the time up to which the snapshot has every change.
    pub(super) const fn confirmed_at(&self) -> Timestamp {
        self.confirmed_at
    }

    /// Runs one round, and returns whether the snapshot may have changed. The mirror is unusable after an error.
    pub(super) async fn advance(&mut self) -> Result<bool> {
        let has_new_events = self.collect_events().await?;
        let is_behind = self
            .unconfirmed
            .is_some_and(|(index, _)| index > self.watched_index);
        if !is_behind {
            self.progressed_at = Instant::now();
        } else if self.progressed_at.elapsed() > STALL_TIMEOUT {
            bail!("the connected manager is behind the leader");
        }
        if self.probed_at.elapsed() >= PROBE_INTERVAL {
            within(PROBE_TIMEOUT, self.probe()).await?;
        }
        let is_outdated = self.outdated != OutdatedRows::default();
        let started_at = Instant::now();
        within(READ_TIMEOUT, Box::pin(self.refresh())).await?;
        self.window = (started_at.elapsed() * 4).clamp(WINDOW_MIN, WINDOW_MAX);
        let current_index = self.watched_index.max(self.listed_index);
        if let Some((_, at)) = self.unconfirmed.take_if(|(index, _)| *index <= current_index) {
            self.confirmed_at = at;
        }
        Ok(is_outdated || has_new_events)
    }

    /// Applies the watch's items for one window, and returns whether the recent events have changed.
    async fn collect_events(&mut self) -> Result<bool> {
        let deadline = Instant::now() + self.window;
        while Instant::now() < deadline
            && let Ok(next) = timeout_at(deadline, self.stream.next()).await
        {
            let (index, at, item) = next?.context("lost the connection to the manager")?;
            self.apply(index, at, item)?;
            // The web server runs on the same thread.
            tokio::task::coop::consume_budget().await;
        }
        if self.watched_index < self.listed_index || self.new_events.is_empty() {
            return Ok(false);
        }
        while let Some(mut row) = self.new_events.pop_back() {
            self.describer.replace_node_ids(&mut row);
            self.snapshot.events.push_front(row);
        }
        self.snapshot.events.truncate(EVENTS_MAX);
        Ok(true)
    }

    fn apply(&mut self, index: u64, at: Option<Timestamp>, item: WatchItem) -> Result<()> {
        match item {
            WatchItem::Changed { before, after } => {
                self.progressed_at = Instant::now();
                if index > self.listed_index {
                    self.apply_change(before.as_ref(), after.as_ref());
                }
                for row in self.describer.describe(before.as_ref(), after, at) {
                    self.new_events.push_front(row);
                }
            }
            WatchItem::Notice(notice) => {
                if index >= self.listed_index {
                    self.outdated.status = true;
                    self.outdated
                        .mark_named(&self.snapshot, &notice.kind, &notice.name);
                }
                self.new_events.push_front(EventRow::from_notice(notice, at));
            }
            WatchItem::CaughtUp => self.watched_index = index,
            WatchItem::Discarded(_) => {}
            WatchItem::Missed => bail!("the dashboard missed changes, and is reading the cluster again"),
        }
        self.new_events.truncate(EVENTS_MAX);
        Ok(())
    }

    fn apply_change(&mut self, before: Option<&WatchedObject>, after: Option<&WatchedObject>) {
        self.outdated.mark_change(&self.snapshot, before, after);
        match (before, after) {
            (_, Some(WatchedObject::Task(row))) => self.snapshot.put_task(row.as_ref().clone()),
            (Some(WatchedObject::Task(row)), None) => self.snapshot.remove_task(&row.task),
            _ => {}
        }
    }

    /// Checks that the leader responds, and marks what has changed without an event. Operators, audit records, backups
    /// and certificates cannot be watched, but their changes raise the index.
    async fn probe(&mut self) -> Result<()> {
        self.probed_at = Instant::now();
        let at = clock::now();
        let status = self.client.status_without_health().await?;
        self.unconfirmed.get_or_insert((status.index, at));
        self.outdated.status |= status.index != self.snapshot.status.index
            || has_other_members(&self.snapshot.status, &status)
            || self.status_read_at.elapsed() >= STATUS_INTERVAL;
        self.outdated.mark_progress(&self.snapshot);
        Ok(())
    }

    async fn refresh(&mut self) -> Result<()> {
        let mut outdated = std::mem::take(&mut self.outdated);
        if outdated.status {
            let status = self.client.status_without_spare().await?;
            outdated.mark_status(&self.snapshot, &status);
            self.snapshot.operator = self.client.who_am_i().await?;
            (self.snapshot.status, self.status_read_at) = (status, Instant::now());
        }
        read_rows(&mut self.client, &mut self.snapshot, outdated).await
    }
}

/// Replaces the outdated rows. Tasks are removed only by events.
async fn read_rows(
    client: &mut ClusterClient,
    snapshot: &mut Snapshot,
    mut outdated: OutdatedRows,
) -> Result<()> {
    if let Some(filters) = outdated.nodes.filters("id") {
        snapshot
            .nodes
            .retain(|row| !outdated.nodes.contains(&row.node.id));
        snapshot.nodes.extend(client.nodes(filters).await?);
        snapshot
            .nodes
            .sort_by_cached_key(|row| (row.node.name().into_owned(), row.node.id));
    }
    if let Some(filters) = outdated.services.filters("id") {
        let rows = client.services(filters).await?;
        let has_new_health = |row: &ServiceRow| {
            let old = snapshot.service(&row.service.name);
            old.is_none_or(|old| old.status.health != row.status.health)
        };
        outdated.stacks |= rows
            .iter()
            .filter(|row| !row.stack.is_empty())
            .any(has_new_health);
        snapshot
            .services
            .retain(|row| !outdated.services.contains(&row.service.id));
        snapshot.services.extend(rows);
        snapshot
            .services
            .sort_by_cached_key(|row| row.service.name.clone());
    }
    if outdated.stacks {
        snapshot.stacks = client.stacks(Vec::new()).await?;
        snapshot.stacks.sort_by_cached_key(|row| row.stack.name.clone());
    }
    let selections = [
        outdated.tasks_of.filters("service"),
        outdated.starting_tasks.filters("id"),
    ];
    for filters in selections.into_iter().flatten() {
        let rows = match client.map_tasks(filters, std::convert::identity).await {
            // One of the services has just been removed.
            Err(error) if error.is::<NotFound>() => {
                client.map_tasks(Vec::new(), std::convert::identity).await?
            }
            rows => rows?,
        };
        rows.into_iter().for_each(|row| snapshot.put_task(row));
    }
    Ok(())
}

//! Notices: events that are not in the Raft log, namely elections, quorum loss and health changes of services,
//! routes and backups. Each manager observes them independently and keeps the newest in memory for `shoal events`.

use std::collections::{BTreeMap, VecDeque};
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use prost::Message as _;
use shoal_core::state::State;
use shoal_core::status::ClusterHealth;
use shoal_proto::object::health::{HealthState, Problem};
use shoal_proto::wire;

use super::read::ReadView;
use super::{Api, managers};

/// Interval between two evaluations of the cluster's health.
const INTERVAL: Duration = Duration::from_secs(2);
/// The same interval for a healthy cluster whose state does not change.
const IDLE_INTERVAL: Duration = Duration::from_secs(60);
/// Maximum number and encoded size of the notices that a manager keeps.
const NOTICES_MAX: usize = 2_000;
const NOTICES_BYTES_MAX: usize = 1024 * 1024;

/// A bounded queue of the newest notices, numbered from zero.
#[derive(Debug, Default)]
pub(crate) struct Notices(Mutex<NoticeQueue>);

#[derive(Debug, Default)]
struct NoticeQueue {
    /// The number of notices dropped from the front, which is also the number of the oldest one kept.
    discarded: usize,
    events: VecDeque<wire::WatchEvent>,
    /// The encoded size of `events`.
    bytes: usize,
    leader_changes: u64,
}

impl NoticeQueue {
    /// Appends an event, and drops the oldest ones while the queue is over a limit.
    fn push(&mut self, event: wire::WatchEvent) {
        self.bytes += event.encoded_len();
        self.events.push_back(event);
        while (self.events.len() > NOTICES_MAX || self.bytes > NOTICES_BYTES_MAX)
            && let Some(oldest) = self.events.pop_front()
        {
            self.bytes -= oldest.encoded_len();
            self.discarded += 1;
        }
    }
}

impl Notices {
    fn lock(&self) -> MutexGuard<'_, NoticeQueue> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Adds a notice about the object with this kind and name.
    fn push(&self, view: &ReadView, (kind, name): (&str, &str), event: &str, message: String) {
        let notice = wire::Notice {
            kind: kind.to_owned(),
            name: name.to_owned(),
            event: event.to_owned(),
            message,
        };
        self.lock().push(wire::WatchEvent {
            index: view.index(),
            at_ms: crate::clock::system_now().as_ms(),
            notice: Some(notice),
            ..Default::default()
        });
    }

    /// Returns the number of the first notice that was recorded at a state index above `index`.
    pub(super) fn first_after(&self, index: u64) -> usize {
        let queue = self.lock();
        queue.discarded + queue.events.partition_point(|event| event.index <= index)
    }

    /// Returns the notices from number `next` on that were recorded at or before `index`, and advances `next`
    /// past them.
    pub(super) fn take(&self, next: &mut usize, index: u64) -> Vec<wire::WatchEvent> {
        let queue = self.lock();
        let first = next.saturating_sub(queue.discarded);
        let events: Vec<_> = queue
            .events
            .iter()
            .skip(first)
            .take_while(|event| event.index <= index)
            .cloned()
            .collect();
        *next = queue.discarded + first + events.len();
        events
    }

    /// Returns the number of elections that this manager has seen since it started.
    pub(super) fn leader_changes(&self) -> u64 {
        self.lock().leader_changes
    }
}

/// The results of the previous evaluation, for detecting changes.
#[derive(Default)]
struct LastObservation {
    /// The term and the leader's Raft id.
    leader: Option<(u64, u64)>,
    quorum_lost: bool,
    /// The health of each object that has a problem or has yet to recover from one, by kind and name.
    problems: BTreeMap<(String, String), HealthState>,
    /// The index of the state that `problems` was derived from.
    index: u64,
    evaluated_at: Option<Instant>,
}

/// Records notices until the API stops.
pub(crate) async fn observe(api: Api) {
    let mut leadership = api.store.raft.leadership();
    let mut observed = LastObservation::default();
    loop {
        let view = api.local_view();
        observed.record_leader(&api, &view);
        // Evaluate only a state that is up to date. Without a state change, health changes only while a
        // problem exists, or as a certificate ages.
        let may_differ = view.index() != observed.index
            || !observed.problems.is_empty()
            || observed
                .evaluated_at
                .is_none_or(|at| at.elapsed() > IDLE_INTERVAL);
        if view.age_ms == Some(0) && may_differ {
            let reports = managers::reports(&api, &view);
            let evaluate = move || (view.status().cluster(&reports), view);
            if let Ok((health, view)) = tokio::task::spawn_blocking(evaluate).await {
                observed.record_problems(&api, &view, health);
            }
        }
        tokio::select! {
            () = tokio::time::sleep(INTERVAL) => {}
            Ok(()) = leadership.changed() => {}
            () = api.stop.cancelled() => return,
        }
    }
}

/// Returns whether the object exists, and is of a kind whose health changes leave no trace in the log.
fn has_notices(state: &State, kind: &str, name: &str) -> bool {
    match kind {
        "service" => state.service_named(name).is_some(),
        "route" => state.services_of_host(name).next().is_some(),
        "backup" => state.active_backup_series().any(|series| series.name == name),
        _ => false,
    }
}

impl LastObservation {
    /// Adds a notice if quorum was lost or a leader was elected since the last call.
    fn record_leader(&mut self, api: &Api, view: &ReadView) {
        let (raft, notices) = (&api.store.raft, &api.notices);
        let quorum_lost = raft.is_quorum_lost();
        if quorum_lost && !self.quorum_lost {
            tracing::warn!("{}", raft.no_quorum_error());
            notices.push(
                view,
                ("cluster", "quorum"),
                "no quorum",
                raft.no_quorum_error().to_string(),
            );
        }
        self.quorum_lost = quorum_lost;
        let leadership = raft.current_leadership();
        let Some(leader) = leadership
            .leader
            .filter(|leader| self.leader != Some((leadership.term, leader.raft_id)))
        else {
            return;
        };
        // Do not report the first leader that this manager sees, since it may have been elected long ago.
        if self.leader.replace((leadership.term, leader.raft_id)).is_some() {
            let node = leader.node.parse().ok().and_then(|id| view.state.node(id));
            let name = node.map_or_else(|| leader.address.clone(), |node| node.name().into_owned());
            notices.push(
                view,
                ("cluster", "leader"),
                "leader",
                format!("{name} is the leader, in term {}", leadership.term),
            );
            notices.lock().leader_changes += 1;
        }
    }

    /// Adds a notice for each service, route or backup whose health has changed or that has recovered. The leader also logs
    /// new problems of any kind of object.
    fn record_problems(&mut self, api: &Api, view: &ReadView, cluster: ClusterHealth) {
        let mut previous = std::mem::take(&mut self.problems);
        (self.index, self.evaluated_at) = (view.index(), Some(Instant::now()));
        for Problem { kind, name, health } in cluster.problems {
            let key = (kind.clone(), name.clone());
            if previous.remove(&key) != Some(health.state) {
                if health.state > HealthState::Unknown && api.store.raft.current_leadership().is_leader() {
                    tracing::warn!("{kind} {name} is {health}");
                }
                if has_notices(&view.state, &kind, &name) {
                    api.notices.push(
                        view,
                        (&kind, &name),
                        health.state.as_str(),
                        format!("is {health}"),
                    );
                }
            }
            self.problems.insert(key, health.state);
        }
        for Problem { kind, name, .. } in cluster.unsettled {
            self.problems.extend(previous.remove_entry(&(kind, name)));
        }
        // The entries that remain in `previous` are healthy.
        for (kind, name) in previous
            .into_keys()
            .filter(|(kind, name)| has_notices(&view.state, kind, name))
        {
            api.notices
                .push(view, (&kind, &name), "recovered", "has recovered".to_owned());
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn long_notices_displace_the_oldest() {
        let notices = Notices::default();
        for index in 1..=30 {
            let notice = wire::Notice {
                message: "x".repeat(NOTICES_BYTES_MAX / 10),
                ..Default::default()
            };
            notices.lock().push(wire::WatchEvent {
                index,
                notice: Some(notice),
                ..Default::default()
            });
        }
        let mut next = 0;
        let kept = notices.take(&mut next, 30).into_iter().map(|event| event.index);
        assert_eq!((Vec::from_iter(kept), next), (Vec::from_iter(22..=30), 30));
    }
}

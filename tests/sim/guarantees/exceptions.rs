//! The exceptions to G1: the stops of a last serving replica that the settings or a command require, or that the leader
//! decided before it could know better.

use super::application::Application;
use super::case::{Room, Storage};
use super::safety::{DRAIN_MS, FRESH_MS, REPORT_MS};
use super::trial::Trial;
use super::truth::{Phase, Replica};

impl Trial<'_> {
    /// Returns whether G1 has an exception for this stop.
    pub(super) fn may_interrupt(&self, stopped: &Replica) -> bool {
        let (case, desired) = (self.case, self.desired_replicas());
        let commanded_at = self.commands.last().copied().unwrap_or_default();
        let cannot_overlap = case.is_global || (desired == 1 && case.stops_first() && case.storage.is_some());
        let is_crash_looping = stopped.is_defective
            && self
                .replicas
                .iter()
                .any(|other| other.version == stopped.version && other.phase == Phase::Failed);
        // A preview, a standby replica or an ended canary gets no requests. The next release or a drain stops it at once.
        let is_obsolete = stopped.version != self.desired_version() || self.drained.contains(&stopped.host);
        let is_relieved = self.replicas.iter().any(|other| {
            let has_next_release = (stopped.version + 1..self.versions.len() - 1).contains(&other.version);
            other.routed_at > stopped.routed_at && (is_obsolete || has_next_release)
        });
        // A command ends a canary at once, in favour of old replicas whose host may not be marked down yet.
        let trusts_dead_host = case.release.is_some()
            && stopped.version != self.desired_version()
            && self.replicas.iter().any(|old| {
                old.phase == Phase::Lost
                    && old.version < stopped.version
                    && (old.since..old.since + DRAIN_MS).contains(&commanded_at)
            });
        let is_idle =
            case.release.is_some() && (is_relieved || stopped.routed_at + DRAIN_MS < self.world.now);
        // Until it has reconnected, a returning host may start a task that was given up while the host was down.
        let was_given_up = self
            .returned_at
            .get(&stopped.host)
            .is_some_and(|at| stopped.assigned_at < *at && self.world.now < at + FRESH_MS);
        // The update began in an outage, and the leader may have had no news of its end.
        let seems_down = self.was_down
            && self.world.now < self.blind_until.max(commanded_at + REPORT_MS)
            && stopped.assigned_at < commanded_at;
        // The stops of a scale to zero can arrive late, after a scale-up has followed it.
        let was_emptied = self
            .scaled
            .is_some_and(|(before, at)| before == 0 && stopped.assigned_at < at);
        // So can those of a drain, after the host has been activated again.
        let is_drained = self.drained.contains(&stopped.host)
            || (self.activated_at.get(&stopped.host))
                .is_some_and(|at| self.world.now < self.blind_until.max(at + REPORT_MS));
        desired == 0
            || was_emptied
            || self.was_marked_down(stopped.host)
            || seems_down
            || was_given_up
            || self.updates_all_at_once(stopped)
            || (is_drained && cannot_overlap)
            || self.is_parked()
            || self.was_parked(stopped)
            || is_crash_looping
            || is_idle
            || trusts_dead_host
            || (self.may_be_displaced() && self.rival_hosts().next().is_none())
    }

    /// Returns whether the stop is that of a parked service, which reaches the host only when it has found the new leader.
    pub(super) fn was_parked(&self, stopped: &Replica) -> bool {
        let mut later = self.versions.iter().skip(stopped.version + 1);
        self.case.may_park()
            && self.world.now < self.blind_until
            && later.any(|version| version.application == Application::WrongConstraint)
    }

    /// Returns whether the stop belongs to an update or rollback whose parallelism covers all replicas.
    fn updates_all_at_once(&self, stopped: &Replica) -> bool {
        let (case, desired) = (self.case, self.desired_replicas());
        let commanded_at = self.commands.last().copied().unwrap_or_default();
        // A global service has no replica on a host that was already down when its update or rollback began.
        let began = match self.is_rollback() {
            true => self.world.now,
            false => commanded_at,
        };
        let absent = self.lost_at.iter().filter(|(host, lost_at)| {
            let is_back = |at: &u64| at + DRAIN_MS < self.world.now;
            case.is_global
                && **lost_at + FRESH_MS < began
                && !self.drained.contains(host)
                && !self.returned_at.get(host).is_some_and(is_back)
        });
        // The stop may have been decided just before a scale-up.
        let earlier = self
            .scaled
            .filter(|(_, at)| self.world.now < self.blind_until.max(at + REPORT_MS));
        let replicas = earlier.map_or(desired, |(before, _)| desired.min(before)) - absent.count();
        // The update may have decided the stop just before the command or the failure that began the rollback.
        let failures = self.replicas.iter().filter(|other| other.phase == Phase::Failed);
        let began_at = failures.map(|failed| failed.since).fold(commanded_at, u64::max);
        // So may a service's own rollback, just before that of its stack chose another revision.
        let is_new = (self.service().rollout.as_ref().zip(self.world.cluster_now()))
            .is_some_and(|(rollout, now)| now < rollout.started_at + REPORT_MS);
        let precedes_rollback =
            self.is_rollback() && (is_new || self.world.now < began_at.max(self.blind_until) + REPORT_MS);
        // A rollback goes on beneath a release that follows it.
        let is_rolled_back = self.replicas.iter().any(|other| {
            other.slot == stopped.slot
                && (other.version < stopped.version || other.is_from_rollback)
                && other.phase == Phase::Assigned
        });
        (stopped.version != self.desired_version()
            || precedes_rollback
            || (case.release.is_some() && is_rolled_back))
            && (case.release.is_none() || self.is_rollback() || is_rolled_back)
            && replicas <= case.update.parallelism as usize
            && (case.stops_first() || case.room != Room::Spare || case.storage == Some(Storage::Volume))
    }

    /// Returns whether the managers took the host for dead until a moment ago, because it was slow to find a new leader.
    pub(super) fn was_marked_down(&self, host: usize) -> bool {
        let node = self.world.committed_state().node(self.world.agents[host].node);
        let is_new_status = node
            .zip(self.world.cluster_now())
            .is_some_and(|(node, now)| now < node.status.since + REPORT_MS);
        is_new_status && !self.lost_at.contains_key(&host)
    }
}

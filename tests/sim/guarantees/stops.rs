//! Checks G1 and G2. A stop is judged at the moment its entry commits, against the truth at that moment.

use std::collections::BTreeSet;

use shoal_proto::id::RevisionId;
use shoal_proto::object::service::SlotKey;
use shoal_proto::object::update::{FailureAction, UpdatePolicy};

use super::application::Application;
use super::case::{Room, Storage};
use super::exceptions::Exception;
use super::trial::{Trial, Verdict};
use super::truth::{FRESH_MS, Phase, RECONNECT_MS, REPORT_MS, Replica, Traffic};

impl Trial<'_> {
    /// Checks a serving replica whose stop has just committed.
    pub(super) fn check_stop(&mut self, index: usize) -> Verdict {
        let stopped = self.replicas[index].clone();
        let is_last = self.serving().all(|other| other.is_condemned);
        let shape = match (self.drained.contains(&stopped.host), self.is_outdated(&stopped)) {
            (true, _) => "G1: a drain stops the last serving replica",
            (_, true) => "G1: an update or rollback stops the last serving replica",
            _ => "G1: the last serving replica stops, although it is up to date",
        };
        let is_outage = self.unless(is_last, |trial| trial.excuse_outage(&stopped));
        self.forbid(is_outage, shape)?;
        self.check_budget(index)
    }

    fn is_outdated(&self, replica: &Replica) -> bool {
        replica.version != self.desired_version()
    }

    fn excuse_outage(&self, stopped: &Replica) -> Option<Exception> {
        let (case, desired) = (self.case, self.desired_replicas());
        let cannot_move = case.is_global || (desired == 1 && case.stops_first() && case.storage.is_some());
        Some(if desired == 0 {
            Exception::ScaledToZero
        } else if self.is_interrupting {
            Exception::Interrupted
        } else if self.replaces_at_once(stopped, desired) {
            Exception::UpdateWithoutOverlap
        } else if self.replaces_at_once(stopped, desired.saturating_sub(self.absent_hosts())) {
            Exception::OtherNodesDown
        } else if self.drained.contains(&stopped.host) && cannot_move {
            Exception::DrainWithoutOverlap
        } else if self.is_parked() {
            Exception::FitsNoNode
        } else if self.is_outdated(stopped) && self.continues_after_failure() {
            Exception::ContinuedAfterFailure
        } else if self.may_be_displaced() && self.rival_hosts().next().is_none() {
            Exception::Displaced
        } else if self.is_out_of_traffic(stopped) {
            Exception::OutOfTraffic
        } else if self.has_crossed_news(stopped) {
            Exception::TooRecent
        } else {
            return None;
        })
    }

    /// Returns whether the stop belongs to a stop-first update or rollback whose parallelism covers this many replicas.
    fn replaces_at_once(&self, stopped: &Replica, replicas: usize) -> bool {
        let case = self.case;
        let is_rolling = match case.release {
            None => self.is_outdated(stopped),
            // A rollback goes on beneath a release that follows it.
            Some(_) => self.replicas.iter().any(|other| {
                other.slot == stopped.slot
                    && (other.version < stopped.version || other.is_from_rollback)
                    && other.phase == Phase::Assigned
            }),
        };
        (is_rolling || (self.is_rollback() && self.is_outdated(stopped)))
            && replicas <= case.update.parallelism as usize
            && (case.stops_first() || case.room != Room::Spare || case.storage == Some(Storage::Volume))
    }

    /// Counts the hosts of a global service that were already gone when its update or rollback began.
    fn absent_hosts(&self) -> usize {
        let began = match self.is_rollback() {
            true => self.world.now,
            false => self.commanded_at,
        };
        let is_absent = |(host, lost_at): &(&usize, &u64)| {
            let is_back = |at: &u64| at + RECONNECT_MS < self.world.now;
            **lost_at + FRESH_MS < began
                && !self.drained.contains(host)
                && !self.returned_at.get(host).is_some_and(is_back)
        };
        let absent = self.lost_at.iter().filter(|_| self.case.is_global);
        absent.filter(is_absent).count()
    }

    fn continues_after_failure(&self) -> bool {
        let deadline_ms = self.case.update.progress_deadline_ms;
        let has_failed = |replica: &Replica| {
            replica.phase == Phase::Failed
                || replica.is_rejected
                || (replica.served_at.is_none()
                    && replica.assigned_at + deadline_ms <= self.world.now + REPORT_MS)
        };
        let mut updated = self.replicas.iter().filter(|replica| !self.is_outdated(replica));
        self.case.update.failure_action == FailureAction::Continue && updated.any(has_failed)
    }

    pub(super) fn is_out_of_traffic(&self, replica: &Replica) -> bool {
        self.case.release.is_some() && matches!(replica.traffic, Traffic::NotYet | Traffic::Relieved)
    }

    /// Returns whether the decision crossed the news that this replica serves, or that another one no longer does.
    fn has_crossed_news(&self, stopped: &Replica) -> bool {
        let is_recent = |at: u64| self.world.now < at + REPORT_MS;
        let has_just_ended = |other: &Replica| {
            let ended_at = match other.phase {
                Phase::Serving => self.absent_since(other.host),
                Phase::Failed | Phase::Lost => Some(other.since),
                _ => None,
            };
            other.served_at.is_some() && !other.is_condemned && ended_at.is_some_and(is_recent)
        };
        // A replica that has just ended an outage.
        let mut others = self.replicas.iter().filter(|other| other.task != stopped.task);
        let seems_down = is_recent(stopped.since)
            && others.all(|other| other.served_at.is_none() || other.since < stopped.since);
        seems_down || self.is_reconnecting(stopped.host) || self.replicas.iter().any(has_just_ended)
    }

    /// Checks G2, if a good replica stops for a newer, bad one.
    fn check_budget(&mut self, index: usize) -> Verdict {
        let stopped = self.replicas[index].clone();
        // A returning host may receive an older task after another host has received a newer one.
        let in_slot = self.replicas[index..].iter();
        let successor = in_slot
            .filter(|other| other.slot == stopped.slot)
            .max_by_key(|other| other.task);
        let is_spoiler =
            |new: &&Replica| new.is_defective && new.version > stopped.version && !new.is_condemned;
        // A move or an earlier release may have left the slot another good replica. Its own stop is checked.
        let is_last_good = !stopped.is_defective
            && !(self.serving()).any(|it| it.slot == stopped.slot && !it.is_defective && !it.is_condemned);
        let Some(successor) = successor.filter(is_spoiler).filter(|_| is_last_good).cloned() else {
            return Ok(());
        };
        // A move goes on beneath a release, and gives the slot the same good version elsewhere.
        let is_move = |other: &Replica| {
            (other.slot, other.version) == (stopped.slot, stopped.version)
                && other.phase == Phase::Assigned
                && !other.is_condemned
        };
        if self.is_released(&successor) && self.replicas.iter().any(is_move) {
            return Ok(());
        }
        let settings = &self.service().settings;
        let policy = match successor.is_from_rollback {
            true => settings.rollback.clone(),
            false => settings.update.clone(),
        };
        let excuse = |trial: &Self| trial.excuse_spread(&stopped, successor.version);
        let is_over_budget = self.unless(self.is_over_budget(&successor, &policy), |trial| {
            let is_proven = trial.proven.contains(&successor.version);
            // The operator has removed the replica before the managers could learn of its crash.
            let is_unseen = trial.has_lost_batch(&successor) && trial.blind.contains(&trial.commanded_at);
            (excuse(trial).or(is_proven.then_some(Exception::ProvenVersion)))
                .or(is_unseen.then_some(Exception::TooRecent))
        });
        self.forbid(
            is_over_budget,
            "G2: a bad version replaces another replica while its earlier ones are down",
        )?;
        if self.is_released(&successor) {
            return Ok(());
        }
        // The slot's turn began with the first of its new replicas that was not withdrawn. The later ones are restarts.
        let is_withdrawn =
            |new: &Replica| new.is_condemned && new.phase == Phase::Assigned && !new.is_rejected;
        let since = self.commanded_at;
        let first = self.replicas[index..].iter().find(|new| {
            new.slot == successor.slot
                && new.revision == successor.revision
                && new.assigned_at >= since
                && !is_withdrawn(new)
        });
        let first = first.unwrap_or(&successor).clone();
        // A failed task begins the delay, and its restart reaches the agent a moment later.
        let in_batch = self.replacements.iter().filter(|other| {
            other.slot != first.slot
                && other.assigned_at >= since
                && other.assigned_by_leader_at + policy.delay_ms > first.assigned_by_leader_at + REPORT_MS
        });
        let is_early = policy.delay_ms > 0 && in_batch.count() >= policy.parallelism as usize;
        let is_early = self.unless(is_early, |trial| {
            let has_lost_batch = trial.has_lost_batch(&successor);
            excuse(trial).or(has_lost_batch.then_some(Exception::ScaledDown))
        });
        self.replacements.push(first);
        self.forbid(is_early, "G2: a bad version skips the update delay")
    }

    /// Returns whether a scale-down has removed another slot with the version of `successor`, or is about to.
    fn has_lost_batch(&self, successor: &Replica) -> bool {
        let wanted = self.replicas.iter().filter(|replica| !replica.is_removed);
        let slots: BTreeSet<SlotKey> = wanted.map(|replica| replica.slot).collect();
        let is_scaling_down = self.has_scaled_down && slots.len() > self.desired_replicas();
        self.replicas.iter().any(|replica| {
            replica.version == successor.version
                && (replica.is_removed || (is_scaling_down && replica.slot != successor.slot))
        })
    }

    /// Returns whether a canary or blue-green release has started the replica.
    fn is_released(&self, replica: &Replica) -> bool {
        self.case.release.is_some() && !replica.is_from_rollback
    }

    fn is_over_budget(&self, successor: &Replica, policy: &UpdatePolicy) -> bool {
        // A release replaces all replicas at once, and tolerates no failure before that.
        if self.is_released(successor) {
            let mut others = self.replicas.iter().filter(|other| other.slot != successor.slot);
            return others.any(|other| other.revision == successor.revision && self.is_known_crash(other));
        }
        // The spoilt slots were counted when the slot's turn came, and a scale-down since may have removed them.
        let replicas = self.desired_replicas().max(successor.desired_replicas);
        let tolerated = replicas * policy.max_failure_ratio_ppm as usize / 1_000_000;
        // If every host had a good replica, a slot is down only because its own host is gone.
        let good = self.serving().filter(|replica| !replica.is_defective).count();
        let was_full = self.case.room == Room::OnePerNode && good >= self.usable_hosts().count();
        !was_full && successor.spoilt_slots >= policy.parallelism as usize + tolerated
    }

    fn excuse_spread(&self, stopped: &Replica, version: usize) -> Option<Exception> {
        // A newer deploy ends a release, with the replicas that it keeps out of traffic.
        let is_left_over = self.is_out_of_traffic(stopped)
            && (stopped.traffic == Traffic::NotYet || version < self.desired_version());
        if self.is_interrupting {
            Some(Exception::Interrupted)
        } else if self.continues_after_failure() {
            Some(Exception::ContinuedAfterFailure)
        } else if is_left_over {
            Some(Exception::OutOfTraffic)
        } else {
            (self.is_rollback() && self.drained.contains(&stopped.host)).then_some(Exception::DrainInRollback)
        }
    }

    /// Returns whether a replica has failed by itself, and its host has had the time to report that.
    fn is_known_crash(&self, replica: &Replica) -> bool {
        replica.phase == Phase::Failed
            && !self.killed.contains(&replica.task)
            && replica.since + REPORT_MS < self.world.now
            && !self.was_absent(replica.host, replica.since..replica.since + FRESH_MS)
    }

    /// Returns the defective containers that have started in a slot since its last sound one, newest first. A slot
    /// that a scale-down has removed begins anew.
    pub(super) fn defective_run(&self, slot: SlotKey) -> impl Iterator<Item = &Replica> {
        let started = (self.replicas.iter().rev())
            .filter(move |replica| replica.slot == slot && replica.phase > Phase::Assigned);
        started.take_while(|replica| replica.is_defective && !replica.is_removed)
    }

    /// Counts the slots besides `except` that have lost their good replica, and in which `version` has failed. Such
    /// a slot counts even while it serves between two crashes, but not if only its host keeps a rollback from it.
    pub(super) fn spoilt_slots(&self, except: SlotKey, version: usize, revision: RevisionId) -> usize {
        let is_pinned = self.case.is_global || self.case.storage == Some(Storage::Volume);
        let is_stranded = |old: &Replica| {
            is_pinned && old.revision != revision && !self.usable_hosts().any(|host| host == old.host)
        };
        let is_spoilt = |slot: &SlotKey| {
            *slot != except
                && (self.defective_run(*slot))
                    .any(|old| old.version == version && self.is_known_crash(old) && !is_stranded(old))
                && !(self.serving()).any(|replica| replica.slot == *slot && !replica.is_defective)
        };
        // With too few places, another slot's replica may have taken that of a spoilt one.
        let taken = self
            .serving()
            .filter(|replica| !is_spoilt(&replica.slot) && !self.drained.contains(&replica.host))
            .count();
        let other_places = (self.usable_hosts().count() * self.case.places_per_node()).saturating_sub(taken);
        let slots: BTreeSet<SlotKey> = self.replicas.iter().map(|replica| replica.slot).collect();
        slots.into_iter().filter(is_spoilt).count().min(other_places)
    }

    /// Returns whether the operator's placement leaves a global service no node.
    pub(super) fn is_parked(&self) -> bool {
        self.case.may_park() && self.desired_application() == Application::WrongConstraint
    }
}

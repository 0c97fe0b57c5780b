//! The checks of G1, G2, G3, G5 and G6, which run throughout a case. G1's exceptions are in `exceptions`, and
//! the others are stated beside their checks.

use std::collections::BTreeSet;

use shoal_proto::id::RevisionId;
use shoal_proto::object::health::HealthState;
use shoal_proto::object::service::SlotKey;
use shoal_proto::object::update::{FailureAction, RolloutDirection};

use super::application::Application;
use super::case::{Room, Storage};
use super::routing::{mesh_targets, route_targets};
use super::trial::{Trial, Verdict};
use super::truth::{Phase, Replica};

/// The time for a container's failure to reach the leader, and for a decision to reach an agent.
pub(super) const REPORT_MS: u64 = 200;
/// The age up to which a sign of life from a host is fresh: one heartbeat period.
pub(super) const FRESH_MS: u64 = 2_000 + REPORT_MS;
/// The time between a replica's last request and its stop.
const DRAIN_PERIOD_MS: u64 = 2_000;
/// The longest connection drain: the timeout of the acknowledgements, and the drain period.
pub(super) const DRAIN_MS: u64 = 8_000;
/// The number of consecutive failures in a slot that make a crash loop.
const CRASH_LOOP: usize = 3;

impl Trial<'_> {
    /// Checks G1 and G2 for a serving replica that has just received the stop signal.
    pub(super) fn check_stop(&mut self, index: usize, serving_since: u64) -> Verdict {
        let stopped = self.replicas[index].clone();
        let is_forced = self
            .forced
            .is_some_and(|(version, at)| version == self.desired_version() || self.world.now < at + DRAIN_MS);
        let is_outdated = stopped.version != self.desired_version();
        let ignores_failures =
            is_forced || (is_outdated && self.case.update.failure_action == FailureAction::Continue);
        if ignores_failures {
            return Ok(());
        }
        // The replica ended an outage too recently for the leader to know.
        let mut others = self
            .replicas
            .iter()
            .filter(|other| other.has_served && other.task != stopped.task);
        let seems_down =
            self.world.now < serving_since + REPORT_MS && others.all(|other| other.since < serving_since);
        if self.serving().next().is_none()
            && !seems_down
            && !self.may_interrupt(&stopped)
            && !self.has_unnoticed_failure(&stopped)
        {
            let shape = match (self.drained.contains(&stopped.host), is_outdated) {
                (true, _) => "G1: a drain stops the last serving replica",
                (_, true) => "G1: an update or rollback stops the last serving replica",
                _ => "G1: the last serving replica stops, although it is up to date",
            };
            self.forbid(true, shape)?;
        }
        self.check_budget(index)
    }

    pub(super) fn is_rollback(&self) -> bool {
        let rollout = self.service().rollout.as_ref();
        rollout.is_some_and(|rollout| rollout.direction == RolloutDirection::Rollback)
    }

    pub(super) fn is_parked(&self) -> bool {
        self.case.may_park()
            && self.versions[self.desired_version()].application == Application::WrongConstraint
    }

    /// Returns whether a replica failed too recently for the leader to know. A host that was lost before the first
    /// command is no excuse, because it has sent no sign of life since.
    fn has_unnoticed_failure(&self, stopped: &Replica) -> bool {
        let mut served = self.replicas.iter().filter(|replica| replica.has_served);
        served.any(|replica| match replica.phase {
            Phase::Failed => {
                // The stop followed a drain that ended before the failure, and an election has delayed it.
                let is_delayed =
                    self.world.now < self.blind_until && stopped.routed_at + DRAIN_PERIOD_MS < replica.since;
                self.world.now < replica.since + REPORT_MS || (is_delayed && !self.case.is_unexposed)
            }
            Phase::Lost => {
                self.world.now < replica.since + FRESH_MS
                    && self.commands.iter().any(|at| *at < replica.since)
            }
            _ => false,
        })
    }

    /// Checks G2, if a good replica stops for a newer, bad one.
    fn check_budget(&mut self, index: usize) -> Verdict {
        let (stopped, settings) = (&self.replicas[index], &self.service().settings);
        // A returning host may receive an older task after another host has received a newer one.
        let in_slot = self.replicas[index..]
            .iter()
            .filter(|other| other.slot == stopped.slot);
        let successor = in_slot.max_by_key(|other| other.task);
        let Some(successor) = successor.filter(|new| new.is_defective && new.version > stopped.version)
        else {
            return Ok(());
        };
        let update = if successor.is_from_rollback {
            &settings.rollback
        } else {
            &settings.update
        };
        let has_scaled_down = self.slots().len() > self.desired_replicas();
        // A rollback starts no task of the version that it undoes, so a drain moves a replica with the other one.
        let is_moved_back = self.is_rollback() && self.drained.contains(&stopped.host);
        // These stops arrive long after the decision.
        let is_late = self.was_marked_down(stopped.host) || self.was_parked(stopped);
        if stopped.is_defective || self.case.release.is_some() || is_moved_back || has_scaled_down || is_late
        {
            return Ok(());
        }
        let parallelism = update.parallelism as usize;
        let tolerated = self.desired_replicas() * update.max_failure_ratio_ppm as usize / 1_000_000;
        // The settings have already allowed a version that converged to replace every replica.
        let has_converged = self.replicas.iter().any(|replica| {
            replica.version == successor.version
                && replica.revision != successor.revision
                && (self.converged.contains(&replica.revision)
                    || self.service().good_revision == Some(replica.revision))
        });
        // If every host had a good replica, a slot is down only because its own host is gone.
        let good = self.serving().filter(|replica| !replica.is_defective).count();
        let was_full = self.case.room == Room::OnePerNode && good + 1 >= self.usable_hosts().count();
        let is_over_budget = !has_converged && !was_full && successor.spoilt_slots >= parallelism + tolerated;
        self.forbid(
            is_over_budget,
            "G2: a bad version replaces another replica while its earlier ones are down",
        )?;
        let since = self.commands.last().copied().unwrap_or_default();
        // The slot's turn began with the first of its new replicas. The later ones are restarts.
        let first = self.replicas[index..].iter().find(|new| {
            new.slot == successor.slot && new.revision == successor.revision && new.assigned_at >= since
        });
        let (slot, began) = (successor.slot, first.unwrap_or(successor).assigned_at);
        let in_batch = self
            .replacements
            .iter()
            .filter(|(other, at)| *other != slot && *at >= since && at + update.delay_ms > began);
        self.forbid(
            update.delay_ms > 0 && in_batch.count() >= parallelism,
            "G2: a bad version skips the update delay",
        )?;
        self.replacements.push((slot, began));
        Ok(())
    }

    fn slots(&self) -> BTreeSet<SlotKey> {
        self.replicas.iter().map(|replica| replica.slot).collect()
    }

    /// Returns the defective containers that have started in a slot since its last sound one, newest first.
    fn defective_run(&self, slot: SlotKey) -> impl Iterator<Item = &Replica> {
        let started = self
            .replicas
            .iter()
            .rev()
            .filter(move |replica| replica.slot == slot && replica.phase > Phase::Assigned);
        started.take_while(|replica| replica.is_defective)
    }

    /// Counts the slots besides `except` that have lost their good replica, and in which `version` has failed. Such
    /// a slot counts even while it serves between two crashes, but not if only its host keeps a rollback from it.
    pub(super) fn spoilt_slots(&self, except: SlotKey, version: usize, revision: RevisionId) -> usize {
        let is_pinned = self.case.is_global || self.case.storage == Some(Storage::Volume);
        let is_stranded = |old: &Replica| {
            is_pinned && old.revision != revision && !self.usable_hosts().any(|host| host == old.host)
        };
        let is_unreported = |old: &Replica| {
            self.lost_at
                .get(&old.host)
                .is_some_and(|at| (old.since..old.since + FRESH_MS).contains(at))
        };
        let is_spoilt = |slot: &SlotKey| {
            *slot != except
                && self.defective_run(*slot).any(|old| {
                    old.version == version
                        && !self.killed.contains(&old.task)
                        && !is_stranded(old)
                        && !is_unreported(old)
                        && old.phase == Phase::Failed
                        && old.since + REPORT_MS < self.world.now
                })
                && !self
                    .serving()
                    .any(|replica| replica.slot == *slot && !replica.is_defective)
        };
        // With too few places, another slot's replica may have taken that of a spoilt one.
        let taken = self
            .serving()
            .filter(|replica| !is_spoilt(&replica.slot) && !self.drained.contains(&replica.host))
            .count();
        let other_places = (self.usable_hosts().count() * self.case.places_per_node()).saturating_sub(taken);
        self.slots()
            .into_iter()
            .filter(is_spoilt)
            .count()
            .min(other_places)
    }

    /// Checks G5 for a host that has received a new view.
    pub(super) fn check_ports(&mut self, host: usize) -> Verdict {
        let agent = &self.world.agents[host];
        let Some(view) = agent.local.assignments.view.as_ref().filter(|_| agent.powered) else {
            return Ok(());
        };
        let routed = route_targets(view);
        let is_closed = |(address, port): &(_, u16)| {
            let mut owners = self
                .serving()
                .filter(|replica| replica.addresses.contains(address));
            owners.any(|replica| !self.versions[replica.version].listens_on(*port))
        };
        self.forbid(routed.iter().any(is_closed), "G5: a route leads to a closed port")?;
        // Building the rules is slow, and they cannot have a wrong port before a second one exists.
        if !self.versions[0].listens_on(self.port) {
            self.forbid(
                mesh_targets(view).iter().any(is_closed),
                "G5: a published port leads to a closed port",
            )?;
        }
        self.targets[host] = routed.into_iter().map(|(address, _)| address).collect();
        Ok(())
    }

    /// Checks that a change of the port alone has reached every connected host.
    pub(super) fn check_rerouted(&self) -> Verdict {
        let agents = self
            .world
            .agents
            .iter()
            .filter(|agent| agent.powered && self.blind_until < self.world.now);
        let views = agents.filter_map(|agent| agent.local.assignments.view.as_ref());
        let mut targets = views.flat_map(|view| [route_targets(view), mesh_targets(view)].concat());
        self.forbid(
            targets.any(|(_, port)| port != self.port),
            "G5: a change of the port alone does not apply",
        )
    }

    pub(super) fn check_lasting_conditions(&mut self) -> Verdict {
        self.check_reservations()?;
        self.check_apart()?;
        self.check_reachable()?;
        self.check_healthy()
    }

    /// Checks G3: the rival service never runs in a place that the service under test still needs.
    fn check_reservations(&mut self) -> Verdict {
        if self.case.room != Room::Full {
            return Ok(());
        }
        // A rollback restarts a replica with its target, which here could not use the place.
        let fits_nowhere = self.is_rollback()
            && self.versions[self.desired_version()].application == Application::WrongConstraint;
        let needs_none =
            self.is_parked() || fits_nowhere || self.may_be_out_of_attempts() || self.may_be_displaced();
        self.places = if needs_none {
            0
        } else {
            self.places.min(self.desired_replicas())
        };
        let is_displaced =
            self.rival_hosts().count() + self.places > self.case.nodes * self.case.places_per_node();
        let shape = match self.replicas.iter().any(|replica| replica.phase == Phase::Lost) {
            true => "G3: another service takes a replica's place after a host's loss",
            false => "G3: another service takes a replica's place",
        };
        self.forbid(is_displaced, shape)
    }

    /// Returns whether the application's own failures may have used up a slot's restart attempts.
    pub(super) fn may_be_out_of_attempts(&self) -> bool {
        let failed = self.replicas.iter().filter(|replica| {
            replica.phase == Phase::Failed
                || self.versions[replica.version].application == Application::WrongTag
        });
        // An update cannot tell a start that the host rejects from a bad version, so that uses an attempt too.
        let failures = match failed.count() {
            0 => 0,
            own => own + self.rejected_updates,
        };
        self.case.max_attempts > 0 && failures > self.case.max_attempts
    }

    /// Checks that requests reach a serving replica if there is one, and no other container.
    fn check_reachable(&mut self) -> Verdict {
        let now = self.world.now;
        let targets = self.targets.concat();
        let mut reached = Vec::new();
        for replica in self
            .replicas
            .iter_mut()
            .filter(|replica| replica.phase == Phase::Serving)
        {
            if replica.addresses.iter().any(|address| targets.contains(address)) {
                replica.routed_at = now;
                reached.extend_from_slice(&replica.addresses);
            }
        }
        let is_informed = self.blind_until < now && !self.case.is_unexposed;
        let is_misled = is_informed && targets.iter().any(|address| !reached.contains(address));
        self.forbid_for(
            3_000,
            is_misled,
            "G5: requests go to a container that does not serve",
        )?;
        // The preview and the standby replicas of a release get no requests.
        let is_cut_off = is_informed
            && reached.is_empty()
            && self.serving().next().is_some()
            && self.service().release.is_none();
        self.forbid_for(
            DRAIN_MS,
            is_cut_off,
            "G1: a replica serves, but no request reaches it",
        )
    }

    /// Checks G6 for `healthy`.
    fn check_healthy(&mut self) -> Verdict {
        let is_healthy =
            self.reported.health.state == HealthState::Healthy && self.blind_until < self.world.now;
        let lacks_replicas = is_healthy && self.serving().count() < self.expected_replicas();
        self.forbid_for(
            2_000,
            lacks_replicas,
            "G6: healthy, although replicas do not serve",
        )?;
        self.forbid_for(
            2_000,
            is_healthy && self.has_crash_loop(),
            "G6: healthy in a crash loop",
        )
    }

    /// Returns whether a serving replica follows a series of crashes of its revision. A scale-down deletes a slot with
    /// its history, so the crashes before it do not count.
    fn has_crash_loop(&self) -> bool {
        self.serving().any(|replica| {
            let removed_at = self.removed_at.get(&replica.slot).copied().unwrap_or_default();
            let crashes = self.defective_run(replica.slot).filter(|old| {
                old.revision == replica.revision
                    && old.assigned_at >= removed_at
                    && old.phase == Phase::Failed
                    && old.since + FRESH_MS < self.world.now
            });
            replica.is_defective && crashes.count() >= CRASH_LOOP
        })
    }

    /// Returns the number of replicas of a healthy service. A global service needs none on a lost host.
    pub(super) fn expected_replicas(&self) -> usize {
        match self.case.is_global {
            true if self.is_parked() => 0,
            true => self.usable_hosts().count(),
            false => self.desired_replicas(),
        }
    }

    pub(super) fn usable_hosts(&self) -> impl Iterator<Item = usize> {
        (0..self.case.nodes).filter(|host| self.world.agents[*host].powered && !self.drained.contains(host))
    }

    /// Checks G6 when a revision is first reported as `converged`.
    pub(super) fn check_converged(&self, expected: usize) -> Verdict {
        let (version, now) = (self.desired_version(), self.world.now);
        if now <= self.blind_until || expected == 0 {
            return Ok(());
        }
        // The result is read up to two ticks after the leader has decided it.
        let served_then = |replica: &&Replica| {
            replica.phase == Phase::Serving || (replica.has_served && now < replica.since + FRESH_MS)
        };
        let updated = self
            .replicas
            .iter()
            .filter(served_then)
            .filter(|replica| replica.version == version);
        // A slot that a volume pins to an unavailable host is updated later.
        let is_whole = self.usable_hosts().count() == self.case.nodes
            && self.commands.iter().all(|at| at + FRESH_MS < now);
        let required = if is_whole { expected } else { 1 };
        self.forbid(
            updated.count() < required,
            "G6: converged, although the new version does not serve",
        )?;
        self.forbid(self.has_crash_loop(), "G6: converged in a crash loop")
    }
}

//! The end of every case, which checks G4 and that Shoal is not stuck.
//!
//! 1. With the faults still in place, an update that waits has a reason. If that names `--interrupt`, the flag ends the wait.
//! 2. The registry returns, and replicas move to the hosts that work.
//! 3. The other faults end. The service returns without a command, unless a bad version prevents that.
//! 4. If the service is not complete by then, the operator deploys a good version, which must converge.

use shoal_core::ops::service::revise;
use shoal_proto::object::health::HealthState;
use shoal_proto::object::update::{RolloutAction, RolloutState};

use super::application::Application;
use super::case::{Room, Step, Storage};
use super::exceptions::Exception;
use super::trial::{Trial, Verdict};
use super::truth::Phase;

/// The time for which the consequences of the last step are watched.
const WATCH_MS: u64 = 75_000;
/// A time without changes that exceeds the slowest start and the pauses of a release.
const QUIET_MS: u64 = 30_000;
/// The time to recover, which exceeds the longest restart backoff.
const RECOVERY_MS: u64 = 400_000;

impl Trial<'_> {
    pub(super) fn check_liveness(&mut self) -> Verdict {
        self.run_for(3_000)?;
        self.run_until(WATCH_MS, |trial| {
            trial.is_complete() && trial.blind.end <= trial.world.now
        })?;
        self.check_wait()?;
        if std::mem::take(&mut self.is_registry_down) {
            self.log(|_| "The registry returns".to_owned());
        }
        self.check_failover()?;
        self.perform(Step::Heal)?;
        self.make_room()?;
        self.check_recovery()?;
        if self.is_complete() {
            return Ok(());
        }
        self.perform(Step::Deploy(Application::Good))?;
        self.make_room()?;
        let is_through = |trial: &Self| {
            trial.is_complete()
                && trial.reported.is_converged
                && trial.desired_version() + 1 == trial.versions.len()
        };
        let is_through = self.run_until(self.update_limit_ms(), is_through)?;
        self.forbid(
            !is_through,
            "liveness: a good version does not get through on a sound cluster",
        )
    }

    /// Returns whether exactly the expected replicas serve, with the desired version, and that version is good.
    pub(super) fn is_complete(&self) -> bool {
        if self.reported.health.state != HealthState::Healthy {
            return false;
        }
        let version = self.desired_version();
        self.versions[version].application.is_good()
            && self.serving().all(|replica| replica.version == version)
            && self.serving().count() == self.expected_replicas()
    }

    fn update_limit_ms(&self) -> u64 {
        RECOVERY_MS + self.case.update.delay_ms * self.desired_replicas() as u64
    }

    fn has_only_good_versions(&self) -> bool {
        (self.versions.iter()).all(|version| {
            version.application.is_good() || version.application == Application::FailedMigration
        })
    }

    fn has_all_replicas(&self) -> bool {
        self.serving().count() >= self.expected_replicas()
    }

    fn check_failover(&mut self) -> Verdict {
        let case = self.case;
        let can_move = !case.is_global && case.room == Room::Spare && case.storage != Some(Storage::Volume);
        let hosts = self.usable_hosts().filter(|host| !self.unmounted.contains(host));
        let has_host = hosts.count() > usize::from(case.is_apart);
        if !self.has_only_good_versions() {
            return Ok(());
        }
        if !can_move || !has_host {
            return self.check_displacement(RECOVERY_MS);
        }
        let has_moved = self.run_until(RECOVERY_MS, Self::has_all_replicas)?;
        let stays_down = self.unless(!has_moved, Self::excuse_empty_slot);
        self.forbid(
            stays_down,
            "G4: a replica stays down, although another host would work",
        )?;
        let is_drained = |trial: &Self| {
            !trial
                .serving()
                .any(|replica| trial.drained.contains(&replica.host))
        };
        let is_drained = self.run_until(self.update_limit_ms(), is_drained)?;
        let stays = self.unless(!is_drained, Self::excuse_empty_slot);
        self.forbid(
            stays,
            "liveness: a drain does not end, although another host would work",
        )
    }

    fn check_wait(&mut self) -> Verdict {
        let is_waiting = self.update_state() == RolloutState::Running
            && self.versions[self.desired_version()].application.is_good()
            && self.changed_at + QUIET_MS + self.case.update.delay_ms < self.world.now;
        if !is_waiting {
            return Ok(());
        }
        let has_reason = self
            .service()
            .rollout
            .as_ref()
            .is_some_and(|rollout| rollout.reason.is_some());
        self.forbid(
            !has_reason && self.explanation().issues.is_empty(),
            "liveness: an update waits without a reason",
        )?;
        // With an odd seed, the operator is patient, and the wait must end with the fault.
        if self.case.seed % 2 == 1 || !self.why().contains("--interrupt") {
            return Ok(());
        }
        self.log(|trial| format!("Interrupt, after: {}", trial.why()));
        let before = self.changed_at;
        let is_accepted = self.control(RolloutAction::Interrupt)?;
        let can_start = !self.is_registry_down && self.unmounted.is_empty();
        let has_ended = self.run_until(WATCH_MS, |trial| trial.changed_at > before || !can_start)?;
        self.forbid(
            !is_accepted || !has_ended,
            "liveness: --interrupt does not end a wait that names it",
        )
    }

    /// Gives up the replicas that cannot fit, and frees the places that the rival has rightly taken.
    fn make_room(&mut self) -> Verdict {
        let capacity = self.case.nodes * self.case.places_per_node();
        if self.desired_replicas() > capacity {
            self.log(|_| format!("Scale to {capacity}"));
            self.scale(capacity)?;
        }
        let has_lost_places = self.places_waiver.is_some() || self.places < self.desired_replicas();
        if let Some(rival) = self
            .rival()
            .filter(|_| has_lost_places && self.desired_replicas() > 0)
        {
            self.log(|_| "Remove the rival".to_owned());
            self.revise(|request| revise::remove(request, rival))?;
        }
        Ok(())
    }

    fn check_recovery(&mut self) -> Verdict {
        self.run_for(self.blind.end.saturating_sub(self.world.now))?;
        if self.has_only_good_versions() {
            let has_returned = self.run_until(RECOVERY_MS, Self::has_all_replicas)?;
            let stays_down = self.unless(!has_returned, Self::excuse_empty_slot);
            self.forbid(stays_down, "G4: a replica stays down after the fault has ended")?;
        }
        let is_done = |trial: &Self| {
            trial.is_complete()
                || !trial.desired_application().is_good()
                || trial.excuse_unfinished().is_some()
        };
        if !self.run_until(self.update_limit_ms(), is_done)? {
            // A slot may have used up its attempts, and given up its place, since the faults ended.
            self.make_room()?;
        }
        self.run_until(self.update_limit_ms(), is_done)?;
        let is_unfinished = !self.is_complete() && self.desired_application().is_good();
        let is_stuck = self.unless(is_unfinished, Self::excuse_unfinished);
        self.forbid(
            is_stuck,
            "liveness: an update or rollback to a good version never ends",
        )
    }

    fn has_rejected_all_attempts(&self) -> bool {
        let version = self.desired_version();
        let rejected = self
            .replicas
            .iter()
            .filter(|replica| replica.is_rejected && replica.version == version);
        self.case.max_attempts > 0 && rejected.count() > self.case.max_attempts
    }

    /// Checks that the managers give up a good version only for a cause. The other checks may then trust their rollbacks.
    pub(super) fn check_rollback(&mut self) -> Verdict {
        let desired = self.desired_version();
        let before = std::mem::replace(&mut self.observed_version, desired);
        let gives_up = before != desired
            && self.commanded_at != self.world.now
            && self.versions[before].application.is_good();
        let is_needless = self.unless(gives_up, |trial| {
            let is_emptied = (trial.desired_replicas() == 0).then_some(Exception::ScaledToZero);
            is_emptied.or(trial.has_setback().then_some(Exception::UpdateFailed))
        });
        self.forbid(
            is_needless,
            "liveness: a good version is rolled back without a cause",
        )
    }

    fn has_setback(&self) -> bool {
        !self.lost_at.is_empty()
            || (self.replicas.iter()).any(|replica| replica.is_rejected || replica.phase == Phase::Failed)
            || self.versions.iter().any(|version| !version.application.is_good())
    }

    /// Excuses an update to a good version that has ended short of its goal, because of a setback in the world.
    fn excuse_unfinished(&self) -> Option<Exception> {
        match self.update_state() {
            RolloutState::Running => None,
            RolloutState::Paused => self.has_setback().then_some(Exception::UpdateFailed),
            // An update that tolerates failures gives up on a slot once its host has rejected every attempt.
            RolloutState::Completed if self.has_rejected_all_attempts() => Some(Exception::UpdateFailed),
            RolloutState::Completed => self.excuse_empty_slot(),
        }
    }
}

//! The end of every case, which checks G4 and that Shoal is not stuck.
//!
//! 1. With the faults still in place, an update that waits has a reason. If that names `--interrupt`, the flag ends the wait.
//! 2. The registry returns, and replicas move to the hosts that work.
//! 3. The other faults end. The service returns without a command, unless a bad version prevents that.
//! 4. If the service is not complete by then, the operator deploys a good version, which must converge.

use std::collections::BTreeSet;

use shoal_core::ops::service::revise;
use shoal_proto::object::health::HealthState;
use shoal_proto::object::update::{RolloutAction, RolloutState};

use super::application::Application;
use super::case::{Room, Step, Storage};
use super::trial::{Trial, Verdict};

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
            trial.is_complete() && trial.blind_until < trial.world.now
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
        if self.has_overbooked_host() {
            return Ok(());
        }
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

    /// Returns whether more slots have their data on one host than fit there. A slot that is out of attempts gives
    /// up its place, but not its volume.
    fn has_overbooked_host(&self) -> bool {
        let is_overbooked = |host| {
            let local = self.replicas.iter().filter(|replica| replica.host == host);
            local.map(|replica| replica.slot).collect::<BTreeSet<_>>().len() > self.case.places_per_node()
        };
        self.case.storage == Some(Storage::Volume)
            && self.may_be_out_of_attempts()
            && (0..self.case.nodes).any(is_overbooked)
            && self.why().contains("volume data is on node")
    }

    fn update_limit_ms(&self) -> u64 {
        RECOVERY_MS + self.case.update.delay_ms * self.desired_replicas() as u64
    }

    fn has_only_good_versions(&self) -> bool {
        self.versions.iter().all(|version| version.application.is_good()) && !self.may_be_out_of_attempts()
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
        self.forbid(
            !has_moved,
            "G4: a replica stays down, although another host would work",
        )?;
        let is_drained = |trial: &Self| {
            !trial
                .serving()
                .any(|replica| trial.drained.contains(&replica.host))
        };
        let is_drained = self.run_until(self.update_limit_ms(), is_drained)?;
        self.forbid(
            !is_drained,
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
        if let Some(rival) = self.rival().filter(|_| self.places < self.desired_replicas()) {
            self.log(|_| "Remove the rival".to_owned());
            self.revise(|request| revise::remove(request, rival))?;
        }
        Ok(())
    }

    fn check_recovery(&mut self) -> Verdict {
        self.run_for(self.blind_until.saturating_sub(self.world.now))?;
        if self.has_only_good_versions() {
            let has_returned = self.run_until(RECOVERY_MS, Self::has_all_replicas)?;
            self.forbid(
                !has_returned,
                "G4: a replica stays down after the fault has ended",
            )?;
        }
        let needs_operator = |trial: &Self| {
            // An update that tolerates failures gives up on the slots that used their attempts, and reports them.
            let has_given_up = trial
                .service()
                .rollout
                .as_ref()
                .is_some_and(|rollout| rollout.failed_slots > 0);
            trial.update_state() == RolloutState::Paused
                || !trial.versions[trial.desired_version()].application.is_good()
                || ((has_given_up || trial.may_be_out_of_attempts())
                    && trial.update_state() == RolloutState::Completed)
        };
        let is_done = |trial: &Self| trial.is_complete() || needs_operator(trial);
        if !self.run_until(self.update_limit_ms(), is_done)? {
            // A slot may have used up its attempts, and given up its place, since the faults ended.
            self.make_room()?;
        }
        let has_ended = self.run_until(self.update_limit_ms(), is_done)?;
        self.forbid(
            !has_ended && !self.has_overbooked_host(),
            "liveness: an update or rollback to a good version never ends",
        )
    }
}

//! Checks G3, G5 and G6, and that requests reach a serving replica. These checks run throughout a case.

use std::net::IpAddr;

use shoal_proto::object::health::HealthState;

use super::application::Application;
use super::case::Room;
use super::exceptions::Exception;
use super::routing::{mesh_targets, route_targets};
use super::trial::{Trial, Verdict};
use super::truth::{FRESH_MS, Phase, REPORT_MS, Replica};

/// The longest connection drain: the timeout of the acknowledgements, and the drain period.
const DRAIN_MS: u64 = 8_000;
/// The number of consecutive failures in a slot that make a crash loop.
const CRASH_LOOP: usize = 3;

impl Trial<'_> {
    /// Checks G5 for a host that has received a new view.
    pub(super) fn check_ports(&mut self, host: usize) -> Verdict {
        let view = self.world.agents[host].local.assignments.view.as_ref();
        let Some(view) = view.filter(|_| self.is_reachable(host)) else {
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
        self.observe_targets(host, routed.into_iter().map(|(address, _)| address).collect());
        Ok(())
    }

    /// Checks that a change of the port alone has reached every connected host.
    pub(super) fn check_rerouted(&mut self) -> Verdict {
        let hosts = (0..self.case.nodes).filter(|host| self.is_reachable(*host));
        let views = hosts.filter_map(|host| self.world.agents[host].local.assignments.view.as_ref());
        let mut targets = views.flat_map(|view| [route_targets(view), mesh_targets(view)].concat());
        let is_stale = targets.any(|(_, port)| port != self.port);
        drop(targets);
        let is_stale = self.unless(is_stale, Self::lacks_news);
        self.forbid(is_stale, "G5: a change of the port alone does not apply")
    }

    /// Excuses the time in which the managers detect a host's loss or return, or reconnect to the hosts.
    fn lacks_news(&self) -> Option<Exception> {
        self.blind
            .contains(&self.world.now)
            .then_some(Exception::TooRecent)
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
        self.places = self.places.min(self.desired_replicas());
        self.places_waiver = self.places_waiver.or(self.excuse_lost_place());
        let is_displaced =
            self.rival_hosts().count() + self.places > self.case.nodes * self.case.places_per_node();
        let shape = match self.lost_at.is_empty() {
            true => "G3: another service takes a replica's place",
            false => "G3: another service takes a replica's place after a host's loss",
        };
        let is_displaced = self.unless(is_displaced, |trial| trial.places_waiver);
        self.forbid(is_displaced, shape)
    }

    fn excuse_lost_place(&self) -> Option<Exception> {
        // A rollback restarts a replica with its target, which here could not use the place.
        let fits_nowhere = self.is_rollback() && self.desired_application() == Application::WrongConstraint;
        if self.is_parked() || fits_nowhere {
            Some(Exception::FitsNoNode)
        } else if self.may_be_displaced() {
            Some(Exception::Displaced)
        } else {
            self.excuse_empty_slot()
        }
    }

    /// Excuses a slot whose restart attempts the application's own failures may have used up.
    pub(super) fn excuse_empty_slot(&self) -> Option<Exception> {
        let failed = self.replicas.iter().filter(|replica| {
            replica.phase == Phase::Failed
                || self.versions[replica.version].application == Application::WrongTag
        });
        (self.case.max_attempts > 0 && failed.count() > self.case.max_attempts)
            .then_some(Exception::OutOfAttempts)
    }

    /// Checks that requests reach a serving replica if there is one, and no other container.
    fn check_reachable(&mut self) -> Verdict {
        if self.case.is_unexposed {
            return Ok(());
        }
        let serves = |address: &IpAddr| self.serving().any(|replica| replica.addresses.contains(address));
        let is_misled = !self.targets.iter().flatten().all(serves);
        let is_cut_off = !self.targets.iter().flatten().any(serves) && self.serving().next().is_some();
        let shape = "G5: requests go to a container that does not serve";
        self.forbid_for(3_000, is_misled, shape, Self::lacks_news)?;
        self.forbid_for(
            DRAIN_MS,
            is_cut_off,
            "G1: a replica serves, but no request reaches it",
            |trial| {
                let is_aside = trial.service().release.is_some()
                    && trial.serving().all(|replica| trial.is_out_of_traffic(replica));
                trial.lacks_news().or(is_aside.then_some(Exception::OutOfTraffic))
            },
        )
    }

    /// Checks G6 for `healthy`.
    fn check_healthy(&mut self) -> Verdict {
        let is_healthy = self.reported.health.state == HealthState::Healthy;
        let lacks_replicas = is_healthy && self.serving().count() < self.expected_replicas();
        let shape = "G6: healthy, although replicas do not serve";
        self.forbid_for(2_000, lacks_replicas, shape, Self::lacks_news)?;
        let is_looping = is_healthy && self.serving().any(|replica| self.is_in_crash_loop(replica));
        self.forbid_for(2_000, is_looping, "G6: healthy in a crash loop", Self::lacks_news)
    }

    /// Returns whether a serving replica follows a series of crashes of its revision.
    fn is_in_crash_loop(&self, replica: &Replica) -> bool {
        let crashes = self.defective_run(replica.slot).filter(|old| {
            old.revision == replica.revision
                && old.phase == Phase::Failed
                && old.since + FRESH_MS < self.world.now
        });
        replica.is_defective && crashes.count() >= CRASH_LOOP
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
        (0..self.case.nodes).filter(|host| self.is_reachable(*host) && !self.drained.contains(host))
    }

    /// Checks G6 when a revision is first reported as `converged`. That result stays, so it must have been true.
    pub(super) fn check_converged(&mut self, expected: usize) -> Verdict {
        let (version, now) = (self.desired_version(), self.world.now);
        // A slot that a volume pins to an unavailable host is updated later.
        let is_whole = self.usable_hosts().count() == self.case.nodes
            && self.commanded_at + FRESH_MS < now
            && !(0..self.case.nodes).any(|host| self.is_reconnecting(host));
        let required = if is_whole { expected } else { expected.min(1) };
        let serving = self
            .serving()
            .filter(|replica| replica.version == version)
            .count();
        let is_false = self.unless(serving < required, |trial| {
            let updated = trial.replicas.iter().filter(|replica| replica.version == version);
            let ended = updated.filter(|replica| trial.has_ended_unnoticed(replica));
            // A global update passes over a host that has yet to find a new leader, as it does over a dead one.
            let is_unheard = |host: &usize| {
                trial.welcomed_at[*host] + FRESH_MS > now || trial.world.agents[*host].session.is_none()
            };
            let unheard = trial
                .usable_hosts()
                .filter(|host| trial.case.is_global && serving > 0 && is_unheard(host));
            (serving + ended.count() + unheard.count() >= required).then_some(Exception::TooRecent)
        });
        self.forbid(is_false, "G6: converged, although the new version does not serve")?;
        let is_looping = |replica: &Replica| replica.version == version && self.is_in_crash_loop(replica);
        self.forbid(
            expected > 0 && self.serving().any(is_looping),
            "G6: converged in a crash loop",
        )
    }

    /// Returns whether a replica served when the leader decided a result, which is read up to two ticks later. If the
    /// managers have had no news of its end since, it must have served for the monitor period.
    fn has_ended_unnoticed(&self, replica: &Replica) -> bool {
        let ended_at = match replica.phase {
            Phase::Serving => self.absent_since(replica.host),
            _ => Some(replica.since),
        };
        let Some((served_at, ended_at)) = replica.served_at.zip(ended_at) else {
            return false;
        };
        let is_unreported = self.blind.contains(&self.world.now) && self.blind.start <= ended_at + FRESH_MS;
        self.world.now < ended_at + FRESH_MS
            || (is_unreported && served_at + self.case.update.monitor_ms <= ended_at + REPORT_MS)
    }
}

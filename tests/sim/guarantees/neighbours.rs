//! The checks of `apart_from`, `priority` and automatic rebalancing.

use shoal_core::controllers::rebalance::request_moves;
use shoal_core::state::{State, Transaction};
use shoal_proto::object::cluster::Cluster;

use super::case::{Room, Storage};
use super::trial::{Trial, Verdict};

const REBALANCE_AFTER_MS: u64 = 15_000;
/// The time for a move whose earlier attempts a fault has thwarted three times.
const RESPREAD_MS: u64 = 64 * REBALANCE_AFTER_MS + 60_000;
/// The time for which a task that was told to stop may still run.
const STOP_MS: u64 = 12_000;

/// Returns the transaction that turns automatic rebalancing on.
pub(super) fn with_rebalancing(state: &State) -> Transaction {
    let mut cluster = Cluster::clone(state.cluster().expect("the cluster exists"));
    cluster.spec.rebalance_after_ms = REBALANCE_AFTER_MS;
    let mut transaction = Transaction::new();
    transaction.put(cluster);
    transaction
}

impl Trial<'_> {
    /// Stands in for the leader's controller.
    pub(super) fn rebalance(&mut self) {
        let state = self.world.committed_state();
        let now = self.world.cluster_now();
        if let Some(due) = now.and_then(|now| self.rebalancer.next_move(state, now)) {
            let transaction = request_moves(state, &[due]);
            self.log(|_| "  a crowded replica moves".to_owned());
            self.world.propose_request("rebalance", transaction);
        }
    }

    /// Returns the host of each running container of the rival. Those on a host that was cut off are not counted until
    /// the host has reconnected, because they may have been replaced.
    pub(super) fn rival_hosts(&self) -> impl Iterator<Item = usize> {
        let hosts =
            (0..self.case.nodes).filter(|host| self.is_reachable(*host) && !self.is_reconnecting(*host));
        hosts.flat_map(|host| {
            let running = self.world.agents[host].running().into_keys();
            let rivals = running.filter(|task| {
                !self.replicas.iter().any(|replica| replica.task == *task)
                    && !self.migrations.contains_key(task)
            });
            rivals.map(move |_| host)
        })
    }

    pub(super) fn check_apart(&mut self) -> Verdict {
        let is_together = self.case.is_apart
            && self
                .rival_hosts()
                .any(|host| self.serving().any(|replica| replica.host == host));
        self.forbid_for(
            STOP_MS,
            is_together,
            "apart_from: a replica runs beside its partner",
            |_| None,
        )
    }

    /// Returns whether the rival may take the place of a replica.
    pub(super) fn may_be_displaced(&self) -> bool {
        self.case.priority < 0 && self.case.storage != Some(Storage::Volume)
    }

    /// Checks that a service with the higher priority has a replica on whichever host works.
    pub(super) fn check_displacement(&mut self, limit_ms: u64) -> Verdict {
        let case = self.case;
        let is_sound = self.usable_hosts().next().is_some() && self.unmounted.is_empty();
        if case.priority <= 0
            || case.storage == Some(Storage::Volume)
            || self.desired_replicas() == 0
            || !is_sound
        {
            return Ok(());
        }
        let serves = self.run_until(limit_ms, |trial| trial.serving().next().is_some())?;
        let stays_down = self.unless(!serves, Self::excuse_empty_slot);
        self.forbid(
            stays_down,
            "priority: a service stays down, although a lower priority has a host",
        )
    }

    /// Checks at the end of a case that the replicas spread again.
    pub(super) fn check_spread(&mut self) -> Verdict {
        let case = self.case;
        if !case.respreads || case.room == Room::Full || case.storage.is_some() || case.is_apart {
            return Ok(());
        }
        let is_spread = |trial: &Self| {
            let counts =
                (0..case.nodes).map(|host| trial.serving().filter(|replica| replica.host == host).count());
            counts.clone().max() <= counts.min().map(|least| least + 1)
        };
        let is_spread = self.run_until(RESPREAD_MS, is_spread)?;
        self.forbid(!is_spread, "rebalancing: the replicas stay crowded")
    }
}

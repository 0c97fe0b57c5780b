//! The reboot of one host: drain, reboot, restore the availability, unlock, and wait for the cluster's health.
//!
//! The leader restores the availability when the agent reports a new boot. The command does so too, for a node without an
//! agent and for a leader of 0.4.0. If a login may prompt, the command watches the host's return through the cluster if it can.

use std::collections::BTreeSet;
use std::time::Duration;

use anyhow::{Context as _, bail, ensure};
use shoal_client::api::simulate::TaskOutcome;
use shoal_client::api::volume::VolumeSizes;
use shoal_client::api::{ClusterClient, ClusterStatus, NodeRow};
use shoal_client::clock;
use shoal_client::exit::{Exit, ExitError};
use shoal_hosts::setup::{self, Host};
use shoal_proto::object::node::{Availability, NodeState};
use shoal_proto::object::reason::Reason;
use shoal_proto::object::reboot::{LABEL, RebootMark};
use shoal_proto::object::task::{Task, TaskState};

use super::mark::{remove_mark, store_mark};
use super::route::{RebootingHost, login_cause};
use crate::command::hosts::health::{
    check_managers, check_no_new_problem, check_rejoined, check_returned, has_agent, unlock_key,
};

const NOT_REBOOTED: &str = "it has not rebooted: see `systemctl list-jobs` there";

pub(super) struct Visit<'a> {
    pub(super) host: Host<'a>,
    pub(super) row: &'a NodeRow,
    pub(super) mark: Option<RebootMark>,
}

/// The conditions under which all hosts are rebooted.
pub(super) struct Terms<'a> {
    /// The cluster at the start.
    pub(super) before: &'a ClusterStatus,
    /// The objects that had a problem before the first run.
    pub(super) known_problems: BTreeSet<String>,
    /// The ids of the services whose tasks may stop with their host, or `None` for all.
    pub(super) accepted: Option<BTreeSet<String>>,
    pub(super) timeout: Duration,
}

impl Visit<'_> {
    pub(super) fn id(&self) -> String {
        self.row.node.id.to_string()
    }

    /// Returns whether an earlier run has drained the node, and its host has booted since.
    pub(super) fn has_rebooted(&self) -> bool {
        matches!(&self.mark, Some(RebootMark::Drained { boot_id, .. }) if *boot_id != self.host.facts.boot_id)
    }

    /// Returns the tasks that a drain would leave on the node, and a warning for each service that the drain interrupts.
    pub(super) async fn simulate(
        &self,
        cluster: &mut ClusterClient,
    ) -> anyhow::Result<(Vec<TaskOutcome>, Vec<String>)> {
        let simulation = cluster.simulate(&[], &[self.id()]).await?;
        let mut staying = simulation.tasks;
        staying.retain(|task| task.result == "stays");
        let mut interruptions = simulation.warnings;
        // For a node that is drained already, the only warning is of that.
        interruptions.retain(|_| self.row.node.plan.availability != Availability::Drain);
        let reasons = staying.iter_mut().map(|task| &mut task.reason);
        for text in reasons.chain(&mut interruptions) {
            *text = before_drain(text, &self.row.node.name());
        }
        Ok((staying, interruptions))
    }

    /// Returns the addresses at which the cluster can report the node's return without a login to its host. Returns
    /// `None` if there are none. The list is empty on a socket.
    fn independent_addresses(
        &self,
        cluster: &ClusterClient,
        status: &ClusterStatus,
    ) -> anyhow::Result<Option<Vec<String>>> {
        let node = &self.row.node;
        let names = [
            self.host.argument.destination.host.clone(),
            node.name().into_owned(),
        ];
        let host = RebootingHost {
            names: names
                .into_iter()
                .chain(node.status.addr.map(|ip| ip.to_string()))
                .collect(),
            is_locked: status.autolock && self.row.manager.is_some(),
        };
        if !has_agent(self.row) || (host.is_locked && status.managers.len() < 3) {
            return Ok(None);
        }
        let Some(mut addresses) = cluster.addresses()? else {
            return Ok(Some(Vec::new()));
        };
        addresses.retain(|address| !host.blocks(address));
        Ok((!addresses.is_empty()).then_some(addresses))
    }

    /// Returns a warning if the node may stay drained after its reboot until a person answers a prompt.
    pub(super) fn login_warning(
        &self,
        cluster: &ClusterClient,
        status: &ClusterStatus,
    ) -> anyhow::Result<Option<String>> {
        let may_wait = self.host.is_attended
            && has_agent(self.row)
            && !self.has_rebooted()
            && self.independent_addresses(cluster, status)?.is_none();
        let is_locked = status.autolock && self.row.manager.is_some();
        let versions = Vec::from_iter(status.managers.iter().map(|manager| manager.version.as_str()));
        let cause = login_cause(is_locked, &versions).filter(|_| may_wait);
        Ok(cause.map(|cause| {
            format!(
                "after its reboot, {0} stays drained until a new login, because {cause}. If `ssh {1}` prompts, stay at \
                 the terminal",
                self.row.node.name(),
                self.host.argument.destination.url()
            )
        }))
    }

    /// If a login to the host may prompt, connects to the cluster without the host. Returns a client that keeps that
    /// connection's SSH login open, so that a reconnection during the reboot needs no prompt.
    async fn bypass_host(
        &self,
        cluster: &mut ClusterClient,
        terms: &Terms<'_>,
    ) -> anyhow::Result<Option<ClusterClient>> {
        if !self.host.is_attended || self.has_rebooted() {
            return Ok(None);
        }
        let Some(addresses) = self.independent_addresses(cluster, terms.before)? else {
            return Ok(None);
        };
        cluster
            .move_to(addresses)
            .await
            .context("its reboot needs a connection to another manager")?;
        Ok(Some(cluster.clone()))
    }

    /// Returns the login from after the reboot, if one was needed.
    pub(super) async fn run(
        &self,
        cluster: &mut ClusterClient,
        terms: &Terms<'_>,
    ) -> anyhow::Result<Option<Host<'_>>> {
        let id = self.id();
        let bypass = self.bypass_host(cluster, terms).await?;
        let staying = match self.has_rebooted() {
            true => Vec::new(),
            false => self.wait_for_turn(cluster, terms).await?,
        };
        let key = unlock_key(cluster, terms.before, self.row).await?;
        let (mut epoch, mut new_login) = (0, None);
        if !self.has_rebooted() {
            self.drain(cluster, &staying, terms).await?;
            check_managers(&cluster.status_without_spare().await?.managers)?;
            let status = cluster.node(&id).await?.status;
            epoch = status.epoch;
            self.host.step("rebooting");
            self.host.reboot().await?;
            if bypass.is_some() {
                terms
                    .wait(async || self.check_booted(cluster, &status.boot_id).await)
                    .await?;
                self.end_drain(cluster).await?;
            }
            if bypass.is_none() || key.is_some() {
                self.host.step("waiting for its SSH server");
                let warning = key.as_ref().map(|_| "its manager stays locked until this login");
                new_login = Some(terms.wait(async || self.reconnect(warning).await).await?);
            }
        }
        let host = new_login.as_ref().unwrap_or(&self.host);
        if let Some(key) = key {
            host.step("unlocking the manager");
            terms.wait(async || unlock(host, &key).await).await?;
        }
        host.step("waiting for its daemons");
        if bypass.is_some() {
            terms
                .wait(async || check_rejoined(cluster, self.row, epoch).await)
                .await?;
        } else {
            terms
                .wait(async || check_returned(cluster, host, self.row, epoch).await)
                .await?;
            self.end_drain(cluster).await?;
        }
        host.step("waiting for the cluster's health");
        terms
            .wait(async || check_no_new_problem(cluster, &terms.known_problems).await)
            .await
            .with_context(|| {
                let name = self.row.node.name();
                format!("a problem is new (to accept it: `shoal node update --label-rm {LABEL} {name}`)")
            })?;
        cluster
            .update_node(&id, store_mark(&RebootMark::Done(clock::now()), None))
            .await?;
        host.finish("rebooted");
        Ok(new_login)
    }

    /// Waits until the node can be drained. Returns the tasks that cannot leave it.
    async fn wait_for_turn(
        &self,
        cluster: &mut ClusterClient,
        terms: &Terms<'_>,
    ) -> anyhow::Result<Vec<TaskOutcome>> {
        let (staying, _) = self.simulate(cluster).await?;
        let is_accepted = |task: &&TaskOutcome| {
            terms
                .accepted
                .as_ref()
                .is_none_or(|ids| ids.contains(&task.service))
        };
        if let Some(task) = staying.iter().find(|task| !is_accepted(task)) {
            bail!("{} can no longer leave it: {}", task.name, task.reason);
        }
        // A drained node would not start the tasks that a backup or a move has stopped.
        if check_no_transfer(cluster).await.is_err() {
            self.host.step("waiting for backups and volume moves");
            terms.wait(async || check_no_transfer(cluster).await).await?;
        }
        if self.check_no_replica_starts(cluster, &staying).await.is_err() {
            self.host.step("waiting for replicas to start");
            terms
                .wait(async || self.check_no_replica_starts(cluster, &staying).await)
                .await?;
        }
        Ok(staying)
    }

    /// Drains the node, and waits until only the tasks in `staying` are left.
    async fn drain(
        &self,
        cluster: &mut ClusterClient,
        staying: &[TaskOutcome],
        terms: &Terms<'_>,
    ) -> anyhow::Result<()> {
        self.host.step("draining");
        // An operator may have changed the availability since the start.
        let node = cluster.node(&self.id()).await?;
        let availability =
            RebootMark::after_boot(&node.plan).map_or(node.plan.availability, |(_, next)| next);
        let mark = RebootMark::Drained {
            availability,
            boot_id: self.host.facts.boot_id.clone(),
            known_problems: terms.known_problems.clone(),
        };
        self.claim(cluster, &mark, availability).await?;
        let drain = store_mark(&mark, Some(Availability::Drain));
        cluster.update_node(&self.id(), drain).await?;
        terms
            .wait(async || self.check_drained(cluster, staying).await)
            .await?;
        let node = cluster.node(&self.id()).await?;
        ensure!(
            node.plan.availability == Availability::Drain
                && RebootMark::of(&node, clock::now()) == Some(mark),
            "another command has set its availability"
        );
        Ok(())
    }

    /// Restores the availability, unless the leader has done that. The mark stays until the cluster is healthy, so that a
    /// second run waits for that too.
    async fn end_drain(&self, cluster: &mut ClusterClient) -> anyhow::Result<()> {
        let node = cluster.node(&self.id()).await?;
        if let Some((mark, availability)) = RebootMark::after_boot(&node.plan) {
            let update = store_mark(&mark, Some(availability));
            cluster.update_node(&self.id(), update).await?;
        }
        Ok(())
    }

    /// Checks that no service has more tasks on the node than it has in `staying`.
    async fn check_drained(
        &self,
        cluster: &mut ClusterClient,
        staying: &[TaskOutcome],
    ) -> anyhow::Result<()> {
        let mut allowed: Vec<&str> = staying.iter().map(|task| task.service.as_str()).collect();
        let rows = cluster.tasks(vec![format!("node={}", self.id())]).await?;
        for row in rows.iter().filter(|row| !row.task.status.state.is_terminal()) {
            let service = row.task.plan.service.to_string();
            let Some(index) = allowed.iter().position(|id| *id == service) else {
                bail!("a task of {0} has not left it: see `shoal why {0}`", row.service);
            };
            allowed.swap_remove(index);
        }
        self.check_no_replica_starts(cluster, staying).await?;
        check_no_transfer(cluster).await
    }

    /// Checks that the services in `staying`, which lose a task with this host, have no task that is starting on another
    /// one. A task that replaces a crashed one does not count, because it may never start.
    async fn check_no_replica_starts(
        &self,
        cluster: &mut ClusterClient,
        staying: &[TaskOutcome],
    ) -> anyhow::Result<()> {
        for service in BTreeSet::from_iter(staying.iter().map(|task| &task.service)) {
            let rows = cluster.tasks(vec![format!("service={service}")]).await?;
            let is_starting = |task: &Task| {
                task.plan.desired.wants_to_run()
                    && task.status.state < TaskState::Running
                    && task.plan.node.is_some_and(|node| node != self.row.node.id)
                    && !matches!(task.plan.replaces(), Some((_, Reason::TaskEnded { .. })))
            };
            if let Some(row) = rows.iter().find(|row| is_starting(&row.task)) {
                bail!(
                    "another replica of {0} has not started yet: see `shoal why {0}`",
                    row.service
                );
            }
        }
        Ok(())
    }

    /// Stores the mark, and withdraws it if another node has one. Of two concurrent commands, at least one sees the other.
    async fn claim(
        &self,
        cluster: &mut ClusterClient,
        mark: &RebootMark,
        availability: Availability,
    ) -> anyhow::Result<()> {
        cluster.update_node(&self.id(), store_mark(mark, None)).await?;
        let nodes = cluster.nodes(Vec::new()).await?;
        let mut others = nodes
            .iter()
            .map(|row| &row.node)
            .filter(|node| node.id != self.row.node.id);
        let Some(other) = others.find(|node| {
            matches!(
                RebootMark::of(node, clock::now()),
                Some(RebootMark::Drained { .. })
            )
        }) else {
            return Ok(());
        };
        cluster
            .update_node(&self.id(), remove_mark(Some(availability)))
            .await?;
        bail!(
            "the reboot of {0} is unfinished: if no other command is running it, continue it with `shoal node reboot {0}`",
            other.name()
        )
    }

    /// Checks that the node is ready, and that its agent has reported another boot than `old_boot_id`.
    async fn check_booted(&self, cluster: &mut ClusterClient, old_boot_id: &str) -> anyhow::Result<()> {
        let status = cluster.node(&self.id()).await?.status;
        if status.boot_id != old_boot_id && status.state == NodeState::Ready {
            return Ok(());
        }
        ensure!(!self.host.is_connected(), "{NOT_REBOOTED}");
        bail!("it has not come back, or its agent has not reconnected: see `journalctl -u shoal-agent` there")
    }

    async fn reconnect(&self, warning: Option<&str>) -> anyhow::Result<Host<'_>> {
        // A login before the shutdown would cost a prompt, and end at once.
        ensure!(
            !self.host.is_attended || !self.host.is_connected(),
            "{NOT_REBOOTED}"
        );
        let host = self
            .host
            .reconnect(warning)
            .await
            .context("it has accepted no SSH login since its reboot")?;
        ensure!(host.facts.boot_id != self.host.facts.boot_id, "{NOT_REBOOTED}");
        Ok(host)
    }
}

/// Rewords a simulation's reason, which counts the node `name` as drained already.
fn before_drain(reason: &str, name: &str) -> String {
    reason
        .replace("1 node is drained", &format!("{name} is to be rebooted"))
        .replace("nodes are drained", "nodes are drained or to be rebooted")
}

/// Checks that no backup or volume move is in progress. The leader directs them all, so any reboot could cut one.
async fn check_no_transfer(cluster: &mut ClusterClient) -> anyhow::Result<()> {
    let series = cluster.backup_series().await?;
    let backups = series
        .iter()
        .filter(|row| row.step.is_some())
        .map(|row| format!("the backup of {}", row.volume));
    let volumes = cluster.volumes(Vec::new(), VolumeSizes::Skip).await?.rows;
    let moves = volumes
        .iter()
        .filter(|row| {
            row.record
                .as_ref()
                .is_some_and(|volume| volume.copying().is_some())
        })
        .map(|row| format!("the move of {}", row.name));
    let Some(transfer) = backups.chain(moves).next() else {
        return Ok(());
    };
    bail!("{transfer} has not ended: wait for it, or raise --timeout")
}

async fn unlock(host: &Host<'_>, key: &str) -> anyhow::Result<()> {
    match host.manager_status().await?.as_str() {
        "manager locked" => host.unlock(key).await,
        _ => Ok(()),
    }
}

impl Terms<'_> {
    /// Repeats a check until it passes, or fails the command at the timeout.
    async fn wait<T>(&self, check: impl AsyncFnMut() -> anyhow::Result<T>) -> anyhow::Result<T> {
        let result = setup::retry(self.timeout, check).await;
        result.map_err(|error| ExitError::with(Exit::RolloutFailed, format!("{error:#}")))
    }
}

#[cfg(test)]
mod tests {
    use super::before_drain;

    #[test]
    fn plan_does_not_call_the_node_drained() {
        assert_eq!(
            before_drain(
                "no suitable node (volume data is on node h1; 1 node is drained)",
                "h1"
            ),
            "no suitable node (volume data is on node h1; h1 is to be rebooted)"
        );
    }
}

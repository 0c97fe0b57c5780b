//! The way back: removes a group from Shoal, and starts it on its origin from the saved specs.

use std::collections::BTreeSet;
use std::time::Duration;

use anyhow::{Context as _, bail, ensure};
use serde_json::Value;
use shoal_client::api::TaskRow;
use shoal_client::api::volume::{VolumeRow, VolumeSizes};
use shoal_client::exit::{Exit, ExitError};
use shoal_proto::object::service::{NetworkTarget, ServiceSpec, SlotKey};
use shoal_terminal::confirm::ConfirmArgs;
use tokio::time::Instant;

use crate::cutover::{Migration, RELEASE_TIMEOUT};
use crate::engine::AGENT_LABEL;
use crate::group::{self, WorkloadKind};
use crate::images::Credentials;
use crate::record::{MovePhase, MoveRecord};
use crate::survey::Selection;
use crate::swarm::{self, Swarm};
use crate::view::EngineNetwork;
use crate::{list, prepare, project, secrets, step};
use shoal_hosts::setup::retry;

/// The time in which the agents remove their unused networks, whose names Swarm needs on every node.
const NETWORK_SWEEP: Duration = Duration::from_secs(4);
const STILL_WAITING_AFTER: Duration = Duration::from_secs(10);
const HEALTH_TIMEOUT: Duration = Duration::from_secs(300);

impl Migration {
    /// Undoes a finished or interrupted move. Returns the command's last line.
    pub async fn undo(&mut self, selection: &Selection, confirm: ConfirmArgs) -> anyhow::Result<String> {
        let mut record = self.find_record(&selection.names).await?.with_context(|| {
            format!("no move of {} to this cluster is recorded: only the user and machine that moved it have the record, until `shoal migrate finish`", list(&selection.names))
        })?;
        if record.phase != MovePhase::Undoing
            && let changed @ [_, ..] = &self.changed_services(&record).await?[..]
        {
            confirm
                .confirm(&format!(
                    "{} changed after the move, and {} gets the specs from before it",
                    list(changed),
                    record.origin_name()
                ))
                .await?;
        }
        let (start, credentials) = (Instant::now(), selection.credentials(&record.workloads));
        self.return_to_origin(&mut record, &credentials).await?;
        Ok(format!(
            "{} runs {} again, after {} s",
            record.origin_name(),
            list(record.names()),
            start.elapsed().as_secs()
        ))
    }

    /// Returns the services that were updated in Shoal. Fails if a newer service depends on the group.
    async fn changed_services(&mut self, record: &MoveRecord) -> anyhow::Result<Vec<String>> {
        let networks = self.cluster.networks(Vec::new()).await?;
        let networks = networks
            .iter()
            .filter(|row| record.origin.networks.contains_key(&row.network.spec.name));
        let networks: Vec<_> = networks
            .map(|row| NetworkTarget::Cluster(row.network.id))
            .collect();
        let mut changed = Vec::new();
        for row in self.cluster.services(Vec::new()).await? {
            let name = row.service.name;
            if let Some(moved) = group::services(&record.workloads).find(|service| service.name == name) {
                changed.extend(
                    (row.service.last_revision_number > 1
                        || row.service.settings.mode != moved.settings.mode)
                        .then_some(name),
                );
                continue;
            }
            let template = self.cluster.service(&name).await?.revision.template;
            let is_member = record
                .workloads
                .iter()
                .any(|workload| workload.kind != WorkloadKind::Service && workload.spec.name == row.stack);
            ensure!(
                !is_member
                    && !template
                        .networks
                        .iter()
                        .any(|attachment| networks.contains(&attachment.network)),
                "Shoal's service {name} shares a stack or network with {}, and has no way back: remove it first",
                list(record.names())
            );
        }
        Ok(changed)
    }

    pub(crate) async fn return_to_origin(
        &mut self,
        record: &mut MoveRecord,
        credentials: &Credentials,
    ) -> anyhow::Result<()> {
        if record.phase != MovePhase::Preparing
            && let Err(error) = self.switch_back(record, credentials).await
        {
            return Err(match record.phase {
                MovePhase::Moved => error.context("nothing was changed"),
                _ => ExitError::with(
                    Exit::RolloutFailed,
                    format!("{error:#}\n{}", record.status(&self.engine)),
                ),
            });
        }
        swarm::control::unmark(&self.engine, record).await?;
        secrets::remove_reader(&self.engine).await?;
        prepare::delete_objects(&mut self.cluster, record).await;
        self.records.delete(record)
    }

    async fn switch_back(
        &mut self,
        record: &mut MoveRecord,
        credentials: &Credentials,
    ) -> anyhow::Result<()> {
        if [MovePhase::Starting, MovePhase::Moved].contains(&record.phase) {
            self.locate_data(record).await?;
            self.check_origin(record).await?;
        }
        let has_started = record.phase != MovePhase::Stopping;
        self.records.save(record, MovePhase::Undoing)?;
        swarm::control::mark_unfinished(&self.engine, record).await?;
        if has_started {
            self.stop_services(record).await?;
        }
        step(&format!("starting the services on {}", record.origin_name()));
        for (name, network) in &record.origin.networks {
            let created = retry(RELEASE_TIMEOUT, async || {
                self.restore_network(name, &network.spec).await
            });
            created
                .await
                .with_context(|| format!("cannot create the network {name} again"))?;
        }
        match record.is_project() {
            true => project::control::restore(&self.engine, record).await?,
            false => swarm::control::restore(&self.engine, record, credentials).await?,
        }
        self.wait_for_origin(record).await
    }

    async fn wait_for_origin(&self, record: &MoveRecord) -> anyhow::Result<()> {
        let (start, mut printed) = (Instant::now(), BTreeSet::new());
        retry(HEALTH_TIMEOUT, async || {
            let result = match record.is_project() {
                true => project::control::check_running(&self.engine, record).await,
                false => swarm::control::check_running(&self.engine, record).await,
            };
            if let Err(error) = &result
                && start.elapsed() > STILL_WAITING_AFTER
                && printed.insert(error.to_string())
            {
                step(&format!("still waiting: {error}"));
            }
            result
        })
        .await
    }

    /// Returns the tasks of the move that may be running, except those on a down node that have no data.
    async fn live_tasks(&mut self, record: &MoveRecord) -> anyhow::Result<Vec<TaskRow>> {
        let mut rows = self.cluster.tasks(Vec::new()).await?;
        rows.retain(|row| {
            let service = group::services(&record.workloads).find(|service| service.name == row.service);
            let matters =
                service.is_some_and(|service| row.unknown_since.is_none() || group::must_stop_first(service));
            matters && !row.node.is_empty() && !row.task.status.state.is_terminal()
        });
        Ok(rows)
    }

    /// Updates the hosts of the data, which may have moved within Shoal.
    async fn locate_data(&mut self, record: &mut MoveRecord) -> anyhow::Result<()> {
        let tasks = self.live_tasks(record).await?;
        if let Some(lost) = tasks.iter().find(|row| row.unknown_since.is_some()) {
            bail!(
                "{} has its data on {}, which is down: start that host first",
                lost.service,
                lost.node
            );
        }
        let volumes = self.cluster.volumes(Vec::new(), VolumeSizes::Skip).await?.rows;
        for workload in &mut record.workloads {
            for service in &workload.spec.services {
                let before = match workload.data_hosts.remove(&service.name) {
                    Some(hosts) => hosts,
                    // It had no data at the time of the move, and may have run since.
                    None if service.settings.mode.scale() == Some(0) && group::holds_data(service) => {
                        Vec::new()
                    }
                    None => continue,
                };
                let hosts = current_hosts(service, &before, &tasks, &volumes)?;
                // A move that failed returns to the copies that it took.
                if record.phase == MovePhase::Moved {
                    check_copies(service, &hosts, &volumes)?;
                }
                workload
                    .data_hosts
                    .extend((!hosts.is_empty()).then(|| (service.name.clone(), hosts)));
            }
        }
        Ok(())
    }

    /// Fails if the origin could not take the group back.
    async fn check_origin(&self, record: &MoveRecord) -> anyhow::Result<()> {
        if record.is_project() {
            return project::control::check_restorable(&self.engine, record).await;
        }
        let swarm = Swarm::read(&self.engine).await?;
        // Such a service is not pinned, and may run on a stale copy of its volume.
        if let Some(name) = swarm
            .services
            .iter()
            .map(|service| &service.spec.name)
            .find(|name| record.origin.services.contains_key(*name))
        {
            bail!("{name} was deployed on Swarm again: run `docker service rm {name}` first");
        }
        for (name, hosts) in record.workloads.iter().flat_map(|workload| &workload.data_hosts) {
            let saved = &record.origin.services[name];
            swarm::control::pinned_specs(saved, hosts, &swarm.hosts())?;
            swarm.check_constraints(&saved.view()?, hosts)?;
        }
        for saved in record.origin.services.values() {
            for (kind, used, stored) in swarm.contents_of(&saved.view()?) {
                ensure!(
                    stored.is_some(),
                    "the {} {} was removed from the Swarm: to go back, use `shoal stack rm` and `docker stack deploy`",
                    kind.as_str(),
                    used.name
                );
            }
        }
        Ok(())
    }

    async fn stop_services(&mut self, record: &MoveRecord) -> anyhow::Result<()> {
        step("stopping the services on Shoal");
        for id in self.service_ids(record).await? {
            self.cluster.remove_service(&id).await?;
        }
        retry(swarm::control::stop_timeout(record), async || {
            match self.live_tasks(record).await?.first() {
                Some(task) => bail!(
                    "Shoal's task {} on {} has not stopped: check that host",
                    task.name(),
                    task.node
                ),
                None => Ok(()),
            }
        })
        .await?;
        if !record.is_project() && !record.origin.networks.is_empty() {
            tokio::time::sleep(NETWORK_SWEEP).await;
        }
        Ok(())
    }

    async fn restore_network(&self, name: &str, spec: &Value) -> anyhow::Result<()> {
        for existing in self
            .engine
            .get::<Vec<EngineNetwork>>("/networks")
            .await?
            .iter()
            .filter(|network| network.name == name)
        {
            if existing.labels.get(AGENT_LABEL) != Some(&self.cluster_id) {
                return Ok(());
            }
            self.engine.delete(&format!("/networks/{}", existing.id)).await?;
        }
        self.engine.post("/networks/create", spec).await.map(drop)
    }
}

/// Returns whether the row is one of the service's local volumes, named or anonymous.
fn is_volume_of(service: &ServiceSpec, row: &VolumeRow) -> bool {
    let origin = row.origin().filter(|origin| origin.storage.is_anonymous_volume());
    origin.is_some_and(|origin| origin.service == service.name)
        || group::local_volumes(service).any(|name| name == row.name)
}

/// Fails if the origin, which starts on any volume of the right name, would get a copy that Shoal does not use or trust.
fn check_copies(service: &ServiceSpec, hosts: &[String], volumes: &[VolumeRow]) -> anyhow::Result<()> {
    for row in volumes.iter().filter(|row| hosts.contains(&row.node)) {
        let is_doubtful = row
            .record
            .as_ref()
            .is_some_and(|volume| volume.is_spare() || volume.problem().is_some());
        ensure!(
            !is_doubtful || !is_volume_of(service, row),
            "volume {} on {} may not have the current data of {2}: start that service on Shoal first, and see `shoal why {2}`",
            row.name,
            row.node,
            service.name
        );
    }
    Ok(())
}

/// Returns the host of each replica: that of its task, or else that of its volume. `before` has them as of the move.
fn current_hosts(
    service: &ServiceSpec,
    before: &[String],
    tasks: &[TaskRow],
    volumes: &[VolumeRow],
) -> anyhow::Result<Vec<String>> {
    let own = volumes.iter().filter(|row| is_volume_of(service, row));
    let records: Vec<_> = own
        .filter_map(|row| Some((row.record.as_ref()?, &row.node)))
        .collect();
    ensure!(
        records.iter().all(|(volume, _)| volume.copying().is_none()),
        "a volume of {} is being moved: wait until that has ended",
        service.name
    );
    let recorded: BTreeSet<&String> = records.into_iter().map(|(_, node)| node).collect();
    let mut new_hosts = recorded.iter().copied().filter(|host| !before.contains(host));
    let host_of = |index: usize| {
        let task = tasks.iter().find(|row| {
            row.service == service.name && row.task.plan.slot == SlotKey::Number(index as u64 + 1)
        });
        let unmoved = before
            .get(index)
            .filter(|host| recorded.is_empty() || recorded.contains(host));
        task.map(|row| &row.node)
            .or(unmoved)
            .or_else(|| new_hosts.next())
            .cloned()
    };
    Ok((0..before.len().max(1)).filter_map(host_of).collect())
}

#[cfg(test)]
mod tests {
    use shoal_proto::id::{NodeId, ServiceId, VolumeId};
    use shoal_proto::object::volume::{CopyProblem, CopyRecord, Volume};
    use shoal_proto::time::Timestamp;

    use super::{VolumeRow, check_copies};

    #[test]
    fn undo_refuses_a_spare_or_vanished_copy() {
        let json = br#"{"Name": "db", "TaskTemplate": {"ContainerSpec": {
            "Image": "db:1", "Mounts": [{"Type": "volume", "Source": "data", "Target": "/data"}]}}}"#;
        let service = shoal_docker_api::spec::from_json(json, None)
            .map_err(|error| error.message)
            .unwrap()
            .spec;
        let accepts = |node: &str, is_spare, problem| {
            let at = Timestamp::ZERO;
            let mut volume = Volume::new(
                VolumeId::new(at, 1),
                "data",
                NodeId::new(at, 1),
                ServiceId::new(at, 1),
            );
            volume.copy = Some(CopyRecord {
                is_spare,
                problem,
                ..volume.copy_record()
            });
            let row = VolumeRow {
                name: "data".to_owned(),
                node: node.to_owned(),
                record: Some(volume),
                ..VolumeRow::default()
            };
            check_copies(&service, &["a".to_owned()], &[row]).is_ok()
        };
        assert!(accepts("a", false, None));
        assert!(accepts("b", true, None));
        assert!(!accepts("a", true, None));
        assert!(!accepts("a", false, Some(CopyProblem::Missing)));
    }
}

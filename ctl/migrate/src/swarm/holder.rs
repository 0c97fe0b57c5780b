//! Keeps Swarm from deleting the anonymous volumes of a service that it removes.
//!
//! The Engine deletes such a volume with its container, unless another container mounts it. Only Swarm reaches the Engine
//! of every host, so that other container belongs to a temporary service, the *holder*. Its command does not exist, and
//! its restart delay is years. Swarm therefore creates a container for the second attempt, and never starts it.

use std::collections::BTreeMap;

use anyhow::{Context as _, ensure};
use serde_json::{Value, json};
use shoal_client::api::ClusterClient;
use shoal_client::api::volume::VolumeSizes;

use super::control::{SETTLE_TIMEOUT, tasks_of};
use super::{HOLDER_PREFIX, read_nodes, to_host};
use crate::engine::Engine;
use crate::record::{MoveRecord, SavedService};
use crate::view::{SwarmService, SwarmTask, SwarmTaskState};
use shoal_hosts::setup::retry;

const RESTART_DELAY_NS: u64 = 10 * 365 * 24 * 3_600 * 1_000_000_000;

/// The anonymous volumes of one service of the Swarm.
struct HeldVolumes<'r> {
    service: &'r str,
    saved: &'r SavedService,
    host: &'r str,
    /// The names, by their paths in the container.
    volumes: &'r BTreeMap<String, String>,
}

/// A project has none, because its containers stay.
fn held(record: &MoveRecord) -> Vec<HeldVolumes<'_>> {
    let of_workloads = record.workloads.iter().flat_map(|workload| {
        workload
            .anonymous_volumes
            .iter()
            .filter_map(|(service, volumes)| {
                Some(HeldVolumes {
                    service,
                    saved: record.origin.services.get(service)?,
                    host: workload.data_hosts.get(service)?.first()?,
                    volumes,
                })
            })
    });
    of_workloads.collect()
}

impl HeldVolumes<'_> {
    fn holder(&self) -> String {
        format!("{HOLDER_PREFIX}{}", self.saved.id)
    }

    fn holder_spec(&self, node: &str) -> Value {
        let mount = |(path, volume): (&String, &String)| json!({"Type": "volume", "Source": volume, "Target": path, "ReadOnly": true, "VolumeOptions": {"NoCopy": true}});
        json!({"Name": self.holder(), "TaskTemplate": {
            "ContainerSpec": {
                "Image": self.saved.spec["TaskTemplate"]["ContainerSpec"]["Image"],
                "Command": ["/shoal-migrate-runs-nothing"],
                "Mounts": self.volumes.iter().map(mount).collect::<Value>(),
            },
            "RestartPolicy": {"Condition": "any", "Delay": RESTART_DELAY_NS},
            "Placement": {"Constraints": [format!("node.id=={node}")]},
        }})
    }

    /// Returns the names of the containers that mount each volume, as the host's agent reports them.
    async fn users(&self, cluster: &mut ClusterClient) -> anyhow::Result<Vec<Vec<String>>> {
        let rows = cluster.volumes(Vec::new(), VolumeSizes::Skip).await?.rows;
        let users_of = |volume: &String| {
            let row = rows
                .iter()
                .find(|row| row.name == *volume && row.node == self.host);
            let observed = row.and_then(|row| row.observed.as_ref()).with_context(|| {
                format!(
                    "no agent reports volume {volume:.12} of {} on {}: see `shoal volume ls`",
                    self.service, self.host
                )
            })?;
            Ok(observed
                .mounts
                .iter()
                .map(|(container, _)| container.clone())
                .collect())
        };
        self.volumes.values().map(users_of).collect()
    }

    async fn hold(&self, engine: &Engine, cluster: &mut ClusterClient) -> anyhow::Result<()> {
        let (Self { service, host, .. }, holder) = (self, self.holder());
        if engine
            .find::<SwarmService>(&format!("/services/{holder}"))
            .await?
            .is_none()
        {
            let nodes = read_nodes(engine).await?;
            let node = nodes
                .iter()
                .map(to_host)
                .find(|node| node.name == *host && !node.is_down);
            let node =
                node.with_context(|| format!("{host} has the data of {service}, and is down: start it"))?;
            engine
                .create("/services/create", &self.holder_spec(&node.id))
                .await?;
        }
        let users = retry(SETTLE_TIMEOUT, async || {
            let (tasks, users) = (tasks_of(engine, &holder).await?, self.users(cluster).await?);
            let mut waiting = tasks.iter().filter(|task| task.desired_state == SwarmTaskState::Ready);
            ensure!(
                waiting.any(|task| mounts_all(task, &users)),
                "Swarm has created no container on {host} to keep the anonymous volumes of {service}: make that node active"
            );
            Ok(users)
        })
        .await?;
        let tasks = tasks_of(engine, &self.saved.id).await?;
        ensure!(
            tasks
                .iter()
                .any(|task| task.is_live() && mounts_all(task, &users)),
            "Swarm has replaced the task of {service} since the checks: run the move again"
        );
        Ok(())
    }
}

/// The name of a task's container ends with the task's id.
fn mounts_all(task: &SwarmTask, users: &[Vec<String>]) -> bool {
    users
        .iter()
        .all(|containers| containers.iter().any(|name| name.ends_with(&task.id)))
}

/// Gives a holder to each service that Swarm still has. Fails unless its volumes are safe, and still its task's.
pub(crate) async fn hold(
    engine: &Engine,
    cluster: &mut ClusterClient,
    record: &MoveRecord,
) -> anyhow::Result<()> {
    for volumes in held(record) {
        if engine
            .find::<SwarmService>(&format!("/services/{}", volumes.saved.id))
            .await?
            .is_some()
        {
            volumes.hold(engine, cluster).await?;
        }
    }
    Ok(())
}

/// Waits until Swarm has deleted the containers of the removed services, which would take unheld volumes with them.
pub(crate) async fn wait_for_deletion(
    cluster: &mut ClusterClient,
    record: &MoveRecord,
) -> anyhow::Result<()> {
    for volumes in held(record) {
        let prefix = format!("{}.", volumes.service);
        retry(SETTLE_TIMEOUT, async || {
            let users = volumes.users(cluster).await?.concat();
            match users.iter().find(|name| name.starts_with(&prefix)) {
                Some(name) => anyhow::bail!(
                    "Swarm has not deleted container {name} on {}: check that host",
                    volumes.host
                ),
                None => Ok(()),
            }
        })
        .await?;
    }
    Ok(())
}

/// Removes the holders. They mount the volumes by name, so the Engine keeps those.
pub(super) async fn release(engine: &Engine, record: &MoveRecord) -> anyhow::Result<()> {
    for volumes in held(record) {
        engine.delete(&format!("/services/{}", volumes.holder())).await?;
    }
    Ok(())
}

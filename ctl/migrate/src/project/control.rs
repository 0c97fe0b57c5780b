//! Stops a project's containers, and starts them again. They are kept as the way back, until the migration is finished.

use anyhow::{Context as _, ensure};
use serde_json::{Value, json};

use crate::engine::{Engine, encoded};
use crate::record::{MoveRecord, SavedContainer};
use crate::view::EngineContainer;
use shoal_hosts::setup::for_all;

fn path(container: &SavedContainer, action: &str) -> String {
    format!("/containers/{}/{action}", container.id)
}

pub(crate) async fn stop(engine: &Engine, record: &MoveRecord) -> anyhow::Result<()> {
    let stopped = for_all(&record.origin.containers, async |container| {
        // With `restart: always`, a reboot would start a second writer.
        engine
            .post(
                &path(container, "update"),
                &json!({"RestartPolicy": {"Name": "no"}}),
            )
            .await?;
        engine
            .post(&path(container, "stop"), &Value::Null)
            .await
            .map(drop)
    });
    stopped.await.into_iter().collect()
}

/// Fails if the containers are gone, or would not find their data.
pub(crate) async fn check_restorable(engine: &Engine, record: &MoveRecord) -> anyhow::Result<()> {
    let here = engine.hostname();
    for (service, hosts) in record.workloads.iter().flat_map(|workload| &workload.data_hosts) {
        ensure!(
            hosts.iter().all(|host| host == here),
            "the data of {service} has left {here}: bring it back with `shoal volume move --to {here}`"
        );
    }
    for container in &record.origin.containers {
        let found: Option<EngineContainer> = engine.find(&path(container, "json")).await?;
        ensure!(
            found.is_some(),
            "container {} was removed: to go back, use `shoal stack rm` and `docker compose up`",
            container.name
        );
    }
    Ok(())
}

pub(crate) async fn restore(engine: &Engine, record: &MoveRecord) -> anyhow::Result<()> {
    for container in &record.origin.containers {
        restore_container(engine, record, container)
            .await
            .with_context(|| format!("cannot start container {}", container.name))?;
    }
    Ok(())
}

async fn restore_container(
    engine: &Engine,
    record: &MoveRecord,
    container: &SavedContainer,
) -> anyhow::Result<()> {
    engine
        .post(
            &path(container, "update"),
            &json!({"RestartPolicy": container.restart_policy}),
        )
        .await?;
    let current: EngineContainer = engine.get(&path(container, "json")).await?;
    if current.state.running {
        return Ok(());
    }
    // The container still names the removed networks by their ids.
    for (name, connection) in container
        .endpoints
        .iter()
        .filter(|(name, _)| record.origin.networks.contains_key(*name))
    {
        let network = format!("/networks/{}", encoded(name));
        if current.network_settings.networks.contains_key(name) {
            engine
                .post(
                    &format!("{network}/disconnect"),
                    &json!({"Container": container.id, "Force": true}),
                )
                .await?;
        }
        engine.post(&format!("{network}/connect"), connection).await?;
    }
    if container.was_running {
        engine.post(&path(container, "start"), &Value::Null).await?;
    }
    Ok(())
}

/// Fails unless every container that ran before the move runs and is healthy.
pub(crate) async fn check_running(engine: &Engine, record: &MoveRecord) -> anyhow::Result<()> {
    for container in record
        .origin
        .containers
        .iter()
        .filter(|container| container.was_running)
    {
        let current: EngineContainer = engine.get(&path(container, "json")).await?;
        let is_healthy = current
            .state
            .health
            .is_none_or(|health| health.status == "healthy");
        ensure!(
            current.state.status == "running" && is_healthy,
            "container {0} is not healthy: see `docker logs {0}`",
            container.name
        );
    }
    Ok(())
}

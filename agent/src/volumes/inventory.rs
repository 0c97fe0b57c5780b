//! Lists and finds volumes driver by driver, so that a plugin that hangs hides only its own volumes.

use std::time::Duration;

use futures::future::join_all;
use shoal_proto::id::ClusterId;
use tokio::time::timeout;

use super::VolumeError;
use crate::engine::{Engine, EngineResult, LOCAL_DRIVER, ObservedVolume};

/// Time limit for a plugin's list. Together with the measurement of sizes, it is below the managers' limit.
const PLUGIN_TIMEOUT: Duration = Duration::from_secs(4);

/// The volumes of the drivers that responded, and the names of the other drivers.
pub(super) struct NodeInventory {
    pub(super) volumes: Vec<ObservedVolume>,
    pub(super) silent_plugins: Vec<String>,
}

pub(super) async fn all(engine: &dyn Engine, cluster: ClusterId) -> EngineResult<NodeInventory> {
    // This call also makes the Engine load the legacy plugins that it has not used yet.
    let mut volumes = engine.volumes(cluster, LOCAL_DRIVER).await?;
    let plugins = engine.volume_plugins().await?;
    let lists = plugins
        .iter()
        .map(|plugin| timeout(PLUGIN_TIMEOUT, engine.volumes(cluster, plugin)));
    let lists = join_all(lists).await;
    let mut silent_plugins = Vec::new();
    for (plugin, list) in plugins.into_iter().zip(lists) {
        match list {
            Ok(Ok(list)) => volumes.extend(list),
            _ => silent_plugins.push(plugin),
        }
    }
    Ok(NodeInventory {
        volumes,
        silent_plugins,
    })
}

/// Finds a volume of the `local` driver.
pub(super) async fn find_local(
    engine: &dyn Engine,
    cluster: ClusterId,
    name: &str,
) -> EngineResult<Option<ObservedVolume>> {
    let volumes = engine.volumes(cluster, LOCAL_DRIVER).await?;
    Ok(volumes.into_iter().find(|volume| volume.plan.name == name))
}

/// Finds a volume of any driver. Returns `None` only if every plugin has responded.
pub(crate) async fn find(
    engine: &dyn Engine,
    cluster: ClusterId,
    name: &str,
) -> Result<Option<ObservedVolume>, VolumeError> {
    if let Some(volume) = find_local(engine, cluster, name).await? {
        return Ok(Some(volume));
    }
    let NodeInventory {
        volumes,
        silent_plugins,
    } = all(engine, cluster).await?;
    match volumes.into_iter().find(|volume| volume.plan.name == name) {
        None if !silent_plugins.is_empty() => {
            Err(VolumeError::SilentPlugins(name.to_owned(), silent_plugins))
        }
        found => Ok(found),
    }
}

//! Implements the `Engine` trait for the fake: puts `FakeCore` behind a mutex and forwards its events to
//! subscribers.

use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use async_trait::async_trait;
use futures::StreamExt;
use futures::channel::mpsc;
use futures::stream::BoxStream;
use shoal_proto::id::ClusterId;
use shoal_proto::object::data::{KeptData, Storage};
use shoal_proto::object::service::Protocol;
use shoal_proto::object::volume::CopyMark;
use shoal_proto::spec::command::{CommandSpec, TerminalSize};

use super::{FakeCall, FakeContainer, FakeCore, no_such_container};
use crate::engine::data::HostPath;
use crate::engine::exec::Execution;
use crate::engine::image_locks::ImageLocks;
use crate::engine::{
    ContainerPlan, ContainerState, Engine, EngineError, EngineEvent, EngineInfo, EngineResult, EngineStream,
    ForeignContainer, ImageHold, LABEL_NETWORK, ListedContainer, LogChunk, LogQuery, NetworkPlan,
    ObservedContainer, ObservedNetwork, ObservedVolume, RegistryCredentials, ResolvedImage, Upload, Usage,
    VolumePlan,
};

/// Chunk size for reading a volume, in bytes.
const CHUNK_BYTES: usize = 1_000;
/// How often a hung call checks whether it may continue.
const HUNG_POLL: Duration = Duration::from_millis(20);

/// A shared `FakeCore` that implements `Engine`.
#[derive(Clone, Default)]
pub struct FakeEngine {
    core: Arc<Mutex<FakeCore>>,
    listeners: Arc<Mutex<Vec<mpsc::UnboundedSender<EngineEvent>>>>,
    image_locks: Arc<ImageLocks>,
}

impl FakeEngine {
    /// Wraps `core`.
    pub fn new(core: FakeCore) -> Self {
        Self {
            core: Arc::new(Mutex::new(core)),
            ..Self::default()
        }
    }

    /// Runs `act` on the locked core, then forwards the resulting events to subscribers.
    pub fn with<T>(&self, act: impl FnOnce(&mut FakeCore) -> T) -> T {
        let mut core = self.core.lock().unwrap_or_else(PoisonError::into_inner);
        let out = act(&mut core);
        let events = core.take_events();
        drop(core);
        let mut listeners = self.listeners.lock().unwrap_or_else(PoisonError::into_inner);
        listeners.retain(|sender| {
            events
                .iter()
                .all(|event| sender.unbounded_send(event.clone()).is_ok())
        });
        out
    }

    /// Waits while calls about this container, volume or plugin hang.
    async fn wait_while_hung(&self, name: &str) {
        while self.with(|core| core.hung.contains(name)) {
            tokio::time::sleep(HUNG_POLL).await;
        }
    }

    /// Like `with`, but fails instead if a failure of this class was injected.
    fn call<T>(&self, class: FakeCall, act: impl FnOnce(&mut FakeCore) -> T) -> EngineResult<T> {
        self.with(|core| core.check_failure(class).map(|()| act(core)))
    }
}

#[async_trait]
impl Engine for FakeEngine {
    async fn info(&self) -> EngineResult<EngineInfo> {
        self.with(|core| core.check_failure(FakeCall::Read))?;
        Ok(EngineInfo {
            os: "linux".to_owned(),
            cpus: 4,
            ..EngineInfo::default()
        })
    }

    async fn instance_id(&self) -> EngineResult<String> {
        self.call(FakeCall::Read, |core| core.instance().unwrap_or_default())
    }

    async fn list(&self, _cluster: ClusterId) -> EngineResult<Vec<ListedContainer>> {
        self.call(FakeCall::Read, |core| core.all().map(Into::into).collect())
    }

    async fn inspect(&self, container: &str) -> EngineResult<Option<ObservedContainer>> {
        self.wait_while_hung(container).await;
        self.call(FakeCall::Read, |core| core.container(container).cloned())
    }

    async fn foreign_containers(&self, _cluster: ClusterId) -> EngineResult<Vec<ForeignContainer>> {
        self.call(FakeCall::Read, |core| core.foreign.clone())
    }

    async fn compose_containers(&self, cluster: ClusterId) -> EngineResult<Vec<ForeignContainer>> {
        let mut containers = self.foreign_containers(cluster).await?;
        containers.retain(|container| container.project.is_some());
        Ok(containers)
    }

    async fn resume_health_check(&self, container: &str) -> EngineResult<()> {
        self.with(|core| core.calls.push(format!("resume health check {container}")));
        Ok(())
    }

    async fn port_publisher(&self, protocol: Protocol, port: u16) -> EngineResult<Option<String>> {
        let publishes = |entry: &&FakeContainer| {
            let mut ports = entry.plan.host_ports.iter();
            entry.observed.state == ContainerState::Running
                && ports.any(|bound| (bound.protocol, bound.published_port) == (protocol, port))
        };
        self.call(FakeCall::Read, |core| {
            Some(core.containers.values().find(publishes)?.plan.name.clone())
        })
    }

    async fn events(&self, _cluster: ClusterId) -> EngineResult<BoxStream<'static, EngineEvent>> {
        self.with(|core| core.check_failure(FakeCall::Read))?;
        let (sender, receiver) = mpsc::unbounded();
        self.listeners
            .lock()
            .unwrap_or_else(PoisonError::into_inner)
            .push(sender);
        Ok(receiver.boxed())
    }

    async fn image_volumes(&self, reference: &str) -> EngineResult<Option<Vec<String>>> {
        self.call(FakeCall::Read, |core| {
            core.calls.push(format!("inspect image {reference}"));
            core.images
                .contains(reference)
                .then(|| core.image_volumes(reference))
        })
    }

    async fn image_id(&self, reference: &str) -> EngineResult<Option<String>> {
        self.call(FakeCall::Read, |core| core.image_ids.get(reference).cloned())
    }

    /// The fake's images have no content.
    async fn image_content(&self, _reference: &str) -> EngineResult<Option<crate::engine::ImageContent>> {
        Ok(None)
    }

    /// The fake does not record which images it pulled, so it keeps all of them.
    async fn prune_images(&self, _keep: &[String]) -> EngineResult<()> {
        self.with(|core| core.check_failure(FakeCall::Read))
    }

    async fn hold_image(&self, reference: &str) -> ImageHold {
        self.image_locks.hold(reference).await
    }

    async fn pull(
        &self,
        reference: &str,
        _credentials: Option<&RegistryCredentials>,
        progress: &(dyn Fn(String) + Send + Sync),
    ) -> EngineResult<()> {
        progress(format!("pulling {reference}"));
        self.with(|core| core.pull(reference))
    }

    /// In the fake, an archive contains only the image's name.
    async fn load_images(&self, archive: Upload) -> EngineResult<()> {
        let name = String::from_utf8_lossy(&read_all(archive).await?).into_owned();
        self.call(FakeCall::Pull, |core| core.images.insert(name))
            .map(drop)
    }

    async fn save_image(&self, reference: &str) -> EngineResult<EngineStream<bytes::Bytes>> {
        let archive = bytes::Bytes::copy_from_slice(reference.as_bytes());
        Ok(futures::stream::iter([Ok(archive)]).boxed())
    }

    async fn adopt_image(&self, _reference: &str, _is_referenced: bool) -> EngineResult<()> {
        Ok(())
    }

    async fn resolve(
        &self,
        reference: &str,
        _credentials: Option<&RegistryCredentials>,
    ) -> EngineResult<ResolvedImage> {
        let resolved = self.call(FakeCall::Pull, |core| core.registry.get(reference).cloned())?;
        resolved.ok_or_else(|| EngineError::NotFound(format!("{reference}: manifest unknown")))
    }

    async fn create(&self, plan: &ContainerPlan) -> EngineResult<String> {
        self.with(|core| core.create(plan.clone()))
    }

    async fn read_file(&self, _container: &str, _path: &str) -> EngineResult<Option<Vec<u8>>> {
        Ok(None)
    }

    async fn stat_path(
        &self,
        _container: &str,
        _path: &str,
    ) -> EngineResult<Option<crate::engine::PathKind>> {
        Ok(None)
    }

    async fn read_path(&self, _container: &str, path: &str) -> EngineResult<EngineStream<bytes::Bytes>> {
        Err(EngineError::NotFound(path.to_owned()))
    }

    async fn write_path(&self, _container: &str, directory: &str, _archive: Upload) -> EngineResult<()> {
        Err(EngineError::NotFound(directory.to_owned()))
    }

    async fn health_log(&self, _container: &str) -> EngineResult<Vec<crate::engine::HealthResult>> {
        Ok(Vec::new())
    }

    async fn start(&self, container: &str) -> EngineResult<()> {
        self.wait_while_hung(container).await;
        self.with(|core| core.start(container))
    }

    async fn stop(&self, container: &str, grace_ms: u64) -> EngineResult<()> {
        self.with(|core| core.last_stop_grace_ms = Some(grace_ms));
        self.wait_while_hung(container).await;
        self.with(|core| core.stop(container))
    }

    async fn remove_keeping(&self, container: &str, kept: &KeptData) -> EngineResult<()> {
        self.wait_while_hung(container).await;
        self.with(|core| core.remove_keeping(container, kept))
    }

    /// The fake's files have no times.
    async fn may_have_changed_data(&self, _container: &str) -> EngineResult<bool> {
        self.call(FakeCall::Read, |_| true)
    }

    /// The fake's images have no files.
    async fn scan_volume(&self, name: &str) -> EngineResult<Option<Storage>> {
        let is_empty = self.call(FakeCall::Read, |core| core.files(name).map(<[u8]>::is_empty))?;
        Ok(is_empty.map(|is_empty| {
            if is_empty {
                Storage::Untouched
            } else {
                Storage::Written
            }
        }))
    }

    async fn host_path(&self, path: &str) -> HostPath {
        self.with(|core| core.host_path(path))
    }

    async fn ensure_network(&self, plan: &NetworkPlan) -> EngineResult<()> {
        self.call(FakeCall::Other, |core| {
            core.networks
                .entry(plan.name.clone())
                .or_insert_with(|| plan.clone());
        })
    }

    async fn foreign_networks(&self, _cluster: ClusterId) -> EngineResult<Vec<String>> {
        // Only the agent creates networks on this Engine.
        self.call(FakeCall::Other, |_| Vec::new())
    }

    async fn networks(&self, _cluster: ClusterId) -> EngineResult<Vec<ObservedNetwork>> {
        self.call(FakeCall::Other, |core| {
            core.networks.values().map(observed_network).collect()
        })
    }

    async fn remove_network(&self, name: &str) -> EngineResult<()> {
        self.call(FakeCall::Other, |core| drop(core.networks.remove(name)))
    }

    async fn ensure_volume(&self, plan: &VolumePlan) -> EngineResult<()> {
        self.wait_while_hung(&plan.driver).await;
        self.wait_while_hung(&plan.name).await;
        self.with(|core| core.ensure_volume(plan))
    }

    async fn volumes(&self, _cluster: ClusterId, driver: &str) -> EngineResult<Vec<ObservedVolume>> {
        self.wait_while_hung(driver).await;
        self.with(|core| core.list_volumes(driver))
    }

    async fn volume_plugins(&self) -> EngineResult<Vec<String>> {
        self.call(FakeCall::Read, |core| core.volume_plugins())
    }

    async fn remove_volume(&self, name: &str) -> EngineResult<()> {
        self.with(|core| core.remove_volume(name))
    }

    async fn mark_volume(&self, name: &str, mark: CopyMark) -> EngineResult<()> {
        self.with(|core| core.mark_volume(name, mark));
        Ok(())
    }

    async fn mark_filled(&self, name: &str) -> EngineResult<()> {
        self.with(|core| core.mark_filled(name));
        Ok(())
    }

    async fn volume_is_empty(&self, name: &str) -> EngineResult<bool> {
        self.with(|core| core.read_volume(name).map(|files| files.is_empty()))
    }

    async fn read_volume(&self, _cluster: ClusterId, name: &str) -> EngineResult<EngineStream<bytes::Bytes>> {
        let files = self.with(|core| core.read_volume(name))?;
        let chunks: Vec<_> = files
            .chunks(CHUNK_BYTES)
            .map(|chunk| Ok(bytes::Bytes::copy_from_slice(chunk)))
            .collect();
        Ok(futures::stream::iter(chunks).boxed())
    }

    async fn write_volume(&self, _cluster: ClusterId, name: &str, archive: Upload) -> EngineResult<()> {
        let files = read_all(archive).await?;
        self.with(|core| core.put_files(name, &files));
        Ok(())
    }

    async fn exchange_volumes(
        &self,
        _cluster: ClusterId,
        target: &str,
        replacement: &str,
    ) -> EngineResult<()> {
        self.with(|core| core.exchange_volumes(target, replacement))
    }

    async fn logs(&self, container: &str, query: LogQuery) -> EngineResult<EngineStream<LogChunk>> {
        let written = self.call(FakeCall::Read, |core| core.logs.get(container).cloned())?;
        tokio::time::sleep(self.with(|core| core.log_delay)).await;
        let written = written.unwrap_or_default();
        let tail = query.tail.and_then(|lines| usize::try_from(lines).ok());
        let skipped = written.len().saturating_sub(tail.unwrap_or(usize::MAX));
        Ok(futures::stream::iter(written.into_iter().skip(skipped).map(Ok)).boxed())
    }

    async fn usage(&self, container: &str) -> EngineResult<Usage> {
        let known = self.call(FakeCall::Read, |core| core.containers.contains_key(container))?;
        known
            .then(Usage::default)
            .ok_or_else(|| no_such_container(container))
    }

    async fn exec(&self, container: &str, command: &CommandSpec) -> EngineResult<Execution> {
        self.with(|core| core.exec(container, command))
    }

    async fn resize(&self, execution: &str, size: TerminalSize) -> EngineResult<()> {
        let call = format!("resize {execution} to {}x{}", size.columns, size.rows);
        self.with(|core| core.calls.push(call));
        Ok(())
    }

    async fn exit_code(&self, execution: &str) -> EngineResult<Option<i64>> {
        self.with(|core| core.exit_code(execution))
    }

    async fn hang_up(&self, execution: &str) -> EngineResult<()> {
        self.with(|core| core.hang_up(execution));
        Ok(())
    }
}

async fn read_all(mut archive: Upload) -> EngineResult<Vec<u8>> {
    let mut bytes = Vec::new();
    while let Some(chunk) = archive.next().await {
        bytes.extend(chunk.map_err(|error| EngineError::Rejected(error.to_string()))?);
    }
    Ok(bytes)
}

fn observed_network(plan: &NetworkPlan) -> ObservedNetwork {
    let network = plan.labels.get(LABEL_NETWORK).cloned().unwrap_or_default();
    ObservedNetwork {
        name: plan.name.clone(),
        network,
    }
}

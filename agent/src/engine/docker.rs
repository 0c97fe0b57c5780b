//! The `Engine` implementation for a real Docker Engine (API 1.41 or later), which it reaches through a Unix
//! socket with the bollard client.
//!
//! The code relies on three properties of bollard:
//!
//! - After `connect_with_host` it sends no API version, so the Engine responds in its newest version.
//! - It keeps no idle connections, so each successful call proves that the Engine still accepts connections.
//! - Its enums fail to parse unknown values, so important fields are read as strings where possible.

mod anonymous;
mod auth;
mod baseline;
mod changes;
mod container;
mod convert;
mod create;
mod error_message;
mod exec;
mod exec_format;
mod files;
mod health_check;
mod host_path;
mod image;
mod interfaces;
mod log_batches;
mod log_frames;
mod logs;
mod mark;
mod network;
mod oom_kills;
mod open_files;
mod options;
mod pull_ledger;
mod raw_response;
mod read_ahead;
mod readiness;
mod usage;
mod volume;

use std::collections::HashMap;
use std::path::PathBuf;
use std::sync::{Mutex, OnceLock, PoisonError};
use std::time::Duration;

use async_trait::async_trait;
use bollard::Docker;
use bollard::errors::Error as ClientError;
use bollard::models::{ContainerSummary, Network};
use bollard::query_parameters::{
    EventsOptionsBuilder, ListContainersOptionsBuilder, ListNetworksOptionsBuilder,
};
use futures::StreamExt;
use futures::stream::BoxStream;
use shoal_proto::id::ClusterId;
use shoal_proto::object::data::{KeptData, Storage};
use shoal_proto::object::service::Protocol;
use shoal_proto::object::volume::CopyMark;
use shoal_proto::spec::command::{CommandSpec, TerminalSize};

use super::data::HostPath;
use super::exec::Execution;
use super::image_locks::ImageLocks;
use super::{
    API_MIN, ContainerPlan, Engine, EngineError, EngineEvent, EngineInfo, EngineResult, EngineStream,
    ForeignContainer, ImageHold, LABEL_CLUSTER, LABEL_NETWORK, ListedContainer, LogChunk, LogQuery,
    NetworkPlan, ObservedContainer, ObservedNetwork, ObservedVolume, Refusal, RegistryCredentials,
    ResolvedImage, Upload, Usage, VolumePlan,
};

pub(crate) use exec::whole_output;

/// Timeout for calls other than stops, pulls and streams.
const CALL_TIMEOUT: Duration = Duration::from_mins(1);
/// The Engine's default network. The Engine recreates it at each start that keeps no container running.
const DEFAULT_BRIDGE: &str = "bridge";

/// A client for the Docker Engine on a Unix socket.
#[derive(Default)]
pub struct DockerEngine {
    socket: PathBuf,
    client: OnceLock<Docker>,
    /// The cached API version, as major and minor number.
    api: Mutex<Option<(u32, u32)>>,
    /// The Engine's default log driver. Cleared with each event subscription, which follows every Engine
    /// restart.
    log_driver: Mutex<Option<String>>,
    open_files: open_files::OpenFilesDefault,
    /// Held from the lookup of a network until its creation, because the Engine accepts duplicate network
    /// names.
    network_creation_lock: tokio::sync::Mutex<()>,
    /// Held while two volumes swap their contents. A start waits for it but does not hold it, because a start can
    /// hang.
    start_gate: tokio::sync::Mutex<()>,
    image_locks: ImageLocks,
    /// The file that lists the images which this client pulled. Without it, no image is pruned.
    pull_ledger: Option<tokio::sync::Mutex<PathBuf>>,
}

impl DockerEngine {
    /// Creates a client for the socket at `unix:///path` or `/path`. The socket need not exist yet.
    pub fn new(address: &str) -> Self {
        let path = address.strip_prefix("unix://").unwrap_or(address);
        Self {
            socket: PathBuf::from(path),
            ..Self::default()
        }
    }

    /// Records pulled images in `file`, so that they can be pruned.
    #[must_use]
    pub fn with_pull_ledger(self, file: PathBuf) -> Self {
        Self {
            pull_ledger: Some(tokio::sync::Mutex::new(file)),
            ..self
        }
    }

    /// Returns a new client for the same socket, for streams and tasks that outlive `self`. It shares no
    /// locks or caches with `self`.
    fn detached(&self) -> Self {
        Self::new(&self.socket.to_string_lossy())
    }

    /// Returns the bollard client. It is created on first use, because the socket may not exist at startup.
    fn client(&self) -> EngineResult<Docker> {
        if let Some(client) = self.client.get() {
            return Ok(client.clone());
        }
        let client = Docker::connect_with_host(&format!("unix://{}", self.socket.display()));
        let client = self.check(client)?.with_timeout(CALL_TIMEOUT);
        Ok(self.client.get_or_init(|| client).clone())
    }

    /// Returns the bollard client with a different request timeout.
    fn client_with_timeout(&self, timeout: Duration) -> EngineResult<Docker> {
        Ok(self.client()?.with_timeout(timeout))
    }

    /// Converts a bollard error into an `EngineError`.
    fn convert_error(&self, error: ClientError) -> EngineError {
        match error {
            ClientError::DockerResponseServerError { status_code, message } => match status_code {
                404 => EngineError::NotFound(error_message::without_mount_data(&message)),
                409 => EngineError::Conflict(error_message::without_mount_data(&message)),
                _ => EngineError::Rejected(error_message::simplify(&message)),
            },
            ClientError::DockerStreamError { error } => EngineError::Rejected(error),
            ClientError::JsonDataError { message, .. } => {
                EngineError::Rejected(format!("invalid response from the Docker Engine: {message}"))
            }
            ClientError::SocketNotFoundError(path) => {
                EngineError::Unreachable(format!("no socket at {path}"))
            }
            other => {
                EngineError::Unreachable(format!("{} at {}", error_chain(&other), self.socket.display()))
            }
        }
    }

    /// Converts the error of a bollard response.
    fn check<T>(&self, response: Result<T, ClientError>) -> EngineResult<T> {
        response.map_err(|error| self.convert_error(error))
    }

    /// Like `check`, but returns `None` if the object does not exist.
    fn if_found<T>(&self, response: Result<T, ClientError>) -> EngineResult<Option<T>> {
        match self.check(response) {
            Err(EngineError::NotFound(_)) => Ok(None),
            other => other.map(Some),
        }
    }

    async fn list_containers(
        &self,
        options: ListContainersOptionsBuilder,
    ) -> EngineResult<Vec<ContainerSummary>> {
        self.check(self.client()?.list_containers(Some(options.build())).await)
    }

    async fn list_networks(&self, filters: &Filters) -> EngineResult<Vec<Network>> {
        let options = ListNetworksOptionsBuilder::new().filters(filters).build();
        self.check(self.client()?.list_networks(Some(options)).await)
    }

    /// Converts a response into success or failure, for callers that do not need the body.
    ///
    /// bollard rejects some valid bodies, such as a volume for which the plugin returns a `Status`. It parses
    /// only the bodies of successful responses, so a parse error means success.
    fn succeeded<T>(&self, response: Result<T, ClientError>) -> EngineResult<()> {
        match response {
            Ok(_) | Err(ClientError::JsonDataError { .. }) => Ok(()),
            Err(error) => Err(self.convert_error(error)),
        }
    }

    async fn default_log_driver(&self) -> EngineResult<String> {
        let cache = || self.log_driver.lock().unwrap_or_else(PoisonError::into_inner);
        let cached = cache().clone();
        if let Some(driver) = cached {
            return Ok(driver);
        }
        let info = self.check(self.client()?.info().await)?;
        let driver = info.logging_driver.unwrap_or_default();
        *cache() = Some(driver.clone());
        Ok(driver)
    }

    /// Returns the Engine's API version, from the cache if possible.
    async fn api(&self) -> EngineResult<(u32, u32)> {
        let cached = *self.api.lock().unwrap_or_else(PoisonError::into_inner);
        match cached {
            Some(api) => Ok(api),
            None => self.fetch_api_version().await,
        }
    }

    /// Fetches the API version and refreshes the cache, since the Engine may have been upgraded. Fails if the
    /// version is below `API_MIN`.
    async fn fetch_api_version(&self) -> EngineResult<(u32, u32)> {
        let version = self.check(self.client()?.version().await)?;
        let text = version.api_version.unwrap_or_default();
        let api = parse_api(&text);
        let api = api.ok_or_else(|| {
            EngineError::Rejected(format!(
                "the Docker Engine reported an invalid API version: {text:?}"
            ))
        })?;
        let new_enough = api >= API_MIN;
        *self.api.lock().unwrap_or_else(PoisonError::into_inner) = new_enough.then_some(api);
        if !new_enough {
            let version = version.version.unwrap_or_default();
            return Err(EngineError::UnsupportedVersion { version, api: text });
        }
        Ok(api)
    }
}

/// Formats an error and its chain of sources on one line.
fn error_chain(error: &dyn std::error::Error) -> String {
    let mut text = error.to_string();
    let mut cause = error.source();
    while let Some(next) = cause {
        let message = next.to_string();
        if !text.contains(&message) {
            text = format!("{text}: {message}");
        }
        cause = next.source();
    }
    text
}

fn parse_api(text: &str) -> Option<(u32, u32)> {
    let (major, minor) = text.split_once('.')?;
    Some((major.parse().ok()?, minor.parse().ok()?))
}

/// The filters of a list request: the accepted values by filter name.
type Filters = HashMap<&'static str, Vec<String>>;

fn cluster_filter(cluster: impl std::fmt::Display) -> Filters {
    Filters::from([("label", vec![format!("{LABEL_CLUSTER}={cluster}")])])
}

#[async_trait]
impl Engine for DockerEngine {
    async fn info(&self) -> EngineResult<EngineInfo> {
        let api = self.fetch_api_version().await?;
        let info = self.check(self.client()?.info().await)?;
        let mut options = info.security_options.iter().flatten();
        if options.any(|option| option == "name=rootless") {
            return Err(EngineError::Rootless);
        }
        Ok(convert::engine_info(info, api))
    }

    async fn instance_id(&self) -> EngineResult<String> {
        self.api().await?;
        match self.if_found(self.client()?.inspect_network(DEFAULT_BRIDGE, None).await)? {
            Some(network) => Ok(network.id.unwrap_or_default()),
            // The Engine runs with `bridge: none`. Its restarts cannot be detected, so the exits that they
            // cause are attributed to the containers.
            None => Ok("no default bridge".to_owned()),
        }
    }

    async fn list(&self, cluster: ClusterId) -> EngineResult<Vec<ListedContainer>> {
        let options = ListContainersOptionsBuilder::new().filters(&cluster_filter(cluster));
        let list = self.list_containers(options.all(true)).await?;
        Ok(list.into_iter().filter_map(convert::listed_container).collect())
    }

    async fn inspect(&self, container: &str) -> EngineResult<Option<ObservedContainer>> {
        let found = self.if_found(self.client()?.inspect_container(container, None).await)?;
        let Some(response) = found.filter(convert::is_task) else {
            return Ok(None);
        };
        let mounts = anonymous::data_mounts(&response).await?;
        let Some(mut seen) = convert::observed_container(response) else {
            return Ok(None);
        };
        if let Some(error) = exec_format::diagnose(self, &seen).await {
            (seen.error, seen.is_unexecutable) = (error, true);
        }
        Ok(Some(ObservedContainer { mounts, ..seen }))
    }

    async fn foreign_containers(&self, cluster: ClusterId) -> EngineResult<Vec<ForeignContainer>> {
        let running = self.list_containers(ListContainersOptionsBuilder::new()).await?;
        let foreign = running
            .into_iter()
            .filter_map(|summary| convert::foreign_container(summary, cluster));
        Ok(foreign.collect())
    }

    async fn compose_containers(&self, cluster: ClusterId) -> EngineResult<Vec<ForeignContainer>> {
        // An image that Compose has built passes the project's label on to any container, but not this one.
        let filters = Filters::from([("label", vec!["com.docker.compose.config-hash".to_owned()])]);
        let options = ListContainersOptionsBuilder::new().all(true).filters(&filters);
        let listed = self.list_containers(options).await?.into_iter();
        Ok(listed
            .filter_map(|summary| convert::foreign_container(summary, cluster))
            .collect())
    }

    async fn resume_health_check(&self, container: &str) -> EngineResult<()> {
        health_check::resume(self, container).await
    }

    async fn port_publisher(&self, protocol: Protocol, port: u16) -> EngineResult<Option<String>> {
        let filters = Filters::from([("publish", vec![format!("{port}/{protocol}")])]);
        let options = ListContainersOptionsBuilder::new().filters(&filters);
        let list = self.list_containers(options).await?;
        let name = list.into_iter().find_map(|found| found.names?.pop());
        Ok(name.map(|name| name.trim_start_matches('/').to_owned()))
    }

    async fn events(&self, cluster: ClusterId) -> EngineResult<BoxStream<'static, EngineEvent>> {
        // The previous subscription may have ended because the Engine was upgraded or reconfigured.
        *self.api.lock().unwrap_or_else(PoisonError::into_inner) = None;
        *self.log_driver.lock().unwrap_or_else(PoisonError::into_inner) = None;
        let mut filters = cluster_filter(cluster);
        filters.insert("type", vec!["container".to_owned()]);
        let options = EventsOptionsBuilder::new().filters(&filters).build();
        let stream = self.client()?.events(Some(options));
        let stream = stream.take_while(|item| futures::future::ready(item.is_ok()));
        Ok(stream
            .filter_map(async |item| item.ok().and_then(convert::event))
            .boxed())
    }

    async fn image_volumes(&self, reference: &str) -> EngineResult<Option<Vec<String>>> {
        let found = image::inspect(self, reference).await?;
        Ok(found.map(|image| image.config.and_then(|config| config.volumes).unwrap_or_default()))
    }

    async fn image_id(&self, reference: &str) -> EngineResult<Option<String>> {
        Ok(image::inspect(self, reference).await?.and_then(|image| image.id))
    }

    async fn image_content(&self, reference: &str) -> EngineResult<Option<super::ImageContent>> {
        image::content(self, reference).await
    }

    async fn prune_images(&self, keep: &[String]) -> EngineResult<()> {
        pull_ledger::prune(self, keep).await
    }

    async fn hold_image(&self, reference: &str) -> ImageHold {
        self.image_locks.hold(reference).await
    }

    async fn pull(
        &self,
        reference: &str,
        credentials: Option<&RegistryCredentials>,
        progress: &(dyn Fn(String) + Send + Sync),
    ) -> EngineResult<()> {
        let was_present = self.image_present(reference).await?;
        image::pull(self, reference, credentials, progress).await?;
        if !was_present {
            let is_referenced = false;
            pull_ledger::record(self, reference, is_referenced).await?;
        }
        Ok(())
    }

    async fn resolve(
        &self,
        reference: &str,
        credentials: Option<&RegistryCredentials>,
    ) -> EngineResult<ResolvedImage> {
        image::resolve(self, reference, credentials).await
    }

    async fn load_images(&self, archive: Upload) -> EngineResult<()> {
        image::load(self, archive).await
    }

    async fn save_image(&self, reference: &str) -> EngineResult<EngineStream<bytes::Bytes>> {
        image::save(self, reference).await
    }

    async fn adopt_image(&self, reference: &str, is_referenced: bool) -> EngineResult<()> {
        pull_ledger::record(self, reference, is_referenced).await
    }

    async fn create(&self, plan: &ContainerPlan) -> EngineResult<String> {
        let created = container::create(self, plan).await;
        if created.as_ref().is_err_and(|error| !error.is_unreachable()) {
            anonymous::discard_new(self, plan).await;
        }
        created
    }

    async fn read_file(&self, container: &str, path: &str) -> EngineResult<Option<Vec<u8>>> {
        container::read_file(self, container, path).await
    }

    async fn stat_path(&self, container: &str, path: &str) -> EngineResult<Option<super::PathKind>> {
        files::stat(self, container, path).await
    }

    async fn read_path(&self, container: &str, path: &str) -> EngineResult<EngineStream<bytes::Bytes>> {
        files::read(self, container, path)
    }

    async fn write_path(&self, container: &str, directory: &str, archive: Upload) -> EngineResult<()> {
        files::write(self, container, directory, archive).await
    }

    async fn health_log(&self, container: &str) -> EngineResult<Vec<super::HealthResult>> {
        health_check::log(self, container).await
    }

    async fn start(&self, container: &str) -> EngineResult<()> {
        drop(self.start_gate.lock().await);
        // A container that already runs counts as started.
        let start = async || self.check(self.client()?.start_container(container, None).await.map(drop));
        match start().await {
            Err(error) if error.is(Refusal::RuntimeCrashed) => {
                tracing::warn!(
                    container,
                    error = error.to_string(),
                    "the container runtime crashed; retrying the start"
                );
                start().await
            }
            result => result,
        }
    }

    async fn stop(&self, container: &str, grace_ms: u64) -> EngineResult<()> {
        container::stop(self, container, grace_ms).await
    }

    async fn remove_keeping(&self, container: &str, kept: &KeptData) -> EngineResult<()> {
        anonymous::remove_container(self, container, kept).await
    }

    async fn scan_volume(&self, name: &str) -> EngineResult<Option<Storage>> {
        anonymous::scan_volume(self, name).await
    }

    async fn may_have_changed_data(&self, container: &str) -> EngineResult<bool> {
        changes::may_have_changed_data(self, container).await
    }

    async fn host_path(&self, path: &str) -> HostPath {
        host_path::find(path).await
    }

    async fn ensure_network(&self, plan: &NetworkPlan) -> EngineResult<()> {
        let _guard = self.network_creation_lock.lock().await;
        network::ensure(self, plan).await
    }

    async fn foreign_networks(&self, cluster: ClusterId) -> EngineResult<Vec<String>> {
        let list = self.list_networks(&Filters::new()).await?;
        let foreign = list.into_iter().filter(|network| {
            let owner = network
                .labels
                .as_ref()
                .and_then(|labels| labels.get(LABEL_CLUSTER));
            owner != Some(&cluster.to_string())
        });
        Ok(foreign.filter_map(|network| network.name).collect())
    }

    async fn networks(&self, cluster: ClusterId) -> EngineResult<Vec<ObservedNetwork>> {
        let list = self.list_networks(&cluster_filter(cluster)).await?;
        let networks = list.into_iter().filter_map(|network| {
            let id = network.labels?.remove(LABEL_NETWORK)?;
            Some(ObservedNetwork {
                name: network.name?,
                network: id,
            })
        });
        Ok(networks.collect())
    }

    async fn remove_network(&self, name: &str) -> EngineResult<()> {
        network::remove(self, name).await
    }

    async fn ensure_volume(&self, plan: &VolumePlan) -> EngineResult<()> {
        volume::ensure(self, plan).await
    }

    async fn volumes(&self, cluster: ClusterId, driver: &str) -> EngineResult<Vec<ObservedVolume>> {
        volume::list(self, cluster, driver).await
    }

    async fn volume_plugins(&self) -> EngineResult<Vec<String>> {
        volume::plugins(self).await
    }

    async fn remove_volume(&self, name: &str) -> EngineResult<()> {
        volume::remove(self, name).await
    }

    async fn mark_volume(&self, name: &str, mark: CopyMark) -> EngineResult<()> {
        volume::write_mark(self, name, mark).await
    }

    async fn mark_filled(&self, name: &str) -> EngineResult<()> {
        volume::mark_filled(self, name).await
    }

    async fn volume_is_empty(&self, name: &str) -> EngineResult<bool> {
        volume::is_empty(self, name).await
    }

    async fn read_volume(&self, cluster: ClusterId, name: &str) -> EngineResult<EngineStream<bytes::Bytes>> {
        volume::read(self, cluster, name).await
    }

    async fn write_volume(&self, cluster: ClusterId, name: &str, archive: Upload) -> EngineResult<()> {
        volume::write(self, cluster, name, archive).await
    }

    async fn exchange_volumes(
        &self,
        cluster: ClusterId,
        target: &str,
        replacement: &str,
    ) -> EngineResult<()> {
        volume::exchange(self, cluster, target, replacement).await
    }

    async fn logs(&self, container: &str, query: LogQuery) -> EngineResult<EngineStream<LogChunk>> {
        logs::read(self, container, query).await
    }

    async fn usage(&self, container: &str) -> EngineResult<Usage> {
        usage::fetch(self, container).await
    }

    async fn exec(&self, container: &str, command: &CommandSpec) -> EngineResult<Execution> {
        exec::run(self, container, command).await
    }

    async fn resize(&self, execution: &str, size: TerminalSize) -> EngineResult<()> {
        exec::resize(self, execution, size).await
    }

    async fn exit_code(&self, execution: &str) -> EngineResult<Option<i64>> {
        let response = exec::inspect(self, execution).await?;
        Ok(response.exit_code.filter(|_| response.running == Some(false)))
    }

    async fn hang_up(&self, execution: &str) -> EngineResult<()> {
        exec::hang_up(self, execution).await
    }
}

#[cfg(test)]
mod tests;

//! Inspects, pulls, saves, loads and resolves images. Errors keep the registry's own message.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use bollard::models::{CreateImageInfo, ImageInspect};
use bollard::query_parameters::{
    CreateImageOptionsBuilder, ExportImageOptions, ImportImageOptionsBuilder, InspectImageOptions,
    ListContainersOptionsBuilder,
};
use futures::{StreamExt, TryStreamExt as _};
use shoal_proto::digest::Digest;
use shoal_proto::object::service::Platform;
use shoal_proto::spec::image::{copy_name, is_copy_name};
use tokio::time::Instant;

use super::DockerEngine;
use super::auth::to_engine;
use crate::engine::{
    EngineError, EngineResult, EngineStream, ImageContent, RegistryCredentials, ResolvedImage, Upload,
};

/// A pull fails after this long without progress.
const PULL_STALL_S: u64 = 300;
/// Minimum time between two reports of a pull that differ only in their bytes.
const BYTES_INTERVAL: Duration = Duration::from_secs(1);
/// Timeout for resolving a reference in the registry.
const RESOLVE_TIMEOUT_S: u64 = 60;
/// Timeout for saving or loading an image archive.
const ARCHIVE_TIMEOUT: Duration = Duration::from_secs(24 * 3_600);

/// Inspects a local image. Returns `None` if the node does not have it.
pub(super) async fn inspect(engine: &DockerEngine, reference: &str) -> EngineResult<Option<ImageInspect>> {
    Ok(find(engine, reference).await?.map(|(_, image)| image))
}

/// Returns a local image with its name in the Engine. That differs from `reference` for a copy from another node.
pub(super) async fn find(
    engine: &DockerEngine,
    reference: &str,
) -> EngineResult<Option<(String, ImageInspect)>> {
    for name in [reference.to_owned()].into_iter().chain(copy_name(reference)) {
        if let Some(image) = inspect_name(engine, &name).await? {
            return Ok(Some((name, image)));
        }
    }
    Ok(None)
}

async fn inspect_name(engine: &DockerEngine, name: &str) -> EngineResult<Option<ImageInspect>> {
    match engine
        .client()?
        .inspect_image(name, None::<InspectImageOptions>)
        .await
    {
        // The containerd store omits fields that bollard requires if an image shares its layers with a loaded
        // one.
        Err(bollard::errors::Error::JsonDataError { .. }) => Ok(Some(ImageInspect::default())),
        response => engine.if_found(response),
    }
}

pub(super) async fn content(engine: &DockerEngine, reference: &str) -> EngineResult<Option<ImageContent>> {
    let image = inspect(engine, reference).await?;
    let size_bytes = image.as_ref().and_then(|image| image.size?.try_into().ok());
    let Some((id, fingerprint)) = image.and_then(|image| Some((image.id.clone()?, fingerprint(image)?)))
    else {
        return Ok(None);
    };
    let running = engine
        .list_containers(ListContainersOptionsBuilder::new())
        .await?;
    let own = running
        .into_iter()
        .filter(|container| container.image_id.as_ref() == Some(&id));
    Ok(Some(ImageContent {
        fingerprint,
        containers: own.filter_map(|container| container.id).collect(),
        size_bytes: size_bytes.unwrap_or_default(),
    }))
}

/// Agents of different releases must compute the same value. Some Engines omit an empty setting, and others send it.
fn fingerprint(image: ImageInspect) -> Option<String> {
    let (layers, config) = (image.root_fs?.layers?, image.config?);
    let lists = [config.entrypoint, config.cmd, config.env].map(Option::unwrap_or_default);
    let texts = [config.user, config.working_dir].map(Option::unwrap_or_default);
    let volumes = BTreeSet::from_iter(config.volumes.unwrap_or_default());
    let json = serde_json::to_vec(&(layers, lists, texts, volumes)).ok()?;
    Some(Digest::of(&json).to_string())
}

pub(super) async fn pull(
    engine: &DockerEngine,
    reference: &str,
    credentials: Option<&RegistryCredentials>,
    progress: &(dyn Fn(String) + Send + Sync),
) -> EngineResult<()> {
    // Whoever may push to the repository could otherwise replace a pinned image.
    if is_copy_name(reference) {
        return Err(EngineError::Rejected(format!(
            "the tag of {reference} is reserved for images that are copied between nodes: use another tag"
        )));
    }
    let stall = Duration::from_secs(PULL_STALL_S);
    let client = engine.client_with_timeout(stall)?;
    let tagged = with_tag(reference);
    let options = CreateImageOptionsBuilder::new().from_image(&tagged).build();
    let mut stream = Box::pin(client.create_image(Some(options), None, credentials.map(to_engine)));
    let mut state = PullProgress::default();
    loop {
        let next = tokio::time::timeout(stall, stream.next()).await;
        let next = next.map_err(|_| {
            EngineError::Rejected(format!(
                "failed to pull {reference}: no progress for {PULL_STALL_S} s"
            ))
        })?;
        let Some(item) = next else {
            return Ok(());
        };
        let line = item.map_err(|error| with_reference(reference, engine.convert_error(error)))?;
        if let Some(amount) = state.record(line, Instant::now()) {
            progress(format!("pulling {reference}{amount}"));
        }
    }
}

pub(super) async fn save(engine: &DockerEngine, reference: &str) -> EngineResult<EngineStream<bytes::Bytes>> {
    let missing = || EngineError::NotFound(format!("image {reference} is not on this node"));
    let (name, _) = find(engine, reference).await?.ok_or_else(missing)?;
    let archive = engine
        .client_with_timeout(ARCHIVE_TIMEOUT)?
        .export_image(&name, None::<ExportImageOptions>);
    let failed = move |error| EngineError::Rejected(format!("cannot save image {name}: {error}"));
    Ok(archive.map_err(failed).boxed())
}

pub(super) async fn load(engine: &DockerEngine, archive: Upload) -> EngineResult<()> {
    // The Engine responds only after reading the whole archive, which may arrive over a slow link.
    let client = engine.client_with_timeout(ARCHIVE_TIMEOUT)?;
    let options = ImportImageOptionsBuilder::new().quiet(true).build();
    let mut responses = Box::pin(client.import_image_stream(options, archive, None));
    while let Some(item) = responses.next().await {
        engine.check(item)?;
    }
    Ok(())
}

/// Adds the image reference to a pull error. Errors for an unreachable Engine pass through unchanged.
fn with_reference(reference: &str, error: EngineError) -> EngineError {
    match error {
        EngineError::Unreachable(message) => EngineError::Unreachable(message),
        EngineError::NotFound(message) => EngineError::NotFound(pull_error(reference, &message)),
        other => EngineError::Rejected(pull_error(reference, &other.to_string())),
    }
}

/// Formats a pull error that names the image once. The containerd image store prefixes its errors with an
/// error class and the image's name.
fn pull_error(reference: &str, message: &str) -> String {
    let cause = message
        .split_once("failed to resolve reference \"")
        .and_then(|(_, quoted)| quoted.split_once("\": "));
    format!(
        "failed to pull {reference}: {}",
        cause.map_or(message, |(_, cause)| cause)
    )
}

/// The state of a pull, from the Engine's output.
#[derive(Default)]
struct PullProgress {
    layers: BTreeMap<String, LayerProgress>,
    /// The layer counts in the last report, and its time.
    reported: Option<((usize, usize), Instant)>,
}

#[derive(Default)]
struct LayerProgress {
    downloaded: i64,
    /// Zero until the download starts, so the total of a pull grows while layers are queued.
    size: i64,
    is_complete: bool,
}

impl PullProgress {
    /// Records one line of output. If a report is due, returns the text that follows the image's name in it.
    fn record(&mut self, line: CreateImageInfo, now: Instant) -> Option<String> {
        let status = line.status.unwrap_or_default();
        if let Some(id) = line.id.filter(|_| !status.starts_with("Pulling from")) {
            let layer = self.layers.entry(id).or_default();
            layer.is_complete = status == "Pull complete" || status == "Already exists";
            if let Some(detail) = line.progress_detail.filter(|_| status == "Downloading") {
                layer.downloaded = detail.current.unwrap_or_default();
                layer.size = detail.total.unwrap_or_default().max(layer.downloaded);
            } else if layer.is_complete || status == "Download complete" || status == "Extracting" {
                layer.downloaded = layer.size;
            }
        }
        let done = self.layers.values().filter(|layer| layer.is_complete).count();
        let total = self.layers.len();
        if self
            .reported
            .is_some_and(|(counts, at)| counts == (done, total) && now < at + BYTES_INTERVAL)
        {
            return None;
        }
        self.reported = Some(((done, total), now));
        let mib = |bytes: i64| bytes as f64 / 1_048_576.0;
        let downloaded: f64 = self.layers.values().map(|layer| mib(layer.downloaded)).sum();
        let size: f64 = self.layers.values().map(|layer| mib(layer.size)).sum();
        Some(match total {
            0 => String::new(),
            _ if size > 0.0 => format!(": {downloaded:.1}/{size:.1} MiB, {done} of {total} layers"),
            _ => format!(": {done} of {total} layers"),
        })
    }
}

pub(super) async fn resolve(
    engine: &DockerEngine,
    reference: &str,
    credentials: Option<&RegistryCredentials>,
) -> EngineResult<ResolvedImage> {
    let client = engine.client_with_timeout(Duration::from_secs(RESOLVE_TIMEOUT_S))?;
    let tagged = with_tag(reference);
    let credentials = credentials.map(to_engine);
    let manifest = engine.check(client.inspect_registry_image(&tagged, credentials).await)?;
    let digest = manifest
        .descriptor
        .digest
        .ok_or_else(|| EngineError::Rejected(format!("the registry returned no digest for {reference}")))?;
    let platforms = manifest.platforms.into_iter().map(|platform| Platform {
        os: platform.os.unwrap_or_default(),
        arch: platform.architecture.unwrap_or_default(),
    });
    Ok(ResolvedImage {
        digest,
        platforms: platforms.collect(),
    })
}

/// Appends `:latest` to a reference without a tag or digest. The Engine would otherwise pull all tags.
fn with_tag(reference: &str) -> String {
    let last = reference.rsplit('/').next().unwrap_or(reference);
    if last.contains(':') || reference.contains('@') {
        return reference.to_owned();
    }
    format!("{reference}:latest")
}

#[cfg(test)]
mod tests {
    use bollard::models::ProgressDetail;

    use super::{CreateImageInfo, Duration, Instant, PullProgress, pull_error, with_tag};

    #[test]
    fn pull_reports_each_layer_and_its_bytes_once_a_second() {
        let (mut pull, start) = (PullProgress::default(), Instant::now());
        for (second, id, status, mib, expected) in [
            (0, "1", "Pulling from app", 0, Some("")),
            (0, "a", "Already exists", 0, Some(": 1 of 1 layers")),
            (0, "b", "Downloading", 1, Some(": 1.0/8.0 MiB, 1 of 2 layers")),
            (0, "b", "Downloading", 2, None),
            (1, "b", "Downloading", 3, Some(": 3.0/8.0 MiB, 1 of 2 layers")),
            (2, "b", "Extracting", 1, Some(": 8.0/8.0 MiB, 1 of 2 layers")),
            (2, "b", "Pull complete", 0, Some(": 8.0/8.0 MiB, 2 of 2 layers")),
        ] {
            let line = CreateImageInfo {
                id: Some(id.to_owned()),
                status: Some(status.to_owned()),
                progress_detail: Some(ProgressDetail {
                    current: Some(mib << 20),
                    total: Some(8 << 20),
                }),
                ..CreateImageInfo::default()
            };
            assert_eq!(
                pull.record(line, start + Duration::from_secs(second)).as_deref(),
                expected
            );
        }
    }

    #[test]
    fn pull_errors_of_both_image_stores_name_the_image_once() {
        let containerd = "unknown: failed to resolve reference \"r.example/app:1\": 403 Forbidden";
        for message in [containerd, "403 Forbidden"] {
            assert_eq!(
                pull_error("r.example/app:1", message),
                "failed to pull r.example/app:1: 403 Forbidden"
            );
        }
    }

    #[test]
    fn only_a_bare_name_gets_a_tag() {
        assert_eq!(with_tag("nginx"), "nginx:latest");
        assert_eq!(
            with_tag("r.example:5000/a/nginx"),
            "r.example:5000/a/nginx:latest"
        );
        assert_eq!(with_tag("nginx:1.27"), "nginx:1.27");
        assert_eq!(with_tag("nginx@sha256:00"), "nginx@sha256:00");
    }
}

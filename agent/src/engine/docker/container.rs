//! Creates, stops and removes containers, and reads files from them. Every operation is idempotent.

use std::fs::Permissions;
use std::io;
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};
use std::time::Duration;

use bollard::models::{ContainerCreateBody, ContainerCreateResponse};
use bollard::query_parameters::{
    CreateContainerOptionsBuilder, DownloadFromContainerOptionsBuilder, RemoveContainerOptionsBuilder,
    StopContainerOptionsBuilder,
};
use futures::StreamExt;
use shoal_proto::spec::command::RUN_LABEL;
use shoal_proto::spec::container::{LogDriver, MountKind};
use tokio::fs;

use super::{DockerEngine, create, image, interfaces, network};
use crate::engine::{
    ContainerPlan, EngineError, EngineResult, LABEL_CLUSTER, LABEL_TASK, NetworkMode, Refusal,
};

/// Time added to the grace period before a stop request times out.
const STOP_SLACK_MS: u64 = 30_000;
/// Maximum size of a file read from a container.
const FILE_BYTES_MAX: usize = 1 << 20;
/// The size of each log file of a `shoal run` task. A reader loses output if it falls further behind.
const RUN_LOG_FILE_SIZE: &str = "1g";
/// Block size of a tar archive, in bytes.
const TAR_BLOCK: usize = 512;

/// Creates the container and connects it to its networks. Returns its id.
pub(super) async fn create(engine: &DockerEngine, plan: &ContainerPlan) -> EngineResult<String> {
    let plan = interfaces::with_names(plan, engine.api().await?);
    let plan = plan.as_ref();
    let log = log_driver(engine, plan).await?;
    let mut body = create::body(plan, &log, engine.api().await?)?;
    engine.open_files.apply(&mut body).await;
    create_bind_sources(plan).await?;
    let id = match create_from_any_copy(engine, plan, body).await {
        Ok(created) => {
            for detail in &created.warnings {
                tracing::warn!(
                    container = plan.name,
                    detail,
                    "Docker Engine created the container with a warning"
                );
            }
            created.id
        }
        Err(EngineError::Conflict(detail)) => adopt(engine, plan, detail).await?,
        Err(error) if error.is(Refusal::NotASlice) => {
            return Err(EngineError::Rejected(format!(
                "cgroup_parent {:?} is not a systemd slice, and this node's Engine uses the systemd cgroup driver; use \
                 a name such as apps.slice",
                plan.spec.engine.cgroup_parent
            )));
        }
        Err(error) => return Err(error),
    };
    if let NetworkMode::Bridges(attachments) = &plan.network_mode {
        // Before API 1.44 a create request accepts only one network.
        for attachment in attachments.iter().skip(1) {
            network::connect(engine, &id, attachment).await?;
        }
    }
    Ok(id)
}

/// Creates the container from its pinned image, or else from a copy that another node has sent.
async fn create_from_any_copy(
    engine: &DockerEngine,
    plan: &ContainerPlan,
    mut body: ContainerCreateBody,
) -> EngineResult<ContainerCreateResponse> {
    let create = async |body| {
        let options = CreateContainerOptionsBuilder::new().name(&plan.name).build();
        engine.check(engine.client()?.create_container(Some(options), body).await)
    };
    match create(body.clone()).await {
        Err(error) if error.is(Refusal::ImageMissing) && plan.image.contains('@') => {
            body.image = Some(image::find(engine, &plan.image).await?.ok_or(error)?.0);
            create(body).await
        }
        created => created,
    }
}

/// Returns the container's log driver. A plan without one gets the Engine's default driver, and size limits
/// if that is `json-file`, which otherwise grows until the disk is full. The log of a `shoal run` task gets larger
/// limits.
async fn log_driver(engine: &DockerEngine, plan: &ContainerPlan) -> EngineResult<LogDriver> {
    let mut bounded = LogDriver::bounded_default();
    let mut log = plan.log.clone();
    if log.name.is_empty() && engine.default_log_driver().await? == bounded.name {
        bounded.options.extend(log.options);
        log = bounded;
    }
    if plan.labels.contains_key(RUN_LABEL) && ["json-file", "local"].contains(&log.name.as_str()) {
        log.options
            .insert("max-size".to_owned(), RUN_LOG_FILE_SIZE.to_owned());
        log.options.insert("max-file".to_owned(), "3".to_owned());
    }
    Ok(log)
}

/// Resolves a name conflict. Returns the existing container's id if it belongs to the same task, as after a
/// create request that lost its response. Otherwise returns the conflict.
async fn adopt(engine: &DockerEngine, plan: &ContainerPlan, message: String) -> EngineResult<String> {
    let existing = engine.check(engine.client()?.inspect_container(&plan.name, None).await)?;
    let labels = existing
        .config
        .and_then(|config| config.labels)
        .unwrap_or_default();
    let is_same_task = [LABEL_TASK, LABEL_CLUSTER]
        .iter()
        .all(|name| labels.get(*name) == plan.labels.get(*name));
    match existing.id {
        Some(id) if is_same_task => Ok(id),
        _ => Err(EngineError::Conflict(message)),
    }
}

/// Creates the missing source paths of bind mounts that have `create` set. The Engine can do this only from
/// API 1.42.
async fn create_bind_sources(plan: &ContainerPlan) -> EngineResult<()> {
    for mount in &plan.spec.mounts {
        if let MountKind::Bind {
            source, create: true, ..
        } = &mount.kind
        {
            let created = create_host_path(Path::new(source)).await;
            created.map_err(|error| EngineError::Rejected(format!("bind source {source}: {error}")))?;
        }
    }
    Ok(())
}

/// Creates the missing directories of a path with mode 0755, as Docker does, regardless of the agent's umask.
/// An existing path may be a file or a socket, and keeps its mode.
async fn create_host_path(path: &Path) -> io::Result<()> {
    let mut prefix = PathBuf::new();
    for component in path.components() {
        prefix.push(component);
        match fs::create_dir(&prefix).await {
            Ok(()) => {
                // Keeps a setgid bit that the directory inherited from its parent.
                let setgid = fs::metadata(&prefix).await?.permissions().mode() & 0o2000;
                fs::set_permissions(&prefix, Permissions::from_mode(setgid | 0o755)).await?;
            }
            // The path already exists.
            Err(_) if fs::try_exists(&prefix).await? => {}
            Err(error) => return Err(error),
        }
    }
    Ok(())
}

pub(super) async fn stop(engine: &DockerEngine, container: &str, grace_ms: u64) -> EngineResult<()> {
    let client = engine.client_with_timeout(Duration::from_millis(grace_ms + STOP_SLACK_MS))?;
    let seconds = i32::try_from(grace_ms.div_ceil(1_000)).unwrap_or(i32::MAX);
    let options = StopContainerOptionsBuilder::new().t(seconds).build();
    let stopped = client.stop_container(container, Some(options)).await;
    engine.if_found(stopped).map(drop)
}

/// Removes a container, and if requested the volumes that the Engine has named for it.
pub(super) async fn remove(engine: &DockerEngine, container: &str, with_volumes: bool) -> EngineResult<()> {
    let options = RemoveContainerOptionsBuilder::new()
        .v(with_volumes)
        .force(true)
        .build();
    match engine.if_found(engine.client()?.remove_container(container, Some(options)).await) {
        Err(error) if error.is(Refusal::RemovalUnderWay) => Ok(()),
        other => other.map(drop),
    }
}

pub(super) async fn read_file(
    engine: &DockerEngine,
    container: &str,
    path: &str,
) -> EngineResult<Option<Vec<u8>>> {
    let options = DownloadFromContainerOptionsBuilder::new().path(path).build();
    let mut stream = Box::pin(engine.client()?.download_from_container(container, Some(options)));
    let mut archive = Vec::new();
    while let Some(chunk) = stream.next().await {
        let Some(bytes) = engine.if_found(chunk)? else {
            return Ok(None);
        };
        archive.extend_from_slice(&bytes);
        if archive.len() > FILE_BYTES_MAX {
            return Err(EngineError::Rejected(format!(
                "{path} in the container is larger than {FILE_BYTES_MAX} bytes"
            )));
        }
    }
    Ok(first_file(&archive))
}

/// Returns the content of the first entry of a tar archive, if that is a regular file.
fn first_file(archive: &[u8]) -> Option<Vec<u8>> {
    let header = archive.get(..TAR_BLOCK)?;
    // In a tar header, bytes 124 to 135 hold the size in octal, and byte 156 holds the entry type.
    let digits = std::str::from_utf8(&header[124..136]).ok()?;
    let size = usize::from_str_radix(digits.trim_matches(['\0', ' ']), 8).ok()?;
    let regular = matches!(header[156], b'0' | 0);
    archive
        .get(TAR_BLOCK..TAR_BLOCK + size)
        .filter(|_| regular)
        .map(<[u8]>::to_vec)
}

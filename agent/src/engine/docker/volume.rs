//! Creates, lists, removes, exports, imports and swaps volumes.
//!
//! Files are read and written through the archive API of a helper container that mounts the volume and is
//! never started. This works for every volume driver, but loses ACLs, extended attributes and holes.

use std::collections::{BTreeMap, HashMap};
use std::path::{Path, PathBuf};

use bollard::models::{
    ContainerCreateBody, ContainerSummary, HostConfig, Mount, MountPoint, MountType, MountVolumeOptions,
    Volume, VolumeCreateRequest,
};
use bollard::query_parameters::{
    CreateContainerOptions, CreateImageOptionsBuilder, ListContainersOptionsBuilder,
    ListPluginsOptionsBuilder, ListVolumesOptionsBuilder, RemoveVolumeOptions,
    UploadToContainerOptionsBuilder,
};
use bytes::Bytes;
use futures::{StreamExt, TryStreamExt};
use rustix::fs::{CWD, RenameFlags, renameat_with};
use rustix::io::Errno;
use shoal_proto::id::ClusterId;
use shoal_proto::object::volume::{CopyMark, FoundCopy, is_generated_name};
use shoal_proto::time::Timestamp;

use super::files::{self, FILE_OPERATION_TIMEOUT};
use super::{DockerEngine, Filters, container, convert, mark};
use crate::engine::data::{LABEL_KEPT_VOLUMES, LABEL_NEW_VOLUMES, is_listed};
use crate::engine::{
    AnonymousMount, ContainerOwner, ContainerState, EngineError, EngineResult, EngineStream, LABEL_CLUSTER,
    LABEL_TASK, LABEL_VOLUME_HELPER, LOCAL_DRIVER, ObservedVolume, Upload, VolumePlan, VolumeUser, bind,
};

/// An image without files, which is enough for a container that never runs.
const EMPTY_IMAGE: &str = "shoal-empty";
const EMPTY_TAG: &str = "1";
/// An empty tar archive: two zeroed blocks.
const EMPTY_ARCHIVE: [u8; 1_024] = [0; 1_024];
/// The volume's mount point in the helper container. It is also the top-level directory of archives, so the
/// owner and mode of the volume's root are preserved.
const MOUNT_POINT: &str = "/data";

/// Stands for all plugins if their names cannot be read.
const UNNAMED_PLUGINS: &str = "(name unknown)";

/// Lists one driver's volumes with the containers that mount them.
pub(super) async fn list(
    engine: &DockerEngine,
    cluster: ClusterId,
    driver: &str,
) -> EngineResult<Vec<ObservedVolume>> {
    let mut users = users_by_volume(engine, cluster).await?;
    let mut filters = Filters::new();
    if driver != UNNAMED_PLUGINS {
        filters.insert("driver", vec![driver.to_owned()]);
    }
    let options = ListVolumesOptionsBuilder::new().filters(&filters).build();
    let response = engine.check(engine.client()?.list_volumes(Some(options)).await)?;
    // The Engine reports a plugin's failure only as a warning.
    if let Some(warning) = response.warnings.into_iter().flatten().next() {
        return Err(EngineError::Rejected(warning));
    }
    let to_observed = |volume: Volume| {
        let users = users.remove(&volume.name).unwrap_or_default();
        let mut observed = ObservedVolume {
            plan: VolumePlan {
                name: volume.name,
                driver: volume.driver,
                options: volume.options.into_iter().collect(),
                labels: volume.labels.into_iter().collect(),
            },
            mountpoint: volume.mountpoint,
            created_at: volume.created_at.map_or(Timestamp::ZERO, |at| {
                Timestamp::from_ms(u64::try_from(at.unix_timestamp()).unwrap_or(0) * 1_000)
            }),
            users,
            copy: FoundCopy::Unmarkable,
        };
        let (bound, device) = (observed.bound_dir(), observed.plan.options.get("device"));
        let is_disk =
            observed.plan.driver == LOCAL_DRIVER && device.is_some_and(|it| it.starts_with("/dev/"));
        if observed.is_host_dir() || bound.is_some() || is_disk {
            observed.copy = mark::read(Path::new(&observed.mountpoint), bound.as_deref());
        }
        observed
    };
    Ok(response
        .volumes
        .unwrap_or_default()
        .into_iter()
        .filter(|volume| driver != UNNAMED_PLUGINS || volume.driver != LOCAL_DRIVER)
        .map(to_observed)
        .collect())
}

/// Returns the names of the volume plugins. The Engine's info has only the legacy ones, which run outside it.
pub(super) async fn plugins(engine: &DockerEngine) -> EngineResult<Vec<String>> {
    let client = engine.client()?;
    let legacy = engine.check(client.info().await)?.plugins;
    let mut names = legacy.and_then(|plugins| plugins.volume).unwrap_or_default();
    let filters = Filters::from([("capability", vec!["volumedriver".to_owned()])]);
    let options = ListPluginsOptionsBuilder::new().filters(&filters).build();
    let managed = match engine.check(client.list_plugins(Some(options)).await) {
        Ok(managed) => managed,
        Err(error) if error.is_unreachable() => return Err(error),
        // bollard rejects a plugin with a setting that has no value.
        Err(error) => {
            tracing::debug!(%error, "cannot list the volume plugins");
            return Ok(vec![UNNAMED_PLUGINS.to_owned()]);
        }
    };
    names.extend(
        managed
            .into_iter()
            .filter(|plugin| plugin.enabled)
            .map(|plugin| plugin.name),
    );
    names.retain(|name| name != LOCAL_DRIVER);
    names.sort();
    names.dedup();
    Ok(names)
}

/// Returns the containers that mount each volume, by the volume's name.
async fn users_by_volume(
    engine: &DockerEngine,
    cluster: ClusterId,
) -> EngineResult<BTreeMap<String, Vec<VolumeUser>>> {
    let options = ListContainersOptionsBuilder::new().all(true);
    let mut users = BTreeMap::<String, Vec<VolumeUser>>::new();
    for container in &engine.list_containers(options).await? {
        for (volume, user) in users_in(container, cluster) {
            users.entry(volume).or_default().push(user);
        }
    }
    Ok(users)
}

/// Returns the name of each volume that a container mounts, with the details of that mount.
fn users_in(summary: &ContainerSummary, cluster: ClusterId) -> Vec<(String, VolumeUser)> {
    let labels = summary.labels.clone().unwrap_or_default();
    let is_managed = labels
        .get(LABEL_CLUSTER)
        .is_some_and(|label| cluster.text() == **label);
    let task = labels.get(LABEL_TASK).and_then(|task| task.parse().ok());
    let owner = match task {
        Some(task) if is_managed => ContainerOwner::Task(task),
        _ if is_managed && labels.contains_key(LABEL_VOLUME_HELPER) => ContainerOwner::VolumeHelper,
        _ => ContainerOwner::Foreign,
    };
    let names = summary.names.iter().flatten();
    let name = names.map(|name| name.trim_start_matches('/')).next();
    let mounts = summary.mounts.iter().flatten();
    let volumes = mounts.filter(|mount| mount.typ.as_deref() == Some("volume"));
    let to_user = |mount: &MountPoint| {
        let user = VolumeUser {
            container: summary.id.clone().unwrap_or_default(),
            name: name.unwrap_or_default().to_owned(),
            owner,
            state: convert::state_from_summary(summary.state?),
            writable: mount.rw.unwrap_or(true),
            anonymous_below: summary
                .mounts
                .iter()
                .flatten()
                .filter_map(|inner| anonymous_below(mount, inner, &labels))
                .collect(),
            destination: mount.destination.clone().unwrap_or_default(),
        };
        Some((mount.name.clone()?, user))
    };
    volumes.filter_map(to_user).collect()
}

/// Describes `inner`, if it is an anonymous volume below `outer` in the container with these labels.
fn anonymous_below(
    outer: &MountPoint,
    inner: &MountPoint,
    labels: &HashMap<String, String>,
) -> Option<AnonymousMount> {
    let (name, destination) = (inner.name.as_ref()?, inner.destination.as_ref()?);
    let is_anonymous = is_generated_name(name)
        || [LABEL_NEW_VOLUMES, LABEL_KEPT_VOLUMES]
            .iter()
            .any(|label| is_listed(labels.get(*label), name));
    let is_below =
        inner.name != outer.name && Path::new(destination).starts_with(outer.destination.as_ref()?);
    // The list of containers has no source for an image's volume. All local volumes are `ROOT/NAME/_data`.
    let root = outer
        .source
        .as_ref()
        .and_then(|source| Path::new(source).ancestors().nth(2));
    let source = root.map(|root| root.join(name).join("_data")).unwrap_or_default();
    (is_anonymous && is_below).then(|| AnonymousMount {
        volume: name.clone(),
        destination: destination.clone(),
        source,
    })
}

/// Returns the name of a volume driver, which is `local` by default.
pub(super) fn driver_name(driver: &str) -> String {
    if driver.is_empty() { LOCAL_DRIVER } else { driver }.to_owned()
}

pub(super) async fn ensure(engine: &DockerEngine, plan: &VolumePlan) -> EngineResult<()> {
    let request = VolumeCreateRequest {
        name: Some(plan.name.clone()),
        driver: Some(driver_name(&plan.driver)),
        driver_opts: Some(plan.options.clone().into_iter().collect()),
        labels: Some(plan.labels.clone().into_iter().collect()),
        ..VolumeCreateRequest::default()
    };
    // The Engine returns an existing volume of this name, or an error if that has a different driver.
    let created = engine.client()?.create_volume(request).await;
    // A task must not start between the steps of a restore that a crash interrupted.
    if let Some(root) = created.as_ref().ok().and_then(bound_dir)
        && tokio::fs::metadata(root.join(bind::WORK_DIR)).await.is_ok()
    {
        let _no_swap = engine.start_gate.lock().await;
        bind::run(&root, bind::settle).await?;
    }
    engine.succeeded(created)
}

fn bound_dir(volume: &Volume) -> Option<PathBuf> {
    bind::directory(&volume.driver, &volume.options.clone().into_iter().collect())
}

pub(super) async fn write_mark(engine: &DockerEngine, name: &str, mark: CopyMark) -> EngineResult<()> {
    let (data, bound) = directories(engine, name).await?;
    if let Some(point) = mark::missing_mount(&data, bound.as_deref()) {
        return Err(EngineError::Conflict(format!(
            "the files of volume {name} are on {point}, which is not mounted: mount it, or give them up with \
             `docker volume rm {name}` on the node"
        )));
    }
    run_marking(name, move || mark::write(&data, bound.as_deref(), mark)).await
}

pub(super) async fn mark_filled(engine: &DockerEngine, name: &str) -> EngineResult<()> {
    let (data, bound) = directories(engine, name).await?;
    run_marking(name, move || mark::write_filled(&data, bound.as_deref())).await
}

/// Returns a volume's data directory, and the directory that it binds.
async fn directories(engine: &DockerEngine, name: &str) -> EngineResult<(PathBuf, Option<PathBuf>)> {
    let volume = engine.check(engine.client()?.inspect_volume(name).await)?;
    Ok((PathBuf::from(&volume.mountpoint), bound_dir(&volume)))
}

async fn run_marking(
    name: &str,
    write: impl FnOnce() -> std::io::Result<()> + Send + 'static,
) -> EngineResult<()> {
    let written = tokio::task::spawn_blocking(write).await;
    written
        .unwrap_or_else(|error| Err(error.into()))
        .map_err(|error| EngineError::Rejected(format!("cannot mark volume {name}: {error}")))
}

pub(super) async fn remove(engine: &DockerEngine, name: &str) -> EngineResult<()> {
    let client = engine.client_with_timeout(FILE_OPERATION_TIMEOUT)?;
    // The Engine deletes no bound files. The staging volume is removed last, because it leads the sweep to them.
    let found = client.inspect_volume(name).await;
    if let Some(root) = found
        .as_ref()
        .ok()
        .and_then(bound_dir)
        .as_deref()
        .and_then(bind::staging_root)
    {
        bind::run(root, bind::clean_up).await?;
    }
    let removed = client.remove_volume(name, None::<RemoveVolumeOptions>).await;
    engine.if_found(removed).map(drop)
}

/// A helper container that mounts a volume and never runs. Dropping it removes the container.
struct HelperContainer {
    engine: DockerEngine,
    id: String,
    /// False after `close`, so that `drop` does not remove the container again.
    exists: bool,
}

impl Drop for HelperContainer {
    fn drop(&mut self) {
        // Without a runtime the agent is exiting. It removes leftover helper containers at its next start.
        if self.exists
            && let Ok(runtime) = tokio::runtime::Handle::try_current()
        {
            let (engine, id) = (self.engine.detached(), self.id.clone());
            runtime.spawn(async move { remove_helper(&engine, &id).await });
        }
    }
}

async fn remove_helper(engine: &DockerEngine, id: &str) {
    if let Err(error) = container::remove(engine, id, false).await {
        tracing::warn!(id, %error, "failed to remove the volume helper container");
    }
}

impl HelperContainer {
    async fn new(engine: &DockerEngine, cluster: ClusterId, volume: &str) -> EngineResult<Self> {
        let client = engine.client()?;
        // Creating the container would create a missing volume, and its empty archive would look like a valid
        // backup.
        engine.succeeded(client.inspect_volume(volume).await)?;
        let create =
            || client.create_container(None::<CreateContainerOptions>, helper_request(cluster, volume));
        let created = match engine.if_found(create().await)? {
            Some(created) => created,
            None => {
                // The empty image is not on this node yet.
                create_empty_image(engine).await?;
                engine.check(create().await)?
            }
        };
        Ok(Self {
            engine: engine.detached(),
            id: created.id,
            exists: true,
        })
    }

    /// Removes the container and waits until it has released the volume.
    async fn close(mut self) {
        remove_helper(&self.engine, &self.id).await;
        self.exists = false;
    }
}

fn helper_request(cluster: ClusterId, volume: &str) -> ContainerCreateBody {
    let mount = Mount {
        typ: Some(MountType::VOLUME),
        source: Some(volume.to_owned()),
        target: Some(MOUNT_POINT.to_owned()),
        volume_options: Some(MountVolumeOptions {
            no_copy: Some(true),
            ..MountVolumeOptions::default()
        }),
        ..Mount::default()
    };
    let labels = [
        (LABEL_CLUSTER.to_owned(), cluster.to_string()),
        (LABEL_VOLUME_HELPER.to_owned(), volume.to_owned()),
    ];
    ContainerCreateBody {
        image: Some(format!("{EMPTY_IMAGE}:{EMPTY_TAG}")),
        // The Engine requires a command.
        cmd: Some(vec!["never-started".to_owned()]),
        labels: Some(HashMap::from(labels)),
        host_config: Some(HostConfig {
            mounts: Some(vec![mount]),
            network_mode: Some("none".to_owned()),
            ..HostConfig::default()
        }),
        ..ContainerCreateBody::default()
    }
}

async fn create_empty_image(engine: &DockerEngine) -> EngineResult<()> {
    let options = CreateImageOptionsBuilder::new()
        .from_src("-")
        .repo(EMPTY_IMAGE)
        .tag(EMPTY_TAG)
        .build();
    let archive = bollard::body_full(Bytes::from_static(&EMPTY_ARCHIVE));
    let created = engine.client()?.create_image(Some(options), Some(archive), None);
    engine.check(created.try_collect::<Vec<_>>().await).map(drop)
}

/// Streams a volume's files as a tar archive, with their owners and modes.
pub(super) async fn read(
    engine: &DockerEngine,
    cluster: ClusterId,
    name: &str,
) -> EngineResult<EngineStream<Bytes>> {
    let helper = HelperContainer::new(engine, cluster, name).await?;
    let files = files::read(engine, &helper.id, MOUNT_POINT)?;
    // The stream ends only after the volume is released. Dropping the stream early releases it too.
    let closing = futures::stream::once(helper.close()).filter_map(async |()| None);
    Ok(files.chain(closing).boxed())
}

/// Extracts a plain or compressed tar archive into a volume. An error in the stream aborts the upload.
pub(super) async fn write(
    engine: &DockerEngine,
    cluster: ClusterId,
    name: &str,
    archive: Upload,
) -> EngineResult<()> {
    let helper = HelperContainer::new(engine, cluster, name).await?;
    let options = UploadToContainerOptionsBuilder::new().path("/").build();
    let body = bollard::body_try_stream(archive);
    let client = engine.client_with_timeout(FILE_OPERATION_TIMEOUT)?;
    let uploaded = client.upload_to_container(&helper.id, Some(options), body).await;
    helper.close().await;
    engine.check(uploaded)
}

pub(super) async fn is_empty(engine: &DockerEngine, name: &str) -> EngineResult<bool> {
    let dir = host_dir(engine, name).await?;
    let has_no_data = |dir: &Path| -> std::io::Result<bool> {
        for entry in std::fs::read_dir(dir)? {
            let path = entry?.path();
            let is_from_mkfs =
                path.ends_with("lost+found") && path.read_dir().is_ok_and(|mut found| found.next().is_none());
            if !is_from_mkfs && !path.ends_with(bind::WORK_DIR) {
                return Ok(false);
            }
        }
        Ok(true)
    };
    bind::run(Path::new(&dir), has_no_data).await
}

/// Returns the host directory that holds a volume's files.
async fn host_dir(engine: &DockerEngine, name: &str) -> EngineResult<String> {
    let volume = engine.client()?.inspect_volume(name).await;
    let volume = engine.check(volume)?;
    Ok(bound_dir(&volume).map_or(volume.mountpoint, |dir| dir.display().to_string()))
}

/// Swaps the contents of two volumes that are host directories, atomically if the file system supports it.
/// Swaps them back and fails if a container uses `target`.
pub(super) async fn exchange(
    engine: &DockerEngine,
    cluster: ClusterId,
    target: &str,
    replacement: &str,
) -> EngineResult<()> {
    let target_dir = host_dir(engine, target).await?;
    let replacement_dir = host_dir(engine, replacement).await?;
    let exchange = || {
        exchange_dirs(Path::new(&target_dir), Path::new(&replacement_dir)).map_err(|error| {
            EngineError::Rejected(format!("cannot swap {target_dir} and {replacement_dir}: {error}"))
        })
    };
    let ensure_unused = async || {
        let users = users_by_volume(engine, cluster).await?.remove(target);
        match users
            .iter()
            .flatten()
            .find(|user| user.state != ContainerState::Exited)
        {
            Some(user) => Err(EngineError::Conflict(format!(
                "container {} started using the volume during the operation",
                user.name
            ))),
            None => Ok(()),
        }
    };
    // The first check finds a task whose start has passed the gate. The second finds a container that another
    // client of the Engine started with the old files.
    let no_start = engine.start_gate.lock().await;
    ensure_unused().await?;
    if let Some(root) = bind::staging_root(Path::new(&replacement_dir)) {
        ensure_not_bound(engine, cluster, root).await?;
        return bind::run(root, bind::replace).await;
    }
    exchange()?;
    let unused = ensure_unused().await;
    if unused.is_err() {
        // Undo the swap.
        exchange()?;
    }
    drop(no_start);
    unused?;
    // The source of a move may be deleted as soon as this returns.
    let parent = Path::new(&target_dir).with_file_name("");
    let flushed = async { tokio::fs::File::open(parent).await?.sync_all().await };
    flushed.await.map_err(|error| {
        EngineError::Rejected(format!(
            "{target_dir} was replaced, but not flushed to disk: {error}"
        ))
    })
}

/// Fails with a conflict if a running container can write to the directory, through a bind mount or another volume.
/// A mount of `/` does not count, because the tools that manage a host have one.
async fn ensure_not_bound(engine: &DockerEngine, cluster: ClusterId, root: &Path) -> EngineResult<()> {
    let mut aliases = list(engine, cluster, LOCAL_DRIVER).await?;
    let overlaps = |dir: &Path| dir.starts_with(root) || (dir.parent().is_some() && root.starts_with(dir));
    aliases.retain(|volume| volume.bound_dir().is_some_and(|dir| overlaps(&dir)));
    let writes = |mount: &MountPoint| {
        let source = Path::new(mount.source.as_deref().unwrap_or_default());
        let is_alias = aliases
            .iter()
            .any(|volume| mount.name.as_ref() == Some(&volume.plan.name));
        mount.rw != Some(false) && (is_alias || overlaps(source))
    };
    for container in engine
        .list_containers(ListContainersOptionsBuilder::new())
        .await?
    {
        if container.mounts.iter().flatten().any(writes) {
            let name = container.names.unwrap_or_default().concat();
            let name = name.trim_start_matches('/');
            return Err(EngineError::Conflict(format!(
                "container {name} mounts its directory; stop it first"
            )));
        }
    }
    Ok(())
}

fn exchange_dirs(first: &Path, second: &Path) -> std::io::Result<()> {
    match renameat_with(CWD, first, CWD, second, RenameFlags::EXCHANGE) {
        // The file system has no atomic exchange, so fall back to three renames.
        Err(Errno::INVAL | Errno::NOSYS) => {
            let temporary = first.with_extension("aside");
            std::fs::rename(first, &temporary)?;
            if let Err(error) = std::fs::rename(second, first) {
                std::fs::rename(&temporary, first)?;
                return Err(error);
            }
            std::fs::rename(&temporary, second)
        }
        result => result.map_err(Into::into),
    }
}

#[cfg(test)]
mod tests {
    use super::exchange_dirs;

    #[test]
    fn exchanging_directories_swaps_their_contents() {
        let temp_dir = tempfile::tempdir().unwrap();
        let folder = |name: &str| {
            let folder = temp_dir.path().join(name);
            std::fs::create_dir(&folder).unwrap();
            std::fs::write(folder.join("file"), name).unwrap();
            folder
        };
        let (one, other) = (folder("one"), folder("other"));
        exchange_dirs(&one, &other).unwrap();
        assert_eq!(std::fs::read(one.join("file")).unwrap(), b"other");
        assert_eq!(std::fs::read(other.join("file")).unwrap(), b"one");
        assert!(exchange_dirs(&one, &temp_dir.path().join("absent")).is_err());
        assert_eq!(std::fs::read(one.join("file")).unwrap(), b"other");
    }
}

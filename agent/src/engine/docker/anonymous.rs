//! Scans a container's anonymous volumes and bind mounts, and deletes the volumes that do not outlive it.

use std::path::{Path, PathBuf};

use bollard::models::{ContainerInspectResponse, MountPoint};
use shoal_proto::object::data::{DataMount, KeptData, Storage};
use shoal_proto::object::volume::FoundCopy;

use super::baseline::{self, VolumeTree};
use super::{DockerEngine, container, convert, host_path, mark, volume};
use crate::engine::data::{
    LABEL_ANONYMOUS, LABEL_KEPT_VOLUMES, LABEL_NEW_VOLUMES, is_listed, is_same_path, outlives_container,
};
use crate::engine::{ContainerPlan, ContainerState, EngineError, EngineResult, LOCAL_DRIVER};

/// The files that the Engine mounts in every container.
const ENGINE_FILES: [&str; 3] = ["/etc/hostname", "/etc/hosts", "/etc/resolv.conf"];

#[derive(Clone, Copy, PartialEq, Eq)]
enum VolumeOrigin {
    /// The Engine has named it, and can delete it with the container.
    Engine,
    /// The agent has named it for this container.
    Agent,
    EarlierTask,
}

enum VolumeContent {
    Directory(VolumeTree),
    /// A tmpfs, which keeps nothing.
    Memory,
    /// A file system that only the Engine mounts.
    Opaque,
}

struct AnonymousVolume {
    name: String,
    destination: String,
    is_writable: bool,
    origin: VolumeOrigin,
    content: VolumeContent,
}

impl AnonymousVolume {
    fn new(response: &ContainerInspectResponse, mount: &MountPoint) -> Option<Self> {
        let name = mount
            .name
            .clone()
            .filter(|_| mount.typ.as_deref() == Some("volume"))?;
        let destination = destination(mount);
        let label = |key| response.config.as_ref()?.labels.as_ref()?.get(key);
        let mut requests = response
            .host_config
            .iter()
            .flat_map(|config| &config.mounts)
            .flatten();
        let origin = if is_listed(label(LABEL_KEPT_VOLUMES), &name) {
            VolumeOrigin::EarlierTask
        } else if is_listed(label(LABEL_NEW_VOLUMES), &name) {
            VolumeOrigin::Agent
        } else if requests
            .clone()
            .any(|request| request.source.as_ref() == Some(&name))
        {
            return None;
        } else {
            VolumeOrigin::Engine
        };
        let request = requests
            .find(|request| is_same_path(request.target.as_deref().unwrap_or_default(), &destination));
        let options = request.and_then(|request| {
            request
                .volume_options
                .as_ref()?
                .driver_config
                .as_ref()?
                .options
                .as_ref()
        });
        let content = match options.filter(|options| options.contains_key("device")) {
            _ if mount.driver.as_deref() != Some(LOCAL_DRIVER) => VolumeContent::Opaque,
            Some(options) if options.get("type").is_some_and(|kind| kind == "tmpfs") => VolumeContent::Memory,
            Some(_) => VolumeContent::Opaque,
            None => match mount.source.as_ref().filter(|source| !source.is_empty()) {
                Some(source) => VolumeContent::Directory(VolumeTree {
                    data: source.into(),
                    mount_points: mount_points_below(response, &destination),
                }),
                None => VolumeContent::Opaque,
            },
        };
        Some(Self {
            name,
            destination,
            is_writable: mount.rw != Some(false),
            origin,
            content,
        })
    }

    /// Reads the volume's files. `hostname_file` is that of its container.
    fn scan(&self, state: ContainerState, hostname_file: &Path) -> DataMount {
        let is_written = match (&self.content, state) {
            (content, _) if self.origin == VolumeOrigin::EarlierTask => {
                if let VolumeContent::Directory(tree) = content {
                    tree.mark_written();
                }
                true
            }
            _ if !self.is_writable => false,
            (VolumeContent::Directory(tree), ContainerState::Created) => {
                if let Err(error) = tree.take_baseline() {
                    tracing::warn!(volume = self.name, %error, "cannot record the files of a new volume");
                }
                false
            }
            // A volume that is being deleted only looks changed.
            (VolumeContent::Memory, _) | (_, ContainerState::Created | ContainerState::Removing) => false,
            (VolumeContent::Directory(tree), _) => tree.is_written(baseline::start_time(hostname_file)),
            (VolumeContent::Opaque, _) => true,
        };
        DataMount {
            destination: self.destination.clone(),
            source: self.name.clone(),
            storage: storage(is_written),
        }
    }

    /// Returns whether the cluster has had a record of the volume, so that only an operator may delete it.
    fn is_recorded(&self) -> bool {
        self.origin == VolumeOrigin::EarlierTask
            || matches!(&self.content, VolumeContent::Directory(tree) if has_mark(&tree.data))
    }
}

const fn storage(is_written: bool) -> Storage {
    if is_written {
        Storage::Written
    } else {
        Storage::Untouched
    }
}

fn has_mark(data: &Path) -> bool {
    matches!(mark::read(data, None), FoundCopy::Filled | FoundCopy::Marked(_))
}

/// Returns a mount's absolute path in the container. An image's `VOLUME` may be relative.
fn destination(mount: &MountPoint) -> String {
    format!(
        "/{}",
        mount
            .destination
            .as_deref()
            .unwrap_or_default()
            .trim_start_matches('/')
    )
}

/// Returns the container's mounts below the path `outer`, relative to it.
fn mount_points_below(response: &ContainerInspectResponse, outer: &str) -> Vec<PathBuf> {
    let tmpfs = response
        .host_config
        .iter()
        .flat_map(|config| &config.tmpfs)
        .flatten();
    let all = response.mounts.iter().flatten().map(destination);
    let all = all
        .chain(tmpfs.map(|(path, _)| path.clone()))
        .chain(ENGINE_FILES.map(str::to_owned));
    all.filter_map(|path| Some(Path::new(&path).strip_prefix(outer).ok()?.to_owned()))
        .filter(|path| !path.as_os_str().is_empty())
        .collect()
}

async fn run_blocking<T: Send + 'static>(work: impl FnOnce() -> T + Send + 'static) -> EngineResult<T> {
    let result = tokio::task::spawn_blocking(work).await;
    result.map_err(|error| EngineError::Rejected(format!("cannot read a volume: {error}")))
}

async fn scan_volumes(
    response: &ContainerInspectResponse,
) -> EngineResult<Vec<(DataMount, AnonymousVolume)>> {
    let mounts = response.mounts.iter().flatten();
    let volumes = Vec::from_iter(mounts.filter_map(|mount| AnonymousVolume::new(response, mount)));
    if volumes.is_empty() {
        return Ok(Vec::new());
    }
    let state = response
        .state
        .as_ref()
        .map_or(ContainerState::Exited, convert::state_from_inspect);
    let hostname_file = PathBuf::from(response.hostname_path.clone().unwrap_or_default());
    let scan = move |volume: AnonymousVolume| (volume.scan(state, &hostname_file), volume);
    run_blocking(move || volumes.into_iter().map(scan).collect()).await
}

/// Returns a container's writable anonymous volumes and all of its bind mounts, ordered by destination. The files are
/// read after the inspection, so the result for a container that has exited is final.
pub(super) async fn data_mounts(response: &ContainerInspectResponse) -> EngineResult<Vec<DataMount>> {
    let volumes = scan_volumes(response).await?.into_iter();
    let mut found = Vec::from_iter(
        volumes
            .filter(|(_, volume)| volume.is_writable)
            .map(|(mount, _)| mount),
    );
    let mounts = response.mounts.iter().flatten();
    let binds = Vec::from_iter(mounts.filter(|mount| mount.typ.as_deref() == Some("bind")));
    let source = |mount: &MountPoint| mount.source.clone().unwrap_or_default();
    let sources = binds.iter().map(|mount| source(mount).into()).collect();
    let storages = host_path::storages(response.id.as_deref().unwrap_or_default(), sources).await;
    found.extend(binds.into_iter().zip(storages).map(|(mount, storage)| DataMount {
        destination: destination(mount),
        source: source(mount),
        storage,
    }));
    found.sort_by(|a, b| (&a.destination, &a.source).cmp(&(&b.destination, &b.source)));
    Ok(found)
}

/// Removes a container, and those of its anonymous volumes that do not outlive it.
pub(super) async fn remove_container(engine: &DockerEngine, id: &str, kept: &KeptData) -> EngineResult<()> {
    let Some(response) = engine.if_found(engine.client()?.inspect_container(id, None).await)? else {
        return Ok(());
    };
    let volumes = scan_volumes(&response).await?.into_iter();
    let (staying, going): (Vec<_>, Vec<_>) =
        volumes.partition(|(mount, volume)| outlives_container(kept, mount) || volume.is_recorded());
    // The Engine deletes either all of the volumes that it has named, or none.
    let with_volumes = staying
        .iter()
        .all(|(_, volume)| volume.origin != VolumeOrigin::Engine);
    container::remove(engine, id, with_volumes).await?;
    for (_, volume) in going {
        if !with_volumes || volume.origin != VolumeOrigin::Engine {
            discard(engine, &volume.name).await;
        }
    }
    Ok(())
}

/// Deletes a volume unless a container mounts it. The sweep at the agent's next start repeats a failed attempt.
async fn discard(engine: &DockerEngine, name: &str) {
    match volume::remove(engine, name).await {
        Ok(()) | Err(EngineError::Conflict(_)) => {}
        Err(error) => tracing::warn!(volume = name, %error, "failed to remove an anonymous volume"),
    }
}

/// Returns the files of a volume, and whether the agent has named it. Returns `None` if the volume does not exist.
async fn find_tree(engine: &DockerEngine, name: &str) -> EngineResult<Option<(VolumeTree, bool)>> {
    let found = engine.if_found(engine.client()?.inspect_volume(name).await)?;
    Ok(found.map(|volume| {
        let is_plain = volume.driver == LOCAL_DRIVER && !volume.options.contains_key("device");
        let tree = VolumeTree {
            data: volume.mountpoint.into(),
            mount_points: Vec::new(),
        };
        (tree, is_plain && volume.labels.contains_key(LABEL_ANONYMOUS))
    }))
}

/// Scans a volume that has no container.
pub(super) async fn scan_volume(engine: &DockerEngine, name: &str) -> EngineResult<Option<Storage>> {
    let Some((tree, is_own)) = find_tree(engine, name).await? else {
        return Ok(None);
    };
    run_blocking(move || {
        Some(storage(
            !(is_own || tree.has_baseline()) || tree.is_written((0, 0)),
        ))
    })
    .await
}

/// Deletes the new volumes that the Engine has made for a container that it then failed to create.
pub(super) async fn discard_new(engine: &DockerEngine, plan: &ContainerPlan) {
    let names = plan.labels.get(LABEL_NEW_VOLUMES).into_iter();
    for name in Vec::from_iter(names.flat_map(|names| names.split(','))) {
        // A volume with a baseline has had a container before.
        if let Ok(Some((tree, _))) = find_tree(engine, name).await
            && !tree.has_baseline()
            && !has_mark(&tree.data)
        {
            discard(engine, name).await;
        }
    }
}

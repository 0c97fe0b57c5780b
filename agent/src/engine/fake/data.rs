//! Anonymous volumes and host paths of the fake Engine. Each holds one string of bytes.

use shoal_proto::object::data::{DataMount, KeptData, Storage};
use shoal_proto::object::volume::FoundCopy;
use shoal_proto::spec::container::{Mount, MountKind};

use super::FakeCore;
use crate::engine::data::{
    HostPath, LABEL_KEPT_VOLUMES, LABEL_NEW_VOLUMES, is_listed, is_same_path, outlives_container,
};
use crate::engine::{ContainerPlan, EngineError, EngineResult, VolumePlan};

/// The `VOLUME` of the images in [`FakeCore::images_with_volume`].
pub const IMAGE_VOLUME: &str = "/data";

impl FakeCore {
    pub(super) fn image_volumes(&self, image: &str) -> Vec<String> {
        Vec::from_iter(
            self.images_with_volume
                .contains(image)
                .then(|| IMAGE_VOLUME.to_owned()),
        )
    }

    pub(super) fn host_path(&self, path: &str) -> HostPath {
        let found = self.host_paths.get(path).copied();
        found.unwrap_or(HostPath::Found(Storage::Local))
    }

    /// Creates the anonymous volumes and the host paths of a new container, and names the volumes in `plan`.
    pub(super) fn create_data_mounts(&mut self, plan: &mut ContainerPlan) -> EngineResult<Vec<DataMount>> {
        let mounts = &mut plan.spec.mounts;
        for destination in self.image_volumes(&plan.image) {
            if !mounts
                .iter()
                .any(|mount| is_same_path(&mount.destination, &destination))
            {
                mounts.push(Mount {
                    destination,
                    read_only: false,
                    kind: MountKind::volume(""),
                });
            }
        }
        let mut found = Vec::new();
        for (index, mount) in mounts.iter_mut().enumerate() {
            let (source, storage) = match &mut mount.kind {
                MountKind::Bind { source, create, .. } => (source.clone(), self.bind(source, *create)?),
                MountKind::Volume { name, labels, .. } if !mount.read_only => {
                    let is_kept = is_listed(plan.labels.get(LABEL_KEPT_VOLUMES), name);
                    if name.is_empty() {
                        *name = format!("{:060x}{index:04x}", self.created_count + 1);
                    } else if !is_kept && !is_listed(plan.labels.get(LABEL_NEW_VOLUMES), name) {
                        continue;
                    }
                    self.add_volume(&VolumePlan {
                        name: name.clone(),
                        labels: labels.clone(),
                        ..VolumePlan::default()
                    });
                    (
                        name.clone(),
                        if is_kept {
                            Storage::Written
                        } else {
                            Storage::Untouched
                        },
                    )
                }
                _ => continue,
            };
            found.push(DataMount {
                destination: mount.destination.clone(),
                source,
                storage,
            });
        }
        Ok(found)
    }

    fn bind(&mut self, source: &str, create: bool) -> EngineResult<Storage> {
        match self.host_path(source) {
            HostPath::Found(storage) => Ok(storage),
            HostPath::Empty => Ok(Storage::Local),
            HostPath::Missing if create => {
                self.host_paths.remove(source);
                Ok(Storage::Local)
            }
            HostPath::Missing => Err(EngineError::Rejected(format!(
                "bind source path does not exist: {source}"
            ))),
            HostPath::Unresponsive => Err(EngineError::Unreachable("the call timed out".to_owned())),
        }
    }

    fn mount_at(&self, container: &str, destination: &str) -> Option<&Mount> {
        let mut mounts = self.plan_of(container)?.spec.mounts.iter();
        mounts.find(|mount| is_same_path(&mount.destination, destination))
    }

    /// Makes a container replace the content of the volume or host path at `destination`. As on a real Engine, that
    /// causes no event.
    pub fn write_data(&mut self, container: &str, destination: &str, content: &[u8]) {
        let Some(mount) = self.mount_at(container, destination).cloned() else {
            return;
        };
        if let Some(path) = mount.host_path() {
            self.host_files.insert(path.to_owned(), content.to_vec());
        }
        let Some(volume) = mount.volume() else {
            return;
        };
        self.put_files(volume, content);
        for (id, entry) in &mut self.containers {
            for mount in entry
                .observed
                .mounts
                .iter_mut()
                .filter(|mount| mount.source == volume)
            {
                mount.storage = Storage::Written;
                self.changed.insert(id.clone());
            }
        }
    }

    /// Returns the content that a container sees at `destination`, or `None` if it has no volume or host path there.
    pub fn read_data(&self, container: &str, destination: &str) -> Option<&[u8]> {
        let mount = self.mount_at(container, destination)?;
        match mount.host_path() {
            Some(path) => Some(self.host_files.get(path).map_or(&[], Vec::as_slice)),
            None => self.files(mount.volume()?),
        }
    }

    /// Removes a container, and those of its anonymous volumes that do not outlive it.
    pub fn remove_keeping(&mut self, container: &str, kept: &KeptData) -> EngineResult<()> {
        let mut going = Vec::new();
        if let Some(entry) = self.containers.get(container) {
            let is_recorded = |name: &str| {
                is_listed(entry.plan.labels.get(LABEL_KEPT_VOLUMES), name)
                    || self.found_copy(name) != FoundCopy::Unmarked
            };
            going.clone_from(&entry.observed.mounts);
            going.retain(|mount| {
                mount.storage.is_anonymous_volume()
                    && !outlives_container(kept, mount)
                    && !is_recorded(&mount.source)
            });
        }
        self.remove(container)?;
        for mount in going {
            if self.volume_users(&mount.source).is_empty() {
                self.volumes.remove(&mount.source);
            }
        }
        Ok(())
    }
}

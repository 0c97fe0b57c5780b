//! Volumes of the fake Engine. A volume's content is the unparsed archive that was last written to it.

use std::collections::{BTreeMap, BTreeSet};

use shoal_proto::object::volume::{CopyMark, FoundCopy};
use shoal_proto::time::Timestamp;

use super::{FakeCall, FakeCore};
use crate::engine::{
    ContainerOwner, ContainerState, EngineError, EngineResult, LOCAL_DRIVER, ObservedVolume, VolumePlan,
    VolumeUser,
};

#[derive(Debug, Clone, Default)]
pub(super) struct FakeVolume {
    plan: VolumePlan,
    files: Vec<u8>,
    /// `None` for an unmarked volume.
    copy: Option<FoundCopy>,
}

impl FakeVolume {
    fn driver(&self) -> &str {
        if self.plan.driver.is_empty() {
            LOCAL_DRIVER
        } else {
            &self.plan.driver
        }
    }
}

/// Volumes by name.
pub(super) type FakeVolumes = BTreeMap<String, FakeVolume>;

impl FakeCore {
    /// Replaces a volume's content, and creates the volume if it does not exist.
    pub fn put_files(&mut self, volume: &str, files: &[u8]) {
        let entry = self.volumes.entry(volume.to_owned()).or_default();
        volume.clone_into(&mut entry.plan.name);
        entry.files = files.to_vec();
    }

    /// Returns the identity of a volume.
    pub fn found_copy(&self, name: &str) -> FoundCopy {
        match self.volumes.get(name) {
            Some(volume) => volume.copy.unwrap_or(FoundCopy::Unmarked),
            None => FoundCopy::Missing,
        }
    }

    /// Writes a volume's mark, unless it has a later one.
    pub fn mark_volume(&mut self, name: &str, mark: CopyMark) {
        if self.found_copy(name).accepts(mark)
            && let Some(volume) = self.volumes.get_mut(name)
        {
            volume.copy = Some(FoundCopy::Marked(mark));
        }
    }

    /// Writes the placeholder of a volume that has no mark.
    pub fn mark_filled(&mut self, name: &str) {
        if let Some(volume) = self.volumes.get_mut(name) {
            volume.copy.get_or_insert(FoundCopy::Filled);
        }
    }

    /// Returns a volume's content, or `None` if the volume does not exist.
    pub fn files(&self, volume: &str) -> Option<&[u8]> {
        self.volumes.get(volume).map(|found| found.files.as_slice())
    }

    /// Returns the names of all volumes.
    pub fn volume_names(&self) -> Vec<String> {
        self.volumes.keys().cloned().collect()
    }

    pub(super) fn ensure_volume(&mut self, plan: &VolumePlan) -> EngineResult<()> {
        self.check_failure(FakeCall::Other)?;
        self.add_volume(plan);
        Ok(())
    }

    pub(crate) fn add_volume(&mut self, plan: &VolumePlan) {
        let entry = self.volumes.entry(plan.name.clone());
        entry.or_insert_with(|| FakeVolume {
            plan: plan.clone(),
            ..FakeVolume::default()
        });
    }

    pub(super) fn volume_plugins(&self) -> Vec<String> {
        let drivers: BTreeSet<&str> = self.volumes.values().map(FakeVolume::driver).collect();
        let plugins = drivers.into_iter().filter(|driver| *driver != LOCAL_DRIVER);
        plugins.map(str::to_owned).collect()
    }

    pub(super) fn list_volumes(&mut self, driver: &str) -> EngineResult<Vec<ObservedVolume>> {
        self.check_failure(FakeCall::Read)?;
        let volumes = self.volumes.values().filter(|volume| volume.driver() == driver);
        let volumes = volumes.map(|volume| ObservedVolume {
            mountpoint: format!("/nowhere/{}", volume.plan.name),
            users: self.volume_users(&volume.plan.name),
            plan: volume.plan.clone(),
            created_at: Timestamp::ZERO,
            copy: self.found_copy(&volume.plan.name),
        });
        Ok(volumes.collect())
    }

    pub(super) fn volume_users(&self, volume: &str) -> Vec<VolumeUser> {
        let containers = self.containers.values();
        let users = containers.filter_map(|container| {
            let mut mounts = container.plan.spec.mounts.iter();
            let mount = mounts.find(|mount| mount.volume() == Some(volume))?;
            Some(VolumeUser {
                container: container.observed.id.clone(),
                name: container.observed.name.clone(),
                owner: ContainerOwner::Task(container.observed.task),
                state: container.observed.state,
                writable: !mount.read_only,
                anonymous_below: Vec::new(),
                destination: mount.destination.clone(),
            })
        });
        users.collect()
    }

    pub(super) fn remove_volume(&mut self, name: &str) -> EngineResult<()> {
        self.check_failure(FakeCall::Remove)?;
        if let Some(user) = self.volume_users(name).first() {
            let message = format!("remove {name}: volume is in use - [{}]", user.container);
            return Err(EngineError::Conflict(message));
        }
        self.volumes.remove(name);
        Ok(())
    }

    pub(super) fn read_volume(&mut self, name: &str) -> EngineResult<Vec<u8>> {
        self.check_failure(FakeCall::Read)?;
        let files = self.files(name).map(<[u8]>::to_vec);
        files.ok_or_else(|| EngineError::NotFound(format!("get {name}: no such volume")))
    }

    pub(super) fn exchange_volumes(&mut self, target: &str, replacement: &str) -> EngineResult<()> {
        self.check_failure(FakeCall::Other)?;
        let mut users = self.volume_users(target).into_iter();
        if let Some(user) = users.find(|user| user.state != ContainerState::Exited) {
            let message = format!(
                "container {} started using the volume during the operation",
                user.name
            );
            return Err(EngineError::Conflict(message));
        }
        let target_files = self.read_volume(target)?;
        let replacement_files = self.read_volume(replacement)?;
        self.put_files(target, &replacement_files);
        self.put_files(replacement, &target_files);
        Ok(())
    }
}

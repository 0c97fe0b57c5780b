//! Volumes of the fake Engine. A volume's content is the unparsed archive that was last written to it.

use std::collections::BTreeMap;

use shoal_proto::time::Timestamp;

use super::{FakeCore, Op};
use crate::engine::{ContainerState, EngineError, EngineResult, Maker, VolumePlan, VolumeSeen, VolumeUser};

#[derive(Debug, Clone, Default)]
pub(super) struct FakeVolume {
    plan: VolumePlan,
    files: Vec<u8>,
}

/// Volumes by name.
pub(super) type FakeVolumes = BTreeMap<String, FakeVolume>;

impl FakeCore {
    /// Replaces a volume's content, and creates the volume if it does not exist.
    pub fn put_files(&mut self, volume: &str, files: &[u8]) {
        let there = self.volumes.entry(volume.to_owned()).or_default();
        volume.clone_into(&mut there.plan.name);
        there.files = files.to_vec();
    }

    /// Returns a volume's content, or `None` if the volume does not exist.
    #[must_use]
    pub fn files(&self, volume: &str) -> Option<&[u8]> {
        self.volumes.get(volume).map(|found| found.files.as_slice())
    }

    pub(super) fn ensure_volume(&mut self, plan: &VolumePlan) -> EngineResult<()> {
        self.answer(Op::Other)?;
        let there = self.volumes.entry(plan.name.clone());
        there.or_insert_with(|| FakeVolume {
            plan: plan.clone(),
            files: Vec::new(),
        });
        Ok(())
    }

    pub(super) fn list_volumes(&mut self) -> EngineResult<Vec<VolumeSeen>> {
        self.answer(Op::Look)?;
        let seen = self.volumes.values().map(|volume| VolumeSeen {
            mountpoint: format!("/nowhere/{}", volume.plan.name),
            users: self.volume_users(&volume.plan.name),
            plan: volume.plan.clone(),
            created_at: Timestamp::ZERO,
        });
        Ok(seen.collect())
    }

    fn volume_users(&self, volume: &str) -> Vec<VolumeUser> {
        let containers = self.containers.values();
        let users = containers.filter_map(|one| {
            let mut mounts = one.plan.spec.mounts.iter();
            let mount = mounts.find(|mount| mount.volume() == Some(volume))?;
            Some(VolumeUser {
                container: one.seen.id.clone(),
                name: one.seen.name.clone(),
                maker: Maker::Task(one.seen.task),
                state: one.seen.state,
                writes: !mount.read_only,
            })
        });
        users.collect()
    }

    pub(super) fn remove_volume(&mut self, name: &str) -> EngineResult<()> {
        self.answer(Op::Remove)?;
        if let Some(user) = self.volume_users(name).first() {
            let words = format!("remove {name}: volume is in use - [{}]", user.container);
            return Err(EngineError::Conflict(words));
        }
        self.volumes.remove(name);
        Ok(())
    }

    pub(super) fn read_volume(&mut self, name: &str) -> EngineResult<Vec<u8>> {
        self.answer(Op::Look)?;
        let files = self.files(name).map(<[u8]>::to_vec);
        files.ok_or_else(|| EngineError::Missing(format!("get {name}: no such volume")))
    }

    pub(super) fn exchange_volumes(&mut self, one: &str, other: &str) -> EngineResult<()> {
        self.answer(Op::Other)?;
        let mut users = self.volume_users(one).into_iter();
        if let Some(user) = users.find(|user| user.state != ContainerState::Exited) {
            let words = format!("container {} began to use it meanwhile", user.name);
            return Err(EngineError::Conflict(words));
        }
        let first = self.read_volume(one)?;
        let second = self.read_volume(other)?;
        self.put_files(one, &second);
        self.put_files(other, &first);
        Ok(())
    }
}

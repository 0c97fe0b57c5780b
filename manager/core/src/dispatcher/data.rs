//! Derives an agent's instructions for the anonymous volumes and host paths of a task from their records.

use std::path::Path;

use shoal_proto::level;
use shoal_proto::object::data::{DataMount, KeptData, Storage};
use shoal_proto::object::task::Task;
use shoal_proto::object::update::UpdateOrder;
use shoal_proto::spec::data::DataScope;

use crate::scheduler::data::TaskData;
use crate::scheduler::volumes::exclusive_volume;
use crate::state::State;
use crate::state::predicates::update_order;

pub(super) fn kept_data(state: &State, task: &Task) -> Option<KeptData> {
    let service = state
        .service(task.plan.service)
        .filter(|_| state.level() >= level::FIFTH)?;
    let settings = &service.settings;
    let data = TaskData::of(state, task)?;
    let volumes = data.anonymous_volumes().filter_map(|volume| {
        Some(DataMount {
            destination: volume.origin.as_ref()?.path.clone(),
            source: volume.name.clone(),
            storage: Storage::Written,
        })
    });
    let paths = data.binds().filter_map(|(mount, path)| {
        let storage = data.path_records().find_map(|volume| {
            let origin = volume
                .origin
                .as_ref()
                .filter(|origin| Path::new(&origin.path) == path)?;
            let has_data_here = !volume.is_unused && Some(volume.node) == task.plan.node;
            let applies =
                origin.storage == Storage::Network || (origin.storage == Storage::Local && has_data_here);
            applies.then_some(match origin.storage {
                Storage::Local if origin.is_mount_point => Storage::MountPoint,
                storage => storage,
            })
        })?;
        Some(DataMount {
            destination: mount.destination.clone(),
            source: mount.host_path()?.to_owned(),
            storage,
        })
    });
    // A volume has a record for each of its copies.
    let mut mounts: Vec<DataMount> = volumes.chain(paths).collect();
    mounts.sort_by(|a, b| a.destination.cmp(&b.destination));
    mounts.dedup();
    let scratch = settings
        .data
        .iter()
        .filter(|mark| mark.scope == DataScope::Scratch);
    let writes = !settings.mode.is_job()
        && (exclusive_volume(data.template).is_some() || data.binds().any(|(mount, _)| !mount.read_only));
    let is_new = service.good_revision.is_none();
    let follows_stop = settings.mode.is_single() && task.plan.replaces.is_none();
    Some(KeptData {
        outlives_task: settings.keeps_anonymous_volumes() && !task.plan.has_disowned_data(),
        scratch: scratch.map(|mark| mark.path.clone()).collect(),
        mounts,
        is_first_use: writes && is_new,
        yields_to_namesake: writes
            && (is_new || follows_stop)
            && update_order(service) != UpdateOrder::StartFirst,
    })
}

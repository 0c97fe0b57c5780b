//! Refuses an update that would replace a written anonymous volume with an empty named one.

use std::path::Path;

use shoal_proto::object::service::{Service, TaskTemplate};

use crate::scheduler::data::TaskData;
use crate::state::State;
use crate::text;

#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error(
    "{service} keeps {path} in volume {kept}, and would start without those files on the new volume {new}: copy them with \
     `shoal volume backup -o FILE {kept}` and `shoal volume restore --node {node} {new} FILE`, or give them up with \
     `shoal service update --data-add {path}=scratch {service}`"
)]
pub struct HiddenData {
    service: String,
    path: String,
    kept: String,
    new: String,
    node: String,
}

/// Returns the data that `template` would hide behind a volume that has no record yet.
pub(super) fn find(state: &State, service: &Service, template: &TaskTemplate) -> Option<HiddenData> {
    let current = TaskData::of_revision(state, state.revision(service.revision)?);
    current.anonymous_volumes().find_map(|kept| {
        let path = &kept.origin.as_ref()?.path;
        let mut mounts = template.container.mounts.iter();
        let new = mounts
            .find(|mount| Path::new(&mount.destination) == Path::new(path))?
            .local_volume()?;
        state.volumes_named(new).next().is_none().then(|| HiddenData {
            service: service.name.clone(),
            path: path.clone(),
            kept: kept.name.clone(),
            new: new.to_owned(),
            node: text::node_for_command(state, kept.node),
        })
    })
}

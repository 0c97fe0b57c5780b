//! The script settings and commands for host paths and anonymous volumes.

use shoal_core::ops::PlanContext;
use shoal_core::ops::volume_copy::{Choice, Sightings, choose, removed};
use shoal_proto::object::service::ServiceSpec;
use shoal_proto::spec::container::{BindRecursion, Mount, MountKind};
use shoal_proto::spec::data::{DataMark, DataScope};

use super::Scenario;

/// Applies `bind=/srv/db`, `bind=/srv/db:ro`, `scratch=/data`, `per-node=/srv/db` or `marks=`, which removes those two.
/// A volume or host path has its own name as its path in the container, unless `at=/data` follows it. `mounts=` removes
/// all of them. Returns `false` if the key is unknown.
pub(super) fn apply_setting(spec: &mut ServiceSpec, key: &str, value: &str) -> bool {
    let path = value.trim_end_matches(":ro").to_owned();
    let scope = match key {
        "scratch" => DataScope::Scratch,
        "per-node" => DataScope::PerNode,
        "marks" => {
            spec.settings.data.clear();
            return true;
        }
        "mounts" => {
            spec.template.container.mounts.clear();
            return true;
        }
        "at" => {
            spec.template
                .container
                .mounts
                .last_mut()
                .expect("a mount")
                .destination = path;
            return true;
        }
        "bind" => {
            spec.template.container.mounts.push(Mount {
                destination: path.clone(),
                read_only: path != value,
                kind: MountKind::Bind {
                    source: path,
                    propagation: String::new(),
                    create: false,
                    recursion: BindRecursion::Enabled,
                },
            });
            return true;
        }
        _ => return false,
    };
    spec.settings.data.push(DataMark { path, scope });
    true
}

impl Scenario {
    /// Logs the volume records.
    pub(super) fn show_volumes(&mut self) {
        let world = &mut self.world;
        let mut lines = Vec::new();
        for volume in world.state.volumes() {
            let node = world
                .nodes
                .get(&volume.node)
                .map_or("a removed node", String::as_str);
            let storage = volume
                .origin
                .as_ref()
                .map(|origin| format!(", {:?}", origin.storage));
            let is_disk = volume.origin.as_ref().is_some_and(|origin| origin.is_mount_point);
            let disk = if is_disk { ", a mount point" } else { "" };
            let unused = if volume.is_unused { ", unused" } else { "" };
            lines.push(format!(
                "{} on {node}{}{disk}{unused}",
                volume.name,
                storage.unwrap_or_default()
            ));
        }
        lines.sort();
        world.log.extend(lines);
    }

    /// Handles `volume-rm NAME`.
    pub(super) fn remove_volume(&mut self, name: &str) {
        let state = &self.world.state;
        let node = state.volumes_named(name).next().expect("a record").node;
        let transaction = removed(state, name, node);
        self.world.apply(vec![transaction]);
    }

    /// Handles `use shop:/srv/db n2`, which says that the files of a host path are on that node.
    pub(super) fn use_copy(&mut self, name: &str, node: &str) {
        let choice = Choice {
            names: &[name.to_owned()],
            node: self.world.node_named(node).id,
            from: None,
            allow_empty: false,
        };
        let state = self.world.state.clone();
        let mut plan = PlanContext {
            state: &state,
            ids: &mut self.world.ids,
            now: self.world.now,
        };
        match choose(&mut plan, &choice, &Sightings::new()) {
            Ok(transaction) => self.world.apply(vec![transaction]),
            Err(error) => self.world.log.push(format!("refused: {error}")),
        }
    }
}

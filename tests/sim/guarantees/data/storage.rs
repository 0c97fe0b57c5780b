//! The simulated disks: the database's reads and writes in each [`Place`].

use std::collections::BTreeMap;
use std::path::Path;

use shoal_agent::engine::data::HostPath;
use shoal_agent::engine::fake::IMAGE_VOLUME;
use shoal_proto::object::data::Storage;
use shoal_proto::object::volume::host_path_name;
use shoal_proto::spec::container::{Mount, MountKind};

use super::model::Journal;
use super::site::{STACK, Site};
use super::story::{HOSTS, Place};
use crate::guarantees::case;
use crate::guarantees::spec::mount;
use crate::services::IMAGES;

/// The source of the bind mount. Each host also shows the content of shared storage there.
const PATH: &str = "/srv";

fn journal(files: &[u8]) -> Journal {
    Journal(String::from_utf8_lossy(files).into_owned())
}

/// Returns the mount in the database's template.
pub(super) fn data_mount(place: Place) -> Option<Mount> {
    match place {
        Place::NamedVolume => Some(mount(case::Storage::Volume)),
        Place::Image | Place::ImageAtStop => None,
        Place::HostPath | Place::SharedPath => Some(mount(case::Storage::Bind)),
        Place::SharedVolume => {
            let mut kind = MountKind::volume("share");
            if let MountKind::Volume { driver_options, .. } = &mut kind {
                let options = [("type", "nfs"), ("device", ":/export")];
                *driver_options =
                    BTreeMap::from(options.map(|(key, value)| (key.to_owned(), value.to_owned())));
            }
            Some(Mount {
                kind,
                ..mount(case::Storage::Volume)
            })
        }
    }
}

impl Site<'_> {
    pub(super) fn set_up_storage(&mut self) {
        let place = self.story.place;
        for engine in self.world.agents.iter_mut().map(|agent| &mut agent.engine) {
            if place.is_anonymous() {
                engine.images_with_volume.insert(IMAGES[0].to_owned());
            } else if place == Place::SharedPath {
                engine
                    .host_paths
                    .insert(PATH.to_owned(), HostPath::Found(Storage::Network));
            }
        }
        if place == Place::HostPath {
            self.volume = host_path_name(STACK, Path::new(PATH));
        }
    }

    pub(super) fn disk(&self, host: usize) -> Option<Journal> {
        let engine = &self.world.agents[host].engine;
        match self.story.place {
            Place::NamedVolume | Place::Image | Place::ImageAtStop => engine.files(&self.volume).map(journal),
            Place::HostPath | Place::SharedVolume | Place::SharedPath => {
                engine.host_files.get(PATH).map(|files| journal(files))
            }
        }
    }

    pub(super) fn disks(&self) -> [Option<Journal>; HOSTS] {
        std::array::from_fn(|host| self.disk(host))
    }

    /// Returns the content that a container finds. Its anonymous volume may be another one than its predecessor's.
    pub(super) fn mounted_content(&self, host: usize, container: &str) -> Journal {
        let content = match self.story.place.is_anonymous() {
            true => self.world.agents[host]
                .engine
                .read_data(container, IMAGE_VOLUME)
                .map(journal),
            false => self.disk(host),
        };
        content.unwrap_or_default()
    }

    pub(super) fn learn_volume_name(&mut self, host: usize, container: &str) {
        let seen = self.world.agents[host].engine.container(container);
        let mut mounts = seen.iter().flat_map(|seen| &seen.mounts);
        if let Some(mount) = mounts.find(|mount| mount.storage.is_anonymous_volume()) {
            self.volume.clone_from(&mount.source);
        }
    }

    pub(super) fn fill(&mut self, host: usize, content: &Journal) {
        let (place, files) = (self.story.place, content.0.as_bytes());
        if place == Place::NamedVolume || place.is_anonymous() {
            return self.world.agents[host].engine.put_files(&self.volume, files);
        }
        for other in (0..HOSTS).filter(|other| *other == host || place.is_shared()) {
            let engine = &mut self.world.agents[other].engine;
            engine.host_files.insert(PATH.to_owned(), files.to_vec());
        }
    }

    /// Makes the database on a host write, unless it writes only when it stops.
    pub(super) fn write(&mut self, host: usize, kind: char) {
        let before = self.disk(host).unwrap_or_default();
        if self.story.place == Place::ImageAtStop {
            self.model.choose(host, before);
            self.model.is_written = true;
            return;
        }
        let permitted = self.model.permitted.clone();
        let after = self.model.write(host, &before, kind);
        // Nobody knows of a write on a host that is cut off, so it cannot overrule the operator's choice.
        if self.is_up(host) {
            self.model.predates_fresh_start[host] = false;
        } else {
            self.model.permitted = permitted;
        }
        if self.story.place != Place::Image {
            return self.fill(host, &after);
        }
        let agent = &mut self.world.agents[host];
        for container in agent.running().into_values().flatten() {
            agent
                .engine
                .write_data(&container, IMAGE_VOLUME, after.0.as_bytes());
        }
        // The agent's scan finds the write.
        self.world.reconcile_agent(host);
    }

    /// Makes a container save its rows just before it exits, so that no scan of the running container finds them.
    pub(super) fn write_at_stop(&mut self, host: usize, container: &str) {
        self.log(|_| format!("  the database saves its rows on h{}", host + 1));
        self.learn_volume_name(host, container);
        let after = self
            .model
            .write(host, &self.mounted_content(host, container), 'w');
        let engine = &mut self.world.agents[host].engine;
        engine.write_data(container, IMAGE_VOLUME, after.0.as_bytes());
    }
}

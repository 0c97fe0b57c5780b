//! The part of a deploy that turns relative paths with data into volumes of the stack.
//!
//! 1. The cluster's volumes and services, and the images' `VOLUME`s, settle which paths are data.
//! 2. `guard` refuses a new volume if the live data is elsewhere, or is still being written.
//! 3. `fill` chooses a node for each new volume, and restores the local files into it. The stack is submitted only then.
//!
//! The local files are only ever read.

mod access;
mod archive;
mod fill;
mod guard;
mod tree;

use std::collections::BTreeMap;

use shoal_client::api::volume::{VolumeList, VolumeRow, VolumeSizes};
use shoal_client::api::{ClusterClient, RegistryCredential, ServiceRow};
use shoal_client::exit::usage_error;
use shoal_compose::load::local::DeployedPaths;
use shoal_compose::model::local::DataVolume;
use shoal_compose::{ConvertedStack, Findings, LoadedStack};
use shoal_proto::object::registry::registry_of;
use shoal_proto::object::service::{ServiceSpec, TaskTemplate};
use shoal_proto::object::stack::{FILLED_FROM_LABEL, PROJECT_DIRECTORY_LABEL};
use shoal_proto::spec::container::{LOCAL_PATH_LABEL, Mount, MountKind};
use shoal_text::escape;

pub(super) use self::fill::{fill, preview};
use super::deploy::PrepareOptions;
use crate::command::warn;

/// The local paths of a stack, and the cluster's state that concerns them. It is empty for a file without any.
#[derive(Default)]
pub(super) struct LocalData {
    stack: String,
    /// The identity of the project's directory, if the stack is named after it.
    directory: Option<String>,
    deployed: DeployedPaths,
    listed: VolumeList,
    /// The templates of the stack's current services, by name.
    running: BTreeMap<String, TaskTemplate>,
    /// The file's services, including those that `--only` leaves out.
    services: Vec<ServiceSpec>,
    /// The volumes that the selected services mount.
    volumes: Vec<DataVolume>,
    findings: Findings,
}

/// A volume that the cluster does not have yet.
struct NewVolume {
    volume: DataVolume,
    survey: tree::Survey,
}

impl LocalData {
    /// Reads the cluster's state, and makes the mounts in `converted` agree with it. `running` has the specs that are
    /// already known of the services in `before`.
    pub(super) async fn settle(
        cluster: &mut ClusterClient,
        (loaded, options): (&LoadedStack, &PrepareOptions<'_>),
        before: &[ServiceRow],
        running: &BTreeMap<String, ServiceSpec>,
        converted: &mut ConvertedStack,
    ) -> anyhow::Result<Self> {
        let mut data = Self::default();
        if !loaded.has_local_paths() {
            return Ok(data);
        }
        data.stack.clone_from(&loaded.stack);
        data.directory = tree::identity(&loaded.project_dir).filter(|_| loaded.is_named_after_directory);
        data.listed = cluster.volumes(Vec::new(), VolumeSizes::Skip).await?;
        for (name, spec) in running {
            data.running.insert(name.clone(), spec.template.clone());
        }
        let others = Vec::from_iter(
            before
                .iter()
                .filter(|row| !running.contains_key(&row.service.name)),
        );
        let details = cluster.service_details(&others).await?;
        for (ServiceRow { service, .. }, detail) in others.into_iter().zip(details) {
            let template = TaskTemplate::clone(&detail.revision.template);
            data.running.insert(service.name.clone(), template);
        }
        data.deployed = data.deployed_paths();
        data.apply(loaded, options, converted)?;
        Ok(data)
    }

    /// Turns the directories at a `VOLUME` of their image into volumes too, and prints the warnings about the others.
    pub(super) async fn add_image_volumes(
        &mut self,
        cluster: &mut ClusterClient,
        credentials: &BTreeMap<String, RegistryCredential>,
        (loaded, options): (&LoadedStack, &PrepareOptions<'_>),
        converted: &mut ConvertedStack,
    ) -> anyhow::Result<()> {
        for service in &converted.spec.services {
            if converted
                .writable_directories
                .iter()
                .any(|directory| directory.service == service.name)
            {
                let image = service.template.container.image_reference();
                let credential = credentials.get(registry_of(&image)).cloned();
                // Without the image, the deploy fails later with a better message.
                let paths = cluster
                    .image_volumes(&image, true, credential)
                    .await
                    .unwrap_or_default();
                let paths = paths.into_iter().map(|path| (service.name.clone(), path.into()));
                self.deployed.image_volumes.extend(paths);
            }
        }
        if !self.deployed.image_volumes.is_empty() {
            self.apply(loaded, options, converted)?;
        }
        options.files.report(loaded, std::mem::take(&mut self.findings))
    }

    fn deployed_paths(&self) -> DeployedPaths {
        let mut deployed = DeployedPaths::default();
        for row in &self.listed.rows {
            deployed.volumes.insert(row.name.clone());
            deployed.labelled.extend(label(row, LOCAL_PATH_LABEL).cloned());
        }
        for container in self.running.values().map(|template| &template.container) {
            for mount in &container.mounts {
                if let MountKind::Volume { name, labels, .. } = &mount.kind {
                    deployed.volumes.insert(name.clone());
                    deployed.labelled.extend(labels.get(LOCAL_PATH_LABEL).cloned());
                }
            }
            let configs = container.configs.iter().map(|used| (&used.name, &used.file));
            let secrets = container.secret_files().map(|used| (&used.name, &used.file));
            deployed.files.extend(
                configs
                    .chain(secrets)
                    .map(|(name, file)| (name.clone(), file.path.clone())),
            );
        }
        deployed
    }

    /// Replaces the parts of `converted` that come from local paths. The images in it may be pinned already.
    fn apply(
        &mut self,
        loaded: &LoadedStack,
        options: &PrepareOptions<'_>,
        converted: &mut ConvertedStack,
    ) -> anyhow::Result<()> {
        let (model, findings) = loaded.resolve_local_paths(&self.deployed);
        if !findings.can_deploy() {
            return options.files.report(loaded, findings);
        }
        self.findings = findings;
        let mut settled = shoal_compose::convert(&model, &loaded.stack);
        (settled.spec.services.iter_mut()).for_each(|service| self.label_directory(service));
        self.services.clone_from(&settled.spec.services);
        options.select.apply(&mut settled)?;
        for (new, old) in settled.spec.services.iter_mut().zip(&converted.spec.services) {
            let own = std::mem::replace(new, old.clone());
            new.settings.backups = own.settings.backups;
            let (container, own) = (&mut new.template.container, own.template.container);
            (container.mounts, container.configs, container.secrets) = (own.mounts, own.configs, own.secrets);
        }
        self.volumes.clone_from(&settled.data_volumes);
        self.volumes
            .retain(|volume| mounts_of(&settled.spec.services, &volume.name).next().is_some());
        *converted = settled;
        Ok(())
    }

    /// Names the project's directory in the labels of a service's volumes. A volume in use keeps its labels, so that a
    /// deploy from another checkout restarts nothing.
    fn label_directory(&self, service: &mut ServiceSpec) {
        let running = || {
            self.running
                .values()
                .flat_map(|template| &template.container.mounts)
        };
        for mount in &mut service.template.container.mounts {
            let MountKind::Volume { name, labels, .. } = &mut mount.kind else {
                continue;
            };
            let earlier = running().find_map(|old| match &old.kind {
                MountKind::Volume {
                    name: old, labels, ..
                } if old == name => Some(labels),
                _ => None,
            });
            let directory = earlier.map_or(self.directory.as_ref(), |labels| {
                labels.get(PROJECT_DIRECTORY_LABEL)
            });
            if let Some(directory) = directory.filter(|_| labels.contains_key(LOCAL_PATH_LABEL)) {
                labels.insert(PROJECT_DIRECTORY_LABEL.to_owned(), directory.clone());
            }
        }
    }

    /// Returns the copies of a volume that its services may use.
    fn copies<'a>(&'a self, name: &'a str) -> impl Iterator<Item = &'a VolumeRow> {
        let rows = self.listed.rows.iter().filter(move |row| row.name == name);
        let is_recorded = rows.clone().any(|row| row.record.is_some());
        rows.filter(move |row| {
            row.record
                .as_ref()
                .map_or(!is_recorded, |record| !record.is_spare())
        })
    }

    /// Returns the volumes that the cluster lacks, and prints the state of the others.
    ///
    /// Fails if a volume would not get the live data.
    async fn new_volumes(&self) -> anyhow::Result<Vec<NewVolume>> {
        let (mut new, mut edited) = (Vec::new(), Vec::new());
        for volume in &self.volumes {
            if !self.listed.rows.iter().any(|row| row.name == volume.name) {
                guard::check_cluster(self, volume)?;
                let survey = tree::survey(volume, tree::Reading::Every).await.map_err(|error| {
                    usage_error(format!(
                        "{error:#}, so {} cannot fill its volume; deploy as a user who can read all of it, such as root",
                        volume.path
                    ))
                })?;
                new.push(NewVolume {
                    volume: volume.clone(),
                    survey,
                });
                continue;
            }
            guard::check_host_paths(self, volume)?;
            guard::check_complete(self, volume)?;
            let Some(row) = self.copies(&volume.name).find(|row| row.observed.is_some()) else {
                continue;
            };
            let (fingerprint, access) = tree::from_label(label(row, FILLED_FROM_LABEL));
            if is_edited(volume, fingerprint).await {
                edited.push(volume);
            }
            let local = volume.clone();
            let change = tree::in_background(move || Ok(access::find_change(&local, access))).await?;
            warn(
                change
                    .and_then(|change| change.warning(volume, &self.services))
                    .as_slice(),
            );
        }
        guard::check_writers(&new).await?;
        if let Some(volume) = edited.first().filter(|_| self.running.is_empty()) {
            guard::check_same_age(self, volume, &new)?;
        }
        for DataVolume { name, path, .. } in edited {
            warn(&[format!(
                "{path} has local changes that the services do not see, because they use volume {name}: copy files into it \
                 with `shoal cp`"
            )]);
        }
        Ok(new)
    }
}

/// Returns whether the local path has other content than the volume got from it.
async fn is_edited(volume: &DataVolume, filled_from: Option<&str>) -> bool {
    let survey = tree::survey(volume, tree::Reading::Fingerprint).await;
    survey.is_ok_and(|survey| survey.has_content && filled_from != Some(&survey.fingerprint()))
}

fn label<'a>(row: &'a VolumeRow, name: &str) -> Option<&'a String> {
    row.observed.as_ref()?.labels.get(name)
}

/// Returns whether a volume takes the place of a local path, so that only `volume rm` may delete it.
pub(super) fn replaces_local_path(row: &VolumeRow) -> bool {
    label(row, LOCAL_PATH_LABEL).is_some()
}

/// Returns the services' mounts of a volume.
fn mounts_of<'a>(
    services: &'a [ServiceSpec],
    volume: &'a str,
) -> impl Iterator<Item = (&'a ServiceSpec, &'a Mount)> {
    let mounts = services.iter().flat_map(|service| {
        service
            .template
            .container
            .mounts
            .iter()
            .map(move |mount| (service, mount))
    });
    mounts.filter(move |(_, mount)| mount.volume() == Some(volume))
}

/// Returns the note for a path that a first deploy turns into a volume.
pub(super) fn describe(
    DataVolume {
        path, reason, name, ..
    }: &DataVolume,
) -> String {
    format!("{path} {reason}, so it becomes volume {name}")
}

fn note(text: &str) {
    anstream::eprintln!("note: {}", escape::line(text));
}

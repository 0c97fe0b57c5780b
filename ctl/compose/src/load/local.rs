//! Turns each mount of a local path into shipped files, or into a volume of the stack if the path holds data.
//!
//! `choice` judges one path. Each directory with data gets a volume of its own, also below another one, because Engines
//! before 26 cannot mount a part of a volume. A mount of the outer directory brings the inner volume with it:
//!
//! ```text
//! app:  ./data:/srv          ──►  shop_dir.data at /srv, and shop_dir.data.uploads at /srv/uploads
//! web:  ./data/uploads:/www  ──►  shop_dir.data.uploads at /www
//! ```
//!
//! A single file needs a subpath, and so does a path that is first mounted when a volume already holds it.

mod choice;
mod ship;

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};

use shoal_proto::spec::container::{LOCAL_PATH_LABEL, MountKind};

use super::file::FileCache;
use crate::finding::Findings;
use crate::model::local::{DataVolume, LocalPath, PathKind, ProjectPaths};
use crate::model::{ComposeModel, Mount, MountSource, Ownership, Spanned, Volume, full_name};
use crate::source::SourceSpan;

/// The cluster's knowledge of a stack's local paths. It keeps the choice for a path the same in every checkout.
#[derive(Debug, Clone, Default)]
pub struct DeployedPaths {
    /// The names of the volumes that exist or that a service mounts.
    pub volumes: BTreeSet<String>,
    /// The local paths in the labels of those volumes.
    pub labelled: BTreeSet<String>,
    /// The name and the path in the container of each config and secret that a service mounts.
    pub files: BTreeSet<(String, String)>,
    /// The full names of services, each with a `VOLUME` of its image.
    pub image_volumes: BTreeSet<(String, PathBuf)>,
}

/// One service's mount of a local path.
#[derive(Debug, Clone)]
struct LocalMount {
    /// The service's full name.
    service: String,
    local: LocalPath,
    target: String,
    read_only: bool,
    span: SourceSpan,
}

struct PathResolver<'a> {
    stack: &'a str,
    deployed: &'a DeployedPaths,
    project: ProjectPaths,
    /// The keys under the top-level `volumes:`.
    declared: BTreeSet<String>,
    /// The volumes by location.
    volumes: BTreeMap<PathBuf, DataVolume>,
    files: FileCache,
    findings: &'a mut Findings,
}

/// Replaces every [`MountSource::Local`], and declares the volumes that the new mounts need.
pub(super) fn resolve(
    model: &mut ComposeModel,
    stack: &str,
    deployed: &DeployedPaths,
    findings: &mut Findings,
) {
    let mut by_location: BTreeMap<PathBuf, Vec<LocalMount>> = BTreeMap::new();
    for (key, service) in &model.services {
        for mount in local_mounts(&format!("{stack}_{key}"), &service.mounts) {
            by_location
                .entry(mount.local.location.clone())
                .or_default()
                .push(mount);
        }
    }
    let mut resolver = PathResolver {
        stack,
        deployed,
        project: model.paths.clone(),
        declared: model.volumes.keys().cloned().collect(),
        volumes: BTreeMap::new(),
        files: FileCache::default(),
        findings,
    };
    resolver.choose_volumes(&by_location);
    for (key, service) in &mut model.services {
        let declared = std::mem::take(&mut service.mounts);
        let siblings = local_mounts(&format!("{stack}_{key}"), &declared);
        let mut own = siblings.iter();
        for mount in &declared {
            let is_local = matches!(mount.value.source, MountSource::Local(_));
            let Some(local) = is_local.then(|| own.next()).flatten() else {
                service.mounts.push(mount.clone());
                continue;
            };
            let mut mounts = Vec::from_iter(resolver.own_mount(local, &siblings));
            mounts.extend(resolver.nested_mounts(local, &declared));
            service
                .mounts
                .extend(mounts.into_iter().map(|new| mount.span.wrap(new)));
        }
    }
    resolver.declare(model);
}

fn local_mounts(service: &str, mounts: &[Spanned<Mount>]) -> Vec<LocalMount> {
    let local = mounts
        .iter()
        .filter_map(|Spanned { value, span }| match &value.source {
            MountSource::Local(local) => Some(LocalMount {
                service: service.to_owned(),
                local: local.clone(),
                target: value.target.clone(),
                read_only: value.read_only,
                span: *span,
            }),
            _ => None,
        });
    local.collect()
}

/// Returns the rest of `path`, if it lies below `parent`.
fn below<'p>(path: &'p Path, parent: &Path) -> Option<&'p Path> {
    path.strip_prefix(parent)
        .ok()
        .filter(|rest| !rest.as_os_str().is_empty())
}

impl PathResolver<'_> {
    fn choose_volumes(&mut self, mounts: &BTreeMap<PathBuf, Vec<LocalMount>>) {
        self.add_deployed(mounts);
        let mut open = Vec::from_iter(
            mounts
                .iter()
                .filter(|(location, _)| self.holder(location).is_none()),
        );
        // Inner paths come first, so that their data does not count as the content of an outer one.
        open.reverse();
        for (_, mounts) in &open {
            if let Some(reason) = self.why_data(mounts) {
                self.add(self.project.spell(&mounts[0].local), choice::kind(mounts), reason);
            }
        }
        for (location, mounts) in open {
            let Some(outer) = location.parent().and_then(|parent| self.holder(parent)) else {
                continue;
            };
            let reason = format!("lies in {}", outer.path);
            match choice::kind(mounts) {
                PathKind::File => drop(self.volumes.remove(location)),
                kind => self.add(self.project.spell(&mounts[0].local), kind, reason),
            }
        }
    }

    /// Adds the volumes that the cluster has for the mounted paths, and for those above and below them.
    fn add_deployed(&mut self, mounts: &BTreeMap<PathBuf, Vec<LocalMount>>) {
        let mut paths = self.deployed.labelled.clone();
        for mount in mounts.values().flatten() {
            let path = self.project.spell(&mount.local);
            paths.extend(
                Path::new(&path)
                    .ancestors()
                    .map(|path| path.display().to_string()),
            );
        }
        for path in paths {
            for kind in [PathKind::Directory, PathKind::File] {
                if self.deployed.volumes.contains(&self.volume_name(&path, kind)) {
                    self.add(path.clone(), kind, "is a volume of the stack".to_owned());
                }
            }
        }
    }

    fn volume_name(&self, path: &str, kind: PathKind) -> String {
        full_name(self.stack, &kind.volume_key(path), None, Ownership::Stack)
    }

    fn add(&mut self, path: String, kind: PathKind, reason: String) {
        let volume = DataVolume {
            name: self.volume_name(&path, kind),
            location: self.project.locate(&path),
            path,
            kind,
            reason,
            nested: BTreeMap::new(),
            files: BTreeSet::new(),
        };
        self.volumes.entry(volume.location.clone()).or_insert(volume);
    }

    /// Returns the innermost volume that holds a location.
    fn holder(&self, location: &Path) -> Option<&DataVolume> {
        location.ancestors().find_map(|path| self.volumes.get(path))
    }

    /// Returns the volumes below a location, each with its relative path.
    fn nested(&self, location: &Path) -> BTreeMap<PathBuf, &DataVolume> {
        let inner = self.volumes.values();
        inner
            .filter_map(|volume| Some((below(&volume.location, location)?.to_owned(), volume)))
            .collect()
    }

    /// Returns the mount of the path itself. There is none after an error, or if another mount shows the same files there.
    fn own_mount(&mut self, mount: &LocalMount, siblings: &[LocalMount]) -> Option<Mount> {
        let location = &mount.local.location;
        let Some(volume) = self.holder(location).cloned() else {
            return self.ship(mount);
        };
        let rest = below(location, &volume.location);
        let outer = siblings
            .iter()
            .filter_map(|outer| Some((outer, below(Path::new(&mount.target), Path::new(&outer.target))?)));
        let is_shown = outer
            .max_by_key(|(outer, _)| outer.target.len())
            .is_some_and(|(outer, rest)| {
                outer.read_only == mount.read_only
                    && outer.local.location.starts_with(&volume.location)
                    && outer.local.location.join(rest) == *location
            });
        if let (Some(rest), Some(holder)) = (rest, self.volumes.get_mut(&volume.location)) {
            holder.files.insert(rest.to_owned());
        }
        (!is_shown).then(|| volume_mount(&volume, rest, mount.target.clone(), mount.read_only))
    }

    /// Returns the mounts of the volumes below the path, except where another mount of the service covers them.
    fn nested_mounts(&self, outer: &LocalMount, declared: &[Spanned<Mount>]) -> Vec<Mount> {
        let root = Path::new(&outer.target);
        let others = declared.iter().map(|mount| Path::new(&mount.value.target));
        let covered = Vec::from_iter(others.filter_map(|target| below(target, root)));
        let nested = self.nested(&outer.local.location).into_iter();
        nested
            .filter(|(rest, _)| !covered.iter().any(|other| rest.starts_with(other)))
            .map(|(rest, volume)| {
                volume_mount(
                    volume,
                    None,
                    root.join(rest).display().to_string(),
                    outer.read_only,
                )
            })
            .collect()
    }

    /// Adds the mounted volumes to the model. A file may declare one itself, to give it labels or a backup.
    fn declare(self, model: &mut ComposeModel) {
        for volume in self.volumes.values() {
            let key = volume.kind.volume_key(&volume.path);
            let mut mounts = model.services.values().flat_map(|service| &service.mounts);
            let Some(span) = mounts
                .find(|mount| mount.value.volume_key() == Some(&key))
                .map(|mount| mount.span)
            else {
                continue;
            };
            let declared = model.volumes.entry(key.clone()).or_insert_with(|| Volume {
                span,
                name: None,
                owner: Ownership::Stack,
                driver: String::new(),
                driver_options: BTreeMap::new(),
                labels: BTreeMap::new(),
                backup: None,
            });
            let has_driver = !declared.driver.is_empty() || !declared.driver_options.is_empty();
            if has_driver || declared.name.is_some() || declared.owner == Ownership::External {
                let message = format!(
                    "is the volume of {}, so it takes only labels: and x-shoal:",
                    volume.path
                );
                self.findings
                    .error(declared.span, format!("volumes.{key}"), message);
            }
            declared
                .labels
                .insert(LOCAL_PATH_LABEL.to_owned(), volume.path.clone());
            let nested = self.nested(&volume.location).into_iter();
            model.data_volumes.push(DataVolume {
                nested: nested.map(|(rest, inner)| (rest, inner.kind)).collect(),
                ..volume.clone()
            });
        }
    }
}

/// Mounts a volume, or the part `rest` of it. Like a bind mount, it hides the image's files.
fn volume_mount(volume: &DataVolume, rest: Option<&Path>, target: String, read_only: bool) -> Mount {
    let subpath = match volume.kind {
        PathKind::File => volume.location.file_name().map(Path::new),
        PathKind::Directory => rest,
    };
    let source = MountSource::Node(MountKind::Volume {
        name: volume.kind.volume_key(&volume.path),
        driver: String::new(),
        driver_options: BTreeMap::new(),
        labels: BTreeMap::new(),
        no_copy: true,
        subpath: subpath.map(|path| path.display().to_string()).unwrap_or_default(),
    });
    Mount {
        target,
        read_only,
        source,
    }
}

#[cfg(unix)]
#[cfg(test)]
mod tests;

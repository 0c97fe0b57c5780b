//! Decides whether a local path that has no volume yet holds data, and ships it otherwise.

use std::fs::File;
use std::io::{ErrorKind, Read as _};
use std::path::Path;

use shoal_proto::value::InvalidValue;

use super::ship::{self, Shipment};
use super::{LocalMount, PathResolver};
use crate::convert::shipped_file_name;
use crate::load::project::canonical_path;
use crate::model::local::{PathKind, is_placeholder};
use crate::model::{Mount, MountSource};

/// The last components of the paths at which applications keep data.
const DATA_NAMES: &[&str] = &[
    "data",
    "data/db",
    "data/configdb",
    "letsencrypt",
    "etc/pihole",
    "storage",
    "uploads",
];
/// A directory directly in one of these holds data. One further down may be configuration, such as Grafana's dashboards.
const DATA_PARENTS: &[&str] = &[
    "/bitnami",
    "/var/lib",
    "/var/lib/ghost",
    "/var/lib/postgresql",
    "/var/log",
];
/// Files that only a database or a server writes.
const DATA_FILES: &[&str] = &[
    "PG_VERSION",
    "WiredTiger",
    "acme.json",
    "appendonly.aof",
    "dump.rdb",
    "ibdata1",
];
const DATABASE_EXTENSIONS: &[&str] = &["db", "sqlite", "sqlite3"];
const SQLITE_HEADER: &[u8] = b"SQLite format 3\0";
/// A missing path with one of these extensions was meant to be a file.
const FILE_EXTENSIONS: &[&str] = &[
    "cfg",
    "cnf",
    "conf",
    "crt",
    "env",
    "hcl",
    "html",
    "ini",
    "js",
    "json",
    "key",
    "log",
    "pem",
    "php",
    "properties",
    "py",
    "rb",
    "sh",
    "sock",
    "sql",
    "template",
    "toml",
    "txt",
    "xml",
    "yaml",
    "yml",
];

/// Returns the kind of the mounts' path, and guesses it from the names if the path is missing.
pub(super) fn kind(mounts: &[LocalMount]) -> PathKind {
    let is_file_name = |path: &Path| {
        has_extension(path, FILE_EXTENSIONS)
            || has_extension(path, DATABASE_EXTENSIONS)
            || path.ends_with("Caddyfile")
            || path.ends_with(".env")
    };
    let is_file = |mount: &LocalMount| match mount.local.location.metadata() {
        Ok(metadata) => !metadata.is_dir(),
        Err(_) => is_file_name(&mount.local.location) && is_file_name(Path::new(&mount.target)),
    };
    if mounts.iter().any(is_file) {
        PathKind::File
    } else {
        PathKind::Directory
    }
}

fn has_extension(path: &Path, known: &[&str]) -> bool {
    path.extension()
        .is_some_and(|own| known.iter().any(|extension| own == *extension))
}

fn is_missing(path: &Path) -> bool {
    path.metadata()
        .is_err_and(|error| error.kind() == ErrorKind::NotFound)
}

fn has_data_name(path: &Path) -> bool {
    DATA_NAMES.iter().any(|end| path.ends_with(end))
}

fn is_data_target(target: &str) -> bool {
    let target = Path::new(target);
    has_data_name(target)
        || DATA_PARENTS
            .iter()
            .any(|parent| target.parent() == Some(Path::new(parent)))
}

/// Returns whether a file that starts with `bytes` is a database's. Its extension is not enough: DNS zones have `.db` too.
fn is_data_file(path: &Path, bytes: &[u8]) -> bool {
    bytes.starts_with(SQLITE_HEADER)
        || (bytes.is_empty() && has_extension(path, DATABASE_EXTENSIONS))
        || DATA_FILES.iter().any(|name| path.ends_with(name))
}

impl PathResolver<'_> {
    /// Returns why the path of these mounts is data, if it is.
    pub(super) fn why_data(&mut self, mounts: &[LocalMount]) -> Option<String> {
        let writers = Vec::from_iter(mounts.iter().filter(|mount| !mount.read_only));
        let (first, kind) = (*writers.first()?, kind(mounts));
        let location = &first.local.location;
        let is_shipped = mounts.iter().any(|mount| self.is_shipped(mount));
        let is_special = location
            .metadata()
            .is_ok_and(|found| !found.is_dir() && !found.is_file());
        let must_exist = is_shipped || mounts.iter().any(|mount| mount.local.must_exist);
        if is_special || self.holds_sources(location) || (must_exist && is_missing(location)) {
            return None;
        }
        if is_shipped && self.load(first).is_ok_and(|source| is_empty(&source)) {
            return None;
        }
        let is_image_volume = |mount: &&&LocalMount| {
            self.deployed
                .image_volumes
                .contains(&(mount.service.clone(), mount.target.clone().into()))
        };
        if writers.iter().any(|mount| mount.local.is_marked_writable) {
            Some("is marked rw".to_owned())
        } else if self
            .declared
            .contains(&kind.volume_key(&self.project.spell(&first.local)))
        {
            Some("is declared under volumes:".to_owned())
        } else if let Some(mount) = writers.iter().find(is_image_volume) {
            Some(format!("is mounted at {}, a VOLUME of the image", mount.target))
        } else if is_shipped {
            None
        } else if kind == PathKind::File {
            let mut start = Vec::new();
            // A missing or unreadable file is judged by its name.
            let read = File::open(location)
                .and_then(|file| file.take(SQLITE_HEADER.len() as u64).read_to_end(&mut start));
            read.ok();
            is_data_file(location, &start).then(|| "is a data file".to_owned())
        } else {
            self.why_directory_is_data(first, &writers)
        }
    }

    fn why_directory_is_data(&mut self, first: &LocalMount, writers: &[&LocalMount]) -> Option<String> {
        if is_missing(&first.local.location) {
            return Some("does not exist".to_owned());
        }
        if let Some(mount) = writers.iter().find(|mount| is_data_target(&mount.target)) {
            return Some(format!("is mounted at {}, a usual place for data", mount.target));
        }
        if has_data_name(&first.local.location) {
            return Some("has a usual name for data".to_owned());
        }
        match self.load(first) {
            Err(reason) => Some(reason.0),
            Ok(source) if is_empty(&source) => Some("is empty".to_owned()),
            Ok(MountSource::Directory(directory)) => {
                let mut files = directory.files.iter();
                let (name, _) = files.find(|(name, file)| is_data_file(Path::new(name), &file.bytes))?;
                Some(format!("holds the data file {name}"))
            }
            Ok(_) => None,
        }
    }

    /// Returns whether a directory is or contains a project's root or a build context.
    fn holds_sources(&self, location: &Path) -> bool {
        let location = canonical_path(location);
        self.project
            .sources
            .iter()
            .any(|source| source.starts_with(&location))
    }

    /// Returns whether a service of the stack has files that were shipped from the mount's source.
    fn is_shipped(&self, mount: &LocalMount) -> bool {
        let source = &mount.local.source;
        let mut files = self.deployed.files.iter();
        files.any(|(name, path)| {
            let ends = path.match_indices('/').map(|(start, _)| &path[start..]);
            let mut sources = ends
                .map(|end| format!("{}{end}", source.trim_end_matches('/')))
                .chain([source.clone()]);
            !is_placeholder(Path::new(path))
                && sources.any(|source| shipped_file_name(self.stack, &source) == *name)
        })
    }

    fn load(&mut self, mount: &LocalMount) -> Result<MountSource, InvalidValue> {
        let excluded = self.nested(&mount.local.location).into_keys().collect();
        ship::load(
            &mut self.files,
            &Shipment {
                local: &mount.local,
                excluded,
            },
        )
    }

    /// Returns the mount of a read-only copy. Warns unless the file asks for a read-only mount.
    pub(super) fn ship(&mut self, mount: &LocalMount) -> Option<Mount> {
        let LocalMount { local, span, .. } = mount;
        let source = match self.load_to_ship(mount) {
            Ok(source) => source,
            Err(problem) => {
                self.findings
                    .error(*span, &local.key, format!("{} {problem}", local.source));
                return None;
            }
        };
        let remark = match &source {
            MountSource::File(file) if file.owner.is_some() => {
                "file, so it is shipped read-only as a secret (only its owner can read the file); changing it replaces the tasks"
            }
            MountSource::File(_) => {
                "file, so it is shipped read-only as a config; changing it replaces the tasks"
            }
            _ if self.holds_sources(&local.location) => {
                "directory with sources, so its files are shipped read-only; add :ro to confirm"
            }
            _ => {
                "directory, so its files are shipped read-only; add :ro to confirm, or :rw if the service writes there"
            }
        };
        if !mount.read_only {
            self.findings
                .warning(*span, &local.key, format!("{} is a local {remark}", local.source));
        }
        Some(Mount {
            target: mount.target.clone(),
            read_only: mount.read_only,
            source,
        })
    }

    fn load_to_ship(&mut self, mount: &LocalMount) -> Result<MountSource, InvalidValue> {
        let location = &mount.local.location;
        if !mount.read_only && canonical_path(&self.project.base).starts_with(canonical_path(location)) {
            return Err(InvalidValue("contains the whole project and is mounted writable, but nodes get only a read-only copy; add :ro, \
                        and mount the directories with data one by one"
                .to_owned()));
        }
        let loaded = self.load(mount);
        let is_absent = is_missing(location) || (!mount.read_only && loaded.as_ref().is_ok_and(is_empty));
        if is_absent && self.is_shipped(mount) {
            return Err(InvalidValue("is deployed with files that this checkout lacks; restore them, or deploy once without the mount \
                        to give them up"
                .to_owned()));
        }
        loaded.map_err(|problem| {
            let remedy = match is_missing(location) {
                true => "create it, or correct the path",
                false if self.holds_sources(location) => "copy it into the image",
                false => "copy it into the image, or mount it with :rw to keep it in a volume",
            };
            InvalidValue(format!("{problem}; {remedy}"))
        })
    }
}

fn is_empty(source: &MountSource) -> bool {
    matches!(source, MountSource::Directory(directory) if directory.files.keys().all(|name| is_placeholder(Path::new(name))))
}

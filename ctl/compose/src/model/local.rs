//! Paths on the machine that runs the CLI, and the volumes that stand for those with data.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Component, Path, PathBuf};

use shoal_proto::digest::Digest;

/// The longest part of a volume's name that comes from its path.
const READABLE_BYTES_MAX: usize = 60;
/// Files that only keep a directory in version control, or that a file manager leaves.
const PLACEHOLDERS: &[&str] = &[
    ".DS_Store",
    ".empty",
    ".gitignore",
    ".gitkeep",
    ".hgkeep",
    ".keep",
    ".placeholder",
];

/// The relative or `~` source of a bind mount.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct LocalPath {
    /// The path as written in the Compose file.
    pub source: String,
    /// The absolute path, without `.` and `..`.
    pub location: PathBuf,
    /// The mount's key path, for findings.
    pub key: String,
    /// Whether the mount has `rw` or `read_only: false`.
    pub is_marked_writable: bool,
    /// Whether the mount has `create_host_path: false`.
    pub must_exist: bool,
}

/// The absolute directories that give a project's local paths their meaning.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct ProjectPaths {
    pub base: PathBuf,
    pub home: PathBuf,
    /// The canonical roots of projects and build contexts. A directory that holds one is never data.
    pub sources: Vec<PathBuf>,
}

impl ProjectPaths {
    /// Returns the one spelling of a path that is the same in every checkout, such as `./data`, `../data` or `~/data`.
    pub(crate) fn spell(&self, local: &LocalPath) -> String {
        let (mut start, mut base) = match local.source.starts_with('~') {
            true => ("~/".to_owned(), self.home.as_path()),
            false => (String::new(), self.base.as_path()),
        };
        while let Some(parent) = base.parent().filter(|_| !local.location.starts_with(base)) {
            start.push_str("../");
            base = parent;
        }
        let rest = local.location.strip_prefix(base).unwrap_or(&local.location);
        format!(
            "{}{}",
            if start.is_empty() { "./" } else { &start },
            rest.display()
        )
    }

    /// Reverses [`Self::spell`].
    pub(crate) fn locate(&self, path: &str) -> PathBuf {
        without_dots(
            &path
                .strip_prefix("~/")
                .map_or_else(|| self.base.join(path), |rest| self.home.join(rest)),
        )
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum PathKind {
    Directory,
    File,
}

impl PathKind {
    /// Returns the key of the volume for a path that [`ProjectPaths::spell`] wrote, such as `dir.data.uploads`. The key
    /// ends with a hash if another path could have the same words.
    pub(crate) fn volume_key(self, path: &str) -> String {
        let is_plain = |c: char| c.is_ascii_alphanumeric() || matches!(c, '-' | '_');
        let words = path.split(|c| !is_plain(c)).filter(|word| !word.is_empty());
        let mut readable = Vec::from_iter(words).join(".");
        let prefix = match self {
            Self::Directory => "dir",
            Self::File => "file",
        };
        if readable.len() <= READABLE_BYTES_MAX && path == format!("./{}", readable.replace('.', "/")) {
            return format!("{prefix}.{readable}");
        }
        readable.truncate(READABLE_BYTES_MAX);
        let hash = data_encoding::HEXLOWER.encode(&Digest::of(path.as_bytes()).as_bytes()[..4]);
        format!("{prefix}.{readable}.{hash}")
    }
}

/// A volume of the stack that takes the place of a local path. The volume of a file holds it under its own name.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct DataVolume {
    /// The volume's name in the cluster.
    pub name: String,
    /// The local path as it is spelt in every checkout, such as `./data`.
    pub path: String,
    /// The absolute path on this machine.
    pub location: PathBuf,
    pub kind: PathKind,
    /// Why the path is data, as a phrase that follows it, such as `is marked rw`.
    pub reason: String,
    /// The relative paths below it that have a volume of their own, and need only a mount point here.
    pub nested: BTreeMap<PathBuf, PathKind>,
    /// The relative paths of the files that are mounted singly, and so must exist.
    pub files: BTreeSet<PathBuf>,
}

/// Returns whether a file's presence leaves its directory as good as empty.
pub fn is_placeholder(path: &Path) -> bool {
    PLACEHOLDERS.iter().any(|name| path.ends_with(name))
}

/// Resolves `.` and `..` in an absolute path without the file system, as Compose does.
pub(crate) fn without_dots(path: &Path) -> PathBuf {
    let mut clean = PathBuf::new();
    for component in path.components() {
        match component {
            Component::CurDir => {}
            Component::ParentDir => drop(clean.pop()),
            other => clean.push(other),
        }
    }
    clean
}

//! Walks the local files of a volume, depth first, and computes their fingerprint.

use std::collections::BTreeMap;
use std::fs::{self, File, Metadata};
use std::io::{self, ErrorKind, Read as _};
use std::os::unix::ffi::OsStrExt as _;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};

use anyhow::Context as _;
use shoal_compose::model::local::{DataVolume, PathKind, is_placeholder};
use shoal_proto::digest::Digest;

use super::access::Access;

/// Up to these limits the fingerprint covers the content, and so is the same in a fresh clone. Beyond them it covers times.
const HASHED_BYTES_MAX: u64 = 16 << 20;
const HASHED_FILES_MAX: u64 = 1_000;

/// A member of a volume.
pub(super) enum Member {
    Local(PathBuf, Metadata),
    /// An empty file or directory that a mount needs.
    Blank(PathKind),
}

/// Receives each member with its path in the volume, which is empty for the root.
type Visitor<'a> = dyn FnMut(&Path, &Member) -> io::Result<()> + 'a;

/// Visits a directory before its entries. Follows a symlink only at the volume's own path.
pub(super) fn walk(volume: &DataVolume, visit: &mut Visitor<'_>) -> anyhow::Result<()> {
    let own = match fs::metadata(&volume.location) {
        Err(error) if error.kind() == ErrorKind::NotFound => Member::Blank(volume.kind),
        found => {
            let metadata = found.with_context(|| unreadable(&volume.location))?;
            anyhow::ensure!(
                metadata.is_dir() == (volume.kind == PathKind::Directory),
                "the path has changed its type"
            );
            Member::Local(volume.location.clone(), metadata)
        }
    };
    let mut name = Path::new("");
    if volume.kind == PathKind::File {
        visit(name, &Member::Blank(PathKind::Directory))?;
        name = volume.location.file_name().map_or(name, Path::new);
    }
    walk_from(volume, name, &own, visit)
}

fn walk_from(
    volume: &DataVolume,
    name: &Path,
    member: &Member,
    visit: &mut Visitor<'_>,
) -> anyhow::Result<()> {
    let context = || match member {
        Member::Local(location, _) => unreadable(location),
        Member::Blank(_) => format!("cannot add {}", name.display()),
    };
    visit(name, member).with_context(context)?;
    let mut required = required_entries(volume, name);
    match member {
        Member::Local(location, metadata) if metadata.is_dir() => {
            for entry in fs::read_dir(location).with_context(context)? {
                let entry = entry.with_context(context)?;
                let inner = name.join(entry.file_name());
                if !volume.nested.contains_key(&inner) {
                    required.remove(&inner);
                    let metadata = entry.metadata().with_context(|| unreadable(&entry.path()))?;
                    walk_from(volume, &inner, &Member::Local(entry.path(), metadata), visit)?;
                }
            }
        }
        Member::Blank(PathKind::Directory) => {}
        _ => return Ok(()),
    }
    required
        .into_iter()
        .try_for_each(|(inner, kind)| walk_from(volume, &inner, &Member::Blank(kind), visit))
}

/// Returns the entries of a directory that are mounted, or lead to something that is.
fn required_entries(volume: &DataVolume, directory: &Path) -> BTreeMap<PathBuf, PathKind> {
    let nested = volume.nested.iter().map(|(path, kind)| (path, *kind));
    let mounted = nested.chain(volume.files.iter().map(|path| (path, PathKind::File)));
    let entries = mounted.filter_map(|(path, kind)| {
        let entry = directory.join(path.strip_prefix(directory).ok()?.components().next()?);
        let kind = if entry == *path { kind } else { PathKind::Directory };
        Some((entry, kind))
    });
    entries.collect()
}

fn unreadable(location: &Path) -> String {
    format!("cannot read {}", location.display())
}

/// The files that a survey opens.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Reading {
    /// All, to prove that they can be copied.
    Every,
    /// Those whose content the fingerprint covers.
    Fingerprint,
}

/// A summary of the local files of a volume. Its sums do not depend on the order of the entries.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) struct Survey {
    /// Whether the local path exists.
    pub(super) exists: bool,
    /// Whether there is more than directories, placeholders and empty files.
    pub(super) has_content: bool,
    pub(super) bytes: u64,
    files: u64,
    /// The sum over the names, sizes and modification times.
    pub(super) stamp: u64,
    /// The sum over the names and contents.
    content: u64,
    pub(super) access: Access,
}

impl Survey {
    /// Counts a member without reading it.
    pub(super) fn count(&mut self, name: &Path, metadata: &Metadata) {
        self.exists = true;
        self.access.count(name, metadata);
        if metadata.is_file() || metadata.is_symlink() {
            self.has_content |= metadata.len() > 0 && !is_placeholder(name);
            self.bytes = self.bytes.saturating_add(metadata.len());
            self.files += 1;
            let state = format!(
                "{} {} {}",
                metadata.len(),
                metadata.mtime(),
                metadata.mtime_nsec()
            );
            self.stamp ^= hash(name, state.as_bytes());
        }
    }

    const fn is_small(&self) -> bool {
        self.bytes <= HASHED_BYTES_MAX && self.files <= HASHED_FILES_MAX
    }

    pub(super) fn fingerprint(&self) -> String {
        format!("{:016x}", if self.is_small() { self.content } else { self.stamp })
    }

    /// Returns the value of the label that records a fill.
    pub(super) fn to_label(&self) -> String {
        format!("{}/{}", self.fingerprint(), self.access.to_label())
    }

    fn add(&mut self, name: &Path, member: &Member, reading: Reading) -> io::Result<()> {
        let Member::Local(location, metadata) = member else {
            return Ok(());
        };
        self.count(name, metadata);
        if metadata.is_symlink() {
            self.content ^= hash(name, fs::read_link(location)?.as_os_str().as_bytes());
        } else if metadata.is_file() && self.is_small() {
            let mut bytes = Vec::new();
            File::open(location)?
                .take(metadata.len())
                .read_to_end(&mut bytes)?;
            self.content ^= hash(name, &bytes);
        } else if metadata.is_file() && reading == Reading::Every {
            File::open(location)?;
        }
        Ok(())
    }
}

/// Reverses [`Survey::to_label`]. A volume without the label has no fingerprint, and was created like a missing path.
pub(super) fn from_label(label: Option<&String>) -> (Option<&str>, Access) {
    let (fingerprint, access) = label.and_then(|text| text.split_once('/')).unzip();
    (
        fingerprint,
        access.and_then(Access::from_label).unwrap_or_default(),
    )
}

/// Returns a directory's inode and time of birth, if its file system has both. An inode alone may be reused.
pub(super) fn identity(directory: &Path) -> Option<String> {
    // The path of the working directory is empty.
    let metadata = directory.join(".").metadata().ok()?;
    let born = metadata
        .created()
        .ok()?
        .duration_since(std::time::UNIX_EPOCH)
        .ok()?;
    Some(format!("{}/{}", metadata.ino(), born.as_nanos()))
}

pub(super) fn hash(name: &Path, value: &[u8]) -> u64 {
    let digest = Digest::of(&[name.as_os_str().as_bytes(), Digest::of(value).as_bytes()].concat());
    digest
        .as_bytes()
        .iter()
        .take(8)
        .fold(0, |sum, byte| (sum << 8) | u64::from(*byte))
}

pub(super) async fn survey(volume: &DataVolume, reading: Reading) -> anyhow::Result<Survey> {
    let volume = volume.clone();
    in_background(move || {
        let mut survey = Survey::default();
        walk(&volume, &mut |name, member| survey.add(name, member, reading))?;
        Ok(survey)
    })
    .await
}

/// Runs `work` on a thread of its own, because the runtime would wait for one of its threads after Ctrl-C.
pub(super) async fn in_background<T: Send + 'static>(
    work: impl FnOnce() -> anyhow::Result<T> + Send + 'static,
) -> anyhow::Result<T> {
    let (sender, result) = tokio::sync::oneshot::channel();
    std::thread::spawn(move || sender.send(work()).ok());
    result.await?
}

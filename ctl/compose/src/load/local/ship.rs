//! Loads the local files that a mount ships. The nodes do not have them, so each one becomes a config, or a secret if only
//! its owner may read it.

use std::collections::BTreeMap;
use std::fs::Metadata;
use std::path::{Path as FilePath, PathBuf};

use shoal_proto::object::config::CONFIG_BYTES_MAX;
use shoal_proto::object::secret::SECRET_BYTES_MAX;
use shoal_proto::value::InvalidValue;

use crate::load::file::{FileCache, FileReadError};
use crate::load::project::canonical_path;
use crate::model::local::LocalPath;
use crate::model::{LocalDirectory, LocalFile, MountSource};

/// A file shipped as a config is readable by all, and executable by all if the local file has any execute
/// bit.
const READABLE: u32 = 0o444;
const EXECUTABLE: u32 = 0o111;
/// Maximum number of files and subdirectories in a shipped directory. Each file becomes an object in the
/// deploy and a mount in the container.
const DIRECTORY_ENTRIES_MAX: usize = 200;
/// Maximum total size of a shipped directory.
const DIRECTORY_BYTES_MAX: usize = 16 * 1024 * 1024;

/// A local file or directory to ship.
pub(super) struct Shipment<'a> {
    pub(super) local: &'a LocalPath,
    /// The relative paths in a directory that are volumes.
    pub(super) excluded: Vec<PathBuf>,
}

/// Loads a file, or every file of a directory. An error is a phrase that follows the path.
pub(super) fn load(cache: &mut FileCache, shipment: &Shipment<'_>) -> Result<MountSource, InvalidValue> {
    let LocalPath { source, location, .. } = shipment.local;
    if !location.is_dir() {
        return read_file(cache, source, location).map(MountSource::File);
    }
    let mut files = BTreeMap::new();
    let mut bytes = 0;
    for relative in list_files(&canonical_path(location), &shipment.excluded)? {
        let file_source = format!("{}/{relative}", source.trim_end_matches('/'));
        let file = read_file(cache, &file_source, &location.join(&relative));
        let file = file.map_err(|reason| InvalidValue(format!("cannot be shipped: {relative} {reason}")))?;
        bytes += file.bytes.len();
        if bytes > DIRECTORY_BYTES_MAX {
            return Err(InvalidValue(format!(
                "exceeds the limit of {DIRECTORY_BYTES_MAX} bytes for a shipped directory"
            )));
        }
        files.insert(relative, file);
    }
    let source = source.clone();
    Ok(MountSource::Directory(LocalDirectory { source, files }))
}

/// Lists the files under `root` as relative paths. `root` must be canonical. Symlinks are followed, and one
/// that leads outside `root` is an error.
fn list_files(root: &FilePath, excluded: &[PathBuf]) -> Result<Vec<String>, InvalidValue> {
    let mut files = Vec::new();
    let mut entries = 0;
    // The directories still to list, as prefixes such as `sub/`. The empty prefix is `root` itself.
    let mut directories = vec![String::new()];
    while let Some(prefix) = directories.pop() {
        let io_error =
            |error: std::io::Error| InvalidValue(format!("cannot be shipped: ./{prefix}: {error}"));
        for entry in std::fs::read_dir(root.join(&prefix)).map_err(io_error)? {
            let name = entry.map_err(io_error)?.file_name().into_string();
            let relative = prefix.clone()
                + &name.map_err(|name| {
                    InvalidValue(format!("cannot be shipped: the name {name:?} is not UTF-8"))
                })?;
            if excluded.iter().any(|path| path == FilePath::new(&relative)) {
                continue;
            }
            entries += 1;
            if entries > DIRECTORY_ENTRIES_MAX {
                return Err(InvalidValue(format!(
                    "exceeds the limit of {DIRECTORY_ENTRIES_MAX} entries for a shipped directory"
                )));
            }
            match canonical_path(&root.join(&relative)) {
                canonical if !canonical.starts_with(root) => {
                    return Err(InvalidValue(format!(
                        "cannot be shipped: the symlink {relative} points outside the directory"
                    )));
                }
                canonical if canonical.is_dir() => directories.push(relative + "/"),
                _ => files.push(relative),
            }
        }
    }
    Ok(files)
}

/// Loads a local file with its mode. `owner` is set only if the file is shipped as a secret. An error is a
/// phrase that follows the file name, such as `is a directory`.
fn read_file(cache: &mut FileCache, source: &str, location: &FilePath) -> Result<LocalFile, InvalidValue> {
    let io_error = |error: std::io::Error| InvalidValue(format!("cannot be read on this machine: {error}"));
    let read = cache.read(location, CONFIG_BYTES_MAX);
    let bytes = read.map_err(|error| match error {
        FileReadError::Directory => InvalidValue("is a directory".to_owned()),
        FileReadError::NotRegular => InvalidValue("is not a regular file or directory".to_owned()),
        FileReadError::TooLarge(limit) => {
            InvalidValue(format!("exceeds the limit of {limit} bytes for a shipped file"))
        }
        FileReadError::Io(error) => io_error(error),
    })?;
    let metadata = std::fs::metadata(location).map_err(io_error)?;
    // Secrets cannot be empty, so an empty file is always shipped as a config.
    let (mode, owner) = match private_permissions(&metadata) {
        Some((mode, owner)) if !bytes.is_empty() => (mode, Some(owner)),
        _ => (READABLE | execute_bits(&metadata), None),
    };
    if owner.is_some() && bytes.len() > SECRET_BYTES_MAX {
        return Err(InvalidValue(format!(
            "is treated as a secret because only its owner can read it, and exceeds the limit of \
             {SECRET_BYTES_MAX} bytes for secrets"
        )));
    }
    Ok(LocalFile {
        source: source.to_owned(),
        bytes,
        mode,
        owner,
    })
}

/// Returns `(mode, (uid, gid))` if only the file's owner may read it. A group-readable file does not count as
/// private, because that mode often results from the umask at checkout.
#[cfg(unix)]
fn private_permissions(metadata: &Metadata) -> Option<(u32, (u32, u32))> {
    use std::os::unix::fs::MetadataExt as _;
    let mode = metadata.mode() & 0o777;
    (mode & 0o044 == 0).then(|| (mode, (metadata.uid(), metadata.gid())))
}

#[cfg(unix)]
fn execute_bits(metadata: &Metadata) -> u32 {
    use std::os::unix::fs::PermissionsExt as _;
    if metadata.permissions().mode() & EXECUTABLE != 0 {
        EXECUTABLE
    } else {
        0
    }
}

/// Other platforms have no Unix permission bits, so no file counts as private.
#[cfg(not(unix))]
fn private_permissions(_metadata: &Metadata) -> Option<(u32, (u32, u32))> {
    None
}

/// Other platforms have no execute bit, so every file is marked executable.
#[cfg(not(unix))]
fn execute_bits(_metadata: &Metadata) -> u32 {
    EXECUTABLE
}

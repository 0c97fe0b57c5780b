//! Creates, locks and wipes a daemon's data directories. They are accessible to their owner only.

use std::fs::{self, File};
use std::io;
use std::os::unix::fs::{DirBuilderExt as _, PermissionsExt as _};
use std::path::{Path, PathBuf};

use rustix::fs::{FlockOperation, flock};

use crate::kind::DaemonKind;

/// An error from accessing a data directory.
#[derive(Debug, thiserror::Error)]
pub enum DataDirError {
    /// A file system operation failed.
    #[error("{path}: {source}{}", sandbox_hint(source))]
    Io {
        /// The affected file or directory.
        path: PathBuf,
        /// The underlying I/O error.
        source: io::Error,
    },
    /// Another daemon of the same kind holds the lock.
    #[error("{path} is in use: another {} runs on this data directory", .kind.program())]
    InUse {
        /// The lock file.
        path: PathBuf,
        kind: DaemonKind,
    },
}

/// Returns a suffix for the error message if the file system is read-only, and otherwise an empty string.
fn sandbox_hint(error: &io::Error) -> &'static str {
    match error.kind() {
        io::ErrorKind::ReadOnlyFilesystem => {
            "; if the systemd sandbox makes it read-only, add the directory to ReadWritePaths= with `systemctl edit`"
        }
        _ => "",
    }
}

impl DataDirError {
    /// Returns a closure for `map_err` that attaches `path` to an I/O error.
    pub fn at(path: &Path) -> impl FnOnce(io::Error) -> Self {
        move |source| Self::Io {
            path: path.to_owned(),
            source,
        }
    }
}

/// Creates a directory and its missing parents with mode 0700.
///
/// Fails if a directory cannot be created.
pub fn make_dir(path: &Path) -> Result<(), DataDirError> {
    let created = fs::DirBuilder::new().recursive(true).mode(0o700).create(path);
    created.map_err(DataDirError::at(path))
}

/// Deletes the contents of a directory and makes it private, creating it if necessary. The result is durable
/// on return.
///
/// The directory itself stays, because it may be a mount point or a symbolic link to another disk. Mount
/// points below it are emptied too, and `lost+found` is left to `fsck`. An interrupted call can be repeated.
///
/// Fails if an entry cannot be deleted.
pub fn wipe_dir(path: &Path) -> Result<(), DataDirError> {
    make_dir(path)?;
    fs::set_permissions(path, fs::Permissions::from_mode(0o700)).map_err(DataDirError::at(path))?;
    delete_contents(path)
}

fn delete_contents(dir: &Path) -> Result<(), DataDirError> {
    for entry in fs::read_dir(dir).map_err(DataDirError::at(dir))? {
        let entry = entry.map_err(DataDirError::at(dir))?;
        let path = entry.path();
        if entry.file_name() == "lost+found" {
            continue;
        }
        if !entry.file_type().map_err(DataDirError::at(&path))?.is_dir() {
            fs::remove_file(&path).map_err(DataDirError::at(&path))?;
            continue;
        }
        delete_contents(&path)?;
        // A directory that is a mount point, or contains one or a `lost+found`, stays in place.
        if let Err(error) = fs::remove_dir(&path)
            && !matches!(
                error.kind(),
                io::ErrorKind::ResourceBusy | io::ErrorKind::DirectoryNotEmpty
            )
        {
            return Err(DataDirError::at(&path)(error));
        }
    }
    sync_dir(dir)
}

/// Makes the creation and deletion of a directory's entries durable. A missing directory is not an error.
///
/// Fails if the directory cannot be opened or synced.
pub fn sync_dir(path: &Path) -> Result<(), DataDirError> {
    match File::open(path).and_then(|dir| dir.sync_all()) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => Err(DataDirError::at(path)(error)),
        _ => Ok(()),
    }
}

/// Takes an exclusive lock, so that only one daemon of this kind uses the data directory. Dropping the
/// returned file releases the lock.
///
/// Fails if another daemon holds the lock or the lock file cannot be opened.
pub fn lock(data_dir: &Path, kind: DaemonKind) -> Result<File, DataDirError> {
    let path = data_dir.join(format!("{}.lock", kind.name()));
    let file = fs::OpenOptions::new()
        .create(true)
        .truncate(false)
        .write(true)
        .open(&path)
        .map_err(DataDirError::at(&path))?;
    match flock(&file, FlockOperation::NonBlockingLockExclusive) {
        Ok(()) => Ok(file),
        Err(rustix::io::Errno::WOULDBLOCK) => Err(DataDirError::InUse { path, kind }),
        Err(error) => Err(DataDirError::at(&path)(error.into())),
    }
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::{MetadataExt as _, symlink};

    use super::*;

    #[test]
    fn wipe_keeps_the_directory_and_lost_and_found() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path();
        fs::set_permissions(path, fs::Permissions::from_mode(0o755)).unwrap();
        for file in ["key", "snapshots/1.snap", "lost+found/#12"] {
            make_dir(path.join(file).parent().unwrap()).unwrap();
            fs::write(path.join(file), "data").unwrap();
        }
        wipe_dir(path).unwrap();
        assert_eq!(fs::read_dir(path).unwrap().count(), 1);
        assert!(path.join("lost+found/#12").exists());
        assert_eq!(fs::metadata(path).unwrap().mode() & 0o777, 0o700);
    }

    #[test]
    fn wipe_follows_only_the_top_level_symlink() {
        let root = tempfile::tempdir().unwrap();
        let [link, disk, other] = ["manager", "disk", "other"].map(|name| root.path().join(name));
        for dir in [&disk, &other] {
            make_dir(dir).unwrap();
            fs::write(dir.join("key"), "data").unwrap();
        }
        symlink(&disk, &link).unwrap();
        symlink(&other, disk.join("link")).unwrap();
        wipe_dir(&link).unwrap();
        assert!(link.is_symlink());
        assert_eq!(fs::read_dir(&disk).unwrap().count(), 0);
        assert!(other.join("key").exists());
    }

    #[test]
    fn read_only_error_suggests_the_systemd_sandbox_setting() {
        let error = DataDirError::at(Path::new("/usr/shoal"))(io::ErrorKind::ReadOnlyFilesystem.into());
        assert!(error.to_string().contains("ReadWritePaths="), "{error}");
    }
}

//! Reads local files up to a size limit.
//!
//! Only regular files and inherited file descriptors are opened, because a device may never reach end of file
//! and opening a named pipe blocks until it has a writer.

use std::collections::HashMap;
use std::fs::{self, File};
use std::io::Read as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use shoal_proto::value::InvalidValue;

/// Paths of inherited file descriptors: process substitution (`<(…)`) and standard input. They are already
/// open, so they are allowed even if they are pipes.
const INHERITED_FD_PATHS: [&str; 3] = ["/dev/fd", "/proc/self/fd", "/dev/stdin"];

/// An error from reading a file. The message is worded to follow the file's name.
#[derive(Debug, thiserror::Error)]
pub enum FileReadError {
    #[error("it is a directory")]
    Directory,
    /// The path is a device, a pipe or a socket.
    #[error("it is a device or a pipe, not a file")]
    NotRegular,
    /// The file exceeds this limit in bytes.
    #[error("it is too large, the limit is {0} bytes")]
    TooLarge(usize),
    #[error(transparent)]
    Io(#[from] std::io::Error),
}

/// A cache of file contents, so that a file that is referenced many times is held in memory once.
#[derive(Default)]
pub struct FileCache(HashMap<PathBuf, Arc<[u8]>>);

impl FileCache {
    /// Returns the contents of a file, from the cache if possible.
    ///
    /// Fails in the same cases as `read`.
    pub fn read(&mut self, path: &Path, limit_bytes: usize) -> Result<Arc<[u8]>, FileReadError> {
        if let Some(cached) = self.0.get(path).filter(|cached| cached.len() <= limit_bytes) {
            return Ok(Arc::clone(cached));
        }
        let bytes: Arc<[u8]> = read(path, limit_bytes)?.into();
        self.0.insert(path.to_owned(), Arc::clone(&bytes));
        Ok(bytes)
    }
}

/// Reads a whole file.
///
/// Fails on an I/O error, if the path is not a regular file or an inherited descriptor, or if the file
/// exceeds `limit_bytes`.
fn read(path: &Path, limit_bytes: usize) -> Result<Vec<u8>, FileReadError> {
    let metadata = fs::metadata(path)?;
    if metadata.is_dir() {
        return Err(FileReadError::Directory);
    }
    if !metadata.is_file() && !INHERITED_FD_PATHS.iter().any(|prefix| path.starts_with(prefix)) {
        return Err(FileReadError::NotRegular);
    }
    if metadata.len() > limit_bytes as u64 {
        return Err(FileReadError::TooLarge(limit_bytes));
    }
    let mut bytes = Vec::new();
    // The file may grow, or may not report its length. Read one extra byte to detect that it exceeds the
    // limit.
    let mut file = File::open(path)?.take(limit_bytes as u64 + 1);
    file.read_to_end(&mut bytes)?;
    if bytes.len() > limit_bytes {
        return Err(FileReadError::TooLarge(limit_bytes));
    }
    Ok(bytes)
}

/// Reads a whole file as UTF-8.
///
/// Fails in the same cases as [`read`], and on invalid UTF-8. The message includes the path.
pub(crate) fn read_to_string(path: &Path, limit_bytes: usize) -> Result<String, InvalidValue> {
    let name = path.display();
    let bytes =
        read(path, limit_bytes).map_err(|error| InvalidValue(format!("cannot read {name}: {error}")))?;
    String::from_utf8(bytes).map_err(|error| {
        let offset = error.utf8_error().valid_up_to();
        InvalidValue(format!("{name} is not UTF-8 text: byte {offset} is not valid"))
    })
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use super::{FileCache, read, read_to_string};

    #[test]
    fn caches_file_contents() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("a");
        std::fs::write(&path, "12345").unwrap();
        let mut files = FileCache::default();
        let first = files.read(&path, 9).unwrap();
        assert!(Arc::ptr_eq(&first, &files.read(&path, 5).unwrap()));
        assert!(files.read(&path, 4).is_err());
    }

    #[test]
    fn rejects_oversized_files_directories_and_invalid_utf8() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("a");
        std::fs::write(&path, "12345").unwrap();
        assert_eq!(read(&path, 5).unwrap(), b"12345");
        assert_eq!(read_to_string(&path, 5).unwrap(), "12345");
        assert!(
            read_to_string(&path, 4)
                .unwrap_err()
                .to_string()
                .contains("the limit is 4 bytes")
        );
        assert!(
            read_to_string(dir.path(), 5)
                .unwrap_err()
                .to_string()
                .contains("it is a directory")
        );
        std::fs::write(&path, [b'a', 0xff]).unwrap();
        assert!(
            read_to_string(&path, 5)
                .unwrap_err()
                .to_string()
                .contains("byte 1 is not valid")
        );
    }

    #[cfg(unix)]
    #[test]
    fn rejects_devices() {
        let error = read_to_string(std::path::Path::new("/dev/zero"), 5).unwrap_err();
        assert_eq!(
            error.to_string(),
            "cannot read /dev/zero: it is a device or a pipe, not a file"
        );
    }
}

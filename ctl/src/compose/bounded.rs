//! Reads local files up to a size limit.
//!
//! Only regular files and inherited file descriptors are opened, because a device may never reach end of file
//! and opening a named pipe blocks until it has a writer.

use std::collections::HashMap;
use std::fs::{self, File};
use std::io::Read as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;

/// Paths of inherited file descriptors: process substitution (`<(…)`) and standard input. They are already
/// open, so they are allowed even if they are pipes.
const OPEN: [&str; 3] = ["/dev/fd", "/proc/self/fd", "/dev/stdin"];

/// An error from reading a file. The message is worded to follow the file's name.
#[derive(Debug, thiserror::Error)]
pub(super) enum Unreadable {
    #[error("it is a directory")]
    Directory,
    /// The path is a device, a pipe or a socket.
    #[error("it is a device or a pipe, not a file")]
    NoFile,
    /// The file exceeds this limit in bytes.
    #[error("it is too large, the limit is {0} bytes")]
    TooLarge(usize),
    #[error(transparent)]
    Failed(#[from] std::io::Error),
}

/// A cache of file contents, so that a file that is referenced many times is held in memory once.
#[derive(Default)]
pub struct Files(HashMap<PathBuf, Arc<[u8]>>);

impl Files {
    /// Returns the contents of a file, from the cache if possible.
    ///
    /// # Errors
    /// Fails in the same cases as [`read`].
    pub(super) fn read(&mut self, path: &Path, limit_bytes: usize) -> Result<Arc<[u8]>, Unreadable> {
        if let Some(known) = self.0.get(path).filter(|known| known.len() <= limit_bytes) {
            return Ok(Arc::clone(known));
        }
        let bytes: Arc<[u8]> = read(path, limit_bytes)?.into();
        self.0.insert(path.to_owned(), Arc::clone(&bytes));
        Ok(bytes)
    }
}

/// Reads a whole file.
///
/// # Errors
/// Fails on an I/O error, if the path is not a regular file or an inherited descriptor, or if the file
/// exceeds `limit_bytes`.
fn read(path: &Path, limit_bytes: usize) -> Result<Vec<u8>, Unreadable> {
    let about = fs::metadata(path)?;
    if about.is_dir() {
        return Err(Unreadable::Directory);
    }
    if !about.is_file() && !OPEN.iter().any(|open| path.starts_with(open)) {
        return Err(Unreadable::NoFile);
    }
    if about.len() > limit_bytes as u64 {
        return Err(Unreadable::TooLarge(limit_bytes));
    }
    let mut bytes = Vec::new();
    // The file may grow, or may not report its length. Read one extra byte to detect that it exceeds the
    // limit.
    let mut file = File::open(path)?.take(limit_bytes as u64 + 1);
    file.read_to_end(&mut bytes)?;
    if bytes.len() > limit_bytes {
        return Err(Unreadable::TooLarge(limit_bytes));
    }
    Ok(bytes)
}

/// Reads a whole file as UTF-8.
///
/// # Errors
/// Fails in the same cases as [`read`], and on invalid UTF-8. The message includes the path.
pub(super) fn text(path: &Path, limit_bytes: usize) -> Result<String, String> {
    let shown = path.display();
    let bytes = read(path, limit_bytes).map_err(|error| format!("cannot read {shown}: {error}"))?;
    String::from_utf8(bytes).map_err(|error| {
        let at = error.utf8_error().valid_up_to();
        format!("{shown} is not UTF-8 text: byte {at} is not valid")
    })
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use super::{Files, read, text};

    #[test]
    fn a_file_that_is_named_twice_is_in_memory_once() {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("a");
        std::fs::write(&path, "12345").unwrap();
        let mut files = Files::default();
        let first = files.read(&path, 9).unwrap();
        assert!(Arc::ptr_eq(&first, &files.read(&path, 5).unwrap()));
        assert!(files.read(&path, 4).is_err());
    }

    #[test]
    fn a_file_is_read_up_to_its_limit_and_nothing_else_is_opened() {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("a");
        std::fs::write(&path, "12345").unwrap();
        assert_eq!(read(&path, 5).unwrap(), b"12345");
        assert_eq!(text(&path, 5).unwrap(), "12345");
        assert!(text(&path, 4).unwrap_err().contains("the limit is 4 bytes"));
        assert!(text(folder.path(), 5).unwrap_err().contains("it is a directory"));
        std::fs::write(&path, [b'a', 0xff]).unwrap();
        assert!(text(&path, 5).unwrap_err().contains("byte 1 is not valid"));
    }

    #[cfg(unix)]
    #[test]
    fn a_device_that_never_ends_is_no_file() {
        let refused = text(std::path::Path::new("/dev/zero"), 5).unwrap_err();
        assert_eq!(
            refused,
            "cannot read /dev/zero: it is a device or a pipe, not a file"
        );
    }
}

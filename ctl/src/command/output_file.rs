//! The destination of a backup. A regular file is written under a temporary name and renamed when complete,
//! so a partial backup is never mistaken for a complete one.

use std::fs::File;
use std::io::{self, ErrorKind, IsTerminal as _, Write};
use std::os::fd::AsFd as _;
use std::os::unix::fs::{FileTypeExt as _, OpenOptionsExt as _};
use std::path::{Path, PathBuf};

use anyhow::Context as _;
use shoal_client::exit::usage_error;

/// A file, pipe or device. Dropping it without [`OutputFile::commit`] leaves an existing file unchanged.
pub(super) struct OutputFile {
    file: File,
    /// The temporary and the final path of a regular file.
    rename: Option<(PathBuf, PathBuf)>,
}

impl OutputFile {
    /// Opens `path`, where `-` is standard output.
    pub(super) fn create(path: &Path) -> anyhow::Result<Self> {
        let cannot_write = || format!("cannot write {}", path.display());
        // Pipes and devices are written directly, with no rename.
        let stream = |file| Self { file, rename: None };
        if [Path::new("-"), Path::new("/dev/stdout")].contains(&path) {
            if io::stdout().is_terminal() {
                return Err(usage_error(
                    "cannot write a binary backup to a terminal: redirect standard output, or specify a file",
                ));
            }
            let stdout = io::stdout().as_fd().try_clone_to_owned();
            return Ok(stream(stdout.with_context(cannot_write)?.into()));
        }
        let kind = match std::fs::metadata(path) {
            Err(error) if error.kind() == ErrorKind::NotFound => {
                return Self::temporary(path).with_context(cannot_write);
            }
            metadata => metadata.with_context(cannot_write)?.file_type(),
        };
        if kind.is_file() {
            // Replace the target of a symbolic link, not the link itself.
            return std::fs::canonicalize(path)
                .and_then(|path| Self::temporary(&path))
                .with_context(cannot_write);
        }
        if kind.is_fifo() || kind.is_char_device() {
            return Ok(stream(
                File::options()
                    .write(true)
                    .open(path)
                    .with_context(cannot_write)?,
            ));
        }
        let message = format!(
            "{} is not a regular file: specify a new file, or one that can be overwritten",
            path.display()
        );
        Err(usage_error(message))
    }

    /// Creates a private temporary file next to `path`, which `commit` renames to `path`.
    fn temporary(path: &Path) -> io::Result<Self> {
        let temporary = path.with_added_extension(format!("{}.part", std::process::id()));
        let file = File::options()
            .write(true)
            .create_new(true)
            .mode(0o600)
            .open(&temporary)?;
        Ok(Self {
            file,
            rename: Some((temporary, path.to_owned())),
        })
    }

    pub(super) const fn is_file(&self) -> bool {
        self.rename.is_some()
    }

    /// Syncs a regular file and renames it to its final path.
    pub(super) fn commit(self) -> io::Result<()> {
        let Some((temporary, path)) = &self.rename else {
            return Ok(());
        };
        self.file.sync_all()?;
        std::fs::rename(temporary, path)
    }

    /// Commits a backup that may lack data. Fails if it would replace an earlier one, and saves it beside that instead.
    pub(super) fn commit_unproved(mut self) -> anyhow::Result<()> {
        let has_content = |path: &Path| std::fs::metadata(path).is_ok_and(|file| file.len() > 0);
        let Some((_, path)) = self.rename.as_mut().filter(|(_, path)| has_content(path)) else {
            return self.commit().context("cannot write the backup");
        };
        let kept = std::mem::replace(path, path.with_added_extension("unproved"));
        let saved = path.clone();
        self.commit().context("cannot write the backup")?;
        anyhow::bail!(
            "the backup may lack data, so it does not replace {}: check {}, and rename it if it is complete",
            kept.display(),
            saved.display()
        )
    }
}

impl Write for OutputFile {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.file.write(bytes)
    }

    fn flush(&mut self) -> io::Result<()> {
        self.file.flush()
    }
}

impl Drop for OutputFile {
    fn drop(&mut self) {
        if let Some((temporary, _)) = &self.rename {
            // After a commit, the temporary file no longer exists.
            std::fs::remove_file(temporary).ok();
        }
    }
}

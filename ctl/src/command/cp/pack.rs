//! Packs a local file or directory for an upload.

use std::fs::{self, File, Metadata};
use std::io::{self, Read as _, Write};
use std::path::{Path, PathBuf};

use anyhow::{Context as _, ensure};

pub(super) struct Source {
    path: PathBuf,
    metadata: Metadata,
}

impl Source {
    pub(super) fn open(path: &str, follow_link: bool) -> io::Result<Self> {
        let metadata = if follow_link {
            fs::metadata(path)
        } else {
            fs::symlink_metadata(path)
        }?;
        if !(metadata.is_file() || metadata.is_dir() || metadata.is_symlink()) {
            return Err(io::Error::other("it is neither a file nor a directory"));
        }
        Ok(Self {
            path: path.into(),
            metadata,
        })
    }

    pub(super) fn is_directory(&self) -> bool {
        self.metadata.is_dir()
    }

    /// Writes the archive, with `name` as its top-level entry. Returns the size of the files, and a warning for each special
    /// file, which is left out.
    pub(super) fn pack(
        self,
        name: &str,
        keeps_owners: bool,
        out: impl Write,
    ) -> anyhow::Result<(u64, Vec<String>)> {
        let (mut archive, mut warnings) = (tar::Builder::new(out), Vec::new());
        let mut bytes = 0;
        let mut pending = vec![(self, PathBuf::from(name))];
        while let Some((source, name)) = pending.pop() {
            let context = || format!("cannot read {}", source.path.display());
            if !source
                .append(&mut archive, &name, keeps_owners)
                .with_context(context)?
            {
                warnings.push(format!(
                    "{} is a socket, pipe or device, and was left out",
                    source.path.display()
                ));
            }
            if source.metadata.is_file() {
                bytes += source.metadata.len();
            }
            if source.is_directory() {
                for entry in fs::read_dir(&source.path).with_context(context)? {
                    let entry = entry.with_context(context)?;
                    let (path, metadata) = (entry.path(), entry.metadata().with_context(context)?);
                    pending.push((Self { path, metadata }, name.join(entry.file_name())));
                }
            }
        }
        archive.finish()?;
        Ok((bytes, warnings))
    }

    /// Returns false for a type that is not copied.
    fn append(
        &self,
        archive: &mut tar::Builder<impl Write>,
        name: &Path,
        keeps_owners: bool,
    ) -> anyhow::Result<bool> {
        let mut header = tar::Header::new_gnu();
        header.set_metadata(&self.metadata);
        if !keeps_owners {
            header.set_uid(0);
            header.set_gid(0);
        }
        match self.metadata.file_type() {
            // The destination keeps its own owner and mode.
            _ if name == Path::new(".") => {}
            kind if kind.is_dir() => archive.append_data(&mut header, name, io::empty())?,
            kind if kind.is_symlink() => {
                archive.append_link(&mut header, name, fs::read_link(&self.path)?)?
            }
            kind if kind.is_file() => {
                let mut content = File::open(&self.path)?.take(self.metadata.len());
                archive.append_data(&mut header, name, &mut content)?;
                ensure!(content.limit() == 0, "it has shrunk during the copy");
            }
            _ => return Ok(false),
        }
        Ok(true)
    }
}

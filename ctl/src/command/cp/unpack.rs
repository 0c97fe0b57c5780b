//! Unpacks a downloaded archive, which a container controls.
//!
//! The archive is extracted into a new directory, where no entry can reach anything outside. Only once it is complete are
//! the files moved to the destination, without following a symbolic link there.

use std::fs;
use std::io::{self, Read};
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Component, Path, PathBuf};

use anyhow::{Context as _, bail, ensure};
use tar::EntryType;
use tempfile::TempDir;

use super::own_name;

/// A download in progress. Dropping it deletes what has not been moved.
pub(super) struct Download {
    staging: TempDir,
    target: PathBuf,
    /// Whether the destination ends with a slash and does not exist, so that only a directory can become it.
    needs_directory: bool,
    /// Whether the source is the container's root, whose archive has no top-level entry.
    is_root: bool,
}

impl Download {
    pub(super) fn prepare(source: &str, destination: &str) -> anyhow::Result<Self> {
        let (path, existing) = (Path::new(destination), fs::canonicalize(destination).ok());
        let (directory, target) = match &existing {
            Some(existing) if existing.is_dir() => (
                &**existing,
                own_name(source).map_or(existing.clone(), |name| path.join(name)),
            ),
            Some(file) if !file.is_file() => {
                bail!("{destination} is not a regular file: write to - instead, for a tar archive")
            }
            Some(file) => (file.parent().unwrap_or(file), file.clone()),
            None => (
                path.parent()
                    .filter(|parent| *parent != Path::new(""))
                    .unwrap_or(Path::new(".")),
                path.to_owned(),
            ),
        };
        let staging = tempfile::Builder::new().prefix(".shoal-cp").tempdir_in(directory);
        Ok(Self {
            staging: staging.map_err(|error| {
                anyhow::anyhow!(
                    "cannot write to the directory {}: {}",
                    directory.display(),
                    error.kind()
                )
            })?,
            target,
            needs_directory: existing.is_none() && destination.ends_with('/'),
            is_root: Path::new(source)
                .components()
                .all(|part| !matches!(part, Component::Normal(_))),
        })
    }

    pub(super) fn staging(&self) -> PathBuf {
        self.staging.path().join("files")
    }

    /// Moves the files to their destination, and returns its path.
    pub(super) fn finish(self) -> anyhow::Result<PathBuf> {
        let entries = fs::read_dir(self.staging())?.collect::<io::Result<Vec<_>>>()?;
        let top = match &entries[..] {
            _ if self.is_root => self.staging(),
            [only] => only.path(),
            _ => bail!("the node sent other files than the requested one"),
        };
        ensure!(
            !self.needs_directory || is_directory(&top),
            "the directory {} does not exist",
            self.target.display()
        );
        merge(&top, &self.target)?;
        Ok(self.target)
    }
}

/// Extracts an archive into a new directory, and reads it to its end. Returns the size of the files, and a warning for
/// each special file, which is left out. Files belong to the user, and lose their setuid and setgid bits.
pub(super) fn extract(archive: impl Read, directory: &Path) -> io::Result<(u64, Vec<String>)> {
    fs::create_dir(directory)?;
    let (mut archive, mut warnings) = (tar::Archive::new(archive), Vec::new());
    let mut bytes = 0_u64;
    for entry in archive.entries()? {
        let mut entry = entry?;
        let (path, kind) = (entry.path()?.into_owned(), entry.header().entry_type());
        if matches!(kind, EntryType::Char | EntryType::Block | EntryType::Fifo) {
            warnings.push(format!(
                "{} is a pipe or device, and was left out",
                path.display()
            ));
            continue;
        }
        // This fails for a path or a hard link that leads outside through a symbolic link, and skips one with `..`.
        if !entry.unpack_in(directory)? {
            return Err(io::Error::other(format!(
                "the archive's path {} leads outside the destination",
                path.display()
            )));
        }
        bytes = bytes.saturating_add(entry.size());
        let unpacked = directory.join(path.strip_prefix("/").unwrap_or(&path));
        if kind.is_dir() && is_directory(&unpacked) {
            // Its files have yet to be written and moved.
            fs::set_permissions(
                unpacked,
                fs::Permissions::from_mode(entry.header().mode()? & 0o777 | 0o700),
            )?;
        }
    }
    io::copy(&mut archive.into_inner(), &mut io::sink())?;
    Ok((bytes, warnings))
}

/// Moves a file, link or directory. An existing directory gets the entries of the new one.
fn merge(from: &Path, to: &Path) -> anyhow::Result<()> {
    if !(is_directory(from) && is_directory(to)) {
        return fs::rename(from, to).with_context(|| format!("cannot replace {}", to.display()));
    }
    for entry in fs::read_dir(from)? {
        let entry = entry?;
        merge(&entry.path(), &to.join(entry.file_name()))?;
    }
    Ok(())
}

/// A link to a directory is none.
fn is_directory(path: &Path) -> bool {
    path.symlink_metadata().is_ok_and(|found| found.is_dir())
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Downloads `/top` into `root/target`, from entries of a type, a path, and a content or link target.
    fn download(root: &Path, entries: &[(EntryType, &str, &str)]) -> anyhow::Result<PathBuf> {
        let mut archive = tar::Builder::new(Vec::new());
        for (kind, path, value) in entries {
            let (mut header, content) = (tar::Header::new_old(), if kind.is_file() { *value } else { "" });
            header.as_old_mut().name[..path.len()].copy_from_slice(path.as_bytes());
            header.set_link_name_literal(value)?;
            header.set_entry_type(*kind);
            header.set_mode(0o4555);
            header.set_size(content.len() as u64);
            header.set_cksum();
            archive.append(&header, content.as_bytes())?;
        }
        let download = Download::prepare("/top", root.join("target").to_str().unwrap())?;
        extract(&archive.into_inner()?[..], &download.staging())?;
        download.finish()
    }

    #[test]
    fn no_archive_writes_outside_its_target() {
        use EntryType::{Directory, Link, Regular, Symlink};
        let root = tempfile::tempdir().unwrap();
        let (root, outside) = (root.path(), root.path().join("outside"));
        fs::create_dir(root.join("target")).unwrap();
        fs::create_dir(&outside).unwrap();
        fs::write(outside.join("file"), "mine").unwrap();
        let (directory, file) = (outside.to_str().unwrap(), format!("{}/file", outside.display()));

        let top = download(
            root,
            &[
                (Directory, "top", ""),
                (Regular, "top/a", "1"),
                (Symlink, "top/link", directory),
            ],
        )
        .unwrap();
        assert_eq!(
            top.join("a").metadata().unwrap().permissions().mode() & 0o7777,
            0o555
        );
        let attacks: [&[_]; 5] = [
            &[(Regular, "top/../../../../outside/file", "x")],
            &[(Symlink, "top", directory), (Regular, "top/file", "x")],
            &[(Link, "top/hard", &file), (Regular, "top/hard", "x")],
            &[(Regular, "top/a", "x"), (Regular, "sibling", "x")],
            // Through the link that the first download has left.
            &[(Regular, "top/link/file", "x")],
        ];
        for entries in attacks {
            assert!(download(root, entries).is_err(), "{entries:?}");
        }
        assert_eq!(fs::read_to_string(&file).unwrap(), "mine");
        assert_eq!(fs::read_to_string(top.join("a")).unwrap(), "1");
        assert_eq!(fs::read_dir(root.join("target")).unwrap().count(), 1);
    }
}

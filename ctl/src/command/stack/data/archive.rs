//! Packs local files in the format of a volume's backup, which an agent unpacks and flushes to disk.
//!
//! The agent uses an archive only if it ends with the checksum, and that is written only after a complete, consistent copy.

use std::collections::hash_map::Entry;
use std::collections::{BTreeMap, HashMap};
use std::fs::{self, File};
use std::io::{self, Read as _, Write};
use std::os::unix::ffi::OsStrExt as _;
use std::os::unix::fs::{FileTypeExt as _, MetadataExt as _};
use std::path::{Path, PathBuf};

use flate2::{Compression, GzBuilder};
use shoal_compose::model::local::{DataVolume, PathKind};
use shoal_proto::backup::{Checksum, EXACT_MARKER};
use tar::{EntryType, Header};

use super::tree::{self, Member, Survey};

/// The archive's name for the volume's root directory.
const ROOT: &str = "data";

/// Writes the archive. Fails if the files are no longer those of `survey`.
pub(super) fn pack(
    volume: &DataVolume,
    survey: &Survey,
    labels: &BTreeMap<String, String>,
    out: impl Write,
) -> anyhow::Result<()> {
    let summed = SummingWriter {
        out,
        sum: Checksum::default(),
    };
    let header = GzBuilder::new()
        .comment(serde_json::to_string(labels)?)
        .extra(EXACT_MARKER);
    let mut packer = Packer {
        archive: tar::Builder::new(header.write(summed, Compression::fast())),
        linked: HashMap::new(),
    };
    tree::walk(volume, &mut |name, member| packer.append(name, member))?;
    let mut after = Survey::default();
    tree::walk(volume, &mut |name, member| {
        if let Member::Local(_, metadata) = member {
            after.count(name, metadata);
        }
        Ok(())
    })?;
    anyhow::ensure!(
        after.stamp == survey.stamp,
        "{} changed during the copy: stop the program that writes there",
        volume.path
    );
    let SummingWriter { mut out, sum } = packer.archive.into_inner()?.finish()?;
    out.write_all(&sum.finish())?;
    Ok(out.flush()?)
}

struct Packer<W: Write> {
    archive: tar::Builder<W>,
    /// The first name and the number of further names of each file with hard links, until all have been seen.
    linked: HashMap<(u64, u64), (PathBuf, u64)>,
}

impl<W: Write> Packer<W> {
    /// Leaves out sockets and devices, which hold no data.
    fn append(&mut self, name: &Path, member: &Member) -> io::Result<()> {
        let path = PathBuf::from_iter(Path::new(ROOT).join(name).components());
        let (location, metadata) = match member {
            Member::Local(location, metadata) => (location, metadata),
            Member::Blank(kind) => return self.write(blank_header(*kind), &path, None, io::empty()),
        };
        let mut header = Header::new_ustar();
        header.set_metadata(metadata);
        header.set_mode(metadata.mode() & 0o7777);
        header.set_size(0);
        if metadata.is_symlink() {
            self.write(header, &path, Some(&fs::read_link(location)?), io::empty())
        } else if metadata.is_dir() || metadata.file_type().is_fifo() {
            self.write(header, &path, None, io::empty())
        } else if !metadata.is_file() {
            Ok(())
        } else if let Some(first) = self.earlier_name(metadata, &path) {
            header.set_entry_type(EntryType::Link);
            self.write(header, &path, Some(&first), io::empty())
        } else {
            header.set_size(metadata.len());
            let mut content = File::open(location)?.take(metadata.len());
            self.write(header, &path, None, &mut content)?;
            match content.limit() {
                0 => Ok(()),
                _ => Err(io::Error::other("it has shrunk during the copy")),
            }
        }
    }

    fn earlier_name(&mut self, metadata: &fs::Metadata, path: &Path) -> Option<PathBuf> {
        match self.linked.entry((metadata.dev(), metadata.ino())) {
            Entry::Occupied(last) if last.get().1 == 1 => Some(last.remove().0),
            Entry::Occupied(mut seen) => {
                seen.get_mut().1 -= 1;
                Some(seen.get().0.clone())
            }
            Entry::Vacant(first) => {
                if metadata.nlink() > 1 {
                    first.insert((path.to_owned(), metadata.nlink() - 1));
                }
                None
            }
        }
    }

    /// The agent takes the names and the time from an extended header.
    fn write(
        &mut self,
        mut header: Header,
        path: &Path,
        link: Option<&Path>,
        content: impl io::Read,
    ) -> io::Result<()> {
        let modified = format!("{}.0", header.mtime()?);
        let records = [
            ("path", path.as_os_str().as_bytes()),
            ("mtime", modified.as_bytes()),
        ];
        let link = link.map(|link| ("linkpath", link.as_os_str().as_bytes()));
        self.archive
            .append_pax_extensions(records.into_iter().chain(link))?;
        header.set_path(ROOT)?;
        header.set_device_major(0)?;
        header.set_device_minor(0)?;
        header.set_cksum();
        self.archive.append(&header, content)
    }
}

/// Returns the header of a path that Docker would create: root owns it, and others may only read it.
fn blank_header(kind: PathKind) -> Header {
    let (entry_type, mode) = match kind {
        PathKind::Directory => (EntryType::Directory, 0o755),
        PathKind::File => (EntryType::Regular, 0o644),
    };
    let mut header = Header::new_ustar();
    header.set_entry_type(entry_type);
    header.set_mode(mode);
    header.set_uid(0);
    header.set_gid(0);
    header.set_size(0);
    header.set_mtime(shoal_client::clock::now().as_ms() / 1000);
    header
}

struct SummingWriter<W> {
    out: W,
    sum: Checksum,
}

impl<W: Write> Write for SummingWriter<W> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let count = self.out.write(bytes)?;
        self.sum.update(&bytes[..count]);
        Ok(count)
    }

    fn flush(&mut self) -> io::Result<()> {
        self.out.flush()
    }
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::{PermissionsExt as _, symlink};

    use shoal_proto::backup::{BackupVerifier, is_exact};

    use super::tree::{Reading, survey};
    use super::*;

    fn volume(location: &Path) -> DataVolume {
        DataVolume {
            name: "st_dir.d".to_owned(),
            path: "./d".to_owned(),
            location: location.to_owned(),
            kind: PathKind::Directory,
            reason: String::new(),
            nested: [
                ("own".into(), PathKind::Directory),
                ("x/y".into(), PathKind::Directory),
            ]
            .into(),
            files: ["new.log".into()].into(),
        }
    }

    fn is_complete(archive: &[u8]) -> bool {
        let mut verifier = BackupVerifier::default();
        verifier.update(archive);
        verifier.finish().is_ok()
    }

    #[tokio::test]
    async fn keeps_modes_and_links_and_leaves_out_nested_volumes() {
        let dir = tempfile::tempdir().unwrap();
        let path = |name: &str| dir.path().join(name);
        fs::create_dir(path("own")).unwrap();
        fs::write(path("own/photo"), "1").unwrap();
        fs::write(path("a"), "rows").unwrap();
        fs::hard_link(path("a"), path("b")).unwrap();
        symlink("/outside", path("link")).unwrap();
        for (name, mode) in [("", 0o700), ("a", 0o640)] {
            fs::set_permissions(path(name), fs::Permissions::from_mode(mode)).unwrap();
        }
        let (volume, mut archive) = (volume(dir.path()), Vec::new());
        let surveyed = survey(&volume, Reading::Every).await.unwrap();
        pack(&volume, &surveyed, &BTreeMap::new(), &mut archive).unwrap();
        assert!(is_complete(&archive) && is_exact(&archive));
        let mut unpacked = tar::Archive::new(flate2::read::GzDecoder::new(archive.as_slice()));
        let members = unpacked.entries().unwrap().map(|entry| {
            let entry = entry.unwrap();
            let (header, name) = (entry.header(), entry.path().unwrap().display().to_string());
            // Either name of the linked file can come first.
            format!(
                "{} {:?} {:o} {}",
                name.replace("/b", "/a"),
                header.entry_type(),
                header.mode().unwrap() & 0o755,
                entry.size()
            )
        });
        let mut members = Vec::from_iter(members);
        members.sort();
        let expected = [
            "data Directory 700 0",
            "data/a Link 640 0",
            "data/a Regular 640 4",
            "data/link Symlink 755 0",
            "data/new.log Regular 644 0",
            "data/own Directory 755 0",
            "data/x Directory 755 0",
            "data/x/y Directory 755 0",
        ];
        assert_eq!(members, expected);
    }

    #[tokio::test]
    async fn an_edit_changes_the_fingerprint_and_leaves_the_archive_incomplete() {
        let [dir, clone] = [(); 2].map(|()| tempfile::tempdir().unwrap());
        let written = async |dir: &Path, content: &str| {
            fs::write(dir.join("a"), content).unwrap();
            survey(&volume(dir), Reading::Fingerprint).await.unwrap()
        };
        let first = written(dir.path(), "rows").await;
        assert_eq!(
            written(clone.path(), "rows").await.fingerprint(),
            first.fingerprint()
        );
        assert_ne!(
            written(dir.path(), "more rows").await.fingerprint(),
            first.fingerprint()
        );
        let mut archive = Vec::new();
        let error = pack(&volume(dir.path()), &first, &BTreeMap::new(), &mut archive).unwrap_err();
        assert!(error.to_string().contains("changed during the copy") && !is_complete(&archive));
    }
}

//! Extracts an archive from `pack` into an empty directory.
//!
//! A member is created only in a directory that this extraction created and still has open, and never replaces an
//! existing entry. No archive can therefore write through a link. A directory gets its metadata after its
//! content, so that the files do not inherit its default ACL or change its modification time.

use std::ffi::OsStr;
use std::fs::{self, File, Permissions};
use std::io::{self, BufRead, BufReader, Read};
use std::os::unix::fs::{PermissionsExt as _, chown};
use std::path::{Component, Path};

use rustix::fs::{
    AtFlags, CWD, FileType, Mode, SeekFrom, Timestamps, XattrFlags, linkat, mkdirat, mknodat, removexattr,
    seek, setxattr, symlinkat, syncfs, utimensat,
};
use rustix::io::Errno;
use tar::EntryType;

use super::member::{Member, malformed, padding, parse};
use super::{BUFFER_BYTES, ROOT, handle_path, named, open_entry};

/// The length of a 64-bit number and its newline in a map of extents.
const MAP_LINE_BYTES_MAX: u64 = 21;
/// Limits the memory that an archive can claim.
const EXTENTS_MAX: u64 = 1 << 24;

/// Extracts `archive` into `root`. Returns a message if the file system rejected an extended attribute.
pub(super) fn unpack(root: &Path, archive: impl Read) -> io::Result<Option<String>> {
    let mut archive = BufReader::with_capacity(BUFFER_BYTES, archive);
    let first = Member::read(&mut archive)?;
    let first = first.filter(|first| first.kind == EntryType::Directory && first.path == Path::new(ROOT));
    let root = File::open(root)?;
    // The directory may have inherited ACLs from the Engine's data directory.
    for name in ["system.posix_acl_access", "system.posix_acl_default"] {
        removexattr(handle_path(&root), name).ok();
    }
    let mut unpacker = Unpacker {
        open: vec![(root.try_clone()?, first.ok_or_else(malformed)?)],
        root,
        lost: None,
    };
    while let Some(member) = Member::read(&mut archive)? {
        let path = member.path.clone();
        let added = unpacker.add(member, &mut archive);
        added.map_err(|error| named(&path, &error))?;
    }
    unpacker.close_until(None)?;
    // The source of a move may be deleted as soon as this returns.
    syncfs(&unpacker.root)?;
    Ok(unpacker.lost)
}

struct Unpacker {
    root: File,
    /// The directories from the root to the current one.
    open: Vec<(File, Member)>,
    /// Describes the first attribute that could not be set.
    lost: Option<String>,
}

impl Unpacker {
    fn add(&mut self, member: Member, archive: &mut impl BufRead) -> io::Result<()> {
        self.close_until(member.path.parent())?;
        let (Some((parent, _)), Some(name)) = (self.open.last(), member.path.file_name()) else {
            return Err(outside());
        };
        let node = |kind| mknodat(parent, name, kind, Mode::RUSR | Mode::WUSR, member.device);
        match member.kind {
            EntryType::Regular => {
                let file = File::create_new(handle_path(parent).join(name))?;
                write_content(file, &member, archive)?;
            }
            EntryType::Directory => mkdirat(parent, name, Mode::RWXU)?,
            EntryType::Symlink => symlinkat(&member.link, parent, name)?,
            EntryType::Link => {
                let (directory, target) = self.locate(&member.link)?;
                return Ok(linkat(&directory, target, parent, name, AtFlags::empty())?);
            }
            EntryType::Fifo => node(FileType::Fifo)?,
            EntryType::Char => node(FileType::CharacterDevice)?,
            EntryType::Block => node(FileType::BlockDevice)?,
            _ => return Err(malformed()),
        }
        let handle = open_entry(parent, name)?;
        if member.kind != EntryType::Directory {
            return self.set_metadata(&handle, &member);
        }
        self.open.push((handle, member));
        Ok(())
    }

    /// Completes the open directories below `path`, or all of them if `path` is not open.
    fn close_until(&mut self, path: Option<&Path>) -> io::Result<()> {
        while let Some((handle, member)) = self.open.pop_if(|(_, open)| Some(open.path.as_path()) != path) {
            self.set_metadata(&handle, &member)?;
        }
        Ok(())
    }

    /// Returns the directory and the name of an extracted member. A link on the way is not a directory, so opening
    /// an entry in it fails.
    fn locate<'a>(&self, path: &'a Path) -> io::Result<(File, &'a OsStr)> {
        let relative = path.strip_prefix(ROOT).map_err(|_| outside())?;
        let (parent, name) = relative.parent().zip(relative.file_name()).ok_or_else(outside)?;
        let mut directory = self.root.try_clone()?;
        for component in parent.components() {
            let Component::Normal(component) = component else {
                return Err(outside());
            };
            directory = open_entry(&directory, component)?;
        }
        Ok((directory, name))
    }

    /// Sets the owner first, because that clears the set-user-ID bit and the file's capabilities.
    fn set_metadata(&mut self, handle: &File, member: &Member) -> io::Result<()> {
        let path = handle_path(handle);
        chown(&path, Some(member.uid), Some(member.gid))?;
        if member.kind != EntryType::Symlink {
            fs::set_permissions(&path, Permissions::from_mode(member.mode))?;
        }
        for (name, value) in &member.attributes {
            match setxattr(&path, name.as_slice(), value, XattrFlags::empty()) {
                // The file system lacks this kind of attribute, or has a lower limit on its size.
                Err(error @ (Errno::NOTSUP | Errno::PERM | Errno::TOOBIG | Errno::RANGE | Errno::NOSPC)) => {
                    let (name, file) = (String::from_utf8_lossy(name), member.path.display());
                    let message = format!("the file system rejected the attribute {name} of {file}: {error}");
                    self.lost.get_or_insert(message);
                }
                result => result?,
            }
        }
        let times = Timestamps {
            last_access: member.modified,
            last_modification: member.modified,
        };
        Ok(utimensat(CWD, &path, &times, AtFlags::empty())?)
    }
}

fn write_content(mut file: File, member: &Member, archive: &mut impl BufRead) -> io::Result<()> {
    let mut content = archive.by_ref().take(member.stored_bytes);
    let extents = match member.sparse_bytes {
        Some(length) => {
            file.set_len(length)?;
            let extents = read_map(&mut content)?;
            let map_bytes = member.stored_bytes - content.limit();
            skip(&mut content, padding(map_bytes))?;
            extents
        }
        None => vec![(0, member.stored_bytes)],
    };
    for (offset, bytes) in extents {
        seek(&file, SeekFrom::Start(offset))?;
        if io::copy(&mut content.by_ref().take(bytes), &mut file)? < bytes {
            return Err(io::ErrorKind::UnexpectedEof.into());
        }
    }
    skip(archive, padding(member.stored_bytes))
}

/// Reads the number of extents, then the offset and the length of each.
fn read_map(content: &mut impl BufRead) -> io::Result<Vec<(u64, u64)>> {
    let mut number = || -> io::Result<u64> {
        let mut line = Vec::new();
        content
            .by_ref()
            .take(MAP_LINE_BYTES_MAX)
            .read_until(b'\n', &mut line)?;
        parse(line.trim_ascii_end()).ok_or_else(malformed)
    };
    let count = number()?;
    if count > EXTENTS_MAX {
        return Err(malformed());
    }
    (0..count).map(|_| Ok((number()?, number()?))).collect()
}

fn skip(archive: &mut impl Read, count: u64) -> io::Result<()> {
    io::copy(&mut archive.take(count), &mut io::sink()).map(drop)
}

fn outside() -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, "the path leads out of the volume")
}

//! Writes a directory tree as a tar archive. During a live backup, a file that disappears is left out, and one that
//! shrinks is filled with zeros.

use std::collections::HashMap;
use std::ffi::{OsStr, OsString};
use std::fs::{self, File, Metadata};
use std::io::{self, Read as _, Write};
use std::os::unix::ffi::OsStrExt as _;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};

use rustix::fs::{FileType, SeekFrom, Timespec, getxattr, listxattr, readlinkat, seek};
use rustix::io::Errno;
use tar::EntryType;

use super::member::{BLOCK_BYTES, Member, padding, write_zeros};
use super::{ROOT, handle_path, named, open_entry};

/// The kernel's limit on an attribute's value, and on the list of a file's attribute names.
const ATTRIBUTE_BYTES_MAX: usize = 64 * 1_024;
/// Attributes that belong to the host's security policy. The destination assigns its own.
const HOST_ATTRIBUTES: [&[u8]; 3] = [b"security.selinux", b"security.ima", b"security.evm"];

/// Writes the archive of the tree at `root` to `out`.
pub(super) fn pack(root: &Path, out: impl Write) -> io::Result<()> {
    let mut packer = Packer {
        out,
        first_names: HashMap::new(),
        open: Vec::new(),
        buffer: vec![0; ATTRIBUTE_BYTES_MAX],
    };
    packer.add(File::open(root)?, Path::new(ROOT))?;
    while let Some(directory) = packer.open.last_mut() {
        let Some(name) = directory.remaining.pop() else {
            packer.open.pop();
            continue;
        };
        let path = directory.path.join(&name);
        let added = match open_entry(&directory.handle, &name) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => continue,
            opened => opened.and_then(|handle| packer.add(handle, &path)),
        };
        added.map_err(|error| named(&path, &error))?;
    }
    write_zeros(&mut packer.out, 2 * BLOCK_BYTES)?;
    packer.out.flush()
}

struct Packer<W> {
    out: W,
    /// The first path of each file with several hard links, by device and inode.
    first_names: HashMap<(u64, u64), PathBuf>,
    /// The directories from the root to the current one.
    open: Vec<SourceDirectory>,
    buffer: Vec<u8>,
}

struct SourceDirectory {
    handle: File,
    path: PathBuf,
    /// The entries that are not archived yet, last first.
    remaining: Vec<OsString>,
}

impl<W: Write> Packer<W> {
    /// Archives one file. A directory becomes the current one.
    fn add(&mut self, handle: File, path: &Path) -> io::Result<()> {
        let metadata = handle.metadata()?;
        let Some(mut member) = describe(path, &metadata) else {
            return Ok(());
        };
        member.attributes = self.attributes(&handle)?;
        if !metadata.is_dir() && metadata.nlink() > 1 {
            let first = self.first_names.entry((metadata.dev(), metadata.ino()));
            let first = first.or_insert_with(|| path.to_owned());
            if first.as_path() != path {
                (member.kind, member.link) = (EntryType::Link, first.clone());
            }
        }
        match member.kind {
            EntryType::Regular => return self.add_content(member, &handle, metadata.len()),
            EntryType::Symlink => {
                member.link = OsStr::from_bytes(readlinkat(&handle, "", Vec::new())?.as_bytes()).into();
            }
            EntryType::Directory => {
                let entries = fs::read_dir(handle_path(&handle))?;
                let names = entries.map(|entry| entry.map(|entry| entry.file_name()));
                let mut remaining = names.collect::<io::Result<Vec<_>>>()?;
                remaining.sort_unstable_by(|first, second| second.cmp(first));
                let path = path.to_owned();
                self.open.push(SourceDirectory {
                    handle,
                    path,
                    remaining,
                });
                // By convention, a directory's name ends with a slash.
                member.path.push("");
            }
            _ => {}
        }
        member.write(&mut self.out)
    }

    fn attributes(&mut self, handle: &File) -> io::Result<Vec<(Vec<u8>, Vec<u8>)>> {
        let path = handle_path(handle);
        let length = match listxattr(&path, &mut self.buffer[..]) {
            Err(Errno::NOTSUP) => 0,
            listed => listed?,
        };
        let names = self.buffer[..length].to_vec();
        let mut attributes = Vec::new();
        for name in names.split(|byte| *byte == 0) {
            if name.is_empty() || HOST_ATTRIBUTES.contains(&name) {
                continue;
            }
            match getxattr(&path, name, &mut self.buffer[..]) {
                Err(Errno::NODATA) => {}
                length => attributes.push((name.to_vec(), self.buffer[..length?].to_vec())),
            }
        }
        Ok(attributes)
    }

    fn add_content(&mut self, mut member: Member, handle: &File, length: u64) -> io::Result<()> {
        let file = File::open(handle_path(handle))?;
        let extents = extents(&file, length)?;
        let data_bytes: u64 = extents.iter().map(|(_, bytes)| bytes).sum();
        let mut map = Vec::new();
        if data_bytes < length {
            member.sparse_bytes = Some(length);
            // GNU tar takes the file's length from a last, empty extent.
            writeln!(map, "{}", extents.len() + 1)?;
            for (offset, bytes) in extents.iter().chain([&(length, 0)]) {
                writeln!(map, "{offset}\n{bytes}")?;
            }
            map.resize(map.len().next_multiple_of(BLOCK_BYTES as usize), 0);
        }
        member.stored_bytes = map.len() as u64 + data_bytes;
        member.write(&mut self.out)?;
        self.out.write_all(&map)?;
        for (offset, bytes) in extents {
            seek(&file, SeekFrom::Start(offset))?;
            let copied = io::copy(&mut (&file).take(bytes), &mut self.out)?;
            write_zeros(&mut self.out, bytes - copied)?;
        }
        write_zeros(&mut self.out, padding(data_bytes))
    }
}

/// Returns a file's member without its attributes and content, or `None` for a socket, which tar cannot store.
fn describe(path: &Path, metadata: &Metadata) -> Option<Member> {
    let kind = match FileType::from_raw_mode(metadata.mode()) {
        FileType::RegularFile => EntryType::Regular,
        FileType::Directory => EntryType::Directory,
        FileType::Symlink => EntryType::Symlink,
        FileType::Fifo => EntryType::Fifo,
        FileType::CharacterDevice => EntryType::Char,
        FileType::BlockDevice => EntryType::Block,
        FileType::Socket | FileType::Unknown => return None,
    };
    Some(Member {
        mode: metadata.mode() & 0o7777,
        uid: metadata.uid(),
        gid: metadata.gid(),
        modified: Timespec {
            tv_sec: metadata.mtime(),
            tv_nsec: metadata.mtime_nsec(),
        },
        device: metadata.rdev(),
        ..Member::new(path.to_owned(), kind)
    })
}

/// Returns the offset and length of each range of data in the first `length` bytes of a file.
fn extents(file: &File, length: u64) -> io::Result<Vec<(u64, u64)>> {
    let mut extents = Vec::new();
    let mut position = 0;
    while position < length {
        let found = seek(file, SeekFrom::Data(position));
        let found = found.and_then(|start| Ok((start, seek(file, SeekFrom::Hole(start))?)));
        let (start, end) = match found {
            Ok((start, end)) if start < length => (start, end.min(length)),
            // Only a hole remains.
            Ok(_) | Err(Errno::NXIO) => break,
            Err(error) => return Err(error.into()),
        };
        extents.push((start, end - start));
        position = end;
    }
    Ok(extents)
}

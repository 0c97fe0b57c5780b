//! The headers of one archive member: a pax extended header, then a ustar header.
//!
//! The `tar` crate encodes only the ustar header. Its reader splits pax records at newlines, which ACLs can
//! contain, and it lacks GNU's sparse format 1.0, the only one that the Engine extracts.

use std::ffi::OsStr;
use std::io::{self, Read, Write};
use std::os::unix::ffi::OsStrExt as _;
use std::path::PathBuf;

use rustix::fs::{Timespec, major, makedev, minor};
use tar::{EntryType, Header};

pub(super) const BLOCK_BYTES: u64 = 512;
/// Limits the memory that an archive can claim.
const RECORDS_BYTES_MAX: u64 = 16 << 20;
const ATTRIBUTE_PREFIX: &[u8] = b"SCHILY.xattr.";

/// The metadata of a file in the archive.
#[derive(Debug, Clone)]
pub(super) struct Member {
    pub(super) path: PathBuf,
    pub(super) kind: EntryType,
    pub(super) mode: u32,
    pub(super) uid: u32,
    pub(super) gid: u32,
    pub(super) modified: Timespec,
    /// The target of a symbolic or hard link.
    pub(super) link: PathBuf,
    /// The number of a block or character device.
    pub(super) device: u64,
    /// The extended attributes, as names and values.
    pub(super) attributes: Vec<(Vec<u8>, Vec<u8>)>,
    /// The length of the content in the archive.
    pub(super) stored_bytes: u64,
    /// The length of a file with holes. Its content then starts with a map of the extents.
    pub(super) sparse_bytes: Option<u64>,
}

impl Member {
    /// Returns the metadata of an empty, private file of root.
    pub(super) fn new(path: PathBuf, kind: EntryType) -> Self {
        Self {
            path,
            kind,
            mode: 0o600,
            uid: 0,
            gid: 0,
            modified: Timespec {
                tv_sec: 0,
                tv_nsec: 0,
            },
            link: PathBuf::new(),
            device: 0,
            attributes: Vec::new(),
            stored_bytes: 0,
            sparse_bytes: None,
        }
    }

    pub(super) fn write(&self, out: &mut impl Write) -> io::Result<()> {
        let records = self.records();
        let mut extended = Self::new("PaxHeader".into(), EntryType::XHeader);
        extended.stored_bytes = records.len() as u64;
        out.write_all(extended.header()?.as_bytes())?;
        out.write_all(&records)?;
        write_zeros(out, padding(extended.stored_bytes))?;
        out.write_all(self.header()?.as_bytes())
    }

    fn header(&self) -> io::Result<Header> {
        let mut header = Header::new_ustar();
        let fields = header.as_old_mut();
        for (field, path) in [(&mut fields.name, &self.path), (&mut fields.linkname, &self.link)] {
            let bytes = path.as_os_str().as_bytes();
            let count = bytes.len().min(field.len());
            field[..count].copy_from_slice(&bytes[..count]);
        }
        header.set_entry_type(self.kind);
        header.set_mode(self.mode);
        header.set_uid(self.uid.into());
        header.set_gid(self.gid.into());
        header.set_mtime(u64::try_from(self.modified.tv_sec).unwrap_or(0));
        header.set_size(self.stored_bytes);
        header.set_device_major(major(self.device))?;
        header.set_device_minor(minor(self.device))?;
        header.set_cksum();
        Ok(header)
    }

    fn records(&self) -> Vec<u8> {
        let mut records = Vec::new();
        let mut add = |key: &[u8], value: &[u8]| {
            // A record is `LENGTH KEY=VALUE\n`, and the length counts its own digits.
            let rest = key.len() + value.len() + 3;
            let digits = |number: usize| number.to_string().len();
            let length = (rest + digits(rest + digits(rest))).to_string();
            records.extend([length.as_bytes(), b" ", key, b"=", value, b"\n"].concat());
        };
        let path = self.path.as_os_str().as_bytes();
        add(b"path", path);
        if !self.link.as_os_str().is_empty() {
            add(b"linkpath", self.link.as_os_str().as_bytes());
        }
        let Timespec { tv_sec, tv_nsec } = self.modified;
        let nanos = if tv_sec < 0 { 0 } else { tv_nsec };
        add(b"mtime", format!("{tv_sec}.{nanos:09}").as_bytes());
        if let Some(bytes) = self.sparse_bytes {
            add(b"GNU.sparse.major", b"1");
            add(b"GNU.sparse.minor", b"0");
            add(b"GNU.sparse.name", path);
            add(b"GNU.sparse.realsize", bytes.to_string().as_bytes());
        }
        for (name, value) in &self.attributes {
            let name = replace(&replace(name, b"%", b"%25"), b"=", b"%3D");
            add(&[ATTRIBUTE_PREFIX, &name].concat(), value);
        }
        records
    }

    /// Reads the next member's headers. Returns `None` at the end of the archive.
    pub(super) fn read(archive: &mut impl Read) -> io::Result<Option<Self>> {
        let extended = read_header(archive)?;
        if extended.as_bytes().iter().all(|byte| *byte == 0) {
            return Ok(None);
        }
        let length = extended.entry_size()?;
        if extended.entry_type() != EntryType::XHeader || length > RECORDS_BYTES_MAX {
            return Err(malformed());
        }
        let mut records = vec![0; (length + padding(length)) as usize];
        archive.read_exact(&mut records)?;
        let header = read_header(archive)?;
        let id = |id: u64| u32::try_from(id).map_err(|_| malformed());
        let mut member = Self {
            mode: header.mode()?,
            uid: id(header.uid()?)?,
            gid: id(header.gid()?)?,
            device: makedev(
                header.device_major()?.unwrap_or(0),
                header.device_minor()?.unwrap_or(0),
            ),
            stored_bytes: header.entry_size()?,
            ..Self::new(PathBuf::new(), header.entry_type())
        };
        member
            .apply_records(&records[..length as usize])
            .ok_or_else(malformed)?;
        Ok(Some(member))
    }

    /// Returns `None` if a record is malformed.
    fn apply_records(&mut self, mut records: &[u8]) -> Option<()> {
        while !records.is_empty() {
            let (length, _) = split_at_byte(records, b' ')?;
            let (record, rest) = records.split_at_checked(parse(length)?)?;
            let (key, value) = split_at_byte(record.get(length.len() + 1..)?.strip_suffix(b"\n")?, b'=')?;
            match key {
                b"path" => self.path = OsStr::from_bytes(value).into(),
                b"linkpath" => self.link = OsStr::from_bytes(value).into(),
                b"mtime" => {
                    let (seconds, nanos) = split_at_byte(value, b'.')?;
                    (self.modified.tv_sec, self.modified.tv_nsec) = (parse(seconds)?, parse(nanos)?);
                }
                b"GNU.sparse.realsize" => self.sparse_bytes = Some(parse(value)?),
                _ => self
                    .attributes
                    .extend(key.strip_prefix(ATTRIBUTE_PREFIX).map(|name| {
                        (
                            replace(&replace(name, b"%3D", b"="), b"%25", b"%"),
                            value.to_vec(),
                        )
                    })),
            }
            records = rest;
        }
        Some(())
    }
}

fn read_header(archive: &mut impl Read) -> io::Result<Header> {
    let mut header = Header::new_old();
    archive.read_exact(header.as_mut_bytes())?;
    Ok(header)
}

fn split_at_byte(bytes: &[u8], separator: u8) -> Option<(&[u8], &[u8])> {
    let index = bytes.iter().position(|byte| *byte == separator)?;
    Some((&bytes[..index], &bytes[index + 1..]))
}

fn replace(mut bytes: &[u8], from: &[u8], to: &[u8]) -> Vec<u8> {
    let mut replaced = Vec::new();
    while let Some(index) = bytes.windows(from.len()).position(|window| window == from) {
        replaced.extend([&bytes[..index], to].concat());
        bytes = &bytes[index + from.len()..];
    }
    replaced.extend(bytes);
    replaced
}

/// Parses a decimal number.
pub(super) fn parse<T: std::str::FromStr>(digits: &[u8]) -> Option<T> {
    std::str::from_utf8(digits).ok()?.parse().ok()
}

/// Returns the number of zeros that fill the last block of `bytes` bytes.
pub(super) const fn padding(bytes: u64) -> u64 {
    bytes.wrapping_neg() % BLOCK_BYTES
}

pub(super) fn write_zeros(out: &mut impl Write, count: u64) -> io::Result<()> {
    io::copy(&mut io::repeat(0).take(count), out).map(drop)
}

pub(super) fn malformed() -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, "the archive is malformed")
}

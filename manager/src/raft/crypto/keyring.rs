//! The key file, which holds the keys for this manager's encryption at rest. It has mode 0600. With the
//! cluster's autolock setting enabled, it is sealed with the unlock key, which an operator enters after a
//! restart. The file consists of `MAGIC`, a format byte and the encoded `KeyringContent`.
//!
//! All data that the unlock key protects directly is in this one file, so a crash during a rotation leaves it
//! entirely under the old key or entirely under the new one.

use std::fs;
use std::io::{self, Read};
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};

use serde::{Deserialize, Serialize};
use shoal_proto::object::cluster::Autolock;
use shoal_proto::unlock_key::UnlockKey;
use zeroize::{Zeroize, Zeroizing};

use super::{KEY_LEN, RootKey, SealError, Sealer};
use crate::raft::error::OpenError;
use crate::raft::file::write_atomically;
use crate::raft::log::log_path;

const MAGIC: &[u8; 8] = b"SHOALKEY";
/// File formats: a single raw key (legacy, only read), plaintext content, and content sealed with the unlock
/// key.
const FORMAT_RAW_KEY: u8 = 1;
const FORMAT_PLAINTEXT: u8 = 2;
const FORMAT_SEALED: u8 = 3;
/// The associated data of the sealed content.
const CONTEXT: &[u8] = b"key ring";

/// The decrypted key file.
pub struct Keyring {
    path: PathBuf,
    unlock: Option<UnlockKey>,
    content: KeyringContent,
}

#[derive(Clone, Serialize, Deserialize)]
#[serde(rename = "Content")]
struct KeyringContent {
    /// The generation of the autolock setting that the file was written for. Each change increments it.
    generation: u64,
    /// The root key for new log records and snapshots.
    key: RootKey,
    /// Previous keys, kept until no record on disk needs them.
    retiring: Vec<RootKey>,
    /// The caller's data that autolock also protects: the manager's private keys.
    #[serde(rename = "deposit")]
    locked_data: Vec<u8>,
}

impl KeyringContent {
    const fn with_key(key: RootKey) -> Self {
        KeyringContent {
            generation: 0,
            key,
            retiring: Vec::new(),
            locked_data: Vec::new(),
        }
    }
}

impl Drop for KeyringContent {
    fn drop(&mut self) {
        self.key.zeroize();
        self.retiring.zeroize();
        self.locked_data.zeroize();
    }
}

impl Keyring {
    /// Returns whether the key file in `dir` needs an unlock key.
    pub fn is_locked(dir: &Path) -> bool {
        matches!(read(&key_path(dir), None), Err(SealError::Locked))
    }

    /// Fails if the key file in `dir` is damaged, or is missing although there is a log. Changes no file.
    pub(crate) fn check(dir: &Path) -> Result<(), OpenError> {
        match read(&key_path(dir), None) {
            Err(SealError::Io { path, source })
                if source.kind() == io::ErrorKind::NotFound && log_path(dir).exists() =>
            {
                Err(OpenError::KeyMissing { path })
            }
            Err(SealError::BadKey { path, reason }) => Err(OpenError::KeyDamaged { path, reason }),
            _ => Ok(()),
        }
    }

    /// Reads the key file in `dir`, or creates it with a random key if it is missing.
    ///
    /// Fails if the file is unreadable or damaged, is accessible to other users, or needs a different unlock
    /// key.
    pub fn open(dir: &Path, unlock: Option<UnlockKey>) -> Result<Self, SealError> {
        let path = key_path(dir);
        let content = match read(&path, unlock.as_ref()) {
            Err(SealError::Io { source, .. }) if source.kind() == io::ErrorKind::NotFound => {
                let content = KeyringContent::with_key(rand::random());
                write(&path, &content, unlock.as_ref())?;
                content
            }
            other => other?,
        };
        Ok(Keyring {
            path,
            unlock,
            content,
        })
    }

    /// Returns the caller's data that is locked together with the keys. It is empty while autolock is off.
    pub fn locked_data(&self) -> &[u8] {
        &self.content.locked_data
    }

    /// Returns the file's autolock generation and unlock key.
    pub(crate) fn autolock(&self) -> Autolock {
        Autolock {
            generation: self.content.generation,
            key: self.unlock.clone(),
        }
    }

    /// Returns a sealer that seals with the current key and opens records of any key in the ring.
    pub(crate) fn sealer(&self) -> Sealer {
        let mut keys = self.content.retiring.iter().chain([&self.content.key]);
        let sealer = Sealer::new(keys.next().expect("there is a current key"));
        keys.for_each(|key| sealer.rotate_to(key));
        sealer
    }

    /// Returns whether records on disk may still need a previous key.
    pub(crate) const fn is_rotating(&self) -> bool {
        !self.content.retiring.is_empty()
    }

    /// Rewrites the file under `lock` with a new record key. Switches `sealer` to that key only after the
    /// file is durable.
    pub(crate) fn rotate(
        &mut self,
        lock: &Autolock,
        locked_data: &[u8],
        sealer: &Sealer,
    ) -> Result<(), SealError> {
        let next = KeyringContent {
            generation: lock.generation,
            key: rand::random(),
            retiring: [self.content.retiring.as_slice(), &[self.content.key]].concat(),
            locked_data: lock
                .key
                .as_ref()
                .map(|_| locked_data.to_vec())
                .unwrap_or_default(),
        };
        write(&self.path, &next, lock.key.as_ref())?;
        sealer.rotate_to(&next.key);
        self.content = next;
        self.unlock.clone_from(&lock.key);
        Ok(())
    }

    /// Deletes the previous keys.
    pub(crate) fn delete_old_keys(&mut self) -> Result<(), SealError> {
        let mut next = self.content.clone();
        next.retiring.zeroize();
        write(&self.path, &next, self.unlock.as_ref())?;
        self.content = next;
        Ok(())
    }
}

fn key_path(dir: &Path) -> PathBuf {
    dir.join("key")
}

fn read(path: &Path, unlock: Option<&UnlockKey>) -> Result<KeyringContent, SealError> {
    let bad_key = |reason: &str| SealError::BadKey {
        path: path.to_path_buf(),
        reason: reason.to_owned(),
    };
    let mut file = fs::File::open(path).map_err(io_error(path))?;
    let mode = file.metadata().map_err(io_error(path))?.permissions().mode() & 0o777;
    if mode & 0o077 != 0 {
        let path = path.to_path_buf();
        return Err(SealError::ExposedKey { path, mode });
    }
    let mut bytes = Zeroizing::new(Vec::new());
    file.read_to_end(&mut bytes).map_err(io_error(path))?;
    let decode = |plain: &[u8]| rmp_serde::from_slice(plain).map_err(|_| bad_key("cannot decode its keys"));
    match bytes.strip_prefix(MAGIC.as_slice()).and_then(<[u8]>::split_first) {
        Some((&FORMAT_RAW_KEY, key)) => {
            let key = RootKey::try_from(key)
                .map_err(|_| bad_key(&format!("its key is not {KEY_LEN} bytes long")))?;
            Ok(KeyringContent::with_key(key))
        }
        Some((&FORMAT_PLAINTEXT, plain)) => decode(plain),
        Some((&FORMAT_SEALED, sealed)) => {
            let plain = unlock.and_then(|key| Sealer::new(&key.0).open_record(CONTEXT, sealed).ok());
            decode(&Zeroizing::new(plain.ok_or(SealError::Locked)?))
        }
        Some((&found, _)) if found > FORMAT_SEALED => Err(SealError::NewerFormat {
            found,
            supported: FORMAT_SEALED,
        }),
        _ => Err(bad_key("invalid key file header")),
    }
}

fn write(path: &Path, content: &KeyringContent, unlock: Option<&UnlockKey>) -> Result<(), SealError> {
    let plain = Zeroizing::new(rmp_serde::to_vec(content).expect("numbers and bytes can be encoded"));
    let (format, body) = match unlock {
        Some(key) => (
            FORMAT_SEALED,
            Zeroizing::new(Sealer::new(&key.0).seal(CONTEXT, &plain)),
        ),
        None => (FORMAT_PLAINTEXT, plain),
    };
    let bytes = Zeroizing::new([MAGIC.as_slice(), &[format], &body].concat());
    write_atomically(path, &bytes).map_err(io_error(path))
}

fn io_error(path: &Path) -> impl FnOnce(io::Error) -> SealError {
    |source| SealError::Io {
        path: path.to_path_buf(),
        source,
    }
}

//! The node's WireGuard private keys. They are generated locally, stored in a file that only the owner can
//! read, and never leave the node.
//!
//! The keyring holds at most two keys. During a rotation, the old key stays active until the view contains
//! the new public key.

use std::fmt;
use std::fs;
use std::io;
use std::path::{Path, PathBuf};

use data_encoding::BASE64;
use gotatun::x25519::{PublicKey, StaticSecret};
use shoal_proto::net::wireguard_key::WireGuardKey;
use shoal_proto::time::Timestamp;
use zeroize::{ZeroizeOnDrop, Zeroizing};

use crate::atomic_file;

/// First line of the key file, which includes the format version.
const FILE_HEADER: &str = "shoal tunnel keys 1";
/// Age at which a key is rotated: seven days. Deleting the key file rotates it immediately.
const ROTATION_AGE_MS: u64 = 7 * 86_400_000;

/// A private key. It is redacted in debug output and zeroed on drop.
#[derive(Clone, PartialEq, Eq, ZeroizeOnDrop)]
pub struct PrivateKey([u8; 32]);

/// Failure to load or store the keys.
#[derive(Debug, thiserror::Error)]
pub enum KeyError {
    /// A file operation failed.
    #[error("cannot access key file {path}")]
    Io {
        /// Path of the key file.
        path: PathBuf,
        /// The I/O error.
        #[source]
        source: io::Error,
    },
    /// The file is corrupt or has an unknown format version.
    #[error("key file {path} is corrupt or has an unsupported version; delete it to generate a new key")]
    Corrupt {
        /// Path of the key file.
        path: PathBuf,
    },
}

/// The private keys with their creation times, oldest first.
#[derive(Debug)]
pub struct Keyring {
    path: PathBuf,
    keys: Vec<(PrivateKey, Timestamp)>,
}

impl PrivateKey {
    pub fn random() -> Self {
        Self::from_bytes(rand::random())
    }

    /// Creates a key from raw bytes, clamped as in RFC 7748, section 5.
    pub fn from_bytes(mut bytes: [u8; 32]) -> Self {
        bytes[0] &= 0b1111_1000;
        bytes[31] = bytes[31] & 0b0111_1111 | 0b0100_0000;
        Self(bytes)
    }

    /// Returns the secret bytes, for configuring WireGuard and writing the key file.
    pub const fn secret_bytes(&self) -> &[u8; 32] {
        &self.0
    }

    /// Derives the public key.
    #[must_use]
    pub fn public(&self) -> WireGuardKey {
        let public = PublicKey::from(&StaticSecret::from(self.0));
        WireGuardKey::from_bytes(public.to_bytes()).expect("a derived public key is never zero")
    }
}

impl fmt::Debug for PrivateKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("PrivateKey(..)")
    }
}

impl Keyring {
    /// Loads the key file, or creates it with a new key if it does not exist.
    ///
    /// Fails if the file cannot be read, parsed or written.
    pub fn open(path: PathBuf, now: Timestamp) -> Result<Self, KeyError> {
        let keys = match fs::read_to_string(&path).map(Zeroizing::new) {
            Ok(text) => parse(&text).ok_or_else(|| KeyError::Corrupt { path: path.clone() })?,
            Err(error) if error.kind() == io::ErrorKind::NotFound => Vec::new(),
            Err(source) => return Err(KeyError::Io { path, source }),
        };
        let mut ring = Self { path, keys };
        if ring.keys.is_empty() {
            ring.add(now)?;
        }
        Ok(ring)
    }

    /// Reads the last advertised public key from the key file, without creating the file.
    #[must_use]
    pub fn stored_public_key(path: &Path) -> Option<WireGuardKey> {
        let keys = parse(&Zeroizing::new(fs::read_to_string(path).ok()?))?;
        keys.last().map(|(key, _)| key.public())
    }

    /// Returns the public key to advertise to the cluster.
    #[must_use]
    pub fn newest(&self) -> WireGuardKey {
        self.last().public()
    }

    /// Returns the private key for the public key that the peers know, or the newest key if none matches.
    #[must_use]
    pub fn active(&self, advertised: Option<WireGuardKey>) -> PrivateKey {
        let mut keys = self.keys.iter().map(|(key, _)| key);
        let known = keys.find(|key| Some(key.public()) == advertised);
        known.unwrap_or_else(|| self.last()).clone()
    }

    /// Advances key rotation. `advertised` is this node's public key in the view.
    ///
    /// Generates a key if the file was deleted, or if the newest key is known to the cluster and has expired.
    /// Drops the old key once the cluster knows the new one.
    ///
    /// Fails if the file cannot be written, in which case the keyring is unchanged.
    pub fn rotate(&mut self, advertised: Option<WireGuardKey>, now: Timestamp) -> Result<(), KeyError> {
        let is_advertised = advertised == Some(self.newest());
        let created = self.keys.last().map(|(_, created)| *created).unwrap_or_default();
        let expired = created + ROTATION_AGE_MS <= now;
        if !self.path.exists() || expired && is_advertised {
            return self.add(now);
        }
        if is_advertised && self.keys.len() > 1 {
            let newest = self.keys.len() - 1;
            self.write(&self.keys[newest..])?;
            self.keys.drain(..newest);
        }
        Ok(())
    }

    /// Deletes the key file, if it exists.
    ///
    /// Fails if the file cannot be deleted.
    pub fn delete(path: &Path) -> Result<(), KeyError> {
        match fs::remove_file(path) {
            Err(source) if source.kind() != io::ErrorKind::NotFound => Err(KeyError::Io {
                path: path.to_owned(),
                source,
            }),
            _ => Ok(()),
        }
    }

    fn last(&self) -> &PrivateKey {
        let (key, _) = self.keys.last().expect("a keyring always has at least one key");
        key
    }

    /// Generates the next key. The active key stays, and a pending key is replaced.
    fn add(&mut self, now: Timestamp) -> Result<(), KeyError> {
        let mut keys: Vec<_> = self.keys.first().cloned().into_iter().collect();
        keys.push((PrivateKey::random(), now));
        self.write(&keys)?;
        self.keys = keys;
        Ok(())
    }

    fn write(&self, keys: &[(PrivateKey, Timestamp)]) -> Result<(), KeyError> {
        let mut parts = vec![Zeroizing::new(format!("{FILE_HEADER}\n"))];
        for (key, created) in keys {
            parts.push(BASE64.encode(key.secret_bytes()).into());
            parts.push(format!(" {}\n", created.as_ms()).into());
        }
        // `concat` allocates once, so it leaves no copy of a key in freed memory.
        let text = Zeroizing::new(
            parts
                .iter()
                .map(|part| part.as_str())
                .collect::<Vec<_>>()
                .concat(),
        );
        let written = atomic_file::replace(&self.path, text.as_bytes());
        written.map_err(|source| KeyError::Io {
            path: self.path.clone(),
            source,
        })
    }
}

/// Parses the key file: the header, then a `BASE64_KEY CREATED_MS` line per key. Returns `None` if it is
/// malformed or holds no key.
fn parse(text: &str) -> Option<Vec<(PrivateKey, Timestamp)>> {
    let lines = text
        .strip_prefix(FILE_HEADER)?
        .lines()
        .filter(|line| !line.is_empty());
    let keys: Option<Vec<_>> = lines
        .map(|line| {
            let (key, created) = line.split_once(' ')?;
            let bytes = Zeroizing::new(BASE64.decode(key.as_bytes()).ok()?);
            let key = PrivateKey::from_bytes(bytes.as_slice().try_into().ok()?);
            Some((key, Timestamp::from_ms(created.parse().ok()?)))
        })
        .collect();
    keys.filter(|keys| !keys.is_empty())
}

#[cfg(test)]
mod tests {
    use std::assert_matches;
    use std::os::unix::fs::PermissionsExt as _;

    use shoal_proto::time::Timestamp;

    use super::{KeyError, Keyring, PrivateKey, ROTATION_AGE_MS};

    const BEGIN: Timestamp = Timestamp::from_ms(1_000);

    #[test]
    fn public_key_matches_wg_pubkey() {
        // The expected value is the output of `wg pubkey`.
        let public = "a4e09292b651c278b9772c569f5fa9bb13d906b46ab68c9df9dc2b4409f8a209";
        let key = PrivateKey::from_bytes([1; 32]).public();
        assert_eq!(data_encoding::HEXLOWER.encode(key.as_bytes()), public);
    }

    #[test]
    fn stores_keys_in_an_owner_only_file() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("keys");
        let key = Keyring::open(path.clone(), BEGIN).unwrap().newest();
        let mode = std::fs::metadata(&path).unwrap().permissions().mode();
        assert_eq!(mode & 0o777, 0o600);
        let ring = Keyring::open(path.clone(), BEGIN).unwrap();
        assert_eq!(ring.newest(), key);
        assert!(!format!("{ring:?}").contains("[1"), "a debug output shows a key");
        std::fs::write(&path, "shoal tunnel keys 2\n").unwrap();
        assert_matches!(Keyring::open(path, BEGIN), Err(KeyError::Corrupt { .. }));
    }

    #[test]
    fn failed_write_keeps_the_advertised_key() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("keys");
        let mut ring = Keyring::open(path.clone(), BEGIN).unwrap();
        let later = BEGIN + ROTATION_AGE_MS;
        ring.rotate(Some(ring.newest()), later).unwrap();
        let advertised = ring.newest();
        // A file cannot replace a directory.
        std::fs::remove_file(&path).unwrap();
        std::fs::create_dir(&path).unwrap();
        ring.rotate(Some(advertised), later).unwrap_err();
        assert_eq!(ring.newest(), advertised);
    }

    #[test]
    fn new_key_activates_once_the_cluster_knows_it() {
        let dir = tempfile::tempdir().unwrap();
        let mut ring = Keyring::open(dir.path().join("keys"), BEGIN).unwrap();
        let first = ring.newest();
        let later = BEGIN + ROTATION_AGE_MS;
        ring.rotate(None, later).unwrap();
        assert_eq!(
            ring.newest(),
            first,
            "the cluster does not have the first key yet"
        );
        ring.rotate(Some(first), later).unwrap();
        let second = ring.newest();
        assert_ne!(second, first);
        assert_eq!(ring.active(Some(first)).public(), first);
        ring.rotate(Some(first), later).unwrap();
        assert_eq!(ring.newest(), second, "only one rotation runs at a time");
        ring.rotate(Some(second), later).unwrap();
        assert_eq!(
            ring.active(Some(first)).public(),
            second,
            "the first key is deleted"
        );
    }

    #[test]
    fn deleting_the_file_starts_a_rotation() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("keys");
        let mut ring = Keyring::open(path.clone(), BEGIN).unwrap();
        let first = ring.newest();
        std::fs::remove_file(&path).unwrap();
        ring.rotate(Some(first), BEGIN).unwrap();
        assert_ne!(ring.newest(), first);
        assert_eq!(ring.active(Some(first)).public(), first);
        assert!(path.exists());
    }
}

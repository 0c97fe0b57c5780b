//! Encryption at rest. Log records and snapshots are sealed with AES-256-GCM under a key that only this
//! manager has.
//!
//! Root keys are stored in the key ring. They are random, and must never be logged, sent to another host or
//! derived from other data.
//!
//! At each start and each key rotation, the sealer picks a random session id and derives a session key from
//! the root key with HKDF-SHA256. The nonce is a counter, so it is never reused with the same session key. A
//! sealed record has this layout:
//!
//! ```text
//! format (1 byte) | session id (16) | counter (8) | ciphertext | tag (16)
//! ```
//!
//! The caller's context, such as an entry's index, is authenticated as associated data. A record that was
//! moved to another position therefore fails to open.

pub(super) mod keyring;
mod rekey;

use std::collections::HashMap;
use std::io;
use std::path::PathBuf;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex};

use arc_swap::ArcSwap;
use aws_lc_rs::aead::{AES_256_GCM, Aad, LessSafeKey, Nonce, UnboundKey};
use aws_lc_rs::hkdf::{HKDF_SHA256, KeyType, Prk, Salt};
use zeroize::Zeroizing;

/// Format version of sealed records.
const FORMAT: u8 = 1;
pub(super) const KEY_LEN: usize = 32;
const SESSION_LEN: usize = 16;
const COUNTER_LEN: usize = 8;
const TAG_LEN: usize = 16;
const HEADER_LEN: usize = 1 + SESSION_LEN + COUNTER_LEN;

/// Bytes that sealing adds to a record.
pub(crate) const OVERHEAD: usize = HEADER_LEN + TAG_LEN;

/// Maximum number of cached session keys, and of root keys. A log has records from one session for each
/// restart that it spans.
const MAX_SESSIONS: usize = 256;

/// An error from using the key file or opening a sealed record.
#[derive(Debug, thiserror::Error)]
pub enum SealError {
    /// Reading or writing the key file failed.
    #[error("key file {path}: {source}")]
    Io {
        /// The key file.
        path: PathBuf,
        /// The operating system's error.
        source: io::Error,
    },
    /// Other users have access to the key file.
    #[error(
        "key file {path} has mode {mode:04o}, which allows access by other users: run `chmod 0600 {path}`"
    )]
    ExposedKey {
        /// The key file.
        path: PathBuf,
        /// The file's permission bits.
        mode: u32,
    },
    /// The key file is malformed.
    #[error(
        "key file {path} is damaged: {reason}; restore it from a backup of this manager's data directory"
    )]
    BadKey {
        /// The key file.
        path: PathBuf,
        /// The check that failed.
        reason: String,
    },
    /// The key file is locked, and the unlock key is missing or wrong.
    #[error(
        "wrong unlock key for this manager; if it was offline when the key was rotated, use the previous \
         key"
    )]
    Locked,
    /// The data was written by a newer version of Shoal.
    #[error(
        "encrypted data has format {found}, but this version supports formats up to {supported}; run the \
         newer version"
    )]
    NewerFormat {
        /// The format version on disk.
        found: u8,
        /// The newest supported format version.
        supported: u8,
    },
    /// The record was modified, truncated or sealed with another key.
    #[error("decryption failed: the data was modified on disk or encrypted with another key")]
    AuthenticationFailed,
}

/// Seals and opens records. A process has one per data directory.
pub(crate) struct Sealer {
    keys: ArcSwap<SealerKeys>,
    /// The nonce of the next record.
    counter: AtomicU64,
    /// A cache of the derived keys of the sessions whose records were opened.
    session_keys: Mutex<HashMap<[u8; SESSION_LEN], LessSafeKey>>,
}

/// A root key, from which session keys are derived.
pub(super) type RootKey = [u8; KEY_LEN];

/// The random id of a session key.
pub(super) type SealSessionId = [u8; SESSION_LEN];

/// The root keys, and the session and derived key that seal new records.
struct SealerKeys {
    /// The current root key, followed by previous ones that are used only for opening.
    roots: Vec<Prk>,
    session: SealSessionId,
    key: LessSafeKey,
}

impl SealerKeys {
    fn new(newest: &RootKey, previous: &[Prk]) -> Self {
        let root = Salt::new(HKDF_SHA256, b"shoal manager records").extract(newest);
        let session = rand::random();
        let key = derive(&root, &session);
        let roots = std::iter::once(root)
            .chain(previous.iter().cloned())
            .take(MAX_SESSIONS)
            .collect();
        SealerKeys { roots, session, key }
    }
}

/// The output length for HKDF: one AES-256 key.
struct AesKeyLength;

impl KeyType for AesKeyLength {
    fn len(&self) -> usize {
        KEY_LEN
    }
}

impl Sealer {
    pub(super) fn new(key: &RootKey) -> Self {
        Sealer {
            keys: ArcSwap::from_pointee(SealerKeys::new(key, &[])),
            counter: AtomicU64::new(0),
            session_keys: Mutex::new(HashMap::new()),
        }
    }

    /// Makes `key` the root key for new records. This sealer can still open older records.
    pub(super) fn rotate_to(&self, key: &RootKey) {
        self.keys
            .store(Arc::new(SealerKeys::new(key, &self.keys.load().roots)));
    }

    /// Returns the current session id, which changes with every key rotation.
    pub(super) fn session(&self) -> SealSessionId {
        self.keys.load().session
    }

    /// Seals `plain`. `context` identifies the record's kind and position. It is not stored, and opening
    /// requires the same value.
    pub(crate) fn seal(&self, context: &[u8], plain: &[u8]) -> Vec<u8> {
        // Each session has its own key, so a counter value is never reused with the same key.
        let counter = self.counter.fetch_add(1, Ordering::Relaxed);
        let keys = self.keys.load();
        let mut out = Vec::with_capacity(plain.len() + OVERHEAD);
        out.push(FORMAT);
        out.extend_from_slice(&keys.session);
        out.extend_from_slice(&counter.to_le_bytes());
        let mut body = plain.to_vec();
        keys.key
            .seal_in_place_append_tag(nonce(counter), Aad::from(context), &mut body)
            .expect("a record is far below the cipher's limit");
        out.extend_from_slice(&body);
        out
    }

    /// Opens a record that [`Self::seal`] sealed with the same context, in this or an earlier session.
    pub(crate) fn open_record(&self, context: &[u8], sealed: &[u8]) -> Result<Vec<u8>, SealError> {
        match sealed.first() {
            Some(&FORMAT) => {}
            Some(&found) if found > FORMAT => {
                return Err(SealError::NewerFormat {
                    found,
                    supported: FORMAT,
                });
            }
            _ => return Err(SealError::AuthenticationFailed),
        }
        if sealed.len() < OVERHEAD {
            return Err(SealError::AuthenticationFailed);
        }
        let (header, body) = sealed.split_at(HEADER_LEN);
        let session: [u8; SESSION_LEN] = header[1..=SESSION_LEN]
            .try_into()
            .expect("the slice has that length");
        let counter: [u8; COUNTER_LEN] = header[1 + SESSION_LEN..]
            .try_into()
            .expect("the slice has that length");
        let open = |key: &LessSafeKey| {
            let nonce = nonce(u64::from_le_bytes(counter));
            let mut body = body.to_vec();
            let len = key
                .open_in_place(nonce, Aad::from(context), &mut body)
                .ok()?
                .len();
            body.truncate(len);
            Some(body)
        };
        let mut session_keys = self.session_keys.lock().expect("lock is not poisoned");
        if let Some(key) = session_keys.get(&session) {
            return open(key).ok_or(SealError::AuthenticationFailed);
        }
        let keys = self.keys.load();
        // A record does not name its root key, so try each one.
        let mut candidates = keys.roots.iter().map(|root| derive(root, &session));
        let (plain, key) = candidates
            .find_map(|key| Some((open(&key)?, key)))
            .ok_or(SealError::AuthenticationFailed)?;
        if session_keys.len() >= MAX_SESSIONS {
            session_keys.clear();
        }
        session_keys.insert(session, key);
        Ok(plain)
    }
}

fn derive(root: &Prk, session: &[u8; SESSION_LEN]) -> LessSafeKey {
    let mut key = Zeroizing::new([0u8; KEY_LEN]);
    root.expand(&[session], AesKeyLength)
        .and_then(|okm| okm.fill(&mut key[..]))
        .expect("one key is within the HKDF output limit");
    LessSafeKey::new(UnboundKey::new(&AES_256_GCM, &key[..]).expect("the key has the cipher's length"))
}

fn nonce(counter: u64) -> Nonce {
    let mut bytes = [0u8; 12];
    bytes[..COUNTER_LEN].copy_from_slice(&counter.to_le_bytes());
    Nonce::assume_unique_for_key(bytes)
}

#[cfg(test)]
mod tests;

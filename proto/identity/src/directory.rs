//! The identity directory, which stores a host's membership and credentials. The daemons of a host share one
//! directory, and a CLI context uses the same layout.
//!
//! ```text
//! cluster.json     cluster id, node id, machine-id digest, manager addresses
//! former.json      the previous membership, after the host has left
//! ca.pem           the most recently saved root certificates
//! ROLE.crt         certificate followed by its roots (ROLE: agent, manager or operator)
//! ROLE.key         private key
//! ROLE.key.next    new private key, while credentials are being replaced
//! ```
//!
//! The directory has mode 0700 and files have mode 0600. Each file is written atomically. A node's identity
//! is bound to its machine-id, so a copy on another host is rejected.

use std::fs;
use std::io::{self, Write as _};
use std::path::{Path, PathBuf};

use serde::{Deserialize, Serialize};

use super::certificate::{Certificate, MalformedCertificate, PEM_END, TrustedRoots};
use super::credentials::{Credentials, CredentialsError};
use super::key::{KeyError, PrivateKey};
use super::subject::{Identity, Role};
use shoal_proto::digest::Digest;
use shoal_proto::id::{ClusterId, NodeId};

/// The format version that this build writes, and the newest that it reads.
pub const IDENTITY_FORMAT: u32 = 1;
/// Maximum number of manager addresses saved.
pub const MANAGERS_MAX: usize = 32;

const CLUSTER_FILE: &str = "cluster.json";
const FORMER_FILE: &str = "former.json";
const ROOT_FILE: &str = "ca.pem";

/// An error from reading or writing the identity directory.
#[derive(Debug, thiserror::Error)]
pub enum IdentityDirError {
    /// A file system operation failed.
    #[error("{path}: {source}")]
    Io {
        /// The affected file.
        path: PathBuf,
        /// The underlying I/O error.
        source: io::Error,
    },
    /// A JSON file cannot be parsed.
    #[error("{path} is damaged: {source}")]
    Damaged {
        /// The damaged file.
        path: PathBuf,
        source: serde_json::Error,
    },
    /// A newer release wrote the file.
    #[error(
        "{path} has format {found}, but this version supports formats up to {IDENTITY_FORMAT}: upgrade \
         Shoal"
    )]
    Newer {
        /// The affected file.
        path: PathBuf,
        /// The file's format version.
        found: u32,
    },
    /// The identity belongs to a host with a different machine-id.
    #[error(
        "the identity in {path} belongs to another machine: it was copied, or this machine's id changed. To join as a new \
         node, run `systemctl stop shoal-agent shoal-manager; rm -rf {}/{{identity,agent,manager}}`, start the daemons, and \
         join again. That deletes this host's copy of the cluster state",
        path.parent().unwrap_or(path).display()
    )]
    OtherMachine {
        /// The identity directory.
        path: PathBuf,
    },
    /// A certificate cannot be parsed.
    #[error("{path}: {source}")]
    Certificate {
        /// The certificate file.
        path: PathBuf,
        /// The parse error.
        source: MalformedCertificate,
    },
    /// A private key cannot be parsed.
    #[error("{path}: {source}")]
    Key {
        /// The key file.
        path: PathBuf,
        source: KeyError,
    },
    /// The roots, certificate and key do not match.
    #[error("{path}: {source}")]
    Mismatch {
        /// The identity directory.
        path: PathBuf,
        source: CredentialsError,
    },
}

/// The contents of `cluster.json`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Membership {
    /// The directory's format version.
    pub format: u32,
    pub cluster: ClusterId,
    /// The node id. `None` for an operator.
    pub node: Option<NodeId>,
    /// SHA-256 of the machine-id. `None` for an operator.
    pub machine: Option<Digest>,
    /// The last known manager addresses (host:port).
    pub managers: Vec<String>,
}

/// The record of a membership that has ended. While it exists, `init` requires `--reset`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename = "Former")]
pub struct PreviousMembership {
    /// The directory's format version.
    pub format: u32,
    pub cluster: ClusterId,
    pub node: Option<NodeId>,
}

/// A handle to an identity directory.
#[derive(Debug, Clone)]
pub struct IdentityDir {
    path: PathBuf,
}

impl IdentityDir {
    /// Creates the handle without accessing the file system.
    pub fn new(path: impl Into<PathBuf>) -> Self {
        Self { path: path.into() }
    }

    pub fn path(&self) -> &Path {
        &self.path
    }

    /// Reads the membership, if there is one. `machine` is the digest of this host's machine-id, or `None`
    /// for an operator or a host without a machine-id.
    ///
    /// Fails if the file is unreadable, damaged, too new or from another machine.
    pub fn membership(&self, machine: Option<Digest>) -> Result<Option<Membership>, IdentityDirError> {
        let Some(membership) = self.read_json::<Membership>(CLUSTER_FILE)? else {
            return Ok(None);
        };
        self.check_format(CLUSTER_FILE, membership.format)?;
        match (machine, membership.machine) {
            (Some(local), Some(stored)) if local != stored => Err(IdentityDirError::OtherMachine {
                path: self.path.clone(),
            }),
            _ => Ok(Some(membership)),
        }
    }

    /// Writes the membership, keeping at most `MANAGERS_MAX` manager addresses.
    ///
    /// Fails if the file cannot be written.
    pub fn write_membership(&self, membership: &Membership) -> Result<(), IdentityDirError> {
        let mut membership = membership.clone();
        membership.managers.truncate(MANAGERS_MAX);
        self.write_json(CLUSTER_FILE, &membership)
    }

    /// Reads the previous membership, if there is one.
    ///
    /// Fails if the file is unreadable, damaged or too new.
    pub fn previous_membership(&self) -> Result<Option<PreviousMembership>, IdentityDirError> {
        let Some(previous_membership) = self.read_json::<PreviousMembership>(FORMER_FILE)? else {
            return Ok(None);
        };
        self.check_format(FORMER_FILE, previous_membership.format)?;
        Ok(Some(previous_membership))
    }

    /// Reads the credentials for `role`. Returns `None` if it has no certificate.
    ///
    /// Fails if another required file is missing, a file is damaged, or the files do not match.
    pub fn credentials(&self, role: Role) -> Result<Option<Credentials>, IdentityDirError> {
        self.credentials_with_keys(role, Vec::new())
    }

    /// Like `credentials`, but first looks for the private key in `keys`. Used with autolock, which stores
    /// the key elsewhere.
    ///
    /// Fails like [`IdentityDir::credentials`].
    pub fn credentials_with_keys(
        &self,
        role: Role,
        keys: Vec<PrivateKey>,
    ) -> Result<Option<Credentials>, IdentityDirError> {
        let path = self.certificate_file(role);
        let Some(pem) = read(&path)? else { return Ok(None) };
        let malformed = |source| IdentityDirError::Certificate {
            path: path.clone(),
            source,
        };
        let certificate = Certificate::from_pem(&pem).map_err(malformed)?;
        // Prefer the roots that follow the certificate in its file. Use `ca.pem` only if there are none.
        let (_, roots_pem) = pem.split_once(PEM_END).unwrap_or_default();
        let roots = match TrustedRoots::from_pem(roots_pem).map_err(malformed)? {
            Some(roots) => roots,
            None => self.roots()?.ok_or_else(|| missing(self.path.join(ROOT_FILE)))?,
        };
        let key = match keys
            .into_iter()
            .find(|key| key.public_digest() == certificate.key())
        {
            Some(key) => key,
            None => self.load_key(role, &certificate)?,
        };
        Credentials::new(roots, certificate, key)
            .map(Some)
            .map_err(|source| IdentityDirError::Mismatch {
                path: self.path.clone(),
                source,
            })
    }

    /// Reads the most recently saved root certificates, if any.
    ///
    /// Fails if the file is unreadable or malformed.
    pub fn roots(&self) -> Result<Option<TrustedRoots>, IdentityDirError> {
        let path = self.path.join(ROOT_FILE);
        let Some(pem) = read(&path)? else { return Ok(None) };
        TrustedRoots::from_pem(&pem).map_err(|source| IdentityDirError::Certificate { path, source })
    }

    /// Returns whether `role` has a certificate file.
    pub fn has_certificate(&self, role: Role) -> bool {
        self.certificate_file(role).exists()
    }

    /// Returns whether `role` has a certificate file but no key file, as with autolock.
    pub fn lacks_key(&self, role: Role) -> bool {
        self.has_certificate(role) && !self.key_file(role).exists()
    }

    /// Deletes the key files of `role`, after its key has been stored elsewhere.
    ///
    /// Fails if a file cannot be deleted.
    pub fn remove_key(&self, role: Role) -> Result<(), IdentityDirError> {
        remove(&self.key_file(role))?;
        remove(&self.next_key_file(role))
    }

    /// Writes the key file, reversing `remove_key`.
    ///
    /// Fails if the file cannot be written.
    pub fn write_key(&self, credentials: &Credentials) -> Result<(), IdentityDirError> {
        let path = self.key_file(credentials.identity().role());
        self.write(&path, credentials.key().to_pem().as_bytes())
    }

    /// Writes a certificate for the existing key. The roots are also appended to the certificate file,
    /// because the daemons of a host learn of a new root at different times.
    ///
    /// Fails if a file cannot be written.
    pub fn write_certificate(&self, credentials: &Credentials) -> Result<(), IdentityDirError> {
        let roots = credentials.roots().to_pem();
        self.write(&self.path.join(ROOT_FILE), roots.as_bytes())?;
        let chain = credentials.certificate().to_pem() + &roots;
        self.write(
            &self.certificate_file(credentials.identity().role()),
            chain.as_bytes(),
        )
    }

    /// Writes a certificate and its key. After a crash, a reader finds either the old pair or the new pair.
    ///
    /// Fails if a file cannot be written.
    pub fn write_credentials(&self, credentials: &Credentials) -> Result<(), IdentityDirError> {
        let role = credentials.identity().role();
        let next = self.next_key_file(role);
        self.write(&next, credentials.key().to_pem().as_bytes())?;
        self.write_certificate(credentials)?;
        self.rename(&next, &self.key_file(role))
    }

    /// Deletes the certificate and key of `role`. If no daemon has a certificate left, also deletes the
    /// membership and records it as the previous one.
    ///
    /// Fails if a file cannot be read, written or deleted.
    pub fn remove_role(&self, role: Role) -> Result<(), IdentityDirError> {
        remove(&self.certificate_file(role))?;
        self.remove_key(role)?;
        let in_use = [Role::Worker, Role::Manager]
            .into_iter()
            .any(|role| self.has_certificate(role));
        if in_use {
            return Ok(());
        }
        if let Some(membership) = self.read_json::<Membership>(CLUSTER_FILE)? {
            let previous_membership = PreviousMembership {
                format: IDENTITY_FORMAT,
                cluster: membership.cluster,
                node: membership.node,
            };
            self.write_json(FORMER_FILE, &previous_membership)?;
        }
        remove(&self.path.join(CLUSTER_FILE))?;
        remove(&self.path.join(ROOT_FILE))
    }

    /// Deletes the record of the previous membership, as `--reset` does.
    ///
    /// Fails if the file cannot be deleted.
    pub fn clear_previous_membership(&self) -> Result<(), IdentityDirError> {
        remove(&self.path.join(FORMER_FILE))
    }

    /// Writes the credentials and the membership, and deletes the record of a previous membership.
    ///
    /// Fails if a file cannot be written or deleted.
    pub fn write_identity(
        &self,
        credentials: &Credentials,
        machine: Option<Digest>,
        managers: &[String],
    ) -> Result<(), IdentityDirError> {
        let Identity { cluster, subject } = credentials.identity();
        self.write_credentials(credentials)?;
        let node = subject.node();
        // An operator's identity has no node, and is not bound to a machine.
        let machine = if node.is_some() { machine } else { None };
        self.write_membership(&Membership {
            format: IDENTITY_FORMAT,
            cluster,
            node,
            machine,
            managers: managers.to_vec(),
        })?;
        self.clear_previous_membership()
    }

    /// Reads the key for `certificate`. If neither key file matches, returns the current key, so that the
    /// caller reports the mismatch.
    fn load_key(&self, role: Role, certificate: &Certificate) -> Result<PrivateKey, IdentityDirError> {
        let (current, next) = (self.key_file(role), self.next_key_file(role));
        if let Some(key) = read_key(&current)?
            && key.public_digest() == certificate.key()
        {
            return Ok(key);
        }
        // Complete a renewal that crashed after replacing the certificate but before renaming the key.
        if let Some(key) = read_key(&next)?
            && key.public_digest() == certificate.key()
        {
            self.rename(&next, &current)?;
            return Ok(key);
        }
        read_key(&current)?.ok_or_else(|| missing(current))
    }

    fn certificate_file(&self, role: Role) -> PathBuf {
        self.path.join(format!("{}.crt", stem(role)))
    }

    fn key_file(&self, role: Role) -> PathBuf {
        self.path.join(format!("{}.key", stem(role)))
    }

    fn next_key_file(&self, role: Role) -> PathBuf {
        self.path.join(format!("{}.key.next", stem(role)))
    }

    fn check_format(&self, file: &str, found: u32) -> Result<(), IdentityDirError> {
        if found <= IDENTITY_FORMAT {
            Ok(())
        } else {
            Err(IdentityDirError::Newer {
                path: self.path.join(file),
                found,
            })
        }
    }

    fn read_json<T: for<'de> Deserialize<'de>>(&self, file: &str) -> Result<Option<T>, IdentityDirError> {
        let path = self.path.join(file);
        let Some(text) = read(&path)? else { return Ok(None) };
        serde_json::from_str(&text)
            .map(Some)
            .map_err(|source| IdentityDirError::Damaged { path, source })
    }

    fn write_json<T: Serialize>(&self, file: &str, value: &T) -> Result<(), IdentityDirError> {
        let text = serde_json::to_string_pretty(value).expect("identity records serialize to JSON");
        self.write(&self.path.join(file), text.as_bytes())
    }

    /// Replaces a file atomically and durably.
    fn write(&self, path: &Path, content: &[u8]) -> Result<(), IdentityDirError> {
        let failed = |source| IdentityDirError::Io {
            path: path.to_owned(),
            source,
        };
        create_private_dir(&self.path).map_err(failed)?;
        // Include the PID, because both daemons may write the same file concurrently.
        let temporary = path.with_added_extension(format!("{}.tmp", std::process::id()));
        write_private(&temporary, content).map_err(failed)?;
        self.rename(&temporary, path)
    }

    /// Renames a file and syncs the directory.
    fn rename(&self, from: &Path, to: &Path) -> Result<(), IdentityDirError> {
        fs::rename(from, to)
            .and_then(|()| fs::File::open(&self.path)?.sync_all())
            .map_err(|source| IdentityDirError::Io {
                path: to.to_owned(),
                source,
            })
    }
}

/// Returns the base name of a role's certificate and key files.
const fn stem(role: Role) -> &'static str {
    match role {
        Role::Worker => "agent",
        Role::Manager => "manager",
        Role::Operator => "operator",
    }
}

fn missing(path: PathBuf) -> IdentityDirError {
    IdentityDirError::Io {
        path,
        source: io::ErrorKind::NotFound.into(),
    }
}

/// Reads a file. Returns `None` if it does not exist.
fn read(path: &Path) -> Result<Option<String>, IdentityDirError> {
    match fs::read_to_string(path) {
        Ok(text) => Ok(Some(text)),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        Err(source) => Err(IdentityDirError::Io {
            path: path.to_owned(),
            source,
        }),
    }
}

fn read_key(path: &Path) -> Result<Option<PrivateKey>, IdentityDirError> {
    let Some(pem) = read(path)?.map(zeroize::Zeroizing::new) else {
        return Ok(None);
    };
    PrivateKey::from_pem(&pem)
        .map(Some)
        .map_err(|source| IdentityDirError::Key {
            path: path.to_owned(),
            source,
        })
}

/// Deletes a file. A missing file is not an error.
fn remove(path: &Path) -> Result<(), IdentityDirError> {
    match fs::remove_file(path) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => Err(IdentityDirError::Io {
            path: path.to_owned(),
            source: error,
        }),
        _ => Ok(()),
    }
}

#[cfg(unix)]
fn create_private_dir(path: &Path) -> io::Result<()> {
    use std::os::unix::fs::{DirBuilderExt as _, PermissionsExt as _};
    fs::DirBuilder::new().recursive(true).mode(0o700).create(path)?;
    fs::set_permissions(path, fs::Permissions::from_mode(0o700))
}

#[cfg(not(unix))]
fn create_private_dir(path: &Path) -> io::Result<()> {
    fs::create_dir_all(path)
}

fn write_private(path: &Path, content: &[u8]) -> io::Result<()> {
    let mut options = fs::OpenOptions::new();
    options.write(true).create(true).truncate(true);
    #[cfg(unix)]
    {
        use std::os::unix::fs::OpenOptionsExt as _;
        options.mode(0o600);
    }
    let mut file = options.open(path)?;
    #[cfg(unix)]
    {
        // The mode above applies only if the file is new.
        use std::os::unix::fs::PermissionsExt as _;
        file.set_permissions(fs::Permissions::from_mode(0o600))?;
    }
    file.write_all(content)?;
    file.sync_all()
}

#[cfg(test)]
mod tests;

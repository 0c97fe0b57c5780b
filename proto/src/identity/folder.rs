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

use super::certificate::{Certificate, MalformedCertificate, PEM_END, Roots};
use super::credentials::{Credentials, CredentialsError};
use super::key::{KeyError, PrivateKey};
use super::name::{Identity, Role};
use crate::digest::Digest;
use crate::id::{ClusterId, NodeId};

/// The format version that this build writes, and the newest that it reads.
pub const FORMAT: u32 = 1;
/// Maximum number of manager addresses saved.
pub const MANAGERS_MAX: usize = 32;

const CLUSTER_FILE: &str = "cluster.json";
const FORMER_FILE: &str = "former.json";
const ROOT_FILE: &str = "ca.pem";

/// An error from reading or writing the identity directory.
#[derive(Debug, thiserror::Error)]
pub enum FolderError {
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
        /// The parse error.
        source: serde_json::Error,
    },
    /// A newer release wrote the file.
    #[error("{path} has format {found}, this program knows up to {FORMAT}: upgrade it")]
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
        /// The parse error.
        source: KeyError,
    },
    /// The roots, certificate and key do not match.
    #[error("{path}: {source}")]
    Mismatch {
        /// The identity directory.
        path: PathBuf,
        /// The validation error.
        source: CredentialsError,
    },
}

/// The contents of `cluster.json`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Membership {
    /// The directory's format version.
    pub format: u32,
    /// The cluster id.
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
pub struct Former {
    /// The directory's format version.
    pub format: u32,
    /// The previous cluster id.
    pub cluster: ClusterId,
    /// The previous node id.
    pub node: Option<NodeId>,
}

/// A handle to an identity directory.
#[derive(Debug, Clone)]
pub struct Folder {
    path: PathBuf,
}

impl Folder {
    /// Creates the handle without accessing the file system.
    #[must_use]
    pub fn new(path: impl Into<PathBuf>) -> Self {
        Self { path: path.into() }
    }

    /// Returns the directory's path.
    #[must_use]
    pub fn path(&self) -> &Path {
        &self.path
    }

    /// Reads the membership, if there is one. `machine` is the digest of this host's machine-id, or `None`
    /// for an operator or a host without a machine-id.
    ///
    /// # Errors
    /// Fails if the file is unreadable, damaged, too new or from another machine.
    pub fn membership(&self, machine: Option<Digest>) -> Result<Option<Membership>, FolderError> {
        let Some(found) = self.read_json::<Membership>(CLUSTER_FILE)? else {
            return Ok(None);
        };
        self.check_format(CLUSTER_FILE, found.format)?;
        match (machine, found.machine) {
            (Some(here), Some(there)) if here != there => Err(FolderError::OtherMachine {
                path: self.path.clone(),
            }),
            _ => Ok(Some(found)),
        }
    }

    /// Writes the membership, keeping at most `MANAGERS_MAX` manager addresses.
    ///
    /// # Errors
    /// Fails if the file cannot be written.
    pub fn write_membership(&self, membership: &Membership) -> Result<(), FolderError> {
        let mut membership = membership.clone();
        membership.managers.truncate(MANAGERS_MAX);
        self.write_json(CLUSTER_FILE, &membership)
    }

    /// Reads the previous membership, if there is one.
    ///
    /// # Errors
    /// Fails if the file is unreadable, damaged or too new.
    pub fn former(&self) -> Result<Option<Former>, FolderError> {
        let Some(former) = self.read_json::<Former>(FORMER_FILE)? else {
            return Ok(None);
        };
        self.check_format(FORMER_FILE, former.format)?;
        Ok(Some(former))
    }

    /// Reads the credentials for `role`. Returns `None` if it has no certificate.
    ///
    /// # Errors
    /// Fails if another required file is missing, a file is damaged, or the files do not match.
    pub fn credentials(&self, role: Role) -> Result<Option<Credentials>, FolderError> {
        self.credentials_with(role, Vec::new())
    }

    /// Like `credentials`, but first looks for the private key in `keys`. Used with autolock, which stores
    /// the key elsewhere.
    ///
    /// # Errors
    /// Same as [`Folder::credentials`].
    pub fn credentials_with(
        &self,
        role: Role,
        keys: Vec<PrivateKey>,
    ) -> Result<Option<Credentials>, FolderError> {
        let path = self.certificate_file(role);
        let Some(pem) = read(&path)? else { return Ok(None) };
        let malformed = |source| FolderError::Certificate {
            path: path.clone(),
            source,
        };
        let certificate = Certificate::from_pem(&pem).map_err(malformed)?;
        let (_, after) = pem.split_once(PEM_END).unwrap_or_default();
        let roots = match Roots::from_pem(after).map_err(malformed)? {
            Some(own) => own,
            None => self.roots()?.ok_or_else(|| missing(self.path.join(ROOT_FILE)))?,
        };
        let key = keys
            .into_iter()
            .find(|key| key.public_digest() == certificate.key());
        let key = key.map_or_else(|| self.key_of(role, &certificate), Ok)?;
        Credentials::new(roots, certificate, key)
            .map(Some)
            .map_err(|source| FolderError::Mismatch {
                path: self.path.clone(),
                source,
            })
    }

    /// Reads the most recently saved root certificates, if any.
    ///
    /// # Errors
    /// Fails if the file is unreadable or malformed.
    pub fn roots(&self) -> Result<Option<Roots>, FolderError> {
        let path = self.path.join(ROOT_FILE);
        let Some(pem) = read(&path)? else { return Ok(None) };
        Roots::from_pem(&pem).map_err(|source| FolderError::Certificate { path, source })
    }

    /// Returns whether `role` has a certificate file.
    #[must_use]
    pub fn has_certificate(&self, role: Role) -> bool {
        self.certificate_file(role).exists()
    }

    /// Returns whether `role` has a certificate file but no key file, as with autolock.
    #[must_use]
    pub fn lacks_key(&self, role: Role) -> bool {
        self.has_certificate(role) && !self.key_file(role).exists()
    }

    /// Deletes the key files of `role`, after its key has been stored elsewhere.
    ///
    /// # Errors
    /// Fails if a file cannot be deleted.
    pub fn remove_key(&self, role: Role) -> Result<(), FolderError> {
        remove(&self.key_file(role))?;
        remove(&self.next_key_file(role))
    }

    /// Writes the key file, reversing `remove_key`.
    ///
    /// # Errors
    /// Fails if the file cannot be written.
    pub fn write_key(&self, credentials: &Credentials) -> Result<(), FolderError> {
        let path = self.key_file(credentials.identity().role());
        self.write(&path, credentials.key().to_pem().as_bytes())
    }

    /// Writes a certificate for the existing key. The roots are also appended to the certificate file,
    /// because the daemons of a host learn of a new root at different times.
    ///
    /// # Errors
    /// Fails if a file cannot be written.
    pub fn write_certificate(&self, credentials: &Credentials) -> Result<(), FolderError> {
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
    /// # Errors
    /// Fails if a file cannot be written.
    pub fn write_credentials(&self, credentials: &Credentials) -> Result<(), FolderError> {
        let role = credentials.identity().role();
        let next = self.next_key_file(role);
        self.write(&next, credentials.key().to_pem().as_bytes())?;
        self.write_certificate(credentials)?;
        self.rename(&next, &self.key_file(role))
    }

    /// Deletes the certificate and key of `role`. If no daemon has a certificate left, also deletes the
    /// membership and records it as the previous one.
    ///
    /// # Errors
    /// Fails if a file cannot be read, written or deleted.
    pub fn forget(&self, role: Role) -> Result<(), FolderError> {
        remove(&self.certificate_file(role))?;
        self.remove_key(role)?;
        let left = [Role::Worker, Role::Manager]
            .into_iter()
            .any(|role| self.has_certificate(role));
        if left {
            return Ok(());
        }
        if let Some(was) = self.read_json::<Membership>(CLUSTER_FILE)? {
            let former = Former {
                format: FORMAT,
                cluster: was.cluster,
                node: was.node,
            };
            self.write_json(FORMER_FILE, &former)?;
        }
        remove(&self.path.join(CLUSTER_FILE))?;
        remove(&self.path.join(ROOT_FILE))
    }

    /// Deletes the record of the previous membership, as `--reset` does.
    ///
    /// # Errors
    /// Fails if the file cannot be deleted.
    pub fn forget_former(&self) -> Result<(), FolderError> {
        remove(&self.path.join(FORMER_FILE))
    }

    /// Writes the credentials and the membership, and deletes the record of a previous membership.
    ///
    /// # Errors
    /// Fails if a file cannot be written or deleted.
    pub fn write_identity(
        &self,
        credentials: &Credentials,
        machine: Option<Digest>,
        managers: &[String],
    ) -> Result<(), FolderError> {
        let Identity { cluster, subject } = credentials.identity();
        self.write_credentials(credentials)?;
        let node = subject.node();
        let machine = node.and(machine);
        self.write_membership(&Membership {
            format: FORMAT,
            cluster,
            node,
            machine,
            managers: managers.to_vec(),
        })?;
        self.forget_former()
    }

    fn key_of(&self, role: Role, certificate: &Certificate) -> Result<PrivateKey, FolderError> {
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

    fn check_format(&self, file: &str, found: u32) -> Result<(), FolderError> {
        if found <= FORMAT {
            Ok(())
        } else {
            Err(FolderError::Newer {
                path: self.path.join(file),
                found,
            })
        }
    }

    fn read_json<T: for<'de> Deserialize<'de>>(&self, file: &str) -> Result<Option<T>, FolderError> {
        let path = self.path.join(file);
        let Some(text) = read(&path)? else { return Ok(None) };
        serde_json::from_str(&text)
            .map(Some)
            .map_err(|source| FolderError::Damaged { path, source })
    }

    fn write_json<T: Serialize>(&self, file: &str, value: &T) -> Result<(), FolderError> {
        let text = serde_json::to_string_pretty(value).expect("plain records are json");
        self.write(&self.path.join(file), text.as_bytes())
    }

    fn write(&self, path: &Path, content: &[u8]) -> Result<(), FolderError> {
        let failed = |source| FolderError::Io {
            path: path.to_owned(),
            source,
        };
        make_folder(&self.path).map_err(failed)?;
        // Include the PID, because both daemons may write the same file concurrently.
        let temporary = path.with_added_extension(format!("{}.tmp", std::process::id()));
        write_private(&temporary, content).map_err(failed)?;
        self.rename(&temporary, path)
    }

    fn rename(&self, from: &Path, to: &Path) -> Result<(), FolderError> {
        fs::rename(from, to)
            .and_then(|()| fs::File::open(&self.path)?.sync_all())
            .map_err(|source| FolderError::Io {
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

fn missing(path: PathBuf) -> FolderError {
    FolderError::Io {
        path,
        source: io::ErrorKind::NotFound.into(),
    }
}

fn read(path: &Path) -> Result<Option<String>, FolderError> {
    match fs::read_to_string(path) {
        Ok(text) => Ok(Some(text)),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        Err(source) => Err(FolderError::Io {
            path: path.to_owned(),
            source,
        }),
    }
}

fn read_key(path: &Path) -> Result<Option<PrivateKey>, FolderError> {
    let Some(pem) = read(path)?.map(zeroize::Zeroizing::new) else {
        return Ok(None);
    };
    PrivateKey::from_pem(&pem)
        .map(Some)
        .map_err(|source| FolderError::Key {
            path: path.to_owned(),
            source,
        })
}

fn remove(path: &Path) -> Result<(), FolderError> {
    match fs::remove_file(path) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => Err(FolderError::Io {
            path: path.to_owned(),
            source: error,
        }),
        _ => Ok(()),
    }
}

#[cfg(unix)]
fn make_folder(path: &Path) -> io::Result<()> {
    use std::os::unix::fs::{DirBuilderExt as _, PermissionsExt as _};
    fs::DirBuilder::new().recursive(true).mode(0o700).create(path)?;
    fs::set_permissions(path, fs::Permissions::from_mode(0o700))
}

#[cfg(not(unix))]
fn make_folder(path: &Path) -> io::Result<()> {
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
        use std::os::unix::fs::PermissionsExt as _;
        file.set_permissions(fs::Permissions::from_mode(0o600))?;
    }
    file.write_all(content)?;
    file.sync_all()
}

#[cfg(test)]
#[path = "folder_test.rs"]
mod tests;

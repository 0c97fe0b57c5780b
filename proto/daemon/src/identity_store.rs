//! A daemon's access to the host's identity directory: loads, saves and deletes its credentials, and obtains
//! the first certificate on join. Writes no files outside that directory.
//!
//! The agent and the manager of a host are *siblings*: they share the directory and one node id. With
//! autolock, the manager's private key is stored encrypted elsewhere, and is not in the directory.

use std::path::PathBuf;

use shoal_identity::{
    Applicant, Credentials, IDENTITY_FORMAT, IdentityDir, IdentityDirError, JoinError, JoinOutcome,
    LiveCredentials, Membership, PrivateKey, dial_local, join, join_over_channel, machine_digest,
};
use shoal_proto::digest::Digest;

use crate::args::HostArgs;
use crate::command::JoinCommand;
use crate::kind::DaemonKind;

/// Stores one daemon's credentials in the host's identity directory.
#[derive(Debug, Clone)]
pub struct IdentityStore {
    /// The daemon that uses this store. The host's other daemon shares the directory.
    pub kind: DaemonKind,
    /// The identity directory.
    pub dir: IdentityDir,
    /// Digest of the host's machine-id, which binds the identity to this machine.
    pub machine: Option<Digest>,
    /// The name that the node joins with.
    pub hostname: String,
    /// Local socket of the host's other daemon. A join goes through this socket if autolock keeps that
    /// daemon's key out of the directory.
    pub sibling_socket: Option<PathBuf>,
}

/// An error from loading, saving or obtaining an identity.
#[derive(Debug, thiserror::Error)]
pub enum IdentityStoreError {
    /// The identity directory cannot be read or written.
    #[error(transparent)]
    Dir(#[from] IdentityDirError),
    /// The certificate request failed.
    #[error(transparent)]
    Join(#[from] JoinError),
    /// The host's manager is locked or stopped, so it cannot authenticate the host.
    #[error(
        "this host's manager is locked or not running: start it, run `shoal-manager unlock`, and join again"
    )]
    Locked,
}

/// A daemon's credentials and cluster membership.
#[derive(Debug)]
pub struct Member {
    /// The certificate, private key and trusted roots.
    pub credentials: Credentials,
    /// The cluster id, node id and manager addresses.
    pub membership: Membership,
}

impl IdentityStore {
    /// Creates the store for this host. Reads the machine-id, and the system hostname unless `host` overrides
    /// it.
    pub fn new(kind: DaemonKind, host: &HostArgs) -> Self {
        let hostname = host.hostname.clone().unwrap_or_else(|| {
            rustix::system::uname()
                .nodename()
                .to_str()
                .unwrap_or("localhost")
                .to_owned()
        });
        Self {
            kind,
            dir: IdentityDir::new(host.identity_dir()),
            machine: machine_digest(&host.machine_id_file),
            hostname,
            sibling_socket: None,
        }
    }

    /// Loads the daemon's membership and credentials. Returns `None` if it has not joined a cluster.
    ///
    /// Fails if the files exist but cannot be used.
    pub fn load(&self) -> Result<Option<Member>, IdentityStoreError> {
        self.load_with_keys(Vec::new())
    }

    /// Like `load`, but first looks for the private key in `keys`. Used with autolock, which stores the key
    /// elsewhere.
    ///
    /// Fails like [`IdentityStore::load`].
    pub fn load_with_keys(&self, keys: Vec<PrivateKey>) -> Result<Option<Member>, IdentityStoreError> {
        let Some(membership) = self.dir.membership(self.machine)? else {
            return Ok(None);
        };
        let credentials = self.dir.credentials_with_keys(self.kind.role(), keys)?;
        Ok(credentials.map(|credentials| Member {
            credentials,
            membership,
        }))
    }

    /// Requests a certificate from the manager at `command.address` and saves it. Returns the membership and
    /// warnings for the operator. `advertise` is this host's advertised address, and may be empty.
    ///
    /// If the host's other daemon is already a member, its credentials authenticate the request, and both
    /// daemons share one node id.
    ///
    /// Fails if the manager cannot be verified or rejects the request, or the identity cannot be written.
    pub async fn join(
        &self,
        command: &JoinCommand,
        advertise: String,
    ) -> Result<(Member, Vec<String>), IdentityStoreError> {
        let applicant = Applicant {
            hostname: self.hostname.clone(),
            machine: self.machine,
            labels: command.labels.clone().into_iter().collect(),
            advertise,
        };
        let joined = self.request_certificate(command, applicant).await?;
        let mut managers = joined.managers;
        if !managers.contains(&command.address) {
            managers.push(command.address.clone());
        }
        self.save(&joined.credentials, &managers)?;
        let membership = self.membership(&joined.credentials, managers);
        let credentials = joined.credentials;
        let member = Member {
            credentials,
            membership,
        };
        Ok((member, joined.warnings))
    }

    /// Sends the join request. If autolock keeps the other daemon's key out of the directory, the request
    /// goes through that daemon's local socket. Otherwise it goes to `command.address` over TLS.
    async fn request_certificate(
        &self,
        command: &JoinCommand,
        applicant: Applicant,
    ) -> Result<JoinOutcome, IdentityStoreError> {
        let (role, sibling_role) = (self.kind.role(), self.kind.sibling().role());
        if let Some(socket) = &self.sibling_socket
            && self.dir.lacks_key(sibling_role)
        {
            let channel = dial_local(socket).await.map_err(|_| IdentityStoreError::Locked)?;
            return match join_over_channel(channel, &command.token, role, applicant).await {
                // A locked manager does not serve the CA service on its socket.
                Err(JoinError::Rejected(status)) if status.code() == tonic::Code::Unimplemented => {
                    Err(IdentityStoreError::Locked)
                }
                result => Ok(result?),
            };
        }
        let sibling = match self.dir.membership(self.machine)? {
            Some(_) => self.dir.credentials(sibling_role)?.map(LiveCredentials::new),
            None => None,
        };
        Ok(join(
            &command.address,
            &command.token,
            role,
            applicant,
            sibling.as_ref(),
        )
        .await?)
    }

    /// Saves the daemon's credentials and the manager addresses.
    ///
    /// Fails if a file cannot be written.
    pub fn save(&self, credentials: &Credentials, managers: &[String]) -> Result<(), IdentityStoreError> {
        Ok(self.dir.write_identity(credentials, self.machine, managers)?)
    }

    /// Deletes the daemon's credentials. Those of the host's other daemon are kept.
    ///
    /// Fails if a file cannot be deleted or written.
    pub fn remove(&self) -> Result<(), IdentityStoreError> {
        Ok(self.dir.remove_role(self.kind.role())?)
    }

    /// Builds the membership record for `credentials`.
    pub fn membership(&self, credentials: &Credentials, managers: Vec<String>) -> Membership {
        let identity = credentials.identity();
        Membership {
            format: IDENTITY_FORMAT,
            cluster: identity.cluster,
            node: identity.subject.node(),
            machine: self.machine,
            managers,
        }
    }
}

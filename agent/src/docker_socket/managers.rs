//! Chooses the manager that receives the Docker API requests of this node.

use std::net::{SocketAddr, UdpSocket};
use std::sync::{Arc, Mutex, PoisonError};

use shoal_identity::{DialError, ExpectedPeer, IdentityDir, LiveCredentials, Role, dial};
use tokio::sync::watch;
use tonic::transport::Channel;

use crate::session::SessionStatus;

/// The errors of all known managers.
#[derive(Debug, thiserror::Error)]
#[error("cannot connect to any Shoal manager: {}", .0.iter().map(ToString::to_string).collect::<Vec<_>>().join("; "))]
pub(super) struct NoManagerError(Vec<DialError>);

/// The cluster's managers, as the agent's session knows them.
#[derive(Clone)]
pub struct Managers {
    /// The agent's TLS credentials.
    pub credentials: LiveCredentials,
    /// The latest known manager addresses.
    pub addresses: Arc<Mutex<Vec<String>>>,
    /// The session's status, which names the leader.
    pub session: watch::Receiver<SessionStatus>,
    /// The identity directory, which the agent shares with a manager on the same host.
    pub identity_dir: IdentityDir,
}

impl Managers {
    /// Returns whether this host is one of the managers. This also holds while its daemon is stopped or locked.
    pub(super) fn is_local(&self) -> bool {
        self.identity_dir.has_certificate(Role::Manager)
    }

    /// Connects to the first manager that responds. The local one comes first, because its streams survive a change of
    /// leader. The leader is next, because it is known to be alive.
    pub(super) async fn connect(self) -> Result<Channel, NoManagerError> {
        let mut addresses = self
            .addresses
            .lock()
            .unwrap_or_else(PoisonError::into_inner)
            .clone();
        let leader = self.session.borrow().manager.clone();
        addresses.sort_by_cached_key(|address| (!is_own_address(address), *address != leader));
        let expected = ExpectedPeer::manager(self.credentials.load().identity().cluster);
        let mut errors = Vec::new();
        for address in addresses {
            match dial(&address, expected, &self.credentials).await {
                Ok(channel) => return Ok(channel),
                Err(error) => errors.push(error),
            }
        }
        Err(NoManagerError(errors))
    }
}

/// A socket can be bound only to an address of this host.
fn is_own_address(address: &str) -> bool {
    address
        .parse::<SocketAddr>()
        .is_ok_and(|address| UdpSocket::bind((address.ip(), 0)).is_ok())
}

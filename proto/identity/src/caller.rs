//! The authenticated identity of a connection and of each request on it.
//!
//! The authorization layer puts a [`Caller`] into the extensions of every request that it allows.

use std::net::SocketAddr;
use std::sync::Arc;

use tonic::Status;
use tonic::transport::server::Connected;

use super::certificate::Certificate;
use super::signed_at::SignedAt;
use super::subject::{Identity, Role, Subject};
use shoal_proto::digest::Digest;
use shoal_proto::id::NodeId;
use shoal_proto::object::Actor;
use shoal_proto::object::operator::{Operator, OperatorRole};

/// The authenticated remote end of a connection. tonic adds it to the extensions of every request.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum ConnectionPeer {
    Tls {
        /// The client's address.
        address: SocketAddr,
        /// The client certificate, if any. Its chain and cluster ID have been verified.
        client_cert: Option<PeerCertificate>,
    },
    /// A connection to the daemon's Unix socket. The socket's file mode controls access.
    Local {
        /// The user ID of the client process.
        uid: Option<u32>,
        /// The name of that user, if it has one.
        user: Option<Arc<str>>,
    },
}

/// The client certificate presented in a TLS handshake.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct PeerCertificate {
    /// The identity in the certificate's subject.
    pub identity: Identity,
    /// The SHA-256 digest of the public key.
    pub key: Digest,
    /// The Raft log position at which the certificate was signed.
    pub signed_at: SignedAt,
    /// Whether the certificate had expired when the connection was established.
    pub validity: Validity,
}

/// The expiry status of a certificate.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Validity {
    /// The certificate has not expired.
    Valid,
    /// The certificate has expired, or is not valid yet. The call table allows only renewal and Raft requests, and only with the
    /// recorded key.
    Expired,
}

impl PeerCertificate {
    pub(super) fn new(certificate: &Certificate, now: shoal_proto::time::Timestamp) -> Self {
        let validity = if certificate.is_valid_at(now) {
            Validity::Valid
        } else {
            Validity::Expired
        };
        Self {
            identity: certificate.identity(),
            key: certificate.key(),
            signed_at: certificate.signed_at(),
            validity,
        }
    }
}

/// The authenticated identity of a caller.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Principal {
    /// A client without a certificate.
    Anonymous,
    /// A client with a certificate of this cluster.
    Member(Identity),
    /// A process on the manager's host, connected to its Unix socket.
    Local {
        /// The user ID of the process, if the operating system reports it.
        uid: Option<u32>,
    },
}

/// The sender of a request, and the route by which the request arrived.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Caller {
    /// The caller's identity.
    pub principal: Principal,
    /// The SHA-256 digest of the public key in the caller's certificate.
    pub key: Option<Digest>,
    /// The Raft log position at which the caller's certificate was signed.
    pub signed_at: SignedAt,
    /// Whether the caller's certificate has expired.
    pub validity: Validity,
    /// The remote address of the TLS connection. For a forwarded request, this is the original caller's.
    pub address: Option<SocketAddr>,
    /// The manager that forwarded the request, if any.
    pub forwarded_by: Option<NodeId>,
    /// The user name of a caller on a Unix socket.
    pub unix_user: Option<Arc<str>>,
    /// The Docker API socket on which an agent received the call. The agent then acts as an operator, with the
    /// rights that the cluster state gives that socket.
    pub docker_socket: Option<Arc<str>>,
    /// The operator's record in the cluster state, or the name and rights of the Docker API socket. A named
    /// operator is allowed only if it has one.
    pub operator: Option<Arc<Operator>>,
}

impl Caller {
    /// Returns the direct caller on a connection.
    pub fn from_peer(peer: &ConnectionPeer) -> Self {
        let mut caller = Self {
            principal: Principal::Anonymous,
            key: None,
            signed_at: SignedAt::default(),
            validity: Validity::Valid,
            address: None,
            forwarded_by: None,
            unix_user: None,
            docker_socket: None,
            operator: None,
        };
        match peer {
            ConnectionPeer::Local { uid, user } => {
                caller.principal = Principal::Local { uid: *uid };
                caller.unix_user.clone_from(user);
            }
            ConnectionPeer::Tls { address, client_cert } => {
                caller.address = Some(*address);
                if let Some(client_cert) = client_cert {
                    caller.principal = Principal::Member(client_cert.identity);
                    caller.key = Some(client_cert.key);
                    caller.signed_at = client_cert.signed_at;
                    caller.validity = client_cert.validity;
                }
            }
        }
        caller
    }

    /// Returns the caller that the authorization layer attached to `request`.
    ///
    /// Returns `Internal` if the service was mounted without the layer.
    pub fn from_request<T>(request: &tonic::Request<T>) -> Result<&Arc<Self>, Status> {
        request
            .extensions()
            .get()
            .ok_or_else(|| Status::internal("call rejected: it was not authorized against the call table"))
    }

    /// Returns the identity in the caller's certificate, if it has one.
    pub const fn identity(&self) -> Option<&Identity> {
        match &self.principal {
            Principal::Member(identity) => Some(identity),
            _ => None,
        }
    }

    /// Returns the role in the caller's certificate, if it has one.
    pub fn role(&self) -> Option<Role> {
        self.identity().map(Identity::role)
    }

    /// Returns whether the caller is an operator, or an agent that acts for a Docker API socket.
    pub fn acts_as_operator(&self) -> bool {
        self.role() == Some(Role::Operator) || self.docker_socket.is_some()
    }

    /// Returns the caller's record if it is a viewer or a deployer. Every other caller of the `Control` service
    /// is an admin.
    pub fn restricted(&self) -> Option<&Arc<Operator>> {
        self.operator
            .as_ref()
            .filter(|operator| operator.rights.role != OperatorRole::Admin)
    }

    /// Returns the caller's node ID. An agent may act only on behalf of this node.
    ///
    /// Returns `PermissionDenied` if the caller is not a node.
    pub fn node(&self) -> Result<NodeId, Status> {
        self.identity()
            .and_then(Identity::node)
            .ok_or_else(|| Status::permission_denied("only a node may call this"))
    }

    /// Verifies that the caller is `node`.
    ///
    /// Returns `PermissionDenied` otherwise. The message names both nodes.
    pub fn require_node(&self, node: NodeId) -> Result<(), Status> {
        let caller = self.node()?;
        if caller == node {
            return Ok(());
        }
        Err(Status::permission_denied(format!(
            "node {caller} cannot act on behalf of node {node}"
        )))
    }

    /// Returns the actor to record in the `cause` of objects that this request changes.
    pub fn actor(&self) -> Actor {
        let operator_name = self.operator.as_ref().and_then(|operator| operator.name.clone());
        match &self.principal {
            Principal::Local { uid } => Actor::Operator(match (&self.unix_user, uid) {
                (Some(user), _) => format!("local:{user}"),
                (None, Some(uid)) => format!("local:{uid}"),
                (None, None) => "local".to_owned(),
            }),
            Principal::Anonymous => Actor::Operator("anonymous".to_owned()),
            Principal::Member(identity) => match identity.subject {
                Subject::Operator(id) | Subject::NamedOperator(id) => {
                    Actor::Operator(operator_name.unwrap_or_else(|| id.to_string()))
                }
                // A node has an operator name only while it acts for a Docker API socket.
                Subject::Worker(node) | Subject::Manager(node) => {
                    operator_name.map_or(Actor::Node(node), Actor::Operator)
                }
            },
        }
    }
}

/// A Unix socket connection to the daemon's local API.
#[cfg(unix)]
#[derive(Debug)]
pub struct LocalConn(tokio::net::UnixStream);

#[cfg(unix)]
impl LocalConn {
    /// Wraps an accepted connection.
    pub const fn new(stream: tokio::net::UnixStream) -> Self {
        Self(stream)
    }
}

#[cfg(unix)]
impl Connected for LocalConn {
    type ConnectInfo = ConnectionPeer;

    fn connect_info(&self) -> ConnectionPeer {
        let uid = self.0.peer_cred().ok().map(|cred| cred.uid());
        let user = uid.and_then(user_name);
        ConnectionPeer::Local { uid, user }
    }
}

/// Looks a user up in `/etc/passwd`. Does not use NSS, which could block on a directory server.
#[cfg(unix)]
fn user_name(uid: u32) -> Option<Arc<str>> {
    let passwd = std::fs::read_to_string("/etc/passwd").ok()?;
    let entry = passwd
        .lines()
        .find(|line| line.split(':').nth(2) == Some(&uid.to_string()))?;
    let name = entry.split(':').next()?;
    name.bytes()
        .all(|byte| byte.is_ascii_graphic())
        .then(|| name.into())
}

#[cfg(unix)]
mod io {
    use std::io;
    use std::pin::Pin;
    use std::task::{Context, Poll};

    use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

    use super::LocalConn;

    impl AsyncRead for LocalConn {
        fn poll_read(
            mut self: Pin<&mut Self>,
            cx: &mut Context<'_>,
            buf: &mut ReadBuf<'_>,
        ) -> Poll<io::Result<()>> {
            Pin::new(&mut self.0).poll_read(cx, buf)
        }
    }

    impl AsyncWrite for LocalConn {
        fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &[u8]) -> Poll<io::Result<usize>> {
            Pin::new(&mut self.0).poll_write(cx, buf)
        }

        fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
            Pin::new(&mut self.0).poll_flush(cx)
        }

        fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
            Pin::new(&mut self.0).poll_shutdown(cx)
        }
    }
}

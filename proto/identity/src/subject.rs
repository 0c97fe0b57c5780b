//! The identity in a certificate, and the identity that a client expects of a server.
//!
//! These are plain values. Certificates are parsed and verified in other modules.

use std::fmt;
use std::str::FromStr;

use serde::{Deserialize, Serialize};

use shoal_proto::digest::Digest;
use shoal_proto::id::{ClusterId, IdText, NodeId, OperatorId};

/// The role that a certificate grants. Managers assign it; it is never copied from a request.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Role {
    /// The agent on a host.
    Worker,
    /// The manager on a host.
    Manager,
    /// A user or program that administers the cluster.
    Operator,
}

#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{0:?} is not a role: expected worker, manager or operator")]
pub struct InvalidRole(pub String);

impl Role {
    /// All roles, in the order in which the documentation lists them.
    pub const ALL: [Self; 3] = [Self::Worker, Self::Manager, Self::Operator];

    /// Returns the name used in certificates and join tokens.
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::Worker => "worker",
            Self::Manager => "manager",
            Self::Operator => "operator",
        }
    }
}

impl fmt::Display for Role {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(self.as_str())
    }
}

impl FromStr for Role {
    type Err = InvalidRole;
    fn from_str(text: &str) -> Result<Self, InvalidRole> {
        Self::ALL
            .into_iter()
            .find(|role| role.as_str() == text)
            .ok_or_else(|| InvalidRole(text.to_owned()))
    }
}

/// The holder of a certificate: a role and an ID.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub enum Subject {
    /// The agent of a node.
    Worker(NodeId),
    Manager(NodeId),
    /// An operator that joined with an earlier release's shared token. It is an admin unless the state records otherwise.
    Operator(OperatorId),
    /// An operator that has only the rights that the state records for it.
    NamedOperator(OperatorId),
}

/// The role in a named operator's certificate.
const NAMED_OPERATOR: &str = "named-operator";

impl Subject {
    /// Builds a subject from the role and the ID in a certificate.
    ///
    /// Fails if `id` is not a valid ID.
    pub fn new(role: Role, id: &str) -> Result<Self, shoal_proto::id::InvalidId> {
        Ok(match role {
            Role::Worker => Self::Worker(id.parse()?),
            Role::Manager => Self::Manager(id.parse()?),
            Role::Operator => Self::Operator(id.parse()?),
        })
    }

    /// Returns the role as it is written in a certificate.
    pub const fn certified_role(&self) -> &'static str {
        match self {
            Self::NamedOperator(_) => NAMED_OPERATOR,
            _ => self.role().as_str(),
        }
    }

    /// Builds a subject from a [`Self::certified_role`] and an ID. On failure, returns the name of the
    /// invalid part: `role` or `id`.
    pub(super) fn parse(role: &str, id: &str) -> Result<Self, &'static str> {
        let subject = match role {
            NAMED_OPERATOR => id.parse().map(Self::NamedOperator),
            role => Self::new(role.parse().map_err(|_| "role")?, id),
        };
        subject.map_err(|_| "id")
    }

    /// Returns the operator ID, or `None` for a node.
    pub const fn operator(&self) -> Option<OperatorId> {
        match self {
            Self::Operator(id) | Self::NamedOperator(id) => Some(*id),
            Self::Worker(_) | Self::Manager(_) => None,
        }
    }

    pub const fn role(&self) -> Role {
        match self {
            Self::Worker(_) => Role::Worker,
            Self::Manager(_) => Role::Manager,
            Self::Operator(_) | Self::NamedOperator(_) => Role::Operator,
        }
    }

    /// Returns the node ID, or `None` for an operator.
    pub const fn node(&self) -> Option<NodeId> {
        match self {
            Self::Worker(node) | Self::Manager(node) => Some(*node),
            Self::Operator(_) | Self::NamedOperator(_) => None,
        }
    }

    /// Returns the ID in its 25-character text form.
    pub fn id(&self) -> IdText {
        match self {
            Self::Worker(node) | Self::Manager(node) => node.text(),
            Self::Operator(operator) | Self::NamedOperator(operator) => operator.text(),
        }
    }
}

impl fmt::Display for Subject {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} {}", self.certified_role(), self.id())
    }
}

/// The identity in a certificate's subject: cluster (O), ID (CN) and role (OU). It never includes an address.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct Identity {
    /// The cluster that issued the certificate.
    pub cluster: ClusterId,
    /// The certificate's holder.
    pub subject: Subject,
}

impl Identity {
    pub const fn role(&self) -> Role {
        self.subject.role()
    }

    /// Returns the holder's node ID, or `None` for an operator.
    pub const fn node(&self) -> Option<NodeId> {
        self.subject.node()
    }
}

impl fmt::Display for Identity {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} of cluster {}", self.subject, self.cluster)
    }
}

/// The identity that a client expects of a server. The TLS handshake checks it against the server's
/// certificate.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ExpectedPeer {
    pub(super) cluster: ClusterId,
    pub(super) role: Role,
    pub(super) node: Option<NodeId>,
    pub(super) expiry_policy: ExpiryPolicy,
}

/// A client's policy for an expired server certificate.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum ExpiryPolicy {
    Reject,
    /// Accepts the certificate if its public key is the recorded key or the pending next key.
    AcceptKey(Digest, Option<Digest>),
}

impl ExpectedPeer {
    /// Expects any manager of `cluster`.
    pub const fn manager(cluster: ClusterId) -> Self {
        Self::role(cluster, Role::Manager)
    }

    /// Expects any member of `cluster` with `role`.
    pub const fn role(cluster: ClusterId, role: Role) -> Self {
        Self {
            cluster,
            role,
            node: None,
            expiry_policy: ExpiryPolicy::Reject,
        }
    }

    /// Restricts the expectation to one node.
    #[must_use]
    pub const fn node(mut self, node: NodeId) -> Self {
        self.node = Some(node);
        self
    }

    /// Accepts an expired certificate if its public key is `recorded` or `next`, both taken from the cluster
    /// state.
    ///
    /// Use this only for Raft connections between managers. It lets a cluster restart after being offline for
    /// longer than the certificate lifetime.
    #[must_use]
    pub const fn allow_expired_with_key(mut self, recorded: Digest, next: Option<Digest>) -> Self {
        self.expiry_policy = ExpiryPolicy::AcceptKey(recorded, next);
        self
    }
}

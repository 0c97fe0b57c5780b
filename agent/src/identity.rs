//! The agent-specific parts of `join` and `reconnect`: checks a request against the stored identity and
//! obtains a node certificate. Writes only to the identity directory.

use shoal_daemon::home::{Home, HomeError, Member};
use shoal_daemon::order::{FormerMembership, JoinOrder, ReconnectOrder};
use shoal_proto::id::ClusterId;
use shoal_proto::identity::{self, Applicant, Joined, Membership, Role, dial_pinned};

/// An error in loading or obtaining the node's identity.
#[derive(Debug, thiserror::Error)]
pub enum IdentityError {
    /// The identity store failed, or a manager did not issue a certificate.
    #[error(transparent)]
    Home(#[from] HomeError),
    /// The host already belongs to a different cluster.
    #[error(
        "this host is node {node} of cluster {here}; the token is of cluster {there}: leave the one first \
         (`shoal-agent leave`), or give it up with --reset"
    )]
    Other {
        /// The host's current node id.
        node: String,
        /// The host's current cluster.
        here: ClusterId,
        /// The id of the token's cluster, or its CA digest if the manager is unreachable.
        there: String,
    },
    /// The certificate contains no node id.
    #[error("the certificate in the identity folder names no node: join again with --reset")]
    NoNode,
}

/// The result of a join request.
#[derive(Debug)]
pub enum Joining {
    /// The host is already a node of that cluster.
    Already,
    /// The host has joined. Holds the new membership and any warnings.
    New(Box<Member>, Vec<String>),
    /// The request has `--reset`, and the caller must end the current membership first.
    GiveUpFirst,
}

/// Obtains and stores the identity for a join request, unless the host already has one.
///
/// # Errors
/// Fails if the host belongs to another cluster, the manager cannot be verified, or the manager rejects the
/// request.
pub async fn join(home: &Home, order: &JoinOrder) -> Result<Joining, IdentityError> {
    let folder = &home.folder;
    if let Some(here) = folder.membership(home.machine).map_err(HomeError::from)? {
        let roots = folder.roots().map_err(HomeError::from)?;
        let same = roots.is_some_and(|roots| roots.contains(order.token.root()));
        let own = folder.credentials(Role::Worker).map_err(HomeError::from)?;
        if same && own.is_some() {
            return Ok(Joining::Already);
        }
        if !same && order.former == FormerMembership::Keep {
            return Err(other(&here, order).await);
        }
        if !same {
            return Ok(Joining::GiveUpFirst);
        }
    }
    let (member, warnings) = home
        .join(order, order.advertise.clone().unwrap_or_default())
        .await?;
    if member.membership.node.is_none() {
        return Err(IdentityError::NoNode);
    }
    Ok(Joining::New(Box::new(member), warnings))
}

/// Requests a certificate for this node from the manager that `order` names. Does not store it.
///
/// # Errors
/// Fails if the manager belongs to another cluster or rejects the request.
pub async fn reconnect(home: &Home, order: &ReconnectOrder) -> Result<Joined, IdentityError> {
    let current = home.load()?.ok_or(IdentityError::NoNode)?.credentials;
    let applicant = Applicant {
        hostname: home.hostname.clone(),
        machine: home.machine,
        ..Applicant::default()
    };
    let has_manager = home.folder.has_certificate(Role::Manager);
    let joined = identity::reconnect(&order.address, &order.token, &current, applicant, has_manager).await;
    let mut joined = joined.map_err(HomeError::from)?;
    if !joined.managers.contains(&order.address) {
        joined.managers.push(order.address.clone());
    }
    Ok(joined)
}

/// Builds the error for a token of another cluster. Contacts the manager to learn that cluster's id.
async fn other(here: &Membership, order: &JoinOrder) -> IdentityError {
    let there = match dial_pinned(&order.address, order.token.root(), None).await {
        Ok(pinned) => pinned.cluster.to_string(),
        Err(_) => format!("with the authority {}", order.token.root()),
    };
    let node = here.node.map(|node| node.to_string()).unwrap_or_default();
    IdentityError::Other {
        node,
        here: here.cluster,
        there,
    }
}

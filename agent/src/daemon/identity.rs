//! The agent-specific parts of `join` and `reconnect`: checks a request against the stored identity and
//! obtains a node certificate. Writes only to the identity directory.

use shoal_daemon::command::{ExistingMembership, JoinCommand, ReconnectCommand};
use shoal_daemon::identity_store::{IdentityStore, IdentityStoreError, Member};
use shoal_identity::{Applicant, JoinOutcome, Membership, Role, dial_pinned};
use shoal_proto::id::ClusterId;

/// An error in loading or obtaining the node's identity.
#[derive(Debug, thiserror::Error)]
pub enum IdentityError {
    /// The identity store failed, or a manager did not issue a certificate.
    #[error(transparent)]
    Store(#[from] IdentityStoreError),
    /// The host already belongs to a different cluster.
    #[error(
        "this host is already node {node} of cluster {current}, but the token is for cluster {requested}; \
         run `shoal-agent leave` first, or discard the current membership with --reset"
    )]
    OtherCluster {
        /// The host's current node id.
        node: String,
        /// The host's current cluster.
        current: ClusterId,
        /// The id of the token's cluster, or its CA digest if the manager is unreachable.
        requested: String,
    },
    #[error("the certificate in the identity directory has no node id; join again with --reset")]
    NoNode,
}

/// The result of a join request.
#[derive(Debug)]
pub enum JoinResult {
    /// The host is already a node of that cluster.
    AlreadyMember,
    /// The host has joined. Holds the new membership and any warnings.
    Joined(Box<Member>, Vec<String>),
    /// The request has `--reset`, and the caller must end the current membership first.
    ResetRequired,
}

/// Obtains and stores the identity for a join request, unless the host already has one.
///
/// Fails if the host belongs to another cluster, the manager cannot be verified, or the manager rejects the
/// request.
pub async fn join(store: &IdentityStore, request: &JoinCommand) -> Result<JoinResult, IdentityError> {
    let dir = &store.dir;
    if let Some(current) = dir.membership(store.machine).map_err(IdentityStoreError::from)? {
        let roots = dir.roots().map_err(IdentityStoreError::from)?;
        let has_certificate = dir
            .credentials(Role::Worker)
            .map_err(IdentityStoreError::from)?
            .is_some();
        // The token is for another cluster if its CA is not among the stored roots.
        if !roots.is_some_and(|roots| roots.contains(request.token.root())) {
            return match request.existing {
                ExistingMembership::Keep => Err(other_cluster_error(&current, request).await),
                _ => Ok(JoinResult::ResetRequired),
            };
        }
        if has_certificate {
            return Ok(JoinResult::AlreadyMember);
        }
    }
    let (member, warnings) = store
        .join(request, request.advertise.clone().unwrap_or_default())
        .await?;
    if member.membership.node.is_none() {
        return Err(IdentityError::NoNode);
    }
    Ok(JoinResult::Joined(Box::new(member), warnings))
}

/// Requests a certificate for this node from the manager that `request` names. Does not store it.
///
/// Fails if the manager belongs to another cluster or rejects the request.
pub async fn reconnect(
    store: &IdentityStore,
    request: &ReconnectCommand,
) -> Result<JoinOutcome, IdentityError> {
    let current = store.load()?.ok_or(IdentityError::NoNode)?.credentials;
    let applicant = Applicant {
        hostname: store.hostname.clone(),
        machine: store.machine,
        ..Applicant::default()
    };
    let has_manager = store.dir.has_certificate(Role::Manager);
    let joined =
        shoal_identity::reconnect(&request.address, &request.token, &current, applicant, has_manager).await;
    let mut joined = joined.map_err(IdentityStoreError::from)?;
    if !joined.managers.contains(&request.address) {
        joined.managers.push(request.address.clone());
    }
    Ok(joined)
}

/// Builds the error for a token of another cluster. Contacts the manager to learn that cluster's id.
async fn other_cluster_error(current: &Membership, request: &JoinCommand) -> IdentityError {
    let requested = match dial_pinned(&request.address, request.token.root(), None).await {
        Ok(pinned) => pinned.cluster.to_string(),
        Err(_) => format!("with CA digest {}", request.token.root()),
    };
    let node = current.node.map(|node| node.to_string()).unwrap_or_default();
    IdentityError::OtherCluster {
        node,
        current: current.cluster,
        requested,
    }
}

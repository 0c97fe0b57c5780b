//! Authorization for gRPC calls. The table has one rule per method, and a method without a rule is denied.
//!
//! A call is checked against the caller's role, the certificate's expiry and the holder's membership in the
//! cluster state. Handlers add only one check that a rule cannot express: an agent may act only on its own
//! node (`AGENT`).

use super::caller::{Caller, Principal, Validity};
use super::subject::Role;

/// The access rule for one gRPC method.
#[derive(Debug, Clone, Copy)]
pub struct AccessRule {
    /// The method path, `/package.Service/Method`.
    pub method: &'static str,
    /// The allowed callers.
    pub allow: AllowedCallers,
}

/// A bit set of allowed callers and modifiers.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct AllowedCallers(u8);

impl AllowedCallers {
    /// Any caller, even without a certificate.
    pub const ANYONE: Self = Self(1);
    /// Agents. The handler takes the node id from the certificate, or checks it with
    /// [`Caller::require_node`].
    pub const AGENT: Self = Self(2);
    /// Callers with a manager certificate.
    pub const MANAGER: Self = Self(4);
    /// Callers with an operator certificate.
    pub const OPERATOR: Self = Self(8);
    /// Processes on the daemon's Unix socket. Forwarded calls are excluded.
    pub const LOCAL: Self = Self(16);
    /// Modifier: accepts a node's expired certificate if its key is the one on record.
    pub const ACCEPT_EXPIRED: Self = Self(32);
    /// Modifier: accepts a valid certificate even if its holder is not in this manager's state. Raft needs
    /// this, because a new manager receives its state through Raft.
    pub const ACCEPT_UNKNOWN: Self = Self(64);
    /// Processes on a manager's Unix socket, including calls that this manager forwards to the leader.
    pub const HOST: Self = Self(128);

    /// Returns the union of both sets.
    #[must_use]
    pub const fn or(self, other: Self) -> Self {
        Self(self.0 | other.0)
    }

    /// Returns this set without the bits in `other`.
    #[must_use]
    pub const fn without(self, other: Self) -> Self {
        Self(self.0 & !other.0)
    }

    /// Returns whether this set includes all of `other`.
    #[must_use]
    pub const fn contains(self, other: Self) -> bool {
        self.0 & other.0 == other.0
    }
}

const fn rule(method: &'static str, allow: AllowedCallers) -> AccessRule {
    AccessRule { method, allow }
}

/// Operators with a certificate, and local processes on a manager.
const OPERATORS: AllowedCallers = AllowedCallers::OPERATOR.or(AllowedCallers::HOST);
/// Any certificate holder may renew. A node may do so after expiry, as long as its key is the one on record.
const RENEW: AllowedCallers = AllowedCallers::AGENT
    .or(AllowedCallers::MANAGER)
    .or(AllowedCallers::OPERATOR)
    .or(AllowedCallers::ACCEPT_EXPIRED);
/// Managers only. Expired certificates are accepted, so that a cluster can restart after being off for longer
/// than their lifetime.
const RAFT: AllowedCallers = AllowedCallers::MANAGER
    .or(AllowedCallers::ACCEPT_EXPIRED)
    .or(AllowedCallers::ACCEPT_UNKNOWN);

/// The rules for all methods. Must be sorted by method path, because lookup is a binary search.
pub const ACCESS_RULES: &[AccessRule] = &[
    rule("/shoal.v1.Ca/GetRootCa", AllowedCallers::ANYONE),
    rule("/shoal.v1.Ca/IssueCertificate", AllowedCallers::ANYONE),
    rule("/shoal.v1.Ca/JoinRaft", AllowedCallers::MANAGER),
    rule("/shoal.v1.Ca/LeaveRaft", AllowedCallers::MANAGER),
    rule("/shoal.v1.Ca/RenewCertificate", RENEW),
    rule("/shoal.v1.Control/Autolock", OPERATORS),
    rule("/shoal.v1.Control/BackupCluster", OPERATORS),
    rule("/shoal.v1.Control/BackupVolume", OPERATORS),
    rule("/shoal.v1.Control/CreateConfig", OPERATORS),
    rule("/shoal.v1.Control/CreateNetwork", OPERATORS),
    rule("/shoal.v1.Control/CreateSecret", OPERATORS),
    rule("/shoal.v1.Control/CreateService", OPERATORS),
    rule("/shoal.v1.Control/DeployStack", OPERATORS),
    rule("/shoal.v1.Control/DiagnoseNetwork", OPERATORS),
    rule("/shoal.v1.Control/Exec", OPERATORS),
    rule("/shoal.v1.Control/FinishUpgrade", OPERATORS),
    rule("/shoal.v1.Control/GetClusterStatus", OPERATORS),
    rule("/shoal.v1.Control/GetConfig", OPERATORS),
    rule("/shoal.v1.Control/GetExplanation", OPERATORS),
    rule("/shoal.v1.Control/GetJoinToken", OPERATORS),
    rule("/shoal.v1.Control/GetNetwork", OPERATORS),
    rule("/shoal.v1.Control/GetNode", OPERATORS),
    rule("/shoal.v1.Control/GetSecret", OPERATORS),
    rule("/shoal.v1.Control/GetService", OPERATORS),
    rule("/shoal.v1.Control/GetStack", OPERATORS),
    rule("/shoal.v1.Control/GetStackRevision", OPERATORS),
    rule("/shoal.v1.Control/GetTask", OPERATORS),
    rule("/shoal.v1.Control/InspectImage", OPERATORS),
    rule("/shoal.v1.Control/ListConfigs", OPERATORS),
    rule("/shoal.v1.Control/ListNetworks", OPERATORS),
    rule("/shoal.v1.Control/ListNodes", OPERATORS),
    rule("/shoal.v1.Control/ListRegistries", OPERATORS),
    rule("/shoal.v1.Control/ListRevisions", OPERATORS),
    rule("/shoal.v1.Control/ListSecrets", OPERATORS),
    rule("/shoal.v1.Control/ListServices", OPERATORS),
    rule("/shoal.v1.Control/ListStacks", OPERATORS),
    rule("/shoal.v1.Control/ListTaskPages", OPERATORS),
    rule("/shoal.v1.Control/ListTasks", OPERATORS),
    rule("/shoal.v1.Control/ListVolumes", OPERATORS),
    rule("/shoal.v1.Control/LoginRegistry", OPERATORS),
    rule("/shoal.v1.Control/LogoutRegistry", OPERATORS),
    rule("/shoal.v1.Control/MeasureTasks", OPERATORS),
    rule("/shoal.v1.Control/MoveVolumes", OPERATORS),
    rule("/shoal.v1.Control/PullStack", OPERATORS),
    rule("/shoal.v1.Control/PurgeCluster", OPERATORS),
    rule("/shoal.v1.Control/ReadServiceLogs", OPERATORS),
    rule("/shoal.v1.Control/Rebalance", OPERATORS),
    rule("/shoal.v1.Control/RemoveConfig", OPERATORS),
    rule("/shoal.v1.Control/RemoveNetwork", OPERATORS),
    rule("/shoal.v1.Control/RemoveNode", OPERATORS),
    rule("/shoal.v1.Control/RemoveSecret", OPERATORS),
    rule("/shoal.v1.Control/RemoveService", OPERATORS),
    rule("/shoal.v1.Control/RemoveStack", OPERATORS),
    rule("/shoal.v1.Control/RemoveVolume", OPERATORS),
    rule("/shoal.v1.Control/ResolveImage", OPERATORS),
    rule("/shoal.v1.Control/RestartStack", OPERATORS),
    rule("/shoal.v1.Control/RestoreVolume", OPERATORS),
    rule("/shoal.v1.Control/ResumeScheduling", OPERATORS),
    rule("/shoal.v1.Control/RollbackService", OPERATORS),
    rule("/shoal.v1.Control/RollbackStack", OPERATORS),
    rule("/shoal.v1.Control/RotateCa", OPERATORS),
    rule("/shoal.v1.Control/ScaleServices", OPERATORS),
    rule("/shoal.v1.Control/SendImage", OPERATORS),
    rule("/shoal.v1.Control/Simulate", OPERATORS),
    rule("/shoal.v1.Control/SteerService", OPERATORS),
    rule("/shoal.v1.Control/StopStack", OPERATORS),
    rule("/shoal.v1.Control/UpdateCluster", OPERATORS),
    rule("/shoal.v1.Control/UpdateNode", OPERATORS),
    rule("/shoal.v1.Control/UpdateService", OPERATORS),
    rule("/shoal.v1.Control/UploadBlob", OPERATORS),
    rule("/shoal.v1.Control/Watch", OPERATORS),
    rule("/shoal.v1.Dispatcher/Bulk", AllowedCallers::AGENT),
    rule("/shoal.v1.Dispatcher/FetchContent", AllowedCallers::AGENT),
    rule("/shoal.v1.Dispatcher/Heartbeat", AllowedCallers::AGENT),
    rule("/shoal.v1.Dispatcher/Session", AllowedCallers::AGENT),
    rule("/shoal.v1.Local/Init", AllowedCallers::LOCAL),
    rule("/shoal.v1.Local/Join", AllowedCallers::LOCAL),
    rule("/shoal.v1.Local/Leave", AllowedCallers::LOCAL),
    rule("/shoal.v1.Local/Reconnect", AllowedCallers::LOCAL),
    rule("/shoal.v1.Local/Recover", AllowedCallers::LOCAL),
    rule("/shoal.v1.Local/Restore", AllowedCallers::LOCAL),
    rule("/shoal.v1.Local/Status", AllowedCallers::LOCAL),
    rule("/shoal.v1.Local/Unlock", AllowedCallers::LOCAL),
    rule("/shoal.v1.Raft/Append", RAFT),
    rule("/shoal.v1.Raft/Greet", RAFT),
    rule("/shoal.v1.Raft/InstallSnapshot", RAFT),
    rule("/shoal.v1.Raft/PreVote", RAFT),
    rule("/shoal.v1.Raft/TransferLeader", RAFT),
    rule("/shoal.v1.Raft/Vote", RAFT),
];

/// The reason why a call is denied.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum AccessDenied {
    /// The method has no rule.
    #[error("the call is not in the call table")]
    Unlisted,
    /// The method requires a certificate, and the caller has none.
    #[error("the call requires a certificate from this cluster: join with a token first")]
    Anonymous,
    /// The caller's role may not call the method.
    #[error("the call is not allowed for this role")]
    Role,
    /// The caller's certificate has expired.
    #[error("the certificate has expired and can only be used for renewal")]
    Expired,
    /// The certificate's holder is not in this manager's state.
    #[error("the certificate's holder is not yet known to this manager; retry, or use another manager")]
    Unknown,
    /// The certificate's holder was removed from the cluster.
    #[error("the certificate's holder is no longer a cluster member; join again with a token")]
    Removed,
    /// The certificate's key is not the one on record, because the role was revoked or the key was replaced.
    #[error(
        "the certificate's key does not match the recorded key: the role was revoked, or the key was \
         replaced"
    )]
    Superseded,
}

/// The status of a certificate's holder in the current cluster state.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum MembershipState {
    /// The holder is a member with this role and key.
    Current,
    /// The holder is not in the state. The certificate may be newly issued, or this manager may be lagging or
    /// have no state yet.
    Unknown,
    /// The holder was removed.
    Removed,
    /// The holder is a member, but lacks this role or has a different key.
    Superseded,
}

/// Returns the rule for a method path.
#[must_use]
pub fn find_rule(method: &str) -> Option<&'static AccessRule> {
    ACCESS_RULES
        .binary_search_by(|rule| rule.method.cmp(method))
        .ok()
        .map(|index| &ACCESS_RULES[index])
}

/// Checks whether `caller` may call `method`. Evaluates `membership` only for callers with a certificate.
///
/// # Errors
/// Returns the reason for the denial.
pub fn authorize(
    method: &str,
    caller: &Caller,
    membership: impl FnOnce() -> MembershipState,
) -> Result<(), AccessDenied> {
    let allow = find_rule(method).ok_or(AccessDenied::Unlisted)?.allow;
    match caller.principal {
        Principal::Local { .. } if allow.contains(AllowedCallers::LOCAL) && caller.forwarded_by.is_none() => {
            Ok(())
        }
        Principal::Local { .. }
            if allow.contains(AllowedCallers::HOST) || allow.contains(AllowedCallers::ANYONE) =>
        {
            Ok(())
        }
        Principal::Local { .. } => Err(AccessDenied::Role),
        Principal::Anonymous if allow.contains(AllowedCallers::ANYONE) => Ok(()),
        Principal::Anonymous => Err(AccessDenied::Anonymous),
        Principal::Member(identity) => {
            let role = match identity.role() {
                Role::Worker => AllowedCallers::AGENT,
                Role::Manager => AllowedCallers::MANAGER,
                Role::Operator => AllowedCallers::OPERATOR,
            };
            if !allow.contains(role) && !allow.contains(AllowedCallers::ANYONE) {
                return Err(AccessDenied::Role);
            }
            // Only node keys are on record, so an expired operator certificate is never accepted.
            let allow = match identity.node() {
                Some(_) => allow,
                None => allow.without(AllowedCallers::ACCEPT_EXPIRED),
            };
            authorize_member(allow, caller.validity, membership())
        }
    }
}

/// Checks the expiry and membership of a caller whose role is allowed. A removed member is denied even the
/// methods that are open to anyone.
fn authorize_member(
    allow: AllowedCallers,
    validity: Validity,
    membership: MembershipState,
) -> Result<(), AccessDenied> {
    if validity == Validity::Expired
        && !allow.contains(AllowedCallers::ACCEPT_EXPIRED)
        && !allow.contains(AllowedCallers::ANYONE)
    {
        return Err(AccessDenied::Expired);
    }
    match (membership, validity) {
        (MembershipState::Current, _) => Ok(()),
        (MembershipState::Removed, _) => Err(AccessDenied::Removed),
        _ if allow.contains(AllowedCallers::ANYONE) => Ok(()),
        (MembershipState::Superseded, _) => Err(AccessDenied::Superseded),
        (MembershipState::Unknown, Validity::Valid) if allow.contains(AllowedCallers::ACCEPT_UNKNOWN) => {
            Ok(())
        }
        (MembershipState::Unknown, _) => Err(AccessDenied::Unknown),
    }
}

#[cfg(test)]
mod tests;

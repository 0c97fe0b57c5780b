//! Authorization for gRPC calls. The table has one rule per method, and a method without a rule is denied.
//!
//! A call is checked against the caller's role, the certificate's expiry and the holder's membership in the
//! cluster state. Handlers add only one check that a rule cannot express: an agent may act only on its own
//! node (`OWN`).

use super::name::Role;
use super::peer::{Caller, Validity, Who};

/// The access rule for one gRPC method.
#[derive(Debug, Clone, Copy)]
pub struct Row {
    /// The method path, `/package.Service/Method`.
    pub method: &'static str,
    /// The allowed callers.
    pub allow: Allow,
}

/// A bit set of allowed callers and modifiers.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Allow(u8);

impl Allow {
    /// Any caller, even without a certificate.
    pub const ANYONE: Self = Self(1);
    /// Agents. The handler takes the node id from the certificate, or checks it with [`Caller::must_be`].
    pub const OWN: Self = Self(2);
    /// Callers with a manager certificate.
    pub const MANAGER: Self = Self(4);
    /// Callers with an operator certificate.
    pub const OPERATOR: Self = Self(8);
    /// Processes on the daemon's Unix socket. Forwarded calls are excluded.
    pub const LOCAL: Self = Self(16);
    /// Modifier: accepts a node's expired certificate if its key is the one on record.
    pub const EVEN_EXPIRED: Self = Self(32);
    /// Modifier: accepts a valid certificate even if its holder is not in this manager's state. Raft needs
    /// this, because a new manager receives its state through Raft.
    pub const BEFORE_STATE: Self = Self(64);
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
    pub const fn has(self, other: Self) -> bool {
        self.0 & other.0 == other.0
    }
}

const fn row(method: &'static str, allow: Allow) -> Row {
    Row { method, allow }
}

/// Operators with a certificate, and local processes on a manager.
const OPERATORS: Allow = Allow::OPERATOR.or(Allow::HOST);
/// Any certificate holder may renew. A node may do so after expiry, as long as its key is the one on record.
const RENEW: Allow = Allow::OWN
    .or(Allow::MANAGER)
    .or(Allow::OPERATOR)
    .or(Allow::EVEN_EXPIRED);
/// Managers only. Expired certificates are accepted, so that a cluster can restart after being off for longer
/// than their lifetime.
const RAFT: Allow = Allow::MANAGER.or(Allow::EVEN_EXPIRED).or(Allow::BEFORE_STATE);

/// The rules for all methods. Must be sorted by method path, because lookup is a binary search.
pub const TABLE: &[Row] = &[
    row("/shoal.v1.Ca/GetRootCa", Allow::ANYONE),
    row("/shoal.v1.Ca/IssueCertificate", Allow::ANYONE),
    row("/shoal.v1.Ca/JoinRaft", Allow::MANAGER),
    row("/shoal.v1.Ca/LeaveRaft", Allow::MANAGER),
    row("/shoal.v1.Ca/RenewCertificate", RENEW),
    row("/shoal.v1.Control/Autolock", OPERATORS),
    row("/shoal.v1.Control/BackupCluster", OPERATORS),
    row("/shoal.v1.Control/BackupVolume", OPERATORS),
    row("/shoal.v1.Control/CreateConfig", OPERATORS),
    row("/shoal.v1.Control/CreateNetwork", OPERATORS),
    row("/shoal.v1.Control/CreateSecret", OPERATORS),
    row("/shoal.v1.Control/CreateService", OPERATORS),
    row("/shoal.v1.Control/DeployStack", OPERATORS),
    row("/shoal.v1.Control/DiagnoseNetwork", OPERATORS),
    row("/shoal.v1.Control/Exec", OPERATORS),
    row("/shoal.v1.Control/FinishUpgrade", OPERATORS),
    row("/shoal.v1.Control/GetClusterStatus", OPERATORS),
    row("/shoal.v1.Control/GetConfig", OPERATORS),
    row("/shoal.v1.Control/GetExplanation", OPERATORS),
    row("/shoal.v1.Control/GetJoinToken", OPERATORS),
    row("/shoal.v1.Control/GetNetwork", OPERATORS),
    row("/shoal.v1.Control/GetNode", OPERATORS),
    row("/shoal.v1.Control/GetSecret", OPERATORS),
    row("/shoal.v1.Control/GetService", OPERATORS),
    row("/shoal.v1.Control/GetStack", OPERATORS),
    row("/shoal.v1.Control/GetStackRevision", OPERATORS),
    row("/shoal.v1.Control/GetTask", OPERATORS),
    row("/shoal.v1.Control/InspectImage", OPERATORS),
    row("/shoal.v1.Control/ListConfigs", OPERATORS),
    row("/shoal.v1.Control/ListNetworks", OPERATORS),
    row("/shoal.v1.Control/ListNodes", OPERATORS),
    row("/shoal.v1.Control/ListRegistries", OPERATORS),
    row("/shoal.v1.Control/ListRevisions", OPERATORS),
    row("/shoal.v1.Control/ListSecrets", OPERATORS),
    row("/shoal.v1.Control/ListServices", OPERATORS),
    row("/shoal.v1.Control/ListStacks", OPERATORS),
    row("/shoal.v1.Control/ListTaskPages", OPERATORS),
    row("/shoal.v1.Control/ListTasks", OPERATORS),
    row("/shoal.v1.Control/ListVolumes", OPERATORS),
    row("/shoal.v1.Control/LoginRegistry", OPERATORS),
    row("/shoal.v1.Control/LogoutRegistry", OPERATORS),
    row("/shoal.v1.Control/MeasureTasks", OPERATORS),
    row("/shoal.v1.Control/MoveVolumes", OPERATORS),
    row("/shoal.v1.Control/PullStack", OPERATORS),
    row("/shoal.v1.Control/PurgeCluster", OPERATORS),
    row("/shoal.v1.Control/ReadServiceLogs", OPERATORS),
    row("/shoal.v1.Control/Rebalance", OPERATORS),
    row("/shoal.v1.Control/RemoveConfig", OPERATORS),
    row("/shoal.v1.Control/RemoveNetwork", OPERATORS),
    row("/shoal.v1.Control/RemoveNode", OPERATORS),
    row("/shoal.v1.Control/RemoveSecret", OPERATORS),
    row("/shoal.v1.Control/RemoveService", OPERATORS),
    row("/shoal.v1.Control/RemoveStack", OPERATORS),
    row("/shoal.v1.Control/RemoveVolume", OPERATORS),
    row("/shoal.v1.Control/ResolveImage", OPERATORS),
    row("/shoal.v1.Control/RestartStack", OPERATORS),
    row("/shoal.v1.Control/RestoreVolume", OPERATORS),
    row("/shoal.v1.Control/ResumeScheduling", OPERATORS),
    row("/shoal.v1.Control/RollbackService", OPERATORS),
    row("/shoal.v1.Control/RollbackStack", OPERATORS),
    row("/shoal.v1.Control/RotateCa", OPERATORS),
    row("/shoal.v1.Control/ScaleServices", OPERATORS),
    row("/shoal.v1.Control/SendImage", OPERATORS),
    row("/shoal.v1.Control/Simulate", OPERATORS),
    row("/shoal.v1.Control/SteerService", OPERATORS),
    row("/shoal.v1.Control/StopStack", OPERATORS),
    row("/shoal.v1.Control/UpdateCluster", OPERATORS),
    row("/shoal.v1.Control/UpdateNode", OPERATORS),
    row("/shoal.v1.Control/UpdateService", OPERATORS),
    row("/shoal.v1.Control/UploadBlob", OPERATORS),
    row("/shoal.v1.Control/Watch", OPERATORS),
    row("/shoal.v1.Dispatcher/Bulk", Allow::OWN),
    row("/shoal.v1.Dispatcher/FetchContent", Allow::OWN),
    row("/shoal.v1.Dispatcher/Heartbeat", Allow::OWN),
    row("/shoal.v1.Dispatcher/Session", Allow::OWN),
    row("/shoal.v1.Local/Init", Allow::LOCAL),
    row("/shoal.v1.Local/Join", Allow::LOCAL),
    row("/shoal.v1.Local/Leave", Allow::LOCAL),
    row("/shoal.v1.Local/Reconnect", Allow::LOCAL),
    row("/shoal.v1.Local/Recover", Allow::LOCAL),
    row("/shoal.v1.Local/Restore", Allow::LOCAL),
    row("/shoal.v1.Local/Status", Allow::LOCAL),
    row("/shoal.v1.Local/Unlock", Allow::LOCAL),
    row("/shoal.v1.Raft/Append", RAFT),
    row("/shoal.v1.Raft/Greet", RAFT),
    row("/shoal.v1.Raft/InstallSnapshot", RAFT),
    row("/shoal.v1.Raft/PreVote", RAFT),
    row("/shoal.v1.Raft/TransferLeader", RAFT),
    row("/shoal.v1.Raft/Vote", RAFT),
];

/// The reason why a call is denied.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum Denied {
    /// The method has no rule.
    #[error("the call is not in the call table")]
    Unlisted,
    /// The method requires a certificate, and the caller has none.
    #[error("the call needs a certificate of this cluster: join with a token first")]
    Anonymous,
    /// The caller's role may not call the method.
    #[error("the call is not for this role")]
    Role,
    /// The caller's certificate has expired.
    #[error("the certificate has expired; until it is renewed, renewing is all it can do")]
    Expired,
    /// The certificate's holder is not in this manager's state.
    #[error("this manager does not know the certificate's holder yet; try again, or another manager")]
    Unknown,
    /// The certificate's holder was removed from the cluster.
    #[error("the membership of the certificate's holder has ended; join again with a token")]
    Removed,
    /// The certificate's key is not the one on record, because the role was revoked or the key was replaced.
    #[error(
        "the certificate's key is not the recorded one: the role was taken away, or the key was replaced"
    )]
    Superseded,
}

/// The status of a certificate's holder in the current cluster state.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Standing {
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
pub fn find(method: &str) -> Option<&'static Row> {
    TABLE
        .binary_search_by(|row| row.method.cmp(method))
        .ok()
        .map(|at| &TABLE[at])
}

/// Checks whether `caller` may call `method`. Evaluates `standing` only for callers with a certificate.
///
/// # Errors
/// Returns the reason for the denial.
pub fn decide(method: &str, caller: &Caller, standing: impl FnOnce() -> Standing) -> Result<(), Denied> {
    let allow = find(method).ok_or(Denied::Unlisted)?.allow;
    match caller.who {
        Who::Local { .. } if allow.has(Allow::LOCAL) && caller.via.is_none() => Ok(()),
        Who::Local { .. } if allow.has(Allow::HOST) || allow.has(Allow::ANYONE) => Ok(()),
        Who::Local { .. } => Err(Denied::Role),
        Who::Anonymous if allow.has(Allow::ANYONE) => Ok(()),
        Who::Anonymous => Err(Denied::Anonymous),
        Who::Member(identity) => {
            let role = match identity.role() {
                Role::Worker => Allow::OWN,
                Role::Manager => Allow::MANAGER,
                Role::Operator => Allow::OPERATOR,
            };
            if !allow.has(role) && !allow.has(Allow::ANYONE) {
                return Err(Denied::Role);
            }
            // Only node keys are on record, so an expired operator certificate is never accepted.
            let allow = match identity.node() {
                Some(_) => allow,
                None => allow.without(Allow::EVEN_EXPIRED),
            };
            decide_member(allow, caller.validity, standing())
        }
    }
}

fn decide_member(allow: Allow, validity: Validity, standing: Standing) -> Result<(), Denied> {
    if validity == Validity::Expired && !allow.has(Allow::EVEN_EXPIRED) && !allow.has(Allow::ANYONE) {
        return Err(Denied::Expired);
    }
    match (standing, validity) {
        (Standing::Current, _) => Ok(()),
        (Standing::Removed, _) => Err(Denied::Removed),
        _ if allow.has(Allow::ANYONE) => Ok(()),
        (Standing::Superseded, _) => Err(Denied::Superseded),
        (Standing::Unknown, Validity::Valid) if allow.has(Allow::BEFORE_STATE) => Ok(()),
        (Standing::Unknown, _) => Err(Denied::Unknown),
    }
}

#[cfg(test)]
#[path = "call_table_test.rs"]
mod tests;

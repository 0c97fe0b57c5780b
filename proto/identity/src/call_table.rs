//! Authorization for gRPC calls. The table has one rule per method, and a method without a rule is denied.
//!
//! A call is checked against the kind of caller, the certificate's expiry, the holder's membership in the
//! cluster state and, for an operator, its role. Handlers add only the checks that depend on the object: an agent
//! may act only on its own node, and a deployer only on its own stacks.
//!
//! An operator is a person or program that uses the `Control` API. A named operator has a record with its
//! role in the cluster state. An agent that relays a call from one of its Docker API sockets is checked as an
//! operator too.

use shoal_proto::object::operator::OperatorRole::{self, Admin, Deployer, Viewer};

use super::caller::{Caller, Principal, Validity};
use super::clock;
use super::subject::{Role, Subject};

/// The access rule for one gRPC method.
#[derive(Debug, Clone, Copy)]
pub struct AccessRule {
    /// The method path, `/package.Service/Method`.
    pub method: &'static str,
    pub allow: AllowedCallers,
    /// The weakest role with which an operator may call the method.
    pub role: OperatorRole,
    /// The name of the call in messages and in the audit log: the CLI command that makes it, if there is one.
    pub action: &'static str,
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
    pub const fn contains(self, other: Self) -> bool {
        self.0 & other.0 == other.0
    }
}

/// A rule for a method outside the `Control` service. It does not restrict an operator's role.
const fn rule(method: &'static str, allow: AllowedCallers) -> AccessRule {
    AccessRule {
        method,
        allow,
        role: Viewer,
        action: method,
    }
}

/// A rule for operators with at least `role`, and for local processes on a manager.
const fn operators(method: &'static str, role: OperatorRole, action: &'static str) -> AccessRule {
    AccessRule {
        method,
        allow: AllowedCallers::OPERATOR.or(AllowedCallers::HOST),
        role,
        action,
    }
}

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
    rule("/shoal.v1.Audit/Report", AllowedCallers::MANAGER),
    rule("/shoal.v1.Ca/GetRootCa", AllowedCallers::ANYONE),
    rule("/shoal.v1.Ca/IssueCertificate", AllowedCallers::ANYONE),
    rule("/shoal.v1.Ca/JoinRaft", AllowedCallers::MANAGER),
    rule("/shoal.v1.Ca/LeaveRaft", AllowedCallers::MANAGER),
    rule("/shoal.v1.Ca/RenewCertificate", RENEW),
    operators("/shoal.v1.Control/AcceptBackups", Deployer, "backup accept"),
    operators("/shoal.v1.Control/AddCertificate", Admin, "cert add"),
    operators("/shoal.v1.Control/AddNotifier", Admin, "notify add"),
    operators("/shoal.v1.Control/AddOperator", Admin, "operator add"),
    operators("/shoal.v1.Control/AttachNode", Admin, "network attach"),
    operators("/shoal.v1.Control/Autolock", Admin, "cluster unlock-key"),
    operators("/shoal.v1.Control/BackupCluster", Admin, "cluster backup"),
    operators("/shoal.v1.Control/BackupVolume", Admin, "volume backup"),
    operators(
        "/shoal.v1.Control/ControlServiceRelease",
        Deployer,
        "service promote or abort",
    ),
    operators(
        "/shoal.v1.Control/ControlStackRelease",
        Deployer,
        "stack promote or abort",
    ),
    operators("/shoal.v1.Control/CreateConfig", Deployer, "config create"),
    operators("/shoal.v1.Control/CreateNetwork", Deployer, "network create"),
    operators("/shoal.v1.Control/CreateSecret", Deployer, "secret create"),
    operators("/shoal.v1.Control/CreateService", Deployer, "service create"),
    operators("/shoal.v1.Control/DeployStack", Deployer, "stack deploy"),
    operators("/shoal.v1.Control/DiagnoseNetwork", Viewer, "network doctor"),
    operators("/shoal.v1.Control/Exec", Deployer, "exec"),
    operators("/shoal.v1.Control/FinishUpgrade", Admin, "cluster upgrade"),
    operators("/shoal.v1.Control/GetBackupUrl", Admin, "backup download"),
    operators("/shoal.v1.Control/GetClusterStatus", Viewer, "cluster status"),
    operators("/shoal.v1.Control/GetConfig", Viewer, "config inspect"),
    operators("/shoal.v1.Control/GetExplanation", Viewer, "why"),
    operators("/shoal.v1.Control/GetHealthLog", Viewer, "ui"),
    operators("/shoal.v1.Control/GetHostUsage", Viewer, "ui"),
    operators("/shoal.v1.Control/GetIngress", Viewer, "ingress status"),
    operators("/shoal.v1.Control/GetJoinToken", Admin, "cluster join-token"),
    operators("/shoal.v1.Control/GetNetwork", Viewer, "network inspect"),
    operators("/shoal.v1.Control/GetNode", Viewer, "node inspect"),
    operators("/shoal.v1.Control/GetSecret", Viewer, "secret inspect"),
    operators("/shoal.v1.Control/GetService", Viewer, "service inspect"),
    operators("/shoal.v1.Control/GetStack", Viewer, "stack inspect"),
    operators("/shoal.v1.Control/GetStackRevision", Viewer, "stack history"),
    operators("/shoal.v1.Control/GetTask", Viewer, "task inspect"),
    operators("/shoal.v1.Control/InspectImage", Deployer, "image inspect"),
    operators("/shoal.v1.Control/ListAuditRecords", Admin, "audit"),
    operators("/shoal.v1.Control/ListBackupSeries", Viewer, "backup status"),
    operators("/shoal.v1.Control/ListBackupTargets", Viewer, "backup target ls"),
    operators("/shoal.v1.Control/ListBackups", Viewer, "backup ls"),
    operators("/shoal.v1.Control/ListCertificates", Viewer, "cert ls"),
    operators("/shoal.v1.Control/ListConfigs", Viewer, "config ls"),
    operators("/shoal.v1.Control/ListDockerServices", Viewer, "service ls"),
    operators("/shoal.v1.Control/ListDockerTasks", Viewer, "service ps"),
    operators("/shoal.v1.Control/ListNetworks", Viewer, "network ls"),
    operators("/shoal.v1.Control/ListNodes", Viewer, "node ls"),
    operators("/shoal.v1.Control/ListNotifiers", Viewer, "notify ls"),
    operators("/shoal.v1.Control/ListOperators", Admin, "operator ls"),
    operators("/shoal.v1.Control/ListRegistries", Viewer, "registry ls"),
    operators("/shoal.v1.Control/ListRevisions", Viewer, "service history"),
    operators("/shoal.v1.Control/ListRoutes", Viewer, "route ls"),
    operators("/shoal.v1.Control/ListSecrets", Viewer, "secret ls"),
    operators("/shoal.v1.Control/ListServices", Viewer, "service ls"),
    operators("/shoal.v1.Control/ListStacks", Viewer, "stack ls"),
    operators("/shoal.v1.Control/ListTaskPages", Viewer, "service ps"),
    operators("/shoal.v1.Control/ListTasks", Viewer, "service ps"),
    operators("/shoal.v1.Control/ListVolumes", Viewer, "volume ls"),
    operators("/shoal.v1.Control/LoginRegistry", Admin, "registry login"),
    operators("/shoal.v1.Control/LogoutRegistry", Admin, "registry logout"),
    operators("/shoal.v1.Control/MeasureTasks", Viewer, "top"),
    operators("/shoal.v1.Control/MoveVolumes", Admin, "volume move"),
    operators("/shoal.v1.Control/OpenTaskStream", Deployer, "port-forward or cp"),
    operators("/shoal.v1.Control/OrderCertificate", Admin, "cert renew"),
    operators("/shoal.v1.Control/PullStack", Deployer, "stack pull"),
    operators("/shoal.v1.Control/PurgeCluster", Admin, "cluster purge"),
    operators(
        "/shoal.v1.Control/PutBackupTarget",
        Admin,
        "backup target add or update",
    ),
    operators("/shoal.v1.Control/ReadAccessLog", Deployer, "ingress logs"),
    operators("/shoal.v1.Control/ReadServiceLogs", Deployer, "service logs"),
    operators("/shoal.v1.Control/Rebalance", Admin, "rebalance"),
    operators("/shoal.v1.Control/RelabelConfig", Deployer, "config update"),
    operators("/shoal.v1.Control/RelabelSecret", Deployer, "secret update"),
    operators("/shoal.v1.Control/RemoveBackupTarget", Admin, "backup target rm"),
    operators("/shoal.v1.Control/RemoveCertificate", Admin, "cert rm"),
    operators("/shoal.v1.Control/RemoveConfig", Deployer, "config rm"),
    operators("/shoal.v1.Control/RemoveNetwork", Deployer, "network rm"),
    operators("/shoal.v1.Control/RemoveNode", Admin, "node rm"),
    operators("/shoal.v1.Control/RemoveNotifier", Admin, "notify rm"),
    operators("/shoal.v1.Control/RemoveSecret", Deployer, "secret rm"),
    operators("/shoal.v1.Control/RemoveService", Deployer, "service rm"),
    operators("/shoal.v1.Control/RemoveStack", Deployer, "stack rm"),
    operators("/shoal.v1.Control/RemoveVolume", Deployer, "volume rm"),
    operators("/shoal.v1.Control/ReplaceOperatorToken", Admin, "operator token"),
    operators("/shoal.v1.Control/ResolveImage", Deployer, "image resolve"),
    operators("/shoal.v1.Control/RestartStack", Deployer, "stack restart"),
    operators("/shoal.v1.Control/RestoreVolume", Deployer, "volume restore"),
    operators("/shoal.v1.Control/ResumeScheduling", Admin, "cluster resume"),
    operators("/shoal.v1.Control/RevokeOperator", Admin, "operator revoke"),
    operators("/shoal.v1.Control/RollbackService", Deployer, "service rollback"),
    operators("/shoal.v1.Control/RollbackStack", Deployer, "stack rollback"),
    operators("/shoal.v1.Control/RotateCa", Admin, "cluster ca --rotate"),
    operators("/shoal.v1.Control/ScaleServices", Deployer, "service scale"),
    operators("/shoal.v1.Control/SendImage", Deployer, "image send"),
    operators("/shoal.v1.Control/Simulate", Viewer, "simulate"),
    operators("/shoal.v1.Control/StartBackup", Deployer, "backup run"),
    operators("/shoal.v1.Control/SteerJob", Deployer, "job run"),
    operators("/shoal.v1.Control/SteerService", Deployer, "service update"),
    operators("/shoal.v1.Control/StopStack", Deployer, "stack stop"),
    operators("/shoal.v1.Control/TestNotifier", Admin, "notify test"),
    operators("/shoal.v1.Control/UpdateCluster", Admin, "cluster update"),
    operators("/shoal.v1.Control/UpdateIngress", Admin, "ingress update"),
    operators("/shoal.v1.Control/UpdateNode", Admin, "node update"),
    operators("/shoal.v1.Control/UpdateOperator", Admin, "operator update"),
    operators("/shoal.v1.Control/UpdateService", Deployer, "service update"),
    operators(
        "/shoal.v1.Control/UploadBlob",
        Deployer,
        "secret or config upload",
    ),
    operators("/shoal.v1.Control/UseVolumes", Admin, "volume use"),
    operators("/shoal.v1.Control/Watch", Viewer, "events"),
    operators("/shoal.v1.Control/WhoAmI", Viewer, "operator whoami"),
    rule("/shoal.v1.Dispatcher/Bulk", AllowedCallers::AGENT),
    rule("/shoal.v1.Dispatcher/CopyImage", AllowedCallers::AGENT),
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
    #[error("the certificate has expired or is not valid yet, and can only be used for renewal")]
    Expired,
    /// The certificate's holder is not in this manager's state.
    #[error("the certificate's holder is not yet known to this manager; retry, or use another manager")]
    Unknown,
    #[error("the certificate's holder is no longer a cluster member; join again with a token")]
    Removed,
    /// The certificate's key is not the one on record, because the role was revoked or the key was replaced.
    #[error(
        "the certificate's key does not match the recorded key: the role was revoked, or the key was \
         replaced"
    )]
    Superseded,
    /// The operator's role is too weak for the method.
    #[error("it needs the {0} role")]
    NeedsRole(OperatorRole),
    #[error("its access has expired; an admin can extend it with `shoal operator update NAME --expires 90d`")]
    AccessExpired,
    /// The cluster was restored, and the operator may have been revoked after the backup.
    #[error(
        "the cluster was restored from a backup; an admin, or root on a manager, must first run `shoal operator update \
         NAME --confirm`"
    )]
    Unconfirmed,
    /// The operator lost some of its rights while the call was running.
    #[error("its rights were reduced while the call was running; run the command again")]
    RightsReduced,
    /// An agent forwarded the call from a Docker API socket that has no rights.
    #[error(
        "its Docker API socket needs a manager node, or a running task with `x-shoal.docker_api: read-only`"
    )]
    DockerSocket,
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
    /// The holder is an operator from before a restore, whom no admin has confirmed.
    Unconfirmed,
}

/// Returns the rule for a method path.
pub fn find_rule(method: &str) -> Option<&'static AccessRule> {
    ACCESS_RULES
        .binary_search_by(|rule| rule.method.cmp(method))
        .ok()
        .map(|index| &ACCESS_RULES[index])
}

/// Checks whether `caller` may call `method`. Evaluates `membership` only for callers with a certificate.
///
/// Returns the reason for the denial.
pub fn authorize(
    method: &str,
    caller: &Caller,
    membership: impl FnOnce() -> MembershipState,
) -> Result<(), AccessDenied> {
    let rule = find_rule(method).ok_or(AccessDenied::Unlisted)?;
    let allow = rule.allow;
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
            let caller_kind = match identity.role() {
                Role::Worker if caller.docker_socket.is_some() => AllowedCallers::OPERATOR,
                Role::Worker => AllowedCallers::AGENT,
                Role::Manager => AllowedCallers::MANAGER,
                Role::Operator => AllowedCallers::OPERATOR,
            };
            if !allow.contains(caller_kind) && !allow.contains(AllowedCallers::ANYONE) {
                return Err(AccessDenied::Role);
            }
            // An operator's expired certificate is never accepted, because its key may not be on record.
            let allow = match identity.node() {
                Some(_) => allow,
                None => allow.without(AllowedCallers::ACCEPT_EXPIRED),
            };
            authorize_member(allow, caller.validity, membership())?;
            authorize_operator(rule, caller, identity.subject)
        }
    }
}

/// Checks the role and the expiry that the state records for an operator. A caller without a record is a node
/// or an operator that joined with the shared token, and passes. A named operator and a Docker API socket
/// must have a record.
fn authorize_operator(rule: &AccessRule, caller: &Caller, subject: Subject) -> Result<(), AccessDenied> {
    match &caller.operator {
        _ if rule.allow.contains(AllowedCallers::ANYONE) => Ok(()),
        None if caller.docker_socket.is_some() => Err(AccessDenied::DockerSocket),
        None if matches!(subject, Subject::NamedOperator(_)) => Err(AccessDenied::Unknown),
        None => Ok(()),
        Some(operator) if operator.expires_at.is_some_and(|at| at <= clock::now()) => {
            Err(AccessDenied::AccessExpired)
        }
        Some(operator) if operator.rights.role < rule.role => Err(AccessDenied::NeedsRole(rule.role)),
        Some(_) => Ok(()),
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
        (MembershipState::Unconfirmed, _) => Err(AccessDenied::Unconfirmed),
        (MembershipState::Superseded, _) => Err(AccessDenied::Superseded),
        (MembershipState::Unknown, Validity::Valid) if allow.contains(AllowedCallers::ACCEPT_UNKNOWN) => {
            Ok(())
        }
        (MembershipState::Unknown, _) => Err(AccessDenied::Unknown),
    }
}

#[cfg(test)]
mod tests;

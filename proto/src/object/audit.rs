//! The records of the audit log.

use serde::{Deserialize, Serialize};

use crate::time::Timestamp;

/// One action of an operator or a node, or one rejected attempt. It never contains a secret value.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct AuditRecord {
    /// The time of the call.
    pub at: Timestamp,
    /// The caller: an operator's name or id, `local:USER`, `node NAME` or `anonymous`.
    pub operator: String,
    /// The client's IP address, or `socket:HOST` for a manager's Unix socket.
    pub source: String,
    /// The action in command-line form, such as `service scale web=3`.
    pub action: String,
    /// The objects of the action, such as `stack shop, service shop_web`.
    pub object: String,
    /// Whether the action took place.
    pub result: AuditResult,
    /// Why the call was denied or failed. Empty otherwise.
    pub reason: String,
    /// The number of calls that the record stands for. Repeated rejections are merged.
    pub count: u64,
}

/// The result of an audited call.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum AuditResult {
    /// The change was committed, or the access was allowed.
    Ok,
    /// The caller lacks the permission.
    Denied,
    /// The caller has the permission, but the cluster rejected the change.
    Failed,
}

impl AuditResult {
    /// Returns the name that the CLI and the journal use.
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::Ok => "ok",
            Self::Denied => "denied",
            Self::Failed => "failed",
        }
    }
}

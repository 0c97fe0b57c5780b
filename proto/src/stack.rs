//! A stack: services, networks, secrets and configs deployed together, in numbered revisions.

use std::collections::BTreeMap;
use std::fmt;

use serde::{Deserialize, Serialize};

use crate::content::ContentForm;
use crate::digest::Digest;
use crate::id::{RevisionId, ServiceId, StackId};
use crate::network::NetworkSpec;
use crate::object::Meta;
use crate::reason::Reason;
use crate::service::{ServiceSettings, ServiceSpec};
use crate::time::Timestamp;

/// Label with the stack's name, on all that a stack has made. Docker's own programs know it.
pub const NAMESPACE_LABEL: &str = "com.docker.stack.namespace";

/// What one deployment asks for. References inside are by name; the manager turns them into ids.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct StackSpec {
    /// The stack's name.
    pub name: String,
    /// Services with their full names.
    pub services: Vec<ServiceSpec>,
    /// Networks with their full names.
    pub networks: Vec<NetworkSpec>,
    /// Secrets with their full names.
    pub secrets: Vec<ContentSpec>,
    /// Configs with their full names.
    pub configs: Vec<ContentSpec>,
    /// What becomes of the whole when a service fails; none: back, if a service that changes asks for that itself.
    #[serde(default)]
    pub on_failure: Option<OnFailure>,
}

/// What becomes of a stack when a service of its newest deployment fails.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum OnFailure {
    /// Everything stays as it is then.
    #[default]
    Pause,
    /// All services go back to the last deployment that was good.
    Rollback,
}

/// How far a deployment has come.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Outcome {
    /// Where it stands.
    pub state: OutcomeState,
    /// Since when.
    pub since: Timestamp,
    /// The service that failed, and why.
    pub failure: Option<(String, Reason)>,
}

/// Where a deployment stands.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum OutcomeState {
    /// Its services are on their way.
    Going,
    /// All run what it asked for.
    Converged,
    /// One failed, and the others stay as they are.
    Failed,
    /// One failed, and the whole is about to go back.
    TurnsBack,
    /// The revision after it took the whole back.
    RolledBack,
}

/// A secret or config whose bytes were uploaded before.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ContentSpec {
    /// Full name.
    pub name: String,
    /// Labels.
    pub labels: BTreeMap<String, String>,
    /// Of the uploaded bytes.
    pub digest: Digest,
    /// What they are.
    #[serde(default)]
    pub form: ContentForm,
}

/// A stack as the cluster holds it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Stack {
    /// Never used again.
    pub id: StackId,
    /// Version and cause.
    pub meta: Meta,
    /// Unique, ignoring case.
    pub name: String,
    /// Oldest first; at most [`STACK_REVISIONS_MAX`] kept, and of large stacks no more than fit into
    /// [`STACK_HISTORY_BYTES_MAX`].
    pub revisions: Vec<StackRevision>,
    /// Set once it was removed and only its tasks remain.
    pub removed_at: Option<Timestamp>,
}

/// Begins the failure reason of a deploy that an operator abandoned with `service rollback`. The operator's name follows.
pub const ROLLED_BACK_BY: &str = "rolled back by ";

/// Revisions a stack remembers.
pub const STACK_REVISIONS_MAX: usize = 20;
/// Bytes of a stack with its revisions, as stored: each deployment writes all of them in one entry, beside what it changes.
pub const STACK_HISTORY_BYTES_MAX: usize = 512 * 1024;

/// One numbered deployment of a stack.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct StackRevision {
    /// Counts from 1.
    pub number: u64,
    /// When.
    pub created_at: Timestamp,
    /// By whom.
    pub by: String,
    /// What each service was to run.
    pub services: BTreeMap<ServiceId, RevisionId>,
    /// What the file asked for each service's settings: the next deployment changes only what its file changed.
    pub settings: BTreeMap<ServiceId, ServiceSettings>,
    /// The services' names, which outlive the services here.
    #[serde(default)]
    pub names: BTreeMap<ServiceId, String>,
    /// None for a deployment; else the number of the revision whose content it brought back.
    #[serde(default)]
    pub restores: Option<u64>,
    /// What becomes of the whole when a service fails.
    #[serde(default)]
    pub on_failure: OnFailure,
    /// How it went, written by the leader; none where nobody looked yet, as in revisions of old.
    #[serde(default)]
    pub outcome: Option<Outcome>,
}

impl fmt::Display for OutcomeState {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(match self {
            Self::Going => "going",
            Self::Converged => "converged",
            Self::Failed => "failed",
            Self::TurnsBack => "turns back",
            Self::RolledBack => "rolled back",
        })
    }
}

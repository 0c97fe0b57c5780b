//! Stacks. A stack is a set of services, networks, secrets and configs that are deployed together. Each
//! deployment creates a numbered stack revision.

use std::collections::BTreeMap;
use std::fmt;

use serde::{Deserialize, Serialize};

use crate::digest::Digest;
use crate::id::{RevisionId, ServiceId, StackId};
use crate::object::Meta;
use crate::object::content::ContentForm;
use crate::object::network::NetworkSpec;
use crate::object::reason::Reason;
use crate::object::service::{Service, ServiceSettings, ServiceSpec};
use crate::time::Timestamp;

/// The label that holds the stack's name on every object that the stack creates. Docker's tools use the same
/// label.
pub const NAMESPACE_LABEL: &str = "com.docker.stack.namespace";
/// The service label that records the image name as written in the Compose file.
pub const IMAGE_LABEL: &str = "com.docker.stack.image";
/// The label with the fingerprint of the local files that filled the volume of a relative path.
pub const FILLED_FROM_LABEL: &str = "io.shoal.filled-from";
/// The label that identifies the directory after which such a volume's stack was named, even once that is renamed.
pub const PROJECT_DIRECTORY_LABEL: &str = "io.shoal.project-directory";

/// The desired contents of a stack. Objects refer to each other by name, and the manager resolves the names
/// to IDs.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct StackSpec {
    pub name: String,
    /// Services with their full names.
    pub services: Vec<ServiceSpec>,
    /// Networks with their full names.
    pub networks: Vec<NetworkSpec>,
    /// Secrets with their full names.
    pub secrets: Vec<ContentSpec>,
    /// Configs with their full names.
    pub configs: Vec<ContentSpec>,
    /// The action to take if a service fails. `None` means rollback if the update policy of any changed
    /// service rolls back, and pause otherwise.
    #[serde(default)]
    pub on_failure: Option<StackFailureAction>,
}

impl StackSpec {
    /// Replaces the defaults that a cluster of this level cannot store with the defaults of that level.
    pub fn limit_to_level(&mut self, cluster_level: u32) {
        for service in &mut self.services {
            service.settings.limit_to_level(cluster_level);
        }
    }
}

/// The action to take on a stack when a service in its latest deployment fails.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename = "OnFailure")]
pub enum StackFailureAction {
    /// Leave all services as they are.
    #[default]
    Pause,
    /// Roll all services back to the last successful deployment.
    Rollback,
}

/// The progress or result of a stack deployment.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename = "Outcome")]
pub struct DeployOutcome {
    pub state: DeployState,
    /// The time at which the outcome last changed.
    pub since: Timestamp,
    /// The name of the failed service and the reason for its failure.
    pub failure: Option<(String, Reason)>,
}

impl DeployOutcome {
    /// Returns the name of the service whose new version began to crash after the deployment had converged.
    pub fn late_failure(&self) -> Option<&str> {
        let (service, _) = self.failure.as_ref()?;
        (self.state == DeployState::Converged).then_some(service.as_str())
    }
}

impl StackRevision {
    /// Returns whether the service has failed after this deployment converged, and still has the deployed version.
    pub fn has_left_crashing(&self, service: &Service) -> bool {
        self.outcome.as_ref().and_then(DeployOutcome::late_failure) == Some(service.name.as_str())
            && self.services.get(&service.id) == Some(&service.revision)
    }
}

/// Returns the advice to undo a service's latest update.
pub fn undo_advice(service: &str) -> String {
    format!("undo it with `shoal service rollback {service}`")
}

/// The state of a stack deployment.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename = "OutcomeState")]
pub enum DeployState {
    /// The services are still converging.
    #[serde(rename = "Going")]
    InProgress,
    /// All services run the deployed spec.
    Converged,
    /// A service failed, and the other services are left as they are.
    Failed,
    /// A service failed, and the stack is about to roll back.
    #[serde(rename = "TurnsBack")]
    RollingBack,
    /// The next revision rolled this deployment back.
    RolledBack,
}

/// A secret or config in a stack spec. Its data is uploaded before the deployment.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ContentSpec {
    /// The full name.
    pub name: String,
    /// User-defined labels.
    pub labels: BTreeMap<String, String>,
    /// The digest of the uploaded data.
    pub digest: Digest,
    /// Whether the data is literal or a template.
    #[serde(default)]
    pub form: ContentForm,
}

/// A stack in the cluster state.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Stack {
    /// The stack's ID. Never reused.
    pub id: StackId,
    /// The version and the cause of the last change.
    pub meta: Meta,
    /// The stack's name. Unique in the cluster, ignoring case.
    pub name: String,
    /// The deployment history, oldest first. It is limited to [`STACK_REVISIONS_MAX`] entries and to
    /// [`STACK_HISTORY_BYTES_MAX`].
    pub revisions: Vec<StackRevision>,
    /// The time of removal. A removed stack remains in the state until its tasks are gone.
    pub removed_at: Option<Timestamp>,
}

impl Stack {
    /// Returns the newest earlier revision that did not fail and is not an unfinished release. One that was superseded
    /// may never have served, so it comes after all that converged.
    pub fn default_rollback_target(&self) -> Option<&StackRevision> {
        let older = self.revisions.iter().rev().skip(1);
        let usable = older.filter(|revision| !has_failed(revision) && !is_unfinished_release(revision));
        usable.min_by_key(|revision| is_unfinished(revision))
    }
}

fn has_failed(revision: &StackRevision) -> bool {
    revision
        .outcome
        .as_ref()
        .is_some_and(|outcome| match outcome.state {
            DeployState::Failed | DeployState::RollingBack | DeployState::RolledBack => true,
            DeployState::InProgress | DeployState::Converged => outcome.late_failure().is_some(),
        })
}

fn is_unfinished(revision: &StackRevision) -> bool {
    revision.outcome.as_ref().map(|outcome| outcome.state) == Some(DeployState::InProgress)
}

/// Returns whether a revision with a canary or blue-green service was superseded before it converged. Its version
/// may never have been promoted, and a rollback must not put it live.
fn is_unfinished_release(revision: &StackRevision) -> bool {
    is_unfinished(revision) && revision.settings.values().any(|it| it.release.is_some())
}

/// The prefix of the failure reason for a deployment that an operator abandoned with `service rollback`. The
/// operator's name follows.
pub const ROLLED_BACK_BY: &str = "rolled back by ";

/// Returns whether the reason for a deploy's failure is that an operator rolled back one of its services.
pub fn is_operators_rollback(reason: &Reason) -> bool {
    matches!(reason, Reason::Operator(text) if text.starts_with(ROLLED_BACK_BY))
}

/// Maximum number of revisions that a stack retains.
pub const STACK_REVISIONS_MAX: usize = 20;
/// Maximum encoded size of a stack and its revisions, in bytes. Each deployment writes the whole history in
/// the same log entry as its changes.
pub const STACK_HISTORY_BYTES_MAX: usize = 512 * 1024;

/// One numbered deployment of a stack.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct StackRevision {
    /// The sequence number within the stack, starting at 1.
    pub number: u64,
    /// The time of the deployment.
    pub created_at: Timestamp,
    /// The name of the deployment's initiator.
    #[serde(rename = "by")]
    pub deployed_by: String,
    /// The desired revision of each service.
    pub services: BTreeMap<ServiceId, RevisionId>,
    /// Each service's settings as specified in the stack file. The next deployment keeps a manually scaled
    /// replica count if the file's count is still the one stored here.
    pub settings: BTreeMap<ServiceId, ServiceSettings>,
    /// The name of each service, retained after the service is removed.
    #[serde(default)]
    pub names: BTreeMap<ServiceId, String>,
    /// For a rollback, the number of the restored revision. `None` for a regular deployment.
    #[serde(default)]
    pub restores: Option<u64>,
    /// The action to take if a service fails.
    #[serde(default)]
    pub on_failure: StackFailureAction,
    /// The result, written by the leader. `None` until the leader evaluates the deployment, and in revisions
    /// that predate this field.
    #[serde(default)]
    pub outcome: Option<DeployOutcome>,
    /// The commit of the deployed code, as the client reported it. A rollback has that of the restored revision.
    #[serde(default)]
    pub commit: Option<GitCommit>,
}

/// The state of a Git working tree.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct GitCommit {
    /// The full hash.
    pub id: String,
    /// Whether the tree had changed or untracked files.
    pub is_dirty: bool,
}

/// Returns whether `text` is the full SHA-1 or SHA-256 hash of a Git commit.
pub fn is_commit_id(text: &str) -> bool {
    matches!(text.len(), 40 | 64) && text.bytes().all(|byte| byte.is_ascii_hexdigit())
}

impl fmt::Display for GitCommit {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:.12}{}", self.id, if self.is_dirty { "-dirty" } else { "" })
    }
}

impl fmt::Display for DeployState {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(match self {
            Self::InProgress => "in progress",
            Self::Converged => "converged",
            Self::Failed => "failed",
            Self::RollingBack => "rolling back",
            Self::RolledBack => "rolled back",
        })
    }
}

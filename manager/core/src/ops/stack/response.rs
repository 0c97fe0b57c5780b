//! The response to a stack request: the effect on each object, and the manual changes that the request
//! overwrites.

use std::collections::BTreeMap;

use shoal_proto::id::{NetworkId, StackId, VersionId};
use shoal_proto::object::Meta;
use shoal_proto::object::overlap::TaskTraits;
use shoal_proto::object::service::ServiceSpec;
use shoal_proto::time::Timestamp;

use crate::ops::ChangeKind;
use crate::state::ObjectKey;

/// The result of a stack request.
#[derive(Debug, Clone)]
pub struct StackResponse {
    pub id: StackId,
    /// The number of the stack's newest revision after the request.
    pub revision: u64,
    /// The changes in planning order, with removals last.
    pub changes: Vec<StackChange>,
    pub warnings: Vec<String>,
    /// Dry run only: the names for the ids in the returned specs.
    pub names: Option<SpecNames>,
}

/// The effect on one service, network, secret or config.
#[derive(Debug, Clone)]
pub struct StackChange {
    pub key: ObjectKey,
    /// The object's name.
    pub name: String,
    pub kind: ChangeKind,
    /// Dry run only: the service's current spec.
    pub before: Option<ServiceSpec>,
    /// Dry run only: the service's spec after the change.
    pub after: Option<ServiceSpec>,
    /// Dry run only: whether the service's tasks would be replaced.
    pub replaces_tasks: bool,
    /// Whether a canary or blue-green release would replace them. Set only in a dry run.
    pub starts_release: bool,
    /// Dry run only: whether a release would end, with all traffic on its old tasks.
    pub reverts_release: bool,
    /// Dry run only: the traits of the tasks that would be replaced.
    pub traits: TaskTraits,
    /// Not set in a dry run: the old and the new image digest, if they differ.
    pub digest: Option<(String, String)>,
    /// The operator who scaled the service since the last deployment, if that replica count is kept.
    pub scaled_by: Option<String>,
    /// Other settings that were changed since the last deployment and are reset to the file's values.
    pub reverted_settings: Vec<SettingDrift>,
    /// Metadata of a revision created since the last deployment, if this deployment reverts it.
    pub drifted_by: Option<Meta>,
}

/// A setting that was changed outside the stack's deployments.
#[derive(Debug, Clone)]
pub struct SettingDrift {
    /// The setting's name, such as `labels` or `update`.
    pub setting: String,
    /// The operator who changed it.
    pub writer: String,
    /// The time of the change.
    pub changed_at: Timestamp,
}

/// Display names for the ids in service specs.
#[derive(Debug, Clone, Default)]
pub struct SpecNames {
    /// Network names by id.
    pub networks: BTreeMap<NetworkId, String>,
    /// Secret and config version numbers by version id.
    pub versions: BTreeMap<VersionId, u64>,
}

impl StackChange {
    /// Creates a change without any optional details.
    pub fn new(key: ObjectKey, name: &str, kind: ChangeKind) -> Self {
        Self {
            key,
            name: name.to_owned(),
            kind,
            before: None,
            after: None,
            replaces_tasks: false,
            starts_release: false,
            reverts_release: false,
            traits: TaskTraits::default(),
            digest: None,
            scaled_by: None,
            reverted_settings: Vec::new(),
            drifted_by: None,
        }
    }
}

//! Response types of the stack RPCs, and their conversion from protobuf messages.
//!
//! A stack is the set of services, networks, secrets and configs of a Compose project. Its revisions are the
//! numbered records of its deploys. A service has drifted if it was changed directly after the latest one.

use std::collections::BTreeMap;

use shoal_proto::object::Cause;
use shoal_proto::object::overlap::TaskTraits;
use shoal_proto::object::service::ServiceSpec;
use shoal_proto::object::stack::{Stack, StackRevision};
use shoal_proto::time::Timestamp;
use shoal_proto::wire;

use crate::api::SpecNames;
use crate::api::types::{decode, decode_all, decode_required};

/// The result or dry-run plan of a stack deploy, rollback or restart.
#[derive(Debug, Clone, Default)]
pub struct DeployResult {
    /// The stack ID.
    pub id: String,
    /// The stack's revision number.
    pub revision: u64,
    /// The Raft index of the write.
    pub index: u64,
    /// The change to each object.
    pub changes: Vec<StackChange>,
    /// Warnings to show to the user.
    pub warnings: Vec<String>,
    /// Dry run only: display names for the IDs in the specs.
    pub names: SpecNames,
    /// Dry run of a deploy only: the nodes for the stack's volumes.
    pub volume_groups: Vec<wire::VolumeGroup>,
}

impl DeployResult {
    /// Creates a result with no list of changes, for waiting on a revision that this process did not deploy.
    pub fn from_revision(stack: &Stack, revision: u64) -> Self {
        Self {
            id: stack.id.to_string(),
            revision,
            ..Self::default()
        }
    }
}

/// The change to one object of a stack.
#[derive(Debug, Clone, Default)]
pub struct StackChange {
    /// `service`, `network`, `secret` or `config`.
    pub kind: String,
    /// The object's full name.
    pub name: String,
    /// The object's ID.
    pub id: String,
    /// `created`, `updated`, `unchanged`, `removed`, `rolled back`, `restarted`, or `relabelled` for a secret
    /// or config with unchanged data.
    pub action: String,
    /// Dry run only: the service's current spec.
    pub before: Option<ServiceSpec>,
    /// Dry run only: the service's new spec.
    pub after: Option<ServiceSpec>,
    /// Dry run only: whether the service's tasks would be replaced.
    pub replaces_tasks: bool,
    /// Whether a canary or blue-green release would replace them. Set only in a dry run.
    pub starts_release: bool,
    /// Dry run only: whether a release would end, with all traffic on its old tasks.
    pub reverts_release: bool,
    /// Dry run only: the traits of the tasks that would be replaced.
    pub traits: TaskTraits,
    /// Who scaled the service since the last deploy, if that replica count is kept.
    pub scaled_by: Option<String>,
    /// The replica count that is kept, and the count in the file.
    pub kept_replicas: Option<(u64, u64)>,
    /// Applied changes only: the old and the new replica count, if it changed.
    pub replicas: Option<(u64, u64)>,
    /// Manually changed settings that the deploy resets to the file's values, each with who changed it and
    /// when.
    pub reset_settings: BTreeMap<String, (String, Timestamp)>,
    /// Applied changes only: the image's old and new digest, if it changed.
    pub digests: Option<(String, String)>,
    /// The cause and time of a change that made the service drift from the stack's latest revision.
    pub drift: Option<(Cause, Timestamp)>,
    /// Dry run only: the number of tasks that each node would run.
    pub placements: BTreeMap<String, u64>,
    /// Dry run only: why the remaining tasks would stay pending.
    pub pending_reasons: Vec<String>,
}

impl StackChange {
    /// Returns a summary such as `created service shop_web`.
    pub fn summary(&self) -> String {
        format!("{} {} {}", self.action, self.kind, self.name)
    }
}

/// A stack revision with its service specs.
#[derive(Debug, Clone)]
pub struct StackRevisionDetail {
    pub name: String,
    /// The stack ID.
    pub id: String,
    pub revision: StackRevision,
    /// The service specs, sorted by name.
    pub services: Vec<ServiceSpec>,
    /// Services for which this revision's spec is no longer retained.
    pub pruned_services: Vec<String>,
    /// Display names for the IDs in the specs.
    pub names: SpecNames,
    /// The number of the stack's latest revision.
    pub latest: u64,
}

pub(super) fn decode_deploy_result(response: wire::StackDeployed) -> anyhow::Result<DeployResult> {
    let changes = response.changes.into_iter().map(decode_change);
    Ok(DeployResult {
        id: response.id,
        revision: response.revision,
        index: response.index,
        changes: changes.collect::<anyhow::Result<_>>()?,
        warnings: response.warnings,
        names: response.names.unwrap_or_default(),
        volume_groups: response.volume_groups,
    })
}

fn decode_change(change: wire::StackChange) -> anyhow::Result<StackChange> {
    let drifted_at = Timestamp::from_ms(change.drifted_at_ms);
    let cause = change.drifted_by.map(decode).transpose()?;
    let by_name = |setting: wire::SettingDrift| {
        let changed_at = Timestamp::from_ms(setting.changed_at_ms);
        (setting.setting, (setting.writer, changed_at))
    };
    Ok(StackChange {
        kind: change.kind,
        name: change.name,
        id: change.id,
        action: change.what,
        before: change.before.map(decode).transpose()?,
        after: change.after.map(decode).transpose()?,
        replaces_tasks: change.rolls,
        starts_release: change.starts_release,
        reverts_release: change.reverts_release,
        traits: change.traits.unwrap_or_default().into(),
        scaled_by: change.scaled_by,
        kept_replicas: None,
        replicas: None,
        reset_settings: change.set_back.into_iter().map(by_name).collect(),
        digests: change.digest.map(|digest| (digest.before, digest.after)),
        drift: cause.map(|cause| (cause, drifted_at)),
        placements: change.places,
        pending_reasons: change.waits,
    })
}

pub(super) fn revision_detail(response: wire::StackRevisionDetail) -> anyhow::Result<StackRevisionDetail> {
    Ok(StackRevisionDetail {
        name: response.name,
        id: response.id,
        revision: decode_required(response.revision, "revision")?,
        services: decode_all(response.services)?,
        pruned_services: response.lost,
        names: response.names.unwrap_or_default(),
        latest: response.newest,
    })
}

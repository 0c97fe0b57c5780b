//! What is told of an order about a stack: what it does to each thing, and what it takes back of what others did.

use std::collections::BTreeMap;

use shoal_proto::id::{NetworkId, StackId, VersionId};
use shoal_proto::object::Meta;
use shoal_proto::service::ServiceSpec;
use shoal_proto::time::Timestamp;

use crate::plan::Done;
use crate::state::ObjectKey;

/// The whole answer.
#[derive(Debug, Clone)]
pub struct StackDeployed {
    /// The stack.
    pub id: StackId,
    /// Its newest revision once this is done.
    pub revision: u64,
    /// In the order in which they were planned; what goes is last.
    pub changes: Vec<StackChange>,
    /// What else whoever asked should know.
    pub warnings: Vec<String>,
    /// Of a plan alone: what the ids in its specs stand for.
    pub names: Option<SpecNames>,
}

/// What happens to one service, network, secret or config.
#[derive(Debug, Clone)]
pub struct StackChange {
    /// Which.
    pub key: ObjectKey,
    /// Its name.
    pub name: String,
    /// What.
    pub what: Done,
    /// Of a plan alone: the service as it is.
    pub before: Option<ServiceSpec>,
    /// Of a plan alone: as it would be.
    pub after: Option<ServiceSpec>,
    /// Of a plan alone: its tasks would be replaced.
    pub rolls: bool,
    /// Of an outcome alone: the digests of its image before and after, where they differ.
    pub digest: Option<(String, String)>,
    /// Who scaled it since the last deployment, where that number stays.
    pub scaled_by: Option<String>,
    /// Other settings that somebody changed since, and that are as the file says again.
    pub set_back: Vec<SettingDrift>,
    /// Of the revision that somebody made since, where that is taken back.
    pub drifted_by: Option<Meta>,
}

/// A setting that was changed beside the deployments of its stack.
#[derive(Debug, Clone)]
pub struct SettingDrift {
    /// `labels`, `update`, …
    pub setting: String,
    /// By whom.
    pub writer: String,
    /// When.
    pub changed_at: Timestamp,
}

/// What ids inside of specs stand for.
#[derive(Debug, Clone, Default)]
pub struct SpecNames {
    /// Their names.
    pub networks: BTreeMap<NetworkId, String>,
    /// Their numbers among the versions of that secret or config.
    pub versions: BTreeMap<VersionId, u64>,
}

impl StackChange {
    /// With nothing more to tell.
    #[must_use]
    pub fn new(key: ObjectKey, name: &str, what: Done) -> Self {
        Self {
            key,
            name: name.to_owned(),
            what,
            before: None,
            after: None,
            rolls: false,
            digest: None,
            scaled_by: None,
            set_back: Vec::new(),
            drifted_by: None,
        }
    }
}

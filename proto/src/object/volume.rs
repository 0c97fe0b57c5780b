//! Data on one node. A volume record pins the tasks that use a local volume or a host path to the node that holds it.

mod copy;

use std::path::Path;

use serde::{Deserialize, Serialize};

use crate::id::{NodeId, ServiceId, VolumeId};
use crate::object::Meta;
use crate::object::data::DataOrigin;
use crate::time::Timestamp;

pub use copy::{
    CopyIdentity, CopyMark, CopyProblem, CopyRecord, CopyStage, ExpectedCopy, FILLED, FoundCopy, InvalidMark,
    OtherCopy,
};

/// A local volume or a host path on one node. The leader creates the record when it first places a task that uses it,
/// or when a task has written to an anonymous volume.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Volume {
    /// The record's ID. Never reused.
    pub id: VolumeId,
    /// The version and the cause of the last change.
    pub meta: Meta,
    /// The volume's name in the node's Engine. For a host path it is `OWNER:PATH`, with the stack or the service as the owner.
    pub name: String,
    /// The node that holds the data.
    pub node: NodeId,
    /// The service that owns the data. A global service has one record per node.
    pub service: ServiceId,
    /// The time at which a backup was last restored into the volume on this node.
    #[serde(default)]
    pub restored_at: Option<Timestamp>,
    /// A move to another node that is in progress or has failed.
    #[serde(default)]
    pub relocation: Option<Relocation>,
    /// The identity of the copy on `node`. Read it with [`Volume::copy_record`].
    #[serde(default)]
    pub copy: Option<CopyRecord>,
    /// Set for an anonymous volume and for a host path.
    #[serde(default)]
    pub origin: Option<DataOrigin>,
    /// Whether the record was made for a task that has yet to start, so that there is no data to stay with.
    #[serde(default)]
    pub is_unused: bool,
}

/// The move of a volume to another node.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Relocation {
    /// The source node.
    pub from: NodeId,
    /// The destination node.
    pub to: NodeId,
    /// Whether the source is deleted after the copy.
    pub remove_source: bool,
    /// The progress of the move.
    pub state: RelocationState,
}

/// The progress of a volume move. A successful move leaves no record.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum RelocationState {
    /// The volume's tasks stop, and then its files are copied.
    Copying,
    /// The volume is on the destination, and the source is being deleted.
    RemovingSource,
    /// The move failed with this error. The data is on [`Volume::node`].
    Failed(String),
}

/// Returns the name of the record of a host path. `owner` is the stack, or a service without one.
pub fn host_path_name(owner: &str, path: &Path) -> String {
    format!("{owner}:{}", path.components().as_path().display())
}

/// Returns the host path in the name of a record. The name of a volume has no colon.
pub fn host_path_in(name: &str) -> Option<&str> {
    name.split_once(':')
        .map(|(_, path)| path)
        .filter(|path| path.starts_with('/'))
}

/// Returns whether a volume's name has the form that the Engine gives to an anonymous one.
pub fn is_generated_name(name: &str) -> bool {
    name.len() == 64 && name.bytes().all(|byte| byte.is_ascii_hexdigit())
}

/// Names the data of a record in a message, as in `volume shop_db` or `host path /srv/db`.
pub fn describe_data(name: &str) -> String {
    host_path_in(name).map_or_else(|| format!("volume {name}"), |path| format!("host path {path}"))
}

impl Volume {
    /// Creates a record for a volume that has not been restored or moved.
    pub fn new(id: VolumeId, name: &str, node: NodeId, service: ServiceId) -> Self {
        Self {
            id,
            meta: Meta::default(),
            name: name.to_owned(),
            node,
            service,
            restored_at: None,
            relocation: None,
            copy: None,
            origin: None,
            is_unused: false,
        }
    }

    /// Returns the path on the host, if the record stands for one and not for a volume of the Engine.
    pub fn host_path(&self) -> Option<&str> {
        let origin = self.origin.as_ref()?;
        (!origin.storage.is_anonymous_volume()).then_some(&origin.path)
    }

    /// Returns whether nothing can have put data here: no task has started, and no restore, move or choice took place.
    pub fn is_empty(&self) -> bool {
        self.is_unused
            && self.restored_at.is_none()
            && self.relocation.is_none()
            && self.identity().since == self.id.created_at()
    }

    /// Returns the stack or service under whose name the record is found, if no template names it.
    pub fn owner(&self) -> Option<&str> {
        match self.host_path() {
            Some(_) => self.name.split(':').next(),
            None => self.origin.as_ref().map(|origin| origin.service.as_str()),
        }
    }

    /// Returns the identity of the copy. It derives from the record's ID until another one is stored.
    pub fn identity(&self) -> CopyIdentity {
        let first = CopyIdentity {
            lineage: self.id,
            data: self.id,
            since: self.id.created_at(),
        };
        self.copy.as_ref().map_or(first, |copy| copy.identity)
    }

    /// Returns the stored record of the copy, or else that of a copy that has yet to be created or adopted.
    pub fn copy_record(&self) -> CopyRecord {
        self.copy
            .clone()
            .unwrap_or_else(|| CopyRecord::new(self.identity(), CopyStage::New))
    }

    /// Returns the reason why no task may start on this copy, as of the nodes' last reports.
    pub fn problem(&self) -> Option<CopyProblem> {
        let copy = self.copy.as_ref()?;
        copy.problem
            .or(copy.expected().is_disputed.then_some(CopyProblem::Stale))
    }

    /// Returns whether the services last used other copies of this name, and not this one.
    pub fn is_spare(&self) -> bool {
        self.copy.as_ref().is_some_and(|copy| copy.is_spare)
    }

    /// Returns the name by which templates mount the volume. It may have placeholders.
    pub fn mounted_as(&self) -> &str {
        let template = self.copy.as_ref().and_then(|copy| copy.template.as_deref());
        template.unwrap_or(&self.name)
    }

    /// Returns the move that is currently copying this volume, if any. No task may use the volume during the
    /// copy.
    pub fn copying(&self) -> Option<&Relocation> {
        self.relocation
            .as_ref()
            .filter(|relocation| relocation.state == RelocationState::Copying)
    }
}

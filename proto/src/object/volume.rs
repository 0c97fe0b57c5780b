//! Named local volumes. A volume record pins the tasks that use the volume to the node that holds its data.

use serde::{Deserialize, Serialize};

use crate::id::{NodeId, ServiceId, VolumeId};
use crate::object::Meta;
use crate::time::Timestamp;

/// A named local volume on one node. The leader creates the record when it first places a task that uses the
/// volume.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Volume {
    /// The record's ID. Never reused.
    pub id: VolumeId,
    /// The version and the cause of the last change.
    pub meta: Meta,
    /// The volume's name in the node's Engine.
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
        }
    }

    /// Returns the move that is currently copying this volume, if any. No task may use the volume during the
    /// copy.
    pub fn copying(&self) -> Option<&Relocation> {
        self.relocation
            .as_ref()
            .filter(|relocation| relocation.state == RelocationState::Copying)
    }
}

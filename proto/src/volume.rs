//! A named local volume and the node that holds it: what binds a task to a node.

use serde::{Deserialize, Serialize};

use crate::id::{NodeId, ServiceId, VolumeId};
use crate::object::Meta;
use crate::time::Timestamp;

/// Made by the leader when it first places a task with a named local volume.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Volume {
    /// Never used again.
    pub id: VolumeId,
    /// Version and cause.
    pub meta: Meta,
    /// Name on the node's Engine.
    pub name: String,
    /// The node that holds the data.
    pub node: NodeId,
    /// The service whose data it is; global services have one per node.
    pub service: ServiceId,
    /// When a backup was last brought to it there.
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
    /// How far the move is.
    pub state: RelocationState,
}

/// How far the move of a volume is. A move that succeeds leaves no record.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum RelocationState {
    /// The volume's tasks stop, and then its files are copied.
    Copying,
    /// The volume is on the destination, and the source is being deleted.
    RemovingSource,
    /// The move ended with this error. [`Volume::node`] is where the data is.
    Failed(String),
}

impl Volume {
    /// One that no backup was brought to.
    #[must_use]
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

    /// The move that is copying this volume now. No task may use the volume meanwhile.
    #[must_use]
    pub fn copying(&self) -> Option<&Relocation> {
        self.relocation
            .as_ref()
            .filter(|relocation| relocation.state == RelocationState::Copying)
    }
}

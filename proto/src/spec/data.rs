//! Marks that change the way in which Shoal treats the data at a path of a service's containers.

use std::fmt;
use std::str::FromStr;

use serde::{Deserialize, Serialize};

use crate::value::InvalidValue;

/// An operator's statement about the data at one path.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct DataMark {
    /// The absolute path in the container.
    pub path: String,
    pub scope: DataScope,
}

/// What marked data belongs to. No scope ties a service to a node.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum DataScope {
    /// An anonymous volume that is discarded with its task, such as a cache.
    Scratch,
    /// A host path of which each node has its own, such as a directory of logs.
    PerNode,
    /// A host path that is the same storage on every node.
    Shared,
}

impl fmt::Display for DataScope {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Scratch => "scratch",
            Self::PerNode => "per-node",
            Self::Shared => "shared",
        })
    }
}

impl FromStr for DataScope {
    type Err = InvalidValue;

    fn from_str(text: &str) -> Result<Self, InvalidValue> {
        let mut scopes = [Self::Scratch, Self::PerNode, Self::Shared].into_iter();
        let scope = scopes.find(|scope| scope.to_string() == text);
        scope.ok_or_else(|| {
            InvalidValue(format!(
                "invalid value {text:?}; expected scratch, per-node or shared"
            ))
        })
    }
}

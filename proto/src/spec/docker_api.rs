//! The stored types of the Docker API: a task's access to it, and the record of a service's last write through it.
//!
//! By default, a task that mounts the Engine's socket on a manager gets Shoal's Docker API there, as it would get
//! Swarm's. On a worker it gets the plain Engine. A read-only mount is limited to reading on either.

use std::fmt;
use std::path::Path;
use std::str::FromStr;

use serde::{Deserialize, Serialize};

use crate::spec::container::Mount;
use crate::time::Timestamp;
use crate::value::InvalidValue;

/// The usual path of the Engine's socket, on a host and in a container.
pub const ENGINE_SOCKET: &str = "/var/run/docker.sock";

/// The network names that every Engine reserves.
pub const ENGINE_NETWORKS: [&str; 4] = ["bridge", "default", "host", "none"];

/// Identifies an agent's socket for root on the host. Its other sockets are identified by their task's id.
pub const HOST_SOCKET_ID: &str = "host";

/// A task's access to the Docker API, if it differs from the default (`x-shoal.docker_api`).
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum DockerApi {
    /// A mount of the Engine's socket reaches the plain Engine, also on a manager.
    Off,
    /// On any node, the task gets a socket with the viewer role and without access to the Engine.
    ReadOnly,
    /// Like the default, but on a worker the mount also shows the node and its networks as the cluster's.
    NodeInfo,
    /// A mount of the Engine's socket can list, inspect and read logs, and nothing else. The managers set this for a
    /// read-only mount, except in a service that had such a mount with all rights.
    Limited,
    /// In a request, asks the managers to leave a read-only mount its rights. It is stored as the default.
    Unlimited,
}

/// A write of a service through the Docker API. It holds the facts that Swarm reports and Shoal does not need.
///
/// A *form* is the spelling of a spec in Docker's JSON, such as the defaults that it omits. It has no confidential
/// value, and never affects a task.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct DockerWrite {
    /// The form of the written spec.
    pub form: String,
    /// The form of the spec that it replaced. Empty if that had none.
    pub previous_form: String,
    /// Whether the write restored the previous spec.
    pub is_rollback: bool,
    /// The time of the write.
    pub at: Timestamp,
    /// The service's revision number before the write, or zero if the write created the service.
    pub revision_before: u64,
    /// The service's revision number after the write.
    pub revision_after: u64,
    /// Whether the write left a task outdated.
    pub replaces_tasks: bool,
}

const ENGINE_SOCKETS: [&str; 2] = [ENGINE_SOCKET, "/run/docker.sock"];

/// Returns whether `mount` is a bind mount of the Engine's socket, also in a spelling such as `//var/run/docker.sock`.
pub fn is_engine_socket(mount: &Mount) -> bool {
    mount
        .host_path()
        .is_some_and(|source| ENGINE_SOCKETS.map(Path::new).contains(&Path::new(source)))
}

/// Returns whether `mounts` has the Engine's socket, and only read-only.
pub fn has_read_only_socket(mounts: &[Mount]) -> bool {
    let mut sockets = mounts.iter().filter(|mount| is_engine_socket(mount)).peekable();
    sockets.peek().is_some() && sockets.all(|mount| mount.read_only)
}

/// Like [`is_engine_socket`], for the spellings that the agents of every release recognise.
pub fn is_literal_engine_socket(mount: &Mount) -> bool {
    mount
        .host_path()
        .is_some_and(|source| ENGINE_SOCKETS.contains(&source))
}

impl fmt::Display for DockerApi {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Off => "off",
            Self::ReadOnly => "read-only",
            Self::NodeInfo => "node-info",
            Self::Limited => "limited",
            Self::Unlimited => "unlimited",
        })
    }
}

impl FromStr for DockerApi {
    type Err = InvalidValue;

    fn from_str(text: &str) -> Result<Self, InvalidValue> {
        match text {
            "off" => Ok(Self::Off),
            "read-only" => Ok(Self::ReadOnly),
            "node-info" => Ok(Self::NodeInfo),
            "limited" => Ok(Self::Limited),
            _ => Err(InvalidValue(format!(
                "invalid Docker API access {text:?}; expected read-only, limited, node-info or off"
            ))),
        }
    }
}

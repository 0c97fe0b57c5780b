//! A task's access to the Docker API.
//!
//! By default, a task that mounts the Engine's socket on a manager gets Shoal's Docker API there, as it would get
//! Swarm's. On a worker it gets the plain Engine.

use std::fmt;
use std::str::FromStr;

use serde::{Deserialize, Serialize};

use crate::spec::container::{Mount, MountKind};

/// The usual path of the Engine's socket, on a host and in a container.
pub const ENGINE_SOCKET: &str = "/var/run/docker.sock";

/// Identifies an agent's socket for root on the host. Its other sockets are identified by their task's id.
pub const HOST_SOCKET_ID: &str = "host";

/// A task's access to the Docker API, if it differs from the default (`x-shoal.docker_api`).
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum DockerApi {
    /// A mount of the Engine's socket reaches the plain Engine, also on a manager.
    Off,
    /// On any node, the task gets a socket with the viewer role and without access to the Engine.
    ReadOnly,
}

/// Returns whether `mount` is a bind mount of the Engine's socket.
#[must_use]
pub fn is_engine_socket(mount: &Mount) -> bool {
    matches!(&mount.kind, MountKind::Bind { source, .. } if [ENGINE_SOCKET, "/run/docker.sock"].contains(&source.as_str()))
}

impl fmt::Display for DockerApi {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Off => "off",
            Self::ReadOnly => "read-only",
        })
    }
}

impl FromStr for DockerApi {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        match text {
            "off" => Ok(Self::Off),
            "read-only" => Ok(Self::ReadOnly),
            _ => Err(format!(
                "invalid Docker API access {text:?}; expected read-only or off"
            )),
        }
    }
}

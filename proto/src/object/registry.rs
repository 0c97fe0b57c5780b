//! Registry credentials, which the cluster stores and uses for every image pull.

use std::fmt;

use serde::{Deserialize, Serialize};

use crate::object::Meta;

/// The user name that marks the password as an OAuth identity token, as in Docker's credential helper
/// protocol.
pub const IDENTITY_TOKEN_USER: &str = "<token>";

/// The credentials for a registry. The cluster stores one set per registry host.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Registry {
    /// The version and the cause of the last change.
    pub meta: Meta,
    /// The registry host, such as `registry.example:5000` or `docker.io`.
    pub host: String,
    /// The account name.
    pub username: String,
    /// The password or token. It leaves a manager only in the encrypted Raft log, or to a node that pulls
    /// from this registry.
    pub password: String,
}

/// Returns the registry of an image reference: the first path component if it is a host, and otherwise Docker
/// Hub.
#[must_use]
pub fn registry_of(image: &str) -> &str {
    const HUB: &str = "docker.io";
    match image.split_once('/') {
        Some(("index.docker.io" | "registry-1.docker.io", _)) => HUB,
        Some((host, _)) if host.contains(['.', ':']) || host == "localhost" => host,
        _ => HUB,
    }
}

/// Omits the password, to keep it out of logs.
impl fmt::Debug for Registry {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Registry")
            .field("meta", &self.meta)
            .field("host", &self.host)
            .field("username", &self.username)
            .finish_non_exhaustive()
    }
}

//! Registry credentials. The cluster stores one for each registry, and a service keeps the one that came with its
//! deploy.

use std::fmt;
use std::sync::Arc;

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

impl Registry {
    /// Returns whether both have the same account and password.
    pub fn is_same_login(&self, other: &Self) -> bool {
        (&self.username, &self.password) == (&other.username, &other.password)
    }
}

/// A credential that belongs to one service.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ServiceCredential {
    /// The registry and the account.
    pub registry: Arc<Registry>,
    /// Whether a denied pull may try the cluster's credential. That needs the deployer's grant for the registry.
    pub may_use_cluster_credential: bool,
    /// Set once a later deploy has brought another credential. This one then pulls only the image that it was kept for.
    #[serde(default)]
    pub kept_for: Option<String>,
}

/// Returns the registry of an image reference: the first path component if it is a host, and otherwise Docker
/// Hub.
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

const DENIAL_WORDS: [&str; 4] = ["denied", "forbidden", "unauthenticated", "unauthorized"];
const DENIAL_PHRASES: [&str; 6] = [
    "authentication required",
    "authorization failed",
    "basic auth credentials",
    "invalid username",
    "not authorized",
    "or password",
];

/// Returns whether an error of a registry or the Engine reports a missing or wrong credential.
pub fn demands_login(message: &str) -> bool {
    let message = message.to_lowercase();
    // Only whole words count, because the message also has the names of hosts and images, such as `auth.docker.io`.
    let mut words = message
        .split_whitespace()
        .map(|word| word.trim_matches(|letter: char| letter.is_ascii_punctuation()));
    // Docker Hub's rate limit recommends a login, but does not reject the credential.
    !message.contains("rate limit")
        && (words.any(|word| DENIAL_WORDS.contains(&word))
            || DENIAL_PHRASES.iter().any(|phrase| message.contains(phrase)))
}

/// Returns whether a registry's error might not occur with another credential. Some hide private images as missing.
pub fn is_denial(message: &str) -> bool {
    demands_login(message) || message.to_lowercase().contains("not found")
}

#[cfg(test)]
mod tests {
    use super::demands_login;

    #[test]
    fn only_a_rejected_credential_demands_a_login() {
        for message in [
            "pull access denied for web, repository does not exist or may require 'docker login'",
            "Head \"https://r.example/v2/web/manifests/1\": unauthorized: incorrect username or password",
            "Head \"https://r.example/v2/web/manifests/1\": no basic auth credentials",
            "failed to authorize: failed to fetch oauth token: unexpected status: 401 Unauthorized",
            "error from registry: authentication required",
            "denied: Your authorization token has expired",
        ] {
            assert!(demands_login(message), "{message}");
        }
        for message in [
            "tls: failed to verify certificate: x509: certificate signed by unknown authority",
            "failed to authorize: Get \"https://auth.docker.io/token\": dial tcp: i/o timeout",
            "toomanyrequests: You have reached your unauthenticated pull rate limit",
            "manifest for authelia/authelia:9 is unknown",
            "no matching manifest for linux/arm64 in 1password/connect-api:1",
        ] {
            assert!(!demands_login(message), "{message}");
        }
    }
}

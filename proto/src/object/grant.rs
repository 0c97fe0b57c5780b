//! Grants: an admin's permission to use one resource or option that is otherwise refused.
//!
//! A grant is written `KIND:NAME`, such as `network:proxy` or `path-ro:/etc/localtime`. Operators with the
//! deployer role hold grants, and so does the cluster as the allow-list of `--privileged refuse`.

use std::fmt;
use std::str::FromStr;

use serde::{Deserialize, Serialize};

use crate::suggest::did_you_mean;
use crate::value::InvalidValue;

/// Maximum number of grants of one operator, or of the cluster.
pub const GRANTS_MAX: usize = 200;
/// Maximum length of a grant's name, in bytes.
const NAME_BYTES_MAX: usize = 512;

/// The Compose keys that an `option` grant can name.
pub const OPTIONS: [&str; 17] = [
    "annotations",
    "cgroup",
    "cgroup_parent",
    "device_cgroup_rules",
    "docker_api",
    "driver",
    "driver_opts",
    "ipc",
    "logging",
    "network_mode",
    "pid",
    "priority",
    "privileged",
    "runtime",
    "security_opt",
    "userns_mode",
    "uts",
];

/// A permission to use a resource or an option.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Grant {
    pub kind: GrantKind,
    /// The resource's name, in normalized form.
    pub name: String,
}

/// The kind of resource that a grant names.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum GrantKind {
    /// A network of another stack.
    Network,
    /// A secret of another stack.
    Secret,
    /// A config of another stack.
    Config,
    /// A volume of another stack.
    Volume,
    /// An object name or DNS name outside the stack's own prefix.
    Name,
    /// The cluster's credentials for a registry.
    Registry,
    /// A published port that the host or Shoal may need.
    Port,
    /// An explicit subnet outside the cluster's address pools.
    Subnet,
    /// A bind mount of exactly this host path.
    Path,
    /// A read-only bind mount of exactly this host path.
    ReadOnlyPath,
    /// A host device.
    Device,
    /// A Linux capability.
    Capability,
    /// One of [`OPTIONS`].
    Option,
    /// A hostname in a route.
    Host,
    /// A backup target.
    BackupTarget,
}

const KINDS: [(GrantKind, &str); 15] = [
    (GrantKind::Network, "network"),
    (GrantKind::Secret, "secret"),
    (GrantKind::Config, "config"),
    (GrantKind::Volume, "volume"),
    (GrantKind::Name, "name"),
    (GrantKind::Registry, "registry"),
    (GrantKind::Port, "port"),
    (GrantKind::Subnet, "subnet"),
    (GrantKind::Path, "path"),
    (GrantKind::ReadOnlyPath, "path-ro"),
    (GrantKind::Device, "device"),
    (GrantKind::Capability, "capability"),
    (GrantKind::Option, "option"),
    (GrantKind::Host, "host"),
    (GrantKind::BackupTarget, "backup-target"),
];

/// Text that is not a valid grant.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("invalid grant {text:?}: {problem}")]
pub struct InvalidGrant {
    text: String,
    problem: String,
}

impl GrantKind {
    pub fn grant(self, name: &str) -> Grant {
        let name = match self {
            Self::Path | Self::ReadOnlyPath | Self::Device => normalize_path(name),
            Self::Capability => name.to_ascii_uppercase().trim_start_matches("CAP_").to_owned(),
            _ => name.to_owned(),
        };
        Grant { kind: self, name }
    }

    /// Returns whether the kind gives access to the host, which `--privileged refuse` restricts.
    pub const fn is_host_access(self) -> bool {
        matches!(
            self,
            Self::Path | Self::ReadOnlyPath | Self::Device | Self::Capability | Self::Option
        )
    }

    const fn takes_patterns(self) -> bool {
        matches!(
            self,
            Self::Network | Self::Secret | Self::Config | Self::Volume | Self::Name | Self::Host
        )
    }
}

impl Grant {
    /// Returns whether this grant permits `needed`.
    ///
    /// A path does not cover the paths below it. A task that can write to a directory could create a symbolic
    /// link there, and a second mount would follow that link to any place on the host.
    pub fn covers(&self, needed: &Self) -> bool {
        if self.kind.takes_patterns() {
            return self.kind == needed.kind && matches_pattern(&self.name, &needed.name);
        }
        let write_covers_read = (self.kind, needed.kind) == (GrantKind::Path, GrantKind::ReadOnlyPath);
        (self.kind == needed.kind || write_covers_read) && self.name == needed.name
    }

    /// Returns `--allow GRANT` for a shell command line.
    pub fn to_flag(&self) -> String {
        let text = self.to_string();
        if text
            .chars()
            .all(|c| c.is_ascii_alphanumeric() || "-_./:".contains(c))
        {
            return format!("--allow {text}");
        }
        format!("--allow '{}'", text.replace('\'', r"'\''"))
    }
}

/// Returns whether `name` matches `pattern`, in which `*` stands for any text. Ignores ASCII case.
pub fn matches_pattern(pattern: &str, name: &str) -> bool {
    let (pattern, name) = (pattern.to_ascii_lowercase(), name.to_ascii_lowercase());
    // The text between the stars must occur in order: the first part as a prefix, and the last as a suffix.
    let mut literals = pattern.split('*');
    let prefix = literals.next().unwrap_or_default();
    let Some(mut rest) = name.strip_prefix(prefix) else {
        return false;
    };
    let Some(suffix) = literals.next_back() else {
        // The pattern has no star.
        return rest.is_empty();
    };
    for literal in literals {
        let Some((_, after)) = rest.split_once(literal) else {
            return false;
        };
        rest = after;
    }
    rest.ends_with(suffix)
}

/// Removes `.` and repeated or trailing slashes. Keeps `..`, whose meaning depends on symbolic links.
fn normalize_path(path: &str) -> String {
    let parts: Vec<&str> = path.split('/').filter(|part| !["", "."].contains(part)).collect();
    format!("/{}", parts.join("/"))
}

impl FromStr for Grant {
    type Err = InvalidGrant;

    fn from_str(text: &str) -> Result<Self, InvalidGrant> {
        let invalid = |problem: String| InvalidGrant {
            text: text.chars().take(NAME_BYTES_MAX).collect(),
            problem,
        };
        let (kind, name) = text.split_once(':').unwrap_or((text, ""));
        let Some(&(kind, _)) = KINDS.iter().find(|(_, known)| *known == kind) else {
            let kinds = KINDS.map(|(_, name)| name);
            let suggestion = did_you_mean(kind, kinds.into_iter());
            let kinds = kinds.join(", ");
            return Err(invalid(format!(
                "expected KIND:NAME, where KIND is one of {kinds}{suggestion}"
            )));
        };
        validate_name(kind, name).map_err(|problem| invalid(problem.0))?;
        Ok(kind.grant(name))
    }
}

fn validate_name(kind: GrantKind, name: &str) -> Result<(), InvalidValue> {
    if name.is_empty() || name.len() > NAME_BYTES_MAX || name.contains(char::is_control) {
        return Err(InvalidValue(format!(
            "expected a name after the colon, with at most {NAME_BYTES_MAX} bytes and no control characters"
        )));
    }
    let problem = match kind {
        _ if name.contains('*') && !kind.takes_patterns() => {
            "only network, secret, config, volume, name and host grants take a pattern".to_owned()
        }
        GrantKind::Path | GrantKind::ReadOnlyPath | GrantKind::Device if !name.starts_with('/') => {
            "expected an absolute path".to_owned()
        }
        GrantKind::Port if name.parse::<u16>().is_err() => "expected a port number".to_owned(),
        GrantKind::Subnet if name.parse::<crate::net::subnet::Subnet>().is_err() => {
            "expected a subnet, such as 172.28.0.0/16".to_owned()
        }
        GrantKind::Registry if name.contains('/') => {
            "expected a registry's host, such as docker.io or registry.example:5000".to_owned()
        }
        GrantKind::Host if name.contains(['/', ':']) => {
            "expected a hostname or a pattern, such as shop.example.com or *.example.com".to_owned()
        }
        GrantKind::Option if !OPTIONS.contains(&name) => format!("expected one of {}", OPTIONS.join(", ")),
        _ => return Ok(()),
    };
    Err(InvalidValue(problem))
}

impl fmt::Display for Grant {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let kind = KINDS.iter().find(|(kind, _)| *kind == self.kind);
        write!(f, "{}:{}", kind.map_or("", |(_, name)| name), self.name)
    }
}

#[cfg(test)]
mod tests {
    use super::{Grant, GrantKind, KINDS, matches_pattern};

    fn grant(text: &str) -> Grant {
        text.parse().unwrap()
    }

    #[test]
    fn pattern_matches_the_whole_name() {
        for (pattern, name, expected) in [
            ("shop", "SHOP", true),
            ("shop", "shop2", false),
            ("shop", "myshop", false),
            ("shop*", "shop", true),
            ("*-prod", "web-prod", true),
            ("*-prod", "web-prod2", false),
            ("a*a", "a", false),
            ("a*b*c", "a-c-b-c", true),
            ("a*b*c", "a-c", false),
            ("*", "", true),
        ] {
            assert_eq!(matches_pattern(pattern, name), expected, "{pattern} and {name}");
        }
    }

    #[test]
    fn path_grant_does_not_cover_subpaths() {
        let granted = grant("path:/srv/shop/");
        for (needed, expected) in [
            ("path://srv/./shop", true),
            ("path-ro:/srv/shop", true),
            ("path:/srv/shop/link", false),
            ("path:/srv/shop/link/..", false),
            ("device:/srv/shop", false),
        ] {
            assert_eq!(granted.covers(&grant(needed)), expected, "{needed}");
        }
        assert!(!grant("path-ro:/etc").covers(&grant("path:/etc")));
    }

    #[test]
    fn every_kind_round_trips() {
        for (kind, prefix) in KINDS {
            let name = match kind {
                GrantKind::Port => "25",
                GrantKind::Subnet => "172.28.0.0/16",
                GrantKind::Option => "pid",
                GrantKind::Capability | GrantKind::Registry | GrantKind::Host => "X",
                _ => "/x",
            };
            let text = format!("{prefix}:{name}");
            assert_eq!((grant(&text).kind, grant(&text).to_string()), (kind, text));
        }
    }

    #[test]
    fn invalid_grant_error_shows_the_expected_form() {
        for (text, expected) in [
            ("proxy", "expected KIND:NAME"),
            ("netwrok:proxy", "did you mean network"),
            ("network", "a name after the colon"),
            ("network:a\nb", "control characters"),
            ("path:srv", "absolute path"),
            ("path:/srv/*", "take a pattern"),
            ("port:http", "port number"),
            ("option:root", "one of annotations"),
        ] {
            let error = text.parse::<Grant>().unwrap_err().to_string();
            assert!(error.contains(expected), "{error}");
        }
    }

    #[test]
    fn to_flag_quotes_shell_metacharacters() {
        assert_eq!(grant("network:proxy").to_flag(), "--allow network:proxy");
        assert_eq!(grant("path:/a b'$(c)").to_flag(), r"--allow 'path:/a b'\''$(c)'");
    }
}

//! Routes: the hostnames and paths at which the ingress proxy serves a service.

use std::collections::BTreeSet;
use std::fmt;
use std::net::IpAddr;

use ipnet::IpNet;
use serde::{Deserialize, Serialize};

use crate::limits::HOSTNAME_MAX;

/// Maximum number of routes of one service.
pub const ROUTES_MAX: usize = 1_000;
/// Maximum number of entries in a list of addresses.
pub const ADDRESS_RANGES_MAX: usize = 200;
const PATH_BYTES_MAX: usize = 256;
const LABEL_BYTES_MAX: usize = 63;

/// Leads the requests for a host and a path prefix to a port of a service's tasks.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Route {
    /// As [`parse_host`] returns it.
    pub host: String,
    /// As [`parse_path`] returns it. It matches whole segments, and tasks receive it as part of the path.
    pub path: String,
    /// The port in the container.
    pub port: u16,
    /// Serves the route on the HTTP port instead of redirecting to HTTPS. It then needs no certificate.
    pub plain_http: bool,
    /// The name of a secret whose current version is a password file: see [`parse_passwords`].
    pub basic_auth: Option<String>,
    /// The addresses and subnets of the allowed clients. Empty allows all.
    pub allow: Vec<String>,
}

#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum RouteError {
    #[error("invalid hostname {0:?}: {1}")]
    Host(String, &'static str),
    #[error("invalid path {0:?}: {1}")]
    Path(String, &'static str),
    #[error("invalid address {0:?}: expected an address or a subnet, such as 192.0.2.0/24")]
    Address(String),
    #[error("route {0} has no port: set the port on which the container serves HTTP")]
    NoPort(String),
    #[error("route {0} is listed twice: remove one, or give it another path")]
    Duplicate(String),
    #[error("{count} {what} exceed the limit of {limit}")]
    TooMany {
        what: &'static str,
        count: usize,
        limit: usize,
    },
    #[error("a job cannot have routes: remove them, or make it a replicated or global service")]
    Job,
    #[error("a service with network {0} cannot have routes: choose a network of the cluster")]
    WithoutAddress(&'static str),
}

impl Route {
    /// Creates an HTTPS route for all paths of `host`.
    pub fn new(host: impl Into<String>, port: u16) -> Self {
        Self {
            host: host.into(),
            path: "/".to_owned(),
            port,
            plain_http: false,
            basic_auth: None,
            allow: Vec::new(),
        }
    }

    /// Returns the host and the path, which are unique in a cluster.
    pub fn key(&self) -> (&str, &str) {
        (&self.host, &self.path)
    }

    pub fn is_protected_by(&self, secret: &str) -> bool {
        self.basic_auth
            .as_ref()
            .is_some_and(|name| name.eq_ignore_ascii_case(secret))
    }

    fn validate(&self) -> Result<(), RouteError> {
        if parse_host(&self.host)? != self.host {
            return Err(RouteError::Host(
                self.host.clone(),
                "write it in lower case, without a final dot",
            ));
        }
        if parse_path(&self.path)? != self.path {
            return Err(RouteError::Path(self.path.clone(), "remove the final slash"));
        }
        if self.port == 0 {
            return Err(RouteError::NoPort(self.to_string()));
        }
        parse_address_ranges(&self.allow).map(drop)
    }
}

/// Writes `shop.example.com` or `shop.example.com/api`.
impl fmt::Display for Route {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}{}", self.host, self.path.trim_end_matches('/'))
    }
}

/// Validates the routes of one service.
pub fn validate(routes: &[Route]) -> Result<(), RouteError> {
    check_count("routes", routes.len(), ROUTES_MAX)?;
    let mut seen = BTreeSet::new();
    for route in routes {
        route.validate()?;
        if !seen.insert(route.key()) {
            return Err(RouteError::Duplicate(route.to_string()));
        }
    }
    Ok(())
}

const fn check_count(what: &'static str, count: usize, limit: usize) -> Result<(), RouteError> {
    if count > limit {
        return Err(RouteError::TooMany { what, count, limit });
    }
    Ok(())
}

/// Returns a DNS name in lower case and without a final dot.
pub fn parse_host(text: &str) -> Result<String, RouteError> {
    let host = text.strip_suffix('.').unwrap_or(text).to_ascii_lowercase();
    let is_label = |label: &str| {
        (1..=LABEL_BYTES_MAX).contains(&label.len())
            && label.trim_matches('-') == label
            && label
                .bytes()
                .all(|byte| byte.is_ascii_alphanumeric() || byte == b'-')
    };
    let problem = if host.len() > HOSTNAME_MAX {
        "the limit is 253 characters"
    } else if host.parse::<IpAddr>().is_ok() {
        "expected a DNS name, not an address"
    } else if host.contains([':', '/']) {
        "write the name alone, without a scheme, port or path"
    } else if host.contains('*') {
        "a route has no wildcard, so list each name"
    } else if !host.is_ascii() {
        "write an international name in its xn-- form"
    } else if !host.split('.').all(is_label) {
        "expected a DNS name of letters, digits and hyphens, such as shop.example.com"
    } else {
        return Ok(host);
    };
    Err(RouteError::Host(
        text.chars().take(HOSTNAME_MAX).collect(),
        problem,
    ))
}

/// Returns a path prefix without a final slash, or `/`. It has no character that needs percent-encoding.
pub fn parse_path(text: &str) -> Result<String, RouteError> {
    if text == "/" {
        return Ok(text.to_owned());
    }
    let path = text.strip_suffix('/').unwrap_or(text);
    let problem = if path.len() > PATH_BYTES_MAX {
        "the limit is 256 characters"
    } else if !path.starts_with('/') {
        "start it with a slash, as in /api"
    } else if !path
        .bytes()
        .all(|byte| byte.is_ascii_alphanumeric() || b"/-._~".contains(&byte))
    {
        "expected a plain prefix of letters, digits and / - . _ ~, which also matches the paths below it"
    } else if path
        .split('/')
        .skip(1)
        .any(|segment| ["", ".", ".."].contains(&segment))
    {
        "remove its empty, . and .. segments"
    } else {
        return Ok(path.to_owned());
    };
    Err(RouteError::Path(
        text.chars().take(PATH_BYTES_MAX).collect(),
        problem,
    ))
}

/// Parses a subnet, or a single address.
pub fn parse_address_range(text: &str) -> Result<IpNet, RouteError> {
    let range = text.parse().or_else(|_| text.parse::<IpAddr>().map(IpNet::from));
    range.map_err(|_| RouteError::Address(text.to_owned()))
}

pub fn parse_address_ranges(texts: &[String]) -> Result<Vec<IpNet>, RouteError> {
    check_count("addresses", texts.len(), ADDRESS_RANGES_MAX)?;
    texts.iter().map(|text| parse_address_range(text)).collect()
}

/// The costliest bcrypt hash that a password file may have. Any client can make the proxy compute one.
const BCRYPT_COST_MAX: u32 = 14;
/// The length of a bcrypt hash's salt and checksum.
const BCRYPT_DIGEST_CHARS: usize = 53;

/// Parses the lines `USER:BCRYPT_HASH` of a password file. The error quotes none of the file.
pub fn parse_passwords(file: &str) -> Result<Vec<(&str, &str)>, String> {
    const REMEDY: &str = "create each line with `htpasswd -nB USER`";
    let mut users = Vec::new();
    for (number, line) in (1..).zip(file.trim_start_matches('\u{feff}').lines().map(str::trim)) {
        if line.is_empty() || line.starts_with('#') {
            continue;
        }
        let entry = line.split_once(':').filter(|(_, hash)| is_bcrypt(hash));
        users.push(entry.ok_or_else(|| {
            format!("line {number} is not a user with a bcrypt hash of cost 4 to {BCRYPT_COST_MAX}: {REMEDY}")
        })?);
    }
    if users.is_empty() {
        return Err(format!("it lists no user: {REMEDY}"));
    }
    Ok(users)
}

fn is_bcrypt(hash: &str) -> bool {
    let ["", "2a" | "2b" | "2y", cost, digest] = hash.split('$').collect::<Vec<_>>()[..] else {
        return false;
    };
    digest.len() == BCRYPT_DIGEST_CHARS
        && cost
            .parse()
            .is_ok_and(|cost| (4..=BCRYPT_COST_MAX).contains(&cost))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn hosts_and_paths_have_one_form() {
        assert_eq!(parse_host("Shop.Example.COM.").unwrap(), "shop.example.com");
        assert_eq!(parse_path("/Api/v1/").unwrap(), "/Api/v1");
        for host in [
            "",
            ".",
            "a..b",
            "-a.b",
            "a_b",
            "*.a",
            "a:80",
            "https://a",
            "192.0.2.1",
            "bü.de",
            "a b",
        ] {
            assert!(parse_host(host).is_err(), "{host}");
        }
        for path in [
            "", "api", "//", "/a//b", "/a/../b", "/a/*", "/a%2f", "/a?b", "/a;b",
        ] {
            assert!(parse_path(path).is_err(), "{path}");
        }
    }

    #[test]
    fn a_request_cannot_bypass_uniqueness_by_another_spelling() {
        let route = Route::new("a.test", 80);
        assert_eq!(
            validate(&[route.clone(), route]),
            Err(RouteError::Duplicate("a.test".into()))
        );
        assert!(validate(&[Route::new("A.test", 80)]).is_err());
    }

    #[test]
    fn a_password_file_needs_bcrypt_and_is_never_quoted() {
        let hash = format!("$2y$05${}", "a".repeat(BCRYPT_DIGEST_CHARS));
        let file = format!("# team\r\nops:{hash}\r\n\r\n");
        assert_eq!(parse_passwords(&file).unwrap(), [("ops", hash.as_str())]);
        for file in [
            "",
            "ops:hunter2",
            "ops:$apr1$hunter2$x",
            &file.replace("$05$", "$31$"),
        ] {
            assert!(!parse_passwords(file).unwrap_err().contains("hunter2"));
        }
    }
}

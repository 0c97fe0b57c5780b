//! Routes: the hostnames and paths at which the ingress proxy serves a service.

mod header;

use std::collections::BTreeSet;
use std::fmt;
use std::net::IpAddr;
use std::ops::RangeInclusive;

use ipnet::IpNet;
use serde::{Deserialize, Serialize};

pub use self::header::{HeaderEdit, MessageKind};
use crate::limits::HOSTNAME_MAX;

/// Maximum number of routes of one service.
pub const ROUTES_MAX: usize = 1_000;
/// Maximum number of entries in a list of addresses.
pub const ADDRESS_RANGES_MAX: usize = 200;
/// Maximum number of a route's redirects, and of its edits to the headers of a request or a response.
const LIST_MAX: usize = 20;
const TIMEOUTS_MS: RangeInclusive<u64> = 1_000..=24 * 3_600_000;
const PATH_BYTES_MAX: usize = 256;
const LABEL_BYTES_MAX: usize = 63;

/// Leads the requests for a host and a path prefix to a port of a service's tasks.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Route {
    /// As [`parse_host`] returns it.
    pub host: String,
    /// As [`parse_path`] returns it. It matches whole segments.
    pub path: String,
    /// The port in the container.
    pub port: u16,
    /// Serves the route on the HTTP port instead of redirecting to HTTPS. It then needs no certificate.
    pub plain_http: bool,
    /// The name of a secret whose current version is a password file: see [`parse_passwords`].
    pub basic_auth: Option<String>,
    /// The addresses and subnets of the allowed clients. Empty allows all.
    pub allow: Vec<String>,
    /// Keeps each client on one task, by a cookie.
    #[serde(default)]
    pub sticky: bool,
    /// Removes `path` from the start of a request's path.
    #[serde(default)]
    pub strip_prefix: bool,
    /// Other hosts, whose requests for `path` are redirected to `host`.
    #[serde(default)]
    pub redirect_from: Vec<String>,
    #[serde(default)]
    pub request_headers: Vec<HeaderEdit>,
    #[serde(default)]
    pub response_headers: Vec<HeaderEdit>,
    /// The longest time in which a request moves no data. `None` means the proxy's default.
    #[serde(default)]
    pub timeout_ms: Option<u64>,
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
    #[error("invalid header {0:?}: {1}")]
    Header(String, &'static str),
    #[error("{0} is both redirected and served, which would make a loop: remove it from redirect_from")]
    RedirectLoop(String),
    #[error("route {0} has no prefix to strip: give it a path, or remove strip_prefix")]
    NoPrefix(String),
    #[error("the timeout of route {0} is out of range: expected 1s to 24h")]
    Timeout(String),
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
            sticky: false,
            strip_prefix: false,
            redirect_from: Vec::new(),
            request_headers: Vec::new(),
            response_headers: Vec::new(),
            timeout_ms: None,
        }
    }

    /// Returns the host and the path, which are unique in a cluster.
    pub fn key(&self) -> (&str, &str) {
        (&self.host, &self.path)
    }

    /// Returns the route's own host, and then those that redirect to it.
    pub fn hosts(&self) -> impl Iterator<Item = &str> {
        [&self.host]
            .into_iter()
            .chain(&self.redirect_from)
            .map(String::as_str)
    }

    /// Returns [`Self::key`] and the keys of the redirects, which are unique too. A redirect thus leads to a route, or to
    /// a redirect with a longer path, and no loop can form.
    pub fn keys(&self) -> impl Iterator<Item = (&str, &str)> {
        self.hosts().map(|host| (host, self.path.as_str()))
    }

    /// Formats the route's path on one of its hosts, as in `shop.example.com` or `shop.example.com/api`.
    pub fn location(&self, host: &str) -> String {
        format!("{host}{}", self.path.trim_end_matches('/'))
    }

    pub const fn is_restricted(&self) -> bool {
        self.basic_auth.is_some() || !self.allow.is_empty()
    }

    pub fn is_protected_by(&self, secret: &str) -> bool {
        self.basic_auth
            .as_ref()
            .is_some_and(|name| name.eq_ignore_ascii_case(secret))
    }

    pub fn validate(&self) -> Result<(), RouteError> {
        check_count("redirects", self.redirect_from.len(), LIST_MAX)?;
        for host in self.hosts() {
            if parse_host(host)? != host {
                return Err(RouteError::Host(
                    host.to_owned(),
                    "write it in lower case, without a final dot",
                ));
            }
        }
        if parse_path(&self.path)? != self.path {
            return Err(RouteError::Path(self.path.clone(), "remove the final slash"));
        }
        if self.port == 0 {
            return Err(RouteError::NoPort(self.to_string()));
        }
        if self.redirect_from.contains(&self.host) {
            return Err(RouteError::RedirectLoop(self.to_string()));
        }
        if self.strip_prefix && self.path == "/" {
            return Err(RouteError::NoPrefix(self.to_string()));
        }
        if self.timeout_ms.is_some_and(|ms| !TIMEOUTS_MS.contains(&ms)) {
            return Err(RouteError::Timeout(self.to_string()));
        }
        header::validate(&self.request_headers, MessageKind::Request)?;
        header::validate(&self.response_headers, MessageKind::Response)?;
        parse_address_ranges(&self.allow).map(drop)
    }
}

impl fmt::Display for Route {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.location(&self.host))
    }
}

/// Validates the routes of one service.
pub fn validate(routes: &[Route]) -> Result<(), RouteError> {
    check_count("routes", routes.len(), ROUTES_MAX)?;
    let mut seen = BTreeSet::new();
    for route in routes {
        route.validate()?;
        if let Some((host, _)) = route.keys().find(|key| !seen.insert(*key)) {
            return Err(RouteError::Duplicate(route.location(host)));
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

const PASSWORD_REMEDY: &str = "create each line with `htpasswd -nB USER`";

/// A fault in a password file. The message quotes none of the file.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum PasswordFileError {
    #[error("line {0} is not a user with a bcrypt hash of cost 4 to {BCRYPT_COST_MAX}: {PASSWORD_REMEDY}")]
    Line(usize),
    #[error("it lists no user: {PASSWORD_REMEDY}")]
    NoUser,
}

/// Parses the lines `USER:BCRYPT_HASH` of a password file.
pub fn parse_passwords(file: &str) -> Result<Vec<(&str, &str)>, PasswordFileError> {
    let mut users = Vec::new();
    for (number, line) in (1..).zip(file.trim_start_matches('\u{feff}').lines().map(str::trim)) {
        if line.is_empty() || line.starts_with('#') {
            continue;
        }
        let entry = line.split_once(':').filter(|(_, hash)| is_bcrypt(hash));
        users.push(entry.ok_or(PasswordFileError::Line(number))?);
    }
    if users.is_empty() {
        return Err(PasswordFileError::NoUser);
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
    fn redirects_cannot_form_a_loop() {
        let route = |host: &str, from: &str| Route {
            redirect_from: vec![from.to_owned()],
            ..Route::new(host, 80)
        };
        assert_eq!(validate(&[route("a.test", "www.a.test")]), Ok(()));
        assert_eq!(
            validate(&[route("a.test", "a.test")]),
            Err(RouteError::RedirectLoop("a.test".into()))
        );
        assert!(validate(&[route("a.test", "b.test"), route("b.test", "a.test")]).is_err());
        assert!(validate(&[route("a.test", "A.test")]).is_err());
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
            assert!(!parse_passwords(file).unwrap_err().to_string().contains("hunter2"));
        }
    }
}

//! Reads the host's resolvers from `/etc/resolv.conf` and builds the resolver lists for containers.

use std::collections::BTreeSet;
use std::fs;
use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, SocketAddrV6};
use std::path::{Path, PathBuf};
use std::sync::Mutex;
use std::time::{Duration, Instant};

use resolv_conf::{Config, ScopedIp};
use shoal_daemon::routes;

use crate::network::util::lock;

/// Maximum number of resolvers used, the same as in resolv.conf(5).
pub(super) const RESOLVERS_MAX: usize = 3;
/// Maximum number of fallback resolvers that a container may use when the agent does not respond.
const FALLBACKS_MAX: usize = 2;
/// How long the parsed file is cached.
const CACHE_TTL_MS: u64 = 1_000;
/// Maximum file size, in bytes.
const FILE_MAX: u64 = 64 * 1_024;
/// File in which systemd-resolved lists the servers behind its stub resolver, which containers cannot reach.
/// The Engine reads it too.
const SYSTEMD_RESOLV_CONF: &str = "/run/systemd/resolve/resolv.conf";
/// The Engine's default resolver, used if the host has no usable one.
const ENGINE_DEFAULT: Ipv4Addr = Ipv4Addr::new(8, 8, 8, 8);
/// Path of the host's resolver configuration.
pub const RESOLV_CONF: &str = "/etc/resolv.conf";

/// Cached list of the host's resolvers. Changes to the file take effect within `CACHE_TTL_MS`.
#[derive(Debug)]
pub(super) struct HostResolvers {
    path: PathBuf,
    port: u16,
    cached: Mutex<Option<(Instant, Vec<SocketAddr>)>>,
}

impl HostResolvers {
    /// Creates a cache for the file at `path`. `port` is 53 except in tests.
    pub(super) fn new(path: PathBuf, port: u16) -> Self {
        Self {
            path,
            port,
            cached: Mutex::new(None),
        }
    }

    /// Returns up to `RESOLVERS_MAX` resolvers in file order. Addresses in `excluded` are skipped, so that a
    /// query cannot loop back to the agent.
    ///
    /// # Errors
    /// Fails if the file cannot be read. A missing file counts as empty.
    pub(super) fn list(&self, now: Instant, excluded: &BTreeSet<Ipv4Addr>) -> io::Result<Vec<SocketAddr>> {
        let mut cached = lock(&self.cached);
        let ttl = Duration::from_millis(CACHE_TTL_MS);
        let is_expired = !matches!(&*cached, Some((at, _)) if now.saturating_duration_since(*at) < ttl);
        if is_expired {
            let text = read_file(&self.path)?;
            *cached = Some((now, parse(&text, self.port)));
        }
        let known = cached.iter().flat_map(|(_, resolvers)| resolvers).copied();
        Ok(usable(known, excluded))
    }

    /// Applies the filter and limit of `list` to a container's own resolvers.
    pub(super) fn filter_custom(&self, custom: &[IpAddr], excluded: &BTreeSet<Ipv4Addr>) -> Vec<SocketAddr> {
        let resolvers = custom.iter().map(|address| (*address, self.port).into());
        usable(resolvers, excluded)
    }
}

/// Returns the first `RESOLVERS_MAX` resolvers that are not in `excluded`.
fn usable(resolvers: impl Iterator<Item = SocketAddr>, excluded: &BTreeSet<Ipv4Addr>) -> Vec<SocketAddr> {
    let usable = resolvers.filter(|resolver| match resolver.ip() {
        IpAddr::V4(address) => !excluded.contains(&address),
        IpAddr::V6(_) => true,
    });
    usable.take(RESOLVERS_MAX).collect()
}

/// Returns the resolver list for a container on the network with this gateway. The Engine fixes the list for
/// the container's lifetime.
///
/// The agent comes first, because it resolves cluster names. Up to two fallbacks follow: the task's own
/// resolvers, or else the host's resolvers that a container can reach. If the task's list includes a loopback
/// address, it is returned unchanged, because a resolver inside the container must not be bypassed.
#[must_use]
pub fn container_resolvers(gateway: Ipv4Addr, custom: &[String], resolv_conf: &Path) -> Vec<String> {
    let parse = |text: &String| text.parse::<IpAddr>().ok();
    if custom.iter().filter_map(parse).any(|ip| ip.is_loopback()) {
        return custom.to_vec();
    }
    let gateway = gateway.to_string();
    // Engines before version 26 let containers query IPv6 resolvers alongside the first resolver, and not as
    // a fallback.
    let is_usable = |text: &&String| parse(text).is_none_or(|address| address.is_ipv4());
    let mut usable: Vec<String> = custom.iter().filter(is_usable).cloned().collect();
    if usable.is_empty() {
        usable.extend(reachable_resolvers(resolv_conf).iter().map(ToString::to_string));
    }
    usable.retain(|address| *address != gateway);
    usable.truncate(FALLBACKS_MAX);
    usable.insert(0, gateway);
    usable
}

/// Returns the host's IPv4 resolvers, except loopback addresses, which a container cannot reach.
#[must_use]
pub fn reachable_resolvers(resolv_conf: &Path) -> Vec<Ipv4Addr> {
    routes::resolvers(&read_file(resolv_conf).unwrap_or_default())
}

/// Returns the first resolver that the Engine gives to a container started without DNS options: the first
/// host resolver that containers can reach, or else a public one.
#[must_use]
pub fn engine_resolver(resolv_conf: &Path) -> Ipv4Addr {
    let first = |path: &Path| reachable_resolvers(path).into_iter().next();
    first(resolv_conf)
        .or_else(|| first(Path::new(SYSTEMD_RESOLV_CONF)))
        .unwrap_or(ENGINE_DEFAULT)
}

fn read_file(path: &Path) -> io::Result<String> {
    match fs::metadata(path) {
        Ok(meta) if meta.len() > FILE_MAX => Err(io::Error::other(format!(
            "resolver file {} is too large: {} bytes, the limit is {FILE_MAX}",
            path.display(),
            meta.len()
        ))),
        Ok(_) => fs::read(path).map(|bytes| String::from_utf8_lossy(&bytes).into_owned()),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(String::new()),
        Err(error) => Err(error),
    }
}

/// Parses the `nameserver` lines, in order and without duplicates. Entries beyond the limit of the host's
/// libc are included, because the first ones may be the agent's gateways.
fn parse(text: &str, port: u16) -> Vec<SocketAddr> {
    let text: String = text
        .split_inclusive(char::is_whitespace)
        .map(with_numeric_scope)
        .collect();
    // As in libc, a malformed line does not affect the others.
    let (config, _errors) = Config::parse_with_errors(text.as_bytes());
    let addresses = config.nameservers.into_iter().filter_map(|server| match server {
        // The host's libc treats an unspecified address as loopback.
        ScopedIp::V4(Ipv4Addr::UNSPECIFIED) => Some((Ipv4Addr::LOCALHOST, port).into()),
        ScopedIp::V6(Ipv6Addr::UNSPECIFIED, None) => Some((Ipv6Addr::LOCALHOST, port).into()),
        ScopedIp::V6(ip, Some(scope)) => Some(SocketAddrV6::new(ip, port, 0, scope.parse().ok()?).into()),
        unscoped => Some(SocketAddr::new(unscoped.into(), port)),
    });
    let mut seen = BTreeSet::new();
    addresses.filter(|address| seen.insert(*address)).collect()
}

/// Replaces the interface name in a word such as `fe80::1%eth0` with its index. `resolv_conf` rejects names
/// that are not alphanumeric, such as `br-lan` and `eth0.10`.
fn with_numeric_scope(word: &str) -> String {
    let scope = word.find('%').map_or("", |start| word[start..].trim_end());
    match scope.strip_prefix('%').and_then(link_index) {
        Some(index) => word.replace(scope, &format!("%{index}")),
        None => word.to_owned(),
    }
}

fn link_index(link: &str) -> Option<u32> {
    // Reject names that would lead out of `/sys/class/net`.
    if link.contains('/') || link.starts_with('.') {
        return None;
    }
    let text = fs::read_to_string(format!("/sys/class/net/{link}/ifindex")).ok()?;
    text.trim().parse().ok()
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;
    use std::fs;
    use std::time::{Duration, Instant};

    use super::{HostResolvers, container_resolvers, engine_resolver, parse};

    const FILE: &str = "# made by hand\n\
        search example.org\n\
        nameserver 127.0.0.53\n\
        nameserver\t192.0.2.1 # the first\n\
        nameserver 192.0.2.1\n\
        nameserver nowhere\n\
        nameserver 2001:db8::1\n\
        nameserver fe80::1%lo\n\
        nameserver fe80::2%nothing\n\
        nameserver 0.0.0.0\n\
        nameserver 192.0.2.2\n\
        nameserver 192.0.2.3\n\
        options ndots:2\n";

    #[test]
    fn parses_resolv_conf_like_libc() {
        let found = parse(FILE, 53).into_iter().map(|resolver| resolver.to_string());
        let found: Vec<_> = found.collect();
        let expected = [
            "127.0.0.53:53",
            "192.0.2.1:53",
            "[2001:db8::1]:53",
            // The interface `lo` has the index 1.
            "[fe80::1%1]:53",
            "127.0.0.1:53",
            "192.0.2.2:53",
            "192.0.2.3:53",
        ];
        assert_eq!(found, expected);
    }

    #[test]
    fn malformed_lines_do_not_hide_the_others() {
        let text = "nameserver\noptions ndots:x\nbogus 5%\nnameserver fe80::1%7\nnameserver 192.0.2.1 extra";
        let found: Vec<_> = parse(text, 53).iter().map(ToString::to_string).collect();
        assert_eq!(found, ["[fe80::1%7]:53", "192.0.2.1:53"]);
    }

    #[test]
    fn scope_names_become_indexes() {
        assert_eq!(super::with_numeric_scope("fe80::1%lo\n"), "fe80::1%1\n");
    }

    #[test]
    fn container_gets_the_agent_then_fallbacks() {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("resolv.conf");
        let gateway = "10.1.0.1".parse().unwrap();
        let list = || container_resolvers(gateway, &[], &path);
        assert_eq!(list(), ["10.1.0.1"]);
        fs::write(&path, FILE).unwrap();
        assert_eq!(list(), ["10.1.0.1", "192.0.2.1", "192.0.2.2"]);
        let custom = ["192.0.2.9", "192.0.2.8", "192.0.2.7"].map(str::to_owned);
        assert_eq!(
            container_resolvers(gateway, &custom, &path),
            ["10.1.0.1", "192.0.2.9", "192.0.2.8"]
        );
        let in_container = ["127.0.0.1".to_owned()];
        assert_eq!(container_resolvers(gateway, &in_container, &path), in_container);
        fs::write(&path, "nameserver 127.0.0.53\nnameserver 10.1.0.1\n").unwrap();
        assert_eq!(list(), ["10.1.0.1"]);
    }

    #[test]
    fn engine_resolver_is_never_loopback() {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("resolv.conf");
        fs::write(&path, FILE).unwrap();
        assert_eq!(engine_resolver(&path).to_string(), "192.0.2.1");
        fs::write(&path, "").unwrap();
        assert!(!engine_resolver(&path).is_loopback());
    }

    #[test]
    fn reloads_the_file_after_a_second() {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("resolv.conf");
        let resolvers = HostResolvers::new(path.clone(), 53);
        let gateways = BTreeSet::from(["192.0.2.1".parse().unwrap()]);
        let start = Instant::now();
        let list = |after_s| {
            let found = resolvers
                .list(start + Duration::from_secs(after_s), &gateways)
                .unwrap();
            found.iter().map(ToString::to_string).collect::<Vec<_>>()
        };
        assert!(list(0).is_empty());
        fs::write(&path, FILE).unwrap();
        assert_eq!(list(1), ["127.0.0.53:53", "[2001:db8::1]:53", "[fe80::1%1]:53"]);
        fs::write(&path, "nameserver 192.0.2.9").unwrap();
        assert_eq!(list(1).len(), 3);
        assert_eq!(list(2), ["192.0.2.9:53"]);
    }
}

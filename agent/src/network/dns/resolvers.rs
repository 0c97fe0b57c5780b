//! Reads the host's resolvers from `/etc/resolv.conf` and builds the resolver lists for containers.

use std::collections::BTreeSet;
use std::fs;
use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, SocketAddrV6};
use std::path::{Path, PathBuf};
use std::sync::{Mutex, PoisonError};
use std::time::{Duration, Instant};

use shoal_daemon::routes;

/// Maximum number of resolvers used, the same as in resolv.conf(5).
pub(super) const RESOLVERS_MAX: usize = 3;
/// Maximum number of fallback resolvers that a container may use when the agent does not respond.
const SPARE_MAX: usize = 2;
/// How long the parsed file is cached.
const FRESH_MS: u64 = 1_000;
/// Maximum file size, in bytes.
const FILE_MAX: u64 = 64 * 1_024;
/// File in which systemd-resolved lists the servers behind its stub resolver, which containers cannot reach.
/// The Engine reads it too.
const BEHIND_THE_STUB: &str = "/run/systemd/resolve/resolv.conf";
/// The Engine's default resolver, used if the host has no usable one.
const ENGINE_DEFAULT: Ipv4Addr = Ipv4Addr::new(8, 8, 8, 8);
/// Path of the host's resolver configuration.
pub const RESOLV_CONF: &str = "/etc/resolv.conf";

/// Cached list of the host's resolvers. Changes to the file take effect within `FRESH_MS`.
#[derive(Debug)]
pub(super) struct Resolvers {
    path: PathBuf,
    port: u16,
    last: Mutex<Option<(Instant, Vec<SocketAddr>)>>,
}

impl Resolvers {
    /// Creates a cache for the file at `path`. `port` is 53 except in tests.
    pub(super) fn new(path: PathBuf, port: u16) -> Self {
        Self {
            path,
            port,
            last: Mutex::new(None),
        }
    }

    /// Returns up to `RESOLVERS_MAX` resolvers in file order. Addresses in `not` are skipped, so that a query
    /// cannot loop back to the agent.
    ///
    /// # Errors
    /// Fails if the file cannot be read. A missing file counts as empty.
    pub(super) fn list(&self, now: Instant, not: &BTreeSet<Ipv4Addr>) -> io::Result<Vec<SocketAddr>> {
        let mut last = self.last.lock().unwrap_or_else(PoisonError::into_inner);
        let fresh = Duration::from_millis(FRESH_MS);
        let is_old = !matches!(&*last, Some((at, _)) if now.saturating_duration_since(*at) < fresh);
        if is_old {
            let text = text_of(&self.path)?;
            *last = Some((now, parsed(&text, self.port)));
        }
        let known = last.iter().flat_map(|(_, resolvers)| resolvers).copied();
        Ok(others(known, not))
    }

    /// Applies the filter and limit of `list` to a container's own resolvers.
    pub(super) fn these(&self, own: &[IpAddr], not: &BTreeSet<Ipv4Addr>) -> Vec<SocketAddr> {
        others(own.iter().map(|address| (*address, self.port).into()), not)
    }
}

fn others(all: impl Iterator<Item = SocketAddr>, not: &BTreeSet<Ipv4Addr>) -> Vec<SocketAddr> {
    let others = all.filter(|resolver| match resolver.ip() {
        IpAddr::V4(address) => !not.contains(&address),
        IpAddr::V6(_) => true,
    });
    others.take(RESOLVERS_MAX).collect()
}

/// Returns the resolver list for a container on the network with this gateway. The Engine fixes the list for
/// the container's lifetime.
///
/// The agent comes first, because it resolves cluster names. Up to two fallbacks follow: the task's own
/// resolvers, or else the host's resolvers that a container can reach. If the task's list includes a loopback
/// address, it is returned unchanged, because a resolver inside the container must not be bypassed.
#[must_use]
pub fn container_resolvers(gateway: Ipv4Addr, own: &[String], resolv_conf: &Path) -> Vec<String> {
    let parsed = |text: &String| text.parse::<IpAddr>().ok();
    if own.iter().filter_map(parsed).any(|address| address.is_loopback()) {
        return own.to_vec();
    }
    let gateway = gateway.to_string();
    // Engines before version 26 let containers query IPv6 resolvers alongside the first resolver, and not as
    // a fallback.
    let reached = |text: &&String| parsed(text).is_none_or(|address| address.is_ipv4());
    let mut others: Vec<String> = own.iter().filter(reached).cloned().collect();
    if others.is_empty() {
        others.extend(reachable(resolv_conf).iter().map(ToString::to_string));
    }
    others.retain(|address| *address != gateway);
    others.truncate(SPARE_MAX);
    others.insert(0, gateway);
    others
}

/// Returns the host's IPv4 resolvers, except loopback addresses, which a container cannot reach.
#[must_use]
pub fn reachable(resolv_conf: &Path) -> Vec<Ipv4Addr> {
    routes::resolvers(&text_of(resolv_conf).unwrap_or_default())
}

/// Returns the first resolver that the Engine gives to a container started without DNS options: the first
/// host resolver that containers can reach, or else a public one.
#[must_use]
pub fn engine_resolver(resolv_conf: &Path) -> Ipv4Addr {
    let first = |path: &Path| reachable(path).into_iter().next();
    first(resolv_conf)
        .or_else(|| first(Path::new(BEHIND_THE_STUB)))
        .unwrap_or(ENGINE_DEFAULT)
}

fn text_of(path: &Path) -> io::Result<String> {
    match fs::metadata(path) {
        Ok(meta) if meta.len() > FILE_MAX => Err(io::Error::other(format!(
            "{} has {} bytes: a list of resolvers has at most {FILE_MAX}",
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
fn parsed(text: &str, port: u16) -> Vec<SocketAddr> {
    let mut found = Vec::new();
    for line in text.lines() {
        let mut words = line.split_whitespace();
        if words.next() != Some("nameserver") {
            continue;
        }
        let address = words.next().and_then(|word| address(word, port));
        found.extend(address.filter(|address| !found.contains(address)));
    }
    found
}

/// Parses an address such as `192.0.2.1`, `2001:db8::1` or `fe80::1%eth0`.
fn address(word: &str, port: u16) -> Option<SocketAddr> {
    if let Some((address, link)) = word.split_once('%') {
        let address: Ipv6Addr = address.parse().ok()?;
        let index = link.parse().ok().or_else(|| link_index(link))?;
        return Some(SocketAddrV6::new(address, port, 0, index).into());
    }
    let address = match word.parse().ok()? {
        // The host's libc treats an unspecified address as loopback.
        IpAddr::V4(Ipv4Addr::UNSPECIFIED) => IpAddr::V4(Ipv4Addr::LOCALHOST),
        IpAddr::V6(Ipv6Addr::UNSPECIFIED) => IpAddr::V6(Ipv6Addr::LOCALHOST),
        address => address,
    };
    Some((address, port).into())
}

fn link_index(link: &str) -> Option<u32> {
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

    use super::{Resolvers, container_resolvers, engine_resolver, parsed};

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
    fn resolvers_are_read_as_the_host_reads_them() {
        let found = parsed(FILE, 53).into_iter().map(|resolver| resolver.to_string());
        let found: Vec<_> = found.collect();
        let meant = [
            "127.0.0.53:53",
            "192.0.2.1:53",
            "[2001:db8::1]:53",
            "[fe80::1%1]:53",
            "127.0.0.1:53",
            "192.0.2.2:53",
            "192.0.2.3:53",
        ];
        assert_eq!(found, meant);
    }

    #[test]
    fn a_container_asks_the_agent_and_what_it_can_reach_itself() {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("resolv.conf");
        let gateway = "10.1.0.1".parse().unwrap();
        let list = || container_resolvers(gateway, &[], &path);
        assert_eq!(list(), ["10.1.0.1"]);
        fs::write(&path, FILE).unwrap();
        assert_eq!(list(), ["10.1.0.1", "192.0.2.1", "192.0.2.2"]);
        let own = ["192.0.2.9", "192.0.2.8", "192.0.2.7"].map(str::to_owned);
        assert_eq!(
            container_resolvers(gateway, &own, &path),
            ["10.1.0.1", "192.0.2.9", "192.0.2.8"]
        );
        let inside = ["127.0.0.1".to_owned()];
        assert_eq!(container_resolvers(gateway, &inside, &path), inside);
        fs::write(&path, "nameserver 127.0.0.53\nnameserver 10.1.0.1\n").unwrap();
        assert_eq!(list(), ["10.1.0.1"]);
    }

    #[test]
    fn the_engine_gives_what_a_container_can_reach() {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("resolv.conf");
        fs::write(&path, FILE).unwrap();
        assert_eq!(engine_resolver(&path).to_string(), "192.0.2.1");
        fs::write(&path, "").unwrap();
        assert!(!engine_resolver(&path).is_loopback());
    }

    #[test]
    fn a_changed_file_counts_within_a_second() {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("resolv.conf");
        let resolvers = Resolvers::new(path.clone(), 53);
        let ours = BTreeSet::from(["192.0.2.1".parse().unwrap()]);
        let start = Instant::now();
        let list = |after_s| {
            let found = resolvers
                .list(start + Duration::from_secs(after_s), &ours)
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

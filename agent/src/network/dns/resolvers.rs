//! Finds the host's resolvers and builds the resolver lists for containers.
//!
//! As with `docker run`, the Engine's `dns` setting takes precedence over `/etc/resolv.conf`, and the servers of
//! systemd-resolved stand in for its stub.

use std::collections::BTreeSet;
use std::fs;
use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, SocketAddrV6};
use std::path::{Path, PathBuf};
use std::sync::Mutex;
use std::time::{Duration, Instant};

use resolv_conf::{Config, ScopedIp};
use serde_json::Value;
use shoal_daemon::routes;

use crate::dockerd::DockerdSettings;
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
    /// Fails if the file cannot be read. A missing file counts as empty.
    pub(super) fn list(&self, now: Instant, excluded: &BTreeSet<Ipv4Addr>) -> io::Result<Vec<SocketAddr>> {
        let mut cached = lock(&self.cached);
        let ttl = Duration::from_millis(CACHE_TTL_MS);
        let is_expired = !matches!(&*cached, Some((at, _)) if now.saturating_duration_since(*at) < ttl);
        if is_expired {
            let resolvers = match engine_setting(&self.path).as_slice() {
                [] => parse(&read_file(&self.path)?, self.port),
                setting => setting.iter().map(|ip| (*ip, self.port).into()).collect(),
            };
            *cached = Some((now, resolvers));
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
        usable.extend(default_resolvers(resolv_conf).iter().map(ToString::to_string));
    }
    usable.retain(|address| *address != gateway);
    usable.truncate(FALLBACKS_MAX);
    usable.insert(0, gateway);
    usable
}

/// Returns every resolver that the host or its Engine uses, except loopback addresses.
pub fn all_resolvers(resolv_conf: &Path) -> BTreeSet<IpAddr> {
    let files = [
        resolv_conf.to_owned(),
        host_file(resolv_conf, SYSTEMD_RESOLV_CONF),
    ];
    let listed = files
        .iter()
        .flat_map(|path| parse(&read_file(path).unwrap_or_default(), 0));
    let all = listed
        .map(|resolver| resolver.ip())
        .chain(engine_setting(resolv_conf));
    all.filter(|address| !address.is_loopback()).collect()
}

/// Returns the IPv4 addresses among [`all_resolvers`].
pub fn reachable_resolvers(resolv_conf: &Path) -> Vec<Ipv4Addr> {
    all_resolvers(resolv_conf)
        .into_iter()
        .filter_map(reachable)
        .collect()
}

/// Returns the first resolver that the Engine gives to a container started without DNS options.
pub fn engine_resolver(resolv_conf: &Path) -> Ipv4Addr {
    let first = default_resolvers(resolv_conf).first().copied();
    first.unwrap_or(ENGINE_DEFAULT)
}

/// Returns the reachable IPv4 resolvers of a container without DNS options, in order.
fn default_resolvers(resolv_conf: &Path) -> Vec<Ipv4Addr> {
    let setting = engine_setting(resolv_conf);
    if !setting.is_empty() {
        return setting.into_iter().filter_map(reachable).collect();
    }
    let listed_in = |path: &Path| routes::resolvers(&read_file(path).unwrap_or_default());
    let listed = listed_in(resolv_conf);
    if listed.is_empty() {
        return listed_in(&host_file(resolv_conf, SYSTEMD_RESOLV_CONF));
    }
    listed
}

/// Returns the address if it is an IPv4 address that a container can reach.
fn reachable(address: IpAddr) -> Option<Ipv4Addr> {
    match address {
        IpAddr::V4(address) if !address.is_loopback() => Some(address),
        _ => None,
    }
}

/// Returns the Engine's resolvers: its `--dns` flags, or the key `dns` in its configuration file.
fn engine_setting(resolv_conf: &Path) -> Vec<IpAddr> {
    let settings = DockerdSettings::read(|path| read_file(&host_file(resolv_conf, path)).unwrap_or_default());
    let configured = settings.config["dns"].as_array().into_iter().flatten();
    let flags = settings
        .flag("--dns")
        .into_iter()
        .flat_map(|list| list.split(','));
    let all = flags.chain(configured.filter_map(Value::as_str));
    all.filter_map(|text| text.parse().ok()).collect()
}

/// Resolves an absolute path in the file system whose `/etc` holds `resolv_conf`. That is the root directory
/// except in tests.
fn host_file(resolv_conf: &Path, path: &str) -> PathBuf {
    let root = resolv_conf.ancestors().nth(2).unwrap_or(Path::new("/"));
    root.join(path.trim_start_matches('/'))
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

    use super::{HostResolvers, all_resolvers, container_resolvers, engine_resolver, parse};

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
    fn engine_setting_and_systemd_servers_apply_as_with_docker_run() {
        let root = tempfile::tempdir().unwrap();
        let put = |path: &str, text: &str| {
            let path = root.path().join(path);
            fs::create_dir_all(path.parent().unwrap()).unwrap();
            fs::write(path, text).unwrap();
        };
        let path = root.path().join("etc/resolv.conf");
        // Returns a container's fallbacks, and the resolver to which the agent forwards first.
        let resolvers = || {
            let fallbacks = container_resolvers([10, 1, 0, 1].into(), &[], &path).split_off(1);
            let upstream = HostResolvers::new(path.clone(), 53).list(Instant::now(), &BTreeSet::new());
            format!("{} via {}", fallbacks.join(" "), upstream.unwrap()[0].ip())
        };
        put("etc/resolv.conf", "nameserver 127.0.0.53");
        put("run/systemd/resolve/resolv.conf", "nameserver 192.0.2.1");
        assert_eq!(resolvers(), "192.0.2.1 via 127.0.0.53");
        put("etc/docker/daemon.json", r#"{"dns": ["192.0.2.3", "192.0.2.2"]}"#);
        assert_eq!(resolvers(), "192.0.2.3 192.0.2.2 via 192.0.2.3");
        assert_eq!(all_resolvers(&path).len(), 3);
        put("run/docker.pid", "7\n");
        put(
            "proc/7/cmdline",
            "dockerd\0--config-file=/etc/other.json\0--dns\x00192.0.2.4\0",
        );
        assert_eq!(resolvers(), "192.0.2.4 via 192.0.2.4");
        put("etc/other.json", "not JSON");
        put("proc/7/cmdline", "dockerd\0--config-file\0/etc/other.json\0");
        assert_eq!(resolvers(), "192.0.2.1 via 127.0.0.53");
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

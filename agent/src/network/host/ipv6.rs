//! Detects whether the host has IPv6. Without it, tasks get only IPv4 addresses and the node reports the
//! limitation. The agent respects the administrator's choice and never enables IPv6 on the host.

use std::collections::BTreeSet;
use std::net::Ipv6Addr;
use std::{fmt, fs};

use shoal_proto::object::node::ADDRESSES_MAX;

use crate::network::model::naming::DEVICE_PREFIX;
use crate::network::model::view::{Isolation, View};

/// The sysctl that disables IPv6. It is absent if the kernel has no IPv6.
const DISABLE_SYSCTL: &str = "/proc/sys/net/ipv6/conf/all/disable_ipv6";

/// Lists the host's IPv6 addresses, one per line.
const ADDRESSES: &str = "/proc/net/if_inet6";

/// Global scope in `/proc/net/if_inet6`.
const GLOBAL_SCOPE: &str = "00";

/// IPv6 availability on this host.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum Ipv6State {
    #[default]
    Enabled,
    /// IPv6 is disabled by sysctl.
    Disabled,
    /// The kernel was built or booted without IPv6.
    Unsupported,
}

impl Ipv6State {
    /// Reads the current state from the host.
    pub fn detect() -> Self {
        Self::parse(fs::read_to_string(DISABLE_SYSCTL).ok().as_deref())
    }

    fn parse(setting: Option<&str>) -> Self {
        match setting.map(str::trim) {
            None => Self::Unsupported,
            Some("0") => Self::Enabled,
            Some(_) => Self::Disabled,
        }
    }

    /// Returns the host's global addresses, which its processes use as source addresses, or `None` without
    /// IPv6.
    pub fn addresses(self) -> Option<BTreeSet<Ipv6Addr>> {
        let read = || addresses(&fs::read_to_string(ADDRESSES).unwrap_or_default());
        (self == Self::Enabled).then(read)
    }

    /// Removes the IPv6 prefixes from a view if the host has no IPv6.
    pub fn restrict(self, mut view: View) -> View {
        if self != Self::Enabled {
            view.overlay.prefix = None;
            for network in view.networks.values_mut() {
                network.prefix = None;
            }
        }
        view
    }

    /// Returns a message that describes the limitation, or `None` if the host has IPv6.
    pub fn limitation(self) -> Option<String> {
        (self != Self::Enabled)
            .then(|| format!("{self}: dual-stack networks are IPv4-only on this node; everything else works"))
    }

    /// Returns a message if the host has no IPv6 but is part of a network that was created with it. The
    /// ingress network is exempt, because it uses IPv6 only where available.
    pub fn problem(self, view: &View) -> Option<String> {
        let dual_stack = view.networks.values().filter(|network| {
            let is_local = network.blocks.contains_key(&view.node);
            is_local && network.prefix.is_some() && network.isolation == Isolation::Connected
        });
        let mut names: Vec<&str> = dual_stack.map(|network| network.name.as_str()).collect();
        names.sort_unstable();
        (self != Self::Enabled && !names.is_empty()).then(|| {
            format!(
                "tasks on this node get only IPv4 addresses on dual-stack networks ({}): {self}",
                names.join(", ")
            )
        })
    }
}

impl fmt::Display for Ipv6State {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Enabled => "IPv6 is on",
            Self::Disabled => {
                "IPv6 is off on this host (net.ipv6.conf.all.disable_ipv6); turn it on and restart shoal-agent"
            }
            Self::Unsupported => "this host's kernel has no IPv6",
        })
    }
}

/// Parses `/proc/net/if_inet6`. Its columns are address, index, prefix length, scope and flags in
/// hexadecimal, then the device name.
fn addresses(lines: &str) -> BTreeSet<Ipv6Addr> {
    let global = lines.lines().filter_map(|line| {
        let mut fields = line.split_ascii_whitespace();
        let address = u128::from_str_radix(fields.next()?, 16).ok()?;
        let (scope, device) = (fields.nth(2)?, fields.nth(1)?);
        let is_host_address = scope == GLOBAL_SCOPE && !device.starts_with(DEVICE_PREFIX);
        is_host_address.then(|| Ipv6Addr::from_bits(address))
    });
    let sorted: BTreeSet<_> = global.collect();
    sorted.into_iter().take(ADDRESSES_MAX).collect()
}

#[cfg(test)]
mod tests {
    use shoal_proto::net::view::Isolation;
    use shoal_proto::object::node::ADDRESSES_MAX;

    use super::{Ipv6State, addresses};
    use crate::network::testing::{network, view};

    #[test]
    fn missing_sysctl_means_no_ipv6() {
        let all = [Some("0\n"), Some("1\n"), None].map(Ipv6State::parse);
        assert_eq!(
            all,
            [Ipv6State::Enabled, Ipv6State::Disabled, Ipv6State::Unsupported]
        );
    }

    #[test]
    fn lists_global_addresses_of_unmanaged_devices() {
        let text = "00000000000000000000000000000001 01 80 10 80       lo\n\
                    fd120000000000000000000000000a80 04 70 00 82 shl00000001\n\
                    20010db8000000000000000000000007 02 40 00 80     eth0\n\
                    fe80000000000000000000fffe000001 02 40 20 80     eth0\n";
        let global: Vec<_> = addresses(text).iter().map(ToString::to_string).collect();
        assert_eq!(global, ["2001:db8::7"]);
        for state in [Ipv6State::Disabled, Ipv6State::Unsupported] {
            assert_eq!(state.addresses(), None);
        }
        let many: String = (0..40)
            .map(|n| format!("20010db80000000000000000000000{n:02} 02 40 00 80 eth0\n"))
            .collect();
        assert_eq!(addresses(&many).len(), ADDRESSES_MAX);
    }

    #[test]
    fn falls_back_to_ipv4_and_reports_affected_networks() {
        let mut view = view(2, 2);
        let prefix = "fd12:3456:789a::/96".parse().ok();
        view.overlay.prefix = prefix;
        view.networks
            .get_mut(&network(1))
            .expect("the network exists")
            .prefix = prefix;
        assert_eq!(Ipv6State::Enabled.problem(&view), None);
        assert_eq!(Ipv6State::Enabled.restrict(view.clone()), view);
        let problem = Ipv6State::Disabled
            .problem(&view)
            .expect("disabled IPv6 is reported");
        assert!(problem.contains("(net1): IPv6 is off on this host"), "{problem}");
        let restricted = Ipv6State::Disabled.restrict(view.clone());
        assert!(restricted.overlay.prefix.is_none());
        assert!(
            restricted
                .networks
                .values()
                .all(|network| network.prefix.is_none())
        );
        let ingress = view.networks.get_mut(&network(1)).expect("the network exists");
        ingress.isolation = Isolation::Isolated;
        assert_eq!(
            Ipv6State::Disabled.problem(&view),
            None,
            "no user network requests IPv6"
        );
    }
}

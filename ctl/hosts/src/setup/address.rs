//! Chooses a host's cluster address, which may differ from the address of its SSH server.

use std::net::IpAddr;
use std::str::FromStr;

use anyhow::bail;
use ipnet::IpNet;
use shoal_proto::net::overlay::is_container_interface;
use shoal_proto::value::InvalidValue;

/// An address of a host, with the prefix of its subnet.
#[derive(Debug, Clone)]
pub(super) struct InterfaceAddress {
    pub(super) interface: String,
    pub(super) network: IpNet,
}

/// The operator's choice among a host's addresses.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum AddressRule {
    /// This address, even if it is on no interface, as behind a cloud's NAT.
    Exactly(IpAddr),
    InSubnet(IpNet),
    OnInterface(String),
}

impl FromStr for AddressRule {
    type Err = InvalidValue;

    fn from_str(text: &str) -> Result<Self, InvalidValue> {
        let is_interface = |c: char| c.is_ascii_alphanumeric() || "._-".contains(c);
        if let Ok(address) = text.parse() {
            Ok(Self::Exactly(address))
        } else if let Ok(subnet) = text.parse() {
            Ok(Self::InSubnet(subnet))
        } else if text.starts_with(|c: char| c.is_ascii_alphabetic()) && text.chars().all(is_interface) {
            Ok(Self::OnInterface(text.to_owned()))
        } else {
            Err(InvalidValue(format!(
                "{text:?} is not an IP address, a subnet or the name of an interface"
            )))
        }
    }
}

/// The address at which other nodes reach a host.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ClusterAddress {
    pub ip: IpAddr,
    /// Whether the daemons would detect it themselves. The agent then follows a change of the address.
    pub(super) is_detected: bool,
}

/// Returns the address that `rule` selects. Without a rule, that is the host's only address, or else its only one in
/// a subnet with one of `managers`. IPv6 addresses count only where no IPv4 address does.
pub(super) fn choose(
    all: &[InterfaceAddress],
    rule: Option<&AddressRule>,
    managers: &[IpAddr],
) -> anyhow::Result<ClusterAddress> {
    let usable = || {
        all.iter()
            .filter(|address| !is_container_interface(&address.interface))
    };
    let matching = |accepts: &dyn Fn(&InterfaceAddress) -> bool| {
        let (ipv4, ipv6): (Vec<_>, Vec<_>) = usable()
            .filter(|address| accepts(address))
            .map(|address| address.network.addr())
            .partition(IpAddr::is_ipv4);
        if ipv4.is_empty() { ipv6 } else { ipv4 }
    };
    let candidates = match rule {
        Some(AddressRule::Exactly(ip)) => vec![*ip],
        Some(AddressRule::InSubnet(subnet)) => matching(&|address| subnet.contains(&address.network.addr())),
        Some(AddressRule::OnInterface(name)) => matching(&|address| address.interface == *name),
        None => match matching(&|_| true)[..] {
            [ip] => {
                return Ok(ClusterAddress {
                    ip,
                    is_detected: true,
                });
            }
            _ => matching(&|address| managers.iter().any(|manager| address.network.contains(manager))),
        },
    };
    if let [ip] = candidates[..] {
        return Ok(ClusterAddress {
            ip,
            is_detected: false,
        });
    }
    let found: Vec<_> = usable()
        .map(|address| format!("{} on {}", address.network, address.interface))
        .collect();
    match (rule, found.join(", ").as_str()) {
        (_, "") => bail!("its addresses are unknown: write the host as HOST=ADDRESS"),
        (None, found) => bail!(
            "it has several addresses ({found}): choose the one for the cluster with `--advertise INTERFACE|SUBNET`, or write the \
             host as HOST=ADDRESS"
        ),
        (Some(_), found) => bail!(
            "{} of its addresses match ({found}): choose one by writing the host as HOST=ADDRESS",
            candidates.len()
        ),
    }
}

#[cfg(test)]
mod tests {
    use super::{InterfaceAddress, choose};

    fn chosen(addresses: &[(&str, &str)], rule: &str, managers: &[&str]) -> Result<String, String> {
        let address = |(interface, network): &(&str, &str)| InterfaceAddress {
            interface: (*interface).to_owned(),
            network: network.parse().unwrap(),
        };
        let all: Vec<_> = addresses.iter().map(address).collect();
        let managers: Vec<_> = managers.iter().map(|ip| ip.parse().unwrap()).collect();
        let chosen = choose(&all, rule.parse().ok().as_ref(), &managers);
        chosen
            .map(|address| address.ip.to_string())
            .map_err(|error| error.to_string())
    }

    #[test]
    fn ignores_container_bridges_and_prefers_ipv4() {
        let addresses = [
            ("eth0", "2001:db8::2/64"),
            ("docker0", "172.17.0.1/16"),
            ("eth0", "192.0.2.2/24"),
        ];
        assert_eq!(chosen(&addresses, "", &[]).unwrap(), "192.0.2.2");
        assert_eq!(chosen(&addresses[..2], "", &[]).unwrap(), "2001:db8::2");
    }

    #[test]
    fn several_addresses_need_a_rule_or_a_manager_nearby() {
        let addresses = [("eth0", "192.0.2.2/24"), ("eth1", "10.0.0.2/24")];
        assert!(
            chosen(&addresses, "", &[])
                .unwrap_err()
                .contains("(192.0.2.2/24 on eth0, 10.0.0.2/24 on eth1)")
        );
        assert_eq!(chosen(&addresses, "eth1", &[]).unwrap(), "10.0.0.2");
        assert_eq!(chosen(&addresses, "10.0.0.0/8", &[]).unwrap(), "10.0.0.2");
        assert_eq!(chosen(&addresses, "", &["10.0.0.1"]).unwrap(), "10.0.0.2");
        assert_eq!(chosen(&addresses, "198.51.100.7", &[]).unwrap(), "198.51.100.7");
        assert!(
            chosen(&addresses, "eth2", &[])
                .unwrap_err()
                .contains("0 of its addresses match")
        );
    }
}

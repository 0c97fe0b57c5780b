//! A host's input rules, reduced to those that decide on a new connection from outside. Does no I/O.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::ops::RangeInclusive;

use shoal_proto::object::port_set::{ClosedPorts, PortRange, PortSet};
use shoal_proto::object::service::{HostPort, Protocol};

use crate::network::firewall::iptables::{DOCKER_USER, IptablesTable};
use crate::network::firewall::rules::iptables::IpSets;
use crate::network::firewall::rules::{Chains, Condition, Match, Outcome, Packet, Rule, Verdict};
use crate::network::model::addressing::IpFamily;
use crate::network::model::naming::DEVICE_PREFIX;

/// The sources of the sample packets, which stand for any client on the internet. Nothing is sent to or from them.
const STRANGER_V4: Ipv4Addr = Ipv4Addr::new(11, 22, 33, 44);
const STRANGER_V6: Ipv6Addr = Ipv6Addr::new(0x2600, 0xffff, 0, 0, 0, 0, 0, 1);

/// The firewalls of a host that can drop a new connection.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct InputPolicies {
    pub(super) firewalls: Vec<InputPolicy>,
    /// The chain `DOCKER-USER` if ufw-docker manages it, and an address that stands for those of the tasks.
    pub(super) ufw_docker: Option<(InputPolicy, Ipv4Addr)>,
    /// The interface on which public clients arrive.
    pub(super) uplink: String,
    /// One of the host's addresses in each family that it has.
    pub(super) addresses: Vec<IpAddr>,
}

/// One base chain, for one IP family. Its rules test only interfaces, addresses, protocols and ports.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct InputPolicy {
    tool: Tool,
    pub(super) family: IpFamily,
    pub(super) chains: Chains,
    pub(super) base: String,
    /// Whether a packet that passes all rules is dropped.
    pub(super) drops: bool,
}

/// The program with which the operator changes a firewall.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum Tool {
    Ufw,
    Firewalld,
    /// The name of the program.
    Iptables(String),
    /// `FAMILY TABLE CHAIN`.
    Nftables(String),
}

impl Tool {
    fn open_command(&self, range: PortRange) -> String {
        let (protocol, numbers) = (range.protocol, range.numbers(':'));
        match self {
            Self::Ufw => format!("ufw allow {numbers}/{protocol}"),
            Self::Firewalld => {
                format!("firewall-cmd --add-port={range} && firewall-cmd --permanent --add-port={range}")
            }
            Self::Iptables(program) => {
                format!("{program} -I INPUT -p {protocol} --dport {numbers} -j ACCEPT")
            }
            Self::Nftables(chain) => format!(
                "nft insert rule {chain} {protocol} dport {} accept",
                range.numbers('-')
            ),
        }
    }
}

impl InputPolicies {
    /// Returns those of `ports` that a client on the internet cannot reach.
    pub fn closed(&self, ports: &[HostPort]) -> Vec<ClosedPorts> {
        // ufw and firewalld open both families with one command.
        let mut closed = BTreeMap::<(String, PortRange, bool), BTreeSet<IpFamily>>::new();
        for firewall in &self.firewalls {
            let mut by_limit = BTreeMap::<bool, PortSet>::new();
            let packets = ports.iter().filter_map(|port| self.sample(port, firewall.family));
            for packet in packets.filter(|packet| firewall.drops(packet)) {
                let ports = by_limit.entry(firewall.admits_some(&packet)).or_default();
                ports.0.insert((packet.protocol, packet.port));
            }
            for (is_limited, ports) in by_limit {
                for range in ports.ranges() {
                    let key = (firewall.tool.open_command(range), range, is_limited);
                    closed.entry(key).or_default().insert(firewall.family);
                }
            }
        }
        // `ufw allow from ADDRESS` is a decision on the port, although it names one family.
        let limited = Vec::from_iter(
            closed
                .keys()
                .filter(|(.., is_limited)| *is_limited)
                .map(|(_, range, _)| *range),
        );
        closed.retain(|(_, range, is_limited), _| *is_limited || !limited.contains(range));
        let message = |((command, range, is_limited), families): ((String, PortRange, bool), BTreeSet<_>)| {
            ClosedPorts {
                range,
                command,
                is_limited,
                only_ipv6: !families.contains(&IpFamily::V4),
            }
        };
        let closed = closed.into_iter().map(message);
        closed.chain(self.closed_by_ufw_docker(ports)).collect()
    }

    /// Returns those of `ports` that ufw-docker closes. Its rules see the task's address and port, on the node that the
    /// client connects to and again on the task's node.
    fn closed_by_ufw_docker(&self, ports: &[HostPort]) -> Vec<ClosedPorts> {
        let Some((firewall, task)) = &self.ufw_docker else {
            return Vec::new();
        };
        // The published ports and their container ports, by whether some clients are admitted.
        let mut by_limit = BTreeMap::<bool, BTreeSet<(Protocol, u16, u16)>>::new();
        for port in ports {
            let packet = self.sample(port, IpFamily::V4).map(|packet| Packet {
                to: IpAddr::V4(*task),
                port: port.container_port,
                ..packet
            });
            if let Some(packet) = packet.filter(|packet| firewall.drops(packet)) {
                let dropped = by_limit.entry(firewall.admits_some(&packet)).or_default();
                dropped.insert((port.protocol, port.published_port, port.container_port));
            }
        }
        let mut closed = Vec::new();
        for (is_limited, dropped) in by_limit {
            let published = dropped.iter().map(|&(protocol, port, _)| (protocol, port));
            for range in PortSet(published.collect()).ranges() {
                let protocol = range.protocol;
                let targets = dropped.range((protocol, range.first, 0)..=(protocol, range.last, u16::MAX));
                let targets = PortSet(targets.map(|&(_, _, target)| (protocol, target)).collect());
                let commands = targets.ranges().into_iter().map(|targets| {
                    format!(
                        "ufw route allow to any port {} proto {protocol}",
                        targets.numbers(':')
                    )
                });
                closed.push(ClosedPorts {
                    range,
                    command: Vec::from_iter(commands).join(" && "),
                    is_limited,
                    only_ipv6: false,
                });
            }
        }
        closed
    }

    /// Returns those of `ports` for which the rules drop some client, on any interface and from any address.
    pub fn restricted(&self, ports: &[HostPort]) -> PortSet {
        let is_restricted = |port: &&HostPort| {
            let is_bound = port.host_ip.is_some_and(|address| !address.is_unspecified());
            self.firewalls.iter().any(|firewall| {
                let packet = self.sample(port, firewall.family);
                packet.is_some_and(|packet| firewall.may_drop(&packet, is_bound))
            })
        };
        let restricted = ports.iter().filter(is_restricted);
        PortSet(
            restricted
                .map(|port| (port.protocol, port.published_port))
                .collect(),
        )
    }

    /// Returns a stranger's first packet, or `None` if the port has no address in the family.
    fn sample(&self, port: &HostPort, family: IpFamily) -> Option<Packet<'_>> {
        let is_in_family = |address: &IpAddr| IpFamily::from_address(*address) == family;
        let any = self.addresses.iter().copied().find(is_in_family)?;
        let to = Some(port.host_ip.unwrap_or(any)).filter(is_in_family)?;
        Some(Packet {
            input: Some(&self.uplink),
            output: None,
            from: if to.is_ipv4() {
                STRANGER_V4.into()
            } else {
                STRANGER_V6.into()
            },
            to: if to.is_unspecified() { any } else { to },
            protocol: port.protocol,
            port: port.published_port,
            state: None,
        })
    }
}

impl InputPolicy {
    /// Returns the chain `DOCKER-USER` if it has ufw-docker's rules. `saved` is the output of `iptables-save`.
    pub(super) fn ufw_docker(saved: &str) -> Option<Self> {
        if !saved.contains("-A DOCKER-USER -j ufw-user-forward") {
            return None;
        }
        let chains = IptablesTable::parse(saved).chains(DOCKER_USER, &IpSets::new());
        Self::new((Tool::Ufw, IpFamily::V4), &chains, (DOCKER_USER, false))
    }

    /// Returns `None` if the chain `base` drops no new connection.
    pub(super) fn new(
        (tool, family): (Tool, IpFamily),
        all: &Chains,
        (base, drops): (&str, bool),
    ) -> Option<Self> {
        let reduce = |chain: &str| {
            (
                chain.to_owned(),
                all.rules(chain)
                    .iter()
                    .filter_map(|rule| reduced(rule, family))
                    .collect(),
            )
        };
        let mut chains = Chains(all.reachable(base).into_iter().map(reduce).collect());
        let reachable = BTreeSet::from_iter(chains.reachable(base).into_iter().map(str::to_owned));
        chains.0.retain(|name, _| reachable.contains(name));
        let can_drop = drops || chains.rules_below(base).any(|rule| rule.verdict == Verdict::Drop);
        can_drop.then(|| Self {
            tool,
            family,
            chains,
            base: base.to_owned(),
            drops,
        })
    }

    fn drops(&self, packet: &Packet<'_>) -> bool {
        match self.chains.run(&self.base, packet) {
            Outcome::Dropped(_) => true,
            Outcome::Returned => self.drops,
            Outcome::Passed => false,
        }
    }

    /// Returns whether any client of the packet's port can be dropped. `is_bound` means that the port has only the
    /// packet's destination address.
    fn may_drop(&self, packet: &Packet<'_>, is_bound: bool) -> bool {
        let is_met = |condition: &Condition| match &condition.test {
            // Packets from Shoal's devices skip the gate. firewalld has a zone for them, which rejects most ports.
            Match::Input(name) => name.starts_with(DEVICE_PREFIX).then_some(condition.is_negated),
            Match::Destination(_) if is_bound => condition.is_met(packet),
            Match::Source(ranges) | Match::Destination(ranges) => ranges
                .iter()
                .all(is_never_forwarded)
                .then_some(condition.is_negated),
            _ => condition.is_met(packet),
        };
        match self.chains.worst_case(&self.base, &is_met) {
            Outcome::Dropped(_) => true,
            Outcome::Returned => self.drops,
            Outcome::Passed => false,
        }
    }

    /// Returns whether a rule for the packet's port accepts other clients.
    fn admits_some(&self, packet: &Packet<'_>) -> bool {
        let accepts = |rule: &Rule| rule.verdict == Verdict::Accept;
        self.chains.rules_below(&self.base).any(|rule| {
            let of_port = || {
                rule.conditions
                    .iter()
                    .filter(|condition| matches!(condition.test, Match::Protocol(_) | Match::Port(_)))
            };
            of_port().any(|condition| matches!(condition.test, Match::Port(_)))
                && of_port().all(|condition| condition.is_met(packet) == Some(true))
                && (accepts(rule)
                    || rule
                        .target()
                        .is_some_and(|chain| self.chains.rules_below(chain).any(accepts)))
        })
    }
}

/// Returns whether a range has only addresses that neither end of a connection from outside can have.
fn is_never_forwarded(range: &RangeInclusive<IpAddr>) -> bool {
    let kinds: [fn(&IpAddr) -> bool; 4] = [
        IpAddr::is_loopback,
        IpAddr::is_multicast,
        IpAddr::is_unspecified,
        |address| *address == IpAddr::V4(Ipv4Addr::BROADCAST),
    ];
    kinds
        .iter()
        .any(|is_kind| is_kind(range.start()) && is_kind(range.end()))
}

/// Returns a rule without the conditions that every new connection meets, or `None` if none is known to meet them all.
/// The result's first condition lists its protocols.
fn reduced(rule: &Rule, family: IpFamily) -> Option<Rule> {
    let (mut protocols, mut kept) = (Protocol::ALL.to_vec(), Vec::new());
    for Condition { test, is_negated } in &rule.conditions {
        let mut test = test.clone();
        let result = match &mut test {
            Match::Protocol(listed) => {
                protocols.retain(|protocol| listed.contains(protocol) != *is_negated);
                continue;
            }
            Match::Source(ranges) | Match::Destination(ranges) => {
                ranges.retain(|range| IpFamily::from_address(*range.start()) == family);
                ranges.is_empty().then_some(false)
            }
            Match::Port(ranges) => ranges.is_empty().then_some(false),
            Match::Input(name) if name == "*" || name == "lo" => Some(name == "*"),
            Match::Input(name) if !name.contains(['"', '\\']) => None,
            Match::State(states) => Some(states.iter().any(|state| state == "new")),
            Match::Always(result) | Match::Usually(result) => Some(*result),
            Match::Input(_) | Match::Output(_) | Match::Unknown => return None,
        };
        match result {
            None => kept.push(test.negated_if(*is_negated)),
            Some(result) if result == *is_negated => return None,
            Some(_) => {}
        }
    }
    (!protocols.is_empty()).then(|| Rule {
        conditions: [vec![Match::Protocol(protocols).holds()], kept].concat(),
        verdict: rule.verdict.clone(),
        origin: String::new(),
    })
}

#[cfg(test)]
mod tests {
    use shoal_proto::object::service::HostPort;

    use super::{InputPolicies, InputPolicy, Tool};
    use crate::network::firewall::iptables::IptablesTable;
    use crate::network::firewall::rules::iptables::IpSets;
    use crate::network::model::addressing::IpFamily;

    /// Returns whether the rules, which are separated by `;` and precede a drop policy, restrict the port.
    fn is_restricted(rules: &str, port: HostPort) -> bool {
        let table = IptablesTable::parse(&format!("-A {}", rules.replace("; ", "\n-A ")));
        let chains = table.chains("INPUT", &IpSets::new());
        let firewall = InputPolicy::new((Tool::Ufw, IpFamily::V4), &chains, ("INPUT", true));
        let policies = InputPolicies {
            firewalls: Vec::from_iter(firewall),
            ufw_docker: None,
            uplink: "eth0".to_owned(),
            addresses: vec![[192, 0, 2, 1].into()],
        };
        !policies.restricted(&[port]).0.is_empty()
    }

    #[test]
    fn port_is_restricted_if_any_path_drops_it() {
        for rules in [
            "INPUT -i eth0 -p tcp --dport 443 -j ACCEPT",
            "INPUT -d 192.0.2.1/32 -j ACCEPT",
            "INPUT -s 10.0.0.0/8 -p tcp --dport 443 -j DROP; INPUT -j ACCEPT",
            "INPUT -j bans; bans -s 198.51.100.7/32 -j REJECT; INPUT -j ACCEPT",
            "INPUT -j zone; zone -i eth1 -j RETURN; zone -j ACCEPT",
            "INPUT -i eth1 -g zone; zone -p udp -j ACCEPT; INPUT -j ACCEPT",
        ] {
            assert!(is_restricted(rules, HostPort::tcp(443, 80)), "{rules}");
        }
    }

    #[test]
    fn drops_that_hit_no_client_restrict_no_port() {
        for rules in [
            "INPUT -m conntrack --ctstate INVALID -j DROP",
            "INPUT -s 127.0.0.0/8 -j DROP; INPUT ! -i lo -d 127.0.0.0/8 -j REJECT",
            "INPUT -d 224.0.0.0/4 -j DROP; INPUT -d 255.255.255.255/32 -j DROP",
            "INPUT -j local; local -m addrtype --dst-type LOCAL -j RETURN; local -j DROP",
            "INPUT -i shl+ -j REJECT",
            "INPUT -s 198.51.100.7/32 -p tcp --dport 22 -j DROP",
            "INPUT -i eth1 -g zone; zone -p tcp -j ACCEPT; zone -j DROP",
        ] {
            let rules = format!("{rules}; INPUT -p tcp --dport 443 -j ACCEPT");
            assert!(!is_restricted(&rules, HostPort::tcp(443, 80)), "{rules}");
        }
        let bound = HostPort {
            host_ip: Some([192, 0, 2, 1].into()),
            ..HostPort::tcp(443, 80)
        };
        assert!(!is_restricted("INPUT -d 192.0.2.1/32 -j ACCEPT", bound));
    }

    #[test]
    fn ufw_docker_closes_a_port_until_its_container_port_is_routed() {
        const RULES: &str = "-A DOCKER-USER -j ufw-user-forward\n\
            -A DOCKER-USER -s 10.0.0.0/8 -j RETURN\n\
            -A DOCKER-USER -d 10.0.0.0/8 -p tcp -m tcp --tcp-flags FIN,SYN,RST,ACK SYN -j deny\n\
            -A DOCKER-USER -j RETURN\n\
            -A deny -j DROP\n";
        let commands = |saved: &str| {
            let policies = InputPolicies {
                firewalls: Vec::new(),
                ufw_docker: InputPolicy::ufw_docker(saved).zip(Some([10, 128, 0, 0].into())),
                uplink: "eth0".to_owned(),
                addresses: vec![[192, 0, 2, 1].into()],
            };
            let port = HostPort {
                container_port: 80,
                ..HostPort::tcp(8080, 8080)
            };
            Vec::from_iter(policies.closed(&[port]).into_iter().map(|closed| closed.command))
        };
        assert_eq!(commands(RULES), ["ufw route allow to any port 80 proto tcp"]);
        let allowed = format!("{RULES}-A ufw-user-forward -p tcp -m tcp --dport 80 -j ACCEPT");
        assert_eq!(commands(&allowed), [""; 0]);
    }
}

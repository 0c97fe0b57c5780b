//! The facts about a host on which a plan depends, and their parser. `facts.sh` collects them.

use ipnet::IpNet;

use super::address::InterfaceAddress;
use super::firewall::Firewall;
use super::package::PackageFormat;

pub(super) const SCRIPT: &str = include_str!("facts.sh");

/// The state of a host.
#[derive(Debug, Clone, Default)]
pub struct HostFacts {
    /// The architecture, as `uname -m` prints it.
    pub(super) arch: String,
    pub machine_id: String,
    pub boot_id: String,
    /// Whether an update of the system waits for a reboot.
    pub is_reboot_due: bool,
    pub has_systemd: bool,
    /// The format of the host's package manager.
    pub(super) native_format: Option<PackageFormat>,
    /// The prerequisites that are missing, such as `the Docker Engine`.
    pub(super) lacks: Vec<String>,
    pub(super) is_engine_stopped: bool,
    /// The active firewall, if Shoal can open a port in it.
    pub(super) firewall: Option<Firewall>,
    pub(super) addresses: Vec<InterfaceAddress>,
    pub installation: Option<Installation>,
    pub membership: Option<HostMembership>,
}

/// The Shoal that is installed on a host.
#[derive(Debug, Clone)]
pub struct Installation {
    pub(super) format: PackageFormat,
    pub version: String,
    /// Distinguishes packages of one version. See [`super::Package`].
    pub(super) build: String,
    /// False after `install.sh --agent-only`.
    pub(super) has_manager: bool,
    /// Whether every installed daemon runs.
    pub(super) is_running: bool,
    pub(super) is_restart_due: bool,
}

impl Installation {
    pub fn release(&self) -> &str {
        self.format.release(&self.version, &self.build)
    }
}

/// A host's place in a cluster.
#[derive(Debug, Clone, Default)]
pub struct HostMembership {
    pub cluster: String,
    pub node: String,
    pub(crate) has_manager: bool,
    pub has_agent: bool,
}

impl HostFacts {
    pub(super) fn has_address(&self, address: std::net::IpAddr) -> bool {
        self.addresses.iter().any(|own| own.network.addr() == address)
    }

    /// Ignores other lines, such as those of login scripts.
    pub(super) fn parse(output: &str) -> Self {
        let all = |key: &'static str| {
            output
                .lines()
                .filter_map(move |line| line.strip_prefix(key)?.strip_prefix('='))
        };
        let one = |key| all(key).next().unwrap_or_default().to_owned();
        let has = |key, value: &str| all(key).any(|found| found == value);
        let installation = PackageFormat::named(&one("format")).map(|format| Installation {
            format,
            version: one("version"),
            build: one("build"),
            has_manager: has("program", "manager"),
            is_running: has("program", "agent") && one("stopped").is_empty(),
            is_restart_due: !one("replaced").is_empty(),
        });
        let membership = all("cluster").next().map(|cluster| HostMembership {
            cluster: cluster.to_owned(),
            node: one("node"),
            has_manager: has("joined", "manager"),
            has_agent: has("joined", "agent"),
        });
        Self {
            arch: one("arch"),
            machine_id: one("machine"),
            boot_id: one("boot"),
            is_reboot_due: has("reboot", "due"),
            has_systemd: has("systemd", "yes"),
            native_format: PackageFormat::named(&one("native")),
            lacks: all("lacks").map(str::to_owned).collect(),
            is_engine_stopped: has("engine", "stopped"),
            firewall: [Firewall::Ufw, Firewall::Firewalld]
                .into_iter()
                .find(|firewall| has("firewall", firewall.name())),
            addresses: all("address").filter_map(parse_address).collect(),
            installation,
            membership,
        }
    }
}

/// Parses `INTERFACE ADDRESS[/PREFIX]`. A point-to-point address has no prefix.
fn parse_address(text: &str) -> Option<InterfaceAddress> {
    let (interface, address) = text.split_once(' ')?;
    let network = address
        .parse()
        .ok()
        .or_else(|| address.parse::<std::net::IpAddr>().ok().map(IpNet::from))?;
    let interface = interface.to_owned();
    Some(InterfaceAddress { interface, network })
}

#[cfg(test)]
mod tests {
    use super::HostFacts;

    #[test]
    fn parses_a_bare_host_and_a_member() {
        let bare = HostFacts::parse(
            "Welcome\narch=aarch64\nlacks=nftables\naddress=eth0 10.0.0.2/24\naddress=tun0 10.1.0.1",
        );
        assert_eq!((bare.arch.as_str(), bare.addresses.len()), ("aarch64", 2));
        assert_eq!(bare.lacks, ["nftables"]);
        assert!(bare.installation.is_none() && bare.membership.is_none() && !bare.has_systemd);

        let member =
            HostFacts::parse("format=deb\nprogram=agent\nreplaced=agent\ncluster=c\nnode=n\njoined=agent");
        let (installation, membership) = (member.installation.unwrap(), member.membership.unwrap());
        assert!(installation.is_running && installation.is_restart_due && !installation.has_manager);
        assert!(membership.has_agent && !membership.has_manager && membership.node == "n");
    }
}

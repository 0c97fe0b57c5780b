//! Data types for a node's network: the desired state, the observed state, and the operations that turn one
//! into the other.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use super::ours;
use super::ruleset::{Change, FoundRuleset, Ruleset};
use super::side::{Block, Family};

/// A MAC address.
pub type Mac = [u8; 6];

/// One of the two VXLAN tunnels between nodes.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Lane {
    /// Sends packets unencrypted.
    Open,
    /// Runs over WireGuard.
    Sealed,
}

impl Lane {
    /// Both tunnels.
    pub const ALL: [Self; 2] = [Self::Open, Self::Sealed];

    /// Returns the name of the tunnel's device.
    #[must_use]
    pub const fn device(self) -> &'static str {
        match self {
            Self::Open => ours::DEVICE,
            Self::Sealed => ours::SEALED_DEVICE,
        }
    }
}

/// A tunnel device with its addresses, neighbours and forwarding entries.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct End<D> {
    /// The device, if it exists.
    pub device: Option<D>,
    /// Addresses assigned to the device.
    pub addresses: BTreeSet<Interface>,
    /// Permanent neighbour entries, from each peer's tunnel address to its MAC address.
    pub neighbours: BTreeMap<IpAddr, Mac>,
    /// Forwarding database (FDB) entries, from each peer's MAC address to its VXLAN endpoint.
    pub forwarding: BTreeMap<Mac, Ipv4Addr>,
}

impl<D> Default for End<D> {
    fn default() -> Self {
        Self {
            device: None,
            addresses: BTreeSet::new(),
            neighbours: BTreeMap::new(),
            forwarding: BTreeMap::new(),
        }
    }
}

/// The desired state of all managed objects. It is empty on a node that is in no cluster.
pub type Desired = Holding<(), Device, Ruleset>;

/// The observed state of all managed objects, along with the host state.
pub type Found = Holding<Local, FoundDevice, FoundRuleset>;

/// The managed objects in a kernel, either desired or observed.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Holding<L, D, R> {
    /// Host state that the agent reads but does not control. Only the observed state has it.
    pub local: L,
    /// The plain tunnel.
    pub open: End<D>,
    /// The encrypted tunnel. It has no device if no network is encrypted or WireGuard is unavailable.
    pub sealed: End<D>,
    /// Routes with Shoal's protocol number.
    pub routes: BTreeSet<Route>,
    /// Policy routing rules with Shoal's protocol number and a priority in its range.
    pub rules: BTreeSet<Rule>,
    /// Values of the relevant sysctls, by path below `/proc/sys`.
    pub sysctls: BTreeMap<String, String>,
    /// Modes of the managed bridges' ports, by device name.
    pub ports: BTreeMap<String, Port>,
    /// NDP proxy entries on the bridges. IPv4 needs none, because proxy ARP covers every address that has a
    /// route.
    pub proxies: BTreeSet<Proxy>,
    /// Bridges that have the link-local address for sending neighbour solicitations to tasks.
    pub asking: BTreeSet<String>,
    /// The managed nftables tables.
    pub rulesets: BTreeMap<Family, R>,
}

impl<L: Default, D, R> Default for Holding<L, D, R> {
    fn default() -> Self {
        Self {
            local: L::default(),
            open: End::default(),
            sealed: End::default(),
            routes: BTreeSet::new(),
            rules: BTreeSet::new(),
            sysctls: BTreeMap::new(),
            ports: BTreeMap::new(),
            proxies: BTreeSet::new(),
            asking: BTreeSet::new(),
            rulesets: BTreeMap::new(),
        }
    }
}

impl<L, D, R> Holding<L, D, R> {
    /// Returns the state of a tunnel.
    #[must_use]
    pub const fn end(&self, lane: Lane) -> &End<D> {
        match lane {
            Lane::Open => &self.open,
            Lane::Sealed => &self.sealed,
        }
    }

    /// Returns the state of a tunnel for modification.
    pub const fn end_mut(&mut self, lane: Lane) -> &mut End<D> {
        match lane {
            Lane::Open => &mut self.open,
            Lane::Sealed => &mut self.sealed,
        }
    }
}

/// Host state that the desired state depends on.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Local {
    /// Managed bridges and their ports.
    pub bridges: BTreeMap<String, BTreeSet<String>>,
    /// The IPv4 addresses of those bridges.
    pub gateways: BTreeSet<(String, Ipv4Addr)>,
    /// MTU of the path to other nodes, in bytes; 0 when it is unknown.
    pub underlay_mtu: u32,
    /// Whether the node's advertised address is on none of its devices, as with a public address in a cloud.
    pub behind_nat: bool,
    /// Index of the WireGuard device, if it is up. The WireGuard reconciler creates it.
    pub wireguard: Option<u32>,
    /// Whether bridged packets pass through netfilter.
    pub bridging: Bridging,
    /// The first resolver that the Engine gives to containers without DNS options.
    pub resolver: Option<Ipv4Addr>,
    /// Whether the conntrack timeout of closed connections can be set.
    pub memory: Memory,
    /// Devices that would stop accepting router advertisements once IPv6 forwarding is enabled.
    pub deaf: BTreeSet<String>,
}

/// Kernel support for setting the conntrack timeout of closed connections.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum Memory {
    /// The host's timeout applies, which is two minutes by default.
    #[default]
    Fixed,
    /// The ruleset can set the timeout.
    Settable,
}

/// How the host's bridges handle IP packets between their ports. Kubernetes, Docker and others rely on this
/// host-wide setting, so the agent adapts to it and never changes it.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum Bridging {
    /// Bridged packets bypass the IP layer.
    #[default]
    Plain,
    /// Bridged packets pass through the ruleset (`bridge-nf-call-iptables`).
    Filtered,
}

/// Mode of a bridge port. The correct mode makes every packet from a task pass through the ruleset.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Port {
    /// The port cannot reach other isolated ports, so its packets are routed. Required on a `Plain` bridge.
    Isolated,
    /// The port reaches all ports, including itself. Required on a `Filtered` bridge, which forwards a packet
    /// directly to the port after DNAT.
    Hairpin,
    /// Any other combination of flags.
    Other,
}

/// A device address with its prefix length.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct Interface {
    /// The IP address.
    pub address: IpAddr,
    /// Prefix length of the directly connected subnet.
    pub length: u8,
}

/// Desired configuration of a VXLAN device.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Device {
    /// Settings that cannot change without recreating the device.
    pub tunnel: Tunnel,
    /// MTU, in bytes.
    pub mtu: u32,
}

/// The settings that a VXLAN device is created with.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Tunnel {
    /// VXLAN network identifier.
    pub identifier: u32,
    /// UDP port.
    pub port: u16,
    /// Source address. Unspecified lets the kernel choose it by route.
    pub local: Ipv4Addr,
    /// MAC address of the device.
    pub address: Mac,
    /// Index of the underlying device. `None` lets the kernel choose it by route.
    pub over: Option<u32>,
}

/// Observed state of a device that has a tunnel's name.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct FoundDevice {
    /// The VXLAN settings, or `None` if the device is not a valid tunnel.
    pub tunnel: Option<Tunnel>,
    /// MTU, in bytes.
    pub mtu: u32,
    /// Administrative state.
    pub up: Up,
}

/// Administrative state of a device.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Up {
    /// The device is up.
    Yes,
    /// The device is down.
    No,
}

/// Returns the port mode that a bridging mode requires.
#[must_use]
pub fn right_port(bridging: Bridging) -> Port {
    match bridging {
        Bridging::Plain => Port::Isolated,
        Bridging::Filtered => Port::Hairpin,
    }
}

/// A route through a tunnel device.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct Route {
    /// The outgoing tunnel.
    pub lane: Lane,
    /// Routing table id.
    pub table: u32,
    /// Destination prefix.
    pub to: Block,
    /// Next hop.
    pub way: Way,
}

/// Next hop of a route.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Way {
    /// Forward to the node with this overlay address.
    Via(IpAddr),
    /// Deliver to this node.
    Here {
        /// Preferred source address for local connections to the destination.
        source: IpAddr,
    },
}

/// An NDP proxy entry. The node answers neighbour solicitations for the address, so tasks send its traffic to
/// the node.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct Proxy {
    /// Name of the bridge.
    pub bridge: String,
    /// The proxied address.
    pub address: Ipv6Addr,
}

/// A policy routing rule.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct Rule {
    /// IP family of the rule.
    pub family: Family,
    /// Priority. Lower values are evaluated first.
    pub preference: u32,
    /// Matches only packets that arrive on this device.
    pub from: Option<String>,
    /// Matches only packets with this mark.
    pub mark: Option<MarkMatch>,
    /// Action for matching packets.
    pub step: RuleStep,
}

/// The `fwmark VALUE/MASK` selector of a routing rule.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct MarkMatch {
    /// The required value of the masked bits.
    pub value: u32,
    /// The bits that are compared.
    pub mask: u32,
}

/// Action of a policy routing rule.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum RuleStep {
    /// Looks up the route in this table.
    Table(u32),
    /// Jumps to the rule with this priority.
    Goto(u32),
    /// No action. Such a rule serves as a jump target.
    Nothing,
}

/// A single change to the kernel's state.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Op {
    /// Deletes a tunnel device, along with its addresses, neighbours and routes.
    RemoveDevice(Lane),
    /// Creates a tunnel device in the down state.
    MakeDevice(Lane, Device),
    /// Sets the MTU of a tunnel.
    SetMtu(Lane, u32),
    /// Brings a tunnel up.
    RaiseDevice(Lane),
    /// Adds an address to a tunnel.
    AddAddress(Lane, Interface),
    /// Removes an address from a tunnel.
    RemoveAddress(Lane, Interface),
    /// Adds or replaces a permanent neighbour.
    SetNeighbour(Lane, IpAddr, Mac),
    /// Removes a permanent neighbour.
    RemoveNeighbour(Lane, IpAddr),
    /// Adds an FDB entry.
    AddForwarding(Lane, Mac, Ipv4Addr),
    /// Removes an FDB entry.
    RemoveForwarding(Lane, Mac, Ipv4Addr),
    /// Adds a route. Fails if another program has a route to the same destination.
    AddRoute(Route),
    /// Removes a route.
    RemoveRoute(Route),
    /// Adds a policy routing rule.
    AddRule(Rule),
    /// Removes a policy routing rule.
    RemoveRule(Rule),
    /// Writes a sysctl, given its path below `/proc/sys` and its value.
    SetSysctl(String, String),
    /// Sets the mode of a bridge port.
    SetPort(String, Port),
    /// Deletes a bridge that the Engine left behind.
    RemoveBridge(String),
    /// Adds the link-local address for neighbour solicitations to a bridge.
    AddAsking(String),
    /// Removes that link-local address from a bridge.
    RemoveAsking(String),
    /// Adds an NDP proxy entry.
    AddProxy(Proxy),
    /// Removes an NDP proxy entry.
    RemoveProxy(Proxy),
    /// Changes the nftables table of one family in an atomic transaction.
    Ruleset(Family, Vec<Change>),
}

//! Data types for a node's network: the desired state, the observed state, and the operations that turn one
//! into the other. The submodules hold the other definitions that the network components share.

pub mod addressing;
mod apply;
pub mod conflicts;
pub mod mtu;
pub mod naming;
pub mod nft;
pub mod repairs;
pub mod routed;
pub mod sysctls;
pub mod view;

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use self::addressing::IpFamily;
use self::conflicts::ProtectedAddresses;
use self::nft::{NftChange, ObservedRuleset, Ruleset};

use ipnet::IpNet;

/// A MAC address.
pub type Mac = [u8; 6];

/// One of the two VXLAN tunnels between nodes.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum TunnelKind {
    /// Sends packets unencrypted.
    Plain,
    /// Runs over WireGuard.
    Encrypted,
}

impl TunnelKind {
    /// Both tunnels.
    pub const ALL: [Self; 2] = [Self::Plain, Self::Encrypted];

    pub const fn device(self) -> &'static str {
        match self {
            Self::Plain => naming::VXLAN_DEVICE,
            Self::Encrypted => naming::ENCRYPTED_DEVICE,
        }
    }
}

/// A tunnel device with its addresses, neighbours and forwarding entries.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct TunnelState<Device> {
    /// The device, if it exists.
    pub device: Option<Device>,
    /// Addresses assigned to the device.
    pub addresses: BTreeSet<IpNet>,
    /// Permanent neighbour entries, from each peer's tunnel address to its MAC address.
    pub neighbours: BTreeMap<IpAddr, Mac>,
    /// Forwarding database (FDB) entries, from each peer's MAC address to its VXLAN endpoint.
    pub forwarding: BTreeMap<Mac, Ipv4Addr>,
}

impl<Device> Default for TunnelState<Device> {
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
pub type DesiredNetworkState = NetworkState<(), VxlanDevice, Ruleset>;

/// The observed state of all managed objects, along with the host state.
pub type ObservedNetworkState = NetworkState<HostNetwork, ObservedDevice, ObservedRuleset>;

/// The managed objects in a kernel, either desired or observed. The type parameters are the parts in which
/// the two differ.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct NetworkState<Host, Device, Table> {
    /// Host state that the agent reads but does not control. Only the observed state has it.
    pub local: Host,
    pub plain: TunnelState<Device>,
    /// The encrypted tunnel. It has no device if no network is encrypted or WireGuard is unavailable.
    pub encrypted: TunnelState<Device>,
    /// Routes with Shoal's protocol number.
    pub routes: BTreeSet<TunnelRoute>,
    /// Policy routing rules with Shoal's protocol number, at any priority.
    pub rules: BTreeSet<RoutingRule>,
    /// Values of the relevant sysctls, by path below `/proc/sys`.
    pub sysctls: BTreeMap<String, String>,
    /// Modes of the managed bridges' ports, by device name.
    pub ports: BTreeMap<String, PortMode>,
    /// NDP proxy entries on the bridges. IPv4 needs none, because proxy ARP covers every address that has a
    /// route.
    pub proxies: BTreeSet<NdpProxy>,
    /// Bridges that have the link-local address for sending neighbour solicitations to tasks.
    pub link_local: BTreeSet<String>,
    /// The managed nftables tables.
    pub rulesets: BTreeMap<IpFamily, Table>,
}

impl<Host: Default, Device, Table> Default for NetworkState<Host, Device, Table> {
    fn default() -> Self {
        Self {
            local: Host::default(),
            plain: TunnelState::default(),
            encrypted: TunnelState::default(),
            routes: BTreeSet::new(),
            rules: BTreeSet::new(),
            sysctls: BTreeMap::new(),
            ports: BTreeMap::new(),
            proxies: BTreeSet::new(),
            link_local: BTreeSet::new(),
            rulesets: BTreeMap::new(),
        }
    }
}

impl<Host, Device, Table> NetworkState<Host, Device, Table> {
    pub const fn tunnel(&self, tunnel_kind: TunnelKind) -> &TunnelState<Device> {
        match tunnel_kind {
            TunnelKind::Plain => &self.plain,
            TunnelKind::Encrypted => &self.encrypted,
        }
    }

    /// Returns the state of a tunnel for modification.
    pub const fn tunnel_mut(&mut self, tunnel_kind: TunnelKind) -> &mut TunnelState<Device> {
        match tunnel_kind {
            TunnelKind::Plain => &mut self.plain,
            TunnelKind::Encrypted => &mut self.encrypted,
        }
    }
}

/// Host state that the desired state depends on.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct HostNetwork {
    /// Managed bridges and their ports.
    pub bridges: BTreeMap<String, BTreeSet<String>>,
    /// The addresses of those bridges, with their prefix lengths.
    pub gateways: BTreeSet<(String, IpNet)>,
    /// The managed bridges that are administratively down.
    pub down_bridges: BTreeSet<String>,
    /// The addresses that no network may contain.
    pub protected: ProtectedAddresses,
    /// The device with the node's address, and the one with the default route.
    pub uplinks: BTreeSet<String>,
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
    pub conntrack_timeout: ConntrackTimeout,
    /// Whether the ruleset can assign conntrack zones.
    pub conntrack_zones: ConntrackZones,
    /// Devices that would stop accepting router advertisements once IPv6 forwarding is enabled.
    pub needs_accept_ra: BTreeSet<String>,
    /// The id of the ingress proxy's user, if the host has it.
    pub proxy_uid: Option<u32>,
}

/// Kernel support for setting the conntrack timeout of closed connections.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum ConntrackTimeout {
    /// The host's timeout applies, which is two minutes by default.
    #[default]
    Fixed,
    /// The ruleset can set the timeout.
    Settable,
}

/// Kernel support for conntrack zones.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum ConntrackZones {
    /// All connections share one zone.
    #[default]
    Missing,
    /// The ruleset can assign zones.
    Supported,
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
pub enum PortMode {
    /// The port cannot reach other isolated ports, so its packets are routed. Required on a `Plain` bridge.
    Isolated,
    /// The port reaches all ports, including itself. Required on a `Filtered` bridge, which forwards a packet
    /// directly to the port after DNAT.
    Hairpin,
    /// Any other combination of flags.
    Other,
}

/// Desired configuration of a VXLAN device.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct VxlanDevice {
    /// Settings that cannot change without recreating the device.
    pub tunnel: VxlanConfig,
    /// MTU, in bytes.
    pub mtu: u32,
}

/// The settings that a VXLAN device is created with.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct VxlanConfig {
    /// VXLAN network identifier.
    pub identifier: u32,
    /// UDP port.
    pub port: u16,
    /// Source address. Unspecified lets the kernel choose it by route.
    pub local: Ipv4Addr,
    /// MAC address of the device.
    pub address: Mac,
    /// Index of the underlying device. `None` lets the kernel choose it by route.
    pub lower_device: Option<u32>,
}

/// Observed state of a device that has a tunnel's name.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ObservedDevice {
    /// The VXLAN settings, or `None` if the device is not a valid tunnel.
    pub tunnel: Option<VxlanConfig>,
    /// MTU, in bytes.
    pub mtu: u32,
    /// Whether the device is administratively up.
    pub up: bool,
}

pub fn required_port_mode(bridging: Bridging) -> PortMode {
    match bridging {
        Bridging::Plain => PortMode::Isolated,
        Bridging::Filtered => PortMode::Hairpin,
    }
}

/// A route through a tunnel device.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct TunnelRoute {
    pub tunnel_kind: TunnelKind,
    pub table: u32,
    pub destination: IpNet,
    pub next_hop: NextHop,
}

/// Next hop of a route.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum NextHop {
    /// Forward to the node with this overlay address.
    Via(IpAddr),
    /// Deliver to this node.
    Local {
        /// Preferred source address for local connections to the destination.
        source: IpAddr,
    },
}

/// An NDP proxy entry. The node answers neighbour solicitations for the address, so tasks send its traffic to
/// the node.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct NdpProxy {
    /// Name of the bridge.
    pub bridge: String,
    /// The proxied address.
    pub address: Ipv6Addr,
}

/// A policy routing rule.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct RoutingRule {
    pub family: IpFamily,
    /// Priority. Lower values are evaluated first.
    pub preference: u32,
    /// Matches only packets that arrive on this device.
    pub input_device: Option<String>,
    /// Matches only packets with this mark.
    pub mark: Option<MarkMatch>,
    /// Action for matching packets.
    pub action: RoutingAction,
}

impl RoutingRule {
    /// Returns all fields but the action. The kernel rejects a second rule with the same selector.
    pub fn selector(&self) -> (IpFamily, u32, Option<&String>, Option<MarkMatch>) {
        (
            self.family,
            self.preference,
            self.input_device.as_ref(),
            self.mark,
        )
    }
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
pub enum RoutingAction {
    /// Looks up the route in this table.
    Table(u32),
    /// Jumps to the rule with this priority.
    Goto(u32),
    /// No action. Such a rule serves as a jump target.
    Nop,
}

/// A single change to the kernel's state.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum NetworkOp {
    /// Deletes a tunnel device, along with its addresses, neighbours and routes.
    RemoveDevice(TunnelKind),
    /// Creates a tunnel device in the down state.
    CreateDevice(TunnelKind, VxlanDevice),
    SetMtu(TunnelKind, u32),
    SetDeviceUp(TunnelKind),
    AddAddress(TunnelKind, IpNet),
    RemoveAddress(TunnelKind, IpNet),
    /// Adds or replaces a permanent neighbour.
    SetNeighbour(TunnelKind, IpAddr, Mac),
    /// Removes a permanent neighbour.
    RemoveNeighbour(TunnelKind, IpAddr),
    /// Adds an FDB entry.
    AddForwarding(TunnelKind, Mac, Ipv4Addr),
    /// Removes an FDB entry.
    RemoveForwarding(TunnelKind, Mac, Ipv4Addr),
    /// Adds a route. Fails if another program has a route to the same destination.
    AddRoute(TunnelRoute),
    RemoveRoute(TunnelRoute),
    /// Adds a policy routing rule.
    AddRule(RoutingRule),
    /// Removes a policy routing rule.
    RemoveRule(RoutingRule),
    /// Writes a sysctl, given its path below `/proc/sys` and its value.
    SetSysctl(String, String),
    /// Sets the mode of a bridge port.
    SetPort(String, PortMode),
    RemoveBridge(String),
    /// Takes a bridge down, which deletes the routes to its subnets.
    SetBridgeDown(String),
    SetBridgeUp(String),
    /// Adds the link-local address for neighbour solicitations to a bridge.
    AddLinkLocal(String),
    /// Removes that link-local address from a bridge.
    RemoveLinkLocal(String),
    /// Adds an NDP proxy entry.
    AddProxy(NdpProxy),
    /// Removes an NDP proxy entry.
    RemoveProxy(NdpProxy),
    /// Changes the nftables table of one family in an atomic transaction.
    Ruleset(IpFamily, Vec<NftChange>),
}

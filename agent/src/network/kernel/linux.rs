//! The Linux implementation of `Kernel`. It uses netlink for devices and routing, `nft` for the ruleset and
//! `/proc/sys` for sysctls. It touches only objects identified by the names and numbers in `naming`.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr};
use std::path::PathBuf;
use std::sync::{Arc, Mutex};

use async_trait::async_trait;
use rtnetlink::packet_core::{NLM_F_ACK, NLM_F_APPEND, NLM_F_CREATE, NLM_F_DUMP, NLM_F_EXCL, NLM_F_REPLACE};
use rtnetlink::packet_route::RouteNetlinkMessage as Message;
use rtnetlink::packet_route::link::LinkMessage;
use rtnetlink::proto::NetlinkProtoError;
use rustix::io::Errno;
use tokio::sync::{Notify, mpsc};
use tokio_util::task::AbortOnDropHandle;

use super::features::KernelFeature;
use super::inspect::{protected_addresses, underlay_mtu, uplinks};
use super::links::{self, Links};
use super::messages::{self, TunnelIndexes};
use super::nft_watch::NftPids;
use super::route_socket::{self, RouteHandle, send_request};
use super::userspace::UserspaceProcess;
use super::{
    DnatFlows, Kernel, KernelError, KernelEvent, StaleFlows, conntrack, nft, nft_watch, sysctl, watch,
};
use crate::network::dns::{RESOLV_CONF, engine_resolver};
use crate::network::firewall::{self, AllowRules, FirewallStatus, Firewalld, Gate, PassCache, PassInputs};
use crate::network::host::proxy_user::ProxyUser;
use crate::network::model::nft::NftChange;
use crate::network::model::sysctls::{sysctls, sysctls6};
use crate::network::model::{
    ConntrackTimeout, ConntrackZones, HostNetwork, NetworkOp, ObservedNetworkState, TunnelKind,
};
use crate::network::probe::Probes;
use crate::network::util::lock;
use crate::network::wireguard::{WireguardConfig, WireguardOutcome};

/// Netlink flags that create an object. They differ in how they treat an existing one.
pub(super) const CREATE: u16 = NLM_F_CREATE | NLM_F_EXCL;
const REPLACE: u16 = NLM_F_CREATE | NLM_F_REPLACE;
const APPEND: u16 = NLM_F_CREATE | NLM_F_APPEND;

/// The kernel, as seen from the agent's network namespace.
#[derive(Debug)]
pub struct LinuxKernel {
    handle: RouteHandle,
    _connection: AbortOnDropHandle<Result<(), NetlinkProtoError>>,
    /// Cached indexes of the tunnel devices.
    devices: Mutex<TunnelIndexes>,
    /// Cached indexes of the managed bridges.
    bridges: Mutex<BTreeMap<String, u32>>,
    pub(super) nft_pids: NftPids,
    /// Userspace WireGuard, used if the kernel has no WireGuard.
    pub(super) userspace: UserspaceProcess,
    /// The host's resolver configuration.
    resolv_conf: PathBuf,
    firewalld: Firewalld,
    gate: Gate,
    firewall_cache: PassCache,
    firewall_changes: Arc<Notify>,
    /// Support for conntrack timeout policies, probed once.
    conntrack_timeout: tokio::sync::OnceCell<ConntrackTimeout>,
    /// Support for conntrack zones, probed once.
    conntrack_zones: tokio::sync::OnceCell<ConntrackZones>,
    /// Locked exclusively for a dump, because the kernel allows only one dump at a time per socket.
    dump_lock: tokio::sync::RwLock<()>,
}

impl LinuxKernel {
    /// Opens a netlink socket. Requires a tokio runtime.
    ///
    /// Fails if the socket cannot be opened.
    pub fn open() -> Result<Self, KernelError> {
        Self::open_with(UserspaceProcess::default())
    }

    /// Like `open`, but with a custom userspace WireGuard executable and socket.
    ///
    /// Fails if the netlink socket cannot be opened.
    pub fn open_with(userspace: UserspaceProcess) -> Result<Self, KernelError> {
        let (connection, handle, _messages) = route_socket::open(&[])?;
        Ok(Self {
            handle,
            _connection: AbortOnDropHandle::new(tokio::spawn(connection)),
            devices: Mutex::default(),
            bridges: Mutex::default(),
            nft_pids: NftPids::default(),
            userspace,
            resolv_conf: RESOLV_CONF.into(),
            firewalld: Firewalld::default(),
            gate: Gate::default(),
            firewall_cache: PassCache::default(),
            firewall_changes: Arc::default(),
            conntrack_timeout: tokio::sync::OnceCell::new(),
            conntrack_zones: tokio::sync::OnceCell::new(),
            dump_lock: tokio::sync::RwLock::default(),
        })
    }

    /// Reads the host's resolvers from this file instead of `/etc/resolv.conf`.
    #[must_use]
    pub fn with_resolv_conf(mut self, path: PathBuf) -> Self {
        self.resolv_conf = path;
        self
    }

    /// Sends a request that changes kernel state, and waits for the acknowledgement.
    pub(super) async fn change(
        &self,
        message: Message,
        flags: u16,
        description: &str,
    ) -> Result<(), KernelError> {
        let _shared = self.dump_lock.read().await;
        send_request(&self.handle, message, NLM_F_ACK | flags, description).await?;
        Ok(())
    }

    pub(super) async fn dump(
        &self,
        message: Message,
        description: &str,
    ) -> Result<Vec<Message>, KernelError> {
        let _exclusive = self.dump_lock.write().await;
        send_request(&self.handle, message, NLM_F_DUMP, description).await
    }

    /// Requests the index of the named device from the kernel.
    async fn index(&self, name: &str) -> Result<u32, KernelError> {
        let get_link = Message::GetLink(links::named(name));
        let _shared = self.dump_lock.read().await;
        let description = format!("device {name}");
        let found = links::in_replies(send_request(&self.handle, get_link, 0, &description).await?);
        Ok(found
            .first()
            .ok_or(KernelError::Missing(description))?
            .header
            .index)
    }

    /// Returns the index of a tunnel device, from the cache if possible.
    async fn device(&self, tunnel_kind: TunnelKind) -> Result<u32, KernelError> {
        if let Some(cached) = self.tunnel_indexes().get(&tunnel_kind) {
            return Ok(*cached);
        }
        let index = self.index(tunnel_kind.device()).await?;
        self.tunnel_indexes().insert(tunnel_kind, index);
        Ok(index)
    }

    pub(super) fn tunnel_indexes(&self) -> std::sync::MutexGuard<'_, TunnelIndexes> {
        lock(&self.devices)
    }

    /// Returns the index of a managed bridge, from the cache if possible.
    async fn bridge(&self, name: &str) -> Result<u32, KernelError> {
        let cached = self.bridges().get(name).copied();
        match cached {
            Some(cached) => Ok(cached),
            None => self.index(name).await,
        }
    }

    /// Returns the name of the managed bridge with this index, from the cache.
    pub(super) fn bridge_at(&self, index: u32) -> Option<String> {
        let bridges = self.bridges();
        let mut bridges = bridges.iter();
        bridges.find_map(|(name, bridge_index)| (*bridge_index == index).then(|| name.clone()))
    }

    fn bridges(&self) -> std::sync::MutexGuard<'_, BTreeMap<String, u32>> {
        lock(&self.bridges)
    }

    /// Returns the index of the existing device that an operation refers to, or 0 if it needs none.
    async fn device_of(&self, op: &NetworkOp) -> Result<u32, KernelError> {
        match op {
            NetworkOp::SetMtu(kind, _)
            | NetworkOp::SetDeviceUp(kind)
            | NetworkOp::AddAddress(kind, _)
            | NetworkOp::RemoveAddress(kind, _)
            | NetworkOp::SetNeighbour(kind, ..)
            | NetworkOp::RemoveNeighbour(kind, _)
            | NetworkOp::AddForwarding(kind, ..)
            | NetworkOp::RemoveForwarding(kind, ..) => self.device(*kind).await,
            NetworkOp::AddRoute(route) | NetworkOp::RemoveRoute(route) => {
                self.device(route.tunnel_kind).await
            }
            NetworkOp::AddLinkLocal(name)
            | NetworkOp::RemoveLinkLocal(name)
            | NetworkOp::SetBridgeDown(name)
            | NetworkOp::SetBridgeUp(name)
            | NetworkOp::RemoveBridge(name) => self.bridge(name).await,
            NetworkOp::AddProxy(proxy) | NetworkOp::RemoveProxy(proxy) => self.bridge(&proxy.bridge).await,
            NetworkOp::SetPort(port, _) => self.index(port).await,
            NetworkOp::CreateDevice(..)
            | NetworkOp::RemoveDevice(_)
            | NetworkOp::AddRule(_)
            | NetworkOp::RemoveRule(_)
            | NetworkOp::SetSysctl(..)
            | NetworkOp::Ruleset(..) => Ok(0),
        }
    }

    async fn remove_tunnel(&self, tunnel_kind: TunnelKind, description: &str) -> Result<(), KernelError> {
        let removal = async {
            let index = self.device(tunnel_kind).await?;
            self.tunnel_indexes().remove(&tunnel_kind);
            self.remove_link(index, description).await
        };
        ignore_missing_device(removal.await)
    }

    /// Deletes a device. It may already be gone: the userspace WireGuard device disappears with its process,
    /// and takes the tunnel on top of it along.
    pub(super) async fn remove_link(&self, index: u32, description: &str) -> Result<(), KernelError> {
        let mut message = LinkMessage::default();
        message.header.index = index;
        ignore_missing_device(self.change(Message::DelLink(message), 0, description).await)
    }
}

#[async_trait]
impl Kernel for LinuxKernel {
    async fn run_prober(&self, probes: Probes) {
        probes.run().await;
    }

    async fn inspect(&self, host: Option<Ipv4Addr>) -> Result<ObservedNetworkState, KernelError> {
        let mut observed = ObservedNetworkState::default();
        self.inspect_links(host, &mut observed).await?;
        observed.rulesets = nft::list_tables(&self.nft_pids).await?;
        let addresses = self.addresses().await?;
        for (tunnel_kind, address) in addresses.tunnels {
            observed.tunnel_mut(tunnel_kind).addresses.insert(address);
        }
        let link_local = addresses.link_local.into_iter();
        observed.link_local = link_local.filter_map(|index| self.bridge_at(index)).collect();
        self.read_neighbours(&mut observed).await?;
        self.read_routing(&mut observed).await?;
        Ok(observed)
    }

    async fn inspect_links(
        &self,
        host: Option<Ipv4Addr>,
        observed: &mut ObservedNetworkState,
    ) -> Result<(), KernelError> {
        // Read the devices and refresh the cached indexes.
        let links = Links::parse(&self.links().await?);
        let devices = links.devices.iter();
        *self.tunnel_indexes() = devices.map(|(kind, (index, _))| (*kind, *index)).collect();
        let previous_bridges = std::mem::replace(&mut *self.bridges(), links.indexes.clone());
        // A deleted bridge loses its addresses and proxy entries, even if a new bridge has the same name.
        let is_same_bridge = |bridge: &String| previous_bridges.get(bridge) == self.bridges().get(bridge);
        observed.proxies.retain(|proxy| is_same_bridge(&proxy.bridge));
        observed.link_local.retain(is_same_bridge);

        // Read the host state.
        let addresses = self.addresses().await?;
        let host_device = host.and_then(|host| addresses.devices_by_address.get(&IpAddr::V4(host)));
        let gateways = addresses.all.iter();
        let gateways = gateways.filter_map(|(index, address)| Some((self.bridge_at(*index)?, *address)));
        observed.local = HostNetwork {
            gateways: gateways.collect(),
            underlay_mtu: underlay_mtu(&links, host_device.copied()),
            uplinks: uplinks(&links, host_device.copied()),
            behind_nat: host.is_some() && host_device.is_none(),
            protected: protected_addresses(&links, &addresses, &self.resolv_conf, &observed.local.protected),
            proxy_uid: ProxyUser::find().ok().map(|user| user.uid),
            bridges: links.bridges,
            down_bridges: links.down_bridges,
            wireguard: links.wireguard,
            bridging: sysctl::bridging()?,
            resolver: Some(engine_resolver(&self.resolv_conf)),
            needs_accept_ra: self
                .devices_needing_accept_ra(host_device.copied(), &links.names)
                .await?,
            conntrack_zones: *self
                .conntrack_zones
                .get_or_try_init(|| nft::probe_conntrack_zones(&self.nft_pids))
                .await?,
            conntrack_timeout: *self
                .conntrack_timeout
                .get_or_try_init(|| nft::probe_conntrack_timeout(&self.nft_pids))
                .await?,
        };
        for kind in TunnelKind::ALL {
            observed.tunnel_mut(kind).device = links.devices.get(&kind).map(|(_, device)| *device);
        }
        observed.ports = links.ports;

        // Read every sysctl that the desired state can contain.
        let mut settings = sysctls(&observed.local, &TunnelKind::ALL);
        let bridges = observed.local.bridges.keys();
        settings.extend(sysctls6(&observed.local, &TunnelKind::ALL, bridges));
        observed.sysctls = sysctl::read(settings.keys())?;
        Ok(())
    }

    fn has_bridge(&self, name: &str) -> bool {
        sysctl::value(&format!("net/ipv4/conf/{name}/forwarding")).is_some()
    }

    async fn missing_features(&self) -> BTreeSet<KernelFeature> {
        self.probe_features().await
    }

    async fn sync_firewall(&self, allow_rules: Option<&AllowRules>) -> FirewallStatus {
        let bridging = sysctl::bridging().unwrap_or_default();
        let inputs = PassInputs::new(allow_rules, bridging, nft_watch::generation());
        let pass = firewall::repair(allow_rules, bridging, &self.firewalld, &self.gate);
        self.firewall_cache.get_or_run(inputs, pass).await
    }

    async fn firewall_changed(&self) {
        self.firewall_changes.notified().await;
    }

    async fn blocking_rules(&self, allow_rules: &AllowRules, hosts: &BTreeSet<Ipv4Addr>) -> Vec<String> {
        firewall::find_blocking_rules(allow_rules, hosts).await
    }

    async fn sync_wireguard(
        &self,
        config: Option<&WireguardConfig>,
        before: Option<&WireguardConfig>,
    ) -> WireguardOutcome {
        self.reconcile_wireguard(config, before).await
    }

    async fn delete_connections(&self, stale: &StaleFlows) -> Result<usize, KernelError> {
        let stale = stale.clone();
        run_conntrack(move || conntrack::delete(&stale)).await
    }

    async fn count_connections(&self, flows: &DnatFlows) -> Result<usize, KernelError> {
        let flows = flows.clone();
        run_conntrack(move || conntrack::count(&flows)).await
    }

    fn watch(&self) -> Result<mpsc::UnboundedReceiver<KernelEvent>, KernelError> {
        let (sender, events) = mpsc::unbounded_channel();
        watch::start(sender.clone())?;
        nft_watch::start(self.nft_pids.clone(), sender, Arc::clone(&self.firewall_changes))?;
        Ok(events)
    }

    async fn apply_rulesets(&self, ops: &[NetworkOp]) -> Result<(), KernelError> {
        let adds_table = |op: &NetworkOp| matches!(op, NetworkOp::Ruleset(_, changes) if changes.contains(&NftChange::AddTable));
        if ops.iter().any(adds_table) {
            self.gate.restore().await;
        }
        nft::apply(ops, &self.nft_pids).await
    }

    async fn apply(&self, op: &NetworkOp) -> Result<(), KernelError> {
        use Message::{
            DelAddress, DelNeighbour, DelRoute, DelRule, NewAddress, NewLink, NewNeighbour, NewRoute,
            NewRule, SetLink,
        };
        use messages::{address, fdb_entry, link_local, neighbour, proxy, route, rule};

        let index = self.device_of(op).await?;
        let description = || format!("{op:?}");
        let (message, flags) = match op {
            NetworkOp::SetSysctl(path, value) => return sysctl::write(path, value),
            NetworkOp::Ruleset(..) => return self.apply_rulesets(std::slice::from_ref(op)).await,
            NetworkOp::RemoveDevice(kind) => return self.remove_tunnel(*kind, &description()).await,
            NetworkOp::RemoveBridge(_) => return self.remove_link(index, &description()).await,
            NetworkOp::CreateDevice(kind, device) => {
                self.tunnel_indexes().remove(kind);
                (NewLink(links::tunnel(*kind, device)), CREATE)
            }
            NetworkOp::SetMtu(_, mtu) => (SetLink(links::set_mtu(index, *mtu)), 0),
            NetworkOp::SetDeviceUp(_) | NetworkOp::SetBridgeUp(_) => (SetLink(links::set_up(index)), 0),
            NetworkOp::SetBridgeDown(_) => (SetLink(links::set_down(index)), 0),
            NetworkOp::SetPort(_, mode) => (NewLink(links::set_port(index, *mode)), 0),
            NetworkOp::AddAddress(_, new) => (NewAddress(address(index, *new)), CREATE),
            NetworkOp::RemoveAddress(_, old) => (DelAddress(address(index, *old)), 0),
            NetworkOp::AddLinkLocal(_) => (NewAddress(address(index, link_local())), REPLACE),
            NetworkOp::RemoveLinkLocal(_) => (DelAddress(address(index, link_local())), 0),
            NetworkOp::SetNeighbour(_, ip, mac) => (NewNeighbour(neighbour(index, *ip, Some(*mac))), REPLACE),
            NetworkOp::RemoveNeighbour(_, ip) => (DelNeighbour(neighbour(index, *ip, None)), 0),
            NetworkOp::AddForwarding(_, mac, host) => (NewNeighbour(fdb_entry(index, *mac, *host)), APPEND),
            NetworkOp::RemoveForwarding(_, mac, host) => (DelNeighbour(fdb_entry(index, *mac, *host)), 0),
            NetworkOp::AddProxy(new) => (NewNeighbour(proxy(index, new.address)), REPLACE),
            NetworkOp::RemoveProxy(old) => (DelNeighbour(proxy(index, old.address)), 0),
            NetworkOp::AddRoute(new) => (NewRoute(route(index, *new)), CREATE),
            NetworkOp::RemoveRoute(old) => (DelRoute(route(index, *old)), 0),
            NetworkOp::AddRule(new) => (NewRule(rule(new)), CREATE),
            NetworkOp::RemoveRule(old) => (DelRule(rule(old)), 0),
        };
        let result = self.change(message, flags, &description()).await;
        result.map_err(|error| match op {
            NetworkOp::CreateDevice(..) => or_missing_feature(error, KernelFeature::Vxlan),
            NetworkOp::AddRule(_) => or_missing_feature(error, KernelFeature::PolicyRouting),
            _ => error,
        })
    }
}

/// Runs a conntrack operation on the blocking thread pool.
async fn run_conntrack(
    operation: impl FnOnce() -> std::io::Result<usize> + Send + 'static,
) -> Result<usize, KernelError> {
    let result = tokio::task::spawn_blocking(operation).await;
    let result = result.map_err(std::io::Error::other).flatten();
    result.map_err(KernelError::Conntrack)
}

/// Replaces an "unsupported" error with one that names the missing feature.
pub(super) fn or_missing_feature(error: KernelError, feature: KernelFeature) -> KernelError {
    if is_unsupported(&error) {
        KernelError::MissingFeature(feature)
    } else {
        error
    }
}

/// Returns whether the error means that the kernel lacks a feature.
pub(super) fn is_unsupported(error: &KernelError) -> bool {
    matches!(errno(error), Some(Errno::OPNOTSUPP | Errno::AFNOSUPPORT))
}

/// Treats the deletion of a missing device as success.
fn ignore_missing_device(removal: Result<(), KernelError>) -> Result<(), KernelError> {
    removal.or_else(|error| match errno(&error) {
        Some(Errno::NODEV) => Ok(()),
        _ => Err(error),
    })
}

fn errno(error: &KernelError) -> Option<Errno> {
    match error {
        KernelError::Netlink(_, error) => Errno::from_io_error(error),
        _ => None,
    }
}

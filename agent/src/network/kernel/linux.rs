//! The Linux implementation of `Kernel`. It uses netlink for devices and routing, `nft` for the ruleset and
//! `/proc/sys` for sysctls. It touches only objects identified by the names and numbers in `naming`.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr};
use std::path::Path;
use std::sync::{Mutex, PoisonError};

use async_trait::async_trait;
use futures::StreamExt as _;
use ipnet::IpNet;
use rtnetlink::packet_core::{
    NLM_F_ACK, NLM_F_APPEND, NLM_F_CREATE, NLM_F_DUMP, NLM_F_EXCL, NLM_F_REPLACE, NLM_F_REQUEST,
    NetlinkMessage, NetlinkPayload,
};
use rtnetlink::packet_route::RouteNetlinkMessage as Message;
use rtnetlink::packet_route::link::LinkMessage;

use rustix::io::Errno;
use tokio::sync::mpsc;

use super::features::KernelFeature;
use super::inspect::underlay_mtu;
use super::links;
use super::messages::{self, TunnelIndexes};
use super::nft_watch::NftPids;
use super::userspace::UserspaceProcess;
use super::{
    DnatFlows, Kernel, KernelError, KernelEvent, StaleFlows, conntrack, nft, nft_watch, sysctl, watch,
};
use crate::network::dns::{RESOLV_CONF, engine_resolver};
use crate::network::model::sysctls::{sysctls, sysctls6};
use crate::network::model::{ConntrackTimeout, HostNetwork, NetworkOp, ObservedNetworkState, TunnelKind};
use crate::network::{firewall, wireguard};

/// The kernel, as seen from the agent's network namespace.
#[derive(Debug)]
pub struct LinuxKernel {
    handle: rtnetlink::Handle,
    connection: tokio::task::JoinHandle<()>,
    /// Cached indexes of the tunnel devices.
    devices: Mutex<TunnelIndexes>,
    /// Cached indexes of the managed bridges.
    bridges: Mutex<BTreeMap<String, u32>>,
    pub(super) nft_pids: NftPids,
    /// Userspace WireGuard, used if the kernel has no WireGuard.
    pub(super) userspace: UserspaceProcess,
    firewalld: firewall::Firewalld,
    /// Support for conntrack timeout policies, probed once.
    conntrack_timeout: tokio::sync::OnceCell<ConntrackTimeout>,
    /// Locked exclusively for a dump, because the kernel allows only one dump at a time per socket.
    dump_lock: tokio::sync::RwLock<()>,
}

impl Drop for LinuxKernel {
    fn drop(&mut self) {
        self.connection.abort();
    }
}

impl LinuxKernel {
    /// Opens a netlink socket. Requires a tokio runtime.
    ///
    /// # Errors
    /// Fails if the socket cannot be opened.
    pub fn open() -> Result<Self, KernelError> {
        Self::open_with(UserspaceProcess::default())
    }

    /// Like `open`, but with a custom userspace WireGuard executable and socket.
    ///
    /// # Errors
    /// Fails if the netlink socket cannot be opened.
    pub fn open_with(userspace: UserspaceProcess) -> Result<Self, KernelError> {
        let (connection, handle, _messages) = rtnetlink::new_connection().map_err(KernelError::Open)?;
        Ok(Self {
            handle,
            connection: tokio::spawn(connection),
            devices: Mutex::default(),
            bridges: Mutex::default(),
            nft_pids: NftPids::default(),
            userspace,
            firewalld: firewall::Firewalld::default(),
            conntrack_timeout: tokio::sync::OnceCell::new(),
            dump_lock: tokio::sync::RwLock::default(),
        })
    }

    async fn send_request(
        &self,
        message: Message,
        flags: u16,
        what: &str,
    ) -> Result<Vec<Message>, KernelError> {
        let refused = |source| KernelError::Netlink {
            request: what.to_owned(),
            source,
        };
        let mut request = NetlinkMessage::from(message);
        request.header.flags = NLM_F_REQUEST | flags;
        let mut responses = self.handle.clone().request(request).map_err(refused)?;
        let mut replies = Vec::new();
        while let Some(response) = responses.next().await {
            match response.payload {
                NetlinkPayload::InnerMessage(message) => replies.push(message),
                NetlinkPayload::Error(error) if error.code.is_some() => {
                    return Err(refused(rtnetlink::Error::NetlinkError(error)));
                }
                _ => {}
            }
        }
        Ok(replies)
    }

    pub(super) async fn change(&self, message: Message, flags: u16, what: &str) -> Result<(), KernelError> {
        let _shared = self.dump_lock.read().await;
        self.send_request(message, NLM_F_ACK | flags, what)
            .await
            .map(drop)
    }

    pub(super) async fn dump(&self, message: Message, what: &str) -> Result<Vec<Message>, KernelError> {
        let _exclusive = self.dump_lock.write().await;
        self.send_request(message, NLM_F_DUMP, what).await
    }

    async fn index(&self, name: &str) -> Result<u32, KernelError> {
        let get_link = Message::GetLink(links::get_by_name(name));
        let _shared = self.dump_lock.read().await;
        let responses = self.send_request(get_link, 0, &format!("device {name}")).await?;
        let index = responses.iter().find_map(|response| match response {
            Message::NewLink(link) => Some(link.header.index),
            _ => None,
        });
        index.ok_or_else(|| KernelError::Missing {
            object: format!("device {name}"),
        })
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
        self.devices.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Returns the index of a managed bridge, from the cache if possible.
    async fn bridge(&self, name: &str) -> Result<u32, KernelError> {
        let cached = self.bridges().get(name).copied();
        match cached {
            Some(cached) => Ok(cached),
            None => self.index(name).await,
        }
    }

    pub(super) fn bridge_at(&self, index: u32) -> Option<String> {
        let bridges = self.bridges();
        let mut bridges = bridges.iter();
        bridges.find_map(|(name, bridge_index)| (*bridge_index == index).then(|| name.clone()))
    }

    fn bridges(&self) -> std::sync::MutexGuard<'_, BTreeMap<String, u32>> {
        self.bridges.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Applies an operation on a bridge's link-local address or NDP proxy entries.
    async fn apply_to_bridge(&self, op: &NetworkOp, what: &str) -> Result<(), KernelError> {
        let (message, flags) = match op {
            NetworkOp::AddLinkLocal(bridge) => {
                let message = messages::address(self.bridge(bridge).await?, messages::link_local());
                (Message::NewAddress(message), NLM_F_CREATE | NLM_F_REPLACE)
            }
            NetworkOp::RemoveLinkLocal(bridge) => {
                let message = messages::address(self.bridge(bridge).await?, messages::link_local());
                (Message::DelAddress(message), 0)
            }
            NetworkOp::AddProxy(proxy) => {
                let message = messages::proxy(self.bridge(&proxy.bridge).await?, proxy.address);
                (Message::NewNeighbour(message), NLM_F_CREATE | NLM_F_REPLACE)
            }
            NetworkOp::RemoveProxy(proxy) => {
                let message = messages::proxy(self.bridge(&proxy.bridge).await?, proxy.address);
                (Message::DelNeighbour(message), 0)
            }
            _ => return Ok(()),
        };
        self.change(message, flags, what).await
    }

    async fn apply_to_device(&self, op: &NetworkOp) -> Result<(), KernelError> {
        let what = format!("{op:?}");
        let tunnel_kind = match op {
            NetworkOp::CreateDevice(tunnel_kind, device) => {
                self.tunnel_indexes().remove(tunnel_kind);
                let message = Message::NewLink(links::tunnel(*tunnel_kind, device));
                let result = self.change(message, NLM_F_CREATE | NLM_F_EXCL, &what).await;
                return result.map_err(|error| or_missing_feature(error, KernelFeature::Vxlan));
            }
            NetworkOp::SetPort(port, mode) => {
                let message = Message::NewLink(links::set_port(self.index(port).await?, *mode));
                return self.change(message, 0, &what).await;
            }
            NetworkOp::RemoveDevice(tunnel_kind) => return self.remove_tunnel(*tunnel_kind, &what).await,
            NetworkOp::RemoveBridge(bridge) => {
                return self.remove_link(self.bridge(bridge).await?, &what).await;
            }
            NetworkOp::AddRoute(route) | NetworkOp::RemoveRoute(route) => route.tunnel_kind,
            NetworkOp::SetMtu(tunnel_kind, _) | NetworkOp::SetDeviceUp(tunnel_kind) => *tunnel_kind,
            NetworkOp::AddAddress(tunnel_kind, _) | NetworkOp::RemoveAddress(tunnel_kind, _) => *tunnel_kind,
            NetworkOp::SetNeighbour(tunnel_kind, ..) | NetworkOp::RemoveNeighbour(tunnel_kind, _) => {
                *tunnel_kind
            }
            NetworkOp::AddForwarding(tunnel_kind, ..) | NetworkOp::RemoveForwarding(tunnel_kind, ..) => {
                *tunnel_kind
            }
            NetworkOp::AddRule(_)
            | NetworkOp::RemoveRule(_)
            | NetworkOp::SetSysctl(..)
            | NetworkOp::Ruleset(..) => return Ok(()),
            _ => return self.apply_to_bridge(op, &what).await,
        };
        let index = self.device(tunnel_kind).await?;
        let (message, flags) = match op {
            NetworkOp::SetMtu(_, mtu) => (Message::SetLink(links::set_mtu(index, *mtu)), 0),
            NetworkOp::SetDeviceUp(_) => (Message::SetLink(links::set_up(index)), 0),
            NetworkOp::AddAddress(_, address) => {
                let message = messages::address(index, *address);
                (Message::NewAddress(message), NLM_F_CREATE | NLM_F_EXCL)
            }
            NetworkOp::RemoveAddress(_, address) => {
                (Message::DelAddress(messages::address(index, *address)), 0)
            }
            NetworkOp::SetNeighbour(_, address, link) => {
                let message = messages::neighbour(index, *address, Some(*link));
                (Message::NewNeighbour(message), NLM_F_CREATE | NLM_F_REPLACE)
            }
            NetworkOp::RemoveNeighbour(_, address) => {
                let message = messages::neighbour(index, *address, None);
                (Message::DelNeighbour(message), 0)
            }
            NetworkOp::AddForwarding(_, link, host) => {
                let message = messages::fdb_entry(index, *link, *host);
                (Message::NewNeighbour(message), NLM_F_CREATE | NLM_F_APPEND)
            }
            NetworkOp::RemoveForwarding(_, link, host) => {
                let message = messages::fdb_entry(index, *link, *host);
                (Message::DelNeighbour(message), 0)
            }
            NetworkOp::AddRoute(route) => {
                let message = messages::route(index, *route);
                (Message::NewRoute(message), NLM_F_CREATE | NLM_F_EXCL)
            }
            NetworkOp::RemoveRoute(route) => (Message::DelRoute(messages::route(index, *route)), 0),
            _ => return Ok(()),
        };
        self.change(message, flags, &what).await
    }

    async fn remove_tunnel(&self, tunnel_kind: TunnelKind, what: &str) -> Result<(), KernelError> {
        let removal = async {
            let index = self.device(tunnel_kind).await?;
            self.tunnel_indexes().remove(&tunnel_kind);
            self.remove_link(index, what).await
        };
        ignore_missing_device(removal.await)
    }

    /// Deletes a device. It may already be gone: the userspace WireGuard device disappears with its process,
    /// and takes the tunnel on top of it along.
    pub(super) async fn remove_link(&self, index: u32, what: &str) -> Result<(), KernelError> {
        let mut message = LinkMessage::default();
        message.header.index = index;
        ignore_missing_device(self.change(Message::DelLink(message), 0, what).await)
    }
}

#[async_trait]
impl Kernel for LinuxKernel {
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
        let links = self.links().await?;
        let devices = links.devices.iter();
        *self.tunnel_indexes() = devices
            .map(|(tunnel_kind, (index, _))| (*tunnel_kind, *index))
            .collect();
        let before = std::mem::replace(&mut *self.bridges(), links.indexes.clone());
        // A deleted bridge loses its addresses and proxy entries, even if a new bridge has the same name.
        let same = |bridge: &String| before.get(bridge) == self.bridges().get(bridge);
        observed.proxies.retain(|proxy| same(&proxy.bridge));
        observed.link_local.retain(same);
        let addresses = self.addresses().await?;
        let host_device = host.and_then(|host| addresses.devices_by_address.get(&IpAddr::V4(host)));
        let gateways = addresses.ipv4.iter();
        let gateways =
            gateways.filter_map(|(index, address)| Some((self.bridge_at(*index)?, address.addr())));
        observed.local = HostNetwork {
            gateways: gateways.collect(),
            underlay_mtu: underlay_mtu(&links, host_device.copied()),
            behind_nat: host.is_some() && host_device.is_none(),
            bridges: links.bridges,
            wireguard: links.wireguard,
            bridging: sysctl::bridging()?,
            resolver: Some(engine_resolver(Path::new(RESOLV_CONF))),
            needs_accept_ra: self
                .devices_needing_accept_ra(host_device.copied(), &links.names)
                .await?,
            conntrack_timeout: *self
                .conntrack_timeout
                .get_or_try_init(|| nft::probe_conntrack_timeout(&self.nft_pids))
                .await?,
        };
        for tunnel_kind in TunnelKind::ALL {
            observed.tunnel_mut(tunnel_kind).device =
                links.devices.get(&tunnel_kind).map(|(_, device)| *device);
        }
        observed.ports = links.ports;
        let mut settings = sysctls(&observed.local, &TunnelKind::ALL);
        settings.extend(sysctls6(
            &observed.local,
            &TunnelKind::ALL,
            observed.local.bridges.keys(),
        ));
        observed.sysctls = sysctl::read(settings.keys())?;
        Ok(())
    }

    async fn missing_features(&self) -> BTreeSet<KernelFeature> {
        self.probe_features().await
    }

    async fn sync_firewall(&self, openings: Option<&firewall::AllowRules>) -> firewall::FirewallStatus {
        firewall::repair(openings, sysctl::bridging().unwrap_or_default(), &self.firewalld).await
    }

    async fn blocking_rules(
        &self,
        openings: &firewall::AllowRules,
        hosts: &BTreeSet<Ipv4Addr>,
    ) -> Vec<String> {
        firewall::find_blocking_rules(openings, hosts).await
    }

    async fn sync_wireguard(
        &self,
        config: Option<&wireguard::WireguardConfig>,
        before: Option<&wireguard::WireguardConfig>,
    ) -> wireguard::WireguardOutcome {
        self.reconcile_wireguard(config, before).await
    }

    async fn delete_connections(&self, ended: &StaleFlows) -> Result<usize, KernelError> {
        let ended = ended.clone();
        run_conntrack(move || conntrack::delete(&ended)).await
    }

    async fn upgrade_marks(&self, subnets: &BTreeSet<IpNet>) -> Result<usize, KernelError> {
        let subnets = subnets.clone();
        run_conntrack(move || conntrack::upgrade_marks(&subnets)).await
    }

    async fn count_connections(&self, flows: &DnatFlows) -> Result<usize, KernelError> {
        let flows = flows.clone();
        run_conntrack(move || conntrack::count(&flows)).await
    }

    fn watch(&self) -> Result<mpsc::UnboundedReceiver<KernelEvent>, KernelError> {
        let (sender, events) = mpsc::unbounded_channel();
        watch::start(sender.clone())?;
        nft_watch::start(self.nft_pids.clone(), sender)?;
        Ok(events)
    }

    async fn apply_rulesets(&self, ops: &[NetworkOp]) -> Result<(), KernelError> {
        nft::apply(ops, &self.nft_pids).await
    }

    async fn apply(&self, op: &NetworkOp) -> Result<(), KernelError> {
        match op {
            NetworkOp::SetSysctl(path, value) => sysctl::write(path, value),
            NetworkOp::Ruleset(..) => self.apply_rulesets(std::slice::from_ref(op)).await,
            NetworkOp::AddRule(rule) => {
                let message = Message::NewRule(messages::rule(rule));
                let flags = NLM_F_CREATE | NLM_F_EXCL;
                let result = self.change(message, flags, &format!("{op:?}")).await;
                result.map_err(|error| or_missing_feature(error, KernelFeature::PolicyRouting))
            }
            NetworkOp::RemoveRule(rule) => {
                let message = Message::DelRule(messages::rule(rule));
                self.change(message, 0, &format!("{op:?}")).await
            }
            _ => self.apply_to_device(op).await,
        }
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
        KernelError::Netlink {
            source: rtnetlink::Error::NetlinkError(message),
            ..
        } => Errno::from_io_error(&message.to_io()),
        _ => None,
    }
}

//! Applies network operations to an in-memory copy of the kernel state, without I/O. The reconciler uses this
//! to keep its cache current, and the fake kernel uses it as its implementation.

use super::addressing::IpFamily;
use super::nft::{Elements, NftChain, NftChange, NftRule, ObservedRuleset};
use super::{NetworkOp, ObservedDevice, ObservedNetworkState, TunnelKind, TunnelState};

impl ObservedNetworkState {
    /// Returns the state after deleting a tunnel device, which also deletes its addresses, neighbours, routes
    /// and sysctls.
    #[must_use]
    pub fn without_device(mut self, tunnel_kind: TunnelKind) -> Self {
        let belongs_to_device = |path: &str| path.contains(&format!("/{}/", tunnel_kind.device()));
        *self.tunnel_mut(tunnel_kind) = TunnelState::default();
        self.routes.retain(|route| route.tunnel_kind != tunnel_kind);
        self.sysctls.retain(|path, _| !belongs_to_device(path));
        self
    }

    /// Updates the state as the kernel would for `op`.
    pub fn apply(&mut self, op: &NetworkOp) {
        match op {
            NetworkOp::RemoveDevice(kind) => *self = std::mem::take(self).without_device(*kind),
            NetworkOp::CreateDevice(kind, device) => {
                self.tunnel_mut(*kind).device = Some(ObservedDevice {
                    tunnel: Some(device.tunnel),
                    mtu: device.mtu,
                    up: false,
                });
            }
            NetworkOp::SetMtu(kind, mtu) => self.change_device(*kind, |device| device.mtu = *mtu),
            NetworkOp::SetDeviceUp(kind) => self.change_device(*kind, |device| device.up = true),
            NetworkOp::AddAddress(kind, address) => _ = self.tunnel_mut(*kind).addresses.insert(*address),
            NetworkOp::RemoveAddress(kind, address) => _ = self.tunnel_mut(*kind).addresses.remove(address),
            NetworkOp::SetNeighbour(kind, ip, mac) => _ = self.tunnel_mut(*kind).neighbours.insert(*ip, *mac),
            NetworkOp::RemoveNeighbour(kind, ip) => _ = self.tunnel_mut(*kind).neighbours.remove(ip),
            NetworkOp::AddForwarding(kind, mac, host) => {
                _ = self.tunnel_mut(*kind).forwarding.insert(*mac, *host)
            }
            NetworkOp::RemoveForwarding(kind, mac, _) => _ = self.tunnel_mut(*kind).forwarding.remove(mac),
            NetworkOp::AddRoute(route) => _ = self.routes.insert(*route),
            NetworkOp::RemoveRoute(route) => _ = self.routes.remove(route),
            NetworkOp::AddRule(rule) => _ = self.rules.insert(rule.clone()),
            NetworkOp::RemoveRule(rule) => _ = self.rules.remove(rule),
            NetworkOp::SetSysctl(path, value) => _ = self.sysctls.insert(path.clone(), value.clone()),
            NetworkOp::SetPort(port, mode) => _ = self.ports.insert(port.clone(), *mode),
            NetworkOp::AddLinkLocal(bridge) => _ = self.link_local.insert(bridge.clone()),
            NetworkOp::RemoveLinkLocal(bridge) => _ = self.link_local.remove(bridge),
            NetworkOp::AddProxy(proxy) => _ = self.proxies.insert(proxy.clone()),
            NetworkOp::RemoveProxy(proxy) => _ = self.proxies.remove(proxy),
            NetworkOp::SetBridgeDown(bridge) => _ = self.local.down_bridges.insert(bridge.clone()),
            NetworkOp::SetBridgeUp(bridge) => _ = self.local.down_bridges.remove(bridge),
            NetworkOp::RemoveBridge(bridge) => {
                self.local.down_bridges.remove(bridge);
                self.local.bridges.remove(bridge);
                self.local.gateways.retain(|(name, _)| name != bridge);
                self.proxies.retain(|proxy| proxy.bridge != *bridge);
                self.link_local.remove(bridge);
            }
            NetworkOp::Ruleset(family, changes) => {
                for change in changes {
                    self.change_table(*family, change);
                }
            }
        }
    }

    fn change_device(&mut self, kind: TunnelKind, change: impl FnMut(&mut ObservedDevice)) {
        self.tunnel_mut(kind).device.iter_mut().for_each(change);
    }

    fn change_table(&mut self, family: IpFamily, change: &NftChange) {
        let ObservedRuleset {
            chains,
            sets,
            ct_timeouts,
        } = self.rulesets.entry(family).or_default();
        match change {
            NftChange::AddTable => {}
            NftChange::RemoveTable => _ = self.rulesets.remove(&family),
            NftChange::AddCtTimeout(name) => _ = ct_timeouts.insert(name.clone()),
            NftChange::AddSet(name, kind) => {
                _ = sets.insert(name.clone(), (kind.text(family), Elements::new()))
            }
            NftChange::RemoveSet(name) => _ = sets.remove(name),
            NftChange::AddChain(name, base) => {
                _ = chains.insert(name.clone(), NftChain::new(*base, Vec::new()).to_observed())
            }
            NftChange::ReplaceRules(name, rules) => {
                let chain = chains.entry(name.clone()).or_default();
                chain.fingerprints = rules.iter().map(NftRule::fingerprint).collect();
            }
            NftChange::RemoveChain(name) => _ = chains.remove(name),
            NftChange::AddElement(set, key, value) => {
                if let Some((_, elements)) = sets.get_mut(set) {
                    elements.insert(key.clone(), value.clone());
                }
            }
            NftChange::RemoveElement(set, key) => {
                if let Some((_, elements)) = sets.get_mut(set) {
                    elements.remove(key);
                }
            }
        }
    }
}

//! Applies network operations to an in-memory copy of the kernel state, without I/O. The reconciler uses this
//! to keep its cache current, and the fake kernel uses it as its implementation.

use super::addressing::IpFamily;
use super::nft::{Elements, NftChain, NftChange, ObservedRuleset};
use super::{LinkState, NetworkOp, ObservedDevice, ObservedNetworkState, TunnelKind, TunnelState};

impl ObservedNetworkState {
    /// Returns the state after deleting a tunnel device, which also deletes its addresses, neighbours, routes
    /// and sysctls.
    #[must_use]
    pub fn without_device(mut self, tunnel_kind: TunnelKind) -> Self {
        let of_device = |path: &str| path.contains(&format!("/{}/", tunnel_kind.device()));
        *self.tunnel_mut(tunnel_kind) = TunnelState::default();
        self.routes.retain(|route| route.tunnel_kind != tunnel_kind);
        self.sysctls.retain(|path, _| !of_device(path));
        self
    }

    /// Updates the state as the kernel would for `op`.
    pub fn apply(&mut self, op: &NetworkOp) {
        match op {
            NetworkOp::RemoveDevice(tunnel_kind) => *self = std::mem::take(self).without_device(*tunnel_kind),
            NetworkOp::CreateDevice(tunnel_kind, device) => {
                self.tunnel_mut(*tunnel_kind).device = Some(ObservedDevice {
                    tunnel: Some(device.tunnel),
                    mtu: device.mtu,
                    up: LinkState::Down,
                });
            }
            NetworkOp::SetMtu(tunnel_kind, _) | NetworkOp::SetDeviceUp(tunnel_kind) => {
                self.change_device(*tunnel_kind, op)
            }
            NetworkOp::Ruleset(family, changes) => {
                for change in changes {
                    self.apply_change(*family, change);
                }
            }
            NetworkOp::RemoveBridge(bridge) => {
                self.local.bridges.remove(bridge);
                self.local.gateways.retain(|(name, _)| name != bridge);
                self.proxies.retain(|proxy| proxy.bridge != *bridge);
                self.link_local.remove(bridge);
            }
            NetworkOp::AddLinkLocal(bridge) => {
                self.link_local.insert(bridge.clone());
            }
            NetworkOp::RemoveLinkLocal(bridge) => {
                self.link_local.remove(bridge);
            }
            NetworkOp::AddProxy(proxy) => {
                self.proxies.insert(proxy.clone());
            }
            NetworkOp::RemoveProxy(proxy) => {
                self.proxies.remove(proxy);
            }
            NetworkOp::SetSysctl(path, value) => {
                self.sysctls.insert(path.clone(), value.clone());
            }
            NetworkOp::SetPort(port, mode) => {
                self.ports.insert(port.clone(), *mode);
            }
            NetworkOp::AddRoute(route) => {
                self.routes.insert(*route);
            }
            NetworkOp::RemoveRoute(route) => {
                self.routes.remove(route);
            }
            NetworkOp::AddRule(rule) => {
                self.rules.insert(rule.clone());
            }
            NetworkOp::RemoveRule(rule) => {
                self.rules.remove(rule);
            }
            _ => self.change_on_device(op),
        }
    }

    fn change_device(&mut self, tunnel_kind: TunnelKind, op: &NetworkOp) {
        let Some(device) = &mut self.tunnel_mut(tunnel_kind).device else {
            return;
        };
        match op {
            NetworkOp::SetMtu(_, mtu) => device.mtu = *mtu,
            _ => device.up = LinkState::Up,
        }
    }

    fn change_on_device(&mut self, op: &NetworkOp) {
        match op {
            NetworkOp::AddAddress(tunnel_kind, address) => {
                self.tunnel_mut(*tunnel_kind).addresses.insert(*address);
            }
            NetworkOp::RemoveAddress(tunnel_kind, address) => {
                self.tunnel_mut(*tunnel_kind).addresses.remove(address);
            }
            NetworkOp::SetNeighbour(tunnel_kind, address, mac) => {
                self.tunnel_mut(*tunnel_kind).neighbours.insert(*address, *mac);
            }
            NetworkOp::RemoveNeighbour(tunnel_kind, address) => {
                self.tunnel_mut(*tunnel_kind).neighbours.remove(address);
            }
            NetworkOp::AddForwarding(tunnel_kind, mac, host) => {
                self.tunnel_mut(*tunnel_kind).forwarding.insert(*mac, *host);
            }
            NetworkOp::RemoveForwarding(tunnel_kind, mac, _) => {
                self.tunnel_mut(*tunnel_kind).forwarding.remove(mac);
            }
            _ => {}
        }
    }

    fn apply_change(&mut self, family: IpFamily, change: &NftChange) {
        if matches!(change, NftChange::RemoveTable) {
            self.rulesets.remove(&family);
            return;
        }
        change_table(self.rulesets.entry(family).or_default(), family, change);
    }
}

fn change_table(table: &mut ObservedRuleset, family: IpFamily, change: &NftChange) {
    match change {
        NftChange::AddTable | NftChange::RemoveTable => {}
        NftChange::AddCtTimeout(name) => {
            table.ct_timeouts.insert(name.clone());
        }
        NftChange::AddSet(name, kind) => {
            table
                .sets
                .insert(name.clone(), (kind.text(family), Elements::new()));
        }
        NftChange::RemoveSet(name) => {
            table.sets.remove(name);
        }
        NftChange::AddChain(name, base) => {
            let chain = NftChain {
                base: *base,
                rules: Vec::new(),
            };
            table.chains.insert(name.clone(), chain.to_observed());
        }
        NftChange::ReplaceRules(name, rules) => {
            let chain = table.chains.entry(name.clone()).or_default();
            chain.fingerprints = rules
                .iter()
                .map(crate::network::model::nft::NftRule::fingerprint)
                .collect();
        }
        NftChange::RemoveChain(name) => {
            table.chains.remove(name);
        }
        NftChange::AddElement(set, key, value) => {
            if let Some((_, elements)) = table.sets.get_mut(set) {
                elements.insert(key.clone(), value.clone());
            }
        }
        NftChange::RemoveElement(set, key) => {
            if let Some((_, elements)) = table.sets.get_mut(set) {
                elements.remove(key);
            }
        }
    }
}

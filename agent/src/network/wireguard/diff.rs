//! Computes the difference between the desired and the observed WireGuard configuration. Correct peers are
//! left alone, because reconfiguring a peer ends its session.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};

use ipnet::IpNet;
use shoal_proto::net::wireguard_key::WireGuardKey;

use super::{PeerConfig, PrivateKey, WireguardConfig};

/// Observed configuration of the WireGuard device.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct ObservedWireguard {
    /// The device's public key, or `None` if no key is set yet.
    pub key: Option<WireGuardKey>,
    /// UDP listen port.
    pub port: u16,
    /// Peers by public key.
    pub peers: BTreeMap<WireGuardKey, ObservedPeer>,
}

/// Observed configuration of a peer.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct ObservedPeer {
    /// The configured endpoint, or the source of the peer's latest packet.
    pub endpoint: Option<SocketAddr>,
    pub allowed: Vec<IpNet>,
}

/// An update to the configuration of the WireGuard device.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct WireguardChange {
    /// A new private key. Setting it ends all sessions.
    pub key: Option<PrivateKey>,
    /// A new listen port.
    pub port: Option<u16>,
    pub removed: Vec<WireGuardKey>,
    /// Peers to add or reconfigure.
    pub put: BTreeMap<WireGuardKey, PeerConfig>,
}

/// Returns the change that turns `observed` into the desired configuration, or `None` if they match. `before`
/// is the last configuration that was applied.
pub fn change(
    config: &WireguardConfig,
    observed: &ObservedWireguard,
    before: Option<&WireguardConfig>,
) -> Option<WireguardChange> {
    let is_current = |key: &WireGuardKey, peer: &PeerConfig| {
        let Some(observed_peer) = observed.peers.get(key) else {
            return false;
        };
        // WireGuard follows a peer that roams. Keep its current endpoint unless the desired one has changed.
        let previous = before.and_then(|before| before.peers.get(key));
        let endpoint = SocketAddr::V4(peer.endpoint);
        let endpoint_matches = previous.is_some_and(|previous| previous.endpoint == peer.endpoint)
            || observed_peer.endpoint == Some(endpoint);
        let allowed = BTreeSet::from_iter(peer.allowed_ips().map(|address| IpNet::from(IpAddr::V4(address))));
        endpoint_matches && allowed == observed_peer.allowed.iter().copied().collect()
    };
    let put = config.peers.iter().filter(|(key, peer)| !is_current(key, peer));
    let removed = observed
        .peers
        .keys()
        .filter(|key| !config.peers.contains_key(*key));
    let change = WireguardChange {
        key: (observed.key != Some(config.key.public())).then(|| config.key.clone()),
        port: (observed.port != config.port).then_some(config.port),
        removed: removed.copied().collect(),
        put: put.map(|(key, peer)| (*key, *peer)).collect(),
    };
    (change != WireguardChange::default()).then_some(change)
}

#[cfg(test)]
pub(in crate::network) mod tests {
    use std::net::{IpAddr, SocketAddr, SocketAddrV4};

    use shoal_proto::net::wireguard_key::WireGuardKey;

    use super::{IpNet, ObservedPeer, ObservedWireguard, WireguardChange, change};

    use crate::network::wireguard::{PeerConfig, PrivateKey, WireguardConfig};

    pub(in crate::network) fn key(n: u8) -> WireGuardKey {
        WireGuardKey::from_bytes([n; 32]).expect("not zero")
    }

    /// Returns the configuration of node 9 with these peers. Peer `n` has `key(n)` and the host `192.0.2.n`.
    pub(in crate::network) fn config(peers: &[u8]) -> WireguardConfig {
        let peer = |n: u8| PeerConfig {
            endpoint: SocketAddrV4::new([192, 0, 2, n].into(), 4_787),
            address: [10, 255, 128, n].into(),
            host: None,
        };
        WireguardConfig {
            key: PrivateKey::from_bytes([9; 32]),
            host: [192, 0, 2, 9].into(),
            address: "10.255.128.9/17".parse().unwrap(),
            port: 4_787,
            peers: peers.iter().map(|n| (key(*n), peer(*n))).collect(),
        }
    }

    /// Returns the configuration that is observed after `config` is applied.
    pub(in crate::network) fn observed(config: &WireguardConfig) -> ObservedWireguard {
        let peers = config.peers.iter().map(|(key, peer)| {
            let observed = ObservedPeer {
                endpoint: Some(SocketAddr::V4(peer.endpoint)),
                allowed: vec![IpNet::from(IpAddr::V4(peer.address))],
            };
            (*key, observed)
        });
        ObservedWireguard {
            key: Some(config.key.public()),
            port: config.port,
            peers: peers.collect(),
        }
    }

    #[test]
    fn configures_a_new_device_and_skips_a_correct_one() {
        let config = config(&[1, 2]);
        let initial = change(&config, &ObservedWireguard::default(), None)
            .expect("a new device needs the full configuration");
        assert_eq!(
            (initial.port, initial.put.len(), initial.removed.len()),
            (Some(4_787), 2, 0)
        );
        assert!(initial.key.is_some());
        assert_eq!(change(&config, &observed(&config), None), None);
    }

    #[test]
    fn removes_only_the_departed_peer() {
        let change = change(&config(&[1]), &observed(&config(&[1, 2])), None).expect("one peer is removed");
        let expected = WireguardChange {
            removed: vec![key(2)],
            ..WireguardChange::default()
        };
        assert_eq!(change, expected);
    }

    #[test]
    fn keeps_a_roamed_endpoint_until_the_view_changes() {
        let before = config(&[1]);
        let mut roamed = observed(&before);
        let peer = roamed.peers.get_mut(&key(1)).expect("the peer exists");
        peer.endpoint = Some("198.51.100.7:99".parse().expect("an address"));
        assert_eq!(change(&before, &roamed, Some(&before)), None);
        assert!(
            change(&before, &roamed, None).is_some(),
            "without the previous configuration, the endpoint is reset"
        );
        let mut moved = before.clone();
        let peer = moved.peers.get_mut(&key(1)).expect("the peer exists");
        peer.endpoint = SocketAddrV4::new([192, 0, 2, 77].into(), 4_787);
        let update = change(&moved, &roamed, Some(&before)).expect("the endpoint changed");
        assert!(update.put.contains_key(&key(1)));
    }

    #[test]
    fn resets_a_peer_with_wider_allowed_ips() {
        let config = config(&[1]);
        let mut wide = observed(&config);
        let peer = wide.peers.get_mut(&key(1)).expect("the peer exists");
        peer.allowed = vec![IpNet::default()];
        assert!(change(&config, &wide, Some(&config)).is_some());
    }
}

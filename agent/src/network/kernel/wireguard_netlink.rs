//! Configures kernel WireGuard over generic netlink. [`WireguardNetlink`] does the blocking I/O; the other
//! functions only encode and parse messages.

use std::io;
use std::net::{IpAddr, SocketAddr};

use ipnet::IpNet;
use netlink_packet_core::{
    NLM_F_ACK, NLM_F_DUMP, NLM_F_REQUEST, NetlinkDeserializable, NetlinkMessage, NetlinkPayload,
    NetlinkSerializable,
};
use netlink_packet_generic::GenlMessage;
use netlink_packet_generic::ctrl::nlas::GenlCtrlAttrs;
use netlink_packet_generic::ctrl::{GenlCtrl, GenlCtrlCmd};
use netlink_packet_wireguard::{
    WireguardAddressFamily, WireguardAllowedIp, WireguardAllowedIpAttr, WireguardAttribute, WireguardCmd,
    WireguardMessage, WireguardPeer, WireguardPeerAttribute, WireguardPeerFlags,
};
use nix::libc::NETLINK_GENERIC;
use rtnetlink::sys::{Socket, SocketAddr as Address};
use shoal_proto::net::wireguard_key::WireGuardKey;

use crate::network::model::naming::WIREGUARD_DEVICE;
use crate::network::wireguard::{ObservedPeer, ObservedWireguard, PeerConfig, WireguardChange};

/// Maximum number of peers in one message. A netlink attribute holds at most 64 KiB, and a peer takes about
/// 100 bytes.
const PEERS_PER_MESSAGE: usize = 256;

/// Generic netlink client for kernel WireGuard.
pub(super) struct WireguardNetlink {
    socket: Socket,
    family: u16,
}

impl WireguardNetlink {
    /// Opens a socket and resolves the `wireguard` family.
    ///
    /// Fails if the kernel has no WireGuard or the request fails.
    pub(super) fn open() -> io::Result<Self> {
        let socket = Socket::new(NETLINK_GENERIC)?;
        socket.bind_auto()?;
        socket.connect(&Address::new(0, 0))?;
        let mut client = Self { socket, family: 0 };
        let get_family = GenlCtrl {
            cmd: GenlCtrlCmd::GetFamily,
            nlas: vec![GenlCtrlAttrs::FamilyName("wireguard".to_owned())],
        };
        let responses = client.send_request(GenlMessage::from_payload(get_family), NLM_F_ACK)?;
        let mut attributes = responses.into_iter().flat_map(|response| response.payload.nlas);
        let family = attributes.find_map(|attributes| match attributes {
            GenlCtrlAttrs::FamilyId(id) => Some(id),
            _ => None,
        });
        client.family = family.ok_or(io::ErrorKind::NotFound)?;
        Ok(client)
    }

    /// Reads the configuration of the managed device.
    ///
    /// Fails if the device does not exist.
    pub(super) fn get(&self) -> io::Result<ObservedWireguard> {
        let responses = self.send_request(self.message(WireguardCmd::GetDevice, Vec::new()), NLM_F_DUMP)?;
        let mut observed = ObservedWireguard::default();
        // A long peer list is split across several messages.
        responses
            .iter()
            .for_each(|response| parse_device(&mut observed, &response.payload.attributes));
        Ok(observed)
    }

    /// Applies a change to the managed device.
    ///
    /// Fails if the kernel rejects a message.
    pub(super) fn set(&self, change: &WireguardChange) -> io::Result<()> {
        for attributes in batches(change) {
            self.send_request(self.message(WireguardCmd::SetDevice, attributes), NLM_F_ACK)?;
        }
        Ok(())
    }

    fn message(
        &self,
        cmd: WireguardCmd,
        extra_attributes: Vec<WireguardAttribute>,
    ) -> GenlMessage<WireguardMessage> {
        let mut attributes = vec![WireguardAttribute::IfName(WIREGUARD_DEVICE.to_owned())];
        attributes.extend(extra_attributes);
        let mut message = GenlMessage::from_payload(WireguardMessage { cmd, attributes });
        message.set_resolved_family_id(self.family);
        message
    }

    fn send_request<T>(&self, message: T, flags: u16) -> io::Result<Vec<T>>
    where
        T: NetlinkSerializable + NetlinkDeserializable,
        NetlinkPayload<T>: From<T>,
    {
        let mut request = NetlinkMessage::new(Default::default(), NetlinkPayload::from(message));
        request.header.flags = NLM_F_REQUEST | flags;
        request.finalize();
        let mut bytes = vec![0; request.buffer_len()];
        request.serialize(&mut bytes);
        self.socket.send(&bytes, 0)?;
        let mut responses = Vec::new();
        loop {
            let (bytes, _) = self.socket.recv_from_full()?;
            let mut rest = &bytes[..];
            while !rest.is_empty() {
                let response = NetlinkMessage::<T>::deserialize(rest).map_err(io::Error::other)?;
                let length = usize::try_from(response.header.length).unwrap_or(rest.len());
                rest = rest.get(length.div_ceil(4) * 4..).unwrap_or_default();
                match response.payload {
                    NetlinkPayload::InnerMessage(message) => responses.push(message),
                    NetlinkPayload::Error(error) if error.code.is_some() => return Err(error.to_io()),
                    // An error message without a code is the acknowledgement.
                    NetlinkPayload::Error(_) | NetlinkPayload::Done(_) => return Ok(responses),
                    _ => {}
                }
            }
        }
    }
}

/// Returns the attributes of each message that a change needs, in order.
fn batches(change: &WireguardChange) -> Vec<Vec<WireguardAttribute>> {
    let key = change.key.as_ref();
    let key = key.map(|key| WireguardAttribute::PrivateKey(*key.secret_bytes()));
    let port = change.port.map(WireguardAttribute::ListenPort);
    let removed = change.removed.iter().map(|key| {
        WireguardPeer(vec![
            WireguardPeerAttribute::PublicKey(*key.as_bytes()),
            WireguardPeerAttribute::Flags(WireguardPeerFlags::RemoveMe),
        ])
    });
    let put = change.put.iter().map(|(key, peer)| encode_peer(*key, peer));
    let peers: Vec<_> = removed.chain(put).collect();
    let device: Vec<_> = key.into_iter().chain(port).collect();
    let peers = peers
        .chunks(PEERS_PER_MESSAGE)
        .map(|peers| vec![WireguardAttribute::Peers(peers.to_vec())]);
    std::iter::once(device)
        .filter(|device| !device.is_empty())
        .chain(peers)
        .collect()
}

/// Encodes a peer to add or update.
fn encode_peer(key: WireGuardKey, peer: &PeerConfig) -> WireguardPeer {
    let allowed = peer.allowed_ips().map(|address| {
        WireguardAllowedIp(vec![
            WireguardAllowedIpAttr::Family(WireguardAddressFamily::Ipv4),
            WireguardAllowedIpAttr::IpAddr(IpAddr::V4(address)),
            WireguardAllowedIpAttr::Cidr(32),
        ])
    });
    WireguardPeer(vec![
        WireguardPeerAttribute::PublicKey(*key.as_bytes()),
        WireguardPeerAttribute::Flags(WireguardPeerFlags::ReplaceAllowedIps),
        WireguardPeerAttribute::Endpoint(SocketAddr::V4(peer.endpoint)),
        WireguardPeerAttribute::AllowedIps(allowed.collect()),
    ])
}

fn parse_device(observed: &mut ObservedWireguard, attributes: &[WireguardAttribute]) {
    for attribute in attributes {
        match attribute {
            WireguardAttribute::PublicKey(bytes) => observed.key = WireGuardKey::from_bytes(*bytes),
            WireguardAttribute::ListenPort(port) => observed.port = *port,
            WireguardAttribute::Peers(peers) => peers.iter().for_each(|peer| parse_peer(observed, &peer.0)),
            _ => {}
        }
    }
}

fn parse_peer(observed: &mut ObservedWireguard, attributes: &[WireguardPeerAttribute]) {
    let mut key = None;
    let mut peer = ObservedPeer::default();
    for attribute in attributes {
        match attribute {
            WireguardPeerAttribute::PublicKey(bytes) => key = WireGuardKey::from_bytes(*bytes),
            WireguardPeerAttribute::Endpoint(endpoint) => peer.endpoint = Some(*endpoint),
            WireguardPeerAttribute::AllowedIps(allowed) => {
                peer.allowed
                    .extend(allowed.iter().filter_map(|ip| allowed_ip(&ip.0)));
            }
            _ => {}
        }
    }
    let Some(key) = key else {
        return;
    };
    // Merge with any earlier entry, because a peer can continue in the next message.
    let known = observed.peers.entry(key).or_default();
    known.endpoint = peer.endpoint.or(known.endpoint);
    known.allowed.extend(peer.allowed);
}

fn allowed_ip(attributes: &[WireguardAllowedIpAttr]) -> Option<IpNet> {
    let (mut address, mut length) = (None, None);
    for attribute in attributes {
        match attribute {
            WireguardAllowedIpAttr::IpAddr(value) => address = Some(*value),
            WireguardAllowedIpAttr::Cidr(value) => length = Some(*value),
            _ => {}
        }
    }
    IpNet::new(address?, length?).ok()
}

#[cfg(test)]
mod tests {
    use netlink_packet_core::Emitable as _;
    use netlink_packet_wireguard::{WireguardAttribute, WireguardPeerAttribute, WireguardPeerFlags};
    use shoal_proto::net::wireguard_key::WireGuardKey;

    use super::{batches, parse_device};
    use crate::network::wireguard::change;
    use crate::network::wireguard::diff::tests::{config, key, observed};
    use crate::network::wireguard::{ObservedWireguard, WireguardChange};

    #[test]
    fn configuration_round_trips() {
        // `config(&[1, 2])` has two peers, and `observed(&config)` is a device that matches it.
        let config = config(&[1, 2]);
        let initial = change(&config, &ObservedWireguard::default(), None)
            .expect("a new device needs the full configuration");
        let mut attributes = batches(&initial).concat();
        // The kernel derives the public key from the private key and reports it.
        attributes.push(WireguardAttribute::PublicKey(*config.key.public().as_bytes()));
        let mut parsed = ObservedWireguard::default();
        parse_device(&mut parsed, &attributes);
        assert_eq!(parsed, observed(&config));
    }

    #[test]
    fn thousands_of_peers_are_split_into_attributes_that_fit_netlink() {
        let mut config = config(&[1]);
        let peer = config.peers[&key(1)];
        for number in 0..2_000_u16 {
            let mut bytes = [7; 32];
            bytes[..2].copy_from_slice(&number.to_be_bytes());
            config
                .peers
                .insert(WireGuardKey::from_bytes(bytes).unwrap(), peer);
        }
        let attributes = batches(&change(&config, &ObservedWireguard::default(), None).unwrap()).concat();
        assert!(
            attributes
                .iter()
                .all(|attribute| attribute.buffer_len() <= usize::from(u16::MAX))
        );
        let mut configured = ObservedWireguard::default();
        parse_device(&mut configured, &attributes);
        assert_eq!(configured.peers, observed(&config).peers);
    }

    #[test]
    fn removed_peer_has_the_remove_flag() {
        let change = WireguardChange {
            removed: vec![key(3)],
            ..WireguardChange::default()
        };
        let [WireguardAttribute::Peers(peers)] = &batches(&change).concat()[..] else {
            panic!("expected only a peers attribute");
        };
        let flag = WireguardPeerAttribute::Flags(WireguardPeerFlags::RemoveMe);
        assert!(peers[0].0.contains(&flag));
    }
}

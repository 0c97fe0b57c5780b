//! Seeded generator of arbitrary network view changes, for the round-trip tests.

use super::spec::{Gen, settings};
use super::{address, subnet};
use crate::net::ipv6_prefix::Ipv6Prefix;
use crate::net::overlay::{OVERLAY_NUMBER_MAX, OverlayNumber};
use crate::net::view::{
    Endpoint, EndpointState, ExternalAccess, Isolation, MapDiff, Overlay, Peer, TrafficEncryption,
    ViewChange, ViewNetwork, ViewService,
};
use crate::object::service::EndpointMode;

pub(crate) fn view_change(g: &mut Gen) -> ViewChange {
    ViewChange {
        node: g.id(),
        overlay: g.maybe(|g| Overlay {
            subnet: subnet(g),
            vni: g.below(1 << 24) as u32,
            port: g.port(),
            prefix: g.maybe(|g| Ipv6Prefix::of_cluster(g.id())),
        }),
        peers: map_diff(g, |g| Peer {
            number: OverlayNumber::new(1 + g.below(OVERLAY_NUMBER_MAX.into()) as u16).unwrap(),
            host: address(g),
            name: g.name(),
            key: g.maybe(Gen::tunnel_key),
            ipv6: g.maybe(Gen::ipv6_addresses),
        }),
        networks: map_diff(g, |g| ViewNetwork {
            name: g.name(),
            subnet: subnet(g),
            blocks: g.list(|g| (g.id(), subnet(g))).into_iter().collect(),
            external_access: g.choose(&[ExternalAccess::Allowed, ExternalAccess::Blocked]),
            isolation: g.choose(&[Isolation::Connected, Isolation::Isolated]),
            attachable: g.flag(),
            encryption: g.choose(&[TrafficEncryption::Plaintext, TrafficEncryption::Encrypted]),
            prefix: g.maybe(|g| Ipv6Prefix::of_cluster(g.id())),
        }),
        services: map_diff(g, |g| ViewService {
            name: g.name(),
            mode: g.choose(&[EndpointMode::Vip, EndpointMode::DnsRoundRobin]),
            addresses: g.list(|g| (g.id(), address(g))).into_iter().collect(),
            aliases: g.list(|g| (g.id(), g.list(Gen::word))).into_iter().collect(),
            ports: settings(g).ingress_ports,
        }),
        endpoints: map_diff(g, |g| Endpoint {
            names: g.list(Gen::word),
            service: g.id(),
            slot: g.maybe(Gen::number),
            node: g.id(),
            addresses: g.list(|g| (g.id(), address(g))).into_iter().collect(),
            aliases: g.list(|g| (g.id(), g.list(Gen::word))).into_iter().collect(),
            mesh: g.maybe(Gen::id),
            state: g.choose(&[EndpointState::Ready, EndpointState::NotReady]),
        }),
    }
}

fn map_diff<K, V>(g: &mut Gen, mut value: impl FnMut(&mut Gen) -> V) -> MapDiff<K, V>
where
    K: Ord + std::str::FromStr<Err = crate::id::InvalidId>,
{
    MapDiff {
        changed: g.list(|g| (g.id(), value(g))).into_iter().collect(),
        removed: g.list(Gen::id),
    }
}

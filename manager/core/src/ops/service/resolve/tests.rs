//! Tests for the automatic attachment to the ingress network.
//!
//! A service is attached if it has no other network, or if it publishes ports and all its networks are
//! internal. The network modes `host` and `none` are never attached.

use shoal_proto::id::NetworkId;
use shoal_proto::object::network::ingress_network;
use shoal_proto::object::service::{IngressPort, NetworkTarget, ServiceSettings, TaskNetwork, TaskTemplate};

use super::{ResolveError, resolve};
use crate::allocator::address::networks_of;
use crate::allocator::subnet;
use crate::fixture::Fixture;

/// Creates the ingress network, a network with external access, and an internal network.
fn fixture_with_networks() -> (Fixture, NetworkId, NetworkId) {
    let mut fixture = Fixture::new();
    let ingress = subnet::ingress(fixture.state.cluster_spec(), &[]).unwrap();
    fixture.put(ingress);
    let front = fixture.network("front", "");
    fixture.now = fixture.now + 1;
    let inner = fixture.network_with("inner", "", |spec| spec.internal = true);
    (fixture, front, inner)
}

fn template_on(networks: &[NetworkTarget]) -> TaskTemplate {
    let used = networks.iter().map(|network| TaskNetwork::new(network.clone()));
    TaskTemplate {
        networks: used.collect(),
        ..TaskTemplate::default()
    }
}

fn publishing() -> ServiceSettings {
    ServiceSettings {
        ingress_ports: vec![IngressPort::tcp(8080, 80)],
        ..ServiceSettings::default()
    }
}

#[test]
fn attaches_ingress_only_when_needed() {
    let (fixture, front, inner) = fixture_with_networks();
    let ingress = ingress_network();
    let no_ports = ServiceSettings::default();
    let cluster = NetworkTarget::Cluster;
    for (networks, settings, expected) in [
        (vec![], &no_ports, vec![ingress]),
        (vec![cluster(ingress)], &no_ports, vec![ingress]),
        (vec![cluster(front)], &publishing(), vec![front]),
        (vec![cluster(front), cluster(ingress)], &no_ports, vec![front]),
        (vec![cluster(inner)], &no_ports, vec![inner]),
        (vec![cluster(inner)], &publishing(), vec![ingress, inner]),
        (
            vec![cluster(inner), cluster(front)],
            &publishing(),
            vec![front, inner],
        ),
        (vec![NetworkTarget::Host], &no_ports, vec![]),
        (vec![NetworkTarget::None], &no_ports, vec![]),
    ] {
        let mut template = template_on(&networks);
        resolve(&fixture.state, &mut template, settings).unwrap();
        let attached: Vec<_> = networks_of(&template).into_iter().collect();
        assert_eq!(attached, expected, "{networks:?}");
    }
}

#[test]
fn rejects_an_explicit_ingress_network() {
    let (fixture, ..) = fixture_with_networks();
    let mut template = template_on(&[NetworkTarget::Named("Ingress".to_owned())]);
    let result = resolve(&fixture.state, &mut template, &ServiceSettings::default());
    assert_eq!(result, Err(ResolveError::Ingress));
}

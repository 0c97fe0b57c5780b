//! Tests of the allocation and quarantine of task addresses and virtual IPs.
//!
//! Tasks use the lower half of a subnet, so the network 10.1.0.0/26 has the 31 addresses 10.1.0.1 to
//! 10.1.0.31. A released address is in quarantine for `QUARANTINE_MS` before it can be reused.

use std::collections::BTreeSet;
use std::net::Ipv4Addr;

use shoal_proto::id::NetworkId;
use shoal_proto::object::network::quarantine_max;
use shoal_proto::object::service::{EndpointMode, Service};
use shoal_proto::object::task::TaskState;

use super::{QUARANTINE_MS, cursor, next_free, quarantine, quarantined, usage, virtual_ips};
use crate::fixture::{Fixture, TestService};

/// Returns the address 10.1.0.`last`.
fn ip(last: u8) -> Ipv4Addr {
    Ipv4Addr::new(10, 1, 0, last)
}

/// Returns the last octet of the next free address.
fn next(fixture: &Fixture, network: NetworkId) -> Option<u8> {
    let stored = fixture.state.network(network).unwrap();
    let (excluded, _) = quarantined(&fixture.state, stored, fixture.now);
    let next = next_free(&fixture.state, stored, &excluded, cursor(&fixture.state, network));
    next.ok().flatten().map(|address| address.octets()[3])
}

#[test]
fn allocates_round_robin_and_skips_used_addresses() {
    let mut fixture = Fixture::new();
    let (node, network) = (fixture.node(), fixture.network("net", "10.1.0.0/26"));
    let web = fixture.service_on("web", 9, &[network]);
    assert_eq!(next(&fixture, network), Some(1));
    // Each step gives a new task the address `last`, and expects the next free one after it. After 31, the
    // search wraps around and skips 1, which is in use.
    for (last, expected) in [(1, 2), (30, 31), (31, 2), (2, 3)] {
        fixture.now = fixture.now + 1;
        fixture.task_with(web, last.into(), Some(node), |task| {
            task.plan.addresses = vec![(network, ip(last))];
        });
        assert_eq!(next(&fixture, network), Some(expected));
    }
}

#[test]
fn frees_the_address_of_a_terminal_task_after_quarantine() {
    let mut fixture = Fixture::new();
    let (node, network) = (fixture.node(), fixture.network("net", "10.1.0.0/26"));
    let web = fixture.service_on("web", 1, &[network]);
    let task = fixture.task_with(web, 1, Some(node), |task| {
        task.plan.addresses = vec![(network, ip(7))];
    });
    fixture.report(task, node, TaskState::Failed, 1);
    let in_quarantine = |fixture: &Fixture| {
        let stored = fixture.state.network(network).unwrap();
        quarantined(&fixture.state, stored, fixture.now)
    };
    let until = fixture.now + QUARANTINE_MS;
    assert_eq!(in_quarantine(&fixture), (BTreeSet::from([ip(7)]), Some(until)));
    assert_eq!(fixture.state.held_addresses(network).count(), 0);
    fixture.now = until;
    assert_eq!(in_quarantine(&fixture), (BTreeSet::new(), None));
}

#[test]
fn skips_the_configured_gateway() {
    let mut fixture = Fixture::new();
    let network = fixture.network_with("net", "10.1.0.0/26", |spec| spec.gateway = "10.1.0.1".to_owned());
    assert_eq!(next(&fixture, network), Some(2));
}

#[test]
fn full_network_error_includes_the_counts() {
    let mut fixture = Fixture::new();
    let (node, network) = (fixture.node(), fixture.network("net", "10.1.0.0/26"));
    let web = fixture.service_on("web", 31, &[network]);
    for last in 1..=31 {
        fixture.task_with(web, last.into(), Some(node), |task| {
            task.plan.addresses = vec![(network, ip(last))];
        });
        let utilisation = usage(&fixture.state, fixture.state.network(network).unwrap()).unwrap();
        // The warning threshold is 80%, which 25 of 31 addresses reach.
        assert_eq!(utilisation.is_nearly_full(), last >= 25, "{utilisation:?}");
    }
    let stored = fixture.state.network(network).unwrap();
    let full = next_free(&fixture.state, stored, &BTreeSet::new(), None).unwrap_err();
    let text = full.to_string();
    assert!(
        text.contains("network net has no address for tasks left, 31 of 31 are used"),
        "{text}"
    );
}

#[test]
fn full_quarantine_drops_the_oldest_entries() {
    let mut fixture = Fixture::new();
    let id = fixture.network("net", "10.1.0.0/26");
    let now = fixture.now;
    let mut network = shoal_proto::object::network::Network::clone(fixture.state.network(id).unwrap());
    // Address `last` is in quarantine for `last` ms. The list holds only the 8 that expire last.
    for last in 1..=20 {
        quarantine(&mut network, ip(last), now + u64::from(last), now);
    }
    let max = quarantine_max(network.subnet.unwrap());
    assert_eq!(max, 8);
    let remaining: Vec<_> = network.quarantined.iter().map(|entry| entry.address).collect();
    assert_eq!(remaining, (13..=20).map(ip).collect::<Vec<_>>());
    // After 15 ms, only 16 to 20 are still in quarantine, and 21 joins them.
    quarantine(&mut network, ip(21), now + 100, now + 15);
    assert_eq!(
        network.quarantined.len(),
        6,
        "expired quarantine entries are dropped"
    );
}

#[test]
fn allocates_a_stable_virtual_ip_on_each_network() {
    let mut fixture = Fixture::new();
    let front = fixture.network("front", "10.1.0.0/26");
    fixture.now = fixture.now + 1;
    let back = fixture.network("back", "10.2.0.0/26");
    let TestService { id: web, revision } = fixture.service_on("web", 1, &[front, back]);
    let template = fixture.state.revision(revision).unwrap().template.clone();
    let ips = |fixture: &Fixture, service: &Service| {
        virtual_ips(&fixture.state, service, &template, fixture.now).unwrap()
    };
    let service = Service::clone(fixture.state.service(web).unwrap());
    let allocated = ips(&fixture, &service);
    assert_eq!(allocated, [(front, ip(1)), (back, Ipv4Addr::new(10, 2, 0, 1))]);
    // With only the first address stored, that one is kept and the second is allocated again.
    fixture.edit_service(web, |web| web.addresses = allocated[..1].to_vec());
    let service = Service::clone(fixture.state.service(web).unwrap());
    assert_eq!(ips(&fixture, &service), allocated);
    // A service in DNS round-robin mode gets no virtual IP.
    let mut round_robin = service.clone();
    round_robin.addresses.clear();
    round_robin.settings.endpoint = EndpointMode::DnsRoundRobin;
    assert!(ips(&fixture, &round_robin).is_empty());
}

#[test]
fn guard_rejects_a_duplicate_address() {
    let mut fixture = Fixture::new();
    let network = fixture.network("net", "10.1.0.0/26");
    let web = fixture.service("web", 1).id;
    let api = fixture.service("api", 1).id;
    fixture.edit_service(web, |web| web.addresses = vec![(network, ip(1))]);
    let mut second = Service::clone(fixture.state.service(api).unwrap());
    second.addresses = vec![(network, ip(1))];
    let conflict = fixture
        .transaction(|transaction| {
            transaction.put(second);
        })
        .unwrap_err();
    assert!(
        conflict
            .to_string()
            .contains(&format!("already in use by service {web}")),
        "{conflict}"
    );
}

#[test]
fn address_index_survives_a_snapshot() {
    let mut fixture = Fixture::new();
    let (node, network) = (fixture.node(), fixture.network("net", "10.1.0.0/26"));
    let web = fixture.service_on("web", 2, &[network]);
    // Address 1 is the virtual IP, 2 belongs to an active task, and 3 to a task that has failed.
    fixture.edit_service(web.id, |web| web.addresses = vec![(network, ip(1))]);
    for last in [2, 3] {
        let task = fixture.task_with(web, last.into(), Some(node), |task| {
            task.plan.addresses = vec![(network, ip(last))];
        });
        if last == 3 {
            fixture.report(task, node, TaskState::Failed, 1);
        }
    }
    let restored = crate::state::State::from_snapshot(&fixture.state.to_snapshot().unwrap()).unwrap();
    assert_eq!(restored, fixture.state);
    let held: Vec<_> = restored.held_addresses(network).collect();
    assert_eq!(held, [ip(1), ip(2)]);
    assert_eq!(restored.nodes_on_network(network).collect::<Vec<_>>(), [node]);
}

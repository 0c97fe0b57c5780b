//! Tests of the DNAT chains during a canary or blue-green release, when a service has live tasks and new
//! (preview) tasks. `ruleset` tests the chains of a service without a release.
//!
//! Rules are compared in a short form, `CONDITION TARGET`:
//!
//! | text | meaning |
//! | --- | --- |
//! | `all` | every connection |
//! | `numgen inc` | the percentage of connections given by the weight |
//! | `ip saddr` | connections from the new or the standby tasks of a blue-green stack |
//! | `@pool`, `@pool-new`, `@pool-old` | DNAT to a live task, a new task, or a standby task |
//! | `return` | no DNAT, so the connection is rejected |
//!
//! `put_task` takes `(task, service, network, node)`. The table is that of node 1.

use shoal_proto::id::StackId;
use shoal_proto::object::service::IngressPort;
use shoal_proto::object::target::{TargetOverride, TargetPorts};
use shoal_proto::time::Timestamp;

use super::super::ruleset::build;
use super::share;
use crate::network::model::addressing::FamilyAddressing;
use crate::network::model::view::{EndpointState, Preview, View};
use crate::network::testing::{port, publish, put_task, routed_view, service_mut, task, view, virtual_ip};

/// Returns a view of a service with the live task 1 on node 2, and the new task 2 at 10.128.16.102 on node 1.
/// It has a virtual IP, publishes port 8080, and has the preview port 8081. The new task gets `weight`
/// percent of the connections. `stack` is set for a blue-green release.
fn releasing(weight: u32, stack: Option<StackId>) -> View {
    let mut cluster = view(2, 1);
    virtual_ip(&mut cluster, 1, 1);
    publish(&mut cluster, 1, 1, port(8_080));
    publish(
        &mut cluster,
        1,
        1,
        IngressPort {
            preview: true,
            ..port(8_081)
        },
    );
    service_mut(&mut cluster, 1).preview = Some(Preview { weight, stack });
    put_task(&mut cluster, (1, 1, 1, 2), EndpointState::Ready);
    put_task(&mut cluster, (2, 1, 1, 1), EndpointState::Ready);
    cluster.endpoints.get_mut(&task(2)).unwrap().is_preview = true;
    cluster
}

/// Summarizes each rule of the chain whose name starts with `prefix` as its condition and its target.
fn rules(cluster: &View, prefix: &str) -> Vec<String> {
    let table = build(cluster, FamilyAddressing::V4);
    let chains = table.chains.iter().filter(|(name, _)| name.starts_with(prefix));
    let summarize = |rule: &str| {
        let condition = ["ip saddr", "numgen inc"]
            .into_iter()
            .find(|start| rule.starts_with(start));
        let target = ["@pool-new", "@pool-old", "@pool", "return"]
            .into_iter()
            .find(|target| rule.contains(target));
        format!("{} {}", condition.unwrap_or("all"), target.unwrap())
    };
    chains
        .flat_map(|(_, chain)| &chain.rules)
        .map(|rule| summarize(&rule.0))
        .collect()
}

#[test]
fn spreads_a_weight_evenly_over_100_connections() {
    assert_eq!(share(5), "numgen inc mod 100 { 19, 39, 59, 79, 99 }");
    for weight in 1..100 {
        let text = share(weight);
        let picks = text.split(['{', '}']).nth(1).unwrap().split(',');
        let picks: std::collections::BTreeSet<u32> = picks.map(|pick| pick.trim().parse().unwrap()).collect();
        assert_eq!((picks.len(), picks.last()), (weight as usize, Some(&99)));
    }
}

#[test]
fn splits_the_virtual_ip_and_the_port_by_weight() {
    for chain in ["vip-", "port-tcp-8080"] {
        assert_eq!(rules(&releasing(0, None), chain), ["all @pool"]);
        assert_eq!(
            rules(&releasing(5, None), chain),
            ["numgen inc @pool-new", "all @pool"]
        );
        assert_eq!(rules(&releasing(100, None), chain), ["all @pool-new"]);
    }
}

#[test]
fn falls_back_to_the_other_set_only_if_it_has_a_weight() {
    // Task 1 is the live one and task 2 the new one.
    let without_task = |weight, number| {
        let mut cluster = releasing(weight, None);
        cluster.endpoints.remove(&task(number));
        rules(&cluster, "vip-")
    };
    assert_eq!(without_task(100, 2), ["all @pool"]);
    assert_eq!(without_task(5, 1), ["all @pool-new"]);
    assert_eq!(without_task(0, 1), [""; 0]);
}

#[test]
fn preview_port_leads_to_the_new_tasks_or_else_to_the_live_ones() {
    let mut cluster = releasing(0, None);
    assert_eq!(rules(&cluster, "port-tcp-8081"), ["all @pool-new"]);
    cluster.endpoints.remove(&task(2));
    assert_eq!(rules(&cluster, "port-tcp-8081"), [""; 0]);
    service_mut(&mut cluster, 1).preview = None;
    assert_eq!(rules(&cluster, "port-tcp-8081"), ["all @pool"]);
}

#[test]
fn new_tasks_of_a_blue_green_stack_never_reach_live_ones() {
    let stack = StackId::new(Timestamp::from_ms(5), 1);
    let mut cluster = releasing(0, Some(stack));
    assert_eq!(rules(&cluster, "vip-"), ["ip saddr @pool-new", "all @pool"]);
    let clients = &build(&cluster, FamilyAddressing::V4).sets[&format!("previews-{stack}")];
    assert_eq!(Vec::from_iter(clients.elements.keys()), ["10.128.16.102"]);
    put_task(&mut cluster, (2, 1, 1, 1), EndpointState::NotReady);
    assert_eq!(rules(&cluster, "vip-"), ["ip saddr return", "all @pool"]);
}

#[test]
fn standby_tasks_reach_standby_tasks_or_else_live_ones() {
    let stack = StackId::new(Timestamp::from_ms(5), 1);
    let mut cluster = view(2, 1);
    virtual_ip(&mut cluster, 1, 1);
    publish(&mut cluster, 1, 1, port(8_080));
    service_mut(&mut cluster, 1).stack = Some(stack);
    put_task(&mut cluster, (1, 1, 1, 1), EndpointState::Ready);
    put_task(&mut cluster, (2, 1, 1, 1), EndpointState::NotReady);
    cluster.endpoints.get_mut(&task(2)).unwrap().standby = Some(EndpointState::Ready);
    assert_eq!(rules(&cluster, "vip-"), ["ip saddr @pool-old", "all @pool"]);
    assert_eq!(rules(&cluster, "port-"), ["all @pool"]);
    let clients = &build(&cluster, FamilyAddressing::V4).sets[&format!("standby-{stack}")];
    assert_eq!(Vec::from_iter(clients.elements.keys()), ["10.128.16.102"]);
    cluster.endpoints.get_mut(&task(2)).unwrap().standby = Some(EndpointState::NotReady);
    assert_eq!(rules(&cluster, "vip-"), ["all @pool"]);
}

#[test]
fn each_task_is_reached_on_the_port_of_its_revision() {
    let mut cluster = routed_view(3);
    publish(&mut cluster, 1, 1, port(8_080));
    publish(&mut cluster, 1, 1, port(8_081));
    let overrides = [("a.test", Some(70)), ("tcp:8080", Some(70)), ("tcp:8081", None)];
    let overrides = overrides.map(|(frontend, port)| TargetOverride {
        frontend: frontend.into(),
        port,
    });
    service_mut(&mut cluster, 1).earlier_ports = vec![TargetPorts {
        overrides: overrides.into(),
    }];
    cluster.endpoints.get_mut(&task(1)).unwrap().earlier_ports = Some(0);
    let table = build(&cluster, FamilyAddressing::V4).with_proxy(&cluster, Some(900));
    let shares = |chain: &str| {
        let rules = table.chains[chain].rules.iter().map(|rule| {
            let words: Vec<_> = rule.0.rsplit(' ').collect();
            format!(
                "{} of {} to {}",
                table.pools[&words[2][1..]].len(),
                words[4],
                words[0]
            )
        });
        rules.collect::<Vec<_>>()
    };
    assert_eq!(shares("port-tcp-8080"), ["1 of 3 to 70", "2 of 2 to 80"]);
    assert_eq!(shares("port-tcp-8081"), ["2 of 2 to 80"]);
    let allowed = table.sets["routed"]
        .elements
        .keys()
        .map(|key| key.rsplit(' ').next().unwrap());
    assert_eq!(Vec::from_iter(allowed), ["70", "80", "80"]);
}

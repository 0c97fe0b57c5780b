//! Warnings for operators about nearly exhausted networks and address pools, and about host routes that
//! overlap a network.

use shoal_proto::net::subnet::Subnet;
use shoal_proto::object::network::Network;
use shoal_proto::object::node::Node;

use super::address::{self, Usage};
use super::subnet;
use crate::state::State;

/// Maximum number of warnings of one kind. Any further ones are reported as a count.
const PER_KIND_MAX: usize = 20;

/// Returns all address warnings.
pub fn warnings(state: &State) -> Vec<String> {
    let mut warnings: Vec<String> = pool_warning(state).into_iter().collect();
    extend_bounded(
        &mut warnings,
        state
            .networks()
            .filter_map(|network| network_warning(state, network)),
    );
    let nodes = state.nodes().filter(|node| node.status.description.is_some());
    extend_bounded(&mut warnings, nodes.flat_map(|node| route_warnings(state, node)));
    warnings
}

/// Appends up to `PER_KIND_MAX` warnings, and one line that counts the rest.
fn extend_bounded(warnings: &mut Vec<String>, mut more: impl Iterator<Item = String>) {
    warnings.extend(more.by_ref().take(PER_KIND_MAX));
    match more.count() {
        0 => {}
        omitted => warnings.push(format!("and {omitted} more such networks or routes")),
    }
}

const fn percent(usage: Usage) -> u64 {
    usage.used * 100 / usage.size
}

fn pool_warning(state: &State) -> Option<String> {
    let usage = subnet::usage(state).filter(|usage| usage.is_nearly_full())?;
    Some(format!(
        "{} of {} subnets in the address pools are taken ({} %): add a pool with `shoal cluster update --address-pool`",
        usage.used,
        usage.size,
        percent(usage)
    ))
}

fn network_warning(state: &State, network: &Network) -> Option<String> {
    let usage = address::usage(state, network).filter(|usage| usage.is_nearly_full())?;
    Some(format!(
        "network {} has {} of {} addresses in use ({} %): create more networks, or a larger one",
        network.spec.name,
        usage.used,
        usage.size,
        percent(usage)
    ))
}

/// Returns a warning for each route of `node` that overlaps a network or the overlay. This happens when the
/// route was added, or the node joined, after the network was created.
fn route_warnings(state: &State, node: &Node) -> Vec<String> {
    let description = node.status.description.as_ref();
    let routes = description.map_or(&[][..], |description| &description.routes);
    let overlay = state.cluster_spec().overlay_subnet;
    let networks = state.networks().filter_map(|network| {
        Some((
            format!("network {}", network.spec.name),
            network.subnet?,
            subnet::remedy(network),
        ))
    });
    let cluster_subnets: Vec<(String, Subnet, &str)> = networks
        .chain([(
            "the cluster's overlay".to_owned(),
            overlay,
            subnet::OVERLAY_REMEDY,
        )])
        .collect();
    let name = &node.name();
    routes
        .iter()
        .filter(|route| route.prefix() > 0)
        .flat_map(|route| {
            let overlapping = cluster_subnets
                .iter()
                .filter(|(_, subnet, _)| subnet.overlaps(*route));
            // Agents report their DNS resolvers as /32 routes.
            let route_kind = match route.prefix() {
                32 => "a DNS resolver at, or a route to,",
                _ => "a route to",
            };
            overlapping.map(move |(owner, subnet, remedy)| {
                format!(
                    "node {name} has {route_kind} {route}, which overlaps {subnet} of {owner}: traffic to \
                 that range may be lost; {remedy}"
                )
            })
        })
        .collect()
}

#[cfg(test)]
mod tests {
    use std::net::Ipv4Addr;

    use shoal_proto::net::subnet::Subnet;
    use shoal_proto::object::cluster::Cluster;
    use shoal_proto::object::node::Node;

    use super::warnings;
    use crate::fixture::Fixture;
    use crate::state::Change;

    fn add_node_with_routes(fixture: &mut Fixture, routes: &[&str]) {
        let node = fixture.node();
        let mut changed = Node::clone(fixture.state.node(node).unwrap());
        changed.status.version = 2;
        let parsed = routes.iter().map(|route| route.parse::<Subnet>().unwrap());
        changed.status.description.as_mut().unwrap().routes = parsed.collect();
        fixture.change(Change::NodeStatus {
            node,
            status: Box::new(changed.status),
        });
    }

    #[test]
    fn warns_at_80_percent_utilisation() {
        let mut fixture = Fixture::new();
        // The pool has four /26 subnets. Each has 31 task addresses, of which 25 are 80%.
        let mut cluster = Cluster::clone(fixture.state.cluster().unwrap());
        cluster.spec.address_pools = vec!["10.1.0.0/24".parse().unwrap()];
        cluster.spec.address_pool_prefix = 26;
        fixture.put(cluster);
        let (node, net) = (fixture.node(), fixture.network("net", ""));
        let web = fixture.service_on("web", 25, &[net]);
        for last in 1..=24 {
            fixture.task_with(web, last.into(), Some(node), |task| {
                task.plan.addresses = vec![(net, Ipv4Addr::new(10, 1, 0, last))];
            });
        }
        assert!(warnings(&fixture.state).is_empty());
        fixture.task_with(web, 25, Some(node), |task| {
            task.plan.addresses = vec![(net, Ipv4Addr::new(10, 1, 0, 25))];
        });
        let messages = warnings(&fixture.state).join("\n");
        assert!(
            messages.contains("network net has 25 of 31 addresses in use (80 %)"),
            "{messages}"
        );
        for name in ["b", "c", "d"] {
            fixture.now = fixture.now + 1;
            fixture.network(name, "");
        }
        let messages = warnings(&fixture.state).join("\n");
        assert!(
            messages.contains("4 of 4 subnets in the address pools are taken (100 %)"),
            "{messages}"
        );
    }

    #[test]
    fn warns_about_a_host_route_that_overlaps_a_network() {
        let mut fixture = Fixture::new();
        fixture.network("net", "10.1.0.0/24");
        // The third route overlaps the network, and the fourth the default overlay subnet.
        add_node_with_routes(
            &mut fixture,
            &["0.0.0.0/0", "10.2.0.0/24", "10.1.0.128/25", "10.255.7.0/24"],
        );
        let messages = warnings(&fixture.state);
        assert_eq!(messages.len(), 2, "{messages:?}");
        assert!(
            messages[0].starts_with(
                "node n1 has a route to 10.1.0.128/25, which overlaps 10.1.0.0/24 of network net"
            )
        );
        assert!(
            messages[1].contains("10.255.0.0/16 of the cluster's overlay"),
            "{messages:?}"
        );
    }
}

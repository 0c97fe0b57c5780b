//! Reads where a node would send a request, from the proxy configuration and the nftables rules that its agent
//! derives.

use std::net::IpAddr;

use shoal_agent::network::model::addressing::FamilyAddressing;
use shoal_agent::network::model::routed;
use shoal_agent::network::nftables::ruleset;
use shoal_proto::net::view::View;
use shoal_proto::object::target::TargetPorts;

/// Returns the addresses and ports to which the proxy sends the requests of routes.
pub(super) fn route_targets(view: &View) -> Vec<(IpAddr, u16)> {
    let mut targets = Vec::new();
    for service in routed::services(view) {
        let preview = service.preview.iter().filter(|_| service.preview_weight > 0);
        for task in service.live.iter().chain(preview) {
            let ports = TargetPorts::select(&service.earlier_ports, task.earlier_ports);
            let ports = service.routes.iter().filter_map(|route| ports.port(route));
            targets.extend(ports.map(|port| (IpAddr::V4(task.address), port)));
        }
    }
    targets
}

/// Returns the addresses and ports to which the kernel sends the connections of published ports.
pub(super) fn mesh_targets(view: &View) -> Vec<(IpAddr, u16)> {
    let ruleset = ruleset::build(view, FamilyAddressing::V4);
    let chains = ruleset
        .chains
        .iter()
        .filter(|(name, _)| name.starts_with("port-"));
    let mut targets = Vec::new();
    for rule in chains.flat_map(|(_, chain)| &chain.rules) {
        let destination = rule
            .0
            .rsplit_once("map @")
            .and_then(|(_, rest)| rest.split_once(" : "));
        let (pool, port) = destination.expect("the rule of a published port ends in `map @POOL : PORT`");
        let port: u16 = port.parse().expect("a port is a number");
        targets.extend(ruleset.pools[pool].iter().map(|address| (*address, port)));
    }
    targets
}

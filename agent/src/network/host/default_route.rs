//! Checks that a container's default route uses the network on which published ports reach it. Replies follow
//! the default route regardless of where the request arrived, so a mismatch breaks those ports.

use std::collections::BTreeMap;
use std::fs;
use std::net::Ipv4Addr;

use shoal_daemon::routes;
use shoal_proto::id::TaskId;

use crate::engine::ObservedContainer;
use crate::network::model::view::View;
use crate::task::assignments::Assignments;

/// The default route of a container.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum DefaultRoute {
    /// The container is not running, or its routes cannot be read.
    #[default]
    Unknown,
    /// The container has no default route.
    Missing,
    /// The default route uses this gateway.
    Via(Ipv4Addr),
}

impl DefaultRoute {
    /// Reads the default route from the network namespace of a process.
    #[must_use]
    pub fn from_process(pid: u32) -> Self {
        let routes = fs::read_to_string(format!("/proc/{pid}/net/route"));
        routes.map_or(Self::Unknown, |routes| Self::parse(&routes))
    }

    fn parse(text: &str) -> Self {
        let defaults = routes::entries(text)
            .filter(|line| line.destination.is_unspecified() && line.mask.is_unspecified());
        let first = defaults.min_by_key(|line| line.metric);
        first.map_or(Self::Missing, |line| Self::Via(line.gateway))
    }
}

/// Rereads the default routes of running containers. Connecting a container to another network manually can
/// change its route.
pub fn refresh_default_routes<'a>(containers: impl IntoIterator<Item = &'a mut ObservedContainer>) {
    for container in containers {
        container.default_route = container
            .pid
            .map_or(DefaultRoute::Unknown, DefaultRoute::from_process);
    }
}

/// Returns a message for each task that published ports cannot reach because of a wrong default route.
#[must_use]
pub fn misrouted_tasks<'a>(
    assignments: &Assignments,
    view: &View,
    containers: impl IntoIterator<Item = &'a ObservedContainer>,
) -> BTreeMap<TaskId, String> {
    let problems = containers.into_iter().filter_map(|container| {
        let mesh_network = view.endpoints.get(&container.task)?.mesh?;
        let network = assignments.networks.get(&mesh_network)?;
        let gateway = network.gateway_of(view.node)?;
        let description = match container.default_route {
            DefaultRoute::Unknown => return None,
            DefaultRoute::Via(actual) if actual == gateway => return None,
            DefaultRoute::Via(actual) => format!("goes through {actual}"),
            DefaultRoute::Missing => "is missing".to_owned(),
        };
        let name = &network.spec.name;
        let problem = format!(
            "published ports cannot reach the task: its default route {description}, but must go through \
             {gateway}, the node's gateway on network {name}"
        );
        Some((container.task, problem))
    });
    problems.collect()
}

#[cfg(test)]
mod tests {
    use std::net::Ipv4Addr;

    use super::DefaultRoute;

    const HEADER: &str =
        "Iface\tDestination\tGateway \tFlags\tRefCnt\tUse\tMetric\tMask\t\tMTU\tWindow\tIRTT\n";

    fn line(to: [u8; 4], gateway: [u8; 4], metric: u32, mask: [u8; 4]) -> String {
        let [to, gateway, mask] = [to, gateway, mask].map(u32::from_ne_bytes);
        format!("eth0\t{to:08X}\t{gateway:08X}\t0003\t0\t0\t{metric}\t{mask:08X}\t0\t0\t0\n")
    }

    #[test]
    fn picks_the_default_route_with_the_lowest_metric() {
        let subnet_route = line([10, 1, 0, 0], [0; 4], 0, [255, 255, 0, 0]);
        let high_metric = line([0; 4], [10, 1, 128, 0], 5, [0; 4]);
        let low_metric = line([0; 4], [10, 2, 128, 0], 0, [0; 4]);
        let parse = |lines: &[&String]| {
            let lines: String = lines.iter().map(|line| line.as_str()).collect();
            DefaultRoute::parse(&format!("{HEADER}{lines}"))
        };
        assert_eq!(parse(&[&subnet_route]), DefaultRoute::Missing);
        assert_eq!(
            parse(&[&subnet_route, &high_metric]),
            DefaultRoute::Via(Ipv4Addr::new(10, 1, 128, 0))
        );
        assert_eq!(
            parse(&[&high_metric, &low_metric]),
            DefaultRoute::Via(Ipv4Addr::new(10, 2, 128, 0))
        );
    }

    #[test]
    fn route_of_a_missing_process_is_unknown() {
        assert_eq!(DefaultRoute::from_process(u32::MAX), DefaultRoute::Unknown);
    }
}

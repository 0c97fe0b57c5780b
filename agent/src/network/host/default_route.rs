//! Reads a container's default route. Replies follow it regardless of where the request arrived, so published
//! ports work only if it uses the network on which they reach the container.

use std::fs;
use std::net::Ipv4Addr;

use shoal_daemon::routes;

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
    pub fn from_process(pid: u32) -> Self {
        let routes = fs::read_to_string(format!("/proc/{pid}/net/route"));
        routes.map_or(Self::Unknown, |routes| Self::parse(&routes))
    }

    pub(super) fn parse(text: &str) -> Self {
        let defaults = routes::entries(text)
            .filter(|line| line.destination.is_unspecified() && line.mask.is_unspecified());
        let first = defaults.min_by_key(|line| line.metric);
        first.map_or(Self::Missing, |line| Self::Via(line.gateway))
    }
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

//! Formats published ports as Docker does: `*:8080->80/tcp`.

use std::net::IpAddr;

use shoal_proto::object::service::{HostPort, IngressPort};

/// Formats a bind address, with `*` for all addresses and brackets around IPv6.
fn address(host_ip: Option<IpAddr>) -> String {
    match host_ip {
        None => "*".to_owned(),
        Some(IpAddr::V4(address)) => address.to_string(),
        Some(IpAddr::V6(address)) => format!("[{address}]"),
    }
}

/// Formats ingress ports, which are published on every node.
#[must_use]
pub fn ingress(ports: &[IngressPort]) -> String {
    let show = |p: &IngressPort| {
        let bind_address = address(p.host_ip);
        format!(
            "{bind_address}:{}->{}/{}",
            p.published_port, p.container_port, p.protocol
        )
    };
    ports.iter().map(show).collect::<Vec<_>>().join(",")
}

/// Formats a task's host-mode ports. `assigned` lists the ports that the Engine assigned, as `(container port,
/// node port)`.
#[must_use]
pub fn host(ports: &[HostPort], assigned: &[(u16, u16)]) -> String {
    let show = |p: &HostPort| {
        let bind_address = address(p.host_ip);
        let assigned_port = assigned
            .iter()
            .find(|(container, _)| *container == p.container_port)
            .map(|(_, node)| *node);
        let published = if p.published_port == 0 {
            assigned_port.unwrap_or(0)
        } else {
            p.published_port
        };
        format!("{bind_address}:{published}->{}/{}", p.container_port, p.protocol)
    };
    ports.iter().map(show).collect::<Vec<_>>().join(",")
}

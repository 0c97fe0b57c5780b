//! Tests of the allocation of published ports. An ingress port is published on every node, and a host-mode
//! port only on its task's node. Automatic ports come from 30000 to 32767.
//!
//! The last two arguments of `allocate` are the requested ports and the service's ports before the update.

use shoal_proto::object::service::{HostPort, IngressPort, Protocol, SchedulingMode, TaskTemplate};

use super::{AUTOMATIC_FIRST, PortError, allocate, validate_host_mode};
use crate::fixture::Fixture;

/// Builds a TCP ingress port. A `published_port` of 0 requests an automatic one.
fn port(published_port: u16, container_port: u16) -> IngressPort {
    IngressPort::tcp(published_port, container_port)
}

#[test]
fn automatic_ports_ascend_and_skip_used_ports() {
    let mut fixture = Fixture::new();
    let web = fixture.service("web", 1).id;
    fixture.edit_service(web, |web| {
        web.settings.ingress_ports = vec![port(AUTOMATIC_FIRST, 80)]
    });
    let api = fixture.service("api", 1).id;
    let allocated = allocate(&fixture.state, api, &[port(0, 80), port(0, 81)], &[]).unwrap();
    assert_eq!(
        allocated
            .iter()
            .map(|port| port.published_port)
            .collect::<Vec<_>>(),
        [30_001, 30_002]
    );
}

#[test]
fn keeps_an_automatic_port_across_updates() {
    let mut fixture = Fixture::new();
    let web = fixture.service("web", 1).id;
    let before = [port(30_007, 80)];
    let allocated = allocate(&fixture.state, web, &[port(0, 80)], &before).unwrap();
    assert_eq!(allocated[0].published_port, 30_007);
}

#[test]
fn keeps_several_automatic_ports_for_one_container_port() {
    let mut fixture = Fixture::new();
    let web = fixture.service("web", 1).id;
    let requested = [8080, 0, 0].map(|number| port(number, 80));
    let before = [8080, 30_007, 30_009].map(|number| port(number, 80));
    assert_eq!(
        allocate(&fixture.state, web, &requested, &before).unwrap(),
        before
    );
}

#[test]
fn port_conflict_names_the_other_service() {
    let mut fixture = Fixture::new();
    let web = fixture.service("web", 1).id;
    fixture.edit_service(web, |web| web.settings.ingress_ports = vec![port(8080, 80)]);
    let api = fixture.service("api", 1).id;
    let error = allocate(&fixture.state, api, &[port(8080, 80)], &[]).unwrap_err();
    assert!(error.to_string().contains("service web"), "{error}");
    assert!(allocate(&fixture.state, web, &[port(8080, 80)], &[]).is_ok());
}

#[test]
fn rejects_a_duplicate_port_only_for_the_same_protocol() {
    let mut fixture = Fixture::new();
    let web = fixture.service("web", 1).id;
    let result = allocate(&fixture.state, web, &[port(80, 80), port(80, 81)], &[]);
    assert_eq!(
        result,
        Err(PortError::Duplicate {
            port: 80,
            protocol: Protocol::Tcp
        })
    );
    let udp = IngressPort {
        protocol: Protocol::Udp,
        ..port(80, 80)
    };
    assert!(allocate(&fixture.state, web, &[port(80, 80), udp], &[]).is_ok());
}

#[test]
fn releases_the_port_of_a_removed_service_immediately() {
    let mut fixture = Fixture::new();
    let web = fixture.service("web", 1).id;
    let now = fixture.now;
    fixture.edit_service(web, |web| web.settings.ingress_ports = vec![port(8080, 80)]);
    fixture.edit_service(web, |web| web.removed_at = Some(now));
    let api = fixture.service("api", 1).id;
    assert!(allocate(&fixture.state, api, &[port(8080, 80)], &[]).is_ok());
}

#[test]
fn all_automatic_ports_taken_is_an_error_with_the_range() {
    let mut fixture = Fixture::new();
    let web = fixture.service("web", 1).id;
    let all = (30_000..=32_767).map(|number| port(number, 80)).collect();
    fixture.edit_service(web, |web| web.settings.ingress_ports = all);
    let api = fixture.service("api", 1).id;
    let error = allocate(&fixture.state, api, &[port(0, 80)], &[]).unwrap_err();
    assert_eq!(
        error,
        PortError::Exhausted {
            protocol: Protocol::Tcp
        }
    );
}

/// Builds a template that publishes one TCP port in host mode, on `host_ip` or on all addresses.
fn in_host_mode(published_port: u16, host_ip: Option<&str>) -> TaskTemplate {
    TaskTemplate {
        host_ports: vec![HostPort {
            protocol: Protocol::Tcp,
            container_port: 80,
            published_port,
            host_ip: host_ip.map(|address| address.parse().expect("an address")),
        }],
        ..TaskTemplate::default()
    }
}

#[test]
fn rejects_a_conflict_between_ingress_and_host_mode() {
    let mut fixture = Fixture::new();
    // `web` has the ingress port 8080, and `dns` the host-mode port 53 on 10.0.0.1.
    let web = fixture.service("web", 1).id;
    fixture.edit_service(web, |web| web.settings.ingress_ports = vec![port(8080, 80)]);
    let dns = fixture
        .service_with("dns", SchedulingMode::Global, in_host_mode(53, Some("10.0.0.1")))
        .id;
    let state = &fixture.state;
    let error = validate_host_mode(state, dns, &[], &in_host_mode(8080, None)).unwrap_err();
    assert_eq!(
        error.to_string(),
        "port 8080/tcp is already published on every node by service web: ingress and host mode cannot \
         share a port; choose another port"
    );
    let no_host_ports = TaskTemplate::default();
    let error = validate_host_mode(state, web, &[port(53, 53)], &no_host_ports).unwrap_err();
    assert!(
        error.to_string().contains("in host mode by service dns"),
        "{error}"
    );

    // Another port or another address does not conflict, but the wildcard address does.
    assert_eq!(
        validate_host_mode(state, web, &[port(54, 53)], &no_host_ports),
        Ok(())
    );
    let other_address = IngressPort {
        host_ip: Some("10.0.0.2".parse().expect("an address")),
        ..port(53, 53)
    };
    assert_eq!(
        validate_host_mode(state, web, std::slice::from_ref(&other_address), &no_host_ports),
        Ok(())
    );
    let wildcard = IngressPort {
        host_ip: Some("0.0.0.0".parse().expect("an address")),
        ..other_address
    };
    assert!(validate_host_mode(state, web, &[wildcard], &no_host_ports).is_err());

    // A service does not conflict with itself, and two host-mode ports are left to the scheduler.
    assert_eq!(
        validate_host_mode(state, web, &[port(8080, 80)], &in_host_mode(8080, None)),
        Ok(())
    );
    assert_eq!(
        validate_host_mode(state, web, &[port(8080, 80)], &in_host_mode(53, None)),
        Ok(())
    );

    // A removed service holds no port.
    let now = fixture.now;
    fixture.edit_service(web, |web| web.removed_at = Some(now));
    assert_eq!(
        validate_host_mode(&fixture.state, dns, &[], &in_host_mode(8080, None)),
        Ok(())
    );
}

//! Tests that invalid messages are rejected with the field's path and the expected value.

use crate::object::cluster::ClusterSpec;
use crate::object::service::ServiceSpec;
use crate::wire;

fn valid_message() -> wire::ServiceSpec {
    let mut spec = ServiceSpec {
        name: "web".to_owned(),
        settings: Default::default(),
        template: Default::default(),
    };
    spec.template.container.image = "nginx:1.27".to_owned();
    wire::ServiceSpec::from(&spec)
}

/// Applies `change` to a valid message and returns the conversion error.
fn conversion_error(change: impl FnOnce(&mut wire::ServiceSpec)) -> String {
    let mut message = valid_message();
    change(&mut message);
    ServiceSpec::try_from(message).unwrap_err().to_string()
}

fn container(spec: &mut wire::ServiceSpec) -> &mut wire::ContainerSpec {
    spec.template.as_mut().unwrap().container.as_mut().unwrap()
}

#[test]
fn rejects_a_relative_mount_destination_with_its_field_path() {
    let text = conversion_error(|spec| {
        let tmpfs = wire::mount::Kind::Tmpfs(wire::TmpfsMount::default());
        let destination = "data".to_owned();
        container(spec).mounts = vec![wire::Mount {
            destination,
            read_only: false,
            kind: Some(tmpfs),
        }];
    });
    assert!(
        text.starts_with("template.container.mounts[0].destination: \"data\" is not an absolute path"),
        "{text}"
    );
}

#[test]
fn rejects_a_mount_without_a_kind() {
    let text = conversion_error(|spec| container(spec).mounts = vec![wire::Mount::default()]);
    assert!(
        text.starts_with("template.container.mounts[0].kind: is missing"),
        "{text}"
    );
}

#[test]
fn rejects_an_unknown_enum_value() {
    let text = conversion_error(|spec| container(spec).pull = 77);
    assert!(
        text.starts_with("template.container.pull: unknown value 77"),
        "{text}"
    );
}

#[test]
fn rejects_invalid_service_names() {
    for name in ["", "-web", "web-", "my stack", &"a".repeat(64)] {
        let text = conversion_error(|spec| spec.name = name.to_owned());
        assert!(
            text.starts_with("name: ") && text.contains("1 to 63 letters"),
            "{text}"
        );
    }
}

#[test]
fn rejects_a_service_without_an_image() {
    let text = conversion_error(|spec| container(spec).image.clear());
    assert!(text.starts_with("template.container.image: "), "{text}");
}

#[test]
fn rejects_container_ports_out_of_range() {
    for port in [0, 65_536] {
        let text = conversion_error(|spec| {
            let ingress = wire::IngressPort {
                container_port: port,
                ..Default::default()
            };
            spec.settings.as_mut().unwrap().ingress_ports = vec![ingress];
        });
        assert!(text.contains("ingress_ports[0].container_port: "), "{text}");
    }
}

#[test]
fn rejects_rollback_as_the_rollback_failure_action() {
    let text = conversion_error(|spec| {
        let rollback = spec.settings.as_mut().unwrap().rollback.as_mut().unwrap();
        rollback.failure_action = wire::FailureAction::Rollback.into();
    });
    assert!(text.starts_with("settings.rollback.failure_action: "), "{text}");
}

#[test]
fn absent_policy_gets_defaults_and_zeros_are_kept() {
    let mut message = valid_message();
    let settings = message.settings.as_mut().unwrap();
    settings.update = None;
    settings.rollback = Some(wire::UpdatePolicy::default());
    let spec = ServiceSpec::try_from(message).unwrap();
    // The absent update policy gets the default monitor period. The all-zero rollback policy is taken as
    // sent.
    assert_eq!(spec.settings.update.monitor_ms, 5_000);
    assert_eq!(spec.settings.rollback.monitor_ms, 0);
    assert_eq!(spec.settings.rollback.parallelism, 0);
    // Older clients omit this field, so it gets its default.
    assert_eq!(spec.settings.rollback.progress_deadline_ms, 600_000);
}

#[test]
fn rejects_cluster_settings_out_of_range() {
    let mut message = wire::ClusterSpec::from(&ClusterSpec::default());
    message.heartbeat_misses = 0;
    let text = ClusterSpec::try_from(message).unwrap_err().to_string();
    assert_eq!(text, "heartbeat_misses: 0 is out of range: 1 to 100");
}

#[test]
fn rejects_inconsistent_address_settings() {
    let conversion_error = |change: fn(&mut wire::ClusterSpec)| {
        let mut message = wire::ClusterSpec::from(&ClusterSpec::default());
        change(&mut message);
        ClusterSpec::try_from(message).unwrap_err().to_string()
    };
    let text = conversion_error(|spec| spec.address_pools = vec!["10.0.0.0/24".to_owned()]);
    assert_eq!(
        text,
        "address_pools[0]: 10.0.0.0/24 is too small for a /20 subnet (address_pool_prefix)"
    );
    let text =
        conversion_error(|spec| spec.address_pools = vec!["10.0.0.0/8".to_owned(), "10.1.0.0/16".to_owned()]);
    assert_eq!(
        text,
        "address_pools[1]: 10.1.0.0/16 overlaps 10.0.0.0/8: address pools must not overlap"
    );
    let text = conversion_error(|spec| spec.address_pool_prefix = 28);
    assert_eq!(text, "address_pool_prefix: 28 is out of range: 16 to 26");
    let text = conversion_error(|spec| spec.overlay_subnet = "10.255.0.0/30".to_owned());
    assert_eq!(text, "overlay_subnet: 10.255.0.0/30 is out of range: /8 to /24");
}

#[test]
fn omitted_address_settings_get_defaults() {
    let mut message = wire::ClusterSpec::from(&ClusterSpec::default());
    message.address_pools.clear();
    message.address_pool_prefix = 0;
    message.overlay_subnet.clear();
    assert_eq!(ClusterSpec::try_from(message).unwrap(), ClusterSpec::default());
}

#[test]
fn accepts_any_node_hostname_as_a_peer_name() {
    let convert = |name: &str| {
        <(crate::id::NodeId, crate::net::view::Peer)>::try_from(wire::Peer {
            node: crate::id::NodeId::new(crate::time::Timestamp::from_ms(1), 1).to_string(),
            number: 1,
            host: "10.0.0.1".to_owned(),
            name: name.to_owned(),
            ..wire::Peer::default()
        })
    };
    for name in ["(none)", "web-"] {
        assert_eq!(convert(name).unwrap().1.name, name);
    }
    assert!(convert(&"x".repeat(1_000)).is_err());
}

#[test]
fn peer_has_at_most_as_many_ipv4_addresses_as_a_node_may_report() {
    let convert = |count: usize| {
        <(crate::id::NodeId, crate::net::view::Peer)>::try_from(wire::Peer {
            node: crate::id::NodeId::new(crate::time::Timestamp::from_ms(1), 1).to_string(),
            number: 1,
            host: "10.0.0.1".to_owned(),
            ipv4: (0..count).map(|last| format!("192.0.2.{last}")).collect(),
            ..wire::Peer::default()
        })
    };
    let limit = crate::object::node::ADDRESSES_MAX;
    assert_eq!(convert(limit).unwrap().1.ipv4.len(), limit);
    assert!(convert(limit + 1).is_err());
}

//! Tests of `plan`, which turns a task's assignment into the configuration of its container on one node.
//!
//! `assigned(n, desired)` is replica `n` of the service `stack_web` in the stack `stack`, without networks or
//! mounts. `test_node_info()` is the host `h1`, which has IPv6.

use std::collections::BTreeMap;
use std::sync::Arc;

use shoal_proto::id::NetworkId;
use shoal_proto::net::ipv6_prefix::Ipv6Prefix;
use shoal_proto::net::subnet::Subnet;
use shoal_proto::object::network::{AddressBlock, Network, NetworkSpec};
use shoal_proto::object::service::{NetworkTarget, TaskNetwork};
use shoal_proto::object::task::DesiredState;
use shoal_proto::spec::container::{ConfigUse, FileTarget, SecretUse};

use super::{NetworkMode, NodeInfo, plan};
use crate::network::ipv6::Ipv6State;
use crate::testing::{assigned, at, test_node_info};

#[test]
fn sets_name_and_labels_and_expands_placeholders() {
    let mut task = assigned(3, DesiredState::Running);
    let container = &mut Arc::make_mut(&mut task.template).container;
    container.hostname = Some("{{.Node.Hostname}}-{{.Task.Slot}}".to_owned());
    container.env = vec!["ME={{.Service.Name}}".to_owned()];
    container
        .labels
        .insert("com.docker.swarm.task.id".to_owned(), "forged".to_owned());
    let planned = plan(&task, &BTreeMap::new(), &test_node_info()).expect("plan");
    assert_eq!(planned.name, format!("stack_web.3.{}", task.task));
    assert_eq!(planned.spec.hostname.as_deref(), Some("h1-3"));
    assert_eq!(planned.spec.env, vec!["ME=stack_web"]);
    assert_eq!(planned.labels["com.docker.swarm.task.id"], task.task.to_string());
    assert_eq!(planned.labels["com.docker.stack.namespace"], "stack");
    assert_eq!(
        planned.labels["io.shoal.cluster"],
        test_node_info().cluster.to_string()
    );
    assert!(
        planned.log.options.contains_key("max-size"),
        "log size is limited by default"
    );
}

#[test]
fn digest_replaces_the_image_tag() {
    let mut task = assigned(1, DesiredState::Running);
    let container = &mut Arc::make_mut(&mut task.template).container;
    container.image = "r.example:5000/web:2".to_owned();
    assert_eq!(container.image_reference(), "r.example:5000/web:2");
    container.image_digest = Some("sha256:ab".to_owned());
    assert_eq!(container.image_reference(), "r.example:5000/web@sha256:ab");
}

#[test]
fn networks_use_the_node_block_and_the_task_address() {
    let mut task = assigned(2, DesiredState::Running);
    let id = NetworkId::new(at(4), 4);
    let task_network = TaskNetwork {
        network: NetworkTarget::Cluster(id),
        aliases: vec!["extra".to_owned()],
        driver_options: Default::default(),
    };
    Arc::make_mut(&mut task.template).networks = vec![task_network];
    assert!(
        plan(&task, &BTreeMap::new(), &test_node_info()).is_err(),
        "a reference to an unknown network is an error"
    );

    // With the network known, the plan has its addresses.
    let spec = NetworkSpec {
        name: "stack_net".to_owned(),
        driver: "overlay".to_owned(),
        ..NetworkSpec::default()
    };
    let subnet: Subnet = "10.128.0.0/20".parse().expect("a subnet");
    let block = AddressBlock {
        subnet: "10.128.8.16/28".parse().expect("a block"),
        idle_since: None,
    };
    let mut network = Network::new(id, None, spec);
    network.subnet = Some(subnet);
    network.blocks.insert(test_node_info().node, block);
    let address = "10.128.0.7".parse().expect("an address");
    task.addresses.insert(id, address);
    let planned = plan(&task, &BTreeMap::from([(id, network.clone())]), &test_node_info()).expect("plan");
    let NetworkMode::Bridges(bridges) = &planned.network_mode else {
        panic!("{:?}", planned.network_mode)
    };
    assert_eq!(bridges[0].network, "stack_net");
    assert_eq!(bridges[0].address, Some(address));
    // The gateway is the first address of the node's block.
    assert_eq!(planned.gateway, Some([10, 128, 8, 16].into()));
    let network_plan = &planned.networks[0];
    assert_eq!(network_plan.labels["io.shoal.network"], id.to_string());
    assert_eq!(
        (network_plan.subnet, network_plan.block),
        (Some(subnet), Some(block.subnet))
    );
    // A device name has at most 15 characters.
    assert_eq!((network_plan.bridge.len(), network_plan.mtu), (15, None));
    assert_eq!((network_plan.prefix, bridges[0].ipv6_address), (None, None));

    // The MTU option must be a number.
    let options = &mut network.spec.driver_options;
    options.insert(super::OPTION_MTU.to_owned(), "1400".to_owned());
    let planned = plan(&task, &BTreeMap::from([(id, network.clone())]), &test_node_info()).expect("plan");
    assert_eq!(planned.networks[0].mtu, Some(1_400));
    network
        .spec
        .driver_options
        .insert(super::OPTION_MTU.to_owned(), "big".to_owned());
    let error = plan(&task, &BTreeMap::from([(id, network)]), &test_node_info())
        .expect_err("the MTU is not a number");
    assert!(
        error.to_string().contains("mtu=big: expected a number"),
        "{error}"
    );
}

#[test]
fn assigns_ipv6_only_if_the_node_and_mtu_support_it() {
    let mut task = assigned(2, DesiredState::Running);
    let id = NetworkId::new(at(4), 4);
    let task_network = TaskNetwork::new(NetworkTarget::Cluster(id));
    Arc::make_mut(&mut task.template).networks = vec![task_network];
    let spec = NetworkSpec {
        name: "dual_stack".to_owned(),
        ipv6: true,
        ..NetworkSpec::default()
    };
    let mut network = Network::new(id, None, spec);
    network.subnet = "10.128.0.0/20".parse().ok();
    let address = [10, 128, 0, 7].into();
    task.addresses.insert(id, address);
    let networks = BTreeMap::from([(id, network)]);
    let ipv6_settings = |ipv6, mtu| {
        let node_info = NodeInfo {
            ipv6,
            ..test_node_info()
        };
        let mut planned = plan(&task, &networks, &node_info).expect("plan");
        planned.networks[0].mtu = Some(mtu);
        planned.disable_ipv6_below_min_mtu();
        let NetworkMode::Bridges(bridges) = &planned.network_mode else {
            panic!("{:?}", planned.network_mode)
        };
        (planned.networks[0].prefix, bridges[0].ipv6_address)
    };
    let prefix = Ipv6Prefix::of_cluster(test_node_info().cluster);
    assert_eq!(
        ipv6_settings(Ipv6State::Enabled, 1_280),
        (Some(prefix), Some(prefix.address(address)))
    );
    assert_eq!(
        ipv6_settings(Ipv6State::Enabled, 1_279),
        (None, None),
        "the MTU is below the IPv6 minimum"
    );
    for ipv6 in [Ipv6State::Disabled, Ipv6State::Unsupported] {
        assert_eq!(ipv6_settings(ipv6, 1_500), (None, None));
    }
}

#[test]
fn secrets_and_configs_use_swarm_paths() {
    let mut task = assigned(1, DesiredState::Running);
    let container = &mut Arc::make_mut(&mut task.template).container;
    let file = |path: &str| FileTarget {
        path: path.to_owned(),
        uid: String::new(),
        gid: String::new(),
        mode: 0o444,
    };
    for path in ["", "other", "/etc/key"] {
        container.secrets.push(SecretUse {
            name: "key".into(),
            secret: None,
            version: None,
            file: file(path),
            variable: None,
        });
    }
    container.configs.push(ConfigUse {
        name: "conf".into(),
        config: None,
        version: None,
        file: file(""),
    });
    let planned = plan(&task, &BTreeMap::new(), &test_node_info()).expect("plan");
    let paths: Vec<_> = planned
        .files
        .iter()
        .map(|file| file.destination.as_str())
        .collect();
    assert_eq!(
        paths,
        ["/run/secrets/key", "/run/secrets/other", "/etc/key", "/conf"]
    );
}

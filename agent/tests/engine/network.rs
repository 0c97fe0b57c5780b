//! Tests of the Engine bridge networks that implement cluster networks on a node: addressing, ownership and
//! recreation after a change.
//!
//! `shared()` is a private Docker Engine that all tests use, so each test has its own network numbers. `plan`
//! converts a task into the Engine configuration of its container and its networks.

use std::assert_matches;
use std::sync::Arc;

use shoal_agent::engine::{ContainerState, Engine as _, EngineError};
use shoal_agent::task::assignments::AssignedTask;
use shoal_agent::task::plan::{Networks, plan};
use shoal_proto::id::NetworkId;
use shoal_proto::net::ipv6_prefix::Ipv6Prefix;
use shoal_proto::object::network::{AddressBlock, Network, NetworkSpec, OPTION_INTERFACE};
use shoal_proto::object::service::{NetworkTarget, TaskNetwork};
use shoal_proto::time::Timestamp;

use crate::bed::{block_on, shared, shell, test_node_info};

/// Returns the network 10.N.0.0/20, in which this node has the address block 10.N.8.16/28. The block's first
/// address is the node's gateway.
fn network(n: u8, name: &str) -> (NetworkId, Network) {
    let spec = NetworkSpec {
        name: name.to_owned(),
        driver: "overlay".to_owned(),
        ..NetworkSpec::default()
    };
    let mut network = Network::new(NetworkId::new(Timestamp::from_ms(n.into()), 0), None, spec);
    network.subnet = Some(format!("10.{n}.0.0/20").parse().expect("a subnet"));
    let block = AddressBlock {
        subnet: format!("10.{n}.8.16/28").parse().expect("a block"),
        idle_since: None,
    };
    network.blocks.insert(test_node_info().node, block);
    (network.id, network)
}

/// Returns a task that is attached to these networks, with the address 10.N.0.`last_octet` on each.
fn task_on(script: &str, attached: &[(NetworkId, Network)], last_octet: u8) -> AssignedTask {
    let mut assigned = shell(script);
    let uses = attached
        .iter()
        .map(|(id, _)| TaskNetwork::new(NetworkTarget::Cluster(*id)));
    Arc::make_mut(&mut assigned.template).networks = uses.collect();
    for (id, network) in attached {
        let [a, b, c, _] = network.subnet.expect("given").first().octets();
        assigned.addresses.insert(*id, [a, b, c, last_octet].into());
    }
    assigned
}

#[test]
fn task_gets_its_allocated_address_on_each_network() {
    let bed = shared();
    let (front, back) = (network(91, "front"), network(92, "back"));
    let networks: Networks = [front.clone(), back.clone()].into();
    let both = [front.clone(), back.clone()];
    // Start a server with the address 10.N.0.7 on both networks.
    let listen = "echo hello > /tmp/index.html; httpd -f -h /tmp -p 80";
    let listening = plan(&task_on(listen, &both, 7), &networks, &test_node_info()).expect("plan");
    let id = block_on(async {
        for network in &listening.networks {
            bed.engine.ensure_network(network).await.expect("network");
            bed.engine
                .ensure_network(network)
                .await
                .expect("a second time is fine");
        }
        let id = bed.engine.create(&listening).await.expect("create");
        bed.engine.start(&id).await.expect("start");
        id
    });
    // A client on either network reaches it.
    for (octet, attached) in [(91, &front), (92, &back)] {
        let script = format!("until wget -q -O - http://10.{octet}.0.7/; do sleep 0.1; done; ip route");
        let client_task = task_on(&script, std::slice::from_ref(attached), 9);
        let (seen, output) = bed.run_plan(&plan(&client_task, &networks, &test_node_info()).expect("plan"));
        assert!(output.contains("hello"), "{output} {seen:?}");
        assert!(
            output.contains(&format!("default via 10.{octet}.8.16")),
            "the default route uses the node's gateway: {output}"
        );
    }
    let addresses = block_on(bed.engine.inspect(&id))
        .expect("inspect")
        .expect("there")
        .addresses;
    let actual: Vec<String> = addresses
        .iter()
        .map(|(name, address)| format!("{name} {address}"))
        .collect();
    assert_eq!(actual, ["back 10.92.0.7", "front 10.91.0.7"]);
    let seen = block_on(bed.engine.networks(test_node_info().cluster)).expect("networks");
    assert!(
        seen.iter()
            .any(|seen| seen.name == "front" && seen.network == front.0.to_string())
    );
    // A network can be removed only after its containers.
    let busy = block_on(bed.engine.remove_network("front")).expect_err("in use");
    assert!(busy.to_string().contains("active endpoints"), "{busy}");
    block_on(bed.engine.remove(&id)).expect("remove");
    for name in ["front", "back", "front"] {
        block_on(bed.engine.remove_network(name))
            .expect("removal succeeds even if the network is already gone");
    }
}

#[test]
fn options_of_an_interface_reach_the_engine() {
    let bed = shared();
    let attached = network(97, "named");
    let networks: Networks = [attached.clone()].into();
    let plan_for = |option: &str| {
        let mut client_task = task_on("ls /sys/class/net", std::slice::from_ref(&attached), 7);
        let options = [(option.to_owned(), "back0".to_owned())];
        Arc::make_mut(&mut client_task.template).networks[0].driver_options = options.into();
        plan(&client_task, &networks, &test_node_info()).expect("plan")
    };
    let container_plan = plan_for("com.example.a");
    block_on(bed.engine.ensure_network(&container_plan.networks[0])).expect("network");
    let id = block_on(bed.engine.create(&container_plan)).expect("create");
    let options = "{{json .NetworkSettings.Networks.named.DriverOpts}}";
    let seen = bed.docker(&["inspect", "-f", options, &id]);
    assert_eq!(seen, r#"{"com.example.a":"back0"}"#);
    block_on(bed.engine.remove(&id)).expect("remove");
    // Setting the interface name needs API 1.49. An older Engine would silently ignore the option.
    match block_on(bed.engine.create(&plan_for(OPTION_INTERFACE))) {
        Ok(id) => {
            block_on(bed.engine.start(&id)).expect("start");
            block_on(bed.wait_for(&id, |seen| seen.state == ContainerState::Exited));
            assert_eq!(block_on(bed.output(&id)).trim(), "back0\nlo");
            block_on(bed.engine.remove(&id)).expect("remove");
        }
        Err(error) => {
            let expected = "interface_name of a network requires Docker Engine API 1.49";
            assert!(error.to_string().contains(expected), "{error}");
        }
    }
    block_on(bed.engine.remove_network("named")).expect("removed");
}

/// Prints the global IPv6 addresses of `eth0` and the IPv6 default route.
const SHOW_IPV6: &str = "ip -6 address show dev eth0 scope global; ip -6 route show default; echo end";

#[test]
fn task_gets_ipv6_only_on_dual_stack_networks() {
    let bed = shared();
    let prefix = Ipv6Prefix::of_cluster(test_node_info().cluster);
    let mut dual_stack = network(95, "dual-stack");
    dual_stack.1.spec.ipv6 = true;
    let ipv4_only = network(96, "ipv4-only");
    let plan_for = |attached: &(NetworkId, Network), last_octet| {
        let networks: Networks = [attached.clone()].into();
        let client_task = task_on(SHOW_IPV6, std::slice::from_ref(attached), last_octet);
        plan(&client_task, &networks, &test_node_info()).expect("plan")
    };
    let (_, output) = bed.run_plan(&plan_for(&dual_stack, 7));
    // An IPv6 address is the cluster's /96 prefix followed by the IPv4 address, so a /20 becomes a /116.
    let address = prefix.address([10, 95, 0, 7].into());
    assert!(output.contains(&format!("inet6 {address}/116")), "{output}");
    let gateway = prefix.address([10, 95, 8, 16].into());
    assert!(output.contains(&format!("default via {gateway}")), "{output}");
    assert!(
        !output.contains("tentative"),
        "the address is usable immediately: {output}"
    );
    let (_, output) = bed.run_plan(&plan_for(&ipv4_only, 7));
    assert!(!output.contains("inet6"), "{output}");
    block_on(bed.engine.ensure_network(&plan_for(&dual_stack, 8).networks[0]))
        .expect("a second time is fine");
    block_on(bed.engine.remove_network("ipv4-only")).expect("removed");

    // Simulate a network that was created manually or before the node had IPv6.
    let mut without_ipv6 = plan_for(&dual_stack, 7).networks.remove(0);
    without_ipv6.prefix = None;
    // Prints whether the network has IPv6, and its number of subnets.
    let families = || {
        bed.docker(&[
            "network",
            "inspect",
            "dual-stack",
            "--format",
            "{{.EnableIPv6}} {{len .IPAM.Config}}",
        ])
    };
    block_on(bed.engine.ensure_network(&without_ipv6)).expect("the network is recreated");
    assert_eq!(families().trim(), "false 1");
    block_on(bed.engine.ensure_network(&plan_for(&dual_stack, 8).networks[0]))
        .expect("the network is recreated");
    assert_eq!(families().trim(), "true 2");
    block_on(bed.engine.remove_network("dual-stack")).expect("removed");
}

#[test]
fn recreates_a_network_with_a_changed_block_unless_it_is_in_use() {
    let bed = shared();
    let (id, mut moved) = network(93, "moved");
    let plan_for = |network: &Network| {
        let container_plan = plan(
            &task_on("exec sleep 600", &[(id, network.clone())], 7),
            &[(id, network.clone())].into(),
            &test_node_info(),
        );
        container_plan.expect("plan")
    };
    let ipam_config = || bed.docker(&["network", "inspect", "moved", "--format", "{{json .IPAM.Config}}"]);
    let old_plan = plan_for(&moved);
    block_on(bed.engine.ensure_network(&old_plan.networks[0])).expect("made");
    assert!(ipam_config().contains("10.93.8.16/28"), "{}", ipam_config());
    let block = moved.blocks.get_mut(&test_node_info().node).expect("given");
    block.subnet = "10.93.8.32/28".parse().expect("a block");
    let new_plan = plan_for(&moved);
    block_on(bed.engine.ensure_network(&new_plan.networks[0])).expect("the network is recreated");
    assert!(ipam_config().contains("10.93.8.32/28"), "{}", ipam_config());
    let container = block_on(bed.engine.create(&new_plan)).expect("create");
    block_on(bed.engine.start(&container)).expect("start");
    let error =
        block_on(bed.engine.ensure_network(&old_plan.networks[0])).expect_err("the network is in use");
    assert!(
        error
            .to_string()
            .contains("cannot replace the old network moved until its containers"),
        "{error}"
    );
    block_on(bed.engine.remove(&container)).expect("remove");
    block_on(bed.engine.remove_network("moved")).expect("removed");
}

#[test]
fn reuses_the_subnet_of_a_deleted_network_before_the_sweep() {
    let bed = shared();
    let network_plan = |name: &str| {
        let network = network(98, name);
        let client_task = task_on("true", std::slice::from_ref(&network), 7);
        let container_plan = plan(&client_task, &[network].into(), &test_node_info()).expect("plan");
        container_plan.networks[0].clone()
    };
    // Both networks have the same subnet. The agent's periodic sweep has not removed `before` yet.
    block_on(bed.engine.ensure_network(&network_plan("before"))).expect("made");
    block_on(bed.engine.ensure_network(&network_plan("after")))
        .expect("the new network replaces the old one");
    let names = bed.docker(&["network", "ls", "--format", "{{.Name}}"]);
    let exists = |name: &str| names.lines().any(|line| line == name);
    assert!(exists("after") && !exists("before"), "{names}");
    block_on(bed.engine.remove_network("after")).expect("removed");
}

#[test]
fn does_not_adopt_a_foreign_network() {
    let bed = shared();
    bed.docker(&["network", "create", "foreign"]);
    let cluster_network = network(94, "foreign");
    let assigned = task_on("true", std::slice::from_ref(&cluster_network), 7);
    let container_plan = plan(&assigned, &[cluster_network].into(), &test_node_info()).expect("plan");
    let error = block_on(bed.engine.ensure_network(&container_plan.networks[0]))
        .expect_err("the network does not belong to the cluster");
    assert_matches!(error, EngineError::Conflict(_), "{error}");
    bed.docker(&["network", "rm", "foreign"]);
}

#[test]
fn does_not_treat_a_name_as_an_id_prefix() {
    let bed = shared();
    let id = bed.docker(&["network", "create", "bystander"]);
    // The Engine also looks networks up by id prefix, so this name could select the bystander.
    let name = &id[..4];
    block_on(bed.engine.remove_network(name)).expect("removing a missing network succeeds");
    let cluster_network = network(89, name);
    let assigned = task_on("true", std::slice::from_ref(&cluster_network), 7);
    let container_plan = plan(&assigned, &[cluster_network].into(), &test_node_info()).expect("plan");
    block_on(bed.engine.ensure_network(&container_plan.networks[0])).expect("made");
    let names = bed.docker(&["network", "ls", "--format", "{{.Name}}"]);
    let exists = |name: &str| names.lines().any(|line| line == name);
    assert!(exists(name) && exists("bystander"), "{names}");
    bed.docker(&["network", "rm", name, "bystander"]);
}

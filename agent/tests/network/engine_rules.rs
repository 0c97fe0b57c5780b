//! Cluster traffic under the firewall rules of each Engine generation and under the operator's `DOCKER-USER` rules.
//!
//! The tests run on `packets::Bed`, a cluster of network namespaces. Node 1 (`nodes[0]`, 10.99.0.11) has the
//! containers `caller1` (10.128.16.51) and `task1` (.101), and node 2 has `caller2` and `task2` (.102).
//! `client` (10.99.0.99) is outside the cluster. `install_firewall` loads the rules of ufw and of an Engine
//! older than 28. A firewall pass then inserts Shoal's allow rules into those chains.

use futures::FutureExt as _;
use shoal_agent::network::firewall::{AllowRules, FirewallStatus};
use shoal_agent::network::kernel::Kernel as _;
use shoal_agent::network::kernel::linux::LinuxKernel;
use shoal_agent::network::model::Bridging;
use shoal_agent::network::model::naming;

use crate::firewall::install_firewall;
use crate::netns::{NetNamespace, wait_until};
use crate::packets::{Bed, address, cluster, http_get, network};

/// Only the task on the second node is ready, so a request to the first node crosses the tunnel.
const READY: [&str; 1] = ["task2"];
/// The service's published port, on the first node.
const PUBLISHED: &str = "10.99.0.11:8001";
/// The address of `task2`.
const TASK: &str = "10.128.16.102";

fn bed(name: &str) -> Bed {
    let bed = Bed::new(name, Bridging::Plain);
    bed.settle(&READY);
    bed
}

/// Runs one firewall pass on a node. `None` removes Shoal's rules.
fn sync_firewall(node: &NetNamespace, allow_rules: Option<&AllowRules>) -> FirewallStatus {
    node.within(async || {
        LinuxKernel::open()
            .expect("netlink")
            .sync_firewall(allow_rules)
            .await
    })
}

/// Runs the firewall pass on both nodes, checks that it has settled, and returns the reported problems.
fn sync_all_firewalls(bed: &Bed) -> Vec<String> {
    let mut problems = Vec::new();
    for (index, node) in bed.nodes.iter().enumerate() {
        let allow_rules = AllowRules::from_view(&cluster(index, &READY));
        problems.extend(sync_firewall(node, Some(&allow_rules)).problems);
        let rules = || node.run("nft --handle --stateless list ruleset");
        let settled = rules();
        sync_firewall(node, Some(&allow_rules));
        assert_eq!(rules(), settled, "a second pass changes nothing");
    }
    problems
}

/// Returns whether a container on the first node reaches the task on the second.
fn overlay_works(bed: &Bed) -> bool {
    http_get(&bed.containers["caller1"], TASK).is_ok()
}

fn assert_rules_are_removed(node: &NetNamespace) {
    assert!(sync_firewall(node, None).cleared);
    let rules = node.run("nft delete table ip shoal; nft list ruleset");
    assert!(!rules.to_lowercase().contains("shoal"), "{rules}");
}

#[test]
fn network_from_an_older_engine_works_under_engine_28() {
    let bed = bed("engine28");
    bed.nodes.iter().for_each(install_firewall);
    assert_eq!(sync_all_firewalls(&bed), Vec::<String>::new());
    let bridge = naming::bridge(network(1));
    // Engine 28 adds a rule for each container that drops packets to it from any other interface.
    for (node, host) in [(0, 51), (1, 102)] {
        let container = address(1, host);
        bed.nodes[node].run(&format!(
            "iptables-nft -t raw -A PREROUTING -d {container} ! -i {bridge} -j DROP"
        ));
    }
    assert!(overlay_works(&bed), "traffic continues before the next pass");
    // Delete the jump to Shoal's chain, which is the first rule.
    bed.nodes[1].run("iptables-nft -t raw -D PREROUTING 1");
    assert!(!overlay_works(&bed), "the Engine's rule drops tunnel traffic");
    assert_eq!(sync_all_firewalls(&bed), Vec::<String>::new());
    assert!(overlay_works(&bed) && http_get(&bed.client, PUBLISHED).is_ok());
    assert_rules_are_removed(&bed.nodes[1]);
}

#[test]
fn internal_and_older_networks_work_under_the_nftables_backend() {
    let bed = bed("engine29");
    let bridge = naming::bridge(network(1));
    // Imitate the Engine's nftables backend, with rules that confine traffic to the network's bridge.
    let table = format!(
        "table ip docker-bridges {{
            chain into {{ ct state established,related accept; iifname != {bridge} drop; accept; }}
            chain out-of {{ ct state established,related accept; oifname != {bridge} drop; }}
            map in-jumps {{ type ifname : verdict; elements = {{ {bridge} : jump into }}; }}
            map out-jumps {{ type ifname : verdict; elements = {{ {bridge} : jump out-of }}; }}
            chain filter-FORWARD {{
                type filter hook forward priority filter; oifname vmap @in-jumps; iifname vmap @out-jumps;
            }}
            chain raw-PREROUTING {{
                type filter hook prerouting priority raw; ip daddr {TASK} iifname != {bridge} drop;
            }}
        }}"
    );
    bed.nodes[1].run(&format!("nft -f - <<'X'\n{table}\nX"));
    assert!(!overlay_works(&bed), "the Engine's rules drop tunnel traffic");
    assert_eq!(sync_all_firewalls(&bed), Vec::<String>::new());
    assert!(overlay_works(&bed));
    assert!(http_get(&bed.containers["caller2"], "10.128.16.101").is_ok());
    assert_rules_are_removed(&bed.nodes[1]);
}

#[test]
fn docker_user_rules_restrict_published_ports_on_both_nodes() {
    let bed = bed("docker-user");
    bed.nodes.iter().for_each(install_firewall);
    // Each rule blocks the client: the first on the node that it connects to, the second on the task's node.
    for (node, rule) in [
        (0, "-i eth0 ! -s 192.0.2.2 -j DROP"),
        (1, "-s 10.99.0.99 -j DROP"),
    ] {
        bed.nodes[node].run(&format!("iptables-nft -I DOCKER-USER {rule}"));
        assert_eq!(sync_all_firewalls(&bed), Vec::<String>::new());
        assert!(http_get(&bed.client, PUBLISHED).is_err(), "{rule}");
        assert!(overlay_works(&bed), "{rule}");
        // An allow rule returns from DOCKER-USER before it reaches Shoal's jump.
        bed.nodes[node].run("iptables-nft -I DOCKER-USER -s 10.99.0.99 -j RETURN");
        assert!(http_get(&bed.client, PUBLISHED).is_ok(), "{rule}");
    }
}

#[test]
fn reports_a_docker_user_rule_that_breaks_the_overlay() {
    let bed = bed("docker-user-overlay");
    bed.nodes.iter().for_each(install_firewall);
    bed.nodes[1].run("iptables-nft -I DOCKER-USER ! -s 192.0.2.2 -j DROP");
    let problems = sync_all_firewalls(&bed);
    assert!(!overlay_works(&bed));
    let rule = "`-A DOCKER-USER ! -s 192.0.2.2/32 -j DROP` drops traffic between tasks on network net1";
    assert!(problems.len() == 1 && problems[0].contains(rule), "{problems:?}");
}

#[test]
fn reports_a_table_owned_by_another_program_in_one_line() {
    let node = NetNamespace::new();
    // `flags owner` lets only the creating process change the table, so Shoal cannot add its rules.
    let table = "add table inet wall { flags owner; }; \
                 add chain inet wall input { type filter hook input priority 0; policy drop; }";
    let mut owner = node.start("nft --interactive >/dev/null");
    owner.send_line(table);
    wait_until("the table exists", || {
        node.run("nft list tables").contains("wall")
    });
    let state = sync_firewall(&node, Some(&AllowRules::from_view(&cluster(0, &READY))));
    assert_eq!((state.problems.len(), state.installed.len()), (1, 0), "{state:?}");
    let problem = &state.problems[0];
    assert!(
        problem.contains("table inet wall") && !problem.contains('\n'),
        "{problem}"
    );
}

#[test]
fn skips_the_pass_until_the_ruleset_changes() {
    let node = NetNamespace::new();
    let allow_rules = AllowRules::from_view(&cluster(0, &READY));
    node.within(async || {
        let kernel = LinuxKernel::open().expect("netlink");
        let sync = || kernel.sync_firewall(Some(&allow_rules));
        // The first pass may change the ruleset itself.
        sync().await;
        let settled = sync().await;
        // A pass waits for programs, so only a skipped one is ready at its first poll.
        assert_eq!(sync().now_or_never().as_ref(), Some(&settled));
        node.run(
            "nft 'add table inet wall; add chain inet wall input { type filter hook input priority 0; policy drop; }'",
        );
        assert!(sync().await.installed.len() > settled.installed.len());
    });
}

//! Overlay networking on three hosts: connectivity by name, virtual IP and published port, client address
//! preservation, isolation between networks, and automatic repair after manual changes.
//!
//! The image `shoal/traffic` serves port 9000. Its client, `traffic ask`, prints
//! `HOSTNAME version N from CLIENT …` for each response and `lost …` for each failure; `--fresh yes` opens a
//! connection per request.

use std::collections::BTreeSet;
use std::time::Duration;

use shoal_bed::{Bed, BedError, Host, Result, image, wait_for};
use shoal_tests::cluster::Cluster;

const TIMEOUT: Duration = Duration::from_secs(60);
const HOSTS: [usize; 3] = [1, 2, 3];
/// A host outside the cluster, used as the external client.
const EXTERNAL_HOST: usize = 4;
/// Request timeout in milliseconds. It is generous because all hosts and clients share one machine.
const WAIT_MS: u32 = 6_000;

/// Runs a command in the service's container on `host`.
fn exec_in(cluster: &Cluster, host: usize, service: &str, command: &str) -> Result<String> {
    let filter = format!("label=com.docker.swarm.service.name={service}");
    let quoted = command.replace('\'', r"'\''");
    let run = format!("docker exec $(docker ps --quiet --filter {filter} | head -n 1) sh -c '{quoted}' 2>&1");
    cluster.bed.host(host).sh(&run)
}

/// Repeats a command in the container until its output satisfies `accept`, and returns that output.
fn wait_for_output(
    cluster: &Cluster,
    (host, service): (usize, &str),
    command: &str,
    accept: impl Fn(&str) -> bool,
) -> Result<String> {
    let description = format!("`{command}` in {service} on host {host}");
    wait_for(&description, TIMEOUT, || {
        let text = exec_in(cluster, host, service, command).map_err(|e| e.to_string())?;
        if accept(&text) { Ok(text) } else { Err(text) }
    })
}

/// Returns the names of the containers that sent these `shoal/traffic` responses.
pub(crate) fn responders(responses: &str) -> BTreeSet<&str> {
    let lines = responses.lines().filter(|line| line.contains(" version "));
    lines.filter_map(|line| line.split(' ').next()).collect()
}

/// Parses the IPv4 addresses from the output of busybox's `nslookup`.
fn addresses(text: &str) -> BTreeSet<String> {
    let answer = text.split_once("Name:").map_or("", |(_, answer)| answer);
    let tokens = answer.split_whitespace();
    tokens
        .filter(|token| token.parse::<std::net::Ipv4Addr>().is_ok())
        .map(str::to_owned)
        .collect()
}

/// Creates three nodes, with h1 as the manager. `web` is the server, with one task per node and published
/// port 9000. The global service `client` is on the same network, and `isolated` is on another.
fn cluster() -> Result<Cluster> {
    let bed = Bed::new(4)?;
    image::load(bed.hosts())?;
    let cluster = Cluster::form_with(bed, 1, 3)?;
    cluster.ok("network create --attachable front")?;
    cluster.ok("network create --subnet 172.30.0.0/20 --gateway 172.30.0.2 --label colour=red back")?;
    cluster.ok(
        "service create --name client --mode global --network front --no-resolve-image shoal/traffic:1",
    )?;
    cluster
        .ok("service create --name isolated --mode global --network back --no-resolve-image shoal/idle:1")?;
    cluster.ok(
        "service create --name web --replicas 3 --replicas-max-per-node 1 --network front --no-resolve-image \
         -p 9000:9000 -p 9000:9000/udp shoal/traffic:1",
    )?;
    Ok(cluster)
}

shoal_tests::scenarios!(
    three_nodes,
    cluster,
    [
        names_resolve,
        every_task_is_reachable,
        networks_are_isolated,
        network_options_reach_each_engine,
        routing_mesh_works_on_every_node,
        standalone_container_reaches_services,
        broken_networking_is_repaired,
        connections_to_removed_tasks_do_not_hang,
    ]
);

fn names_resolve(cluster: &Cluster) -> Result<()> {
    for host in HOSTS {
        let resolve = |name: &str, count: usize| {
            let command = format!("nslookup -type=a {name}");
            let text = wait_for_output(cluster, (host, "client"), &command, |text| {
                addresses(text).len() == count
            })?;
            Ok::<_, BedError>(addresses(&text))
        };
        let virtual_ip = resolve("web", 1)?;
        let tasks = resolve("tasks.web", 3)?;
        assert!(tasks.is_disjoint(&virtual_ip), "{tasks:?} {virtual_ip:?}");
        for slot in ["web.1", "web.2", "web.3"] {
            assert!(resolve(slot, 1)?.is_subset(&tasks), "{slot}");
        }
    }
    Ok(())
}

fn every_task_is_reachable(cluster: &Cluster) -> Result<()> {
    for (host, protocol) in HOSTS.into_iter().flat_map(|host| [(host, "tcp"), (host, "udp")]) {
        // Send from another service, and from a task to its own service.
        for from in ["client", "web"] {
            // A node may learn of a task shortly after its service has converged.
            let warm_up = "traffic ask --tcp web:9000 --count 30 --fresh yes --wait 700 || true";
            wait_for_output(cluster, (host, from), warm_up, |text| responders(text).len() == 3)?;
            let command =
                format!("traffic ask --{protocol} web:9000 --count 60 --fresh yes --wait {WAIT_MS}");
            let text = exec_in(cluster, host, from, &command)?;
            assert!(!text.contains("lost"), "{from} on host {host}: {text}");
            assert_eq!(responders(&text).len(), 3, "{from} on host {host}: {text}");
        }
    }
    Ok(())
}

fn networks_are_isolated(cluster: &Cluster) -> Result<()> {
    let tasks = addresses(&exec_in(cluster, 1, "client", "nslookup -type=a tasks.web")?);
    let virtual_ip = addresses(&exec_in(cluster, 1, "client", "nslookup -type=a web")?);
    for address in tasks.iter().chain(&virtual_ip) {
        let text = exec_in(
            cluster,
            1,
            "isolated",
            &format!("nc -w 2 {address} 9000 </dev/null 2>/dev/null && echo open || echo shut"),
        )?;
        assert!(
            text.ends_with("shut"),
            "{address} is reachable from another network: {text}"
        );
    }
    let text = exec_in(cluster, 1, "isolated", "nslookup -type=a web || echo unknown")?;
    assert!(text.contains("unknown"), "{text}");
    Ok(())
}

/// Each Engine gets the network's labels and subnet, with a gateway and an IP range specific to its node. No
/// task gets the address reserved with `--gateway`.
fn network_options_reach_each_engine(cluster: &Cluster) -> Result<()> {
    let show = "docker network inspect back --format '{{.Labels.colour}} {{range .IPAM.Config}}{{.Subnet}} {{.Gateway}} \
                {{.IPRange}}{{end}}{{range .Containers}} {{.IPv4Address}}{{end}}'";
    let mut gateways = BTreeSet::new();
    for host in HOSTS {
        let text = cluster.bed.host(host).sh(show)?;
        let tokens: Vec<&str> = text.split_whitespace().collect();
        let [colour, subnet, gateway, range, tasks @ ..] = &tokens[..] else {
            panic!("host {host}: {text}");
        };
        assert_eq!((*colour, *subnet), ("red", "172.30.0.0/20"), "host {host}");
        assert!(range.starts_with(&format!("{gateway}/")), "{text}");
        assert!(
            !tasks.is_empty() && !tasks.iter().any(|task| task.starts_with("172.30.0.2/")),
            "{text}"
        );
        gateways.insert((*gateway).to_owned());
    }
    assert_eq!(gateways.len(), HOSTS.len(), "{gateways:?}");
    Ok(())
}

/// Waits until requests from `host` reach all tasks of `web`. A node may learn of a task shortly after its
/// service has converged.
fn wait_routes_to_all(host: &Host, target: &str) -> Result<()> {
    let traffic = image::traffic()?;
    let request = format!(
        "{} ask --tcp {target} --count 30 --fresh yes --wait 700 || true",
        traffic.display()
    );
    let description = format!("3 tasks behind {target} from {}", host.name());
    wait_for(&description, TIMEOUT, || {
        let text = host.sh(&request).map_err(|e| e.to_string())?;
        if responders(&text).len() == 3 {
            Ok(())
        } else {
            Err(text)
        }
    })
}

/// Every node serves the published port on its address and on 127.0.0.1, all tasks respond, and they see an
/// external client's address.
fn routing_mesh_works_on_every_node(cluster: &Cluster) -> Result<()> {
    let traffic = image::traffic()?;
    let traffic = traffic.display();
    for (client, entry) in [
        (1, 1),
        (1, 2),
        (2, 3),
        (EXTERNAL_HOST, 1),
        (EXTERNAL_HOST, 2),
        (EXTERNAL_HOST, 3),
    ] {
        let external = client == EXTERNAL_HOST;
        let (client, entry) = (cluster.bed.host(client), cluster.bed.host(entry));
        let target = format!("{}:9000", entry.address());
        wait_routes_to_all(client, &target)?;
        for protocol in ["tcp", "udp"] {
            let text = client.sh(&format!(
                "{traffic} ask --{protocol} {target} --count 60 --fresh yes --wait {WAIT_MS}"
            ))?;
            assert_eq!(
                responders(&text).len(),
                3,
                "{protocol} {} -> {target}: {text}",
                client.name()
            );
            let from = format!(" from {} ", client.address());
            let matching = text.lines().filter(|line| line.contains(&from)).count();
            assert!(
                !external || matching == 60,
                "{protocol} {} -> {target}: source is not always {from}: {text}",
                client.name()
            );
        }
    }
    for host in HOSTS {
        let text = cluster.bed.host(host).sh(&format!(
            "{traffic} ask --tcp 127.0.0.1:9000 --count 30 --fresh yes --wait {WAIT_MS}"
        ))?;
        assert_eq!(responders(&text).len(), 3, "127.0.0.1 on host {host}: {text}");
    }
    Ok(())
}

fn standalone_container_reaches_services(cluster: &Cluster) -> Result<()> {
    let host = cluster.bed.host(2);
    let run = host.docker_run_prefix("front")? + " shoal/traffic:1";
    let text = host.sh(&format!(
        "{run} traffic ask --tcp web:9000 --count 60 --fresh yes --wait {WAIT_MS}"
    ))?;
    assert_eq!(responders(&text).len(), 3, "{text}");
    Ok(())
}

/// Commands that break a host's networking. `shlvx` is Shoal's VXLAN device, and 171 marks its routes.
const FAULTS: [&str; 6] = [
    "nft flush ruleset",
    "nft delete table ip shoal",
    "ip link delete shlvx",
    "ip route flush proto 171",
    "ip rule flush && ip rule add from all lookup main pref 32766 && ip rule add from all lookup default pref 32767",
    "systemctl restart docker",
];

fn broken_networking_is_repaired(cluster: &Cluster) -> Result<()> {
    let host = cluster.bed.host(1);
    for fault in FAULTS {
        host.sh(fault)?;
        // Detecting the damage can take 15 s, and on a busy machine a check can fail on a late response.
        wait_for(&format!("traffic after `{fault}`"), 2 * TIMEOUT, || {
            check_all_respond(cluster, host)
        })?;
    }
    Ok(())
}

/// Checks that all three tasks of `web` respond to the client on `host`, and through its published port.
fn check_all_respond(cluster: &Cluster, host: &Host) -> std::result::Result<(), String> {
    let command = "traffic ask --tcp web:9000 --count 30 --fresh yes --wait 500";
    let text = exec_in(cluster, host.number(), "client", command).map_err(|e| e.to_string())?;
    let traffic = image::traffic().map_err(|e| e.to_string())?;
    let request = format!(
        "{} ask --tcp {}:9000 --count 30 --fresh yes --wait 500",
        traffic.display(),
        host.address()
    );
    let external = cluster.bed.host(2).sh(&request).map_err(|e| e.to_string())?;
    if responders(&text).len() == 3 && responders(&external).len() == 3 {
        return Ok(());
    }
    Err(format!("{text}\n{external}"))
}

/// A client with an open connection to a removed task sees the connection fail instead of hanging. Covers the
/// virtual IP and the published port.
fn connections_to_removed_tasks_do_not_hang(cluster: &Cluster) -> Result<()> {
    // The client's timeout is longer than the test's, so a reported loss cannot be a timeout.
    let long_run = "--pause 50 --wait 600000 --count 4000 >/tmp/held";
    let filter = "label=com.docker.swarm.service.name=client";
    let internal = format!(
        "exec docker exec $(docker ps --quiet --filter {filter} | head -n 1) traffic ask --tcp web:9000 {long_run}"
    );
    let (traffic, entry) = (image::traffic()?, cluster.bed.host(1).address());
    let external = format!("exec {} ask --tcp {entry}:9000 {long_run}", traffic.display());
    let clients = [
        (cluster.bed.host(1), internal),
        (cluster.bed.host(EXTERNAL_HOST), external),
    ];
    let mut processes = Vec::new();
    for (host, run) in &clients {
        processes.push(host.spawn(run)?);
        host.wait_sh("a response", TIMEOUT, "grep -m 1 ' version ' /tmp/held")?;
    }
    cluster.ok("service scale web=0")?;
    for (host, _) in &clients {
        host.wait_sh(
            "the client to detect the closed connection",
            TIMEOUT,
            "grep -m 1 ^lost /tmp/held",
        )?;
    }
    for client in &mut processes {
        client.kill().expect("the client is running or has exited");
        client.wait().expect("the client exits");
    }
    Ok(())
}

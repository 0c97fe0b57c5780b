//! Dual-stack networking on real hosts. A stack has networks with and without IPv6, and the tests reach its
//! tasks by name, virtual IP and published port, from containers and from outside the cluster.
//!
//! The image `shoal/traffic` serves port 9000. Its client, `traffic ask`, prints
//! `HOSTNAME version N from CLIENT …` for each response and `lost …` for each failure; `--fresh yes` opens a
//! connection per request.

use std::collections::BTreeSet;
use std::net::Ipv6Addr;
use std::time::Duration;

use shoal_bed::{Bed, Result, image, wait_for};
use shoal_tests::cluster::{Cluster, wait_for_responses};

use crate::network::responders;

const TIMEOUT: Duration = Duration::from_secs(60);
const HOSTS: [usize; 3] = [1, 2, 3];
/// A host outside the cluster, used as the external client.
const EXTERNAL_HOST: usize = 4;
/// Requests per client, each on a new connection.
const REQUESTS: usize = 30;

/// Deployed as `dual`. `web` is the main target of requests. All other services run on every node.
const STACK: &str = r#"
x-traffic: &traffic
  image: shoal/traffic:1
  healthcheck: {test: traffic ask --tcp 127.0.0.1:9000 --wait 5000, interval: 3s, start_period: 20s}
x-everywhere: &everywhere
  image: shoal/traffic:1
  deploy: {mode: global}
services:
  web:
    <<: *traffic
    networks: [front]
    ports: ["9000:9000", "9000:9000/udp"]
    deploy: {replicas: 3, placement: {max_replicas_per_node: 1}, update_config: {parallelism: 1, monitor: 0s}}
  client: {<<: *everywhere, networks: {front: {aliases: [client-alias]}}}
  round-robin: {<<: *everywhere, networks: [front], deploy: {mode: global, endpoint_mode: dnsrr}}
  isolated: {<<: *everywhere, networks: [back]}
  ipv4-only: {<<: *everywhere, networks: [plain]}
  internal: {<<: *everywhere, networks: [inside]}
networks:
  front: {enable_ipv6: true}
  back: {enable_ipv6: true}
  plain: {enable_ipv6: false}
  inside: {enable_ipv6: true, internal: true}
"#;

/// Runs a command in a container of the stack's `service` on `host`.
fn exec_in(cluster: &Cluster, host: usize, service: &str, command: &str) -> Result<String> {
    let filter = format!("label=com.docker.swarm.service.name=dual_{service}");
    let quoted = command.replace('\'', r"'\''");
    let run = format!("docker exec $(docker ps --quiet --filter {filter} | head -n 1) sh -c '{quoted}' 2>&1");
    cluster.bed.host(host).sh(&run)
}

/// Parses the IPv6 addresses from the output of busybox's `nslookup`.
fn addresses(text: &str) -> BTreeSet<Ipv6Addr> {
    let answer = text.split_once("Name:").map_or("", |(_, answer)| answer);
    answer
        .split_whitespace()
        .filter_map(|word| word.parse().ok())
        .collect()
}

/// The source of a request: a host, or a service's container on a host.
#[derive(Debug, Clone, Copy)]
enum Origin {
    Host(usize),
    Task(usize, &'static str),
}

/// Sends requests over IPv6 only. Returns the responses and the reports of lost requests.
fn send_requests(
    cluster: &Cluster,
    from: Origin,
    (protocol, target): (&str, &str),
    wait_ms: u32,
) -> Result<String> {
    let arguments = format!(
        "ask --{protocol} {target} --ipv6 yes --count {REQUESTS} --fresh yes --wait {wait_ms} || true"
    );
    match from {
        Origin::Host(host) => {
            let traffic = image::traffic()?;
            cluster
                .bed
                .host(host)
                .sh(&format!("{} {arguments}", traffic.display()))
        }
        Origin::Task(host, service) => exec_in(cluster, host, service, &format!("traffic {arguments}")),
    }
}

/// Retries until `tasks` different tasks respond and no request is lost. Returns the responses.
fn wait_all_respond(
    cluster: &Cluster,
    from: Origin,
    (protocol, target): (&str, &str),
    tasks: usize,
) -> Result<String> {
    let path = format!("{protocol} {target} from {from:?}");
    wait_for_responses(&path, tasks, TIMEOUT, || {
        send_requests(cluster, from, (protocol, target), 700)
    })
}

/// Returns whether a single TCP request over IPv6 gets no response.
fn is_unreachable(cluster: &Cluster, from: Origin, target: &str) -> Result<bool> {
    let arguments = format!("ask --tcp {target} --ipv6 yes --wait 700 2>&1 || true");
    let text = match from {
        Origin::Host(host) => {
            let traffic = image::traffic()?;
            cluster
                .bed
                .host(host)
                .sh(&format!("{} {arguments}", traffic.display()))?
        }
        Origin::Task(host, service) => exec_in(cluster, host, service, &format!("traffic {arguments}"))?,
    };
    Ok(!text.contains(" version "))
}

shoal_tests::scenarios!(
    ipv6_stack,
    cluster,
    [
        names_have_ipv6_addresses,
        every_task_is_reachable,
        networks_are_isolated,
        routing_mesh_works_over_ipv6,
        input_rules_restrict_a_port_by_ipv4_and_ipv6_source,
        tasks_without_a_network_respond_over_ipv6,
        publishes_a_port_in_one_address_family,
    ]
);

/// Creates three nodes, with h1 as the manager, and deploys [`STACK`]. The fourth host does not join.
fn cluster() -> Result<Cluster> {
    let bed = Bed::new(EXTERNAL_HOST)?;
    image::load(bed.hosts())?;
    let cluster = Cluster::form_with(bed, 1, EXTERNAL_HOST - 1)?;
    cluster.bed.host(1).put("/root/dual.yaml", STACK)?;
    cluster.ok("stack deploy --resolve-image never -c /root/dual.yaml dual")?;
    Ok(cluster)
}

fn input_rules_restrict_a_port_by_ipv4_and_ipv6_source(cluster: &Cluster) -> Result<()> {
    let (entry, allowed, blocked) = (
        cluster.bed.host(1),
        cluster.bed.host(EXTERNAL_HOST),
        cluster.bed.host(2),
    );
    let traffic = image::traffic()?;
    let requests = [
        format!("{}:9000", entry.address()),
        format!("[{}]:9000 --ipv6 yes", entry.ipv6_address()),
    ]
    .map(|target| {
        format!(
            "{} ask --tcp {target} --wait 1500 | grep ' version '",
            traffic.display()
        )
    });
    let wait_open = || {
        requests
            .iter()
            .try_for_each(|request| blocked.wait_sh("the port to be open", TIMEOUT, request).map(drop))
    };
    wait_open()?;
    entry.sh(&format!(
        "nft 'table inet restrict {{ chain input {{ type filter hook input priority 0; \
         tcp dport 9000 ip saddr != {} drop; tcp dport 9000 ip6 saddr != {} drop; }}; }}'",
        allowed.address(),
        allowed.ipv6_address()
    ))?;
    for request in &requests {
        // The agent applies the rules to published ports in its next pass.
        blocked.wait_sh("the port to close", TIMEOUT, &format!("! ({request})"))?;
        allowed.wait_sh("a response to the allowed client", TIMEOUT, request)?;
        assert!(
            !blocked.exec(request)?.success(),
            "`{request}` succeeds for a client that is not allowed"
        );
    }
    entry.sh("nft delete table inet restrict")?;
    wait_open()
}

/// Repeats an AAAA query from the container of `service` on `host` until it returns `count` addresses.
fn lookup(
    cluster: &Cluster,
    (host, service): (usize, &str),
    name: &str,
    count: usize,
) -> Result<BTreeSet<Ipv6Addr>> {
    let command = format!("nslookup -type=aaaa {name} || true");
    wait_for(&format!("{count} IPv6 addresses of {name}"), TIMEOUT, || {
        let text = exec_in(cluster, host, service, &command).map_err(|e| e.to_string())?;
        let resolved = addresses(&text);
        if resolved.len() == count && !text.contains("NXDOMAIN") {
            Ok(resolved)
        } else {
            Err(text)
        }
    })
}

fn names_have_ipv6_addresses(cluster: &Cluster) -> Result<()> {
    for host in HOSTS {
        let resolve = |name: &str, count| lookup(cluster, (host, "client"), name, count);
        let virtual_ip = resolve("web", 1)?;
        assert_eq!(resolve("dual_web", 1)?, virtual_ip);
        let tasks = resolve("tasks.web", 3)?;
        assert!(tasks.is_disjoint(&virtual_ip), "{tasks:?} {virtual_ip:?}");
        assert!(resolve("web.1", 1)?.is_subset(&tasks));
        assert_eq!(resolve("round-robin", 3)?, resolve("tasks.round-robin", 3)?);
        assert_eq!(resolve("client-alias", 1)?, resolve("client", 1)?);
        let [address] = virtual_ip.into_iter().collect::<Vec<_>>()[..] else {
            panic!("expected one virtual IP");
        };
        let text = exec_in(cluster, host, "client", &format!("nslookup {address}"))?;
        assert!(text.contains("name = dual_web"), "{text}");
        // On an IPv4-only network, an AAAA query gets an empty response instead of NXDOMAIN.
        lookup(cluster, (host, "ipv4-only"), "ipv4-only", 0)?;
        let ipv6_addresses = exec_in(
            cluster,
            host,
            "ipv4-only",
            "cat /proc/net/if_inet6 2>/dev/null || true",
        )?;
        // The cluster's IPv6 addresses start with `fd`.
        assert!(
            !ipv6_addresses.contains("fd"),
            "IPv6 address on an IPv4-only network: {ipv6_addresses}"
        );
    }
    Ok(())
}

fn every_task_is_reachable(cluster: &Cluster) -> Result<()> {
    for (host, protocol) in HOSTS.into_iter().flat_map(|host| [(host, "tcp"), (host, "udp")]) {
        // Send from another service, and from a task to its own service.
        for from in ["client", "web"] {
            wait_all_respond(cluster, Origin::Task(host, from), (protocol, "web:9000"), 3)?;
        }
        wait_all_respond(
            cluster,
            Origin::Task(host, "internal"),
            (protocol, "internal:9000"),
            3,
        )?;
    }
    for address in lookup(cluster, (1, "client"), "tasks.web", 3)? {
        for host in HOSTS {
            let target = format!("[{address}]:9000");
            wait_all_respond(cluster, Origin::Task(host, "client"), ("tcp", &target), 1)?;
        }
    }
    Ok(())
}

fn networks_are_isolated(cluster: &Cluster) -> Result<()> {
    let mut web_addresses = lookup(cluster, (1, "client"), "tasks.web", 3)?;
    web_addresses.extend(lookup(cluster, (1, "client"), "web", 1)?);
    for (address, from) in web_addresses
        .iter()
        .flat_map(|address| ["isolated", "internal", "ipv4-only"].map(|from| (address, from)))
    {
        for host in [1, 2] {
            let target = format!("[{address}]:9000");
            assert!(
                is_unreachable(cluster, Origin::Task(host, from), &target)?,
                "{target} is reachable from {from} on host {host}"
            );
        }
    }
    let text = exec_in(cluster, 1, "isolated", "nslookup -type=aaaa web || echo unknown")?;
    assert!(text.contains("unknown"), "{text}");
    Ok(())
}

/// Every node serves the published port on its IPv6 address, all tasks respond, and they see the client's
/// address.
fn routing_mesh_works_over_ipv6(cluster: &Cluster) -> Result<()> {
    let from = format!(" from {} ", cluster.bed.host(EXTERNAL_HOST).ipv6_address());
    for host in HOSTS {
        let entry = cluster.bed.host(host).ipv6_address();
        for (protocol, port) in [("tcp", 9000), ("udp", 9000)] {
            let target = format!("[{entry}]:{port}");
            let text = wait_all_respond(cluster, Origin::Host(EXTERNAL_HOST), (protocol, &target), 3)?;
            let matching = text.lines().filter(|line| line.contains(&from)).count();
            assert_eq!(
                matching, REQUESTS,
                "{protocol} {target}: not all requests came from {from}: {text}"
            );
        }
    }
    Ok(())
}

/// Tasks with no user-defined network are reachable from an external client and from the nodes, and see the
/// external client's address.
fn tasks_without_a_network_respond_over_ipv6(cluster: &Cluster) -> Result<()> {
    cluster.ok(
        "service create --name no-network --mode global --no-resolve-image -p 8000:9000 shoal/traffic:1",
    )?;
    let from = format!(" from {} ", cluster.bed.host(EXTERNAL_HOST).ipv6_address());
    for host in HOSTS {
        let target = format!("[{}]:8000", cluster.bed.host(host).ipv6_address());
        let text = wait_all_respond(cluster, Origin::Host(EXTERNAL_HOST), ("tcp", &target), 3)?;
        let matching = text.lines().filter(|line| line.contains(&from)).count();
        assert_eq!(
            matching, REQUESTS,
            "{target}: source is not always {from}: {text}"
        );
        for caller in HOSTS {
            wait_all_respond(cluster, Origin::Host(caller), ("tcp", &target), 3)?;
        }
    }
    Ok(())
}

fn publishes_a_port_in_one_address_family(cluster: &Cluster) -> Result<()> {
    let ports = "-p 0.0.0.0:8001:9000 -p [::]:8002:9000";
    cluster.ok(&format!(
        "service create --name one-family --mode global --no-resolve-image {ports} shoal/traffic:1"
    ))?;
    let (ipv4, ipv6) = (cluster.bed.host(1).address(), cluster.bed.host(1).ipv6_address());
    wait_all_respond(
        cluster,
        Origin::Host(EXTERNAL_HOST),
        ("tcp", &format!("[{ipv6}]:8002")),
        3,
    )?;
    assert!(is_unreachable(
        cluster,
        Origin::Host(EXTERNAL_HOST),
        &format!("[{ipv6}]:8001")
    )?);
    let traffic = image::traffic()?;
    let client = cluster.bed.host(EXTERNAL_HOST);
    let request = |port: u16| {
        client.sh(&format!(
            "{} ask --tcp {ipv4}:{port} --wait 700 2>&1 || true",
            traffic.display()
        ))
    };
    wait_for("the IPv4 port to respond", TIMEOUT, || {
        let text = request(8001).map_err(|e| e.to_string())?;
        if text.contains(" version ") {
            Ok(())
        } else {
            Err(text)
        }
    })?;
    let text = request(8002)?;
    assert!(!text.contains(" version "), "{text}");
    // The node reserves each port only in the address family that it is published in.
    let listeners = cluster.bed.host(1).sh("ss -ltn")?;
    assert!(
        listeners.contains("[::]:8002") && !listeners.contains("[::]:8001"),
        "{listeners}"
    );
    Ok(())
}

#[test]
fn host_without_ipv6_falls_back_to_ipv4_and_reports_it() -> Result<()> {
    let bed = Bed::new(2)?;
    image::load(bed.hosts())?;
    let disable_ipv6 = "sysctl -q -w net.ipv6.conf.all.disable_ipv6=1";
    bed.host(2).sh(disable_ipv6)?;
    let cluster = Cluster::form(bed, 1)?;
    cluster.ok("network create --ipv6 six")?;
    cluster
        .ok("service create --name client --mode global --network six --no-resolve-image shoal/traffic:1")?;
    let docker = "docker exec $(docker ps --quiet --filter label=com.docker.swarm.service.name=client)";
    for (host, name) in [(1, "client:9000"), (2, "client:9000")] {
        let request = format!("{docker} traffic ask --tcp {name} --count 20 --fresh yes --wait 700");
        wait_for("both tasks over IPv4", TIMEOUT, || {
            let text = cluster.bed.host(host).sh(&request).map_err(|e| e.to_string())?;
            if responders(&text).len() == 2 {
                Ok(())
            } else {
                Err(text)
            }
        })?;
    }
    let request = format!("{docker} nslookup -type=aaaa client || true");
    assert_eq!(addresses(&cluster.bed.host(1).sh(&request)?).len(), 1);
    assert_eq!(addresses(&cluster.bed.host(2).sh(&request)?).len(), 0);
    for command in ["service ps --no-trunc client", "network doctor || true"] {
        wait_for(
            &format!("`{command}` to report that IPv6 is off"),
            TIMEOUT,
            || {
                let text = cluster.shoal(command).map_err(|e| e.to_string())?.text();
                let is_reported = text.contains("IPv6 is off on this host");
                if is_reported { Ok(()) } else { Err(text) }
            },
        )?;
    }
    Ok(())
}

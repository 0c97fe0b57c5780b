//! DNS resolution from real containers: service, task and slot names, short names in a stack, and external
//! names. Also covers standalone containers, a host firewall and a stopped agent.

use std::collections::BTreeSet;
use std::net::Ipv4Addr;
use std::time::{Duration, Instant};

use shoal_bed::{Host, Result, wait_for};
use shoal_tests::cluster::Cluster;

const TIMEOUT: Duration = Duration::from_secs(60);
/// The address that the hosts' upstream resolver returns for every name.
const UPSTREAM_ANSWER: &str = "192.0.2.77";
/// The address that the resolver of a service with `--dns` returns for every name.
const CUSTOM_ANSWER: &str = "192.0.2.78";
/// The listen address of that resolver on each host.
const CUSTOM_RESOLVER: &str = "10.98.0.1";

/// Parses the IPv4 addresses from the output of busybox's `nslookup`.
fn addresses(text: &str) -> BTreeSet<Ipv4Addr> {
    let answer = text.split_once("Name:").map_or("", |(_, answer)| answer);
    answer
        .split_whitespace()
        .filter_map(|token| token.parse().ok())
        .collect()
}

/// Runs `nslookup` in the service's container on a host.
fn nslookup(host: &Host, service: &str, name: &str) -> Result<String> {
    let filter = format!("label=com.docker.swarm.service.name={service}");
    let container = format!("$(docker ps --quiet --filter {filter} | head -n 1)");
    host.sh(&format!(
        "docker exec {container} nslookup -type=a {name} 2>&1; true"
    ))
}

/// Looks up `name` from the container of `service` until the addresses satisfy `accept`. The helpers below
/// take the same pair as `query`.
fn wait_for_addresses(
    host: &Host,
    (service, name): (&str, &str),
    accept: impl Fn(&BTreeSet<Ipv4Addr>) -> bool,
) -> Result<BTreeSet<Ipv4Addr>> {
    let description = format!("addresses of {name} for {service} on {}", host.name());
    wait_for(&description, TIMEOUT, || {
        let text = nslookup(host, service, name).map_err(|e| e.to_string())?;
        let resolved = addresses(&text);
        if accept(&resolved) {
            Ok(resolved)
        } else {
            Err(text)
        }
    })
}

/// Retries a lookup until it returns `count` cluster addresses. Until a node learns of a name, it forwards
/// the query upstream.
fn resolve(host: &Host, query: (&str, &str), count: usize) -> Result<BTreeSet<Ipv4Addr>> {
    let upstream = upstream();
    wait_for_addresses(host, query, |resolved| {
        resolved.len() == count && resolved.is_disjoint(&upstream)
    })
}

/// Retries a lookup until it returns an address, and asserts that the upstream resolver supplied it.
fn assert_forwarded(host: &Host, query: (&str, &str)) -> Result<()> {
    let resolved = wait_for_addresses(host, query, |resolved| !resolved.is_empty())?;
    assert_eq!(resolved, upstream(), "{query:?} on {}", host.name());
    Ok(())
}

fn upstream() -> BTreeSet<Ipv4Addr> {
    BTreeSet::from([UPSTREAM_ANSWER.parse().expect("an address")])
}

/// Creates three nodes that use the test `resolver` binary as their upstream DNS server. `client`,
/// `custom-dns` and `isolated` run on every node and send the queries. `web` and `round-robin` are the
/// services that they look up. Only `isolated` is on another network.
fn cluster() -> Result<Cluster> {
    let cluster = Cluster::new(3, 1)?;
    let resolver = std::fs::read(env!("CARGO_BIN_EXE_resolver")).expect("cargo builds the resolver");
    for host in cluster.bed.hosts() {
        let address = host.address();
        host.put("/root/resolver", &resolver)?;
        host.sh(&format!(
            "chmod 755 resolver; ip address add {CUSTOM_RESOLVER}/32 dev lo; \
             ./resolver {address}:53 {UPSTREAM_ANSWER} >/tmp/resolver.log 2>&1 & \
             ./resolver {CUSTOM_RESOLVER}:53 {CUSTOM_ANSWER} >/tmp/own.log 2>&1 &"
        ))?;
        host.put("/etc/resolv.conf", format!("nameserver {address}\n"))?;
    }
    cluster.ok("network create --attachable front")?;
    cluster.ok("network create back")?;
    let service = "service create --no-resolve-image --network";
    cluster.ok(&format!(
        "{service} front --name client --mode global shoal/idle:1"
    ))?;
    cluster.ok(&format!(
        "{service} front --name custom-dns --dns {CUSTOM_RESOLVER} --mode global shoal/idle:1"
    ))?;
    cluster.ok(&format!(
        "{service} back --name isolated --mode global shoal/idle:1"
    ))?;
    cluster.ok(&format!(
        "{service} front --name web --replicas 3 --replicas-max-per-node 1 shoal/idle:1"
    ))?;
    cluster.ok(&format!(
        "{service} front --name round-robin --replicas 2 --endpoint-mode dnsrr shoal/idle:1"
    ))?;
    Ok(cluster)
}

shoal_tests::scenarios!(
    three_nodes,
    cluster,
    [
        containers_find_services_by_name,
        scaling_updates_dns_on_every_node,
        short_names_resolve_within_a_stack,
        standalone_container_resolves_names,
        names_resolve_behind_a_firewall,
        external_names_resolve_while_the_agent_is_stopped,
    ]
);

fn containers_find_services_by_name(cluster: &Cluster) -> Result<()> {
    for host in cluster.bed.hosts() {
        check_service_names(host)?;
        check_external_names(host)?;
        let virtual_ip = resolve(host, ("client", "web"), 1)?;
        wait_for_addresses(host, ("custom-dns", "web"), |resolved| *resolved == virtual_ip)?;
        let external = wait_for_addresses(host, ("custom-dns", "example.org"), |resolved| {
            !resolved.is_empty()
        })?;
        assert_eq!(
            external,
            addresses(&format!("Name: {CUSTOM_ANSWER}")),
            "the service uses its custom resolver"
        );
    }
    Ok(())
}

/// `web` resolves to one virtual IP, `tasks.web` to its three tasks, and `web.N` to the task in slot N (its
/// replica number). `round-robin` has no virtual IP, so it resolves to its two tasks.
fn check_service_names(host: &Host) -> Result<()> {
    let virtual_ip = resolve(host, ("client", "web"), 1)?;
    let tasks = resolve(host, ("client", "tasks.web"), 3)?;
    assert!(virtual_ip.is_disjoint(&tasks), "{virtual_ip:?} {tasks:?}");
    let slots = ["web.1", "WEB.2", "web.3."].map(|name| resolve(host, ("client", name), 1));
    let slots: Vec<_> = slots.into_iter().collect::<Result<_>>()?;
    assert_eq!(slots.into_iter().flatten().collect::<BTreeSet<_>>(), tasks);
    assert_eq!(
        resolve(host, ("client", "round-robin"), 2)?,
        resolve(host, ("client", "tasks.round-robin"), 2)?
    );
    let from_own_task = resolve(host, ("web", "web"), 1)?;
    assert_eq!(
        from_own_task, virtual_ip,
        "a task must resolve its own service to the virtual IP"
    );
    // From another network these names are unknown, so the queries are forwarded upstream.
    for name in ["web", "tasks.web", "web.1", "round-robin"] {
        assert_forwarded(host, ("isolated", name))?;
    }
    Ok(())
}

fn check_external_names(host: &Host) -> Result<()> {
    for service in ["client", "isolated"] {
        assert_forwarded(host, (service, "example.org"))?;
    }
    Ok(())
}

fn scaling_updates_dns_on_every_node(cluster: &Cluster) -> Result<()> {
    cluster.ok("service scale --detach web=2")?;
    let scaled_at = Instant::now();
    let wait_for_change = |host: &Host| -> Result<()> {
        resolve(host, ("client", "tasks.web"), 2)?;
        println!(
            "{}: DNS response changed after {:?}",
            host.name(),
            scaled_at.elapsed()
        );
        Ok(())
    };
    std::thread::scope(|scope| {
        let hosts = cluster.bed.hosts().iter();
        let handles: Vec<_> = hosts
            .map(|host| scope.spawn(move || wait_for_change(host)))
            .collect();
        let mut handles = handles.into_iter();
        handles.try_for_each(|handle| handle.join().expect("the polling thread does not panic"))
    })?;

    // Without tasks, `web` keeps its virtual IP and `round-robin` has no address.
    cluster.ok("service scale round-robin=0 web=0")?;
    for host in cluster.bed.hosts() {
        resolve(host, ("client", "web"), 1)?;
        let empty_response = wait_for("an empty DNS response for service round-robin", TIMEOUT, || {
            let text = nslookup(host, "client", "round-robin").map_err(|e| e.to_string())?;
            if addresses(&text).is_empty() {
                Ok(text)
            } else {
                Err(text)
            }
        })?;
        assert!(
            !empty_response.contains("NXDOMAIN"),
            "a service without tasks must not return NXDOMAIN: {empty_response}"
        );
    }
    cluster.ok("service scale web=3")?;
    Ok(())
}

fn short_names_resolve_within_a_stack(cluster: &Cluster) -> Result<()> {
    let file = "services:\n  db: {image: \"shoal/idle:1\", deploy: {replicas: 2}, networks: {default: {aliases: [store]}}}\n  \
                api: {image: \"shoal/idle:1\", deploy: {mode: global}}\n";
    cluster.bed.host(1).put("/tmp/shop.yaml", file)?;
    cluster.ok("stack deploy --resolve-image never -c /tmp/shop.yaml shop")?;
    for host in cluster.bed.hosts() {
        let short = resolve(host, ("shop_api", "db"), 1)?;
        for name in ["shop_db", "store"] {
            assert_eq!(resolve(host, ("shop_api", name), 1)?, short, "{name}");
        }
        resolve(host, ("shop_api", "tasks.db"), 2)?;
        resolve(host, ("shop_api", "db.2"), 1)?;
    }
    Ok(())
}

fn standalone_container_resolves_names(cluster: &Cluster) -> Result<()> {
    let host = cluster.bed.host(2);
    let virtual_ip = resolve(host, ("client", "web"), 1)?;
    let run = host.docker_run_prefix("front")? + " shoal/idle:1 nslookup -type=a";
    assert_eq!(addresses(&host.sh(&format!("{run} web 2>&1; true"))?), virtual_ip);
    let upstream = host.sh(&format!("{run} example.org 2>&1; true"))?;
    assert!(upstream.contains(UPSTREAM_ANSWER), "{upstream}");
    Ok(())
}

/// A firewall like ufw's default: it drops all incoming traffic except loopback and replies.
const ENABLE_FIREWALL: &str = "iptables-nft -A INPUT -i lo -j ACCEPT && \
     iptables-nft -A INPUT -m conntrack --ctstate RELATED,ESTABLISHED -j ACCEPT && \
     iptables-nft -P INPUT DROP && iptables-nft -P FORWARD DROP";

fn names_resolve_behind_a_firewall(cluster: &Cluster) -> Result<()> {
    let host = cluster.bed.host(3);
    host.sh(ENABLE_FIREWALL)?;
    resolve(host, ("client", "web"), 1)?;
    assert_forwarded(host, ("client", "example.org"))
}

fn external_names_resolve_while_the_agent_is_stopped(cluster: &Cluster) -> Result<()> {
    let host = cluster.bed.host(2);
    host.sh("systemctl stop shoal-agent")?;
    assert_forwarded(host, ("client", "example.org"))?;
    host.sh("systemctl start shoal-agent")?;
    resolve(host, ("client", "web"), 1)?;
    Ok(())
}

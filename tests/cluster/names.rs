//! DNS resolution from real containers: service, task and slot names, short names in a stack, and external
//! names. Also covers standalone containers, a host firewall and a stopped agent.

use std::collections::BTreeSet;
use std::net::Ipv4Addr;
use std::time::{Duration, Instant};

use shoal_tests::bed::{Host, Result, wait_for};
use shoal_tests::cluster::Cluster;

const SOON: Duration = Duration::from_secs(60);
/// The address that the hosts' upstream resolver returns for every name.
const OUTSIDE: &str = "192.0.2.77";
/// The resolver for services with `--dns`: the address that it returns for every name, and its listen address
/// on each host.
const OWN: (&str, &str) = ("192.0.2.78", "10.98.0.1");

/// Parses the IPv4 addresses from the output of busybox's `nslookup`.
fn addresses(text: &str) -> BTreeSet<Ipv4Addr> {
    let answer = text.split_once("Name:").map_or("", |(_, answer)| answer);
    answer
        .split_whitespace()
        .filter_map(|word| word.parse().ok())
        .collect()
}

/// Runs `nslookup` in the service's container on a host.
fn ask(host: &Host, service: &str, name: &str) -> Result<String> {
    let filter = format!("label=com.docker.swarm.service.name={service}");
    let container = format!("$(docker ps --quiet --filter {filter} | head -n 1)");
    host.sh(&format!(
        "docker exec {container} nslookup -type=a {name} 2>&1; true"
    ))
}

/// Retries a lookup until its addresses satisfy `fits`.
fn told_as(
    host: &Host,
    (service, name): (&str, &str),
    fits: impl Fn(&BTreeSet<Ipv4Addr>) -> bool,
) -> Result<BTreeSet<Ipv4Addr>> {
    let what = format!("addresses of {name} for {service} on {}", host.name());
    wait_for(&what, SOON, || {
        let text = ask(host, service, name).map_err(|e| e.to_string())?;
        let found = addresses(&text);
        if fits(&found) { Ok(found) } else { Err(text) }
    })
}

/// Retries a lookup until it returns `count` cluster addresses. Until a node learns of a name, it forwards
/// the query upstream.
fn told(host: &Host, asked: (&str, &str), count: usize) -> Result<BTreeSet<Ipv4Addr>> {
    let outside = outside();
    told_as(host, asked, |found| {
        found.len() == count && found.is_disjoint(&outside)
    })
}

/// Retries a lookup until it returns an address, and asserts that the upstream resolver supplied it.
fn told_outside(host: &Host, asked: (&str, &str)) -> Result<()> {
    let found = told_as(host, asked, |found| !found.is_empty())?;
    assert_eq!(found, outside(), "{asked:?} on {}", host.name());
    Ok(())
}

fn outside() -> BTreeSet<Ipv4Addr> {
    BTreeSet::from([OUTSIDE.parse().expect("an address")])
}

/// Creates three nodes that use the test `resolver` binary as their upstream DNS server.
fn cluster() -> Result<Cluster> {
    let cluster = Cluster::new(3, 1)?;
    let resolver = std::fs::read(env!("CARGO_BIN_EXE_resolver")).expect("cargo builds the resolver");
    let (says, at) = OWN;
    for host in cluster.bed.hosts() {
        let address = host.address();
        host.put("/root/resolver", &resolver)?;
        host.sh(&format!(
            "chmod 755 resolver; ip address add {at}/32 dev lo; \
             ./resolver {address}:53 {OUTSIDE} >/tmp/resolver.log 2>&1 & \
             ./resolver {at}:53 {says} >/tmp/own.log 2>&1 &"
        ))?;
        host.put("/etc/resolv.conf", format!("nameserver {address}\n"))?;
    }
    cluster.ok("network create --attachable front")?;
    cluster.ok("network create back")?;
    let service = "service create --no-resolve-image --network";
    cluster.ok(&format!("{service} front --name ask --mode global shoal/idle:1"))?;
    cluster.ok(&format!(
        "{service} front --name picky --dns {at} --mode global shoal/idle:1"
    ))?;
    cluster.ok(&format!("{service} back --name apart --mode global shoal/idle:1"))?;
    cluster.ok(&format!(
        "{service} front --name web --replicas 3 --replicas-max-per-node 1 shoal/idle:1"
    ))?;
    cluster.ok(&format!(
        "{service} front --name turns --replicas 2 --endpoint-mode dnsrr shoal/idle:1"
    ))?;
    Ok(cluster)
}

shoal_tests::scenarios!(
    three_nodes,
    cluster,
    [
        containers_find_services_by_name,
        a_change_is_seen_everywhere,
        a_stack_has_short_names,
        a_container_started_by_hand_asks,
        behind_a_firewall,
        outside_names_with_a_dead_agent,
    ]
);

fn containers_find_services_by_name(cluster: &Cluster) -> Result<()> {
    for host in cluster.bed.hosts() {
        names_of_services(host)?;
        outside_names(host)?;
        let virtual_ip = told(host, ("ask", "web"), 1)?;
        told_as(host, ("picky", "web"), |found| *found == virtual_ip)?;
        let own = told_as(host, ("picky", "example.org"), |found| !found.is_empty())?;
        assert_eq!(
            own,
            addresses(&format!("Name: {}", OWN.0)),
            "its own resolver is asked"
        );
    }
    Ok(())
}

fn names_of_services(host: &Host) -> Result<()> {
    let virtual_ip = told(host, ("ask", "web"), 1)?;
    let tasks = told(host, ("ask", "tasks.web"), 3)?;
    assert!(virtual_ip.is_disjoint(&tasks), "{virtual_ip:?} {tasks:?}");
    let slots = ["web.1", "WEB.2", "web.3."].map(|name| told(host, ("ask", name), 1));
    let slots: Vec<_> = slots.into_iter().collect::<Result<_>>()?;
    assert_eq!(slots.into_iter().flatten().collect::<BTreeSet<_>>(), tasks);
    assert_eq!(
        told(host, ("ask", "turns"), 2)?,
        told(host, ("ask", "tasks.turns"), 2)?
    );
    let own = told(host, ("web", "web"), 1)?;
    assert_eq!(own, virtual_ip, "a task's own service");
    // From another network these names are unknown, so the queries are forwarded upstream.
    for name in ["web", "tasks.web", "web.1", "turns"] {
        told_outside(host, ("apart", name))?;
    }
    Ok(())
}

fn outside_names(host: &Host) -> Result<()> {
    for service in ["ask", "apart"] {
        told_outside(host, (service, "example.org"))?;
    }
    Ok(())
}

fn a_change_is_seen_everywhere(cluster: &Cluster) -> Result<()> {
    cluster.ok("service scale --detach web=2")?;
    let written = Instant::now();
    let look = |host: &Host| -> Result<()> {
        told(host, ("ask", "tasks.web"), 2)?;
        println!("{}: another answer after {:?}", host.name(), written.elapsed());
        Ok(())
    };
    std::thread::scope(|scope| {
        let hosts = cluster.bed.hosts().iter();
        let looks: Vec<_> = hosts.map(|host| scope.spawn(move || look(host))).collect();
        let mut looks = looks.into_iter();
        looks.try_for_each(|look| look.join().expect("it does not panic"))
    })?;
    cluster.ok("service scale turns=0 web=0")?;
    for host in cluster.bed.hosts() {
        told(host, ("ask", "web"), 1)?;
        let nothing = wait_for("no task of turns", SOON, || {
            let text = ask(host, "ask", "turns").map_err(|e| e.to_string())?;
            if addresses(&text).is_empty() {
                Ok(text)
            } else {
                Err(text)
            }
        })?;
        assert!(!nothing.contains("NXDOMAIN"), "it is known: {nothing}");
    }
    cluster.ok("service scale web=3")?;
    Ok(())
}

fn a_stack_has_short_names(cluster: &Cluster) -> Result<()> {
    let file = "services:\n  db: {image: \"shoal/idle:1\", deploy: {replicas: 2}, networks: {default: {aliases: [store]}}}\n  \
                api: {image: \"shoal/idle:1\", deploy: {mode: global}}\n";
    cluster.bed.host(1).put("/tmp/shop.yaml", file)?;
    cluster.ok("stack deploy --resolve-image never -c /tmp/shop.yaml shop")?;
    for host in cluster.bed.hosts() {
        let short = told(host, ("shop_api", "db"), 1)?;
        for name in ["shop_db", "store"] {
            assert_eq!(told(host, ("shop_api", name), 1)?, short, "{name}");
        }
        told(host, ("shop_api", "tasks.db"), 2)?;
        told(host, ("shop_api", "db.2"), 1)?;
    }
    Ok(())
}

fn a_container_started_by_hand_asks(cluster: &Cluster) -> Result<()> {
    let host = cluster.bed.host(2);
    let virtual_ip = told(host, ("ask", "web"), 1)?;
    let run = host.run_by_hand("front")? + " shoal/idle:1 nslookup -type=a";
    assert_eq!(addresses(&host.sh(&format!("{run} web 2>&1; true"))?), virtual_ip);
    let outside = host.sh(&format!("{run} example.org 2>&1; true"))?;
    assert!(outside.contains(OUTSIDE), "{outside}");
    Ok(())
}

/// A firewall like ufw's default: it drops all incoming traffic except loopback and replies.
const WALL: &str = "iptables-nft -A INPUT -i lo -j ACCEPT && \
     iptables-nft -A INPUT -m conntrack --ctstate RELATED,ESTABLISHED -j ACCEPT && \
     iptables-nft -P INPUT DROP && iptables-nft -P FORWARD DROP";

fn behind_a_firewall(cluster: &Cluster) -> Result<()> {
    let host = cluster.bed.host(3);
    host.sh(WALL)?;
    host.wait_sh(
        "our rules",
        SOON,
        "iptables-nft-save -t filter | grep -e '-j SHOAL-INPUT'",
    )?;
    told(host, ("ask", "web"), 1)?;
    told_outside(host, ("ask", "example.org"))
}

fn outside_names_with_a_dead_agent(cluster: &Cluster) -> Result<()> {
    let host = cluster.bed.host(2);
    host.sh("systemctl stop shoal-agent")?;
    told_outside(host, ("ask", "example.org"))?;
    host.sh("systemctl start shoal-agent")?;
    told(host, ("ask", "web"), 1)?;
    Ok(())
}

//! Hosts with public addresses encrypt all their traffic by default. The switch captures what they send each other.
//!
//! h1 is the manager, with a private address. h2 and h3 join with addresses from a documentation range, which they have
//! beside their private ones. `shoal/traffic` echoes each request on port 9000.

use std::time::Duration;

use shoal_bed::{Bed, Host, Output, Result, image, wait_for};
use shoal_tests::cluster::{Cluster, wait_for_responses};

use crate::host_faults::{block, wait_problem};

const TIMEOUT: Duration = Duration::from_secs(120);
/// Text that every response contains.
const PLAINTEXT: &str = " version ";
const STACK: &str = "\
services:
  web:
    image: shoal/traffic:1
    environment: {RELEASE: '${RELEASE}'}
    ports: ['9000:9000', '9000:9000/udp']
    deploy: {mode: global, update_config: {monitor: 0s}}
  site:
    image: shoal/web:1
    x-shoal: {routes: [{host: site.test, port: 8000, https: false}]}
    deploy: {placement: {constraints: [node.hostname == h3]}, update_config: {monitor: 0s}}
";

shoal_tests::scenarios!(
    three_nodes,
    cluster,
    [
        node_reaches_its_own_task_through_an_unadvertised_address,
        no_text_crosses_the_switch_during_a_deploy_restarts_and_a_rotation,
        blocked_wireguard_is_reported_and_nothing_falls_back,
        switch_waits_for_its_proof_and_keeps_connections,
    ]
);

fn cluster() -> Result<Cluster> {
    let bed = Bed::new(3)?;
    image::load(bed.hosts())?;
    let cluster = Cluster::form_with(bed, 1, 1)?;
    let manager = cluster.bed.host(1);
    manager.sh("ip route add 203.0.113.0/24 dev eth0")?;
    // Some distributions filter strictly.
    cluster
        .bed
        .on_all(|host| host.sh("sysctl -w net.ipv4.conf.all.rp_filter=1").map(drop))?;
    let token = cluster.ok("cluster join-token worker --quiet")?;
    for host in &cluster.bed.hosts()[1..] {
        let (public, manager) = (format!("203.0.113.{}", host.number()), manager.address());
        host.sh(&format!("ip address add {public}/24 dev eth0 && shoal-agent join {manager} --advertise {public} --token {token}"))?;
    }
    cluster.wait_ready(3)?;
    manager.put("/root/compose.yaml", STACK)?;
    deploy(&cluster, 1)?;
    wait_connected(&cluster)?;
    Ok(cluster)
}

fn deploy(cluster: &Cluster, release: u32) -> Result<String> {
    cluster.bed.host(1).sh(&format!(
        "RELEASE={release} shoal stack deploy --resolve-image never -c compose.yaml shop"
    ))
}

/// Returns the command with which a client at the switch sends requests to a host's published port.
fn client(host: &Host, protocol: &str, flags: &str) -> Result<String> {
    Ok(format!(
        "{} ask --{protocol} {}:9000 {flags}",
        image::traffic()?.display(),
        host.address()
    ))
}

/// Waits until all tasks respond through each node's port, its virtual IP and its proxy, to small and to large requests.
fn wait_connected(cluster: &Cluster) -> Result<()> {
    const FLAGS: &str = "--count 30 --fresh yes --wait 500";
    let task = "$(docker ps --quiet --filter label=com.docker.swarm.service.name=shop_web | head -n 1)";
    for host in cluster.bed.hosts() {
        for (protocol, size) in [("tcp", 20_000), ("udp", 1_370), ("udp", 4_000)] {
            let inside = format!(
                "docker exec {task} traffic ask --{protocol} web:9000 {FLAGS} --size {size} | tr -s ' '"
            );
            wait_for_responses(&inside, 3, TIMEOUT, || host.sh(&inside))?;
        }
        let outside = client(host, "tcp", FLAGS)?;
        wait_for_responses(&outside, 3, TIMEOUT, || {
            cluster.bed.at_switch(&outside).and_then(Output::ok)
        })?;
        host.wait_sh(
            "the route",
            TIMEOUT,
            "curl -fsS -m 2 --noproxy '*' -H 'Host: site.test' 127.0.0.1/cgi-bin/index.cgi",
        )?;
    }
    Ok(())
}

/// Runs `action`, and returns the number of lines with a response's text that h2 and h3 exchanged with other hosts.
fn plaintext_during(cluster: &Cluster, action: impl FnOnce() -> Result<()>) -> Result<usize> {
    let (bed, directory) = (&cluster.bed, cluster.bed.dir().display());
    let at_switch = |command: &str| {
        bed.at_switch(&format!("cd {directory} && {command}"))
            .and_then(Output::ok)
    };
    at_switch("rm -f h2.pcap h3.pcap")?;
    // The filter leaves out the client, but not what a host sends to its default gateway.
    let capture = |port| {
        let client = bed.switch_address();
        bed.spawn_at_switch(&format!("exec tcpdump -q -Z root --immediate-mode -U -i {port} -w {directory}/{port}.pcap not ip host {client}"))
    };
    let captures = [capture("h2")?, capture("h3")?];
    wait_for("tcpdump to start", TIMEOUT, || {
        at_switch("test -s h2.pcap -a -s h3.pcap").map_err(|error| error.to_string())
    })?;
    action()?;
    drop(captures);
    let count = at_switch(&format!("cat h2.pcap h3.pcap | grep -a -c '{PLAINTEXT}' || true"))?;
    Ok(count.trim().parse().expect("grep prints a number"))
}

/// h2 connects from its private address to that of h3, which sends a third of the connections back to h2.
fn node_reaches_its_own_task_through_an_unadvertised_address(cluster: &Cluster) -> Result<()> {
    let (second, target) = (cluster.bed.host(2), cluster.bed.host(3).address());
    let task = "$(docker ps --quiet --filter label=com.docker.swarm.service.name=shop_web | head -n 1)";
    for program in [
        image::traffic()?.display().to_string(),
        format!("docker exec {task} traffic"),
    ] {
        let requests =
            format!("{program} ask --tcp {target}:9000 --count 30 --fresh yes --wait 500 | tr -s ' '");
        wait_for_responses(&requests, 3, TIMEOUT, || second.sh(&requests))?;
    }
    Ok(())
}

fn no_text_crosses_the_switch_during_a_deploy_restarts_and_a_rotation(cluster: &Cluster) -> Result<()> {
    let second = cluster.bed.host(2);
    let doctor = cluster.shoal("network doctor")?.text();
    assert!(
        doctor.contains("All traffic between the nodes is encrypted"),
        "{doctor}"
    );
    let plaintext = plaintext_during(cluster, || {
        let flags = "--until /nonexistent --pause 20 --wait 500";
        let _clients = [
            cluster.bed.spawn_at_switch(&format!(
                "exec {} --fresh yes >/dev/null",
                client(second, "tcp", flags)?
            ))?,
            cluster
                .bed
                .spawn_at_switch(&format!("exec {} >/dev/null", client(second, "udp", flags)?))?,
        ];
        deploy(cluster, 2)?;
        cluster
            .bed
            .on_all(|host| host.sh("systemctl restart shoal-manager shoal-agent").map(drop))?;
        cluster.wait_ready(3)?;
        let key = second.sh("wg show shlwg public-key && rm /var/lib/shoal/agent/tunnel.keys")?;
        second.wait_sh(
            "a new key",
            TIMEOUT,
            &format!("key=$(wg show shlwg public-key) && test $key != {key}"),
        )?;
        wait_connected(cluster)
    })?;
    assert_eq!(plaintext, 0);
    cluster
        .bed
        .host(1)
        .wait_sh("a healthy cluster", TIMEOUT, "shoal cluster status --check")
        .map(drop)
}

fn block_wireguard_of_h3(cluster: &Cluster) -> Result<String> {
    block(
        cluster,
        &["saddr", "daddr"].map(|end| format!("ip {end} 203.0.113.3 udp dport 4787")),
    )
}

fn unblock(cluster: &Cluster) -> Result<String> {
    cluster.bed.at_switch("nft delete table bridge cut")?.ok()
}

fn blocked_wireguard_is_reported_and_nothing_falls_back(cluster: &Cluster) -> Result<()> {
    let plaintext = plaintext_during(cluster, || {
        block_wireguard_of_h3(cluster)?;
        wait_problem(
            cluster.bed.host(1),
            &["between it and h1 and h2, WireGuard is cut: open UDP port 4787"],
        )?;
        let requests = client(cluster.bed.host(2), "tcp", "--count 30 --fresh yes --wait 500")?;
        wait_for_responses("h2", 2, TIMEOUT, || {
            cluster.bed.at_switch(&requests).and_then(Output::ok)
        })?;
        unblock(cluster)?;
        wait_connected(cluster)
    })?;
    assert_eq!(plaintext, 0);
    Ok(())
}

/// An upgraded cluster takes the same steps.
fn switch_waits_for_its_proof_and_keeps_connections(cluster: &Cluster) -> Result<()> {
    let (manager, second) = (cluster.bed.host(1), cluster.bed.host(2));
    cluster.ok("cluster update --encryption none")?;
    second.wait_sh("WireGuard to stop", TIMEOUT, "! ip link show shlwg")?;

    // These connections have the MSS of the unencrypted tunnel. Each picks its task at random.
    let directory = cluster.bed.dir().display();
    let connection = client(
        second,
        "tcp",
        &format!("--size 20000 --pause 100 --wait 20000 --until {directory}/stop"),
    )?;
    let _connections = cluster.bed.spawn_at_switch(&format!(
        "cd {directory}; for n in $(seq 8); do {connection} | tr -s ' ' >open.$n & done; wait; touch ended"
    ))?;

    block_wireguard_of_h3(cluster)?;
    let waiting = manager.exec("timeout 5 shoal cluster update --encryption auto")?;
    assert!(!waiting.success(), "{}", waiting.text());
    wait_problem(
        manager,
        &["WireGuard is cut", "traffic between nodes is not encrypted yet"],
    )?;
    assert!(plaintext_during(cluster, || wait_connected(cluster))? > 0);

    unblock(cluster)?;
    cluster.ok("cluster update --encryption auto")?;
    second.wait_sh("the switch", TIMEOUT, "nft list set ip shoal sealed_hosts")?;
    wait_connected(cluster)?;
    assert_eq!(plaintext_during(cluster, || wait_connected(cluster))?, 0);

    let end = format!("cd {directory} && touch stop && test -e ended && cat open.*");
    let responses = wait_for("the connections to end", TIMEOUT, || {
        cluster
            .bed
            .at_switch(&end)
            .and_then(Output::ok)
            .map_err(|error| error.to_string())
    })?;
    assert!(
        responses.contains(PLAINTEXT) && !responses.contains("lost"),
        "{responses}"
    );
    Ok(())
}

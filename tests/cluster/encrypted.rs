//! An encrypted network on three hosts. Covers connectivity, packet captures, failing closed without
//! WireGuard, key rotation, node removal, and recovery from faults in the agent and the userspace WireGuard
//! process.
//!
//! `SHOAL_SEAL_ROUNDS` sets how many times the faults are injected. The default is one round.
//!
//! The image `shoal/traffic` serves port 9000. Its client, `traffic ask`, prints
//! `HOSTNAME version N from CLIENT …` for each response and `lost …` for each failure; `--fresh yes` opens a
//! connection per request.

use std::collections::BTreeSet;
use std::time::Duration;

use shoal_bed::{Host, Output, Result, image, wait_for};
use shoal_tests::cluster::{Cluster, wait_for_responses};

const TIMEOUT: Duration = Duration::from_secs(60);
/// Deadline for traffic to recover from any injected fault, with a wide margin for a busy machine.
const RECOVERY_TIMEOUT: Duration = Duration::from_secs(40);
const HOSTS: [usize; 3] = [1, 2, 3];
/// The UDP port of unencrypted overlay traffic.
const VXLAN_PORT: u16 = 4788;
/// The UDP port of the WireGuard device, `shlwg`.
const WIREGUARD_PORT: u16 = 4787;
/// Text that every response contains.
const PLAINTEXT: &str = " version 1 from ";
/// Stops WireGuard: kills the userspace process if there is one, and otherwise deletes the kernel device. The
/// brackets keep `pkill` from matching its own shell.
const KILL_WIREGUARD: &str = "pkill -KILL -f '[s]hoal-agent tunnel' || ip link delete shlwg || true";
/// Suspends the userspace WireGuard process, if there is one.
const SUSPEND_WIREGUARD: &str = "pkill -STOP -f '[s]hoal-agent tunnel' || true";

/// Returns a shell expression for the id of the service's container on the current host.
fn container(service: &str) -> String {
    format!("$(docker ps --quiet --filter label=com.docker.swarm.service.name={service} | head -n 1)")
}

/// Runs `traffic ask` in the service's container on a host, and returns its output.
fn send_requests(cluster: &Cluster, (host, service): (usize, &str), flags: &str) -> Result<String> {
    let run = format!(
        "docker exec {} traffic ask {flags} 2>&1 || true",
        container(service)
    );
    cluster.bed.host(host).sh(&run)
}

fn address(cluster: &Cluster, host: usize, service: &str, network: &str) -> Result<String> {
    network_setting(cluster, (host, service), &format!("{network}.IPAddress"))
}

/// Returns the container's IPv6 address in brackets, ready for a port suffix.
fn ipv6_address(cluster: &Cluster, host: usize, service: &str, network: &str) -> Result<String> {
    let address = network_setting(cluster, (host, service), &format!("{network}.GlobalIPv6Address"))?;
    Ok(format!("[{}]", address.trim()))
}

fn network_setting(cluster: &Cluster, (host, service): (usize, &str), field: &str) -> Result<String> {
    let template = format!("'{{{{.NetworkSettings.Networks.{field}}}}}'");
    let command = format!("docker inspect --format {template} {}", container(service));
    cluster.bed.host(host).sh(&command)
}

/// Returns the names of the containers that sent these responses.
fn responders(responses: &str) -> BTreeSet<&str> {
    let lines = responses.lines().filter(|line| line.contains(PLAINTEXT));
    lines.filter_map(|line| line.split(' ').next()).collect()
}

/// Waits until the task on each host reaches all three tasks through the virtual IP.
fn wait_full_connectivity(cluster: &Cluster, within: Duration) -> Result<()> {
    for host in HOSTS {
        let request = || {
            send_requests(
                cluster,
                (host, "web"),
                "--tcp web:9000 --count 24 --fresh yes --wait 500",
            )
        };
        let responses = wait_for_responses(&format!("the overlay from h{host}"), 3, within, request)?;
        assert_eq!(responders(&responses).len(), 3, "{responses}");
    }
    Ok(())
}

/// Captures a host's traffic while `action` runs. Returns the number of lines with a plaintext response, and
/// the number of packets that match the pcap `filter`.
fn capture(host: &Host, filter: &str, action: impl FnOnce() -> Result<()>) -> Result<(usize, usize)> {
    let tcpdump = "tcpdump -q --immediate-mode -U -i eth0 -s 0 -w /tmp/wire";
    host.sh(&format!(
        "rm -f /tmp/wire; setsid {tcpdump} >/dev/null 2>&1 </dev/null &"
    ))?;
    host.wait_sh("tcpdump to start capturing", TIMEOUT, "test -s /tmp/wire")?;
    action()?;
    host.sh("pkill -INT -x tcpdump; while pgrep -x tcpdump >/dev/null; do sleep 0.1; done")?;
    let plaintext_lines = host.sh(&format!("grep -a -c '{PLAINTEXT}' /tmp/wire || true"))?;
    let sent = host.sh(&format!("tcpdump -n -r /tmp/wire '{filter}' 2>/dev/null | wc -l"))?;
    Ok((
        plaintext_lines.trim().parse().unwrap_or(0),
        sent.trim().parse().unwrap_or(0),
    ))
}

shoal_tests::scenarios!(
    three_nodes,
    cluster,
    [
        routing_mesh_preserves_the_client_address,
        reports_kernel_or_userspace_wireguard,
        captured_traffic_is_encrypted,
        plaintext_is_neither_sent_nor_accepted,
        traffic_survives_agent_and_tunnel_faults,
        reports_a_wireguard_port_conflict,
        peers_accept_a_rotated_key,
        removed_node_loses_network_access,
    ]
);

/// Creates two global services: `web` on the encrypted network `sealed`, and `clear` on the unencrypted
/// `open`.
fn cluster() -> Result<Cluster> {
    let cluster = Cluster::new(3, 1)?;
    cluster.ok("network create --ipv6 open")?;
    cluster.ok("network create --opt encrypted --ipv6 sealed")?;
    let text = cluster.ok("network inspect sealed")?;
    assert!(text.contains("\"Encrypted\": true"), "{text}");
    for (name, network, port) in [("web", "sealed", "-p 9000:9000"), ("clear", "open", "")] {
        cluster.ok(&format!(
            "service create --name {name} --mode global --network {network} {port} --no-resolve-image shoal/traffic:1"
        ))?;
    }
    wait_full_connectivity(&cluster, TIMEOUT)?;
    Ok(cluster)
}

/// Tasks see an external client's address, including the two of three that are reached through the encrypted
/// tunnel.
fn routing_mesh_preserves_the_client_address(cluster: &Cluster) -> Result<()> {
    let traffic = image::traffic()?;
    let entry = cluster.bed.host(1).address();
    let command = format!(
        "{} ask --tcp {entry}:9000 --count 30 --fresh yes",
        traffic.display()
    );
    // Retry, because a node may learn of a remote task slightly later than the other nodes.
    let require_all_tasks = |text: Result<String>| {
        let text = text.map_err(|e| e.to_string())?;
        if responders(&text).len() == 3 {
            Ok(text)
        } else {
            Err(text)
        }
    };
    wait_for("all tasks to respond to a node", TIMEOUT, || {
        require_all_tasks(cluster.bed.host(3).sh(&command))
    })?;
    let text = wait_for("all tasks to respond to an external client", TIMEOUT, || {
        require_all_tasks(cluster.bed.at_switch(&command).and_then(Output::ok))
    })?;
    let from = format!(" from {} ", cluster.bed.switch_address());
    let matching = text.lines().filter(|line| line.contains(&from)).count();
    assert_eq!(matching, 30, "not all requests came{from}: {text}");
    Ok(())
}

fn reports_kernel_or_userspace_wireguard(cluster: &Cluster) -> Result<()> {
    let host = cluster.bed.host(1);
    let implementation =
        host.sh("ip -d link show shlwg | grep -q wireguard && echo kernel || echo userspace")?;
    wait_for_output(cluster, "network doctor", &format!(" {implementation} "))?;
    let status = host.sh("shoal-agent status")?;
    assert_eq!(
        status.contains("use userspace WireGuard"),
        implementation == "userspace",
        "{status}"
    );
    Ok(())
}

/// A packet capture shows the payload of an unencrypted network, but not of an encrypted one.
fn captured_traffic_is_encrypted(cluster: &Cluster) -> Result<()> {
    let host = cluster.bed.host(2);
    for (service, network, port, is_readable) in [
        ("clear", "open", VXLAN_PORT, true),
        ("web", "sealed", WIREGUARD_PORT, false),
    ] {
        for address_of in [address, ipv6_address] {
            let to = address_of(cluster, 2, service, network)?;
            let (plaintext_lines, sent) = capture(host, &format!("udp dst port {port}"), || {
                let flags = format!("--tcp {to}:9000 --count 40 --fresh yes");
                let text = send_requests(cluster, (1, service), &flags)?;
                assert!(!text.contains("lost"), "{to}: {text}");
                Ok(())
            })?;
            assert_eq!(
                plaintext_lines > 0,
                is_readable,
                "{network}: {plaintext_lines} responses from {to} are in plaintext"
            );
            assert!(sent >= 40, "{network}: only {sent} packets to {to} were captured");
        }
    }
    Ok(())
}

/// While WireGuard is down, a node does not fall back to plaintext. Incoming plaintext for an encrypted
/// network is dropped.
fn plaintext_is_neither_sent_nor_accepted(cluster: &Cluster) -> Result<()> {
    let (host, to) = (cluster.bed.host(2), address(cluster, 1, "web", "sealed")?);
    let to6 = ipv6_address(cluster, 1, "web", "sealed")?;
    let flags = |to: &str| format!("--udp {to}:9000 --count 8 --wait 200");
    // Inside a VXLAN packet, the destination port is at offset 52 for IPv4 and at 72 for IPv6.
    let plaintext_requests = format!("udp dst port {VXLAN_PORT} and (udp[52:2] = 9000 or udp[72:2] = 9000)");
    host.sh("systemctl stop shoal-agent")?;
    host.sh(KILL_WIREGUARD)?;
    // With WireGuard down on h2, requests from there get no response.
    for to in [&to, &to6] {
        let (_, leaked) = capture(host, &plaintext_requests, || {
            let text = send_requests(cluster, (2, "web"), &flags(to))?;
            assert!(
                responders(&text).is_empty(),
                "{to} is reachable without encryption: {text}"
            );
            Ok(())
        })?;
        assert_eq!(leaked, 0, "traffic was sent in plaintext");
    }
    // Simulate a compromised host that routes the traffic through the unencrypted tunnel.
    host.sh(&format!(
        "nft flush chain ip shoal seal; ip route replace {to} via 10.255.0.1 dev shlvx onlink proto 171"
    ))?;
    let (_, sent) = capture(cluster.bed.host(1), &plaintext_requests, || {
        let text = send_requests(cluster, (2, "web"), &flags(&to))?;
        assert!(
            responders(&text).is_empty(),
            "plaintext traffic was accepted: {text}"
        );
        Ok(())
    })?;
    assert!(sent >= 8, "only {sent} plaintext packets arrived");
    host.sh("systemctl start shoal-agent")?;
    wait_full_connectivity(cluster, TIMEOUT)
}

/// An open connection survives agent restarts. After a WireGuard fault, traffic recovers without
/// intervention.
fn traffic_survives_agent_and_tunnel_faults(cluster: &Cluster) -> Result<()> {
    let agent_faults = [
        "systemctl restart shoal-agent",
        "systemctl kill --kill-whom=main -s KILL shoal-agent",
    ];
    let tunnel_faults = [
        KILL_WIREGUARD.to_owned(),
        SUSPEND_WIREGUARD.to_owned(),
        "ip link delete shlwg".to_owned(),
        format!("{KILL_WIREGUARD}; systemctl kill --kill-whom=main -s KILL shoal-agent"),
        format!("systemctl stop shoal-agent; {KILL_WIREGUARD}; systemctl start shoal-agent"),
    ];
    let rounds = std::env::var("SHOAL_SEAL_ROUNDS").map_or(1, |n| n.parse().expect("a number"));
    for round in 0..rounds {
        // The host that gets the faults, and the host of the client.
        let (number, from) = [(2, 1), (3, 2), (1, 3)][round % 3];
        let host = cluster.bed.host(number);
        let to = address(cluster, number, "web", "sealed")?;
        for fault in agent_faults {
            let before = send_requests(cluster, (from, "web"), &format!("--tcp {to}:9000 --count 1"))?;
            assert_eq!(responders(&before).len(), 1, "{before}");
            let run = format!("--tcp {to}:9000 --count 60 --pause 100 --wait 5000");
            let run = format!("docker exec {} traffic ask {run} 2>&1", container("web"));
            let client = cluster.bed.host(from).spawn(&run)?;
            host.sh(fault)?;
            let text = client.wait_with_output().expect("the client exits").stdout;
            let text = String::from_utf8_lossy(&text);
            assert!(
                !text.contains("lost") && text.lines().count() == 60,
                "`{fault}` on host {number}: {text}"
            );
        }
        for fault in &tunnel_faults {
            host.sh(fault)?;
            wait_full_connectivity(cluster, RECOVERY_TIMEOUT)?;
        }
    }
    Ok(())
}

fn wait_for_output(cluster: &Cluster, arguments: &str, expected: &str) -> Result<()> {
    wait_for(
        &format!("`shoal {arguments}` to print {expected:?}"),
        TIMEOUT,
        || {
            let text = cluster.shoal(arguments).map_err(|e| e.to_string())?.text();
            if text.contains(expected) {
                Ok(())
            } else {
                Err(text)
            }
        },
    )
}

/// If the WireGuard port is in use, the task status and the doctor report it, and new tasks wait until
/// encryption works.
fn reports_a_wireguard_port_conflict(cluster: &Cluster) -> Result<()> {
    let (host, traffic) = (cluster.bed.host(2), image::traffic()?);
    host.sh("systemctl stop shoal-agent")?;
    host.sh(KILL_WIREGUARD)?;
    let serve = format!(
        "setsid {} serve --udp 4787 >/dev/null 2>&1 </dev/null &",
        traffic.display()
    );
    // The killed process holds the port until it exits, and the other listener must bind it before the agent
    // starts.
    let port_is_in_use = "ss -Hlun sport = :4787 | grep -q .";
    host.wait_sh("the port to be free", TIMEOUT, &format!("! {port_is_in_use}"))?;
    host.sh(&serve)?;
    host.wait_sh("the port to be in use", TIMEOUT, port_is_in_use)?;
    host.sh("systemctl start shoal-agent")?;
    let reason = "encryption: WireGuard's UDP port 4787 is in use by";
    wait_for_output(cluster, "service ps --no-trunc web", reason)?;
    wait_for_output(cluster, "network doctor", reason)?;
    cluster.ok("service create --detach --name late --mode global --network sealed --no-resolve-image shoal/traffic:1")?;
    wait_for_output(
        cluster,
        "service ps --no-trunc late",
        "waiting for network encryption to be ready on this node",
    )?;
    host.sh(&format!(
        "pkill -KILL -f '{} [s]erve --udp 4787'",
        traffic.display()
    ))?;
    cluster.wait_running("late", 3, TIMEOUT)?;
    cluster.ok("service rm late")?;
    wait_full_connectivity(cluster, TIMEOUT)
}

/// When a node generates a new key, its peers accept the new key and drop the old one.
fn peers_accept_a_rotated_key(cluster: &Cluster) -> Result<()> {
    let key = |host: usize| cluster.bed.host(host).sh("wg show shlwg public-key");
    let old_key = key(2)?;
    cluster.bed.host(2).sh("rm /var/lib/shoal/agent/tunnel.keys")?;
    wait_for("the new key to reach the peer", TIMEOUT, || {
        let peers = cluster
            .bed
            .host(1)
            .sh("wg show shlwg peers")
            .map_err(|e| e.to_string())?;
        let new_key = key(2).map_err(|e| e.to_string())?;
        if new_key != old_key && peers.contains(&new_key) && !peers.contains(&old_key) {
            Ok(())
        } else {
            Err(peers)
        }
    })?;
    wait_full_connectivity(cluster, RECOVERY_TIMEOUT)
}

/// A removed node may still have its key, but the other nodes no longer accept it.
fn removed_node_loses_network_access(cluster: &Cluster) -> Result<()> {
    let (host, to) = (cluster.bed.host(3), address(cluster, 1, "web", "sealed")?);
    let flags = format!("--udp {to}:9000 --count 5 --wait 400");
    assert_eq!(responders(&send_requests(cluster, (3, "web"), &flags)?).len(), 1);
    let key = host.sh("wg show shlwg public-key")?;
    host.kill("shoal-agent", "STOP")?;
    cluster.ok("node rm --force h3")?;
    for other in [1, 2] {
        cluster.bed.host(other).wait_sh(
            "the removed node's key to be gone",
            TIMEOUT,
            &format!("! wg show shlwg peers | grep -q '{key}'"),
        )?;
    }
    let text = send_requests(cluster, (3, "web"), &flags)?;
    assert!(
        responders(&text).is_empty(),
        "the removed node can still reach the network: {text}"
    );
    host.kill("shoal-agent", "CONT")
}

//! Encrypted paths between two hosts: an encrypted cluster network, a plain network between nodes that encrypt all
//! their traffic and, for comparison, `wireguard-go`, the common choice when the kernel lacks WireGuard.
//!
//! They are rows of the `paths` benchmark. The client is on h1, and the servers are on h2.

use anyhow::Result;
use shoal_bed::Bed;

use super::tools;
use super::topology::{Origin, PathSpec, SERVER_PORTS, address, container_pid, in_netns, run, virtual_ip};
use crate::containers::TIMEOUT;
use crate::orchestrator;

/// Name of the path that public hosts use by default: the shared VXLAN device sends through WireGuard.
pub(super) const NODES_PATH: &str = "encrypted nodes, task address";
const NETWORK: &str = "vault";
const DEVICE: &str = "wgpeer";
const PORT: u16 = 51_820;

/// Sets up the encrypted paths on a running cluster.
pub(super) fn paths(bed: &Bed) -> Result<Vec<PathSpec>> {
    let first = bed.host(1);
    first.sh(&format!("shoal network create --opt encrypted {NETWORK}"))?;
    let (client, remote) = start_tasks(bed, NETWORK)?;
    let implementation = bed
        .host(1)
        .sh("ip -d link show shlwg | grep -q wireguard && echo kernel || echo userspace")?;
    eprintln!("encrypted networks use {implementation} WireGuard");
    Ok(vec![
        ("encrypted, task address", client.clone(), remote, SERVER_PORTS),
        (
            "encrypted virtual IP",
            client,
            virtual_ip(bed, "sealed-far")?,
            SERVER_PORTS,
        ),
        (
            "wireguard-go, host to host",
            Origin::Host,
            wireguard_go(bed)?,
            SERVER_PORTS,
        ),
    ])
}

/// Makes a running cluster encrypt all traffic between its nodes, and sets up a path on a plain network.
pub(super) fn nodes_path(bed: &Bed) -> Result<PathSpec> {
    bed.host(1).sh("shoal cluster update --encryption all")?;
    for host in bed.hosts() {
        // With this set, a node drops the tunnel's packets outside WireGuard.
        host.wait_sh("the switch", TIMEOUT, "nft list set ip shoal sealed_hosts")?;
    }
    let (client, remote) = start_tasks(bed, orchestrator::NETWORK)?;
    Ok((NODES_PATH, client, remote, SERVER_PORTS))
}

/// Starts a client's task on h1 and the servers' task on h2. Returns the client and the servers' address.
fn start_tasks(bed: &Bed, network: &str) -> Result<(Origin, String)> {
    for (name, host) in [("sealed-client", 1), ("sealed-far", 2)] {
        bed.host(1).sh(&format!(
            "shoal service create --quiet --name {name} --constraint node.hostname==h{host} --network {network} \
             --no-resolve-image shoal/idle:1"
        ))?;
    }
    bed.host(2)
        .sh(&in_netns(&container_pid(bed, 2, "sealed-far")?, &tools::serve()))?;
    let client = Origin::Container(container_pid(bed, 1, "sealed-client")?);
    run(bed, &client, tools::WIDEN_PORT_RANGE)?;
    Ok((client, address(bed, 2, "sealed-far", network)?))
}

/// Connects the two hosts with `wireguard-go`. Returns the second host's tunnel address.
fn wireguard_go(bed: &Bed) -> Result<String> {
    let tunnel_address = |number: usize| format!("10.97.0.{number}");
    let mut keys = Vec::new();
    for host in bed.hosts() {
        let address = tunnel_address(host.number());
        keys.push(host.sh(&format!(
            "umask 077; mkdir -p /run/wireguard; wireguard-go {DEVICE} >/dev/null 2>&1 && wg genkey >/tmp/peer.key && \
             wg set {DEVICE} private-key /tmp/peer.key listen-port {PORT} && ip addr add {address}/24 dev {DEVICE} && \
             ip link set {DEVICE} mtu 1420 up && wg pubkey </tmp/peer.key"
        ))?);
    }
    for (host, other, key) in [(1, 2, &keys[1]), (2, 1, &keys[0])] {
        let (endpoint, address) = (bed.host(other).address(), tunnel_address(other));
        bed.host(host).sh(&format!(
            "wg set {DEVICE} peer {key} endpoint {endpoint}:{PORT} allowed-ips {address}/32"
        ))?;
    }
    Ok(tunnel_address(2))
}

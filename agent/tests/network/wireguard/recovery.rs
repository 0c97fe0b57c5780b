//! Tests that userspace WireGuard recovers from key rotation, a deleted device, a hung process, a port
//! conflict and a closed log pipe.
//!
//! `Bed` is a cluster of two nodes, 0 and 1, made of network namespaces. The container `caller1` is on node
//! 0, and the task at 10.128.16.102 is on node 1. `settle` configures a node, and starts its WireGuard
//! process (`shoal-agent tunnel`) if none is running. That process creates the device `shlwg`.

use std::assert_matches;
use std::net::UdpSocket;
use std::process::{Command, Stdio};

use shoal_agent::network::kernel::Kernel as _;
use shoal_agent::network::kernel::linux::LinuxKernel;
use shoal_agent::network::model::Bridging;
use shoal_agent::network::wireguard::WireguardConfig;
use shoal_proto::net::overlay::WIREGUARD_PORT;

use crate::netns::wait_until;
use crate::packets::{Bed, http_get};
use crate::wireguard::{
    AGENT_BINARY, assert_connectivity, key, settle, settle_with, socket, wireguard_config, wireguard_paths,
};

/// Stops the WireGuard processes of both nodes on drop.
struct WireguardGuard<'a>(&'a Bed);

impl Drop for WireguardGuard<'_> {
    fn drop(&mut self) {
        for index in [0, 1] {
            self.0.nodes[index].within(async || {
                let kernel = LinuxKernel::open_with(wireguard_paths(self.0, index)).expect("netlink");
                kernel.sync_wireguard(None, None).await;
            });
        }
    }
}

/// Returns a node's WireGuard configuration after `rotations` rotations of all keys.
fn rotated_config(index: usize, rotations: usize) -> WireguardConfig {
    let mut config = wireguard_config(index);
    // Each rotation uses the next pair of keys, one for each node.
    config.key = key(2 * rotations + index);
    let peer = config.peers.values().next().copied().expect("the other node");
    config.peers = [(key(2 * rotations + 1 - index).public(), peer)].into();
    config
}

#[test]
fn enables_gro_for_decrypted_packets() {
    let bed = Bed::new("gro", Bridging::Plain);
    // Mount a new sysfs, so that `/sys/class/net` shows this namespace's devices as it would on a real host.
    let with_sysfs =
        |command: &str| format!("unshare --mount sh -c 'mount -t sysfs sysfs /sys && {command}'");
    let socket = socket(&bed, 0).display().to_string();
    let node = &bed.nodes[0];
    let _program = node.start(&with_sysfs(&format!("exec {AGENT_BINARY} tunnel shlwg {socket}")));
    wait_until("userspace WireGuard is listening", || {
        std::fs::exists(&socket).unwrap_or(false)
    });
    let settings = node.run(&with_sysfs(
        "cd /sys/class/net/shlwg && cat gro_flush_timeout tun_flags",
    ));
    let (flush_timeout, flags) = settings.trim().split_once('\n').expect("two settings");
    let flags = u32::from_str_radix(flags.trim_start_matches("0x"), 16).expect("a number");
    // GRO (generic receive offload) needs the TUN flag `IFF_NAPI`. The agent sets a timeout of 50,000 ns.
    const NAPI: u32 = 0x10;
    assert_eq!((flush_timeout, flags & NAPI), ("50000", NAPI), "{settings}");
}

#[test]
fn traffic_survives_key_rotation() {
    let bed = Bed::new("rotation", Bridging::Plain);
    let _guard = WireguardGuard(&bed);
    for rotations in 0..12 {
        for index in [0, 1] {
            settle_with(&bed, index, &rotated_config(index, rotations));
        }
        wait_until("the remote task is reachable with the new keys", || {
            http_get(&bed.containers["caller1"], "10.128.16.102").is_ok()
        });
    }
    assert_connectivity(&bed);
}

#[test]
fn recreates_a_deleted_device_on_the_same_port() {
    let bed = Bed::new("removed", Bridging::Plain);
    let _guard = WireguardGuard(&bed);
    settle(&bed, 1);
    for _ in 0..5 {
        settle(&bed, 0);
        // The WireGuard process notices the deletion only after a delay.
        bed.nodes[0].run("ip link delete shlwg");
    }
    settle(&bed, 0);
    assert_connectivity(&bed);
}

#[test]
fn reports_a_repair_of_the_wireguard_device() {
    let bed = Bed::new("reported", Bridging::Plain);
    let _guard = WireguardGuard(&bed);
    // Syncs WireGuard and returns the object that it had to repair. `before` is the last applied
    // configuration.
    let repaired = |before: Option<WireguardConfig>| {
        bed.nodes[0].within(async || {
            let kernel = LinuxKernel::open_with(wireguard_paths(&bed, 0)).expect("netlink");
            kernel
                .sync_wireguard(Some(&wireguard_config(0)), before.as_ref())
                .await
                .repaired
        })
    };
    assert_eq!(repaired(None), None, "the initial setup is not a repair");
    assert_eq!(repaired(Some(wireguard_config(0))), None);
    for (damage, object) in [
        ("ip address flush dev shlwg", "address of shlwg"),
        ("ip link delete shlwg", "device shlwg"),
    ] {
        bed.nodes[0].run(damage);
        assert_eq!(repaired(Some(wireguard_config(0))).as_deref(), Some(object));
    }
}

#[test]
fn replaces_a_hung_process() {
    let bed = Bed::new("hung", Bridging::Plain);
    let _guard = WireguardGuard(&bed);
    settle(&bed, 0);
    settle(&bed, 1);
    let hang = format!(
        "pkill -STOP -f '^shoal-agent tunnel shlwg {}'",
        socket(&bed, 0).display()
    );
    bed.nodes[0].run(&hang);
    settle(&bed, 0);
    assert_connectivity(&bed);
}

#[test]
fn reports_a_port_conflict_and_recovers() {
    let bed = Bed::new("port-conflict", Bridging::Plain);
    let _guard = WireguardGuard(&bed);
    settle(&bed, 1);
    let conflicting_socket = bed.nodes[0]
        .within(async || UdpSocket::bind(("0.0.0.0", WIREGUARD_PORT)).expect("the WireGuard port is free"));
    let problem = bed.nodes[0].within(async || {
        let kernel = LinuxKernel::open_with(wireguard_paths(&bed, 0)).expect("netlink");
        kernel
            .sync_wireguard(Some(&wireguard_config(0)), None)
            .await
            .problem
    });
    let problem = problem.expect("the port conflict is reported");
    assert!(
        problem.starts_with("encryption: WireGuard's UDP port 4787 is in use by"),
        "{problem}"
    );
    drop(conflicting_socket);
    // A process that another test is spawning holds a copy of the socket until it calls `exec`.
    wait_until("the WireGuard port is free", || {
        let sockets = std::fs::read_to_string(format!("/proc/{}/net/udp", bed.nodes[0].pid()));
        !sockets
            .expect("the node is running")
            .contains(&format!(":{WIREGUARD_PORT:04X} "))
    });
    settle(&bed, 0);
    assert_connectivity(&bed);
}

#[test]
fn survives_a_closed_log_pipe() {
    let bed = Bed::new("log-pipe", Bridging::Plain);
    let _guard = WireguardGuard(&bed);
    let netns_flag = format!("--net=/proc/{}/ns/net", bed.nodes[0].pid());
    let mut program = Command::new("nsenter")
        .args([&netns_flag, AGENT_BINARY, "tunnel", "shlwg"])
        .arg(socket(&bed, 0))
        .env("SHOAL_LOG", "trace")
        .stderr(Stdio::piped())
        .spawn()
        .expect("nsenter runs");
    wait_until("userspace WireGuard is listening", || socket(&bed, 0).exists());
    drop(program.stderr.take());
    settle(&bed, 0);
    settle(&bed, 1);
    assert_connectivity(&bed);
    assert_matches!(program.try_wait(), Ok(None), "userspace WireGuard exited");
    program.kill().ok();
    program.wait().ok();
}

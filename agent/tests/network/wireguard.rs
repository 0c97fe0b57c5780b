//! Tests of encrypted networks on two nodes with userspace WireGuard. They check connectivity and inspect
//! packet captures for plaintext.
//!
//! They run on `packets::Bed`, a cluster of network namespaces. Node 1 (10.99.0.11) has the containers
//! `task1` and `caller1`, and node 2 (10.99.0.12) has `task2` and `caller2`. On their network,
//! 10.128.16.0/20, the addresses end in 101 and 102 for the tasks, 51 and 52 for the callers, and 2 for the
//! virtual IP of the tasks' service, which publishes port 8001. `outsider` is on a second network, and
//! `client` (10.99.0.99) is outside the cluster. `bed.nodes` is indexed from 0.
//!
//! A view is the network state that the managers send to a node. Every HTTP request contains `cgi-bin/who`,
//! and every response the task's name. `sample_backends` makes many requests, and returns the tasks that
//! responded and the client addresses that they saw.

mod recovery;

use std::collections::BTreeMap;
use std::net::{SocketAddrV4, UdpSocket};
use std::path::{Path, PathBuf};

use ipnet::IpNet;
use shoal_agent::network::kernel::Kernel as _;
use shoal_agent::network::kernel::linux::LinuxKernel;
use shoal_agent::network::kernel::userspace::UserspaceProcess;
use shoal_agent::network::model::view::{TrafficEncryption, View};
use shoal_agent::network::model::{Bridging, TunnelKind};
use shoal_agent::network::reconciler::desired::desired;
use shoal_agent::network::wireguard::{PeerConfig, PrivateKey, WireguardBackend, WireguardConfig};
use shoal_proto::net::overlay::WIREGUARD_PORT;

use crate::fixture::{node, reconcile_host};
use crate::netns::{ChildGuard, wait_until};
use crate::packets::{Bed, both_tasks, cluster, http_get, network, sample_backends};

pub(crate) const AGENT_BINARY: &str = env!("CARGO_BIN_EXE_shoal-agent");
pub(crate) const READY: [&str; 2] = ["task1", "task2"];

/// Returns a fixed private key, which differs for each index.
pub(crate) fn key(node_index: usize) -> PrivateKey {
    PrivateKey::from_bytes([u8::try_from(node_index).expect("small") + 1; 32])
}

/// Returns the test bed's view with its first network encrypted.
pub(crate) fn encrypted_view(node_index: usize) -> View {
    let mut view = cluster(node_index, &READY);
    view.networks
        .get_mut(&network(1))
        .expect("the network exists")
        .encryption = TrafficEncryption::Encrypted;
    for (peer_index, id) in view.peers.clone().keys().enumerate() {
        view.peers[id].key = Some(key(peer_index).public());
    }
    view
}

/// Returns the WireGuard configuration of node 0 or 1, with the other node as its only peer.
pub(crate) fn wireguard_config(node_index: usize) -> WireguardConfig {
    let view = encrypted_view(node_index);
    let local = view.local_peer().expect("the local node is in the view").clone();
    let tunnel_address = |peer: &shoal_agent::network::model::view::Peer| {
        let address = peer.number.wireguard_address_in(view.overlay.subnet);
        address.expect("the block is large enough")
    };
    // Node ids count from 1, so the other node has the id 2 for index 0, and 1 for index 1.
    let remote = &view.peers[&node(u8::try_from(2 - node_index).expect("small"))];
    let peer = PeerConfig {
        host: None,
        endpoint: SocketAddrV4::new(remote.host, WIREGUARD_PORT),
        address: tunnel_address(remote),
    };
    WireguardConfig {
        key: key(node_index),
        host: local.host,
        // WireGuard uses the upper half of the overlay's /16.
        address: IpNet::new_assert(tunnel_address(&local).into(), 17),
        port: WIREGUARD_PORT,
        peers: BTreeMap::from([(key(1 - node_index).public(), peer)]),
    }
}

/// Returns the path of the control socket of a node's userspace WireGuard.
pub(crate) fn socket(bed: &Bed, node_index: usize) -> PathBuf {
    bed.dir.join(format!("node{node_index}.sock"))
}

/// Returns the executable and socket paths of a node's userspace WireGuard.
pub(crate) fn wireguard_paths(bed: &Bed, node_index: usize) -> UserspaceProcess {
    let file = PathBuf::from(AGENT_BINARY);
    UserspaceProcess {
        executable: file,
        socket: socket(bed, node_index),
    }
}

/// Starts userspace WireGuard on a node, with the same command as the agent.
pub(crate) fn start_wireguard(bed: &Bed, node_index: usize) -> ChildGuard {
    let socket = socket(bed, node_index);
    let running = bed.nodes[node_index].start(&format!("{AGENT_BINARY} tunnel shlwg {}", socket.display()));
    wait_until("userspace WireGuard is listening", || socket.exists());
    running
}

/// Configures WireGuard and the kernel on a node. Returns the WireGuard implementation in use.
pub(crate) fn settle(bed: &Bed, node_index: usize) -> Option<WireguardBackend> {
    settle_with(bed, node_index, &wireguard_config(node_index))
}

/// Like `settle`, with the given WireGuard configuration.
pub(crate) fn settle_with(
    bed: &Bed,
    node_index: usize,
    wireguard_config: &WireguardConfig,
) -> Option<WireguardBackend> {
    settle_as(bed, (node_index, &encrypted_view(node_index)), wireguard_config)
}

/// Like `settle_with`, with the given view.
pub(crate) fn settle_as(
    bed: &Bed,
    (node_index, view): (usize, &View),
    wireguard_config: &WireguardConfig,
) -> Option<WireguardBackend> {
    let wireguard_paths = wireguard_paths(bed, node_index);
    bed.nodes[node_index].within(async || {
        let kernel = LinuxKernel::open_with(wireguard_paths).expect("netlink");
        let state = kernel.sync_wireguard(Some(wireguard_config), None).await;
        assert_eq!(state.problem, None);
        reconcile_host(&kernel, view, wireguard_config.host).await;
        assert_eq!(
            kernel
                .sync_wireguard(Some(wireguard_config), Some(wireguard_config))
                .await,
            state,
            "a second sync changes nothing"
        );
        state.backend
    })
}

/// A tcpdump capture on `p11`, the first node's port of the switch. It stops on drop.
pub(crate) struct Capture<'a> {
    bed: &'a Bed,
    file: PathBuf,
    running: ChildGuard,
}

impl<'a> Capture<'a> {
    pub(crate) fn start(bed: &'a Bed, name: &str) -> Self {
        let file = bed.dir.join(name);
        let running = bed.switch.start(&format!(
            "tcpdump -q -U -i p11 -s 0 -w {} 2>/dev/null",
            file.display()
        ));
        // tcpdump writes the file header once it is capturing.
        wait_until("tcpdump is capturing", || {
            std::fs::metadata(&file).is_ok_and(|file| file.len() > 0)
        });
        Self { bed, file, running }
    }

    /// Stops the capture and returns the capture file's bytes.
    ///
    /// The kernel buffers packets for up to a second. The file is complete once it contains a final marker.
    pub(crate) fn finish(self) -> Vec<u8> {
        const MARKER: &str = "end of capture";
        self.bed.client.within(async || {
            let socket = UdpSocket::bind("0.0.0.0:0").expect("a socket");
            socket
                .send_to(MARKER.as_bytes(), "10.99.0.11:9")
                .expect("the marker is sent");
        });
        let read = || std::fs::read(&self.file).expect("a capture");
        wait_until("tcpdump has written the marker", || {
            contains_text(&read(), MARKER)
        });
        drop(self.running);
        read()
    }
}

pub(crate) fn contains_text(wire: &[u8], text: &str) -> bool {
    wire.windows(text.len()).any(|part| part == text.as_bytes())
}

/// Asserts that tasks on the other node are reachable by address, virtual IP and published port.
pub(crate) fn assert_connectivity(bed: &Bed) {
    for from in ["caller1", "caller2", "task1", "task2"] {
        assert_eq!(
            sample_backends(&bed.containers[from], "10.128.16.2").0,
            both_tasks(),
            "{from}"
        );
    }
    assert!(http_get(&bed.containers["caller1"], "10.128.16.102").is_ok());
    for node in &bed.nodes {
        assert_eq!(
            sample_backends(node, "10.128.16.2").0,
            both_tasks(),
            "from a node"
        );
        assert_eq!(
            sample_backends(node, "127.0.0.1:8001").0,
            both_tasks(),
            "from a node"
        );
    }
}

#[test]
fn traffic_is_encrypted_on_the_wire() {
    let bed = Bed::new("encrypted", Bridging::Plain);
    // Control: without encryption, the capture contains the plaintext.
    bed.settle(&READY);
    let wire = Capture::start(&bed, "plaintext");
    assert_connectivity(&bed);
    assert!(
        contains_text(&wire.finish(), "cgi-bin/who"),
        "the capture does not contain the unencrypted traffic"
    );

    let _processes = [start_wireguard(&bed, 0), start_wireguard(&bed, 1)];
    for node_index in [0, 1] {
        assert_eq!(settle(&bed, node_index), Some(WireguardBackend::Userspace));
    }
    let wire = Capture::start(&bed, "encrypted");
    assert_connectivity(&bed);
    let wire = wire.finish();
    assert!(
        !contains_text(&wire, "cgi-bin/who") && !contains_text(&wire, "task2"),
        "the capture contains plaintext"
    );
    assert!(wire.len() > 20_000, "too little traffic was captured");

    // Tasks on both nodes see an external client's address, regardless of the node that it connects to.
    for target in ["10.99.0.11:8001", "10.99.0.12:8001"] {
        let seen = sample_backends(&bed.client, target);
        assert_eq!(seen, (both_tasks(), ["10.99.0.99".to_owned()].into()), "{target}");
    }
    let outsider = &bed.containers["outsider"];
    assert_eq!(
        sample_backends(outsider, "10.99.0.11:8001").0,
        both_tasks(),
        "from an unencrypted network"
    );
}

#[test]
fn no_plaintext_is_sent_while_wireguard_is_down_and_a_restart_recovers() {
    let bed = Bed::new("wg-down", Bridging::Plain);
    let mut processes = vec![start_wireguard(&bed, 0), start_wireguard(&bed, 1)];
    settle(&bed, 0);
    settle(&bed, 1);
    assert_connectivity(&bed);
    // Kill WireGuard on the first node. The encrypted tunnel device `shlvxe` disappears with it.
    processes.remove(0);
    let node = &bed.nodes[0];
    wait_until("the devices are gone", || {
        node.run("ip -br link").find("shlvxe").is_none()
    });
    let wire = Capture::start(&bed, "wg-down");
    let caller = &bed.containers["caller1"];
    // Generate traffic towards the other node. Only the capture matters, not the responses.
    for target in ["10.128.16.102", "10.128.16.2"] {
        for _ in 0..4 {
            http_get(caller, target).ok();
        }
    }
    assert!(
        http_get(caller, "10.128.16.102").is_err(),
        "the task is reachable without encryption"
    );
    for target in ["127.0.0.1:8001", "10.128.16.2"] {
        for _ in 0..4 {
            http_get(node, target).ok();
        }
    }
    assert!(
        !contains_text(&wire.finish(), "cgi-bin/who"),
        "traffic was sent in plaintext"
    );
    // Restarting WireGuard restores connectivity.
    std::fs::remove_file(socket(&bed, 0)).ok();
    processes.push(start_wireguard(&bed, 0));
    settle(&bed, 0);
    assert_connectivity(&bed);
}

#[test]
fn drops_plaintext_for_an_encrypted_network() {
    let bed = Bed::new("forged", Bridging::Plain);
    let _processes = [start_wireguard(&bed, 0), start_wireguard(&bed, 1)];
    settle(&bed, 0);
    settle(&bed, 1);
    // Make the second node send as if the network were unencrypted.
    let unencrypted = |view: &View| -> View {
        let mut view = view.clone();
        for network in view.networks.values_mut() {
            network.encryption = TrafficEncryption::Plaintext;
        }
        view
    };
    let (view, host) = (unencrypted(&encrypted_view(1)), wireguard_config(1).host);
    bed.nodes[1].within(async || {
        let kernel = LinuxKernel::open().expect("netlink");
        reconcile_host(&kernel, &view, host).await;
    });
    assert!(
        http_get(&bed.containers["caller2"], "10.128.16.101").is_err(),
        "plaintext traffic was accepted"
    );
    // The VXLAN port of the encrypted tunnel also drops packets that do not arrive through WireGuard.
    let rules = bed.nodes[0].run("nft list chain ip shoal refuse");
    assert!(
        rules.contains("udp dport 4786 iifname != \"shlwg\" drop"),
        "{rules}"
    );
}

#[test]
fn removed_peer_is_cut_off() {
    let bed = Bed::new("removed-peer", Bridging::Plain);
    let _processes = [start_wireguard(&bed, 0), start_wireguard(&bed, 1)];
    settle(&bed, 0);
    settle(&bed, 1);
    assert_connectivity(&bed);
    let mut wireguard_config = wireguard_config(0);
    wireguard_config.peers.clear();
    let wireguard_paths = wireguard_paths(&bed, 0);
    bed.nodes[0].within(async || {
        let kernel = LinuxKernel::open_with(wireguard_paths).expect("netlink");
        assert_eq!(
            kernel.sync_wireguard(Some(&wireguard_config), None).await.problem,
            None
        );
    });
    assert!(
        http_get(&bed.containers["caller2"], "10.128.16.101").is_err(),
        "the removed peer can still connect"
    );
}

#[test]
fn disabling_encryption_removes_the_device_and_the_process() {
    let bed = Bed::new("disabled", Bridging::Plain);
    let _process = start_wireguard(&bed, 0);
    settle(&bed, 0);
    let wireguard_paths = wireguard_paths(&bed, 0);
    let view = cluster(0, &READY);
    let host = wireguard_config(0).host;
    let path = wireguard_paths.socket.clone();
    bed.nodes[0].within(async || {
        let kernel = LinuxKernel::open_with(wireguard_paths).expect("netlink");
        assert_eq!(kernel.sync_wireguard(None, None).await.problem, None);
        reconcile_host(&kernel, &view, host).await;
        let observed = kernel.inspect(Some(host)).await.expect("inspect the kernel");
        assert!(
            observed.local.wireguard.is_none() && observed.tunnel(TunnelKind::Encrypted).device.is_none()
        );
        assert!(
            desired(&view, &observed.local)
                .tunnel(TunnelKind::Encrypted)
                .device
                .is_none()
        );
    });
    wait_until("userspace WireGuard exits after its device is deleted", || {
        !is_listening(&path)
    });
}

fn is_listening(socket: &Path) -> bool {
    std::os::unix::net::UnixStream::connect(socket).is_ok()
}

#[test]
fn userspace_wireguard_carries_jumbo_frames() {
    let bed = Bed::new("jumbo", Bridging::Plain);
    bed.switch
        .run("ip link set p11 mtu 9000 && ip link set p12 mtu 9000");
    let _running = [0, 1].map(|node_index| start_wireguard(&bed, node_index));
    for node_index in [0, 1] {
        bed.nodes[node_index].run("ip link set eth0 mtu 9000");
        settle(&bed, node_index);
    }
    // 10.255.128.2 is the second node's address inside WireGuard.
    wait_until("a reply to a large ping", || {
        bed.nodes[0]
            .try_run("busybox ping -c 1 -W 1 -s 8000 10.255.128.2")
            .is_ok()
    });
}

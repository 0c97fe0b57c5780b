//! Tests of encrypted networks on two nodes with userspace WireGuard. They check connectivity and inspect
//! packet captures for plaintext.

mod recovery;

use std::collections::BTreeMap;
use std::net::SocketAddrV4;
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

pub(crate) fn key(at: usize) -> PrivateKey {
    PrivateKey::from_bytes([u8::try_from(at).expect("small") + 1; 32])
}

/// Returns the test bed's view with its first network encrypted.
pub(crate) fn encrypted_view(at: usize) -> View {
    let mut view = cluster(at, &READY);
    view.networks
        .get_mut(&network(1))
        .expect("the network exists")
        .encryption = TrafficEncryption::Encrypted;
    for (at, id) in view.peers.clone().keys().enumerate() {
        view.peers[id].key = Some(key(at).public());
    }
    view
}

pub(crate) fn wireguard_config(at: usize) -> WireguardConfig {
    let view = encrypted_view(at);
    let this = view.local_peer().expect("the local node is in the view").clone();
    let tunnel_address = |peer: &shoal_agent::network::model::view::Peer| {
        let address = peer.number.wireguard_address_in(view.overlay.subnet);
        address.expect("the block is large enough")
    };
    let other = &view.peers[&node(u8::try_from(2 - at).expect("small"))];
    let peer = PeerConfig {
        endpoint: SocketAddrV4::new(other.host, WIREGUARD_PORT),
        address: tunnel_address(other),
    };
    WireguardConfig {
        key: key(at),
        host: this.host,
        address: IpNet::new_assert(tunnel_address(&this).into(), 17),
        port: WIREGUARD_PORT,
        peers: BTreeMap::from([(key(1 - at).public(), peer)]),
    }
}

pub(crate) fn socket(bed: &Bed, at: usize) -> PathBuf {
    bed.dir.join(format!("node{at}.sock"))
}

/// Returns the executable and socket paths of a node's userspace WireGuard.
pub(crate) fn wireguard_paths(bed: &Bed, at: usize) -> UserspaceProcess {
    let file = PathBuf::from(AGENT_BINARY);
    UserspaceProcess {
        executable: file,
        socket: socket(bed, at),
    }
}

/// Starts userspace WireGuard on a node, with the same command as the agent.
pub(crate) fn start_wireguard(bed: &Bed, at: usize) -> ChildGuard {
    let socket = socket(bed, at);
    let running = bed.nodes[at].start(&format!("{AGENT_BINARY} tunnel shlwg {}", socket.display()));
    wait_until("userspace WireGuard is listening", || socket.exists());
    running
}

/// Configures WireGuard and the kernel on a node. Returns the WireGuard implementation in use.
pub(crate) fn settle(bed: &Bed, at: usize) -> Option<WireguardBackend> {
    settle_with(bed, at, &wireguard_config(at))
}

/// Like `settle`, with the given WireGuard configuration.
pub(crate) fn settle_with(
    bed: &Bed,
    at: usize,
    wireguard_config: &WireguardConfig,
) -> Option<WireguardBackend> {
    settle_as(bed, (at, &encrypted_view(at)), wireguard_config)
}

/// Like `settle_with`, with the given view.
pub(crate) fn settle_as(
    bed: &Bed,
    (at, view): (usize, &View),
    wireguard_config: &WireguardConfig,
) -> Option<WireguardBackend> {
    let wireguard_paths = wireguard_paths(bed, at);
    bed.nodes[at].within(async || {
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

/// A tcpdump capture of the traffic between the nodes. It stops on drop.
pub(crate) struct Capture {
    file: PathBuf,
    running: ChildGuard,
}

impl Capture {
    pub(crate) fn start(bed: &Bed, name: &str) -> Self {
        let file = bed.dir.join(name);
        let running = bed.switch.start(&format!(
            "tcpdump -q -U -i p11 -s 0 -w {} 2>/dev/null",
            file.display()
        ));
        // tcpdump writes the file header once it is capturing.
        wait_until("tcpdump is capturing", || {
            std::fs::metadata(&file).is_ok_and(|file| file.len() > 0)
        });
        Self { file, running }
    }

    pub(crate) fn finish(self) -> Vec<u8> {
        std::thread::sleep(std::time::Duration::from_millis(300));
        drop(self.running);
        std::fs::read(&self.file).expect("a capture")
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
    let bed = Bed::new("sealed", Bridging::Plain);
    // Control: without encryption, the capture contains the plaintext.
    bed.settle(&READY);
    let wire = Capture::start(&bed, "clear");
    assert_connectivity(&bed);
    assert!(
        contains_text(&wire.finish(), "cgi-bin/who"),
        "the capture does not contain the unencrypted traffic"
    );

    let _processes = [start_wireguard(&bed, 0), start_wireguard(&bed, 1)];
    for at in [0, 1] {
        assert_eq!(settle(&bed, at), Some(WireguardBackend::Userspace));
    }
    let wire = Capture::start(&bed, "sealed");
    assert_connectivity(&bed);
    let wire = wire.finish();
    assert!(
        !contains_text(&wire, "cgi-bin/who") && !contains_text(&wire, "task2"),
        "the capture contains plaintext"
    );
    assert!(wire.len() > 20_000, "too little traffic was captured");

    // Tasks on both nodes see an external client's address, regardless of the node that it connects to.
    for at in ["10.99.0.11:8001", "10.99.0.12:8001"] {
        let seen = sample_backends(&bed.client, at);
        assert_eq!(seen, (both_tasks(), ["10.99.0.99".to_owned()].into()), "{at}");
    }
    let outsider = &bed.containers["stranger"];
    assert_eq!(
        sample_backends(outsider, "10.99.0.11:8001").0,
        both_tasks(),
        "from an unencrypted network"
    );
}

#[test]
fn no_plaintext_is_sent_while_wireguard_is_down_and_a_restart_recovers() {
    let bed = Bed::new("unsealed", Bridging::Plain);
    let mut processes = vec![start_wireguard(&bed, 0), start_wireguard(&bed, 1)];
    settle(&bed, 0);
    settle(&bed, 1);
    assert_connectivity(&bed);
    processes.remove(0);
    let node = &bed.nodes[0];
    wait_until("the devices are gone", || {
        node.run("ip -br link").find("shlvxe").is_none()
    });
    let wire = Capture::start(&bed, "gone");
    let caller = &bed.containers["caller1"];
    for at in ["10.128.16.102", "10.128.16.2"] {
        for _ in 0..4 {
            http_get(caller, at).ok();
        }
    }
    assert!(
        http_get(caller, "10.128.16.102").is_err(),
        "the task is reachable without encryption"
    );
    for at in ["127.0.0.1:8001", "10.128.16.2"] {
        for _ in 0..4 {
            http_get(node, at).ok();
        }
    }
    assert!(
        !contains_text(&wire.finish(), "cgi-bin/who"),
        "traffic was sent in plaintext"
    );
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
    let bed = Bed::new("lost", Bridging::Plain);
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
    let bed = Bed::new("left", Bridging::Plain);
    let _process = start_wireguard(&bed, 0);
    settle(&bed, 0);
    let (wireguard_paths, view, host) = (
        wireguard_paths(&bed, 0),
        cluster(0, &READY),
        wireguard_config(0).host,
    );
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

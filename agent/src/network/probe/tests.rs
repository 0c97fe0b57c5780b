//! Tests the probes over real sockets, with loopback addresses as hosts.

use std::net::{Ipv4Addr, SocketAddr, UdpSocket as StdSocket};
use std::time::Duration;

use shoal_proto::id::NodeId;
use shoal_proto::net::encryption::EncryptedPairs;
use shoal_proto::net::probe::{ConnectivityProblem, ProbePath, Reachability};
use shoal_proto::time::Timestamp;

use super::packet::{ProbePacket, SMALL_LEN};
use super::{PEERS_PER_ROUND_MAX, PeerAddresses, ProbeTargets, Probes, peers_for_round};

fn id(n: u64) -> NodeId {
    NodeId::new(Timestamp::from_ms(n), 0)
}

/// Returns a peer with the host address `127.0.n.1` and the overlay address `127.0.n.2`.
fn peer(n: u8) -> PeerAddresses {
    PeerAddresses {
        host: Ipv4Addr::new(127, 0, n, 1),
        overlay: Ipv4Addr::new(127, 0, n, 2),
        encrypted: None,
        is_encrypted: false,
        needs_proof: false,
    }
}

async fn wait_for(
    probes: &Probes,
    description: &str,
    predicate: impl Fn(&Reachability) -> bool,
) -> Reachability {
    for _ in 0..600 {
        if let Some(reach) = probes.reachability().into_iter().find(&predicate) {
            return reach;
        }
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
    panic!("timed out waiting for {description}: {:?}", probes.reachability());
}

#[test]
fn only_probes_since_the_request_prove_a_path() {
    let probes = Probes::default();
    let answer_three = || {
        for _ in 0..3 {
            let number = probes.history().record_sent(id(9), ProbePath::Encrypted, 0);
            probes.history().record_reply(number, 1);
        }
    };
    answer_three();
    let peer = PeerAddresses {
        needs_proof: true,
        ..peer(9)
    };
    probes.set_peers(ProbeTargets {
        nodes: [(id(9), peer)].into(),
        tunnel_mtu: 1_450,
        pending_encryption: Some(EncryptedPairs::All),
    });
    assert_eq!(probes.encryption_proof().unwrap().unproven, [id(9)]);
    answer_three();
    assert_eq!(probes.encryption_proof().unwrap().unproven, []);
}

#[tokio::test]
async fn detects_a_broken_tunnel() {
    // The peer replies only on its host address, so overlay probes are lost.
    let port = StdSocket::bind("127.0.0.1:0")
        .expect("a port")
        .local_addr()
        .expect("bound")
        .port();
    let host = tokio::net::UdpSocket::bind((peer(9).host, port))
        .await
        .expect("the peer's port");
    tokio::spawn(async move {
        let mut buffer = [0; 2_000];
        loop {
            let (length, from) = host.recv_from(&mut buffer).await.expect("a packet");
            let Some(ProbePacket::Request(number)) = ProbePacket::parse(&buffer[..length]) else {
                continue;
            };
            let reply = ProbePacket::Reply(number, false).encode(length);
            host.send_to(&reply, from).await.expect("the reply is sent");
        }
    });
    let peers = ProbeTargets {
        nodes: [(id(9), peer(9))].into(),
        tunnel_mtu: 1_450,
        pending_encryption: None,
    };
    let probes = Probes::default();
    probes.set_peers(peers);
    let running = probes.clone();
    let address = SocketAddr::from(([127, 0, 0, 1], port));
    let run = tokio::spawn(async move { running.run_at(address).await });
    let reach = wait_for(&probes, "the tunnel to be found broken", |reach| {
        reach.problem().is_some()
    })
    .await;
    assert_eq!(
        (reach.node, reach.problem()),
        (id(9), Some(ConnectivityProblem::Tunnel))
    );
    assert!(
        reach.host.received > 0 && reach.overlay_full.sent > 0,
        "{reach:?}"
    );
    assert_eq!(probes.problem(), None);
    run.abort();
}

#[tokio::test]
async fn replies_only_to_peers() {
    let probes = Probes::default();
    let address = StdSocket::bind("127.0.0.1:0")
        .expect("a port")
        .local_addr()
        .expect("bound");
    let running = probes.clone();
    let run = tokio::spawn(async move { running.run_at(address).await });
    let client = tokio::net::UdpSocket::bind((peer(7).host, 0))
        .await
        .expect("a port");
    let request = ProbePacket::Request(5).encode(SMALL_LEN);
    let mut buffer = [0; 200];
    let mut gets_reply = async || {
        client
            .send_to(&request, address)
            .await
            .expect("the request is sent");
        tokio::time::timeout(Duration::from_millis(200), client.recv_from(&mut buffer))
            .await
            .is_ok()
    };
    assert!(!gets_reply().await, "a host that is not a peer got a reply");
    probes.set_peers(ProbeTargets {
        nodes: [(id(7), peer(7))].into(),
        tunnel_mtu: 0,
        pending_encryption: None,
    });
    let mut replied = false;
    for _ in 0..50 {
        replied = replied || gets_reply().await;
    }
    assert!(replied, "a peer gets a reply");
    run.abort();
}

#[tokio::test]
async fn reports_a_port_in_use() {
    let occupant = StdSocket::bind("127.0.0.1:0").expect("a port");
    let address = occupant.local_addr().expect("bound");
    let probes = Probes::default();
    let running = probes.clone();
    let run = tokio::spawn(async move { running.run_at(address).await });
    for _ in 0..100 {
        if probes.problem().is_some() {
            break;
        }
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
    let message = probes.problem().expect("a problem");
    assert!(message.contains(&address.port().to_string()), "{message}");
    run.abort();
}

#[test]
fn probes_each_peer_once_across_rounds() {
    let peer_count = u64::try_from(PEERS_PER_ROUND_MAX).expect("small") * 2 + 1;
    let peers = ProbeTargets {
        nodes: (1..=peer_count).map(|n| (id(n), peer(1))).collect(),
        tunnel_mtu: 0,
        pending_encryption: None,
    };
    let mut probed: Vec<NodeId> = (0..3)
        .flat_map(|round| {
            peers_for_round(&peers, round)
                .map(|(id, _)| *id)
                .collect::<Vec<_>>()
        })
        .collect();
    assert_eq!(u64::try_from(probed.len()).expect("small"), peer_count);
    probed.sort_unstable();
    probed.dedup();
    assert_eq!(
        u64::try_from(probed.len()).expect("small"),
        peer_count,
        "each peer is probed once"
    );
}

//! Tests of the UDP sender of userspace WireGuard, over loopback sockets. With generic segmentation offload
//! (GSO), it passes a *batch* of packets to the kernel in one call. A batch has one destination and one
//! packet length, except that its last packet may be shorter.

use std::net::{IpAddr, Ipv4Addr, SocketAddr, UdpSocket};
use std::sync::atomic::Ordering;
use std::time::Duration;

use gotatun::packet::PacketBufPool;
use gotatun::udp::{UdpSend as _, UdpTransportFactory as _, UdpTransportFactoryParams};
use nix::sys::socket::{setsockopt, sockopt};

use super::{
    AddressedPacket, GsoSender, GsoSocketFactory, PAYLOAD_MAX, SEGMENTS_MAX, batch_len, unbatched_len,
};

fn receiver() -> UdpSocket {
    let socket = UdpSocket::bind((Ipv4Addr::LOCALHOST, 0)).expect("a port");
    socket
        .set_read_timeout(Some(Duration::from_secs(10)))
        .expect("the read timeout is set");
    socket
}

fn address_of(receiver: &UdpSocket) -> SocketAddr {
    receiver.local_addr().expect("an address")
}

/// Returns packets of the given lengths, each filled with its index.
fn packets(lengths: &[usize], to: SocketAddr) -> Vec<AddressedPacket> {
    let pool = PacketBufPool::<4096>::new(0);
    let packet = |(number, length): (usize, &usize)| {
        let mut packet = pool.get();
        packet.truncate(*length);
        packet.fill(u8::try_from(number).expect("few"));
        (packet, to)
    };
    lengths.iter().enumerate().map(packet).collect()
}

async fn sender() -> GsoSender {
    let params = UdpTransportFactoryParams {
        addr: Some(IpAddr::V4(Ipv4Addr::LOCALHOST)),
        port: 0,
        fwmark: None,
    };
    let bound = GsoSocketFactory::with_buffers(1 << 20).bind(&params).await;
    bound.expect("a port").0
}

async fn send(sender: &GsoSender, mut packets: Vec<AddressedPacket>) {
    let sent = sender.send_many_to(&mut Default::default(), &mut packets).await;
    sent.expect("the packets are sent");
    assert!(packets.is_empty(), "some packets were not sent");
}

/// Receives `count` datagrams and returns the length and first byte of each.
fn arrivals(receiver: &UdpSocket, count: usize) -> Vec<(usize, u8)> {
    let mut buffer = [0; 65_536];
    let mut receive = || (receiver.recv(&mut buffer).expect("a packet arrives"), buffer[0]);
    (0..count).map(|_| receive()).collect()
}

#[tokio::test]
async fn batches_packets_of_equal_length() {
    let to = receiver();
    // With GRO, the receiver gets a batch as one datagram.
    setsockopt(&to, sockopt::UdpGroSegment, &true).expect("the kernel supports UDP GRO");
    send(
        &sender().await,
        packets(&[1_000, 1_000, 1_000, 200], address_of(&to)),
    )
    .await;
    assert_eq!(arrivals(&to, 1), [(3_200, 0)]);
}

#[tokio::test]
async fn preserves_packet_boundaries_and_order() {
    let (first, second) = (receiver(), receiver());
    let lengths = [100, 100, 40, 100, 300, 300, 300, 20, 20];
    let mut mixed = packets(&lengths, address_of(&first));
    mixed.extend(packets(&[50, 50], address_of(&second)));
    mixed.extend(packets(&[60], address_of(&first)));
    send(&sender().await, mixed).await;
    let mut expected: Vec<(usize, u8)> = lengths.iter().copied().zip(0..).collect();
    expected.push((60, 0));
    assert_eq!(arrivals(&first, expected.len()), expected);
    assert_eq!(arrivals(&second, 2), [(50, 0), (50, 1)]);
}

#[tokio::test]
async fn sends_individually_without_gso() {
    let to = receiver();
    let sender = sender().await;
    sender.gso_enabled.store(false, Ordering::Relaxed);
    send(&sender, packets(&[500; 70], address_of(&to))).await;
    let expected: Vec<(usize, u8)> = (0..70).map(|number| (500, number)).collect();
    assert_eq!(arrivals(&to, 70), expected);
}

#[tokio::test]
async fn rejected_batch_does_not_disable_gso() {
    let to = receiver();
    let sender = sender().await;
    // No kernel accepts this many segments. The error is the same as for a segment above the path MTU.
    let batch = packets(&[10; 200], address_of(&to));
    assert!(
        !sender.send_batch(&batch).await.expect("no failure"),
        "the oversized batch was accepted"
    );
    assert!(
        sender.send_batch(&batch[..2]).await.expect("no failure"),
        "refused"
    );
    assert_eq!(arrivals(&to, 2), [(10, 0), (10, 1)]);
    assert!(sender.gso_enabled.load(Ordering::Relaxed));
}

#[test]
fn computes_batch_lengths() {
    let to = SocketAddr::from((Ipv4Addr::LOCALHOST, 1));
    let other = SocketAddr::from((Ipv4Addr::LOCALHOST, 2));
    // `batch_len` is the number of packets in the first batch.
    for (lengths, expected) in [
        (vec![9], 1),
        (vec![9, 9, 9], 3),
        (vec![9, 9, 8, 9], 3),
        (vec![9, 10, 10], 1),
        (vec![9; 100], SEGMENTS_MAX),
        (vec![1_452; 60], PAYLOAD_MAX / 1_452),
    ] {
        assert_eq!(batch_len(&packets(&lengths, to)), expected, "{lengths:?}");
    }
    let mut mixed = packets(&[9, 9], to);
    mixed.extend(packets(&[9], other));
    assert_eq!(batch_len(&mixed), 2);
    // `unbatched_len` is the number of packets before the first batch of two or more.
    for (lengths, expected) in [(vec![9, 9], 0), (vec![1, 2, 3], 3), (vec![1, 2, 3, 3], 2)] {
        assert_eq!(unbatched_len(&packets(&lengths, to)), expected, "{lengths:?}");
    }
}

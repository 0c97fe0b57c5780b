//! Tests of the batches that userspace WireGuard writes to its TUN device.

use bytes::BytesMut;
use gotatun::packet::Packet;

use super::{PAYLOAD_MAX, SEGMENTS_MAX, batch_len, encode, supports_batches};

/// Returns a datagram from 10.1.0.2:5000 to 10.1.0.1:4788, without checksums.
fn datagram(payload: &[u8]) -> Packet {
    let length = u16::try_from(payload.len()).expect("a short payload");
    let words = [
        0x4500,
        28 + length,
        0,
        0,
        0x4011,
        0,
        0x0a01,
        2,
        0x0a01,
        1,
        5_000,
        4_788,
        8 + length,
        0,
    ];
    let mut bytes = BytesMut::from(words.map(u16::to_be_bytes).as_flattened());
    bytes.extend_from_slice(payload);
    Packet::from_bytes(bytes)
}

#[test]
fn batch_has_one_length_except_for_its_last_packet() {
    for (lengths, expected) in [
        (vec![9], 1),
        (vec![9, 9, 8, 9], 3),
        (vec![9, 10], 1),
        (vec![9, 0], 1),
        (vec![0, 0], 1),
        (vec![9; 100], SEGMENTS_MAX),
        (vec![1_400; 60], PAYLOAD_MAX / 1_400),
    ] {
        let packets = Vec::from_iter(lengths.iter().map(|length| datagram(&[0; 1_400][..*length])));
        assert_eq!(batch_len(&packets), expected, "{lengths:?}");
    }
}

#[test]
fn batch_has_only_whole_datagrams_of_one_flow() {
    let with_byte = |at: usize, value: u8| {
        let mut packet = datagram(b"abc");
        packet[at] = value;
        packet
    };
    // The type of service, the TTL, both addresses and both ports.
    for at in [1, 8, 15, 19, 21, 23] {
        assert_eq!(batch_len(&[datagram(b"abc"), with_byte(at, 99)]), 1, "byte {at}");
    }
    // IP options, IPv6, a first and a later fragment, TCP, and a wrong UDP length.
    for (at, value) in [(0, 0x46), (0, 0x60), (6, 0x20), (7, 1), (9, 6), (25, 9)] {
        assert_eq!(
            batch_len(&[with_byte(at, value), with_byte(at, value)]),
            1,
            "byte {at}"
        );
    }
    // The id may differ.
    assert_eq!(batch_len(&[datagram(b"abc"), with_byte(5, 99)]), 2);
}

#[test]
fn single_packet_is_unchanged() {
    let mut buffer = vec![1];
    encode(&[datagram(b"abc")], &mut buffer);
    assert_eq!(buffer[..10], [0_u8; 10]);
    assert_eq!(buffer[10..], datagram(b"abc")[..]);
}

#[test]
fn batch_is_one_datagram_with_a_segment_size() {
    let mut buffer = Vec::new();
    encode(&[datagram(b"abc"), datagram(b"def"), datagram(b"g")], &mut buffer);
    let virtio = [28, 3, 20, 6].map(u16::to_ne_bytes);
    let headers = [
        0x4500, 35, 0, 0, 0x4011, 0x66c6, 0x0a01, 2, 0x0a01, 1, 5_000, 4_788, 15, 0x1425,
    ]
    .map(u16::to_be_bytes);
    let expected: [&[u8]; 4] = [&[1, 5], virtio.as_flattened(), headers.as_flattened(), b"abcdefg"];
    assert_eq!(buffer, expected.concat());
}

#[test]
fn only_recent_kernels_get_batches() {
    for release in ["6.12.48+deb13-amd64", "7.0-rc1"] {
        assert!(supports_batches(release), "{release}");
    }
    for release in ["6.8.0-45-generic", "5.15.0", ""] {
        assert!(!supports_batches(release), "{release}");
    }
}

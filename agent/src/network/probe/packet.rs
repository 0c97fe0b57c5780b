//! Wire format of the probes between agents. A reply has the same sequence number and length as its request.
//!
//! Beyond the length of a small probe, a reply holds the addresses of the sender's *ended tasks*: those that the
//! managers still list as ready. Without a quorum, the peers have no other way to learn of a crash.

use std::collections::BTreeSet;
use std::net::Ipv4Addr;

/// Prefix of every packet. It also identifies the format version.
const MAGIC: [u8; 8] = *b"shoal-p1";
/// Length of the magic, the type byte, the sequence number and the flag.
const HEADER_LEN: usize = MAGIC.len() + 1 + 8 + 1;
/// Payload length of a small probe.
pub(super) const SMALL_LEN: usize = 64;
/// Combined length of the IPv4 and UDP headers.
pub(super) const IP_UDP_HEADERS_LEN: usize = 28;

/// A probe packet with its sequence number.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum ProbePacket {
    Request(u64),
    /// The flag is set if the sender's firewall drops connections to its tasks.
    Reply(u64, bool),
}

impl ProbePacket {
    /// Encodes the packet and pads it to `len` bytes. The header is never truncated.
    pub(super) fn encode(self, len: usize) -> Vec<u8> {
        let (kind, number, flag) = match self {
            Self::Request(number) => (b'?', number, false),
            Self::Reply(number, is_blocked) => (b'!', number, is_blocked),
        };
        let mut bytes = Vec::with_capacity(len.max(HEADER_LEN));
        bytes.extend(MAGIC);
        bytes.push(kind);
        bytes.extend(number.to_be_bytes());
        bytes.push(flag.into());
        bytes.resize(len.max(HEADER_LEN), 0);
        bytes
    }

    /// Parses a packet. Returns `None` if the bytes are not a probe.
    pub(super) fn parse(bytes: &[u8]) -> Option<Self> {
        let (kind, rest) = bytes.strip_prefix(&MAGIC)?.split_first()?;
        let number = u64::from_be_bytes(rest.get(..8)?.try_into().ok()?);
        match kind {
            b'?' => Some(Self::Request(number)),
            b'!' => Some(Self::Reply(number, rest.get(8) == Some(&1))),
            _ => None,
        }
    }
}

/// Writes as many addresses of ended tasks as fit into an encoded reply.
pub(super) fn write_ended_tasks(reply: &mut [u8], addresses: &BTreeSet<Ipv4Addr>) {
    let (places, _) = reply.get_mut(SMALL_LEN..).unwrap_or_default().as_chunks_mut();
    for (place, address) in places.iter_mut().zip(addresses) {
        *place = address.octets();
    }
}

/// Returns the addresses of the ended tasks in a reply, or `None` if it is small.
pub(super) fn read_ended_tasks(reply: &[u8]) -> Option<BTreeSet<Ipv4Addr>> {
    let (places, _) = reply.get(SMALL_LEN..)?.as_chunks::<4>();
    let addresses = places.iter().map(|octets| Ipv4Addr::from(*octets));
    (!places.is_empty()).then(|| {
        addresses
            .take_while(|address| !address.is_unspecified())
            .collect()
    })
}

#[cfg(test)]
mod tests {
    use super::{BTreeSet, Ipv4Addr, ProbePacket, SMALL_LEN, read_ended_tasks, write_ended_tasks};

    #[test]
    fn reply_lists_the_ended_tasks_that_fit() {
        let ended = BTreeSet::from([1, 2, 3].map(|n| Ipv4Addr::new(10, 0, 0, n)));
        for (len, count) in [(SMALL_LEN, None), (SMALL_LEN + 9, Some(2)), (1_400, Some(3))] {
            let mut reply = ProbePacket::Reply(1, false).encode(len);
            write_ended_tasks(&mut reply, &ended);
            let expected = count.map(|count| ended.iter().copied().take(count).collect());
            assert_eq!(read_ended_tasks(&reply), expected);
            assert_eq!(ProbePacket::parse(&reply), Some(ProbePacket::Reply(1, false)));
        }
    }

    #[test]
    fn packets_round_trip() {
        for packet in [
            ProbePacket::Request(7),
            ProbePacket::Reply(u64::MAX, false),
            ProbePacket::Reply(1, true),
        ] {
            let bytes = packet.encode(SMALL_LEN);
            assert_eq!(
                (bytes.len(), ProbePacket::parse(&bytes)),
                (SMALL_LEN, Some(packet))
            );
        }
    }

    #[test]
    fn rejects_foreign_packets() {
        let cut = &ProbePacket::Request(1).encode(0)[..12];
        for bytes in [&b""[..], b"shoal-p1", b"shoal-p2?\0\0\0\0\0\0\0\0", cut] {
            assert_eq!(ProbePacket::parse(bytes), None, "{bytes:?}");
        }
    }
}

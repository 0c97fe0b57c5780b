//! Wire format of the probes between agents. A reply has the same sequence number and length as its request.

/// Prefix of every packet. It also identifies the format version.
const MAGIC: [u8; 8] = *b"shoal-p1";
/// Length of the magic, the type byte and the sequence number.
const HEADER_LEN: usize = MAGIC.len() + 1 + 8;
/// Payload length of a small probe.
pub(super) const SMALL_LEN: usize = 64;
/// Combined length of the IPv4 and UDP headers.
pub(super) const AROUND_LEN: usize = 28;

/// A probe packet with its sequence number.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Packet {
    Question(u64),
    Answer(u64),
}

impl Packet {
    /// Encodes the packet and pads it to `len` bytes. The header is never truncated.
    #[must_use]
    pub(super) fn bytes(self, len: usize) -> Vec<u8> {
        let (kind, number) = match self {
            Self::Question(number) => (b'?', number),
            Self::Answer(number) => (b'!', number),
        };
        let mut bytes = Vec::with_capacity(len.max(HEADER_LEN));
        bytes.extend(MAGIC);
        bytes.push(kind);
        bytes.extend(number.to_be_bytes());
        bytes.resize(len.max(HEADER_LEN), 0);
        bytes
    }

    /// Parses a packet. Returns `None` if the bytes are not a probe.
    #[must_use]
    pub(super) fn read(bytes: &[u8]) -> Option<Self> {
        let (kind, rest) = bytes.strip_prefix(&MAGIC)?.split_first()?;
        let number = u64::from_be_bytes(rest.get(..8)?.try_into().ok()?);
        match kind {
            b'?' => Some(Self::Question(number)),
            b'!' => Some(Self::Answer(number)),
            _ => None,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::{Packet, SMALL_LEN};

    #[test]
    fn a_packet_is_read_as_it_was_written() {
        for packet in [Packet::Question(7), Packet::Answer(u64::MAX)] {
            let bytes = packet.bytes(SMALL_LEN);
            assert_eq!((bytes.len(), Packet::read(&bytes)), (SMALL_LEN, Some(packet)));
        }
    }

    #[test]
    fn the_bytes_of_others_are_nothing() {
        let cut = &Packet::Question(1).bytes(0)[..12];
        for bytes in [&b""[..], b"shoal-p1", b"shoal-p2?\0\0\0\0\0\0\0\0", cut] {
            assert_eq!(Packet::read(bytes), None, "{bytes:?}");
        }
    }
}

//! Minimal framing of nfnetlink (netfilter netlink) messages and attributes, for the conntrack client and the
//! nftables watcher. The header fields are in native byte order, and the sizes are in bytes:
//!
//! ```text
//! netlink header     length (4), type (2), flags (2), sequence number (4), port id (4)
//! nfnetlink header   address family (1), version (1), resource id (2)
//! each attribute     length (2), type (2), value, padding to a multiple of 4
//! ```
//!
//! A length includes its own header, but not the padding.

use std::io;

use nix::libc::NETLINK_NETFILTER;
use rtnetlink::sys::{Socket, SocketAddr};

/// `AF_UNSPEC`, which selects all address families.
pub(super) const ANY_FAMILY: u8 = 0;
/// `NLM_F_REQUEST`.
const REQUEST: u16 = 0x01;
/// Combined length of the netlink and nfnetlink headers.
pub(super) const HEADERS_LEN: usize = NETLINK_HEADER_LEN + 4;
const NETLINK_HEADER_LEN: usize = 16;
/// Mask for an attribute's type. The upper two bits are encoding flags.
const TYPE_MASK: u16 = 0x3fff;

/// Opens a blocking socket for requests.
pub(super) fn open() -> io::Result<Socket> {
    let socket = Socket::new(NETLINK_NETFILTER)?;
    socket.bind_auto()?;
    socket.connect(&SocketAddr::new(0, 0))?;
    Ok(socket)
}

/// Encodes a request: the netlink header, the nfnetlink header and the attributes.
pub(super) fn request(kind: u16, family: u8, flags: u16, attributes: &[u8]) -> Vec<u8> {
    let length = u32::try_from(HEADERS_LEN + attributes.len()).unwrap_or(u32::MAX);
    let mut message = length.to_ne_bytes().to_vec();
    message.extend(kind.to_ne_bytes());
    message.extend((REQUEST | flags).to_ne_bytes());
    // Sequence number and port id. Zero is enough, because only one request is in flight.
    message.extend([0; 8]);
    message.extend([family, 0, 0, 0]);
    message.extend(attributes);
    message
}

/// Rounds a length up to netlink's four-byte alignment.
fn aligned(length: usize) -> usize {
    length.div_ceil(4) * 4
}

/// One netlink message.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct RawMessage<'a> {
    pub(super) kind: u16,
    /// In a notification, the port id of the socket that sent the triggering request.
    pub(super) port: u32,
    /// Starts with the nfnetlink header, if the message has one.
    pub(super) body: &'a [u8],
}

/// Splits a datagram into its messages.
pub(super) fn messages(mut bytes: &[u8]) -> impl Iterator<Item = RawMessage<'_>> {
    std::iter::from_fn(move || {
        let length = bytes.get(..4)?.try_into().ok().map(u32::from_ne_bytes)? as usize;
        let message = bytes.get(..length)?;
        let body = message.get(NETLINK_HEADER_LEN..)?;
        bytes = bytes.get(aligned(length)..).unwrap_or_default();
        Some(RawMessage {
            kind: u16::from_ne_bytes([message[4], message[5]]),
            port: u32::from_ne_bytes([message[12], message[13], message[14], message[15]]),
            body,
        })
    })
}

/// Returns the value of the first attribute of the given type.
pub(super) fn attribute(mut bytes: &[u8], wanted: u16) -> Option<&[u8]> {
    loop {
        let head: [u8; 4] = bytes.get(..4)?.try_into().ok()?;
        let length = usize::from(u16::from_ne_bytes([head[0], head[1]]));
        let value = bytes.get(4..length)?;
        if u16::from_ne_bytes([head[2], head[3]]) & TYPE_MASK == wanted {
            return Some(value);
        }
        bytes = bytes.get(aligned(length)..)?;
    }
}

/// Appends an attribute.
pub(super) fn write_attribute(bytes: &mut Vec<u8>, kind: u16, value: &[u8]) {
    let length = u16::try_from(value.len() + 4).unwrap_or(u16::MAX);
    bytes.extend(length.to_ne_bytes());
    bytes.extend(kind.to_ne_bytes());
    bytes.extend(value);
    bytes.resize(aligned(bytes.len()), 0);
}

#[cfg(test)]
mod tests {
    use super::{RawMessage, attribute, messages, write_attribute};

    #[test]
    fn splits_messages_and_attributes() {
        // Each attribute is a length, a type and a padded value. The second type has the `NLA_F_NESTED` flag.
        let attributes = [
            &7_u16.to_ne_bytes()[..],
            &1_u16.to_ne_bytes(),
            b"abc\0",
            &8_u16.to_ne_bytes(),
            &0x8002_u16.to_ne_bytes(),
            b"defg",
        ]
        .concat();
        assert_eq!(attribute(&attributes, 1), Some(&b"abc"[..]));
        assert_eq!(attribute(&attributes, 2), Some(&b"defg"[..]));
        assert_eq!(attribute(&attributes, 3), None);
        assert_eq!(
            attribute(&attributes[..14], 2),
            None,
            "the attribute is truncated"
        );

        // A message of length 20 and type 9, in which all other bytes are 5.
        let mut message = vec![20, 0, 0, 0, 9, 0];
        message.resize(20, 5);
        let datagram = [message.clone(), message].concat();
        let expected = RawMessage {
            kind: 9,
            port: 0x0505_0505,
            body: &[5; 4],
        };
        assert_eq!(messages(&datagram).collect::<Vec<_>>(), [expected; 2]);
        assert_eq!(messages(&datagram[..30]).count(), 1);
    }

    #[test]
    fn attributes_round_trip() {
        let mut bytes = Vec::new();
        write_attribute(&mut bytes, 1, b"abc");
        write_attribute(&mut bytes, 2, b"defg");
        assert_eq!(bytes.len(), 16);
        assert_eq!(attribute(&bytes, 1), Some(&b"abc"[..]));
        assert_eq!(attribute(&bytes, 2), Some(&b"defg"[..]));
    }
}

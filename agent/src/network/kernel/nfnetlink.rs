//! Minimal framing of nfnetlink (netfilter netlink) messages and attributes, for the conntrack client and the
//! nftables watcher. These parts follow the netlink header. Their fields are in native byte order, and the sizes are in
//! bytes:
//!
//! ```text
//! nfnetlink header   address family (1), version (1), resource id (2)
//! each attribute     length (2), type (2), value, padding to a multiple of 4
//! ```
//!
//! A length includes its own header, but not the padding.

use std::io;

use nix::libc::NETLINK_NETFILTER;
use rtnetlink::sys::{Socket, SocketAddr};

use crate::network::host::netlink::{self, aligned};

/// `AF_UNSPEC`, which selects all address families.
pub(super) const ANY_FAMILY: u8 = 0;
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
    netlink::request(kind, flags, &[&[family, 0, 0, 0][..], attributes].concat())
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
    use super::{attribute, write_attribute};
    use crate::network::host::netlink::{RawMessage, messages};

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

//! Minimal framing of netlink messages. The fields of the header are in native byte order, and the sizes are in bytes:
//!
//! ```text
//! length (4), type (2), flags (2), sequence number (4), port id (4)
//! ```
//!
//! The length includes the header, but not the padding to a multiple of 4.

pub(crate) const HEADER_LEN: usize = 16;
/// The message types `NLMSG_DONE` and `NLMSG_ERROR`.
pub(crate) const DONE: u16 = 3;
pub(crate) const ERROR: u16 = 2;
/// `NLM_F_DUMP`.
pub(crate) const DUMP: u16 = 0x300;
/// `NLM_F_REQUEST`.
const REQUEST: u16 = 0x01;

/// One netlink message.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct RawMessage<'a> {
    pub(crate) kind: u16,
    /// In a notification, the port id of the socket that sent the triggering request.
    pub(crate) port: u32,
    /// Starts with the protocol's own header, if the message has one.
    pub(crate) body: &'a [u8],
}

/// Encodes a request.
pub(crate) fn request(kind: u16, flags: u16, body: &[u8]) -> Vec<u8> {
    let length = u32::try_from(HEADER_LEN + body.len()).unwrap_or(u32::MAX);
    let mut message = length.to_ne_bytes().to_vec();
    message.extend(kind.to_ne_bytes());
    message.extend((REQUEST | flags).to_ne_bytes());
    // Sequence number and port id. Zero is enough, because only one request is in flight.
    message.extend([0; 8]);
    message.extend(body);
    message
}

/// Splits a datagram into its messages.
pub(crate) fn messages(mut bytes: &[u8]) -> impl Iterator<Item = RawMessage<'_>> {
    std::iter::from_fn(move || {
        let length = bytes.get(..4)?.try_into().ok().map(u32::from_ne_bytes)? as usize;
        let message = bytes.get(..length)?;
        let body = message.get(HEADER_LEN..)?;
        bytes = bytes.get(aligned(length)..).unwrap_or_default();
        Some(RawMessage {
            kind: u16::from_ne_bytes([message[4], message[5]]),
            port: u32::from_ne_bytes([message[12], message[13], message[14], message[15]]),
            body,
        })
    })
}

/// Rounds a length up to netlink's four-byte alignment.
pub(crate) fn aligned(length: usize) -> usize {
    length.div_ceil(4) * 4
}

//! The WireGuard (X25519) public key that a node uses for encrypted networks. The private key never leaves
//! the node and has no type in this crate.

use std::fmt;
use std::str::FromStr;

use serde::{Deserialize, Serialize};

/// A WireGuard public key. Its text form is base64, as in the `wg` tool.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(rename = "TunnelKey")]
pub struct WireGuardKey([u8; 32]);

#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error(
    "{0:?} is not a WireGuard public key: expected 32 bytes in base64, not all zero, as printed by `wg \
     pubkey`"
)]
pub struct InvalidWireGuardKey(String);

impl WireGuardKey {
    /// Creates a key from its bytes. Returns `None` for the all-zero key, which is invalid.
    pub fn from_bytes(bytes: [u8; 32]) -> Option<Self> {
        (bytes != [0; 32]).then_some(Self(bytes))
    }

    /// Returns the raw key.
    pub const fn as_bytes(&self) -> &[u8; 32] {
        &self.0
    }
}

impl fmt::Display for WireGuardKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&data_encoding::BASE64.encode(&self.0))
    }
}

impl fmt::Debug for WireGuardKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{self}")
    }
}

impl FromStr for WireGuardKey {
    type Err = InvalidWireGuardKey;
    fn from_str(text: &str) -> Result<Self, InvalidWireGuardKey> {
        let bytes = data_encoding::BASE64.decode(text.as_bytes()).ok();
        let bytes = bytes.and_then(|bytes| bytes.try_into().ok());
        let key = bytes.and_then(Self::from_bytes);
        key.ok_or_else(|| InvalidWireGuardKey(text.to_owned()))
    }
}

#[cfg(test)]
mod tests {
    use super::WireGuardKey;

    #[test]
    fn round_trips_and_rejects_invalid_keys() {
        let key = WireGuardKey::from_bytes([7; 32]).unwrap();
        assert_eq!(key.to_string().parse(), Ok(key));
        assert_eq!(key.to_string().len(), 44);
        let unpadded = "A".repeat(43);
        let all_zero = format!("{unpadded}=");
        for text in ["", "AAAA", &unpadded, &all_zero, "é"] {
            assert!(text.parse::<WireGuardKey>().is_err(), "{text}");
        }
    }
}

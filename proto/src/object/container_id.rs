//! Docker container ids in a compact form. Every manager stores one per task, so the usual id takes 32 bytes
//! and no allocation.

use std::fmt;

use data_encoding::HEXLOWER;
use serde::{Deserialize, Deserializer, Serialize, Serializer};

#[derive(Clone, PartialEq, Eq)]
pub struct ContainerId(Repr);

#[derive(Clone, PartialEq, Eq)]
enum Repr {
    /// An id of 64 lowercase hexadecimal digits, as the Engine generates them.
    Bytes([u8; 32]),
    /// An id in any other format.
    Text(Box<str>),
}

impl From<&str> for ContainerId {
    fn from(text: &str) -> Self {
        let mut bytes = [0; 32];
        let is_hex = text.len() == 64 && HEXLOWER.decode_mut(text.as_bytes(), &mut bytes).is_ok();
        Self(if is_hex {
            Repr::Bytes(bytes)
        } else {
            Repr::Text(text.into())
        })
    }
}

impl fmt::Display for ContainerId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &self.0 {
            Repr::Bytes(bytes) => f.pad(HEXLOWER.encode_mut_str(bytes, &mut [0; 64])),
            Repr::Text(text) => f.pad(text),
        }
    }
}

impl fmt::Debug for ContainerId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "ContainerId({self})")
    }
}

impl Serialize for ContainerId {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        match &self.0 {
            Repr::Bytes(bytes) => serializer.serialize_str(HEXLOWER.encode_mut_str(bytes, &mut [0; 64])),
            Repr::Text(text) => serializer.serialize_str(text),
        }
    }
}

impl<'de> Deserialize<'de> for ContainerId {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        String::deserialize(deserializer).map(|text| Self::from(text.as_str()))
    }
}

#[cfg(test)]
mod tests {
    use super::{ContainerId, Repr};

    #[test]
    fn round_trips_any_text() {
        let hex_id = "0123456789abcdef".repeat(4);
        for text in [hex_id.as_str(), &hex_id.to_uppercase(), &hex_id[1..], "c1", ""] {
            let id = ContainerId::from(text);
            assert_eq!(id.to_string(), text);
            assert_eq!(matches!(id.0, Repr::Bytes(_)), text == hex_id);
        }
    }
}

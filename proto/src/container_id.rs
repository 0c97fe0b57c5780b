//! Docker container ids in a compact form. Every manager stores one per task, so the usual id takes 32 bytes
//! and no allocation.

use std::fmt;

use data_encoding::HEXLOWER;
use serde::{Deserialize, Deserializer, Serialize, Serializer};

/// A Docker container id.
#[derive(Clone, PartialEq, Eq)]
pub struct ContainerId(Form);

#[derive(Clone, PartialEq, Eq)]
enum Form {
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
            Form::Bytes(bytes)
        } else {
            Form::Text(text.into())
        })
    }
}

impl fmt::Display for ContainerId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &self.0 {
            Form::Bytes(bytes) => f.pad(HEXLOWER.encode_mut_str(bytes, &mut [0; 64])),
            Form::Text(text) => f.pad(text),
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
            Form::Bytes(bytes) => serializer.serialize_str(HEXLOWER.encode_mut_str(bytes, &mut [0; 64])),
            Form::Text(text) => serializer.serialize_str(text),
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
    use super::{ContainerId, Form};

    #[test]
    fn an_id_is_read_as_it_was_written() {
        let engines = "0123456789abcdef".repeat(4);
        for text in [engines.as_str(), &engines.to_uppercase(), &engines[1..], "c1", ""] {
            let id = ContainerId::from(text);
            assert_eq!(id.to_string(), text);
            assert_eq!(matches!(id.0, Form::Bytes(_)), text == engines);
        }
    }
}

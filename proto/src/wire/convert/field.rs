//! The conversion of a single field, and its implementations for scalars, strings and containers.
//!
//! The macros in `macros.rs` call `Convert` for each field of a message. The compiler selects the
//! implementation from the field's domain type and wire (protobuf) type, so one domain type can have several.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::sync::Arc;

use super::checks::{max_bytes, max_entries, required};
use super::{FieldContext as _, InvalidField};
use crate::digest::Digest;
use crate::id::{
    ConfigId, NetworkId, NodeId, RevisionId, SecretId, ServiceId, StackId, TaskId, VersionId, VolumeId,
};
use crate::limits::{KEY_BYTES_MAX, LIST_ENTRIES_MAX, MAP_ENTRIES_MAX, TEXT_BYTES_MAX, VALUE_BYTES_MAX};
use crate::net::encryption::EncryptedPairs;
use crate::net::ipv6_prefix::Ipv6Prefix;
use crate::net::subnet::Subnet;
use crate::net::view::{EndpointState, ExternalAccess, Isolation, TrafficEncryption};
use crate::net::wireguard_key::WireGuardKey;
use crate::object::content::ContentForm;
use crate::object::node::ADDRESSES_MAX;
use crate::object::port_set::{PortRange, PortSet};
use crate::object::service::RoutingPreference;
use crate::object::volume::CopyMark;
use crate::time::Timestamp;
use crate::wire;

/// A domain type that is sent in a field of the wire type `W`.
pub(super) trait Convert<W>: Sized {
    /// Returns the field's wire value.
    fn to_wire(&self) -> W;

    /// Validates and converts a wire value. `field` is its name, which becomes part of the error's path.
    fn from_wire(value: W, field: &str) -> Result<Self, InvalidField>;
}

/// Returns whether a wire field is zero, empty or absent.
pub(super) fn is_unset<W: Default + PartialEq>(value: &W) -> bool {
    *value == W::default()
}

/// Implements `Convert` for types that are sent as they are, and for which every value is valid.
macro_rules! unchanged {
    ($($scalar:ty),+) => {$(
        impl Convert<Self> for $scalar {
            fn to_wire(&self) -> Self {
                *self
            }

            fn from_wire(value: Self, _: &str) -> Result<Self, InvalidField> {
                Ok(value)
            }
        }
    )+};
}

unchanged!(bool, u32, u64, i64);

/// Implements `Convert` with `Display` and `FromStr`. `expecting` replaces the message of the parse error.
macro_rules! parsed {
    ($($domain:ty $(: expecting $expected:literal)?),+ $(,)?) => {$(
        impl Convert<String> for $domain {
            fn to_wire(&self) -> String {
                self.to_string()
            }

            fn from_wire(text: String, field: &str) -> Result<Self, InvalidField> {
                let parsed = text.parse::<Self>() $(.map_err(|_| format!("{text:?} is not {}", $expected)))?;
                parsed.map_err(|error| InvalidField::new(field, error.to_string()))
            }
        }
    )+};
}

parsed! {
    ConfigId, NetworkId, NodeId, RevisionId, SecretId, ServiceId, StackId, TaskId, VersionId, VolumeId,
    CopyMark, Digest, EncryptedPairs, PortRange, PortSet, Subnet, Ipv6Prefix, WireGuardKey,
    IpAddr: expecting "an IP address, such as 192.0.2.1 or 2001:db8::1",
    Ipv4Addr: expecting "an IPv4 address, such as 192.0.2.1",
    Ipv6Addr: expecting "an IPv6 address",
}

/// Implements `Convert` for types with two values that are sent as a `bool`.
macro_rules! flags {
    ($($domain:ty { true: $set:expr, false: $unset:expr })+) => {$(
        impl Convert<bool> for $domain {
            fn to_wire(&self) -> bool {
                *self == $set
            }

            fn from_wire(is_set: bool, _: &str) -> Result<Self, InvalidField> {
                Ok(if is_set { $set } else { $unset })
            }
        }
    )+};
}

flags! {
    ContentForm { true: Self::Template, false: Self::Plain }
    EndpointState { true: Self::Ready, false: Self::NotReady }
    ExternalAccess { true: Self::Blocked, false: Self::Allowed }
    Isolation { true: Self::Isolated, false: Self::Connected }
    TrafficEncryption { true: Self::Encrypted, false: Self::Plaintext }
    Option<RoutingPreference> { true: Some(RoutingPreference::Local), false: None }
}

impl Convert<Self> for String {
    fn to_wire(&self) -> Self {
        self.clone()
    }

    fn from_wire(text: Self, field: &str) -> Result<Self, InvalidField> {
        max_bytes(TEXT_BYTES_MAX)(&text).in_field(field)?;
        Ok(text)
    }
}

/// A port, which may be zero.
impl Convert<u32> for u16 {
    fn to_wire(&self) -> u32 {
        (*self).into()
    }

    fn from_wire(port: u32, field: &str) -> Result<Self, InvalidField> {
        Self::try_from(port)
            .map_err(|_| InvalidField::new(field, format!("{port} is not a port: at most 65535")))
    }
}

/// A number whose zero differs from its absence. List the field with `or(default)` to allow the absence.
impl Convert<Option<Self>> for u64 {
    fn to_wire(&self) -> Option<Self> {
        Some(*self)
    }

    fn from_wire(number: Option<Self>, field: &str) -> Result<Self, InvalidField> {
        required(number, field)
    }
}

impl Convert<u64> for Timestamp {
    fn to_wire(&self) -> u64 {
        self.as_ms()
    }

    fn from_wire(ms: u64, _: &str) -> Result<Self, InvalidField> {
        Ok(Self::from_ms(ms))
    }
}

impl<W, D: Convert<W>> Convert<Option<W>> for Option<D> {
    fn to_wire(&self) -> Option<W> {
        self.as_ref().map(D::to_wire)
    }

    fn from_wire(value: Option<W>, field: &str) -> Result<Self, InvalidField> {
        value.map(|value| D::from_wire(value, field)).transpose()
    }
}

/// `None` is sent as an empty string.
impl<D: Convert<String>> Convert<String> for Option<D> {
    fn to_wire(&self) -> String {
        self.as_ref().map(D::to_wire).unwrap_or_default()
    }

    fn from_wire(text: String, field: &str) -> Result<Self, InvalidField> {
        (!text.is_empty()).then(|| D::from_wire(text, field)).transpose()
    }
}

impl<W, D: Convert<W>> Convert<W> for Box<D> {
    fn to_wire(&self) -> W {
        D::to_wire(self)
    }

    fn from_wire(value: W, field: &str) -> Result<Self, InvalidField> {
        D::from_wire(value, field).map(Self::new)
    }
}

impl<W, D: Convert<W>> Convert<W> for Arc<D> {
    fn to_wire(&self) -> W {
        D::to_wire(self)
    }

    fn from_wire(value: W, field: &str) -> Result<Self, InvalidField> {
        D::from_wire(value, field).map(Self::new)
    }
}

impl<W, D: Convert<W>> Convert<Vec<W>> for Vec<D> {
    fn to_wire(&self) -> Vec<W> {
        self.iter().map(D::to_wire).collect()
    }

    fn from_wire(values: Vec<W>, field: &str) -> Result<Self, InvalidField> {
        max_entries::<W>(LIST_ENTRIES_MAX)(&values).in_field(field)?;
        let convert =
            |(index, value)| D::from_wire(value, "").map_err(|error| error.at_index(index).within(field));
        values.into_iter().enumerate().map(convert).collect()
    }
}

impl Convert<wire::StringList> for Vec<String> {
    fn to_wire(&self) -> wire::StringList {
        wire::StringList { values: self.clone() }
    }

    fn from_wire(list: wire::StringList, field: &str) -> Result<Self, InvalidField> {
        Self::from_wire(list.values, field)
    }
}

/// Labels or options.
impl Convert<Self> for BTreeMap<String, String> {
    fn to_wire(&self) -> Self {
        self.clone()
    }

    fn from_wire(map: Self, field: &str) -> Result<Self, InvalidField> {
        super::checks::entry_count(map.len(), MAP_ENTRIES_MAX).in_field(field)?;
        for (key, value) in &map {
            if key.is_empty() {
                return Err(InvalidField::new(field, "contains an empty key"));
            }
            max_bytes(KEY_BYTES_MAX)(key).in_field(field)?;
            max_bytes(VALUE_BYTES_MAX)(value).map_err(|error| error.at_index(key).within(field))?;
        }
        Ok(map)
    }
}

/// The IPv6 addresses of a host.
impl Convert<wire::HostIpv6> for BTreeSet<Ipv6Addr> {
    fn to_wire(&self) -> wire::HostIpv6 {
        let addresses = self.iter().map(ToString::to_string).collect();
        wire::HostIpv6 { addresses }
    }

    fn from_wire(host: wire::HostIpv6, field: &str) -> Result<Self, InvalidField> {
        let count = host.addresses.len();
        if count > ADDRESSES_MAX {
            let problem = format!("has {count} addresses: the limit is {ADDRESSES_MAX}");
            return Err(InvalidField::new(field, problem));
        }
        let parse = |text| Ipv6Addr::from_wire(text, field);
        host.addresses.into_iter().map(parse).collect()
    }
}

//! Validation and parsing helpers shared by the wire conversions. Each takes the field's name, which becomes
//! part of the error's path.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::str::FromStr;

use super::{FieldContext as _, InvalidField};
use crate::digest::Digest;
use crate::id::InvalidId;
use crate::limits::{
    DURATION_MS_MAX, KEY_BYTES_MAX, LIST_ENTRIES_MAX, MAP_ENTRIES_MAX, TEXT_BYTES_MAX, VALUE_BYTES_MAX,
};
use crate::net::ipv6_prefix::{InvalidPrefix, Ipv6Prefix};
use crate::net::subnet::Subnet;
use crate::net::wireguard_key::{InvalidWireGuardKey, WireGuardKey};
use crate::object::node::ADDRESSES_MAX;
use crate::time::Timestamp;
use crate::wire;

/// Unwraps a required field.
pub(super) fn required<W>(value: Option<W>, field: &str) -> Result<W, InvalidField> {
    value.ok_or_else(|| InvalidField::new(field, "is missing"))
}

/// Converts a nested message. An absent message is treated as one with all fields empty.
pub(super) fn message<W: Default, D: TryFrom<W, Error = InvalidField>>(
    value: Option<W>,
    field: &str,
) -> Result<D, InvalidField> {
    D::try_from(value.unwrap_or_default()).in_field(field)
}

/// Converts a nested message. An absent message becomes `None`.
pub(super) fn optional<W, D: TryFrom<W, Error = InvalidField>>(
    value: Option<W>,
    field: &str,
) -> Result<Option<D>, InvalidField> {
    value.map(D::try_from).transpose().in_field(field)
}

/// Converts a list of messages and checks its length.
pub(super) fn list<W, D: TryFrom<W, Error = InvalidField>>(
    values: Vec<W>,
    field: &str,
) -> Result<Vec<D>, InvalidField> {
    at_most(values.len(), LIST_ENTRIES_MAX, field)?;
    let convert = |(index, value)| D::try_from(value).in_field(&format!("[{index}]")).in_field(field);
    values.into_iter().enumerate().map(convert).collect()
}

/// Checks the length of a list and of each string in it.
pub(super) fn strings(values: Vec<String>, field: &str) -> Result<Vec<String>, InvalidField> {
    at_most(values.len(), LIST_ENTRIES_MAX, field)?;
    for (index, value) in values.iter().enumerate() {
        bytes_at_most(value, TEXT_BYTES_MAX)
            .in_field(&format!("[{index}]"))
            .in_field(field)?;
    }
    Ok(values)
}

/// Validates a string map, such as labels or options: checks its size limits and rejects empty keys.
pub(super) fn map(
    values: BTreeMap<String, String>,
    field: &str,
) -> Result<BTreeMap<String, String>, InvalidField> {
    at_most(values.len(), MAP_ENTRIES_MAX, field)?;
    for (key, value) in &values {
        if key.is_empty() {
            return Err(InvalidField::new(field, "contains an empty key"));
        }
        bytes_at_most(key, KEY_BYTES_MAX).in_field(field)?;
        bytes_at_most(value, VALUE_BYTES_MAX)
            .in_field(&format!("[{key}]"))
            .in_field(field)?;
    }
    Ok(values)
}

/// Checks the length of a string.
pub(super) fn text(value: String, field: &str) -> Result<String, InvalidField> {
    bytes_at_most(&value, TEXT_BYTES_MAX).in_field(field)?;
    Ok(value)
}

/// Checks the length of an optional string.
pub(super) fn optional_text(value: Option<String>, field: &str) -> Result<Option<String>, InvalidField> {
    value.map(|value| text(value, field)).transpose()
}

fn at_most(entries: usize, limit: usize, field: &str) -> Result<(), InvalidField> {
    if entries <= limit {
        return Ok(());
    }
    Err(InvalidField::new(
        field,
        format!("has {entries} entries: the limit is {limit}"),
    ))
}

pub(super) fn bytes_at_most(value: &str, limit: usize) -> Result<(), InvalidField> {
    if value.len() <= limit {
        return Ok(());
    }
    Err(InvalidField::new(
        "",
        format!("is {} bytes long: the limit is {limit}", value.len()),
    ))
}

pub(super) fn id<T: FromStr<Err = InvalidId>>(value: &str, field: &str) -> Result<T, InvalidField> {
    value.parse().in_field(field)
}

pub(super) fn optional_id<T: FromStr<Err = InvalidId>>(
    value: Option<String>,
    field: &str,
) -> Result<Option<T>, InvalidField> {
    value.map(|value| id(&value, field)).transpose()
}

pub(super) fn digest(value: &str, field: &str) -> Result<Digest, InvalidField> {
    value.parse().in_field(field)
}

/// Parses a WireGuard public key. An empty string becomes `None`.
pub(super) fn wireguard_key(value: &str, field: &str) -> Result<Option<WireGuardKey>, InvalidField> {
    match value {
        "" => Ok(None),
        encoded => encoded
            .parse()
            .map(Some)
            .map_err(|error: InvalidWireGuardKey| InvalidField::new(field, error.to_string())),
    }
}

/// Parses a host's IPv6 addresses. `None` means that the host has no IPv6.
pub(super) fn host_ipv6(
    host: Option<wire::HostIpv6>,
    field: &str,
) -> Result<Option<BTreeSet<Ipv6Addr>>, InvalidField> {
    let Some(host) = host else {
        return Ok(None);
    };
    if host.addresses.len() > ADDRESSES_MAX {
        let count = host.addresses.len();
        return Err(InvalidField::new(
            field,
            format!("has {count} addresses: the limit is {ADDRESSES_MAX}"),
        ));
    }
    let addresses = host.addresses.iter().map(|text| {
        text.parse()
            .map_err(|_| InvalidField::new(field, format!("{text:?} is not an IPv6 address")))
    });
    addresses.collect::<Result<_, _>>().map(Some)
}

/// Converts a host's IPv6 addresses to their wire form.
pub(super) fn host_ipv6_to_wire(host: Option<&BTreeSet<Ipv6Addr>>) -> Option<wire::HostIpv6> {
    host.map(|addresses| wire::HostIpv6 {
        addresses: addresses.iter().map(ToString::to_string).collect(),
    })
}

/// Parses an IPv6 prefix. An empty string becomes `None`.
pub(super) fn prefix(value: &str, field: &str) -> Result<Option<Ipv6Prefix>, InvalidField> {
    let parsed = (!value.is_empty()).then(|| value.parse()).transpose();
    parsed.map_err(|error: InvalidPrefix| InvalidField::new(field, error.to_string()))
}

/// Converts an enum value, and rejects unknown numbers.
pub(super) fn enumeration<W: TryFrom<i32>, D: From<W>>(value: i32, field: &str) -> Result<D, InvalidField> {
    let known = W::try_from(value);
    known.map(D::from).map_err(|_| {
        InvalidField::new(
            field,
            format!(
                "unknown value {value}: it must be supported by both the sender's and the receiver's \
                 version"
            ),
        )
    })
}

/// Validates a port for which zero means automatic assignment.
pub(super) fn port_or_zero(value: u32, field: &str) -> Result<u16, InvalidField> {
    u16::try_from(value)
        .map_err(|_| InvalidField::new(field, format!("{value} is not a port: at most 65535")))
}

/// Validates a non-zero port.
pub(super) fn port(value: u32, field: &str) -> Result<u16, InvalidField> {
    match port_or_zero(value, field)? {
        0 => Err(InvalidField::new(field, "0 is not a port: 1 to 65535")),
        port => Ok(port),
    }
}

/// Parses an IP address. An empty string becomes `None`.
pub(super) fn optional_ip(value: &str, field: &str) -> Result<Option<IpAddr>, InvalidField> {
    if value.is_empty() {
        return Ok(None);
    }
    let parsed = value.parse().map(Some);
    parsed.map_err(|_| {
        InvalidField::new(
            field,
            format!("{value:?} is not an IP address, such as 192.0.2.1 or 2001:db8::1"),
        )
    })
}

pub(super) fn ipv4(value: &str, field: &str) -> Result<Ipv4Addr, InvalidField> {
    let why = || format!("{value:?} is not an IPv4 address, such as 192.0.2.1");
    value.parse().map_err(|_| InvalidField::new(field, why()))
}

/// Parses an IPv4 subnet in CIDR notation.
pub(super) fn subnet(value: &str, field: &str) -> Result<Subnet, InvalidField> {
    value
        .parse()
        .map_err(|error| InvalidField::new(field, format!("{error}")))
}

/// Parses a list of at most `limit` IPv4 subnets.
pub(super) fn subnets(values: &[String], limit: usize, field: &str) -> Result<Vec<Subnet>, InvalidField> {
    at_most(values.len(), limit, field)?;
    let convert = |(index, value): (usize, &String)| subnet(value, &format!("{field}[{index}]"));
    values.iter().enumerate().map(convert).collect()
}

/// Checks that a delay or window in a spec is at most ten years.
pub(super) fn duration_ms(value: u64, field: &str) -> Result<u64, InvalidField> {
    if value <= DURATION_MS_MAX {
        return Ok(value);
    }
    Err(InvalidField::new(
        field,
        format!("{value} ms exceeds the limit of ten years"),
    ))
}

/// Validates a name: ASCII letters, digits, `-`, `_` and `.`, starting and ending with a letter or digit.
pub(super) fn name(value: String, limit: usize, field: &str) -> Result<String, InvalidField> {
    let inner = |c: char| c.is_ascii_alphanumeric() || matches!(c, '-' | '_' | '.');
    let edge = |c: char| c.is_ascii_alphanumeric();
    let is_valid = value.chars().all(inner) && value.starts_with(edge) && value.ends_with(edge);
    if is_valid && value.len() <= limit {
        return Ok(value);
    }
    let expected = "letters, digits, - _ and . with a letter or digit first and last";
    Err(InvalidField::new(
        field,
        format!("{value:?} is not a name: expected 1 to {limit} {expected}"),
    ))
}

/// Validates an absolute path: at most 4,096 bytes, without NUL.
pub(super) fn absolute_path(value: String, field: &str) -> Result<String, InvalidField> {
    bytes_at_most(&value, 4_096).in_field(field)?;
    if value.starts_with('/') && !value.contains('\0') {
        return Ok(value);
    }
    Err(InvalidField::new(
        field,
        format!("{value:?} is not an absolute path: it must begin with /"),
    ))
}

/// Converts optional milliseconds since the Unix epoch to a timestamp.
pub(super) fn optional_time(value: Option<u64>) -> Option<Timestamp> {
    value.map(Timestamp::from_ms)
}

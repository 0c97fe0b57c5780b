//! Typed ids: 25 characters of `[a-z0-9]` that sort by creation time.
//!
//! The first nine characters are the creation time in base 36, and the other sixteen are random. The caller
//! supplies the randomness. In memory, an id is the 128-bit number that its text encodes, because lookup by
//! id is the most frequent operation on the state.

use std::cmp::Ordering;
use std::fmt;
use std::ops::Deref;
use std::str::FromStr;

use serde::de::{self, Visitor};
use serde::{Deserialize, Deserializer, Serialize, Serializer};

use crate::time::Timestamp;

/// Length of every id in characters.
pub const ID_LEN: usize = 25;
/// Offset of the short id, which tables show. It skips the creation time, which objects may share.
pub const SHORT_ID_OFFSET: usize = 13;
/// Minimum length of a match in an id's random characters, which a name such as `db` matches by chance.
const RANDOM_MATCH_MIN: usize = 4;
const DIGITS: &[u8; 36] = b"0123456789abcdefghijklmnopqrstuvwxyz";

/// Number of digits converted as one `u64`. Dividing a `u128` is slow, so an id is split into one digit and
/// two such groups.
const GROUP_LEN: usize = 12;
/// The number of distinct values of one group.
const GROUP_RANGE: u128 = 36_u128.pow(GROUP_LEN as u32);

/// The number of distinct values of the sixteen random characters.
const RANDOM_RANGE: u128 = 36_u128.pow(16);

/// The last millisecond for which every id fits in 128 bits, in the year 3324.
const TIME_MAX: u128 = u128::MAX / RANDOM_RANGE - 1;

/// An error from parsing an id.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{text:?} is not an id: an id has 25 characters of a-z and 0-9 and begins with 0 to f")]
pub struct InvalidId {
    /// The invalid input.
    pub text: String,
}

/// The text of an id, stored on the stack. Dereferences to `str`.
#[derive(Clone, Copy, PartialEq, Eq)]
pub struct IdText([u8; ID_LEN]);

impl Deref for IdText {
    type Target = str;
    fn deref(&self) -> &str {
        std::str::from_utf8(&self.0).expect("an id is written with ascii digits and letters only")
    }
}

impl AsRef<str> for IdText {
    fn as_ref(&self) -> &str {
        self
    }
}

impl PartialEq<str> for IdText {
    fn eq(&self, other: &str) -> bool {
        self.0 == other.as_bytes()
    }
}

impl fmt::Display for IdText {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(self)
    }
}

impl fmt::Debug for IdText {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Debug::fmt(&**self, f)
    }
}

/// Returns whether `partial` is a prefix of `id` or of its short id, or a suffix.
pub fn is_partial_id(id: &str, partial: &str) -> bool {
    let short = id.get(SHORT_ID_OFFSET..).unwrap_or_default();
    let is_random_part = short.starts_with(partial) || id.ends_with(partial);
    id.starts_with(partial) || (partial.len() >= RANDOM_MATCH_MIN && is_random_part)
}

/// Encodes an id with the time in the high digits and the random value in the low digits.
fn compose(now: Timestamp, random: u128) -> [u8; 16] {
    let time = u128::from(now.as_ms()).min(TIME_MAX);
    (time * RANDOM_RANGE + random % RANDOM_RANGE).to_be_bytes()
}

fn creation_time(id: [u8; 16]) -> Timestamp {
    Timestamp::from_ms((u128::from_be_bytes(id) / RANDOM_RANGE) as u64)
}

fn to_text(id: [u8; 16]) -> IdText {
    let number = u128::from_be_bytes(id);
    // Split the 25 digits into groups of 1, 12 and 12. Only the first digit keeps the fill value below.
    let (high, last) = (number / GROUP_RANGE, (number % GROUP_RANGE) as u64);
    let (first, middle) = ((high / GROUP_RANGE) as usize, (high % GROUP_RANGE) as u64);
    let mut characters = [DIGITS[first]; ID_LEN];
    write_group(&mut characters[1..=GROUP_LEN], middle);
    write_group(&mut characters[1 + GROUP_LEN..], last);
    IdText(characters)
}

fn write_group(characters: &mut [u8], mut number: u64) {
    for character in characters.iter_mut().rev() {
        *character = DIGITS[(number % 36) as usize];
        number /= 36;
    }
}

fn parse(text: &str) -> Result<[u8; 16], InvalidId> {
    let number = to_number(text.as_bytes()).ok_or_else(|| InvalidId {
        text: text.to_owned(),
    })?;
    Ok(number.to_be_bytes())
}

/// Decodes base 36. Returns `None` if the length is wrong, a character is invalid or the value overflows 128
/// bits.
fn to_number(text: &[u8]) -> Option<u128> {
    let text: &[u8; ID_LEN] = text.try_into().ok()?;
    let first = u128::from(read_group(&text[..1])?);
    let middle = u128::from(read_group(&text[1..=GROUP_LEN])?);
    let last = u128::from(read_group(&text[1 + GROUP_LEN..])?);
    (first * GROUP_RANGE + middle)
        .checked_mul(GROUP_RANGE)?
        .checked_add(last)
}

fn read_group(characters: &[u8]) -> Option<u64> {
    characters.iter().try_fold(0_u64, |number, character| {
        match DIGIT_VALUES[usize::from(*character)] {
            value @ 0..36 => Some(number * 36 + u64::from(value)),
            _ => None,
        }
    })
}

/// Maps each byte to its digit value, or to 36 or more if it is invalid. A table avoids a branch between
/// digits and letters, which the CPU would often mispredict.
static DIGIT_VALUES: [u8; 256] = {
    let mut values = [u8::MAX; 256];
    let mut value = 0;
    while value < DIGITS.len() {
        values[DIGITS[value] as usize] = value as u8;
        value += 1;
    }
    values
};

/// Deserializes an id from its text or binary form without allocating.
struct IdVisitor;

impl Visitor<'_> for IdVisitor {
    type Value = [u8; 16];

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("an id")
    }

    fn visit_str<E: de::Error>(self, text: &str) -> Result<[u8; 16], E> {
        parse(text).map_err(E::custom)
    }

    fn visit_bytes<E: de::Error>(self, bytes: &[u8]) -> Result<[u8; 16], E> {
        let length = || E::invalid_length(bytes.len(), &"the 16 bytes of an id");
        bytes.try_into().map_err(|_| length())
    }
}

/// Defines a distinct id type for each name.
macro_rules! ids {
    ($($(#[$doc:meta])* $name:ident;)*) => {$(
        $(#[$doc])*
        #[derive(Clone, Copy, PartialEq, Eq, Hash)]
        pub struct $name([u8; 16]);

        impl Ord for $name {
            /// Compares as integers, which gives the order of the text and avoids a call to `memcmp`.
            #[inline]
            fn cmp(&self, other: &Self) -> Ordering {
                u128::from_be_bytes(self.0).cmp(&u128::from_be_bytes(other.0))
            }
        }

        impl PartialOrd for $name {
            #[inline]
            fn partial_cmp(&self, other: &Self) -> Option<Ordering> {
                Some(self.cmp(other))
            }
        }

        impl $name {
            /// Creates an id with the creation time `now`. `random` must differ between any two calls.
            pub fn new(now: Timestamp, random: u128) -> Self {
                Self(compose(now, random))
            }

            /// Returns the creation time encoded in the first nine characters.
            pub fn created_at(&self) -> Timestamp {
                creation_time(self.0)
            }

            /// Returns the 25-character text form.
            pub fn text(&self) -> IdText {
                to_text(self.0)
            }
        }

        impl fmt::Display for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                f.pad(&self.text())
            }
        }

        impl fmt::Debug for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                write!(f, "{}({})", stringify!($name), self.text())
            }
        }

        impl FromStr for $name {
            type Err = InvalidId;
            fn from_str(text: &str) -> Result<Self, InvalidId> {
                parse(text).map(Self)
            }
        }

        impl Serialize for $name {
            /// Uses text in human-readable formats and 16 bytes otherwise, because the log and snapshots
            /// contain millions of ids.
            fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
                if serializer.is_human_readable() {
                    serializer.serialize_str(&self.text())
                } else {
                    serializer.serialize_bytes(&self.0)
                }
            }
        }

        impl<'de> Deserialize<'de> for $name {
            fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
                let id = if deserializer.is_human_readable() {
                    deserializer.deserialize_str(IdVisitor)
                } else {
                    deserializer.deserialize_bytes(IdVisitor)
                };
                id.map(Self)
            }
        }
    )*};
}

ids! {
    /// Identifies a cluster. It is part of every certificate.
    ClusterId;
    /// Identifies a node, which is one membership of a host.
    NodeId;
    ServiceId;
    /// Identifies an immutable revision of a service's template.
    RevisionId;
    TaskId;
    NetworkId;
    /// Identifies a secret across all of its versions.
    SecretId;
    /// Identifies a config across all of its versions.
    ConfigId;
    /// Identifies a volume on one node.
    VolumeId;
    StackId;
    /// Identifies one version of a secret or config.
    VersionId;
    /// Identifies a write request, so that a retry returns the original response instead of being applied
    /// again.
    RequestId;
    /// Identifies an agent session.
    SessionId;
    /// Identifies an operator. It is part of the operator's certificate.
    OperatorId;
}

#[cfg(test)]
mod tests {
    use proptest::prelude::{any, proptest};

    use super::{ID_LEN, NodeId};
    use crate::time::Timestamp;

    /// The text of `u128::MAX`.
    const LAST: &str = "f5lxx1zz5pnorynqglhzmsp33";

    #[test]
    fn later_ids_sort_after_earlier_ones() {
        let early = NodeId::new(Timestamp::from_ms(1_000), u128::MAX);
        let late = NodeId::new(Timestamp::from_ms(1_001), 0);
        assert!(early < late);
        assert_eq!(early.text().len(), ID_LEN);
        assert_eq!(late.created_at(), Timestamp::from_ms(1_001));
    }

    #[test]
    fn encodes_time_and_random_part_in_base_36() {
        let id = NodeId::new(Timestamp::from_ms(36 * 36 + 35), 36 * 10 + 1);
        assert_eq!(id.to_string(), "00000010z00000000000000a1");
        assert_eq!(format!("{id:?}"), "NodeId(00000010z00000000000000a1)");
    }

    proptest! {
        #[test]
        fn ids_sort_like_their_text_and_round_trip(one in any::<u128>(), other in any::<u128>()) {
            let (one, other) = (NodeId(one.to_be_bytes()), NodeId(other.to_be_bytes()));
            assert_eq!(one.cmp(&other), one.to_string().cmp(&other.to_string()));
            assert_eq!(one.text().parse::<NodeId>(), Ok(one));
        }
    }

    #[test]
    fn rejects_a_wrong_length() {
        let error = "n1".parse::<NodeId>().unwrap_err();
        assert!(error.to_string().contains("\"n1\""));
    }

    #[test]
    fn rejects_invalid_characters_and_overflow() {
        assert_eq!(LAST.parse::<NodeId>(), Ok(NodeId([u8::MAX; 16])));
        for text in [
            "f5lxx1zz5pnorynqglhzmsp34",
            "g000000000000000000000000",
            "zzzzzzzzzzzzzzzzzzzzzzzzz",
            "0000000000000000000-00000",
            "000000000000000000000000A",
            "00000000000000000000000é",
        ] {
            assert_eq!(text.len(), ID_LEN);
            assert_eq!(text.parse::<NodeId>().unwrap_err().text, text);
        }
    }

    #[test]
    fn clamps_the_creation_time() {
        let id = NodeId::new(Timestamp::from_ms(u64::MAX), u128::MAX);
        assert_eq!(id.text().parse::<NodeId>(), Ok(id));
    }
}

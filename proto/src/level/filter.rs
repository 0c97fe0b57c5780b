//! Encodes a value as MessagePack without the fields that an older compatibility level lacks, so that
//! managers of an older release can decode it.
//!
//! [`LevelFilter`] wraps the MessagePack serializer and passes everything through, except for the members in
//! [`ADDITIONS`], which lists each added field or variant with its level. A field above the target level is
//! omitted if it has its default value. Any other use of such a member is an error.
//!
//! Every nested value and serializer is wrapped again, so that the filter applies at any depth.

use std::cell::Cell;
use std::collections::BTreeMap;
use std::io::{self, BufWriter, IntoInnerError, Write};
use std::sync::LazyLock;

use rmp_serde::encode::{write, write_named};
use serde::ser::{self, Error as _, Serialize, Serializer};

use super::{ADDITIONS, Addition, CURRENT, upgrade_needed};

/// The MessagePack encodings of nil, false, zero, and the empty string, array and map.
const DEFAULTS: [[u8; 1]; 6] = [[0xc0], [0xc2], [0x00], [0xa0], [0x90], [0x80]];

/// The writer of every encoder. Each further writer type would add another copy of every stored type's encoder to
/// the program, which is a large part of an idle daemon's memory.
type Output<'a> = BufWriter<&'a mut dyn Write>;
const BUFFER_BYTES: usize = 1024;

/// A failure to encode a value.
#[derive(Debug, thiserror::Error)]
pub enum EncodeError {
    /// The value uses an addition that the level lacks.
    #[error("{}", upgrade_needed(.0.feature, .0.level))]
    Level(&'static Addition),
    /// The encoder failed, which indicates a bug.
    #[error(transparent)]
    Encoder(#[from] rmp_serde::encode::Error),
    /// The writer failed.
    #[error(transparent)]
    Io(#[from] io::Error),
}

/// Appends `value` to `out`, exactly as a release of `level` would encode it. Structs become arrays of field values.
///
/// Fails if the value uses a field or variant of a higher level.
pub fn encode(out: &mut dyn Write, level: u32, value: &impl Serialize) -> Result<(), EncodeError> {
    if level >= CURRENT {
        return encode_with(out, level, |out, _| write(out, value));
    }
    encode_with(out, level, |out, limit| write(out, &limit.wrap(value)))
}

/// Like [`encode`], but structs become maps keyed by field name.
///
/// Fails if the value uses a field or variant of a higher level.
pub fn encode_named(out: &mut dyn Write, level: u32, value: &impl Serialize) -> Result<(), EncodeError> {
    encode_with(out, level, |out, limit| write_named(out, &limit.wrap(value)))
}

fn encode_with(
    out: &mut dyn Write,
    level: u32,
    encoder: impl FnOnce(&mut Output<'_>, &LevelLimit) -> Result<(), rmp_serde::encode::Error>,
) -> Result<(), EncodeError> {
    let limit = LevelLimit {
        level,
        exceeded: Cell::new(None),
    };
    let mut out = BufWriter::with_capacity(BUFFER_BYTES, out);
    encoder(&mut out, &limit).map_err(|error| match limit.exceeded.get() {
        Some(addition) => EncodeError::Level(addition),
        None => error.into(),
    })?;
    out.into_inner().map_err(IntoInnerError::into_error)?;
    Ok(())
}

/// A struct or enum name, and the variant for a struct variant.
type Owner = (&'static str, Option<&'static str>);

/// [`ADDITIONS`] by owner. Every field of every value is looked up here.
static BY_OWNER: LazyLock<BTreeMap<Owner, Vec<&Addition>>> = LazyLock::new(|| {
    let mut by_owner = BTreeMap::<_, Vec<_>>::new();
    for added in ADDITIONS {
        let mut parts = added.owner.split("::");
        let owner = (parts.next().unwrap_or_default(), parts.next());
        by_owner.entry(owner).or_default().push(added);
    }
    by_owner
});

/// The target level of one `encode` call, shared by all of its filters.
struct LevelLimit {
    level: u32,
    /// The cause of a failure, which serde's error type cannot carry.
    exceeded: Cell<Option<&'static Addition>>,
}

impl LevelLimit {
    const fn wrap<T>(&self, inner: T) -> LevelFilter<'_, T> {
        self.wrap_fields(inner, ("", None))
    }

    /// Wraps the serializer of the fields of `owner`.
    const fn wrap_fields<T>(&self, inner: T, owner: Owner) -> LevelFilter<'_, T> {
        LevelFilter {
            inner,
            limit: self,
            owner,
        }
    }

    /// Returns the fields or variants of a type that were added after the target level.
    fn newer_members(&self, owner: Owner) -> impl Iterator<Item = &'static Addition> {
        let additions = BY_OWNER.get(&owner).map_or(&[][..], Vec::as_slice);
        additions.iter().copied().filter(|added| added.level > self.level)
    }

    fn newer_member(&self, owner: Owner, member: &str) -> Option<&'static Addition> {
        self.newer_members(owner).find(|added| added.member == member)
    }

    /// Records `addition` as the cause of the failure, and returns an error that aborts the encoding.
    fn reject<E: ser::Error>(&self, addition: &'static Addition) -> E {
        self.exceeded.set(Some(addition));
        E::custom(addition.feature)
    }

    /// Fails if `variant` of the enum `name` was added after the target level.
    fn check_variant<E: ser::Error>(&self, name: &'static str, variant: &str) -> Result<(), E> {
        match self.newer_member((name, None), variant) {
            Some(addition) => Err(self.reject(addition)),
            None => Ok(()),
        }
    }
}

/// Wraps a value, a serializer or one of its compound serializers.
struct LevelFilter<'a, T> {
    inner: T,
    limit: &'a LevelLimit,
    /// The type whose fields are being serialized. It is empty outside structs and struct variants.
    owner: Owner,
}

impl<T: Serialize + ?Sized> Serialize for LevelFilter<'_, &T> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        self.inner.serialize(self.limit.wrap(serializer))
    }
}

/// Implements serializer methods that delegate unchanged, for values that contain no other values.
macro_rules! pass_through {
    ($($method:ident($($value:ident: $type:ty)?)),+) => {$(
        fn $method(self $(, $value: $type)?) -> Result<S::Ok, S::Error> {
            self.inner.$method($($value)?)
        }
    )+};
}

impl<'a, S: Serializer> Serializer for LevelFilter<'a, S> {
    type Ok = S::Ok;
    type Error = S::Error;
    type SerializeSeq = LevelFilter<'a, S::SerializeSeq>;
    type SerializeTuple = LevelFilter<'a, S::SerializeTuple>;
    type SerializeTupleStruct = LevelFilter<'a, S::SerializeTupleStruct>;
    type SerializeTupleVariant = LevelFilter<'a, S::SerializeTupleVariant>;
    type SerializeMap = LevelFilter<'a, S::SerializeMap>;
    type SerializeStruct = LevelFilter<'a, S::SerializeStruct>;
    type SerializeStructVariant = LevelFilter<'a, S::SerializeStructVariant>;

    pass_through! {
        serialize_bool(v: bool), serialize_char(v: char), serialize_str(v: &str), serialize_bytes(v: &[u8]),
        serialize_i8(v: i8), serialize_i16(v: i16), serialize_i32(v: i32), serialize_i64(v: i64),
        serialize_u8(v: u8), serialize_u16(v: u16), serialize_u32(v: u32), serialize_u64(v: u64),
        serialize_f32(v: f32), serialize_f64(v: f64),
        serialize_none(), serialize_unit(), serialize_unit_struct(name: &'static str)
    }

    fn is_human_readable(&self) -> bool {
        self.inner.is_human_readable()
    }

    fn serialize_some<T: Serialize + ?Sized>(self, value: &T) -> Result<S::Ok, S::Error> {
        self.inner.serialize_some(&self.limit.wrap(value))
    }

    fn serialize_newtype_struct<T: Serialize + ?Sized>(
        self,
        name: &'static str,
        value: &T,
    ) -> Result<S::Ok, S::Error> {
        self.inner.serialize_newtype_struct(name, &self.limit.wrap(value))
    }

    fn serialize_unit_variant(
        self,
        name: &'static str,
        index: u32,
        variant: &'static str,
    ) -> Result<S::Ok, S::Error> {
        self.limit.check_variant(name, variant)?;
        self.inner.serialize_unit_variant(name, index, variant)
    }

    fn serialize_newtype_variant<T: Serialize + ?Sized>(
        self,
        name: &'static str,
        index: u32,
        variant: &'static str,
        value: &T,
    ) -> Result<S::Ok, S::Error> {
        self.limit.check_variant(name, variant)?;
        self.inner
            .serialize_newtype_variant(name, index, variant, &self.limit.wrap(value))
    }

    fn serialize_seq(self, length: Option<usize>) -> Result<Self::SerializeSeq, S::Error> {
        Ok(self.limit.wrap(self.inner.serialize_seq(length)?))
    }

    fn serialize_tuple(self, length: usize) -> Result<Self::SerializeTuple, S::Error> {
        Ok(self.limit.wrap(self.inner.serialize_tuple(length)?))
    }

    fn serialize_tuple_struct(
        self,
        name: &'static str,
        length: usize,
    ) -> Result<Self::SerializeTupleStruct, S::Error> {
        Ok(self.limit.wrap(self.inner.serialize_tuple_struct(name, length)?))
    }

    fn serialize_tuple_variant(
        self,
        name: &'static str,
        index: u32,
        variant: &'static str,
        length: usize,
    ) -> Result<Self::SerializeTupleVariant, S::Error> {
        self.limit.check_variant(name, variant)?;
        Ok(self
            .limit
            .wrap(self.inner.serialize_tuple_variant(name, index, variant, length)?))
    }

    fn serialize_map(self, length: Option<usize>) -> Result<Self::SerializeMap, S::Error> {
        Ok(self.limit.wrap(self.inner.serialize_map(length)?))
    }

    fn serialize_struct(self, name: &'static str, length: usize) -> Result<Self::SerializeStruct, S::Error> {
        let owner = (name, None);
        // MessagePack writes the number of fields first, so subtract those that will be omitted.
        let length = length - self.limit.newer_members(owner).count();
        Ok(self
            .limit
            .wrap_fields(self.inner.serialize_struct(name, length)?, owner))
    }

    fn serialize_struct_variant(
        self,
        name: &'static str,
        index: u32,
        variant: &'static str,
        length: usize,
    ) -> Result<Self::SerializeStructVariant, S::Error> {
        self.limit.check_variant(name, variant)?;
        let owner = (name, Some(variant));
        let length = length - self.limit.newer_members(owner).count();
        let fields = self
            .inner
            .serialize_struct_variant(name, index, variant, length)?;
        Ok(self.limit.wrap_fields(fields, owner))
    }
}

/// Implements the serializers of sequences, tuples and maps, which only wrap each element in the filter.
macro_rules! collections {
    ($($trait:ident { $($method:ident),+ })+) => {$(
        impl<S: ser::$trait> ser::$trait for LevelFilter<'_, S> {
            type Ok = S::Ok;
            type Error = S::Error;

            $(fn $method<T: Serialize + ?Sized>(&mut self, value: &T) -> Result<(), S::Error> {
                self.inner.$method(&self.limit.wrap(value))
            })+

            fn end(self) -> Result<S::Ok, S::Error> {
                self.inner.end()
            }
        }
    )+};
}

collections! {
    SerializeSeq { serialize_element }
    SerializeTuple { serialize_element }
    SerializeTupleStruct { serialize_field }
    SerializeTupleVariant { serialize_field }
    SerializeMap { serialize_key, serialize_value }
}

/// Implements the serializers of structs. A field above the level is omitted if it has its default value, and
/// is an error otherwise.
macro_rules! structs {
    ($($trait:ident),+) => {$(
        impl<S: ser::$trait> ser::$trait for LevelFilter<'_, S> {
            type Ok = S::Ok;
            type Error = S::Error;

            fn serialize_field<T: Serialize + ?Sized>(&mut self, name: &'static str, value: &T) -> Result<(), S::Error> {
                let Some(addition) = self.limit.newer_member(self.owner, name) else {
                    return self.inner.serialize_field(name, &self.limit.wrap(value));
                };
                let mut bytes = Vec::new();
                encode_with(&mut bytes, CURRENT, |out, _| write(out, value)).map_err(S::Error::custom)?;
                if DEFAULTS.iter().any(|default| bytes == default) {
                    return Ok(());
                }
                Err(self.limit.reject(addition))
            }

            fn end(self) -> Result<S::Ok, S::Error> {
                self.inner.end()
            }
        }
    )+};
}

structs!(SerializeStruct, SerializeStructVariant);

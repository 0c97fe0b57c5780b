//! A canonical serde encoding for hashing. There is no decoder.
//!
//! Struct fields with an *empty* value are omitted: `false`, zero, `None`, an empty string or collection, a
//! struct with only empty fields, or the first variant of an enum if it has no data. Each type has at most
//! one empty value, so different values never share an encoding. `Some` is never empty: an empty command
//! differs from the image's default command.
//!
//! | value | encoding |
//! | --- | --- |
//! | unsigned integer, `bool`, `char` | `u`, 8 bytes |
//! | signed integer | `i`, 8 bytes |
//! | string, bytes | `s` or `b`, length, content |
//! | `None` or unit, `Some` | `-`, or `+` and the value |
//! | sequence or tuple, map, struct | the elements within `[]`, `{}` or `()` |
//! | struct field | `f`, length, name, value |
//! | enum variant | `v`, length, name, and any data within `()` |

use std::fmt::Error;

use serde::ser::{
    Serialize, SerializeMap, SerializeSeq, SerializeStruct, SerializeStructVariant, SerializeTuple,
    SerializeTupleStruct, SerializeTupleVariant, Serializer,
};

/// Returns the canonical encoding of a value. Panics if the value contains a float.
pub(super) fn encode(value: &impl Serialize) -> Vec<u8> {
    let mut out = Vec::new();
    value
        .serialize(CanonicalEncoder(&mut out))
        .expect("templates contain no floats");
    out
}

/// Whether a value is empty, and is therefore omitted as a struct field.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Emptiness {
    Empty,
    NonEmpty,
}

impl Emptiness {
    fn empty_if(is_empty: bool) -> Self {
        if is_empty { Self::Empty } else { Self::NonEmpty }
    }
}

type Result<T> = std::result::Result<T, Error>;
type EncodeResult = Result<Emptiness>;

/// The serializer. Each value starts with a type tag and has a fixed size, a length prefix or a terminator,
/// so adjacent values are unambiguous.
struct CanonicalEncoder<'a>(&'a mut Vec<u8>);

impl<'a> CanonicalEncoder<'a> {
    fn number(self, tag: u8, bytes: [u8; 8]) -> EncodeResult {
        self.0.push(tag);
        self.0.extend(bytes);
        Ok(Emptiness::empty_if(bytes == [0; 8]))
    }

    /// Writes the tag, the length and the bytes.
    fn text(self, tag: u8, bytes: &[u8]) -> EncodeResult {
        self.0.push(tag);
        self.0.extend((bytes.len() as u64).to_le_bytes());
        self.0.extend(bytes);
        Ok(Emptiness::empty_if(bytes.is_empty()))
    }

    /// Starts a sequence, map or struct that is terminated by the byte `end`.
    fn compound(self, end: u8) -> CompoundEncoder<'a> {
        CompoundEncoder {
            out: self.0,
            end,
            emptiness: Emptiness::Empty,
        }
    }

    /// Starts an enum variant with data. Such a variant is never empty.
    fn variant(self, name: &str) -> Result<CompoundEncoder<'a>> {
        let CanonicalEncoder(out) = self;
        CanonicalEncoder(out).text(b'v', name.as_bytes())?;
        out.push(b'(');
        Ok(CompoundEncoder {
            out,
            end: b')',
            emptiness: Emptiness::NonEmpty,
        })
    }
}

/// Serializes the elements of a sequence, map or struct.
struct CompoundEncoder<'a> {
    out: &'a mut Vec<u8>,
    end: u8,
    emptiness: Emptiness,
}

impl CompoundEncoder<'_> {
    /// Writes an unnamed element. Unlike a field, it is written even if it is empty.
    fn item<T: Serialize + ?Sized>(&mut self, value: &T) -> Result<()> {
        value.serialize(CanonicalEncoder(self.out))?;
        self.emptiness = Emptiness::NonEmpty;
        Ok(())
    }

    /// Writes a struct field with its name, unless its value is empty.
    fn field<T: Serialize + ?Sized>(&mut self, name: &str, value: &T) -> Result<()> {
        let before = self.out.len();
        CanonicalEncoder(self.out).text(b'f', name.as_bytes())?;
        match value.serialize(CanonicalEncoder(self.out))? {
            Emptiness::Empty => self.out.truncate(before),
            Emptiness::NonEmpty => self.emptiness = Emptiness::NonEmpty,
        }
        Ok(())
    }

    fn close(self) -> EncodeResult {
        self.out.push(self.end);
        Ok(self.emptiness)
    }
}

impl<'a> Serializer for CanonicalEncoder<'a> {
    type Ok = Emptiness;
    type Error = Error;
    type SerializeSeq = CompoundEncoder<'a>;
    type SerializeTuple = CompoundEncoder<'a>;
    type SerializeTupleStruct = CompoundEncoder<'a>;
    type SerializeTupleVariant = CompoundEncoder<'a>;
    type SerializeMap = CompoundEncoder<'a>;
    type SerializeStruct = CompoundEncoder<'a>;
    type SerializeStructVariant = CompoundEncoder<'a>;

    fn serialize_bool(self, v: bool) -> EncodeResult {
        self.serialize_u64(v.into())
    }
    fn serialize_i8(self, v: i8) -> EncodeResult {
        self.serialize_i64(v.into())
    }
    fn serialize_i16(self, v: i16) -> EncodeResult {
        self.serialize_i64(v.into())
    }
    fn serialize_i32(self, v: i32) -> EncodeResult {
        self.serialize_i64(v.into())
    }
    fn serialize_i64(self, v: i64) -> EncodeResult {
        self.number(b'i', v.to_le_bytes())
    }
    fn serialize_u8(self, v: u8) -> EncodeResult {
        self.serialize_u64(v.into())
    }
    fn serialize_u16(self, v: u16) -> EncodeResult {
        self.serialize_u64(v.into())
    }
    fn serialize_u32(self, v: u32) -> EncodeResult {
        self.serialize_u64(v.into())
    }
    fn serialize_u64(self, v: u64) -> EncodeResult {
        self.number(b'u', v.to_le_bytes())
    }
    /// Floats are rejected, because they have two zeros and no total equality.
    fn serialize_f32(self, _: f32) -> EncodeResult {
        Err(Error)
    }
    fn serialize_f64(self, _: f64) -> EncodeResult {
        Err(Error)
    }
    fn serialize_char(self, v: char) -> EncodeResult {
        self.serialize_u64(u32::from(v).into())
    }
    fn serialize_str(self, v: &str) -> EncodeResult {
        self.text(b's', v.as_bytes())
    }
    fn serialize_bytes(self, v: &[u8]) -> EncodeResult {
        self.text(b'b', v)
    }
    fn serialize_none(self) -> EncodeResult {
        self.0.push(b'-');
        Ok(Emptiness::Empty)
    }
    fn serialize_some<T: Serialize + ?Sized>(self, value: &T) -> EncodeResult {
        self.0.push(b'+');
        value.serialize(CanonicalEncoder(self.0))?;
        Ok(Emptiness::NonEmpty)
    }
    fn serialize_unit(self) -> EncodeResult {
        self.serialize_none()
    }
    fn serialize_unit_struct(self, _: &'static str) -> EncodeResult {
        self.serialize_none()
    }
    fn serialize_unit_variant(self, _: &'static str, index: u32, variant: &'static str) -> EncodeResult {
        self.text(b'v', variant.as_bytes())?;
        Ok(Emptiness::empty_if(index == 0))
    }
    fn serialize_newtype_struct<T: Serialize + ?Sized>(self, _: &'static str, value: &T) -> EncodeResult {
        value.serialize(self)
    }
    fn serialize_newtype_variant<T: Serialize + ?Sized>(
        self,
        _: &'static str,
        _: u32,
        variant: &'static str,
        value: &T,
    ) -> EncodeResult {
        let mut compound = self.variant(variant)?;
        compound.item(value)?;
        compound.close()
    }
    fn serialize_seq(self, _: Option<usize>) -> Result<CompoundEncoder<'a>> {
        self.0.push(b'[');
        Ok(self.compound(b']'))
    }
    fn serialize_tuple(self, _: usize) -> Result<CompoundEncoder<'a>> {
        self.serialize_seq(None)
    }
    fn serialize_tuple_struct(self, _: &'static str, _: usize) -> Result<CompoundEncoder<'a>> {
        self.serialize_seq(None)
    }
    fn serialize_tuple_variant(
        self,
        _: &'static str,
        _: u32,
        variant: &'static str,
        _: usize,
    ) -> Result<CompoundEncoder<'a>> {
        self.variant(variant)
    }
    fn serialize_map(self, _: Option<usize>) -> Result<CompoundEncoder<'a>> {
        self.0.push(b'{');
        Ok(self.compound(b'}'))
    }
    fn serialize_struct(self, _: &'static str, _: usize) -> Result<CompoundEncoder<'a>> {
        self.0.push(b'(');
        Ok(self.compound(b')'))
    }
    fn serialize_struct_variant(
        self,
        _: &'static str,
        _: u32,
        variant: &'static str,
        _: usize,
    ) -> Result<CompoundEncoder<'a>> {
        self.variant(variant)
    }
}

/// Implements one of serde's traits for compound values with unnamed elements.
macro_rules! impl_unnamed {
    ($trait:ident: $($method:ident),+) => {
        impl $trait for CompoundEncoder<'_> {
            type Ok = Emptiness;
            type Error = Error;
            $(fn $method<T: Serialize + ?Sized>(&mut self, value: &T) -> Result<()> {
                self.item(value)
            })+
            fn end(self) -> EncodeResult {
                self.close()
            }
        }
    };
}

impl_unnamed!(SerializeSeq: serialize_element);
impl_unnamed!(SerializeTuple: serialize_element);
impl_unnamed!(SerializeTupleStruct: serialize_field);
impl_unnamed!(SerializeTupleVariant: serialize_field);
impl_unnamed!(SerializeMap: serialize_key, serialize_value);

impl SerializeStruct for CompoundEncoder<'_> {
    type Ok = Emptiness;
    type Error = Error;
    fn serialize_field<T: Serialize + ?Sized>(&mut self, name: &'static str, value: &T) -> Result<()> {
        self.field(name, value)
    }
    fn end(self) -> EncodeResult {
        self.close()
    }
}

impl SerializeStructVariant for CompoundEncoder<'_> {
    type Ok = Emptiness;
    type Error = Error;
    fn serialize_field<T: Serialize + ?Sized>(&mut self, name: &'static str, value: &T) -> Result<()> {
        self.field(name, value)
    }
    fn end(self) -> EncodeResult {
        self.close()
    }
}

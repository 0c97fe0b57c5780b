//! A canonical serde encoding for hashing. There is no decoder.
//!
//! Struct fields with an *empty* value are omitted: `false`, zero, `None`, an empty string or collection, a
//! struct with only empty fields, or the first variant of an enum if it has no data. Each type has at most
//! one empty value, so different values never share an encoding. `Some` is never empty: an empty command
//! differs from the image's default command.

use std::fmt::Display;

use serde::ser::{
    Error as _, Serialize, SerializeMap, SerializeSeq, SerializeStruct, SerializeStructVariant,
    SerializeTuple, SerializeTupleStruct, SerializeTupleVariant, Serializer,
};

/// Returns the canonical encoding of a value. Panics if the value contains a float.
pub(super) fn of(value: &impl Serialize) -> Vec<u8> {
    let mut out = Vec::new();
    value
        .serialize(Writer(&mut out))
        .expect("plain data, written to memory");
    out
}

/// Whether a value is empty, and is therefore omitted as a struct field.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Say {
    Nothing,
    Something,
}

impl Say {
    fn unless(nothing: bool) -> Self {
        if nothing { Self::Nothing } else { Self::Something }
    }
}

/// The error for a value that has no canonical encoding.
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
struct NotPlain(String);

impl serde::ser::Error for NotPlain {
    fn custom<T: Display>(words: T) -> Self {
        Self(words.to_string())
    }
}

type Written = Result<Say, NotPlain>;

/// The serializer. Each value starts with a type tag and has a fixed size, a length prefix or a terminator,
/// so adjacent values are unambiguous.
struct Writer<'a>(&'a mut Vec<u8>);

impl<'a> Writer<'a> {
    fn number(self, kind: u8, bytes: [u8; 8]) -> Written {
        self.0.push(kind);
        self.0.extend(bytes);
        Ok(Say::unless(bytes == [0; 8]))
    }

    fn text(self, kind: u8, bytes: &[u8]) -> Written {
        self.0.push(kind);
        self.0.extend((bytes.len() as u64).to_le_bytes());
        self.0.extend(bytes);
        Ok(Say::unless(bytes.is_empty()))
    }

    fn parts(self, end: u8) -> Parts<'a> {
        Parts {
            out: self.0,
            end,
            say: Say::Nothing,
        }
    }

    /// Starts an enum variant with data. Such a variant is never empty.
    fn variant(self, name: &str) -> Result<Parts<'a>, NotPlain> {
        let Writer(out) = self;
        Writer(out).text(b'v', name.as_bytes())?;
        out.push(b'(');
        Ok(Parts {
            out,
            end: b')',
            say: Say::Something,
        })
    }
}

/// Serializes the elements of a sequence, map or struct.
struct Parts<'a> {
    out: &'a mut Vec<u8>,
    end: u8,
    say: Say,
}

impl Parts<'_> {
    fn item<T: Serialize + ?Sized>(&mut self, value: &T) -> Result<(), NotPlain> {
        value.serialize(Writer(self.out))?;
        self.say = Say::Something;
        Ok(())
    }

    fn field<T: Serialize + ?Sized>(&mut self, name: &str, value: &T) -> Result<(), NotPlain> {
        let before = self.out.len();
        Writer(self.out).text(b'f', name.as_bytes())?;
        match value.serialize(Writer(self.out))? {
            Say::Nothing => self.out.truncate(before),
            Say::Something => self.say = Say::Something,
        }
        Ok(())
    }

    fn close(self) -> Written {
        self.out.push(self.end);
        Ok(self.say)
    }
}

impl<'a> Serializer for Writer<'a> {
    type Ok = Say;
    type Error = NotPlain;
    type SerializeSeq = Parts<'a>;
    type SerializeTuple = Parts<'a>;
    type SerializeTupleStruct = Parts<'a>;
    type SerializeTupleVariant = Parts<'a>;
    type SerializeMap = Parts<'a>;
    type SerializeStruct = Parts<'a>;
    type SerializeStructVariant = Parts<'a>;

    fn serialize_bool(self, v: bool) -> Written {
        self.serialize_u64(v.into())
    }
    fn serialize_i8(self, v: i8) -> Written {
        self.serialize_i64(v.into())
    }
    fn serialize_i16(self, v: i16) -> Written {
        self.serialize_i64(v.into())
    }
    fn serialize_i32(self, v: i32) -> Written {
        self.serialize_i64(v.into())
    }
    fn serialize_i64(self, v: i64) -> Written {
        self.number(b'i', v.to_le_bytes())
    }
    fn serialize_u8(self, v: u8) -> Written {
        self.serialize_u64(v.into())
    }
    fn serialize_u16(self, v: u16) -> Written {
        self.serialize_u64(v.into())
    }
    fn serialize_u32(self, v: u32) -> Written {
        self.serialize_u64(v.into())
    }
    fn serialize_u64(self, v: u64) -> Written {
        self.number(b'u', v.to_le_bytes())
    }
    /// Floats are rejected, because they have two zeros and no total equality.
    fn serialize_f32(self, v: f32) -> Written {
        Err(NotPlain::custom(format!("{v} has a point")))
    }
    fn serialize_f64(self, v: f64) -> Written {
        Err(NotPlain::custom(format!("{v} has a point")))
    }
    fn serialize_char(self, v: char) -> Written {
        self.serialize_u64(u32::from(v).into())
    }
    fn serialize_str(self, v: &str) -> Written {
        self.text(b's', v.as_bytes())
    }
    fn serialize_bytes(self, v: &[u8]) -> Written {
        self.text(b'b', v)
    }
    fn serialize_none(self) -> Written {
        self.0.push(b'-');
        Ok(Say::Nothing)
    }
    fn serialize_some<T: Serialize + ?Sized>(self, value: &T) -> Written {
        self.0.push(b'+');
        value.serialize(Writer(self.0))?;
        Ok(Say::Something)
    }
    fn serialize_unit(self) -> Written {
        self.serialize_none()
    }
    fn serialize_unit_struct(self, _: &'static str) -> Written {
        self.serialize_none()
    }
    fn serialize_unit_variant(self, _: &'static str, index: u32, variant: &'static str) -> Written {
        self.text(b'v', variant.as_bytes())?;
        Ok(Say::unless(index == 0))
    }
    fn serialize_newtype_struct<T: Serialize + ?Sized>(self, _: &'static str, value: &T) -> Written {
        value.serialize(self)
    }
    fn serialize_newtype_variant<T: Serialize + ?Sized>(
        self,
        _: &'static str,
        _: u32,
        variant: &'static str,
        value: &T,
    ) -> Written {
        let mut parts = self.variant(variant)?;
        parts.item(value)?;
        parts.close()
    }
    fn serialize_seq(self, _: Option<usize>) -> Result<Parts<'a>, NotPlain> {
        self.0.push(b'[');
        Ok(self.parts(b']'))
    }
    fn serialize_tuple(self, _: usize) -> Result<Parts<'a>, NotPlain> {
        self.serialize_seq(None)
    }
    fn serialize_tuple_struct(self, _: &'static str, _: usize) -> Result<Parts<'a>, NotPlain> {
        self.serialize_seq(None)
    }
    fn serialize_tuple_variant(
        self,
        _: &'static str,
        _: u32,
        variant: &'static str,
        _: usize,
    ) -> Result<Parts<'a>, NotPlain> {
        self.variant(variant)
    }
    fn serialize_map(self, _: Option<usize>) -> Result<Parts<'a>, NotPlain> {
        self.0.push(b'{');
        Ok(self.parts(b'}'))
    }
    fn serialize_struct(self, _: &'static str, _: usize) -> Result<Parts<'a>, NotPlain> {
        self.0.push(b'(');
        Ok(self.parts(b')'))
    }
    fn serialize_struct_variant(
        self,
        _: &'static str,
        _: u32,
        variant: &'static str,
        _: usize,
    ) -> Result<Parts<'a>, NotPlain> {
        self.variant(variant)
    }
}

impl SerializeSeq for Parts<'_> {
    type Ok = Say;
    type Error = NotPlain;
    fn serialize_element<T: Serialize + ?Sized>(&mut self, value: &T) -> Result<(), NotPlain> {
        self.item(value)
    }
    fn end(self) -> Written {
        self.close()
    }
}

impl SerializeTuple for Parts<'_> {
    type Ok = Say;
    type Error = NotPlain;
    fn serialize_element<T: Serialize + ?Sized>(&mut self, value: &T) -> Result<(), NotPlain> {
        self.item(value)
    }
    fn end(self) -> Written {
        self.close()
    }
}

impl SerializeTupleStruct for Parts<'_> {
    type Ok = Say;
    type Error = NotPlain;
    fn serialize_field<T: Serialize + ?Sized>(&mut self, value: &T) -> Result<(), NotPlain> {
        self.item(value)
    }
    fn end(self) -> Written {
        self.close()
    }
}

impl SerializeTupleVariant for Parts<'_> {
    type Ok = Say;
    type Error = NotPlain;
    fn serialize_field<T: Serialize + ?Sized>(&mut self, value: &T) -> Result<(), NotPlain> {
        self.item(value)
    }
    fn end(self) -> Written {
        self.close()
    }
}

impl SerializeMap for Parts<'_> {
    type Ok = Say;
    type Error = NotPlain;
    fn serialize_key<T: Serialize + ?Sized>(&mut self, key: &T) -> Result<(), NotPlain> {
        self.item(key)
    }
    fn serialize_value<T: Serialize + ?Sized>(&mut self, value: &T) -> Result<(), NotPlain> {
        self.item(value)
    }
    fn end(self) -> Written {
        self.close()
    }
}

impl SerializeStruct for Parts<'_> {
    type Ok = Say;
    type Error = NotPlain;
    fn serialize_field<T: Serialize + ?Sized>(
        &mut self,
        name: &'static str,
        value: &T,
    ) -> Result<(), NotPlain> {
        self.field(name, value)
    }
    fn end(self) -> Written {
        self.close()
    }
}

impl SerializeStructVariant for Parts<'_> {
    type Ok = Say;
    type Error = NotPlain;
    fn serialize_field<T: Serialize + ?Sized>(
        &mut self,
        name: &'static str,
        value: &T,
    ) -> Result<(), NotPlain> {
        self.field(name, value)
    }
    fn end(self) -> Written {
        self.close()
    }
}

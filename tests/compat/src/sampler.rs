//! Generates values of any type, and records the type's stored layout.
//!
//! [`Sampler`] is a serde deserializer without input. It returns a non-default value for every call: options
//! are `Some`, collections have one element, and each enum cycles through its variants. The calls themselves
//! reveal the names, order and types of all fields and variants, which the sampler collects as a [`Schema`].
//!
//! [`Sampler::random`] also returns `None`, `false` and empty collections, for property tests.

use std::collections::BTreeMap;
use std::hash::{BuildHasher as _, BuildHasherDefault, DefaultHasher};

use serde::de::value::Error;
use serde::de::{
    DeserializeOwned, DeserializeSeed, Deserializer, EnumAccess, Error as _, IntoDeserializer as _,
    MapAccess, SeqAccess, VariantAccess, Visitor,
};
use serde::{Deserialize, Serialize};

/// Structs and enums by their Rust path.
pub type Schema = BTreeMap<String, Definition>;

/// The values to choose from for fields that do not accept every value of their type. A key is `Type.field`, or
/// `Enum::Variant.field`, with the field's serialized name.
type ValidValues = BTreeMap<String, Vec<serde_json::Value>>;

/// The layout of a struct or an enum.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct Definition {
    /// The name that serde uses. For a struct variant it is `Enum::Variant`.
    pub name: String,
    /// The fields or variants in order, each with its type once it has been sampled. A type is a list of
    /// tokens such as `option seq u64`, in which `@PATH` refers to another definition.
    pub members: Vec<(String, Option<String>)>,
}

/// A deserializer that generates sample values and records their layout.
#[derive(Debug)]
pub struct Sampler {
    /// The layout of every type sampled so far.
    pub schema: Schema,
    distinct_ids: u64,
    /// The source of all pseudo-random numbers. Each draw advances it.
    counter: u64,
    /// How many values of each enum were sampled, which selects its next variant.
    next_variant: BTreeMap<String, usize>,
    /// The name of the field or variant that was entered last.
    member: &'static str,
    /// The tokens recorded so far for the type of the current member.
    type_tokens: Vec<String>,
    /// Whether options, booleans, lengths and variants are chosen at random.
    is_random: bool,
    valid_values: ValidValues,
}

impl Sampler {
    /// Creates a sampler that uses `distinct_ids` different ids. With only a few, the sampled objects refer
    /// to each other.
    pub fn new(distinct_ids: u64) -> Self {
        Self {
            schema: Schema::new(),
            distinct_ids,
            counter: 0,
            next_variant: BTreeMap::new(),
            member: "",
            type_tokens: Vec::new(),
            is_random: false,
            valid_values: ValidValues::new(),
        }
    }

    /// Creates a sampler whose values are random, and determined by `seed`. Fields that the API validates get their
    /// values from `valid_values.json`.
    pub fn random(seed: u64) -> Self {
        let valid_values =
            serde_json::from_str(include_str!("valid_values.json")).expect("the file is valid");
        Self {
            counter: seed,
            is_random: true,
            valid_values,
            ..Self::new(1_000)
        }
    }

    /// Returns the next value of `T`.
    pub fn sample<T: DeserializeOwned>(&mut self) -> T {
        let value = T::deserialize(&mut *self);
        value.unwrap_or_else(|error| panic!("cannot sample field {}: {error}", self.member))
    }

    /// Returns values of `T` that together contain every variant of every enum in `T`.
    pub fn cover<T: DeserializeOwned>(&mut self) -> Vec<T> {
        let mut values = Vec::new();
        while values.is_empty() || self.has_unsampled_variant() {
            values.push(self.sample());
        }
        values
    }

    fn has_unsampled_variant(&self) -> bool {
        let mut members = self.schema.values().flat_map(|definition| &definition.members);
        members.any(|(_, type_tokens)| type_tokens.is_none())
    }

    /// Records `token` as part of the current member's type, and returns a pseudo-random number.
    fn draw(&mut self, token: &str) -> u64 {
        self.type_tokens.push(token.to_owned());
        self.counter += 1;
        self.counter.wrapping_mul(0x9e37_79b9_7f4a_7c15) >> 40
    }

    /// Returns a number below `count` if the sampler is random.
    fn choose(&mut self, count: usize) -> Option<usize> {
        if !self.is_random {
            return None;
        }
        self.counter += 1;
        let hash = BuildHasherDefault::<DefaultHasher>::default().hash_one(self.counter);
        Some(hash as usize % count)
    }

    /// Returns one of the listed values of `member`, if it has any.
    fn choose_valid_value(&mut self, member: &Member) -> Option<serde_json::Value> {
        let path = format!("{}.{}", member.owner, member.name);
        let mut listed = self.valid_values.iter();
        let (_, values) = listed.find(|(key, _)| path.ends_with(&format!("::{key}")))?;
        let mut values = values.clone();
        Some(values.swap_remove(self.choose(values.len())?))
    }

    /// Records a reference to the type at `path`, and adds the type to the schema if it is new.
    fn define(&mut self, path: &str, name: &str, members: &[&str]) {
        self.type_tokens.push(format!("@{path}"));
        self.schema.entry(path.to_owned()).or_insert_with(|| Definition {
            name: name.to_owned(),
            members: members.iter().map(|&member| (member.to_owned(), None)).collect(),
        });
    }

    /// Runs `sample`, and records the tokens it produces as the type of `member`.
    fn sample_member<T>(&mut self, member: &Member, sample: impl FnOnce(&mut Self) -> T) -> T {
        let outer = std::mem::take(&mut self.type_tokens);
        self.member = member.name;
        let value = sample(self);
        let type_tokens = std::mem::replace(&mut self.type_tokens, outer).join(" ");
        let definition = self
            .schema
            .get_mut(&member.owner)
            .expect("the owner was defined first");
        definition.members[member.position].1 = Some(type_tokens);
        value
    }

    fn sample_struct<'de, V: Visitor<'de>>(
        &mut self,
        (path, name): (String, &str),
        fields: &'static [&'static str],
        visitor: V,
    ) -> Result<V::Value, Error> {
        self.define(&path, name, fields);
        visitor.visit_seq(Fields {
            sampler: self,
            owner: path,
            remaining: fields.iter().enumerate(),
        })
    }
}

fn path_of<T>() -> String {
    std::any::type_name::<T>().replace(' ', "")
}

/// A field or variant, identified by the Rust path of its type and its position there.
struct Member {
    owner: String,
    position: usize,
    name: &'static str,
}

// The ranges suit the validated types: a `(u32, u8)` is a subnet, and a `u16` is a port or an overlay number.
macro_rules! numbers {
    ($($method:ident $word:literal |$n:ident| $value:expr;)+) => {$(
        fn $method<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
            let $n = self.draw($word);
            visitor.visit_u64($value)
        }
    )+};
}

impl<'de> Deserializer<'de> for &mut Sampler {
    type Error = Error;

    numbers! {
        deserialize_u8 "u8" |n| 24 + n % 9;
        deserialize_u16 "u16" |n| 1 + n % 30_000;
        deserialize_u32 "u32" |n| 256 * (1 + n % 1_000);
        deserialize_u64 "u64" |n| 1 + n;
        deserialize_i32 "i32" |n| 1 + n;
        deserialize_i64 "i64" |n| 1 + n;
        deserialize_f64 "f64" |n| 1 + n;
    }

    serde::forward_to_deserialize_any! { i8 i16 i128 u128 f32 char unit_struct tuple_struct identifier ignored_any }

    fn deserialize_any<V: Visitor<'de>>(self, _: V) -> Result<V::Value, Error> {
        Err(Error::custom(format!(
            "the sampler does not support {}",
            path_of::<V::Value>()
        )))
    }

    fn is_human_readable(&self) -> bool {
        false
    }

    fn deserialize_bool<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        self.draw("bool");
        visitor.visit_bool(self.choose(2) != Some(0))
    }

    fn deserialize_unit<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        self.draw("unit");
        visitor.visit_unit()
    }

    fn deserialize_str<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        self.deserialize_string(visitor)
    }

    fn deserialize_string<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        let number = self.draw("string");
        visitor.visit_string(match self.member {
            "prefix" => "fd12:3456:789a::/96".to_owned(),
            member => format!("{member}-{}", number % self.distinct_ids),
        })
    }

    /// Generates an id. No other type uses this method.
    fn deserialize_bytes<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        let number = 1 + self.draw("bytes") % self.distinct_ids;
        visitor.visit_bytes(&u128::from(number).to_be_bytes())
    }

    fn deserialize_byte_buf<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        visitor.visit_bytes(&self.draw("bytes").to_be_bytes())
    }

    fn deserialize_option<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        self.draw("option");
        match self.choose(2) {
            Some(0) => visitor.visit_none(),
            _ => visitor.visit_some(self),
        }
    }

    fn deserialize_newtype_struct<V: Visitor<'de>>(self, _: &str, visitor: V) -> Result<V::Value, Error> {
        visitor.visit_newtype_struct(self)
    }

    fn deserialize_seq<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        self.draw("seq");
        let length = self.choose(3).unwrap_or(1);
        visitor.visit_seq(Elements {
            sampler: self,
            remaining: length,
        })
    }

    fn deserialize_tuple<V: Visitor<'de>>(self, length: usize, visitor: V) -> Result<V::Value, Error> {
        self.draw(&format!("tuple{length}"));
        visitor.visit_seq(Elements {
            sampler: self,
            remaining: length,
        })
    }

    fn deserialize_map<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        self.draw("map");
        let length = self.choose(3).unwrap_or(1);
        visitor.visit_map(Elements {
            sampler: self,
            remaining: length,
        })
    }

    fn deserialize_struct<V: Visitor<'de>>(
        self,
        name: &'static str,
        fields: &'static [&'static str],
        visitor: V,
    ) -> Result<V::Value, Error> {
        self.sample_struct((path_of::<V::Value>(), name), fields, visitor)
    }

    fn deserialize_enum<V: Visitor<'de>>(
        self,
        name: &'static str,
        variants: &'static [&'static str],
        visitor: V,
    ) -> Result<V::Value, Error> {
        let owner = path_of::<V::Value>();
        self.define(&owner, name, variants);
        let random_position = self.choose(variants.len());
        let next = self.next_variant.entry(owner.clone()).or_default();
        let position = random_position.unwrap_or(*next % variants.len());
        *next += 1;
        let member = Member {
            owner,
            position,
            name: variants[position],
        };
        self.sample_member(&member, |sampler| {
            visitor.visit_enum(Variant {
                sampler,
                enum_name: name,
                member: &member,
            })
        })
    }
}

/// The remaining elements of a sequence, a tuple or a map.
struct Elements<'a> {
    sampler: &'a mut Sampler,
    remaining: usize,
}

impl<'de> SeqAccess<'de> for Elements<'_> {
    type Error = Error;

    fn next_element_seed<T: DeserializeSeed<'de>>(&mut self, seed: T) -> Result<Option<T::Value>, Error> {
        if self.remaining == 0 {
            return Ok(None);
        }
        self.remaining -= 1;
        seed.deserialize(&mut *self.sampler).map(Some)
    }
}

impl<'de> MapAccess<'de> for Elements<'_> {
    type Error = Error;

    fn next_key_seed<K: DeserializeSeed<'de>>(&mut self, seed: K) -> Result<Option<K::Value>, Error> {
        self.next_element_seed(seed)
    }

    fn next_value_seed<V: DeserializeSeed<'de>>(&mut self, seed: V) -> Result<V::Value, Error> {
        seed.deserialize(&mut *self.sampler)
    }
}

/// The remaining fields of the struct whose Rust path is `owner`.
struct Fields<'a> {
    sampler: &'a mut Sampler,
    owner: String,
    remaining: std::iter::Enumerate<std::slice::Iter<'static, &'static str>>,
}

impl<'de> SeqAccess<'de> for Fields<'_> {
    type Error = Error;

    fn next_element_seed<T: DeserializeSeed<'de>>(&mut self, seed: T) -> Result<Option<T::Value>, Error> {
        let Some((position, name)) = self.remaining.next() else {
            return Ok(None);
        };
        let member = Member {
            owner: self.owner.clone(),
            position,
            name,
        };
        if let Some(value) = self.sampler.choose_valid_value(&member) {
            return seed.deserialize(value).map(Some).map_err(Error::custom);
        }
        self.sampler
            .sample_member(&member, |sampler| seed.deserialize(sampler).map(Some))
    }
}

/// The variant that was selected for an enum value.
struct Variant<'a> {
    sampler: &'a mut Sampler,
    enum_name: &'static str,
    member: &'a Member,
}

impl<'de> EnumAccess<'de> for Variant<'_> {
    type Error = Error;
    type Variant = Self;

    fn variant_seed<V: DeserializeSeed<'de>>(self, seed: V) -> Result<(V::Value, Self), Error> {
        Ok((seed.deserialize(self.member.name.into_deserializer())?, self))
    }
}

impl<'de> VariantAccess<'de> for Variant<'_> {
    type Error = Error;

    fn unit_variant(self) -> Result<(), Error> {
        Ok(())
    }

    fn newtype_variant_seed<T: DeserializeSeed<'de>>(self, seed: T) -> Result<T::Value, Error> {
        seed.deserialize(self.sampler)
    }

    fn tuple_variant<V: Visitor<'de>>(self, length: usize, visitor: V) -> Result<V::Value, Error> {
        self.sampler.deserialize_tuple(length, visitor)
    }

    fn struct_variant<V: Visitor<'de>>(
        self,
        fields: &'static [&'static str],
        visitor: V,
    ) -> Result<V::Value, Error> {
        let path = format!("{}::{}", self.member.owner, self.member.name);
        let name = format!("{}::{}", self.enum_name, self.member.name);
        self.sampler.sample_struct((path, &name), fields, visitor)
    }
}

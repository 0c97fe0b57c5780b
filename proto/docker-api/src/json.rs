//! Reads and writes JSON objects as Docker's Go code does.
//!
//! In a request, keys match in any case, and `null` or an absent key means the zero value. docker-py relies on
//! both. In a response, zero values are omitted. Unlike Go, the reader collects the keys that it does not know, so
//! that no setting is dropped silently.

use std::collections::BTreeMap;

use serde_json::{Map, Value};

use crate::response::{ApiError, ApiResult};

/// Labels or options.
pub(crate) type StringMap = BTreeMap<String, String>;

/// The paths of the unknown fields that have a non-zero value, such as `TaskTemplate.PluginSpec`.
pub(crate) type IgnoredFields = Vec<String>;

/// A type that can be part of a request body.
pub(crate) trait FromJson: Default {
    /// Converts a value that is not `null`. `path` is its position, for messages.
    fn from_json(value: Value, path: &str, ignored: &mut IgnoredFields) -> ApiResult<Self>;
}

/// Parses a request body.
pub(crate) fn parse<T: FromJson>(body: &[u8]) -> ApiResult<(T, IgnoredFields)> {
    let value = serde_json::from_slice(body)
        .map_err(|error| ApiError::bad_request(format!("invalid JSON in the request body: {error}")))?;
    let mut ignored = IgnoredFields::new();
    let parsed = T::from_json(value, "", &mut ignored)?;
    Ok((parsed, ignored))
}

/// Like [`parse`], but fails if a field with one of the `unsupported` keys is set, and ignores other unknown fields.
pub(crate) fn parse_supported<T: FromJson>(body: &[u8], unsupported: &[&str]) -> ApiResult<T> {
    let (value, ignored) = parse(body)?;
    let is_unsupported = |path: &&String| {
        let key = path.rsplit('.').next().unwrap_or_default();
        unsupported.iter().any(|known| known.eq_ignore_ascii_case(key))
    };
    match ignored.iter().find(is_unsupported) {
        Some(field) => Err(ApiError::bad_request(format!(
            "Shoal does not support {field}: remove it from the request"
        ))),
        None => Ok(value),
    }
}

fn invalid(path: &str, problem: impl std::fmt::Display) -> ApiError {
    let place = if path.is_empty() { "the request body" } else { path };
    ApiError::bad_request(format!("invalid JSON in {place}: {problem}"))
}

fn from_nullable<T: FromJson>(value: Value, path: &str, ignored: &mut IgnoredFields) -> ApiResult<T> {
    match value {
        Value::Null => Ok(T::default()),
        value => T::from_json(value, path, ignored),
    }
}

macro_rules! scalars {
    ($($scalar:ty),+) => {$(
        impl FromJson for $scalar {
            fn from_json(value: Value, path: &str, _: &mut IgnoredFields) -> ApiResult<Self> {
                serde_json::from_value(value).map_err(|error| invalid(path, error))
            }
        }

        impl FullJson for $scalar {}
    )+};
}

scalars!(bool, u16, u32, u64, i64, f64, String);

impl<T: FromJson> FromJson for Option<T> {
    fn from_json(value: Value, path: &str, ignored: &mut IgnoredFields) -> ApiResult<Self> {
        T::from_json(value, path, ignored).map(Some)
    }
}

impl<T: FromJson> FromJson for Vec<T> {
    fn from_json(value: Value, path: &str, ignored: &mut IgnoredFields) -> ApiResult<Self> {
        let Value::Array(items) = value else {
            return Err(invalid(path, "expected an array"));
        };
        let convert = |(index, item)| from_nullable(item, &format!("{path}[{index}]"), ignored);
        items.into_iter().enumerate().map(convert).collect()
    }
}

impl FromJson for StringMap {
    fn from_json(value: Value, path: &str, ignored: &mut IgnoredFields) -> ApiResult<Self> {
        let entries = ObjectReader::new(value, path)?.entries.into_iter();
        let convert = |(key, value)| Ok((key, from_nullable(value, path, ignored)?));
        entries.map(convert).collect()
    }
}

/// The entries of a JSON object that have not been read yet.
pub(crate) struct ObjectReader<'a> {
    entries: Map<String, Value>,
    path: &'a str,
}

impl<'a> ObjectReader<'a> {
    pub(crate) fn new(value: Value, path: &'a str) -> ApiResult<Self> {
        match value {
            Value::Object(entries) => Ok(Self { entries, path }),
            _ => Err(invalid(path, "expected an object")),
        }
    }

    /// Removes and converts the entry that matches `key` in any case.
    pub(crate) fn take<T: FromJson>(&mut self, key: &str, ignored: &mut IgnoredFields) -> ApiResult<T> {
        let spelling = self
            .entries
            .keys()
            .find(|sent| sent.eq_ignore_ascii_case(key))
            .cloned();
        match spelling.and_then(|spelling| self.entries.remove(&spelling)) {
            Some(value) => from_nullable(value, &self.path_of(key), ignored),
            None => Ok(T::default()),
        }
    }

    /// Adds the remaining entries to `ignored`, except those with a zero value.
    pub(crate) fn finish(self, ignored: &mut IgnoredFields) {
        let unknown = self.entries.iter().filter(|(_, value)| !is_zero_json(value));
        ignored.extend(unknown.map(|(key, _)| self.path_of(key)));
    }

    fn path_of(&self, key: &str) -> String {
        let key = key.escape_debug();
        match self.path {
            "" => key.to_string(),
            path => format!("{path}.{key}"),
        }
    }
}

pub(crate) fn is_zero_json(value: &Value) -> bool {
    match value {
        Value::Null => true,
        Value::Bool(flag) => !flag,
        Value::Number(number) => number.as_f64() == Some(0.0),
        Value::String(text) => text.is_empty(),
        Value::Array(items) => items.is_empty(),
        Value::Object(entries) => entries.values().all(is_zero_json),
    }
}

/// A type with a zero value in Go's sense.
///
/// A comparison with `Default::default()` would give the same result, but it calls `memcmp` with the dangling pointers
/// of empty strings, which is very slow with AVX-512.
pub(crate) trait IsZero {
    fn is_zero(&self) -> bool;
}

pub(crate) fn is_zero(value: &impl IsZero) -> bool {
    value.is_zero()
}

pub(crate) fn unless_zero<T: IsZero>(value: T) -> Option<T> {
    (!is_zero(&value)).then_some(value)
}

macro_rules! zero_by_default {
    ($($scalar:ty),+) => {$(
        impl IsZero for $scalar {
            fn is_zero(&self) -> bool {
                *self == Self::default()
            }
        }
    )+};
}
zero_by_default!(bool, u16, u32, u64, i64, f64, StringMap);

impl IsZero for String {
    fn is_zero(&self) -> bool {
        self.is_empty()
    }
}

impl<T> IsZero for Vec<T> {
    fn is_zero(&self) -> bool {
        self.is_empty()
    }
}

impl<T> IsZero for Option<T> {
    fn is_zero(&self) -> bool {
        self.is_none()
    }
}

/// A type that can also be written with the zero values that a response omits.
pub(crate) trait FullJson: serde::Serialize {
    fn full_json(&self) -> Value {
        serde_json::json!(self)
    }
}

impl FullJson for StringMap {}

impl<T: FullJson> FullJson for Option<T> {
    fn full_json(&self) -> Value {
        self.as_ref().map_or(Value::Null, T::full_json)
    }
}

impl<T: FullJson> FullJson for Vec<T> {
    fn full_json(&self) -> Value {
        self.iter().map(T::full_json).collect()
    }
}

/// Defines structs for Docker's JSON objects. Each field is written as `"Key" name: Type`.
///
/// Use `Option` where Go has a pointer, or where a response must contain a zero value. `Deserialize` is only for JSON
/// that this crate has written.
///
/// A last line `..name = take,` adds a map of further keys, which the function `take` reads from a request.
macro_rules! json_objects {
    ($($(#[$doc:meta])* struct $name:ident {
        $($(#[$field_doc:meta])* $key:literal $field:ident: $type:ty,)*
        $(..$rest:ident = $take:path,)?
    })+) => {$(
        $(#[$doc])*
        #[derive(Debug, Clone, Default, PartialEq, serde::Serialize, serde::Deserialize)]
        #[serde(default)]
        pub(crate) struct $name {$(
            $(#[$field_doc])*
            #[serde(rename = $key, skip_serializing_if = "crate::json::is_zero")]
            pub(crate) $field: $type,
        )* $(
            #[serde(flatten)]
            pub(crate) $rest: serde_json::Map<String, serde_json::Value>,
        )?}

        impl crate::json::FullJson for $name {
            fn full_json(&self) -> serde_json::Value {
                let entries = [$(($key.to_owned(), crate::json::FullJson::full_json(&self.$field))),*];
                serde_json::Value::Object(entries.into_iter()$(.chain(self.$rest.clone()))?.collect())
            }
        }

        impl crate::json::IsZero for $name {
            fn is_zero(&self) -> bool {
                true $(&& crate::json::is_zero(&self.$field))* $(&& self.$rest.values().all(crate::json::is_zero_json))?
            }
        }

        impl crate::json::FromJson for $name {
            #[allow(unused_mut, reason = "some objects have no fields")]
            fn from_json(
                value: serde_json::Value,
                path: &str,
                ignored: &mut crate::json::IgnoredFields,
            ) -> crate::response::ApiResult<Self> {
                let mut reader = crate::json::ObjectReader::new(value, path)?;
                let object = Self {
                    $($field: reader.take($key, ignored)?,)*
                    $($rest: $take(&mut reader, ignored)?,)?
                };
                reader.finish(ignored);
                Ok(object)
            }
        }
    )+};
}

pub(crate) use json_objects;

#[cfg(test)]
mod tests {
    use super::{StringMap, parse};

    json_objects! {
        struct Sample {
            "Name" name: String,
            "Labels" labels: StringMap,
            "Items" items: Vec<Sample>,
        }
    }

    #[test]
    fn keys_match_in_any_case_except_inside_maps() {
        let (sample, _) =
            parse::<Sample>(br#"{"name": "a", "LABELS": {"Key": null}, "Items": null}"#).unwrap();
        assert_eq!(
            serde_json::to_string(&sample).unwrap(),
            r#"{"Name":"a","Labels":{"Key":""}}"#
        );
    }

    #[test]
    fn unknown_fields_are_reported_unless_they_are_zero() {
        let body = br#"{"Items": [{"Set": {"On": true}, "Unset": {"On": false}}], "Empty": ""}"#;
        assert_eq!(parse::<Sample>(body).unwrap().1, ["Items[0].Set"]);
    }

    #[test]
    fn type_error_includes_the_json_path() {
        let error = parse::<Sample>(br#"{"Items": [{"Name": 1}]}"#).unwrap_err();
        assert!(
            error.message.starts_with("invalid JSON in Items[0].Name: "),
            "{error:?}"
        );
    }
}

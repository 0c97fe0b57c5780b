//! Finds unknown and newer fields in encoded messages. A field is newer than a peer if it was added at a
//! higher compatibility level than the peer's (see [`crate::level`]).
//!
//! prost drops the fields that it does not know, so a request could succeed without the option that its
//! sender relied on. The functions here walk the encoded bytes with a table of all messages, which `build.rs`
//! generates from the `.proto` files.

use std::marker::PhantomData;

use prost::bytes::Buf as _;
use prost::encoding::{self, DecodeContext, WireType};
use prost::{Message, Name};
use tonic::Status;
use tonic::codec::{BufferSettings, Codec, DecodeBuf, Decoder};
use tonic_prost::ProstEncoder;

use crate::level;

/// The schemas of all messages, sorted by name.
static MESSAGES: &[MessageSchema] = include!(concat!(env!("OUT_DIR"), "/schema.rs"));

struct MessageSchema {
    name: &'static str,
    /// The paths of the operator methods (those of the `Control` and `Local` services) that take this message
    /// as their request.
    request_of: &'static [&'static str],
    fields: &'static [Field],
}

struct Field {
    number: u32,
    name: &'static str,
    /// The level that introduced the field, or zero if the field is as old as its message.
    level: u32,
    /// The position in [`MESSAGES`] of the field's type, if that is a message.
    nested: Option<usize>,
    repeated: bool,
}

/// One occurrence of a field in an encoded message.
struct Record<'a> {
    number: u32,
    /// The field's schema, or `None` if this build does not know the number.
    field: Option<&'static Field>,
    /// The encoded key and value.
    encoded: &'a [u8],
    /// The schema and bytes of the nested message, if the field is a message.
    nested: Option<(&'static MessageSchema, &'a [u8])>,
}

impl MessageSchema {
    fn for_type<M: Name>() -> &'static Self {
        let position = MESSAGES.binary_search_by_key(&M::NAME, |message| message.name);
        &MESSAGES[position.expect("the table and the types are generated together")]
    }

    /// Iterates over the records in `bytes`, stopping at the first malformed one. Callers pass bytes that
    /// prost has encoded or decoded.
    fn records<'a>(&'static self, mut bytes: &'a [u8]) -> impl Iterator<Item = Record<'a>> {
        std::iter::from_fn(move || {
            let start = bytes;
            if start.is_empty() {
                return None;
            }
            let (number, wire_type) = encoding::decode_key(&mut bytes).ok()?;
            let mut value = bytes;
            encoding::skip_field(wire_type, number, &mut bytes, DecodeContext::default()).ok()?;
            let field = self.fields.iter().find(|field| field.number == number);
            let nested = field.and_then(|field| field.nested).and_then(|position| {
                let length = usize::try_from(encoding::decode_varint(&mut value).ok()?).ok()?;
                Some((&MESSAGES[position], value.get(..length)?))
            });
            let encoded = &start[..start.len() - bytes.len()];
            Some(Record {
                number,
                field,
                encoded,
                nested,
            })
        })
    }

    /// Searches depth first for a record that `check` maps to a value. Returns the field's path and that
    /// value.
    fn find<T>(
        &'static self,
        bytes: &[u8],
        check: &impl Fn(&Record<'_>) -> Option<T>,
    ) -> Option<(String, T)> {
        self.records(bytes).find_map(|record| {
            let name = || {
                record
                    .field
                    .map_or_else(|| record.number.to_string(), |field| field.name.to_owned())
            };
            if let Some(found) = check(&record) {
                return Some((name(), found));
            }
            let (schema, bytes) = record.nested?;
            let (path, found) = schema.find(bytes, check)?;
            Some((format!("{}.{path}", name()), found))
        })
    }

    /// Returns the first field in `bytes` that is above `level`.
    fn newer_field(&'static self, bytes: &[u8], level: u32) -> Option<NewerField> {
        let check = |record: &Record<'_>| {
            record
                .field
                .map(|field| field.level)
                .filter(|field_level| *field_level > level)
        };
        self.find(bytes, &check)
            .map(|(path, level)| NewerField { path, level })
    }

    /// Encodes the fields of `stored` that are above `level` and missing from `request`, ready to be merged
    /// into it. Fails if such a field is inside a list.
    fn carry_over(&'static self, stored: &[u8], request: &[u8], level: u32) -> Result<Vec<u8>, NewerField> {
        let mut carried = Vec::new();
        for record in self.records(stored) {
            let Some(field) = record.field else { continue };
            let requested = self.records(request).find(|other| other.number == record.number);
            if field.level > level && requested.is_none() {
                carried.extend(record.encoded);
            }
            // Descend into a nested message. If the client removed it, its newer fields are dropped too.
            let Some((schema, stored_nested)) = record.nested else {
                continue;
            };
            let Some((_, requested_nested)) = requested.and_then(|record| record.nested) else {
                continue;
            };
            if field.repeated {
                // The client may have changed the list, so its items cannot be matched with the stored ones.
                match schema.newer_field(stored_nested, level) {
                    Some(newer) => return Err(newer.within(field)),
                    None => continue,
                }
            }
            let inner = schema
                .carry_over(stored_nested, requested_nested, level)
                .map_err(|newer| newer.within(field))?;
            encoding::encode_key(field.number, WireType::LengthDelimited, &mut carried);
            encoding::encode_varint(inner.len() as u64, &mut carried);
            carried.extend(inner);
        }
        Ok(carried)
    }
}

/// A field that is set in a message and that is newer than a given level.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct NewerField {
    /// The field's path, such as `spec.template.container.engine.domain_name`.
    pub path: String,
    /// The level that introduced the field.
    pub level: u32,
}

impl NewerField {
    fn within(self, field: &Field) -> Self {
        Self {
            path: format!("{}.{}", field.name, self.path),
            ..self
        }
    }
}

/// Returns a field set in `message` that a peer at `level` would ignore, if there is one.
pub fn newer_field<M: Name>(message: &M, level: u32) -> Option<NewerField> {
    MessageSchema::for_type::<M>().newer_field(&message.encode_to_vec(), level)
}

/// Returns whether a request changes the cluster: it has a request id, and is not a dry run.
pub fn is_write<M: Name>(request: &M) -> bool {
    let bytes = request.encode_to_vec();
    let is_set = |name| {
        let mut records = MessageSchema::for_type::<M>().records(&bytes);
        records.any(|record| record.field.is_some_and(|field| field.name == name))
    };
    is_set("request_id") && !is_set("dry_run")
}

/// Restores the fields that an older client dropped in a read-modify-write. The client, at `level`, read
/// `stored` and sent `request` without the fields that it does not know.
///
/// Fails if such a field is inside a list, where it cannot be restored reliably.
pub fn keep_newer_fields<M: Name>(stored: &M, mut request: M, level: u32) -> Result<M, NewerField> {
    if level < level::CURRENT {
        let carried = MessageSchema::for_type::<M>().carry_over(
            &stored.encode_to_vec(),
            &request.encode_to_vec(),
            level,
        )?;
        request
            .merge(carried.as_slice())
            .expect("the bytes are fields of this message");
    }
    Ok(request)
}

/// Returns the name of the object that an encoded request to `method` refers to. Lets middleware describe a
/// request without knowing its type.
pub fn object_name(method: &str, request: &[u8]) -> Option<String> {
    const NAME_FIELDS: [&str; 7] = ["ref", "refs", "name", "names", "role", "host", "image"];
    let decode_name = |record: Record<'_>| {
        if !NAME_FIELDS.contains(&record.field?.name) {
            return None;
        }
        let mut bytes = record.encoded;
        let mut text = String::new();
        let (_, wire_type) = encoding::decode_key(&mut bytes).ok()?;
        encoding::string::merge(wire_type, &mut text, &mut bytes, DecodeContext::default()).ok()?;
        Some(text)
    };
    let schema = MESSAGES
        .iter()
        .find(|schema| schema.request_of.contains(&method))?;
    // The name is a field of the request, or of a message directly inside it, such as a spec.
    schema.records(request).find_map(|record| match record.nested {
        Some((schema, bytes)) => schema.records(bytes).find_map(decode_name),
        None => decode_name(record),
    })
}

/// Decodes a message. Rejects an operator request that contains an unknown field.
fn decode<M: Name + Default>(bytes: &[u8]) -> Result<M, Status> {
    // The gRPC specification maps a parse error to INTERNAL. Decoding first also bounds the recursion below.
    let message = M::decode(bytes).map_err(|error| Status::internal(error.to_string()))?;
    let schema = MessageSchema::for_type::<M>();
    let is_operator_request = !schema.request_of.is_empty();
    if !is_operator_request {
        return Ok(message);
    }
    let unknown = |record: &Record<'_>| record.field.is_none().then_some(());
    match schema.find(bytes, &unknown) {
        None => Ok(message),
        Some((path, ())) => Err(Status::invalid_argument(format!(
            "{} has the field {path}, which Shoal {} does not support: upgrade the managers, or use a \
             client of the same version",
            M::NAME,
            level::VERSION
        ))),
    }
}

/// Returns small initial buffer sizes. A stream keeps its buffers for as long as it is open, and the leader
/// has one stream per agent. The buffers grow on demand.
fn small_buffers() -> BufferSettings {
    BufferSettings::new(512, 32 * 1024)
}

/// The codec of all gRPC services. It rejects operator requests that contain unknown fields.
#[derive(Debug)]
pub struct StrictCodec<T, U>(PhantomData<(T, U)>);

impl<T, U> Default for StrictCodec<T, U> {
    fn default() -> Self {
        Self(PhantomData)
    }
}

impl<T: Message + 'static, U: Name + Default + 'static> Codec for StrictCodec<T, U> {
    type Encode = T;
    type Decode = U;
    type Encoder = ProstEncoder<T>;
    type Decoder = Self;

    fn encoder(&mut self) -> Self::Encoder {
        ProstEncoder::new(small_buffers())
    }

    fn decoder(&mut self) -> Self {
        Self::default()
    }
}

impl<T, U: Name + Default> Decoder for StrictCodec<T, U> {
    type Item = U;
    type Error = Status;

    fn decode(&mut self, buffer: &mut DecodeBuf<'_>) -> Result<Option<U>, Status> {
        decode(&buffer.copy_to_bytes(buffer.remaining())).map(Some)
    }

    fn buffer_settings(&self) -> BufferSettings {
        small_buffers()
    }
}

#[cfg(test)]
mod tests {
    use prost::Message as _;

    use super::{decode, keep_newer_fields, newer_field};
    use crate::object::service::TaskTemplate;
    use crate::wire;

    /// Returns a template with these values. `domain_name` was added at level 2, and is unset if empty.
    fn template(image: &str, domain_name: &str) -> wire::TaskTemplate {
        let mut template = TaskTemplate::default();
        image.clone_into(&mut template.container.image);
        domain_name.clone_into(&mut template.container.engine.domain_name);
        (&template).into()
    }

    #[test]
    fn rejects_unknown_fields_in_requests_but_not_in_responses() {
        // Field 2 is the spec, and it contains field 15 with the value 1.
        let error = decode::<wire::CreateServiceRequest>(&[0x12, 2, 0x78, 1]).unwrap_err();
        assert!(error.message().contains("the field spec.15"), "{error}");
        // A response with the same unknown field.
        decode::<wire::ServiceWritten>(&[0x78, 1]).unwrap();
        let known = wire::ListRequest {
            filters: vec!["name=web".to_owned()],
            stale: true,
        };
        assert_eq!(
            decode::<wire::ListRequest>(&known.encode_to_vec()).unwrap(),
            known
        );
    }

    #[test]
    fn detects_a_newer_field_only_when_set() {
        assert_eq!(newer_field(&template("web", ""), 1), None);
        assert_eq!(newer_field(&template("web", "example.com"), 2), None);
        let found = newer_field(&template("web", "example.com"), 1).unwrap();
        assert_eq!(
            (found.path.as_str(), found.level),
            ("container.engine.domain_name", 2)
        );
    }

    #[test]
    fn old_client_preserves_newer_fields_and_new_client_can_clear_them() {
        let stored = template("web:1", "example.com");
        let update =
            |domain_name, level| keep_newer_fields(&stored, template("web:2", domain_name), level).unwrap();
        // A client at level 1 does not know the field, so only one at level 2 can clear it.
        assert_eq!(update("", 1), template("web:2", "example.com"));
        assert_eq!(update("example.org", 1), template("web:2", "example.org"));
        assert_eq!(update("", 2), template("web:2", ""));
    }

    #[test]
    fn rejects_an_update_that_drops_a_newer_field_in_a_list() {
        let stack = |domain_name| wire::StackSpec {
            services: vec![wire::ServiceSpec {
                template: Some(template("web", domain_name)),
                ..Default::default()
            }],
            ..Default::default()
        };
        let error = keep_newer_fields(&stack("example.com"), stack(""), 1).unwrap_err();
        assert_eq!(error.path, "services.template.container.engine.domain_name");
    }
}

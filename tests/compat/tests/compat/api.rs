//! Checks gRPC compatibility: released declarations are unchanged, added fields are marked with their level,
//! and old peers receive only values that they can decode. A level is the number that the cluster must have
//! reached before a feature may be used; each release has one.

use anyhow::Result;
use prost::Name;
use protox::prost_reflect::{DescriptorPool, DynamicMessage, FieldDescriptor, ReflectMessage as _, Value};
use shoal_compat::interface::api_descriptor;
use shoal_compat::sampler::Sampler;
use shoal_core::state::Object;
use shoal_proto::wire;

use crate::{RELEASES, Release};

/// Returns the protobuf schemas of the release and of this build, in that order.
fn schemas(release: &Release) -> Result<(DescriptorPool, DescriptorPool)> {
    let old = DescriptorPool::decode(release.bytes("api.binpb").as_slice())?;
    Ok((old, DescriptorPool::decode(api_descriptor()?.as_slice())?))
}

fn oneof_of(field: &FieldDescriptor) -> Option<String> {
    field.containing_oneof().map(|oneof| oneof.name().to_owned())
}

/// Returns one line per method, field and enum value, with every property that generated code depends on.
fn declarations(pool: &DescriptorPool) -> Vec<String> {
    let mut lines = Vec::new();
    for service in pool.services() {
        lines.extend(service.methods().map(|method| {
            let streams = (method.is_client_streaming(), method.is_server_streaming());
            let (input, output) = (method.input(), method.output());
            format!(
                "rpc {}({}) returns {}, streams {streams:?}",
                method.full_name(),
                input.full_name(),
                output.full_name()
            )
        }));
    }
    for message in pool.all_messages() {
        lines.extend(message.fields().map(|field| {
            let (number, cardinality, oneof) = (field.number(), field.cardinality(), oneof_of(&field));
            format!(
                "field {} = {number}: {cardinality:?} {:?} in {oneof:?}",
                field.full_name(),
                field.kind()
            )
        }));
    }
    for enumeration in pool.all_enums() {
        lines.extend(
            enumeration
                .values()
                .map(|value| format!("value {} = {}", value.full_name(), value.number())),
        );
    }
    lines
}

/// The starts of the declarations that were removed on purpose. The changelog lists them.
const WITHDRAWN: [&str; 4] = [
    "rpc shoal.v1.Control.RevokeSharedAccess(",
    "field shoal.v1.RevokeSharedAccessRequest.",
    "field shoal.v1.NodeVerdict.obstacles ",
    "field shoal.v1.TaskAssignment.spares ",
];

#[test]
fn keeps_released_methods_fields_and_enum_values() -> Result<()> {
    for release in &RELEASES {
        let (old, new) = schemas(release)?;
        let current = declarations(&new);
        let mut missing = declarations(&old);
        missing
            .retain(|line| !current.contains(line) && !WITHDRAWN.iter().any(|start| line.starts_with(start)));
        assert!(
            missing.is_empty(),
            "removed or changed since {}: {missing:#?}",
            release.version
        );
    }
    Ok(())
}

#[test]
fn field_added_to_a_released_message_declares_its_level() -> Result<()> {
    for release in &RELEASES {
        let (old, new) = schemas(release)?;
        let option = new
            .get_extension_by_name("shoal.v1.level")
            .expect("level.proto defines it");
        for released in old.all_messages() {
            // Another test checks the removals.
            let Some(message) = new.get_message_by_name(released.full_name()) else {
                continue;
            };
            for field in message.fields() {
                let level = field
                    .options()
                    .get_extension(&option)
                    .as_u32()
                    .unwrap_or_default();
                let is_new = released.get_field(field.number()).is_none();
                assert_eq!(
                    level > release.level,
                    is_new,
                    "{} has the option (level) = {level}",
                    field.full_name()
                );
            }
        }
    }
    Ok(())
}

/// Returns the oneof members and enum values in `message` that a peer with the `old` schema would reject.
/// Such a peer ignores other new fields.
fn unreadable_values(old: &DescriptorPool, message: &DynamicMessage) -> Vec<String> {
    let released = old
        .get_message_by_name(message.descriptor().full_name())
        .expect("a released message");
    let mut rejected = Vec::new();
    for (field, value) in message.fields() {
        let Some(known) = released.get_field(field.number()) else {
            let is_in_old_oneof =
                oneof_of(&field).is_some_and(|name| released.oneofs().any(|oneof| oneof.name() == name));
            rejected.extend(is_in_old_oneof.then(|| field.full_name().to_owned()));
            continue;
        };
        // A release that has this field falls back to the text beside it for a reason that it does not know.
        if field.full_name() == "shoal.v1.Reason.exact" && message.has_field_by_name("other") {
            continue;
        }
        let values: Vec<&Value> = match value {
            Value::List(items) => items.iter().collect(),
            Value::Map(entries) => entries.values().collect(),
            single => vec![single],
        };
        for value in values {
            match (value, known.kind().as_enum()) {
                (Value::Message(nested), _) => rejected.extend(unreadable_values(old, nested)),
                (Value::EnumNumber(number), Some(values)) if values.get_value(*number).is_none() => {
                    rejected.push(format!("value {number} of {}", field.full_name()));
                }
                _ => {}
            }
        }
    }
    rejected
}

#[test]
fn every_object_is_sent_in_a_form_that_the_previous_release_can_read() -> Result<()> {
    fn encoded<M: Name>(message: M) -> (String, Vec<u8>) {
        (M::full_name(), message.encode_to_vec())
    }
    let [.., release] = &RELEASES;
    let (old, new) = schemas(release)?;
    for object in Sampler::new(3).cover::<Object>() {
        let (name, bytes) = match &object {
            Object::Cluster(cluster) => encoded(wire::ClusterSpec::from(&cluster.spec)),
            Object::Node(node) => encoded(wire::Node::from(&**node)),
            Object::Service(service) => encoded(wire::Service::from(&**service)),
            Object::Revision(revision) => encoded(wire::Revision::from(&**revision)),
            Object::Task(task) => encoded(wire::Task::from(&**task)),
            Object::Network(network) => encoded(wire::Network::from(&**network)),
            Object::Secret(secret) => encoded(wire::Secret::from(&**secret)),
            Object::Config(config) => encoded(wire::Config::from(&**config)),
            Object::Volume(volume) => encoded(wire::Volume::from(&**volume)),
            Object::Stack(stack) => encoded(wire::Stack::from(&**stack)),
            Object::Slot(_)
            | Object::Registry(_)
            | Object::Operator(_)
            | Object::Ingress(_)
            | Object::Certificate(_)
            | Object::BackupTarget(_)
            | Object::BackupSeries(_)
            | Object::Notifier(_)
            | Object::Outbox(_) => continue,
        };
        let descriptor = new.get_message_by_name(&name).expect("a current message");
        let rejected = unreadable_values(&old, &DynamicMessage::decode(descriptor, bytes.as_slice())?);
        assert!(
            rejected.is_empty(),
            "{} cannot read {rejected:?}",
            release.version
        );
    }
    Ok(())
}

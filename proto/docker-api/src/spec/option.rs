//! Converts the plain options that Swarm has between a container spec and the keys of Docker's `ContainerSpec`.

use serde_json::{Map, Value, json};
use shoal_proto::spec::container::ContainerSpec;
use shoal_proto::spec::option::{DockerKey, OptionKind, PLAIN_OPTIONS, PlainOption};

use crate::json::{IgnoredFields, ObjectReader, is_zero_json, unless_zero};
use crate::response::ApiResult;

pub(super) fn in_swarm() -> impl Iterator<Item = (&'static str, &'static PlainOption)> {
    PLAIN_OPTIONS.iter().filter_map(|option| match option.docker_key {
        DockerKey::Swarm(key) => Some((key, option)),
        DockerKey::HostConfig(_) => None,
    })
}

/// Takes the options from a request, and checks their types.
pub(super) fn take(
    reader: &mut ObjectReader<'_>,
    ignored: &mut IgnoredFields,
) -> ApiResult<Map<String, Value>> {
    let entry = |(key, option): (&str, &PlainOption)| {
        let value = match option.kind {
            OptionKind::Switch(_) => reader.take::<bool>(key, ignored)?.into(),
            OptionKind::Integer(..) => reader.take::<i64>(key, ignored)?.into(),
            OptionKind::Text(..) => reader.take::<String>(key, ignored)?.into(),
        };
        Ok((key.to_owned(), value))
    };
    in_swarm().map(entry).collect()
}

/// Returns a spec in which only the options in `json` are set.
pub(super) fn read(json: &Map<String, Value>) -> ContainerSpec {
    let mut spec = ContainerSpec::default();
    for (key, option) in in_swarm() {
        let Some(value) = json.get(key) else { continue };
        match &option.kind {
            OptionKind::Switch(field) => (field.set)(&mut spec, value.as_bool().unwrap_or_default()),
            OptionKind::Integer(field, ..) => (field.set)(&mut spec, value.as_i64().and_then(unless_zero)),
            OptionKind::Text(field, _) => (field.set)(&mut spec, value.as_str().unwrap_or_default().into()),
        }
    }
    spec
}

pub(super) fn write(spec: &ContainerSpec) -> Map<String, Value> {
    in_swarm()
        .filter_map(|(key, option)| option.get(spec).map(|value| (key.to_owned(), json!(value))))
        .filter(|(_, value)| !is_zero_json(value))
        .collect()
}

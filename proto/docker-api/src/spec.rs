//! Converts service specs between Shoal's types and Docker's JSON.
//!
//! `model` declares the JSON objects, `write` fills them from a spec, and `read` does the reverse. Docker's form
//! lacks Shoal's own settings, so an update goes through `merge`, which changes only what the client changed.
//! `adjust` replaces values that only Swarm accepts, and `form` restores the client's spelling in responses.
//! `inspect` extends the output of `write` for the `shoal` command.

mod adjust;
pub(crate) mod form;
pub mod inspect;
mod merge;
pub(crate) mod model;
mod names;
mod option;
mod read;
mod security;
pub(crate) mod write;

use shoal_proto::object::service::{IngressPort, ServiceSpec};
use shoal_proto::spec::container::DEFAULT_STOP_GRACE_MS;
pub use shoal_proto::spec::image::to_familiar;

use crate::json;
use crate::response::ApiResult;

/// Parameters of the request that dockerode and Portainer repeat in its body. They cause no warning.
const REPEATED_PARAMETERS: [&str; 5] = ["id", "version", "rollback", "registryAuthFrom", "authconfig"];

/// A spec from a client.
#[derive(Debug)]
pub struct RequestedSpec {
    /// The spec. It has not been validated yet.
    pub spec: ServiceSpec,
    /// One message for each field that Shoal does not support or has adjusted.
    pub warnings: Vec<String>,
    /// The paths of the fields that Shoal does not support.
    pub unsupported: Vec<String>,
    /// The client's spelling of the spec.
    pub(crate) form: String,
    /// The name and the id of each secret in the request. `spec` has only the names.
    pub(crate) secret_ids: Vec<(String, String)>,
    /// The same for configs.
    pub(crate) config_ids: Vec<(String, String)>,
}

/// Returns a spec in Docker's JSON.
pub fn to_json(spec: &ServiceSpec) -> Vec<u8> {
    let json = write::service_spec(&spec.name, &spec.settings, &spec.template);
    serde_json::to_vec(&json).expect("the model has only string keys")
}

/// Parses a spec in Docker's JSON. For an update, `stored` supplies the settings that Docker's form cannot express.
///
/// Fails if the JSON is malformed, or a field has a value that Shoal does not support.
pub fn from_json(body: &[u8], stored: Option<&ServiceSpec>) -> ApiResult<RequestedSpec> {
    let (mut json, mut ignored) = json::parse::<model::ServiceSpec>(body)?;
    ignored.retain(|field| {
        !REPEATED_PARAMETERS
            .iter()
            .any(|name| name.eq_ignore_ascii_case(field))
    });
    let form = form::of(&json);
    let mut warnings = adjust::apply(&mut json);
    ignored.extend(read::unsupported_fields(&json));
    let model::ContainerSpec { secrets, configs, .. } = &json.task.container;
    let secret_ids = secrets
        .iter()
        .map(|used| (used.name.clone(), used.id.clone()))
        .collect();
    let config_ids = configs
        .iter()
        .map(|used| (used.name.clone(), used.id.clone()))
        .collect();
    let mut spec = read::service_spec(json)?;
    if let Some(stored) = stored {
        if spec.name.is_empty() {
            spec.name.clone_from(&stored.name);
        }
        // `shown` is the part of the stored spec that survives a round trip through Docker's form.
        let shown = read::service_spec(write::service_spec(
            &stored.name,
            &stored.settings,
            &stored.template,
        ))?;
        use_spelling_of(&shown, &mut spec);
        spec = merge::apply_changes(stored, &shown, &spec)?;
    }
    let to_warning = |field| format!("Shoal does not support {field}, so it has no effect");
    warnings.extend(ignored.iter().map(to_warning));
    Ok(RequestedSpec {
        spec,
        warnings,
        unsupported: ignored,
        form,
        secret_ids,
        config_ids,
    })
}

/// Copies the values of `shown` that `requested` only spells differently, so that they do not count as changes.
fn use_spelling_of(shown: &ServiceSpec, requested: &mut ServiceSpec) {
    let (old, new) = (&shown.template.container, &mut requested.template.container);
    if to_familiar(&new.image) == to_familiar(&old.image) {
        new.image.clone_from(&old.image);
    }
    let grace = |ms: Option<u64>| ms.unwrap_or(DEFAULT_STOP_GRACE_MS);
    if grace(new.stop_grace_ms) == grace(old.stop_grace_ms) {
        new.stop_grace_ms = old.stop_grace_ms;
    }
    // A port without a number keeps its allocated one.
    let ports = &mut requested.settings.ingress_ports;
    for old in &shown.settings.ingress_ports {
        let is_taken = ports
            .iter()
            .any(|port| port.published_port == old.published_port && port.protocol == old.protocol);
        let without_number = IngressPort {
            published_port: 0,
            ..old.clone()
        };
        if let Some(port) = ports.iter_mut().find(|port| **port == without_number)
            && !is_taken
            && form::AUTOMATIC_PORTS.contains(&old.published_port)
        {
            port.published_port = old.published_port;
        }
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;
    use shoal_proto::sample::ignored_fields;
    use shoal_proto::spec::container::SecretUse;
    use shoal_proto::spec::data::{DataMark, DataScope};

    use super::{form, from_json, inspect, to_json};

    #[test]
    fn every_container_option_of_swarm_survives_a_round_trip() {
        let lost = ignored_fields(|spec| from_json(&to_json(spec), None).unwrap().spec);
        let not_in_swarm = "/devices /engine /hooks /privileged /pull /shm_bytes";
        assert_eq!(lost.join(" "), not_in_swarm);
    }

    #[test]
    fn nameserver_that_is_no_address_is_neither_accepted_nor_listed() {
        let spec = |server: &str| {
            let container = json!({"Image": "web:1", "DNSConfig": {"Nameservers": [server]}});
            json!({"Name": "web", "TaskTemplate": {"ContainerSpec": container}}).to_string()
        };
        assert!(from_json(spec("dns.example").as_bytes(), None).is_err());
        let valid = from_json(spec("192.0.2.1").as_bytes(), None).unwrap().spec;
        let mut stored = valid.clone();
        stored
            .template
            .container
            .dns
            .nameservers
            .push("dns.example".to_owned());
        assert_eq!(to_json(&stored), to_json(&valid));
    }

    #[test]
    fn secret_in_a_variable_survives_a_change_of_the_mounted_ones() {
        let spec = |secrets: &[&str]| {
            let secrets = Vec::from_iter(
                secrets
                    .iter()
                    .map(|name| json!({"SecretName": name, "File": {"Name": name}})),
            );
            json!({"Name": "web", "TaskTemplate": {"ContainerSpec": {"Image": "web:1", "Secrets": secrets}}})
                .to_string()
        };
        let mut stored = from_json(spec(&["a"]).as_bytes(), None).unwrap().spec;
        let variable = SecretUse::as_variable("key".to_owned(), "KEY".to_owned());
        stored.template.container.secrets.insert(0, variable);
        assert_eq!(from_json(&to_json(&stored), Some(&stored)).unwrap().spec, stored);
        let changed = from_json(spec(&["b"]).as_bytes(), Some(&stored)).unwrap().spec;
        let names = Vec::from_iter(changed.template.container.secrets.iter().map(|used| &used.name));
        assert_eq!(names, ["key", "b"]);
    }

    #[test]
    fn data_marks_and_the_lease_survive_an_update() {
        let spec = |image: &str| {
            json!({"Name": "db", "TaskTemplate": {"ContainerSpec": {"Image": image}}}).to_string()
        };
        let mut stored = from_json(spec("db:1").as_bytes(), None).unwrap().spec;
        stored.settings.lease_ms = 60_000;
        stored.settings.data.push(DataMark {
            path: "/cache".to_owned(),
            scope: DataScope::Scratch,
        });
        let changed = from_json(spec("db:2").as_bytes(), Some(&stored)).unwrap().spec;
        assert_eq!(changed.template.container.image, "db:2");
        assert_eq!(changed.settings, stored.settings);
    }

    #[test]
    fn named_resource_reads_back_as_written() {
        let generic = json!([{"NamedResourceSpec": {"Kind": "gpu", "Value": "a"}}, {"DiscreteResourceSpec": {"Kind": "ssd", "Value": 2}}]);
        let task = json!({"ContainerSpec": {"Image": "web:1"}, "Resources": {"Reservations": {"GenericResources": generic}}});
        let requested = from_json(
            json!({"Name": "web", "TaskTemplate": task})
                .to_string()
                .as_bytes(),
            None,
        )
        .unwrap();
        assert!(requested.warnings[0].contains("[0].NamedResourceSpec, so it has no effect"));
        let mut shown = serde_json::from_slice(&to_json(&requested.spec)).unwrap();
        form::restore(&mut shown, &requested.form, false);
        assert_eq!(
            json!(shown)["TaskTemplate"]["Resources"]["Reservations"]["GenericResources"],
            generic
        );
    }

    #[test]
    fn inspect_shows_every_container_option() {
        let missing = ignored_fields(|spec| inspect::task_spec(&spec.settings, &spec.template));
        assert_eq!(missing, [""; 0]);
    }
}

//! Property tests of the Docker API's service spec, with random specs and randomly damaged JSON.
//!
//! `to_json` converts Shoal's `ServiceSpec` to Docker's JSON. `from_json` parses a request, and takes the
//! stored spec as well if the request is an update.

use serde_json::{Value, json};
use shoal_compat::sampler::Sampler;
use shoal_docker_api::spec::{from_json, to_json};
use shoal_proto::object::service::{IngressPort, RoutingPreference, SLOT_ATTEMPTS_MAX, ServiceSpec};

fn random_specs(count: usize) -> impl Iterator<Item = ServiceSpec> {
    let mut sampler = Sampler::random(2);
    (0..count).map(move |_| without_adjusted_values(sampler.sample()))
}

/// Replaces the values that no manager stores, and that `from_json` adjusts with a warning.
fn without_adjusted_values(mut spec: ServiceSpec) -> ServiceSpec {
    let placement = &mut spec.template.placement;
    for (index, label) in placement.spread.iter_mut().enumerate() {
        *label = format!("node.labels.zone{index}");
    }
    if spec.settings.mode.scale().is_none() {
        placement.max_replicas_per_node = 0;
    }
    spec.settings.restart.max_attempts %= SLOT_ATTEMPTS_MAX as u64;
    let resources = &mut spec.template.resources;
    let (reserved, limits) = (&mut resources.reservations, &resources.limits);
    reserved.nano_cpus = reserved.nano_cpus.min(limits.nano_cpus);
    reserved.memory_bytes = reserved.memory_bytes.min(limits.memory_bytes);
    spec
}

fn docker_json(spec: &ServiceSpec) -> Value {
    serde_json::from_slice(&to_json(spec)).expect("the spec is JSON")
}

/// Returns the spec that results from updating `stored` with `json`. Asserts that there is no warning.
fn update(stored: &ServiceSpec, json: &Value) -> ServiceSpec {
    let requested = from_json(json.to_string().as_bytes(), Some(stored)).expect("the spec is valid");
    assert_eq!(requested.warnings, [""; 0]);
    requested.spec
}

#[test]
fn spec_round_trips_through_docker_json() {
    for stored in random_specs(200) {
        assert_eq!(update(&stored, &docker_json(&stored)), stored);
    }
}

#[test]
fn update_changes_only_the_edited_fields() {
    for stored in random_specs(200) {
        let mut json = docker_json(&stored);
        json["Labels"]["added"] = json!("yes");
        let container = &mut json["TaskTemplate"]["ContainerSpec"];
        container["Args"] = json!(["serve"]);
        // The docker CLI reorders mounts.
        if let Some(mounts) = container["Mounts"].as_array_mut() {
            mounts.reverse();
        }
        let mut expected = stored.clone();
        expected
            .settings
            .labels
            .insert("added".to_owned(), "yes".to_owned());
        expected.template.container.command = Some(vec!["serve".to_owned()]);
        assert_eq!(update(&stored, &json), expected);
    }
}

#[test]
fn ports_can_be_added_removed_and_reordered_next_to_a_preview_port() {
    // Each of the first three ports has a setting that Docker's form lacks.
    let port = |number: u16| IngressPort {
        host_ip: (number == 1).then_some(std::net::Ipv4Addr::LOCALHOST.into()),
        preview: number == 2,
        prefer: (number == 3).then_some(RoutingPreference::Local),
        ..IngressPort::tcp(number, 80)
    };
    let mut stored = from_json(b"{}", None).expect("the spec is valid").spec;
    stored.settings.ingress_ports = [1, 2, 3].map(port).to_vec();
    let publish = |numbers: &[u16]| {
        let mut json = docker_json(&stored);
        let to_port = |number: &u16| json!({"Protocol": "tcp", "TargetPort": 80, "PublishedPort": number});
        json["EndpointSpec"]["Ports"] = numbers.iter().map(to_port).collect();
        update(&stored, &json).settings.ingress_ports
    };
    assert_eq!(publish(&[1, 3, 4]), [1, 2, 3, 4].map(port));
    assert_eq!(publish(&[1]), [1, 2].map(port));
    assert_eq!(publish(&[]), [port(2)]);
    assert_eq!(publish(&[3, 1]), [1, 2, 3].map(port));
}

#[test]
fn created_service_returns_the_submitted_spec() {
    for spec in random_specs(200) {
        let created = from_json(&to_json(&spec), None).expect("the spec is valid").spec;
        let mut expected = docker_json(&spec);
        let container = &mut expected["TaskTemplate"]["ContainerSpec"];
        // The manager fills in these ids.
        for (list, id) in [("Secrets", "SecretID"), ("Configs", "ConfigID")] {
            let entries = container
                .get_mut(list)
                .and_then(Value::as_array_mut)
                .into_iter()
                .flatten();
            entries
                .filter_map(Value::as_object_mut)
                .for_each(|entry| drop(entry.remove(id)));
        }
        assert_eq!(docker_json(&created), expected);
    }
}

/// Returns the JSON pointer of every value in `value`.
fn pointers(value: &Value, prefix: &str) -> Vec<String> {
    let children: Vec<(String, &Value)> = match value {
        Value::Object(entries) => entries.iter().map(|(key, child)| (key.clone(), child)).collect(),
        Value::Array(items) => items
            .iter()
            .enumerate()
            .map(|(index, child)| (index.to_string(), child))
            .collect(),
        _ => Vec::new(),
    };
    let nested = children
        .iter()
        .flat_map(|(key, child)| pointers(child, &format!("{prefix}/{key}")));
    nested.chain([prefix.to_owned()]).collect()
}

/// Replaces each value of a spec in turn with one bad value. The 14 specs use each of the 7 bad values twice.
#[test]
fn malformed_field_is_accepted_or_returns_400() {
    let replacements = [
        json!(null),
        json!(-1),
        json!(1e300),
        json!(u64::MAX),
        json!("\u{0}"),
        json!([{}]),
        json!({"X": 1}),
    ];
    for (number, stored) in random_specs(14).enumerate() {
        let original = docker_json(&stored);
        for pointer in pointers(&original, "") {
            let mut json = original.clone();
            *json
                .pointer_mut(&pointer)
                .expect("the pointer is from this value") = replacements[number % replacements.len()].clone();
            if let Err(error) = from_json(json.to_string().as_bytes(), Some(&stored)) {
                assert_eq!(error.status.as_u16(), 400, "{pointer}: {error:?}");
            }
        }
    }
}

#[test]
fn warns_about_an_unsupported_field() {
    let body = json!({"TaskTemplate": {"ContainerSpec": {"Privileges": {"CredentialSpec": {"File": "x"}}}}});
    let requested = from_json(body.to_string().as_bytes(), None).expect("the spec is valid");
    let field = "TaskTemplate.ContainerSpec.Privileges.CredentialSpec";
    assert_eq!(
        requested.warnings,
        [format!("Shoal does not support {field}, so it has no effect")]
    );
}

#[test]
fn warns_about_zero_swap_settings_and_the_name_of_a_host_port() {
    let body = json!({
        "TaskTemplate": {"Resources": {"SwapBytes": 0, "MemorySwappiness": 0}},
        "EndpointSpec": {"Ports": [{"Name": "web"}, {"Name": "admin", "PublishMode": "host"}]},
    });
    let requested = from_json(body.to_string().as_bytes(), None).expect("the spec is valid");
    let fields = [
        "TaskTemplate.Resources.SwapBytes",
        "TaskTemplate.Resources.MemorySwappiness",
        "EndpointSpec.Ports[1].Name",
    ];
    assert_eq!(
        requested.warnings,
        fields.map(|field| format!("Shoal does not support {field}, so it has no effect"))
    );
}

//! Sends the same raw requests to Shoal and to Swarm, and compares the status codes and the objects that they return.

use serde_json::{Value, json};
use shoal_bed::{Host, Result};
use shoal_tests::cluster::Cluster;

use super::{SHOAL_HOST, SWARM_HOST, api_socket};

pub(super) fn raw_requests_match_swarm(cluster: &Cluster) -> Result<()> {
    let shoal = transcript(cluster.bed.host(SHOAL_HOST))?;
    let swarm = transcript(cluster.bed.host(SWARM_HOST))?;
    let differences = shoal.iter().zip(&swarm).filter(|(shoal, swarm)| shoal != swarm);
    let differences: Vec<String> = differences
        .map(|(shoal, swarm)| format!("Shoal: {shoal}\nSwarm: {swarm}\n"))
        .collect();
    assert!(differences.is_empty(), "{}", differences.join("\n"));
    // Guard against requests that failed in the same way on both hosts.
    let failures: Vec<&String> = swarm.iter().filter(|line| line.starts_with(['4', '5'])).collect();
    assert!(failures.is_empty(), "{failures:#?}");
    Ok(())
}

/// Returns the parts that each test spec adds to a minimal one, by JSON pointer of their parent.
fn spec_additions() -> Vec<(&'static str, Value)> {
    let generic = json!([{"DiscreteResourceSpec": {"Kind": "GPU"}}]);
    vec![
        ("", json!({"Id": "1", "version": 1})),
        (
            "",
            json!({"UpdateConfig": {"Delay": 500, "Monitor": 1500}, "RollbackConfig": {"FailureAction": "rollback"}}),
        ),
        (
            "",
            json!({"EndpointSpec": {"Ports": [{"TargetPort": 81, "PublishMode": "host"}, {"TargetPort": 80}]}}),
        ),
        ("", json!({"EndpointSpec": {}})),
        (
            "/TaskTemplate",
            json!({"Resources": {}, "Placement": {}, "RestartPolicy": {"Delay": 7, "Window": 0}}),
        ),
        (
            "/TaskTemplate",
            json!({"Resources": {
                "Limits": {"NanoCPUs": 1_000_000},
                "Reservations": {"NanoCPUs": 2_000_000, "GenericResources": generic},
            }}),
        ),
        (
            "/TaskTemplate/ContainerSpec",
            json!({
                "DNSConfig": {}, "Privileges": {}, "StopGracePeriod": 5, "Healthcheck": {"Interval": 1_500_000},
            }),
        ),
        (
            "",
            json!({"Mode": {"Global": {}}, "TaskTemplate": {
                "ContainerSpec": {"Image": "shoal/idle:1"},
                "Placement": {
                    "MaxReplicas": 1,
                    "Constraints": ["node.labels.zone==b"],
                    "Preferences": [{"Spread": {"SpreadDescriptor": "node.id"}}],
                },
            }}),
        ),
    ]
}

fn transcript(host: &Host) -> Result<Vec<String>> {
    let mut api = RawClient {
        host,
        lines: Vec::new(),
    };
    for (number, (parent, addition)) in spec_additions().into_iter().enumerate() {
        let mut spec = json!({
            "Name": format!("raw{number}"),
            "Mode": {"Replicated": {"Replicas": 0}},
            "TaskTemplate": {"ContainerSpec": {"Image": "shoal/idle:1"}},
        });
        extend(spec.pointer_mut(parent).expect("the parent exists"), &addition);
        let path = format!("/services/raw{number}");
        api.call("POST", "/services/create", &spec)?;
        api.show(&path, &["/Spec", "/PreviousSpec"])?;
        // Swarm omits empty limits and reservations. Shoal keeps these keys, because release 0.2.0 has them.
        let defaults = [
            "/Spec/TaskTemplate/ContainerSpec",
            "/Spec/TaskTemplate/Resources/Limits/NanoCPUs",
            "/Spec/TaskTemplate/Resources/Reservations/NanoCPUs",
            "/Spec/TaskTemplate/Resources/Reservations/GenericResources",
            "/Spec/UpdateConfig",
        ];
        api.show(&format!("{path}?insertDefaults=true"), &defaults)?;
        api.update(&path, &json!({}))?;
        api.show(&path, &["/Spec", "/PreviousSpec", "/UpdateStatus"])?;
        api.call("DELETE", &path, &Value::Null)?;
    }

    let node = format!("/nodes/{}", host.name());
    api.update(&node, &json!({"Name": "first"}))?;
    api.show(&node, &["/Spec"])?;
    api.update(&node, &json!({"Name": ""}))?;
    api.update("/swarm", &json!({"rotateWorkerToken": true}))?;
    // dockerode repeats the body in the query.
    let data = "AAAA".repeat(25_000);
    api.call(
        "POST",
        &format!("/configs/create?Data={data}"),
        &json!({"Name": "large", "Id": "1", "Data": data}),
    )?;
    api.update("/configs/large", &json!({"Labels": {"a": "b"}}))?;
    api.call("DELETE", "/configs/large", &Value::Null)?;
    Ok(api.lines)
}

/// Sends requests with curl, and records the responses.
struct RawClient<'a> {
    host: &'a Host,
    lines: Vec<String>,
}

impl RawClient<'_> {
    /// Records the status code, and returns the body. Every request has a header of 50 KiB.
    fn call(&mut self, method: &str, target: &str, body: &Value) -> Result<Value> {
        let padding = "x".repeat(50 << 10);
        self.host.put(
            "/root/request",
            format!("url = http://docker{target}\nheader = X-Padding:{padding}\n"),
        )?;
        self.host.put(
            "/root/body",
            if body.is_null() {
                String::new()
            } else {
                body.to_string()
            },
        )?;
        let output = self.host.sh(&format!(
            "curl -sg -w '\\n%{{http_code}}' --unix-socket {} -X {method} -K /root/request \
             -H 'Content-Type: application/json' --data-binary @/root/body",
            api_socket(self.host)
        ))?;
        let (response, code) = output.rsplit_once('\n').unwrap_or_default();
        let path = target
            .split('?')
            .next()
            .unwrap_or_default()
            .replace(self.host.name(), "HOST");
        let error = if code.starts_with('2') { "" } else { response };
        self.lines.push(format!("{code} {method} {path} {error}"));
        Ok(serde_json::from_str(response).unwrap_or_default())
    }

    /// Records the parts of an object at these JSON pointers.
    fn show(&mut self, target: &str, pointers: &[&str]) -> Result<()> {
        let object = self.call("GET", target, &Value::Null)?;
        for pointer in pointers {
            let part = object.pointer(pointer).map(normalise).unwrap_or_default();
            // Shoal shows an unset order or failure action as `auto`, where Swarm shows its default.
            let part = (part
                .to_string()
                .replace(r#""Order":"auto""#, r#""Order":"stop-first""#))
            .replace(r#""FailureAction":"auto""#, r#""FailureAction":"pause""#);
            self.lines.push(format!("{pointer} {part}"));
        }
        Ok(())
    }

    /// Writes back an object's spec with `changes`, and with its version in the body as dockerode sends it.
    fn update(&mut self, path: &str, changes: &Value) -> Result<()> {
        let mut object = self.call("GET", path, &Value::Null)?;
        let (mut spec, version) = (object["Spec"].take(), object["Version"]["Index"].take());
        extend(&mut spec, changes);
        extend(&mut spec, &json!({"version": version}));
        self.call("POST", &format!("{path}/update?version={version}"), &spec)
            .map(drop)
    }
}

fn extend(object: &mut Value, entries: &Value) {
    for (key, value) in entries.as_object().into_iter().flatten() {
        object[key] = value.clone();
    }
}

/// Removes the differences that no Go client can see: `null` and `false` values, and the spelling of numbers.
fn normalise(value: &Value) -> Value {
    match value {
        Value::Object(entries) => {
            let set = entries
                .iter()
                .filter(|(_, value)| !matches!(value, Value::Null | Value::Bool(false)));
            let mut sorted: Vec<_> = set.map(|(key, value)| (key.clone(), normalise(value))).collect();
            sorted.sort_by(|(one, _), (other, _)| one.cmp(other));
            Value::Object(sorted.into_iter().collect())
        }
        Value::Array(items) => items.iter().map(normalise).collect(),
        Value::Number(number) => number.as_f64().into(),
        other => other.clone(),
    }
}

//! Tests that the digest of a task template is unique and stable across versions. The managers compare
//! digests to decide whether an update must replace a service's tasks.

use std::collections::BTreeSet;

use shoal_proto::object::service::TaskTemplate;

use super::{canonical, template_digest};

/// A template as stored by the first version that used this digest. Never add fields: old clusters do not
/// have them.
const STORED: &str = r#"{
  "container": {
    "image": "nginx:1.27", "image_digest": null, "entrypoint": null, "command": ["nginx", "-g"], "env": ["A=1"],
    "labels": {}, "hostname": null, "dir": null, "user": null, "groups": [], "tty": false, "open_stdin": false,
    "read_only": false, "init": null, "stop_signal": null, "stop_grace_ms": 0,
    "health": {
      "test": [], "interval_ms": 0, "timeout_ms": 0, "start_period_ms": 0, "start_interval_ms": 0, "retries": 0
    },
    "mounts": [{
      "destination": "/a", "read_only": true,
      "kind": {"Bind": {"source": "/b", "propagation": "rshared", "create": true}}
    }],
    "secrets": [], "configs": [], "hosts": [], "dns": {"nameservers": [], "search": [], "options": []},
    "cap_add": [], "cap_drop": [], "privileged": false, "security_opt": [], "sysctls": {}, "ulimits": [],
    "devices": [], "shm_bytes": null, "oom_score_adj": null, "pull": "Always"
  },
  "resources": {
    "reservations": {"nano_cpus": 0, "memory_bytes": 0, "pids": 0},
    "limits": {"nano_cpus": 0, "memory_bytes": 0, "pids": 0}
  },
  "placement": {"constraints": [], "spread": [], "max_replicas_per_node": 0, "platforms": []},
  "networks": [{"network": "Host", "aliases": ["w"]}],
  "host_ports": [{"protocol": "Tcp", "container_port": 80, "published_port": 8080, "host_ip": "10.0.0.1"}],
  "log_driver": {"name": "", "options": {}},
  "force_update": 0
}"#;

/// If this value changes, upgrading the managers replaces every task in every cluster.
const DIGEST: &str = "sha256:ff5e0b527739708079522ba3443aaafc815aa1a00ecbb16d8c99a8e314fe74ba";

fn stored() -> TaskTemplate {
    serde_json::from_str(STORED).expect("a new field has a default")
}

#[test]
fn template_from_an_older_version_keeps_its_digest() {
    assert_eq!(
        template_digest(&stored()).to_string(),
        DIGEST,
        "a new field must have an empty default: false, zero, empty, none or the first variant"
    );
}

#[test]
fn different_templates_have_different_digests() {
    type Change = fn(&mut TaskTemplate);
    let changes: &[Change] = &[
        |_| {},
        |t| t.force_update = 1,
        |t| t.container.privileged = true,
        // An explicitly empty value differs from an unset one.
        |t| t.container.entrypoint = Some(Vec::new()),
        |t| t.container.init = Some(false),
        |t| t.container.stop_grace_ms = None,
        |t| t.container.health = None,
        |t| t.log_driver = None,
        // The same strings in different fields or with different boundaries.
        |t| t.container.user = Some("x".to_owned()),
        |t| t.container.dir = Some("x".to_owned()),
        |t| t.container.env = vec!["A=1".to_owned(), String::new()],
        |t| t.container.env = vec!["A".to_owned(), "=1".to_owned()],
        |t| t.container.groups = vec!["A=1".to_owned()],
        |t| t.resources.limits.pids = 7,
        |t| t.resources.reservations.pids = 7,
    ];
    let digests: BTreeSet<_> = changes
        .iter()
        .map(|change| {
            let mut template = stored();
            change(&mut template);
            template_digest(&template)
        })
        .collect();
    assert_eq!(digests.len(), changes.len());
}

#[test]
fn adjacent_values_are_unambiguous() {
    let pairs = [("ab", "c"), ("a", "bc"), ("", "abc"), ("abc", "")];
    let encodings: BTreeSet<_> = pairs.iter().map(canonical::encode).collect();
    assert_eq!(encodings.len(), pairs.len());
    let nested = [
        vec![vec![1_u8, 2]],
        vec![vec![1], vec![2]],
        vec![vec![], vec![1, 2]],
    ];
    let encodings: BTreeSet<_> = nested.iter().map(canonical::encode).collect();
    assert_eq!(encodings.len(), nested.len());
}

//! Finds the container options that a conversion forgets. For tests only.

use serde_json::{Value, json};

use crate::object::service::ServiceSpec;
use crate::spec::container::{ContainerSpec, HealthCheck};
use crate::spec::hook::Hook;

/// A container spec in which no field has its default value.
const FULL_CONTAINER: &str = r#"{
    "image": "web:2", "image_digest": "sha256:ab", "entrypoint": ["sh"], "command": ["run"], "env": ["A=1"],
    "labels": {"a": "b"}, "hostname": "h", "dir": "/srv", "user": "ann", "groups": ["audio"], "tty": true,
    "open_stdin": true, "read_only": true, "init": true, "stop_signal": "SIGINT", "stop_grace_ms": 1000,
    "health": {"test": ["NONE"], "interval_ms": 1, "timeout_ms": 2, "start_period_ms": 3,
        "start_interval_ms": 4, "retries": 5},
    "mounts": [{"destination": "/t", "read_only": true,
        "kind": {"Tmpfs": {"size_bytes": 1024, "mode": 448, "options": "exec"}}}],
    "secrets": [{"name": "s", "file": {"path": "s", "uid": "1", "gid": "2", "mode": 256}}],
    "configs": [{"name": "c", "file": {"path": "c", "uid": "1", "gid": "2", "mode": 256}}],
    "hosts": ["10.0.0.9 db"], "dns": {"nameservers": ["10.0.0.2"], "search": ["x"], "options": ["ndots:2"]},
    "cap_add": ["CAP_KILL"], "cap_drop": ["ALL"], "privileged": true, "security_opt": ["label=disable"],
    "sysctls": {"a": "1"}, "ulimits": [{"name": "nofile", "soft": 1, "hard": 2}],
    "devices": [{"host": "/dev/a", "container": "/dev/b", "permissions": "r"}], "shm_bytes": 1024,
    "oom_score_adj": 1, "pull": "Always",
    "engine": {"ipc": "Host", "pid": "Host", "uts": "Host", "users": "Host", "cgroup": "Host",
        "cgroup_parent": "p", "cpuset": "0", "cpu_shares": 2, "memory_swap_bytes": 1024, "swappiness": 1,
        "oom_kill_disable": true, "device_rules": ["a *:* r"], "storage": {"size": "1g"}, "runtime": "runc",
        "annotations": {"a": "b"}, "domain_name": "d",
        "block_io": {"weight": 10, "device_weights": [{"path": "/dev/a", "rate": 1}],
            "read_bps": [{"path": "/dev/a", "rate": 1}], "write_bps": [{"path": "/dev/a", "rate": 1}],
            "read_iops": [{"path": "/dev/a", "rate": 1}], "write_iops": [{"path": "/dev/a", "rate": 1}]}},
    "hooks": {"pre_stop": [{"words": ["b"], "env": ["A=1"], "user": "u", "directory": "/", "privileged": true}],
        "post_start": [{"words": ["a"], "env": ["A=1"], "user": "u", "directory": "/", "privileged": true}]}
}"#;

/// Returns the container fields, as JSON pointers, that have no effect on the result of `convert`.
///
/// # Panics
/// Panics if the sample lacks a field. The fields are found by serialisation, so a new one cannot be missed.
pub fn ignored_fields<T: PartialEq>(convert: impl Fn(&ServiceSpec) -> T) -> Vec<String> {
    let convert = |container: &Value| {
        let mut spec = ServiceSpec {
            name: "web".to_owned(),
            settings: Default::default(),
            template: Default::default(),
        };
        spec.template.container = serde_json::from_value(container.clone()).expect("a container spec");
        convert(&spec)
    };
    let full: Value = serde_json::from_str(FULL_CONTAINER).expect("the sample is JSON");
    let expected = convert(&full);
    // The structs still to check, each as its JSON pointer and its default value. `health` and the hooks are
    // listed explicitly, because the default container has none.
    let mut structs = vec![
        ("/health".to_owned(), json!(HealthCheck::default())),
        ("/hooks/pre_stop/0".to_owned(), json!(Hook::default())),
        (String::new(), json!(ContainerSpec::default())),
    ];
    let mut ignored: Vec<String> = Vec::new();
    while let Some((parent, defaults)) = structs.pop() {
        if ignored.iter().any(|field| parent.starts_with(field)) {
            continue;
        }
        for (name, default) in defaults.as_object().expect("a struct") {
            let field = format!("{parent}/{name}");
            let mut reset = full.clone();
            let value = reset.pointer_mut(&field);
            *value.unwrap_or_else(|| panic!("FULL_CONTAINER lacks {field}")) = default.clone();
            if convert(&reset) == expected {
                ignored.push(field);
            } else if default.is_object() {
                structs.push((field, default.clone()));
            }
        }
    }
    ignored
}

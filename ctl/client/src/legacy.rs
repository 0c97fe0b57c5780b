//! The JSON keys and values of release 0.1.0 that have since been renamed.
//!
//! Commands build their output with the current names only. [`with_old_keys`] then copies each renamed key to its old
//! name, with the old spelling of its value, so that existing scripts and templates keep working. A key whose values
//! were renamed is itself renamed, because one key cannot hold both spellings. `deploy/guide/reference/output.md` lists
//! all of them for users.

use serde_json::Value;

/// A JSON output that has renamed keys, named after the command or the object that it belongs to.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Output {
    Cluster,
    Doctor,
    Event,
    Node,
    Plan,
    Progress,
    Simulation,
    Stack,
    StackDetail,
    Task,
    Volume,
    Why,
}

/// The renamed keys: the output, the current key and the old key.
const KEYS: &[(Output, &str, &str)] = &[
    (Output::Cluster, "ToleratedFailures", "ManagersMayBeLost"),
    (Output::Cluster, "Pinned", "BoundByData"),
    (Output::Doctor, "UnresponsiveReason", "Silent"),
    (Output::Doctor, "Encryption", "SealedBy"),
    (Output::Doctor, "Lagging", "Late"),
    (Output::Doctor, "FirewallRules", "Keeps"),
    (Output::Doctor, "MissingFeatures", "CanDoLess"),
    (Output::Doctor, "Repairs", "PutBack"),
    (Output::Doctor, "Object", "What"),
    (Output::Doctor, "Count", "Times"),
    (Output::Doctor, "Peers", "Reaches"),
    (Output::Doctor, "Encrypted", "Sealed"),
    (Output::Doctor, "Sent", "Asked"),
    (Output::Doctor, "Received", "Answered"),
    (Output::Doctor, "ConsecutiveLosses", "LostInARow"),
    (Output::Event, "Action", "Event"),
    (Output::Event, "Object", "Name"),
    (Output::Node, "GenericResources", "Lends"),
    (Output::Plan, "Action", "Change"),
    (Output::Plan, "Key", "Field"),
    (Output::Progress, "Phase", "What"),
    (Output::Progress, "MonitorMs", "WatchedMs"),
    (Output::Progress, "Stopping", "Stops"),
    (Output::Simulation, "Result", "End"),
    (Output::Simulation, "Unschedulable", "Losses"),
    (Output::Simulation, "DurationMs", "LastedMs"),
    (Output::Stack, "Status", "Outcome"),
    (Output::StackDetail, "Status", "State"),
    (Output::StackDetail, "PrunedServices", "Lost"),
    (Output::Task, "UnackedNodes", "NotWaitedFor"),
    (Output::Volume, "Status", "Note"),
    (Output::Why, "Nodes", "Verdicts"),
    (Output::Why, "OmittedNodes", "VerdictsLeftOut"),
    (Output::Why, "Issues", "Matters"),
    (Output::Why, "Status", "State"),
    (Output::Why, "Description", "What"),
    (Output::Why, "Resource", "What"),
    (Output::Why, "Required", "Needs"),
    (Output::Why, "Capacity", "Has"),
];

/// The renamed values: the old key, the current value and the old value.
const VALUES: &[(&str, &str, &str)] = &[
    ("Change", "rolling update", "rolled"),
    ("End", "pending", "waits"),
    ("Event", "pending", "waits"),
    ("Event", "update started", "update began"),
    ("Event", "rollback started", "rollback began"),
    ("Field", "forced restarts", "restarts asked for"),
    // The space keeps this name distinct from that of any object.
    ("Name", "cluster settings", "rules"),
    ("Note", "missing on its node", "gone from its node"),
    ("Note", "no report from its node", "its node was not heard"),
    ("Note", "not managed by the cluster", "not placed by the cluster"),
    ("Outcome", "in progress", "going"),
    ("Outcome", "rolling back", "turns back"),
    ("Outcome", "superseded", "overtaken"),
    ("SealedBy", "userspace", "program"),
    ("State", "in progress", "going"),
    ("State", "rolling back", "turns back"),
    ("State", "not created", "not made"),
];

/// Adds the old keys to one object of `output`. Nested objects are left alone, because they may hold users' labels.
pub fn with_old_keys(output: Output, mut object: Value) -> Value {
    for (_, key, old_key) in KEYS.iter().filter(|(owner, ..)| *owner == output) {
        object[*old_key] = match object.get(*key) {
            Some(Value::String(value)) => old_value(old_key, value).into(),
            Some(value) => value.clone(),
            None => continue,
        };
    }
    object
}

/// Returns the spelling that `value` has under `old_key`.
pub fn old_value<'a>(old_key: &str, value: &'a str) -> &'a str {
    let row = VALUES
        .iter()
        .find(|(key, current, _)| *key == old_key && *current == value);
    row.map_or(value, |(_, _, old)| old)
}

/// The inverse of [`old_value`], for values that the managers give in their old spelling.
pub(crate) fn current_value(old_key: &str, value: &str) -> String {
    let row = VALUES
        .iter()
        .find(|(key, _, old)| *key == old_key && *old == value);
    row.map_or(value, |(_, current, _)| current).to_owned()
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::{KEYS, Output, VALUES, current_value, with_old_keys};

    #[test]
    fn old_keys_carry_the_old_values() {
        let event = with_old_keys(Output::Event, json!({"Action": "pending", "Object": "pending"}));
        assert_eq!(
            event,
            json!({"Action": "pending", "Event": "waits", "Object": "pending", "Name": "pending"})
        );
        assert_eq!(current_value("SealedBy", "program"), "userspace");
        assert_eq!(current_value("SealedBy", "kernel"), "kernel");
    }

    #[test]
    fn labels_and_absent_keys_get_no_old_key() {
        let volume = json!({"Labels": {"Status": "x"}});
        assert_eq!(with_old_keys(Output::Volume, volume.clone()), volume);
    }

    #[test]
    fn guide_lists_every_legacy_name() {
        let guide = include_str!("../../../deploy/guide/reference/output.md");
        let keys = KEYS.iter().map(|(_, key, old)| (key, old));
        for (current, old) in keys.chain(VALUES.iter().map(|(_, value, old)| (value, old))) {
            let pair = format!("`{old}` → `{current}`");
            assert!(guide.contains(&pair), "{pair} is missing");
        }
    }
}

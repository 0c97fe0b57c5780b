//! Applies a Docker client's changes to a stored spec, in a three-way merge.
//!
//! | spec | meaning |
//! | --- | --- |
//! | `stored` | the service as it is, with Shoal's own settings |
//! | `shown` | `stored` after a round trip through Docker's form: the part that the client could see |
//! | `requested` | what the client sent |
//!
//! Wherever `requested` equals `shown`, the stored value stays. A spec that is written back unchanged is therefore
//! identical, and replaces no task. The merge works on the serialized values, so it needs no list of fields.

use serde_json::{Map, Value};
use shoal_proto::object::service::{IngressPort, ServiceSpec};
use shoal_proto::spec::container::SecretUse;

use crate::response::{ApiError, ApiResult};

/// Returns `stored` with the changes that lead from `shown` to `requested`.
pub(super) fn apply_changes(
    stored: &ServiceSpec,
    shown: &ServiceSpec,
    requested: &ServiceSpec,
) -> ApiResult<ServiceSpec> {
    // Docker's form omits these entries. Without them, the stored and the shown lists correspond by position.
    let (is_preview, is_variable) = (
        |port: &IngressPort| port.preview,
        |used: &SecretUse| used.variable.is_some(),
    );
    let mut base = stored.clone();
    base.settings.ingress_ports.retain(|port| !is_preview(port));
    base.template.container.secrets.retain(|used| !is_variable(used));
    let [base, shown, requested] = [&base, shown, requested]
        .map(|spec| serde_json::to_value(spec).expect("a spec has only string keys"));
    let mut merged: ServiceSpec = serde_json::from_value(merge(&base, &shown, requested)).map_err(|error| {
        ApiError::bad_request(format!(
            "cannot combine the change with the service's Shoal settings ({error}): use `shoal service update`"
        ))
    })?;
    put_back(
        &mut merged.settings.ingress_ports,
        &stored.settings.ingress_ports,
        is_preview,
    );
    put_back(
        &mut merged.template.container.secrets,
        &stored.template.container.secrets,
        is_variable,
    );
    Ok(merged)
}

/// Inserts the hidden entries of `stored` at their earlier positions.
fn put_back<T: Clone>(merged: &mut Vec<T>, stored: &[T], is_hidden: impl Fn(&T) -> bool) {
    for (index, entry) in stored.iter().enumerate().filter(|(_, entry)| is_hidden(entry)) {
        merged.insert(index.min(merged.len()), entry.clone());
    }
}

fn merge(stored: &Value, shown: &Value, requested: Value) -> Value {
    match (stored, shown, requested) {
        (_, _, requested) if requested == *shown => stored.clone(),
        (Value::Object(stored), Value::Object(shown), Value::Object(requested)) => {
            Value::Object(merge_objects(stored, shown, requested))
        }
        (Value::Array(stored), Value::Array(shown), Value::Array(requested)) => {
            Value::Array(merge_lists(stored, shown, requested))
        }
        (_, _, requested) => requested,
    }
}

fn merge_objects(
    stored: &Map<String, Value>,
    shown: &Map<String, Value>,
    requested: Map<String, Value>,
) -> Map<String, Value> {
    // Keep the keys that the client could not see. Any other key exists only if the client sent it.
    let mut merged = stored.clone();
    merged.retain(|key, _| !shown.contains_key(key));
    for (key, requested) in requested {
        let value = match (stored.get(&key), shown.get(&key)) {
            (Some(stored), Some(shown)) => merge(stored, shown, requested),
            _ => requested,
        };
        merged.insert(key, value);
    }
    merged
}

/// Merges a list. Entries are kept or replaced whole, because they have no key by which to pair a changed one
/// with its original.
fn merge_lists(stored: &[Value], shown: &[Value], mut requested: Vec<Value>) -> Vec<Value> {
    // Unless the entries of `shown` and `stored` correspond by position, append those that the client could
    // not see.
    let shows_every_entry = stored.len() == shown.len() && stored.iter().all(Value::is_object);
    if !shows_every_entry {
        let hidden = stored
            .iter()
            .filter(|entry| !shown.contains(entry) && !requested.contains(entry));
        let hidden: Vec<Value> = hidden.cloned().collect();
        requested.extend(hidden);
        return requested;
    }
    // The docker CLI sorts mounts and ports in every update.
    let is_reordered = requested.len() == shown.len() && shown.iter().all(|entry| requested.contains(entry));
    if is_reordered {
        return stored.to_vec();
    }
    // An entry that the client did not change gets its stored form back.
    let restore = |entry: Value| match shown.iter().position(|other| *other == entry) {
        Some(index) => stored[index].clone(),
        None => entry,
    };
    requested.into_iter().map(restore).collect()
}

//! Generates the JSON Schema with which editors complete and check the keys of `x-shoal`.
//!
//! The schema constrains no value, because any value may be a variable, a short form or null. Its only rule is that a
//! mapping in `x-shoal` has no unknown key. The other Compose keys are listed for completion, because an editor uses
//! this schema instead of Compose's.

use serde_json::{Value, json};

use super::{KeySupport, all};

/// Renders the key table as a JSON Schema.
pub fn json_schema() -> String {
    let mut schema = schema_of("");
    schema["$schema"] = json!("http://json-schema.org/draft-07/schema#");
    schema["title"] = json!("Compose file with x-shoal");
    format!("{schema:#}\n")
}

/// Returns the schema of the value at `pattern`. The empty pattern is the top level.
fn schema_of(pattern: &str) -> Value {
    let mut schema = json!({});
    for (child, support) in all() {
        let (parent, key) = child.rsplit_once('.').unwrap_or(("", child));
        if parent != pattern || matches!(support, KeySupport::Rejected(_)) {
            continue;
        }
        let mut value = schema_of(child);
        if let KeySupport::NoEffect(note) | KeySupport::Warning(note) | KeySupport::DependsOnValue(note) =
            support
        {
            value["description"] = json!(note);
        }
        match key {
            "*" => schema["additionalProperties"] = value,
            _ => schema["properties"][key] = value,
        }
    }
    if pattern.contains("x-shoal") && schema.get("properties").is_some() {
        schema["additionalProperties"] = json!(false);
        // Some validators see a YAML merge key as an ordinary key.
        schema["patternProperties"] = json!({"^(x-|<<$)": {}});
    }
    let item = format!("{pattern}[]");
    if all().any(|(child, _)| child.starts_with(item.as_str())) {
        schema["items"] = schema_of(&item);
    }
    schema
}

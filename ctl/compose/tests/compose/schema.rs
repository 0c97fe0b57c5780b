//! Tests of the JSON Schema for editors.

use std::fs;
use std::path::Path;

use serde_json::Value;
use shoal_compose::finding::Findings;
use shoal_compose::keys::json_schema;
use shoal_compose::source::Sources;
use shoal_compose::yaml::parse::documents;
use shoal_compose::yaml::tree::Node;

use super::{cases, options};

/// Returns the keys of a file that the schema does not allow.
fn flagged_keys(schema: &Value, text: &str) -> Vec<String> {
    let (mut sources, mut findings) = (Sources::default(), Findings::default());
    let file = sources.add("compose.yaml", text);
    let mut flagged = Vec::new();
    for document in documents(&sources, file, &mut findings) {
        validate(schema, &document, &mut flagged);
    }
    flagged
}

fn validate(schema: &Value, node: &Node, flagged: &mut Vec<String>) {
    for item in node.as_list().unwrap_or_default() {
        validate(&schema["items"], item, flagged);
    }
    for entry in node.as_map().into_iter().flat_map(|map| &map.entries) {
        let known = schema["properties"].get(entry.key.as_str());
        let is_extension = entry.key.starts_with("x-") && schema.get("patternProperties").is_some();
        match known.unwrap_or(&schema["additionalProperties"]) {
            Value::Bool(false) if !is_extension => flagged.push(entry.key.clone()),
            child => validate(child, &entry.value, flagged),
        }
    }
}

#[test]
fn published_schema_is_up_to_date() {
    let path = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../deploy/guide/reference/x-shoal.schema.json");
    let expected = json_schema();
    if std::env::var_os("SHOAL_BLESS").is_some() {
        fs::write(&path, &expected).unwrap();
    }
    assert_eq!(
        fs::read_to_string(&path).unwrap(),
        expected,
        "regenerate it with SHOAL_BLESS=1"
    );
}

#[test]
fn flags_only_unknown_keys_of_the_extension() {
    let schema: Value = serde_json::from_str(&json_schema()).unwrap();
    for case in cases() {
        if shoal_compose::load(&options(&case)).is_ok() {
            let flagged = flagged_keys(&schema, &fs::read_to_string(case.join("compose.yaml")).unwrap());
            assert!(flagged.is_empty(), "{}: {flagged:?}", case.display());
        }
    }
    let file = "
x-shoal: {on_failur: rollback, x-note: mine}
services:
  web:
    newer_compose_key: 1
    deploy: {x-shoal: {drian: 5s}}
    x-shoal:
      priority: ${PRIORITY}
      routes: [a.example.com, {hots: b.example.com, request_headers: {Any: name}}]
";
    assert_eq!(flagged_keys(&schema, file), ["on_failur", "drian", "hots"]);
}

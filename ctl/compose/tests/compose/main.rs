//! Golden tests for loading Compose files and converting them to specs.
//!
//! Each directory in `cases/` holds `compose.yaml` and, optionally, `override.yaml`, `.env`, `env` (the
//! caller's environment) and any files that they reference. `wanted.txt` holds the expected diagnostics,
//! followed by the specs without empty or default fields. Set `SHOAL_BLESS=1` to regenerate it, then
//! review the diff.

mod fuzz;
mod schema;

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::{Path, PathBuf};

use serde_json::{Map, Value, json};
use shoal_compose::finding::Findings;
use shoal_compose::keys::{self, KeySupport};
use shoal_compose::load::normalise::{child_pattern, normalise};
use shoal_compose::source::Sources;
use shoal_compose::yaml::parse::documents;
use shoal_compose::yaml::tree::Node;
use shoal_compose::{ComposeInput, ConvertedStack, LoadOptions, LoadReport, diagnostic};
use shoal_proto::object::service::{ServiceSettings, TaskTemplate};
use shoal_proto::spec::engine::EngineOptions;

fn cases() -> Vec<PathBuf> {
    let folder = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/compose/cases");
    let mut cases: Vec<PathBuf> = fs::read_dir(folder)
        .expect("the cases directory exists")
        .map(|entry| entry.expect("the cases directory is readable").path())
        .collect();
    cases.sort();
    cases
}

fn options(case: &Path) -> LoadOptions {
    let names = ["compose.yaml", "override.yaml"];
    let files = names
        .iter()
        .map(|name| case.join(name))
        .filter(|path| path.exists());
    let env = fs::read_to_string(case.join("env")).unwrap_or_default();
    let env: BTreeMap<String, String> = env
        .lines()
        .filter_map(|line| line.split_once('='))
        .map(|(k, v)| (k.to_owned(), v.to_owned()))
        .collect();
    LoadOptions {
        files: files.map(ComposeInput::File).collect(),
        stack_name: Some("st".to_owned()),
        env,
        ..LoadOptions::default()
    }
}

/// Returns the text that `wanted.txt` must hold for a case.
fn outcome(case: &Path) -> String {
    let folder = format!("{}/", case.display());
    let mut out = String::new();
    let report = |report: &LoadReport| {
        let lines = diagnostic::json(&report.sources, &report.findings)
            .into_iter()
            .map(|finding| {
                let location = match (finding.file, finding.line, finding.column) {
                    (Some(file), Some(line), Some(column)) => format!("{file}:{line}:{column}"),
                    _ => "-".to_owned(),
                };
                format!(
                    "{} {location} {}: {}\n",
                    finding.level, finding.key, finding.message
                )
            });
        lines.collect::<String>().replace(&folder, "")
    };
    match shoal_compose::load(&options(case)) {
        Err(refused) => out.push_str(&report(&refused)),
        Ok(loaded) => {
            out.push_str(&report(&loaded.report));
            let converted = shoal_compose::convert(&loaded.model, &loaded.stack);
            out.push_str("---\n");
            out.push_str(
                &serde_json::to_string_pretty(&specs_json(&converted)).expect("a JSON value serializes"),
            );
            out.push('\n');
        }
    }
    out
}

/// Converts the specs to JSON, omitting empty and default fields.
fn specs_json(converted: &ConvertedStack) -> Value {
    let spec = &converted.spec;
    let service = |service: &shoal_proto::object::service::ServiceSpec| {
        // Most cases would have this field, which has a test of its own.
        let mut settings = service.settings.clone();
        settings.restart.may_complete = false;
        let settings = non_default_fields(json!(settings), &json!(ServiceSettings::default()));
        let mut template = non_default_fields(json!(service.template), &json!(TaskTemplate::default()));
        if service.template.container.engine == EngineOptions::default() {
            template["container"]["engine"] = Value::Null;
        }
        json!({"name": service.name, "settings": settings, "template": template})
    };
    let contents = |list: &[shoal_proto::object::stack::ContentSpec]| {
        let text = |content: &shoal_proto::object::stack::ContentSpec| {
            let blob = converted
                .blobs
                .iter()
                .find(|blob| blob.digest == content.digest)
                .expect("every digest in a spec has a blob");
            let is_template = content.form.is_template();
            json!({"name": content.name, "labels": content.labels, "template": is_template, "text": String::from_utf8_lossy(&blob.bytes)})
        };
        list.iter().map(text).collect::<Vec<_>>()
    };
    let all = json!({
        "services": spec.services.iter().map(service).collect::<Vec<_>>(),
        "networks": spec.networks,
        "secrets": contents(&spec.secrets),
        "configs": contents(&spec.configs),
        "on_failure": spec.on_failure,
        "external": [converted.external_networks, converted.external_secrets, converted.external_configs, converted.external_volumes],
    });
    trimmed(all).unwrap_or_default()
}

/// Returns the fields of `value` that differ from `default`.
fn non_default_fields(value: Value, default: &Value) -> Value {
    let (Value::Object(fields), Value::Object(defaults)) = (value, default) else {
        return Value::Null;
    };
    fields
        .into_iter()
        .filter(|(name, value)| defaults.get(name) != Some(value))
        .collect::<Map<_, _>>()
        .into()
}

/// Recursively removes empty, false and zero values and the labels that every stack has. Returns `None` if
/// nothing remains.
fn trimmed(value: Value) -> Option<Value> {
    match value {
        Value::Null | Value::Bool(false) => None,
        Value::String(text) if text.is_empty() => None,
        Value::Number(number) if number.as_u64() == Some(0) => None,
        Value::Array(items) => {
            let items: Vec<Value> = items.into_iter().filter_map(trimmed_item).collect();
            (!items.is_empty()).then_some(Value::Array(items))
        }
        Value::Object(fields) => {
            let labels = ["com.docker.stack.namespace", "com.docker.stack.image"];
            let fields = fields
                .into_iter()
                .filter(|(name, _)| !labels.contains(&name.as_str()));
            let fields: Map<_, _> = fields
                .filter_map(|(name, value)| Some((name, trimmed(value)?)))
                .collect();
            (!fields.is_empty()).then_some(Value::Object(fields))
        }
        other => Some(other),
    }
}

/// Trims a list item. Scalars are kept even if empty, so that the other items keep their positions.
fn trimmed_item(item: Value) -> Option<Value> {
    if item.is_array() || item.is_object() {
        trimmed(item)
    } else {
        Some(item)
    }
}

#[test]
fn only_a_service_without_restart_deploy_port_route_or_check_may_complete() {
    let case = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/compose/cases/restart-unset");
    let loaded = shoal_compose::load(&options(&case)).unwrap_or_else(|_| panic!("{}", outcome(&case)));
    let services = shoal_compose::convert(&loaded.model, &loaded.stack).spec.services;
    let completing = services
        .iter()
        .filter(|service| service.settings.restart.may_complete);
    let names: BTreeSet<_> = completing.map(|service| service.name.as_str()).collect();
    assert_eq!(names, BTreeSet::from(["st_seed", "st_unchecked"]));
}

#[test]
fn cases_match_their_golden_files() {
    let write = std::env::var_os("SHOAL_BLESS").is_some();
    let mut mismatches = Vec::new();
    let cases = cases();
    assert!(cases.len() > 40, "cases are missing");
    for case in &cases {
        let actual = outcome(case);
        let path = case.join("wanted.txt");
        if write {
            fs::write(&path, &actual).unwrap();
            continue;
        }
        let wanted = fs::read_to_string(&path).unwrap_or_default();
        if wanted != actual {
            let same = wanted
                .lines()
                .zip(actual.lines())
                .take_while(|(a, b)| a == b)
                .count();
            let [wanted, actual] =
                [&wanted, &actual].map(|text| text.lines().nth(same).unwrap_or("(the end)"));
            mismatches.push(format!("{}:{}\n- {wanted}\n+ {actual}", path.display(), same + 1));
        }
    }
    assert!(
        mismatches.is_empty(),
        "{}\nregenerate them with SHOAL_BLESS=1",
        mismatches.join("\n")
    );
}

#[test]
fn loading_is_deterministic() {
    for case in cases() {
        let first = outcome(&case);
        for _ in 0..5 {
            assert_eq!(outcome(&case), first, "{}", case.display());
        }
    }
}

#[test]
fn awaited_job_with_retries_causes_no_warning() {
    let file = "
services:
  migrate: {image: shop, deploy: {mode: replicated-job, restart_policy: {max_attempts: 3}}}
  web: {image: shop, depends_on: {migrate: {condition: service_completed_successfully}}}
";
    let loaded = shoal_compose::load(&LoadOptions {
        files: vec![ComposeInput::Text("compose.yaml".to_owned(), file.to_owned())],
        stack_name: Some("st".to_owned()),
        ..LoadOptions::default()
    })
    .unwrap();
    let findings = loaded.report.findings.sorted();
    assert!(findings.is_empty(), "{findings:?}");
}

#[test]
fn every_object_has_the_stack_label() {
    for case in cases() {
        let Ok(loaded) = shoal_compose::load(&options(&case)) else {
            continue;
        };
        let spec = shoal_compose::convert(&loaded.model, "st").spec;
        let services = spec.services.iter().map(|s| &s.settings.labels);
        let containers = spec.services.iter().map(|s| &s.template.container.labels);
        let contents = spec.secrets.iter().chain(&spec.configs).map(|c| &c.labels);
        let networks = spec.networks.iter().map(|n| &n.labels);
        for labels in services.chain(containers).chain(contents).chain(networks) {
            assert_eq!(
                labels.get("com.docker.stack.namespace").map(String::as_str),
                Some("st"),
                "{}",
                case.display()
            );
        }
    }
}

#[test]
fn config_output_round_trips() {
    for case in cases() {
        let Ok(loaded) = shoal_compose::load(&options(&case)) else {
            continue;
        };
        let printed = shoal_compose::yaml::emit::to_yaml(&loaded.tree);
        let mut reload_options = options(&case);
        reload_options.files = vec![ComposeInput::Text("printed".to_owned(), printed.clone())];
        reload_options.project_dir = Some(case.clone());
        let reloaded = shoal_compose::load(&reload_options)
            .unwrap_or_else(|report| panic!("{}: {report:?}\n{printed}", case.display()));
        let spec = |loaded: &shoal_compose::LoadedStack| shoal_compose::convert(&loaded.model, "st");
        assert_eq!(spec(&loaded), spec(&reloaded), "{}\n{printed}", case.display());
    }
}

#[test]
fn guide_key_table_is_up_to_date() {
    let path = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../deploy/guide/reference/compose.md");
    let expected = shoal_compose::keys::markdown();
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
fn every_supported_key_has_a_valid_case() {
    let mut used = BTreeSet::new();
    for case in cases() {
        if let Ok(loaded) = shoal_compose::load(&options(&case)) {
            collect_patterns(&loaded.tree, "", &mut used);
            // Keys that reference other files do not appear in the merged tree.
            let text = fs::read_to_string(case.join("compose.yaml")).unwrap();
            collect_patterns(&parse_unmerged(text), "", &mut used);
        }
    }
    let supported = keys::all()
        .filter(|(_, support)| *support == KeySupport::Supported)
        .map(|(pattern, _)| pattern);
    let missing: Vec<&str> = supported.filter(|pattern| !used.contains(*pattern)).collect();
    assert!(missing.is_empty(), "{missing:#?}");
}

/// Parses a single file without resolving `include` or `extends`.
fn parse_unmerged(text: String) -> Node {
    let (mut sources, mut findings) = (Sources::default(), Findings::default());
    let file = sources.add("compose.yaml", text);
    let mut tree = documents(&sources, file, &mut findings).swap_remove(0);
    normalise(&mut tree, &mut findings);
    tree
}

/// Adds the key pattern of `node` and of all its descendants to `used`. `[]` stands for a list's items.
fn collect_patterns(node: &Node, pattern: &str, used: &mut BTreeSet<String>) {
    used.insert(pattern.to_owned());
    match &node.value {
        shoal_compose::yaml::tree::Value::Scalar(_) => {}
        shoal_compose::yaml::tree::Value::List(items) => {
            items
                .iter()
                .for_each(|item| collect_patterns(item, &format!("{pattern}[]"), used));
        }
        shoal_compose::yaml::tree::Value::Map(map) => {
            for entry in &map.entries {
                collect_patterns(&entry.value, &child_pattern(pattern, &entry.key), used);
            }
        }
    }
}

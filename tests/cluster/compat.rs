//! Checks that the JSON keys and metrics of every release still exist with the same types. See
//! `tests/compat/README.md`.
//!
//! The script `compat/sample/run` fills a one-host cluster and saves the output of many commands. Each
//! release recorded that output in `compat/releases/`, and this test compares it with the output of this
//! build. It then restores the backups that each release wrote to a bucket.

use std::collections::BTreeMap;
use std::fs;
use std::path::Path;
use std::time::Duration;

use serde_json::Value;
use shoal_bed::{Bed, Engine, Result, image, rootfs, run_checked};
use shoal_tests::cluster::Cluster;

/// Maps each JSON path or metric name to its type. The type is empty for a JSON null.
type Types = BTreeMap<String, String>;

/// Length of an object id. Keys that are ids differ between runs, so paths have `ID` in their place.
const ID_LENGTH: usize = 25;
/// Length of a container id, which is treated likewise.
const CONTAINER_ID_LENGTH: usize = 64;

/// Records the type of `value` at `path`, and the types of everything nested in it.
fn add_json(path: &str, value: &Value, types: &mut Types) {
    let kind = match value {
        Value::Null => "",
        Value::Bool(_) => "boolean",
        Value::Number(_) => "number",
        Value::String(_) => "string",
        Value::Array(items) => {
            items
                .iter()
                .for_each(|item| add_json(&format!("{path}[]"), item, types));
            "array"
        }
        Value::Object(members) => {
            for (key, member) in members {
                let is_id = key.len() == CONTAINER_ID_LENGTH
                    || (key.len() == ID_LENGTH && key.starts_with(|c: char| c.is_ascii_digit()));
                add_json(
                    &format!("{path}.{}", if is_id { "ID" } else { key }),
                    member,
                    types,
                );
            }
            "object"
        }
    };
    let known = types.entry(path.to_owned()).or_default();
    if !kind.is_empty() {
        kind.clone_into(known);
    }
}

/// Parses the content of an output file, which is Prometheus metrics or a sequence of JSON documents.
fn types_of(file: &str, text: &str) -> Types {
    let mut types = Types::new();
    if file.ends_with(".metrics") {
        let declarations = text
            .lines()
            .filter_map(|line| line.strip_prefix("# TYPE ")?.split_once(' '));
        types.extend(declarations.map(|(name, kind)| (name.to_owned(), kind.to_owned())));
    } else {
        for document in serde_json::Deserializer::from_str(text).into_iter() {
            add_json(
                "",
                &document.unwrap_or_else(|error| panic!("{file}: {error}")),
                &mut types,
            );
        }
    }
    types
}

/// Returns whether a path in an output file has a key or metric that the changelog lists as renamed.
fn is_withdrawn(file: &str, path: &str) -> bool {
    let changelog = include_str!("../../deploy/guide/CHANGELOG.md");
    path.split(['.', '[']).any(|name| match name {
        // Many outputs keep a key with one of these names.
        "Name" => file == "events.json" && path == ".Name",
        "Outcome" => matches!(file, "stack-ls.json" | "stack-history-shop.json"),
        "State" => {
            (file == "stack-inspect-shop.json" && path == ".Outcome.State")
                || (file.starts_with("why-") && path == ".Issues[].State")
        }
        _ => changelog.contains(&format!("`{name}` → ")),
    })
}

#[test]
fn keeps_released_json_keys_metrics_and_backups() -> Result<()> {
    let compat = Path::new(env!("CARGO_MANIFEST_DIR")).join("compat");
    rootfs::clients("https")?;
    let clients = rootfs::clients("s3")?;
    let bed = Bed::with_engines(&[Engine::V20])?;
    image::load(bed.hosts())?;
    let cluster = Cluster::form(bed, 1)?;
    // Log options appear as JSON keys, so set the ones that were defaults in 0.1.0.
    cluster.ok("cluster update --log-driver json-file --log-opt max-size=10m --log-opt max-file=3")?;
    let host = cluster.bed.host(1);
    let (sample, home) = (compat.join("sample"), host.outside_path("/root")?);
    run_checked("cp", &["-r", &sample.to_string_lossy(), &home.to_string_lossy()])?;
    let run_script = |script: &str| {
        let command = format!("CLIENTS={} sample/{script}", clients.display());
        host.exec_with_timeout(Duration::from_secs(600), &command)?.ok()
    };
    run_script("run")?;
    let releases = fs::read_dir(compat.join("releases")).unwrap();
    let releases: Vec<_> = releases.map(|entry| entry.unwrap().path()).collect();

    // Compare each output file of each release with this build's file of the same name.
    let mut broken = Vec::new();
    for release in &releases {
        for entry in fs::read_dir(release.join("output")).unwrap() {
            let entry = entry.unwrap();
            let file = entry.file_name().into_string().unwrap();
            let current = types_of(&file, &host.get(&format!("/root/sample/output/{file}"))?);
            let released = types_of(&file, &fs::read_to_string(entry.path()).unwrap());

            // A null in either output matches any type.
            let remains = |path: &String, kind: &String| {
                current.get(path).is_some_and(|current_kind| {
                    current_kind == kind || current_kind.is_empty() || kind.is_empty()
                })
            };
            let missing = released
                .iter()
                .filter(|(path, kind)| !remains(path, kind) && !is_withdrawn(&file, path));
            broken.extend(missing.map(|(path, kind)| format!("{file}: {path} ({kind})")));
        }
    }
    assert!(broken.is_empty(), "removed or changed: {broken:#?}");

    for release in releases
        .iter()
        .filter(|release| release.join("output/backup-ls.json").exists())
    {
        host.put(
            "/root/host.tar.gz",
            fs::read(release.join("host.tar.gz")).unwrap(),
        )?;
        run_script("restore /root/host.tar.gz")?;
    }
    Ok(())
}

//! Tests of the limits of `include:`, and of the variables and paths of included projects. Results and error
//! messages are covered by the cases in `tests/compose`.

use std::fs;
use std::path::Path;

use crate::compose::build::Images;
use crate::compose::run::Outside;
use crate::compose::{Input, Loaded, Options, Report, load};

fn load_in(folder: &Path, outside: Outside) -> Result<Loaded, Box<Report>> {
    load(&Options {
        files: vec![Input::File(folder.join("compose.yaml"))],
        stack_name: Some("st".to_owned()),
        outside,
        ..Options::default()
    })
}

fn messages(report: &Report) -> Vec<String> {
    report
        .findings
        .sorted()
        .iter()
        .map(|finding| finding.message.clone())
        .collect()
}

#[test]
fn files_that_include_two_files_each_are_bounded_in_number() {
    let folder = tempfile::tempdir().unwrap();
    for level in 0..12 {
        let next = level + 1;
        let text = format!("include: [a{next}.yaml, b{next}.yaml]\n");
        for name in ["a", "b"] {
            fs::write(folder.path().join(format!("{name}{level}.yaml")), &text).unwrap();
        }
    }
    for name in ["a12.yaml", "b12.yaml"] {
        fs::write(folder.path().join(name), "services: {s: {image: x}}").unwrap();
    }
    fs::write(folder.path().join("compose.yaml"), "include: [a0.yaml, b0.yaml]").unwrap();
    let found = messages(&load_in(folder.path(), Outside::Refuse).unwrap_err());
    assert!(
        found
            .iter()
            .any(|message| message.contains("files are named by other files")),
        "{found:?}"
    );
}

#[test]
fn files_are_included_to_a_bounded_depth() {
    let folder = tempfile::tempdir().unwrap();
    for level in 0..40 {
        let text = format!("include: [{}.yaml]\n", level + 1);
        fs::write(folder.path().join(format!("{level}.yaml")), text).unwrap();
    }
    fs::write(folder.path().join("compose.yaml"), "include: [0.yaml]").unwrap();
    let found = messages(&load_in(folder.path(), Outside::Refuse).unwrap_err());
    assert!(found.iter().any(|message| message.contains("deep")), "{found:?}");
}

#[test]
fn what_lies_outside_is_read_only_when_that_is_allowed() {
    let folder = tempfile::tempdir().unwrap();
    let inside = folder.path().join("shop");
    fs::create_dir(&inside).unwrap();
    fs::write(
        folder.path().join("common.yaml"),
        "services: {s: {image: x, env_file: e.env}}",
    )
    .unwrap();
    fs::write(folder.path().join("e.env"), "A=1").unwrap();
    fs::write(inside.join("compose.yaml"), "include: [../common.yaml]").unwrap();
    let found = messages(&load_in(&inside, Outside::Refuse).unwrap_err());
    assert!(
        found.iter().any(|message| message.contains("--include-outside")),
        "{found:?}"
    );
    let loaded = load_in(&inside, Outside::Allow).unwrap();
    assert_eq!(loaded.model.services["s"].environment["A"].as_deref(), Some("1"));
}

#[test]
fn a_secret_of_an_included_file_may_come_from_the_variables_beside_it() {
    let folder = tempfile::tempdir().unwrap();
    let inner = folder.path().join("inner");
    fs::create_dir(&inner).unwrap();
    fs::write(inner.join(".env"), "TOKEN=t").unwrap();
    fs::write(
        inner.join("compose.yaml"),
        "secrets: {token: {environment: TOKEN}}",
    )
    .unwrap();
    let outer = "include: [inner/compose.yaml]\nservices: {s: {image: x, secrets: [token]}}";
    fs::write(folder.path().join("compose.yaml"), outer).unwrap();
    let loaded = load_in(folder.path(), Outside::Refuse).unwrap();
    assert_eq!(
        loaded.model.secrets["token"].bytes.as_deref(),
        Some(b"t".as_slice())
    );
}

#[test]
fn images_of_an_included_file_are_built_in_its_own_folder() {
    let folder = tempfile::tempdir().unwrap();
    let inner = folder.path().join("inner");
    fs::create_dir(&inner).unwrap();
    let text = "services:\n  web:\n    build: {dockerfile: Dockerfile.prod, additional_contexts: {assets: assets, base: \
                'docker-image://alpine', other: 'service:other'}}\n  other: {image: caddy}\n";
    fs::write(inner.join("compose.yaml"), text).unwrap();
    fs::write(
        folder.path().join("compose.yaml"),
        "include: [inner/compose.yaml]",
    )
    .unwrap();
    let loaded = load(&Options {
        files: vec![Input::File(folder.path().join("compose.yaml"))],
        stack_name: Some("st".to_owned()),
        images: Images::Built,
        ..Options::default()
    });
    let loaded = loaded.unwrap();
    let build = &loaded.builds["st_web"];
    assert_eq!(build.context, inner.display().to_string());
    let inner = inner.display();
    let wanted = [
        format!("--build-context=assets={inner}/assets"),
        "--build-context=base=docker-image://alpine".to_owned(),
        "--build-context=other=docker-image://caddy".to_owned(),
        "--file".to_owned(),
        format!("{inner}/Dockerfile.prod"),
    ];
    assert_eq!(build.options, wanted);
}

//! Tests of the limits of `include:`, and of the variables and paths of included projects. Results and error
//! messages are covered by the cases in `tests/compose`.

use std::fs;
use std::path::Path;

use crate::build::ImageSource;
use crate::load::state::ExternalIncludes;
use crate::{ComposeInput, LoadOptions, LoadReport, LoadedStack, load};

fn load_in(folder: &Path, external_includes: ExternalIncludes) -> Result<LoadedStack, Box<LoadReport>> {
    load(&LoadOptions {
        files: vec![ComposeInput::File(folder.join("compose.yaml"))],
        stack_name: Some("st".to_owned()),
        external_includes,
        ..LoadOptions::default()
    })
}

fn messages(report: &LoadReport) -> Vec<String> {
    report
        .findings
        .sorted()
        .iter()
        .map(|finding| finding.message.clone())
        .collect()
}

#[test]
fn limits_the_number_of_included_files() {
    let folder = tempfile::tempdir().unwrap();
    // Both files of each level include both files of the next, so the number of includes doubles per level.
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
    let errors = messages(&load_in(folder.path(), ExternalIncludes::Deny).unwrap_err());
    assert!(
        errors
            .iter()
            .any(|message| message.contains("the number of referenced files exceeds the limit")),
        "{errors:?}"
    );
}

#[test]
fn limits_the_include_depth() {
    let folder = tempfile::tempdir().unwrap();
    for level in 0..40 {
        let text = format!("include: [{}.yaml]\n", level + 1);
        fs::write(folder.path().join(format!("{level}.yaml")), text).unwrap();
    }
    fs::write(folder.path().join("compose.yaml"), "include: [0.yaml]").unwrap();
    let errors = messages(&load_in(folder.path(), ExternalIncludes::Deny).unwrap_err());
    assert!(
        errors.iter().any(|message| message.contains("deep")),
        "{errors:?}"
    );
}

#[test]
fn files_outside_the_project_require_opt_in() {
    let folder = tempfile::tempdir().unwrap();
    let project_dir = folder.path().join("shop");
    fs::create_dir(&project_dir).unwrap();
    fs::write(
        folder.path().join("common.yaml"),
        "services: {s: {image: x, env_file: e.env}}",
    )
    .unwrap();
    fs::write(folder.path().join("e.env"), "A=1").unwrap();
    fs::write(project_dir.join("compose.yaml"), "include: [../common.yaml]").unwrap();
    let errors = messages(&load_in(&project_dir, ExternalIncludes::Deny).unwrap_err());
    assert!(
        errors.iter().any(|message| message.contains("--include-outside")),
        "{errors:?}"
    );
    let loaded = load_in(&project_dir, ExternalIncludes::Allow).unwrap();
    assert_eq!(loaded.model.services["s"].template.container.env, ["A=1"]);
}

#[test]
fn including_file_overrides_an_included_service() {
    let folder = tempfile::tempdir().unwrap();
    let inner = "services: {web: {image: x, user: app, environment: {A: a, B: b}, group_add: [one]}}";
    fs::write(folder.path().join("inner.yaml"), inner).unwrap();
    // The same definition may arrive twice.
    let outer = "include: [inner.yaml, inner.yaml]\n\
                 services: {web: {user: !reset null, environment: {B: c}, group_add: [two]}}";
    fs::write(folder.path().join("compose.yaml"), outer).unwrap();
    let loaded = load_in(folder.path(), ExternalIncludes::Deny).unwrap();
    let web = &loaded.model.services["web"];
    assert_eq!(web.image.as_ref().unwrap().value, "x");
    let container = &web.template.container;
    assert_eq!(container.user, None);
    assert_eq!(container.env, ["A=a", "B=c"]);
    assert_eq!(container.groups, ["one", "two"]);
}

#[test]
fn included_files_do_not_override_each_other() {
    let folder = tempfile::tempdir().unwrap();
    fs::write(folder.path().join("a.yaml"), "services: {db: {image: a}}").unwrap();
    fs::write(folder.path().join("b.yaml"), "services: {db: {image: b}}").unwrap();
    fs::write(folder.path().join("compose.yaml"), "include: [a.yaml, b.yaml]").unwrap();
    let errors = messages(&load_in(folder.path(), ExternalIncludes::Deny).unwrap_err());
    let is_conflict = |message: &String| message.starts_with("two included files define db differently");
    assert!(errors.iter().any(is_conflict), "{errors:?}");
}

#[test]
fn included_secret_uses_its_own_env_file() {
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
    let loaded = load_in(folder.path(), ExternalIncludes::Deny).unwrap();
    assert_eq!(
        loaded.model.secrets["token"].bytes.as_deref(),
        Some(b"t".as_slice())
    );
}

#[test]
fn included_build_paths_are_relative_to_the_included_file() {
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
    let loaded = load(&LoadOptions {
        files: vec![ComposeInput::File(folder.path().join("compose.yaml"))],
        stack_name: Some("st".to_owned()),
        images: ImageSource::Built,
        ..LoadOptions::default()
    });
    let loaded = loaded.unwrap();
    let build = &loaded.builds["st_web"];
    assert_eq!(build.context, inner.display().to_string());
    let inner = inner.display();
    let expected = [
        format!("--build-context=assets={inner}/assets"),
        "--build-context=base=docker-image://alpine".to_owned(),
        "--build-context=other=docker-image://caddy".to_owned(),
        "--file".to_owned(),
        format!("{inner}/Dockerfile.prod"),
    ];
    assert_eq!(build.options, expected);
}

//! Tests of the `docker build` options that a Compose file produces.

use super::*;
use crate::compose::{Input, Loaded, Options, load};

/// Loads a Compose file with builds enabled. On failure, returns the diagnostic messages.
fn built(text: &str) -> Result<Loaded, Vec<String>> {
    let options = Options {
        files: vec![Input::Text("compose.yaml".to_owned(), text.to_owned())],
        project_dir: Some("/srv/shop".into()),
        stack_name: Some("st".to_owned()),
        images: Images::Built,
        ..Options::default()
    };
    load(&options).map_err(|report| {
        let findings = report.findings.sorted().into_iter();
        findings
            .map(|finding| format!("{}: {}", finding.key, finding.message))
            .collect()
    })
}

#[test]
fn an_image_is_built_for_the_platform_of_its_service() {
    let loaded = built("services: {web: {build: ., platform: linux/arm64/v8}}").unwrap();
    let build = &loaded.builds["st_web"];
    assert_eq!(build.options, ["--platform", "linux/arm64/v8"]);
    assert_eq!(build.platforms.len(), 1);

    let both = "services: {web: {build: {platforms: [linux/amd64, linux/arm64]}, platform: linux/arm64}}";
    let build = &built(both).unwrap().builds["st_web"];
    assert_eq!(build.options, ["--platform", "linux/amd64,linux/arm64"]);
    assert_eq!(build.platforms.len(), 2);

    let other = "services: {web: {build: {platforms: [linux/amd64]}, platform: linux/arm64}}";
    let messages = built(other).unwrap_err();
    assert_eq!(messages.len(), 1, "{messages:?}");
    assert!(
        messages[0].contains("services.web.platform: the service runs on linux/arm64 alone"),
        "{messages:?}"
    );
}

#[test]
fn images_that_are_built_upon_each_other_or_upon_nothing_are_refused() {
    let circle = "
services:
  a: {build: {additional_contexts: {x: 'service:b'}}}
  b: {build: {additional_contexts: {x: 'service:a'}}}
";
    let messages = built(circle).unwrap_err();
    assert_eq!(
        messages,
        ["services: the images of st_b and st_a are built upon each other"]
    );
    let missing = "services: {a: {build: {additional_contexts: {x: 'service:b'}}}}";
    let messages = built(missing).unwrap_err();
    assert!(
        messages[0].contains("there is no service b with an image"),
        "{messages:?}"
    );
}

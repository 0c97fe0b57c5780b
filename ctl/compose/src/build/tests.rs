//! Tests of the `docker build` options that a Compose file produces.

use super::*;
use crate::{ComposeInput, LoadOptions, LoadedStack, load};

/// Loads a Compose file with builds enabled. On failure, returns the diagnostic messages.
fn load_with_builds(text: &str) -> Result<LoadedStack, Vec<String>> {
    load_as(ImageSource::Built, text)
}

fn load_as(images: ImageSource, text: &str) -> Result<LoadedStack, Vec<String>> {
    let options = LoadOptions {
        files: vec![ComposeInput::Text("compose.yaml".to_owned(), text.to_owned())],
        project_dir: Some("/srv/shop".into()),
        stack_name: Some("st".to_owned()),
        images,
        ..LoadOptions::default()
    };
    load(&options).map_err(|report| {
        let findings = report.findings.sorted().into_iter();
        findings
            .map(|finding| format!("{}: {}", finding.key, finding.message))
            .collect()
    })
}

#[test]
fn builds_an_image_for_the_service_platform() {
    let loaded = load_with_builds("services: {web: {build: ., platform: linux/arm64/v8}}").unwrap();
    let build = &loaded.builds["st_web"];
    let names = |build: &ImageBuild| Vec::from_iter(build.platforms.iter().map(|built| built.name.clone()));
    assert_eq!(names(build), ["linux/arm64/v8"]);

    let including_platform =
        "services: {web: {build: {platforms: [linux/amd64, linux/arm64]}, platform: linux/arm64}}";
    let build = &load_with_builds(including_platform).unwrap().builds["st_web"];
    assert_eq!(names(build), ["linux/amd64", "linux/arm64"]);

    let excluding_platform = "services: {web: {build: {platforms: [linux/amd64]}, platform: linux/arm64}}";
    let messages = load_with_builds(excluding_platform).unwrap_err();
    assert_eq!(messages.len(), 1, "{messages:?}");
    assert!(
        messages[0].contains("services.web.platform: the service requires platform linux/arm64,"),
        "{messages:?}"
    );
}

#[test]
fn services_that_name_a_built_image_use_its_build() {
    let text = "
services:
  web: {build: {tags: ['r.example/app:v2']}, image: app}
  plain: {image: app}
  spelled: {image: 'docker.io/library/app:latest'}
  tagged: {image: 'r.example/app:v2'}
  own: {build: {target: own}, image: app}
  older: {image: 'app:1'}
  elsewhere: {image: r.example/app}
  unnamed: {build: .}
  default: {image: st-unnamed}
  development: {build: ., image: api, profiles: [dev]}
  api: {image: api}
";
    let builds = load_with_builds(text).unwrap().builds;
    for (service, expected) in [
        ("web", Some("st_web")),
        ("plain", Some("st_own")),
        ("spelled", Some("st_own")),
        ("tagged", Some("st_web")),
        ("own", Some("st_own")),
        ("older", None),
        ("elsewhere", None),
        ("default", Some("st_unnamed")),
        ("api", None),
    ] {
        let found = build_for(&builds, &format!("st_{service}"));
        assert_eq!(found.map(|(name, _)| name), expected, "{service}");
    }
}

#[test]
fn rejects_cyclic_and_missing_base_images() {
    let cycle = "
services:
  a: {build: {additional_contexts: {x: 'service:b'}}}
  b: {build: {additional_contexts: {x: 'service:a'}}}
";
    let messages = load_with_builds(cycle).unwrap_err();
    assert_eq!(
        messages,
        ["services: circular build dependency between the images of st_b and st_a"]
    );
    let missing = "services: {a: {build: {additional_contexts: {x: 'service:b'}}}}";
    let messages = load_with_builds(missing).unwrap_err();
    assert!(
        messages[0].contains("service b does not exist or has no image"),
        "{messages:?}"
    );
}

#[test]
fn the_same_builds_are_shared_with_and_without_a_build() {
    let text = "
services:
  a: {build: ./a}
  args: {build: {context: ./a, args: [ROLE=job]}}
  arm: {build: ./a, platform: linux/arm64}
  job: {build: ./b}
  spelled: {build: {context: a}}
  target: {build: {context: ./a, target: job}}
";
    for images in [ImageSource::Built, ImageSource::Deployed] {
        let builds = load_as(images, text).unwrap().builds;
        let shared = Vec::from_iter(builds.keys().map(|name| shared_build(&builds, name)));
        let expected = ["st_a", "st_args", "st_arm", "st_job", "st_a", "st_target"];
        assert_eq!(shared, expected, "{images:?}");
    }
}

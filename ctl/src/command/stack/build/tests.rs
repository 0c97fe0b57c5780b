//! Tests image builds against a fake `docker` script that records its arguments.
//!
//! Every Compose file is loaded as the stack `st`, so its service `web` is named `st_web`. The environment
//! has `TOKEN=t` and `PASSED=on`. The second argument of `fake_docker` is the exit code of `docker build`.

use std::collections::BTreeMap;
use std::fs;
use std::os::unix::fs::PermissionsExt as _;
use std::path::Path;

use shoal_compose::build::ImageSource;
use shoal_compose::{ComposeInput, LoadOptions};
use shoal_proto::object::service::ServiceSpec;
use shoal_proto::object::stack::IMAGE_LABEL;
use shoal_proto::spec::container::{ContainerSpec, PullPolicy};
use shoal_proto::spec::image::IMAGE_SOURCE_LABEL;

use super::{
    BUILT_LABEL, BuildMode, DockerCli, UPLOAD_IDS_LABEL, build_all, content_tag, keep_running_names,
    upload_tag,
};
use crate::command::stack::keep::{copy_image, has_same_content};

const FILE: &str = "
services:
  web:
    image: registry.example/web:2
    build:
      context: ./web
      dockerfile: Dockerfile.prod
      args: [VERSION=3, PASSED, UNKNOWN, HOME=/srv]
      target: slim
      cache_from: [registry.example/web:cache]
      labels: {team: shop}
      network: host
      no_cache: true
      platforms: [linux/amd64, linux/arm64]
      extra_hosts: ['db:10.0.0.9']
      secrets: [token, {source: key, target: ssh}]
  inline:
    image: registry.example/inline
    build: {dockerfile_inline: \"FROM scratch\\n\"}
  named: {image: nginx}
secrets:
  token: {environment: TOKEN}
  key: {file: ./key.pem}
";

const DIGEST: &str = "sha256:0123456789abcdef0123456789abcdef0123456789abcdef0123456789abcdef";

/// A `docker` with the classic builder, or with buildx if the file `buildx` exists. It appends its arguments to the file
/// `calls`. A build also writes its stdin to `dockerfile`, three of its variables to `token`, and the attestation setting
/// to `no-attestations`. An image's ID is the checksum of the last build's arguments, and the Engine runs on arm64.
const FAKE_DOCKER: &str = r#"#!/bin/sh
cd "$(dirname "$0")"
[ "$*" != 'build --help' ] || exec cat buildx
echo "$@" >>calls
case $1 in
  build)
    cat >>dockerfile
    echo "$TOKEN$VERSION$PASSED" >>token
    echo "$BUILDX_NO_DEFAULT_ATTESTATIONS" >no-attestations
    echo "$@" | cksum | { read -r sum _; printf 'sha256:%012x' "$sum"; } >id
    while [ $# != 0 ] && [ "$1" != --metadata-file ]; do shift; done
    [ $# = 0 ] || echo '{"containerimage.digest": "DIGEST"}' >"$2"
    exit EXIT_CODE ;;
  push) echo 'latest: digest: DIGEST size: 528' ;;
  image) echo "$(cat id) linux amd64" ;;
  version) echo arm64 ;;
esac
"#;

fn fake_docker(folder: &Path, build_exit_code: i32) -> DockerCli {
    let script = FAKE_DOCKER.replace("DIGEST", DIGEST);
    let script = script.replace("EXIT_CODE", &build_exit_code.to_string());
    let program = folder.join("docker");
    fs::write(&program, script).unwrap();
    fs::set_permissions(&program, fs::Permissions::from_mode(0o755)).unwrap();
    DockerCli {
        program: program.into(),
    }
}

/// Loads `FILE` and returns its builds and service specs.
fn load_sample(
    folder: &Path,
) -> (
    BTreeMap<String, shoal_compose::build::ImageBuild>,
    Vec<ServiceSpec>,
) {
    fs::write(folder.join("key.pem"), "k").unwrap();
    load_text(folder, FILE)
}

fn load_text(
    folder: &Path,
    text: &str,
) -> (
    BTreeMap<String, shoal_compose::build::ImageBuild>,
    Vec<ServiceSpec>,
) {
    let options = LoadOptions {
        files: vec![ComposeInput::Text("compose.yaml".to_owned(), text.to_owned())],
        project_dir: Some(folder.to_path_buf()),
        env: BTreeMap::from([("TOKEN", "t"), ("PASSED", "on")].map(|(k, v)| (k.to_owned(), v.to_owned()))),
        stack_name: Some("st".to_owned()),
        images: ImageSource::Built,
        ..LoadOptions::default()
    };
    let loaded = shoal_compose::load(&options).unwrap();
    let spec = shoal_compose::convert(&loaded.model, "st").spec;
    (loaded.builds, spec.services)
}

#[tokio::test]
async fn passes_build_options_and_pins_the_pushed_digest() {
    let folder = tempfile::tempdir().unwrap();
    let docker = fake_docker(folder.path(), 0);
    let (builds, mut services) = load_sample(folder.path());
    let built = build_all(&docker, &builds, &mut services, BuildMode::Push)
        .await
        .unwrap();
    assert!(built.keys().eq(["st_inline", "st_web"]));
    let calls = fs::read_to_string(folder.path().join("calls")).unwrap();
    let dir = folder.path().display();
    // Build argument values go through the environment, except `HOME`, which would affect `docker` itself.
    // `UNKNOWN` has no value and is omitted.
    let expected = format!(
        "build --tag registry.example/inline --file - {dir}\npush registry.example/inline\n\
         image inspect --format {{{{.Id}}}} {{{{.Os}}}} {{{{.Architecture}}}} registry.example/inline\n\
         build --tag registry.example/web:2 --target=slim --network=host --cache-from=registry.example/web:cache \
         --no-cache --build-arg=VERSION --build-arg=PASSED --build-arg=HOME=/srv --label=team=shop --add-host=db:10.0.0.9 \
         --secret=id=token,env=TOKEN --secret=id=ssh,src={dir}/key.pem --file {dir}/web/Dockerfile.prod \
         --platform linux/amd64,linux/arm64 {dir}/web\npush registry.example/web:2\n\
         image inspect --format {{{{.Id}}}} {{{{.Os}}}} {{{{.Architecture}}}} registry.example/web:2\n"
    );
    assert_eq!(calls.replace("/./", "/"), expected);
    assert_eq!(
        fs::read_to_string(folder.path().join("dockerfile")).unwrap(),
        "FROM scratch\n"
    );
    // The inline build has none of the variables. The build of `web` has TOKEN=t, VERSION=3 and PASSED=on.
    assert_eq!(
        fs::read_to_string(folder.path().join("token")).unwrap(),
        "\nt3on\n"
    );
    // The debug output hides the values of build arguments, which may be passwords.
    let text = format!("{:?}", builds["st_web"]);
    assert!(!text.contains("/srv") && text.contains("--build-arg"), "{text}");
    let web = services.iter().find(|service| service.name == "st_web").unwrap();
    assert_eq!(web.template.container.image_digest.as_deref(), Some(DIGEST));
    assert_eq!(web.template.placement.platforms.len(), 2);
}

#[tokio::test]
async fn labels_an_unpushed_image_with_its_id() {
    let folder = tempfile::tempdir().unwrap();
    let (builds, mut services) = load_sample(folder.path());
    let docker = fake_docker(folder.path(), 0);
    build_all(&docker, &builds, &mut services, BuildMode::Local)
        .await
        .unwrap();
    let web = services.iter().find(|service| service.name == "st_web").unwrap();
    assert_eq!(web.template.container.image_digest, None);
    assert_eq!(
        web.template.container.labels[BUILT_LABEL],
        fs::read_to_string(folder.path().join("id")).unwrap()
    );
    assert!(
        !fs::read_to_string(folder.path().join("calls"))
            .unwrap()
            .contains("push")
    );
}

#[tokio::test]
async fn disables_default_attestations() {
    let folder = tempfile::tempdir().unwrap();
    let (builds, mut services) = load_sample(folder.path());
    let docker = fake_docker(folder.path(), 0);
    build_all(&docker, &builds, &mut services, BuildMode::Ship)
        .await
        .unwrap();
    let value = fs::read_to_string(folder.path().join("no-attestations")).unwrap();
    assert_eq!(value, "1\n");
}

#[tokio::test]
async fn rejects_a_push_without_a_registry_before_building() {
    let folder = tempfile::tempdir().unwrap();
    let text =
        "services: {web: {build: .}, api: {image: api:2, build: .}, good: {image: r.example/x, build: .}}";
    let (builds, mut services) = load_text(folder.path(), text);
    let docker = fake_docker(folder.path(), 0);
    let result = build_all(&docker, &builds, &mut services, BuildMode::Push).await;
    let message = result.unwrap_err().to_string();
    assert!(
        message.contains("no registry to push to for st_api, st_web:"),
        "{message}"
    );
    assert!(!folder.path().join("calls").exists());
}

#[tokio::test]
async fn builds_base_images_first() {
    let folder = tempfile::tempdir().unwrap();
    // `zero` is in an inactive profile, so it is built only as the base image of `app`.
    let text = "
services:
  app: {build: {additional_contexts: {base: 'service:zero', tools: 'service:tools'}}}
  tools: {image: r.example/tools}
  zero: {build: ./zero, profiles: [never]}
";
    let (builds, mut services) = load_text(folder.path(), text);
    let docker = fake_docker(folder.path(), 0);
    let built = build_all(&docker, &builds, &mut services, BuildMode::Local)
        .await
        .unwrap();
    assert!(built.keys().eq(["st_app"]));
    let calls = fs::read_to_string(folder.path().join("calls")).unwrap();
    let lines: Vec<&str> = calls.lines().collect();
    assert!(lines[0].starts_with("build --tag st-zero "), "{calls}");
    let expected = "build --tag st-app --build-context=tools=docker-image://r.example/tools \
                  --build-context=base=docker-image://st-zero ";
    assert!(lines[1].starts_with(expected), "{calls}");
}

#[tokio::test]
async fn dry_run_skips_builds_and_errors_name_the_service() {
    let folder = tempfile::tempdir().unwrap();
    let (builds, mut services) = load_sample(folder.path());
    let docker = fake_docker(folder.path(), 3);
    let before = services.clone();
    build_all(&docker, &builds, &mut services, BuildMode::Skip)
        .await
        .unwrap();
    assert_eq!(services, before);
    let error = build_all(&docker, &builds, &mut services, BuildMode::Push)
        .await
        .unwrap_err();
    let text = format!("{error:#}");
    assert!(
        text.contains("failed to build registry.example/inline for st_inline"),
        "{text}"
    );
    assert!(text.contains("exit status: 3"), "{text}");
    let missing_docker = DockerCli {
        program: folder.path().join("none").into(),
    };
    let error = build_all(&missing_docker, &builds, &mut services, BuildMode::Local)
        .await
        .unwrap_err();
    assert!(format!("{error:#}").contains("install the Docker CLI"));
}

/// Returns the recorded calls of one subcommand.
fn calls_of(folder: &Path, subcommand: &str) -> Vec<String> {
    let calls = fs::read_to_string(folder.join("calls")).unwrap();
    let lines = calls.lines().filter_map(|line| line.strip_prefix(subcommand));
    lines.map(|arguments| arguments.trim().to_owned()).collect()
}

#[tokio::test]
async fn every_service_that_names_the_image_gets_its_one_build() {
    let text = "services: {web: {build: ., image: r.example/app}, worker: {image: r.example/app}, jobs: {image: r.example/app}}";
    for mode in [BuildMode::Local, BuildMode::Push, BuildMode::Ship] {
        let folder = tempfile::tempdir().unwrap();
        let (builds, unbuilt) = load_text(folder.path(), text);
        let docker = fake_docker(folder.path(), 0);
        let mut all = unbuilt.clone();
        build_all(&docker, &builds, &mut all, mode).await.unwrap();
        assert_eq!(calls_of(folder.path(), "build").len(), 1);
        let image = |service: &ServiceSpec| {
            let container = &service.template.container;
            let label = container.labels.get(BUILT_LABEL).cloned();
            (container.image_reference(), container.pull, label)
        };
        assert_ne!(image(&all[1]), image(&unbuilt[1]));
        assert!(
            all.iter().all(|service| image(service) == image(&all[1])),
            "{all:?}"
        );

        // `shoal deploy --build worker`
        let mut only = unbuilt[2..].to_vec();
        build_all(&docker, &builds, &mut only, mode).await.unwrap();
        assert_eq!(only, all[2..]);
    }
}

#[tokio::test]
async fn equal_builds_without_an_image_name_give_one_upload() {
    let folder = tempfile::tempdir().unwrap();
    let text = "
services:
  api: {build: {args: [ROLE=api]}}
  debug: {build: {args: [ROLE=app]}, profiles: [never]}
  web: {build: {args: [ROLE=app]}}
  worker: {build: {args: [ROLE=app]}}
";
    let (builds, unbuilt) = load_text(folder.path(), text);
    let docker = fake_docker(folder.path(), 0);
    let mut all = unbuilt.clone();
    let built = build_all(&docker, &builds, &mut all, BuildMode::Local)
        .await
        .unwrap();
    assert_eq!(calls_of(folder.path(), "build").len(), 2);
    assert!(built["st_web"].image.starts_with("st-web:"));
    assert_eq!(built["st_worker"].image, built["st_web"].image);

    // `shoal deploy --build worker`
    let mut only = unbuilt[2..].to_vec();
    build_all(&docker, &builds, &mut only, BuildMode::Local)
        .await
        .unwrap();
    assert_eq!(only, all[2..]);
}

#[tokio::test]
async fn a_kept_image_gives_the_spec_that_its_build_gave() {
    let text = "services: {web: {build: ., image: r.example/app}}";
    for mode in [BuildMode::Local, BuildMode::Push, BuildMode::Ship] {
        let folder = tempfile::tempdir().unwrap();
        let (builds, mut planned) = load_text(folder.path(), text);
        let mut deployed = planned.clone();
        let docker = fake_docker(folder.path(), 0);
        build_all(&docker, &builds, &mut deployed, mode).await.unwrap();
        copy_image(&deployed[0].template, &mut planned[0].template);
        assert_eq!(planned, deployed);
    }
}

/// Builds `text` for a stack whose `web` runs the same build after `edit`. Returns that spec, and the new specs.
async fn rebuild(text: &str, mode: BuildMode, edit: fn(&mut ServiceSpec)) -> (ServiceSpec, Vec<ServiceSpec>) {
    let folder = tempfile::tempdir().unwrap();
    let (builds, mut services) = load_text(folder.path(), text);
    let docker = fake_docker(folder.path(), 0);
    let mut built = build_all(&docker, &builds, &mut services, mode).await.unwrap();
    let mut web = services.last().unwrap().clone();
    edit(&mut web);
    let running = BTreeMap::from([(web.name.clone(), web.clone())]);
    keep_running_names(&docker, &mut built, &mut services, &running)
        .await
        .unwrap();
    for service in services
        .iter()
        .filter(|service| built[&service.name].needs_upload())
    {
        // A node that lacks the image gets it under the name in the spec.
        let image = &service.template.container.image;
        assert_eq!(built[&service.name].image, *image);
        assert!(
            calls_of(folder.path(), "tag")
                .iter()
                .any(|call| call.ends_with(image.as_str()))
        );
    }
    (web, services)
}

fn rename(service: &mut ServiceSpec) {
    service.template.container.image.insert_str(0, "other-");
}

fn take_from_staging(service: &mut ServiceSpec) {
    rename(service);
    let labels = &mut service.template.container.labels;
    labels.insert(IMAGE_SOURCE_LABEL.to_owned(), "staging".to_owned());
}

#[tokio::test]
async fn a_build_of_the_running_content_changes_no_spec() {
    let named = "services: {web: {build: ., image: r.example/app}}";
    for (text, mode) in [
        ("services: {web: {build: .}}", BuildMode::Local),
        (named, BuildMode::Ship),
        (named, BuildMode::Push),
    ] {
        let (web, services) = rebuild(text, mode, take_from_staging).await;
        assert_eq!(services, [web], "{mode:?}");
    }
}

#[tokio::test]
async fn a_service_that_joins_a_build_gets_the_running_upload() {
    let text = "services: {api: {build: .}, web: {build: .}}";
    let (web, services) = rebuild(text, BuildMode::Local, rename).await;
    assert_eq!(services[0].template.container.image, web.template.container.image);
    assert_eq!(services[1], web);

    let (web, services) = rebuild(text, BuildMode::Local, take_from_staging).await;
    assert!(services[0].template.container.image.starts_with("st-api:"));
    assert_eq!(services[1], web);
}

#[tokio::test]
async fn new_content_or_a_new_registry_replaces_the_running_image() {
    let text = "services: {web: {build: ., image: r.example/app}}";
    let older = |web: &mut ServiceSpec| {
        "r.example/app:latest-ffffffffffff".clone_into(&mut web.template.container.image);
    };
    let (web, services) = rebuild(text, BuildMode::Ship, older).await;
    assert_ne!(services[0].template, web.template);

    let elsewhere = |web: &mut ServiceSpec| {
        rename(web);
        let image = web.template.container.image.clone();
        web.settings.labels.insert(IMAGE_LABEL.to_owned(), image);
    };
    let (_, services) = rebuild(text, BuildMode::Push, elsewhere).await;
    assert_eq!(services[0].template.container.image, "r.example/app");
}

#[tokio::test]
async fn buildx_loads_one_platform_and_pushes_several_itself() {
    let folder = tempfile::tempdir().unwrap();
    fs::write(folder.path().join("buildx"), "  --load  Shorthand for an output").unwrap();
    let (builds, mut services) = load_sample(folder.path());
    let docker = fake_docker(folder.path(), 0);
    build_all(&docker, &builds, &mut services, BuildMode::Push)
        .await
        .unwrap();
    let calls = calls_of(folder.path(), "build");
    assert!(calls[0].contains(" --load "), "{calls:?}");
    assert!(
        calls[1].contains(" --push ") && !calls[1].contains("--load"),
        "{calls:?}"
    );
    assert_eq!(calls_of(folder.path(), "push"), ["registry.example/inline"]);
    let web = services.iter().find(|service| service.name == "st_web").unwrap();
    assert_eq!(web.template.container.image_digest.as_deref(), Some(DIGEST));
}

#[tokio::test]
async fn builds_a_dependency_before_its_dependents() {
    let folder = tempfile::tempdir().unwrap();
    let text = "
services:
  app: {build: app, depends_on: [plain]}
  plain: {image: nginx, depends_on: [base]}
  base: {build: base}
";
    let (builds, mut services) = load_text(folder.path(), text);
    let docker = fake_docker(folder.path(), 0);
    build_all(&docker, &builds, &mut services, BuildMode::Local)
        .await
        .unwrap();
    let calls = calls_of(folder.path(), "build");
    let images = Vec::from_iter(calls.iter().filter_map(|call| call.split(' ').nth(1)));
    assert_eq!(images, ["st-base", "st-app"]);
}

#[tokio::test]
async fn uploads_the_build_for_each_nodes_platform_under_one_tag() {
    let folder = tempfile::tempdir().unwrap();
    let text = "
services:
  web: {build: {platforms: &both [linux/amd64, linux/arm64], additional_contexts: {base: 'service:base'}}}
  base: {build: {platforms: *both}, profiles: [never]}
";
    let (builds, mut services) = load_text(folder.path(), text);
    let docker = fake_docker(folder.path(), 0);
    let built = build_all(&docker, &builds, &mut services, BuildMode::Local)
        .await
        .unwrap();
    let calls = calls_of(folder.path(), "build");
    let expected = [
        ("st-base", "amd64"),
        ("st-web", "amd64"),
        ("st-base", "arm64"),
        ("st-web", "arm64"),
    ];
    assert_eq!(calls.len(), expected.len(), "{calls:?}");
    for (call, (image, arch)) in calls.iter().zip(expected) {
        let platform = format!("--platform linux/{arch} ");
        assert!(
            call.starts_with(&format!("--tag {image} ")) && call.contains(&platform),
            "{call}"
        );
    }
    let container = &services[0].template.container;
    assert!(container.is_uploaded());
    assert_eq!(services[0].template.placement.platforms.len(), 2);

    let tags = calls_of(folder.path(), "tag st-web ");
    let names = |tag: &String| {
        let last = calls_of(folder.path(), "tag").pop();
        assert_eq!(last, Some(format!("{tag} {}", container.image)));
    };
    let (amd64, arm64) = (&tags[0], &tags[1]);
    assert!(amd64 != arm64 && !tags.contains(&container.image));
    for (arch, tag) in [("x86_64", amd64), ("aarch64", arm64)] {
        let upload = async {
            names(tag);
            Ok(())
        };
        built["st_web"]
            .with_platform(&docker, ("linux", arch), upload)
            .await
            .unwrap();
        names(arm64);
    }
}

#[test]
fn appends_the_image_id_to_the_tag() {
    let id = "sha256:0123456789abcdef0123";
    // A tag has at most 128 characters, which leaves 115 before the dash and the 12 of the ID.
    let long = format!("shop:{}", "t".repeat(128));
    for (image, expected) in [
        ("shop-api", "shop-api:latest-0123456789ab".to_owned()),
        (
            "r.example:5000/api",
            "r.example:5000/api:latest-0123456789ab".to_owned(),
        ),
        (
            "r.example:5000/api:2",
            "r.example:5000/api:2-0123456789ab".to_owned(),
        ),
        (&long, format!("shop:{}-0123456789ab", "t".repeat(115))),
    ] {
        assert_eq!(content_tag(image, id), expected);
    }
}

const TWO_PLATFORMS: &str = "services: {web: {build: {platforms: [linux/amd64, linux/arm64]}}}";

/// Gives an upload for several platforms the tag that it would have in the stack `other`. Release 0.4.0 set no label.
fn upload_as_other_without_label(service: &mut ServiceSpec) {
    let container = &mut service.template.container;
    let list = container.labels.remove(UPLOAD_IDS_LABEL).unwrap();
    let ids = Vec::from_iter(list.split(',').map(str::to_owned));
    container.image = upload_tag("other-web", &ids);
}

#[tokio::test]
async fn a_build_keeps_an_unlabelled_upload_for_several_platforms() {
    let (web, services) = rebuild(TWO_PLATFORMS, BuildMode::Local, upload_as_other_without_label).await;
    assert_eq!(services, [web]);
}

#[test]
fn recognises_an_upload_for_several_platforms_under_another_name() {
    let ids = ["1", "2", "3"].map(|digit| digit.repeat(64));
    let upload = |name: &str, ids: &[String], label: Option<&[String]>| ContainerSpec {
        image: upload_tag(name, ids),
        pull: PullPolicy::Never,
        labels: BTreeMap::from_iter(label.map(|ids| (UPLOAD_IDS_LABEL.to_owned(), ids.join(",")))),
        ..ContainerSpec::default()
    };
    let (same, other) = (&ids[..2], &ids[1..]);
    let staging = upload("staging-db", same, Some(same));
    for (running, label, expected) in [
        (same, Some(same), true),
        (same, None, true),
        (other, Some(other), false),
        // `service update --image` leaves the label of the previous image.
        (other, Some(same), false),
    ] {
        let production = upload("shop-db", running, label);
        assert_eq!(has_same_content(&production, &staging), expected);
        assert_eq!(has_same_content(&staging, &production), expected);
    }
}

//! Tests of the commands that read a file with `build:`. None of them runs `docker build`.

use shoal_proto::object::service::{Revision, Service, TaskTemplate};
use shoal_proto::object::stack::{GitCommit, IMAGE_LABEL, StackSpec};
use shoal_proto::spec::container::PullPolicy;
use shoal_proto::spec::image::IMAGE_SOURCE_LABEL;
use tempfile::TempDir;

use super::backup::assert_exit;
use super::responses::service_detail;
use super::*;

const COMMIT: &str = "c0ffee0123456789c0ffee0123456789c0ffee01";
const DENIED: i32 = 9;
const UNNAMED: &str = "api: {build: .}, worker: {image: shop-api}, db: {image: postgres}";
const UPLOADED: &str = "shop-api:latest-0123456789ab";

pub(super) fn project(services: &str) -> TempDir {
    let folder = tempfile::tempdir().expect("the directory is created");
    let file = format!("name: shop\nservices: {{{services}}}");
    std::fs::write(folder.path().join("compose.yaml"), file).expect("a file is written");
    folder
}

/// Returns the service `shop_api`, which runs an upload of the image that its file named `written`.
fn uploaded_service(written: &str) -> Vec<u8> {
    let labelled = service_detail(|service: &mut Service| {
        service.settings.labels = [(IMAGE_LABEL.to_owned(), written.to_owned())].into();
    });
    let mut detail = wire::ServiceDetail::decode(labelled.as_slice()).expect("the detail is valid");
    let stored = detail.revision.take().expect("the detail has a revision");
    let mut revision = Revision::try_from(stored).expect("the revision is valid");
    let mut template = TaskTemplate::default();
    UPLOADED.clone_into(&mut template.container.image);
    template.container.pull = PullPolicy::Never;
    revision.template = template.into();
    detail.revision = Some(wire::Revision::from(&revision));
    detail.encode_to_vec()
}

/// Returns a listing with the service of [`uploaded_service`].
fn uploaded_listing(written: &str) -> Vec<u8> {
    let detail =
        wire::ServiceDetail::decode(uploaded_service(written).as_slice()).expect("the detail is valid");
    let listing = wire::ListServicesResponse {
        services: Vec::from_iter(detail.row),
        index: 1,
    };
    listing.encode_to_vec()
}

/// Returns the stack's only revision, which was deployed from a dirty tree at [`COMMIT`].
fn committed() -> StackRevision {
    StackRevision {
        commit: Some(GitCommit {
            id: COMMIT.to_owned(),
            is_dirty: true,
        }),
        ..revision(2, 2)
    }
}

fn current_level() -> Vec<u8> {
    let status = wire::ClusterStatus {
        level: shoal_proto::level::CURRENT.into(),
        ..wire::ClusterStatus::default()
    };
    status.encode_to_vec()
}

/// Runs a command in a project. With `written`, the stack has the service of [`uploaded_service`].
async fn run_in(file: &str, args: &str, written: Option<&'static str>) -> (TempDir, Output) {
    let (folder, child) = start_in(project(file), args, move |method| match (method, written) {
        ("DeployStack", _) => Ok(deployed_network()),
        ("GetClusterStatus", _) => Ok(current_level()),
        ("GetStack", _) => Ok(stack(&[committed()])),
        ("GetStackRevision", _) => {
            let detail = wire::StackRevisionDetail {
                revision: Some((&committed()).into()),
                ..wire::StackRevisionDetail::default()
            };
            Ok(detail.encode_to_vec())
        }
        ("ListServices", Some(written)) => Ok(uploaded_listing(written)),
        ("GetService", Some(written)) => Ok(uploaded_service(written)),
        _ => Ok(Vec::new()),
    });
    (folder, wait_for_exit(child).await)
}

fn last_deploy(folder: &TempDir) -> wire::DeployStackRequest {
    let request = std::fs::read(folder.path().join("DeployStack")).expect("the stack was submitted");
    wire::DeployStackRequest::decode(request.as_slice()).expect("the request is valid")
}

pub(super) fn submitted_images(folder: &TempDir) -> Vec<String> {
    let spec = last_deploy(folder).spec.expect("the request has a spec");
    let services = StackSpec::try_from(spec).expect("the spec is valid").services;
    Vec::from_iter(
        services
            .iter()
            .map(|service| service.template.container.image_reference()),
    )
}

#[tokio::test]
async fn commands_without_a_build_keep_the_images_that_run() {
    let all = [UPLOADED, "postgres", UPLOADED];
    for (args, expected) in [
        ("deploy --detach", &all[..]),
        ("deploy --dry-run", &all[..]),
        ("deploy --dry-run --build", &all[..]),
        ("stack diff", &all[..]),
        ("deploy --detach db", &all[1..2]),
        ("deploy --detach worker", &all[2..]),
    ] {
        let (folder, output) = run_in(UNNAMED, &format!("{args} --pull never"), Some("shop-api")).await;
        assert_exit(&output, 0, "");
        assert_eq!(submitted_images(&folder), expected, "{args}");
    }
}

#[tokio::test]
async fn a_named_upload_is_kept_until_the_file_names_another_image() {
    for (image, message, expected) in [
        ("shop-api", "shop_api keeps the image", UPLOADED),
        ("shop-api:2", "is ignored without --build", "shop-api:2"),
    ] {
        // Only a build would reject `privileged`.
        let file = format!("api: {{image: '{image}', build: {{privileged: true}}}}");
        let (folder, output) = run_in(&file, "deploy --detach --pull never", Some("shop-api")).await;
        assert_exit(&output, 0, message);
        assert_eq!(submitted_images(&folder), [expected]);
    }
}

#[tokio::test]
async fn a_service_that_was_never_built_needs_a_build_to_be_deployed() {
    for (args, written, code, message) in [
        ("deploy", None, USAGE, "deploy with --build"),
        ("deploy", Some("nginx"), USAGE, "deploy with --build"),
        ("deploy --dry-run", None, USAGE, "deploy with --build"),
        ("deploy --dry-run --build", None, 0, "is not built for a plan"),
        ("stack diff", None, 0, "is not built for a plan"),
    ] {
        let (folder, output) = run_in(UNNAMED, &format!("{args} --pull never"), written).await;
        assert_exit(&output, code, message);
        assert_eq!(folder.path().join("DeployStack").exists(), code == 0, "{args}");
    }
}

#[tokio::test]
async fn a_missing_grant_is_found_before_the_first_build() {
    let (folder, child) = start_in(
        project("api: {build: ./missing}"),
        "deploy --build --on-failure rollback",
        |method| match method {
            "DeployStack" => Err(Status::permission_denied("shop_api needs a grant")),
            _ => Ok(Vec::new()),
        },
    );
    let text = assert_exit(&wait_for_exit(child).await, DENIED, "shop_api needs a grant");
    assert!(!text.contains("building"), "{text}");
    let request = last_deploy(&folder);
    assert!(request.dry_run);
    // The rights for an automatic rollback are checked too.
    assert!(request.spec.is_some_and(|spec| spec.on_failure.is_some()));
}

#[tokio::test]
async fn a_deploy_that_releases_no_build_keeps_the_commit() {
    for args in ["deploy --detach --pull never", "deploy --detach --pull never db"] {
        let (folder, output) = run_in(UNNAMED, args, Some("shop-api")).await;
        assert_exit(&output, 0, "");
        let commit = last_deploy(&folder).commit.expect("the request has a commit");
        assert_eq!((commit.id.as_str(), commit.dirty), (COMMIT, true));
    }
    let (_folder, output) = run_in(UNNAMED, "stack history shop", Some("shop-api")).await;
    assert_exit(&output, 0, "c0ffee012345-dirty");
}

/// Deploys the stack `production` with the images of `shop`.
const PROMOTE: &str = "deploy --detach --pull never -p production --images-from shop";

#[tokio::test]
async fn a_deploy_takes_the_images_and_the_commit_of_another_stack() {
    let file = "api: {build: .}, worker: {image: production-api}, db: {image: postgres}";
    let (folder, output) = run_in(file, PROMOTE, Some("shop-api")).await;
    assert_exit(&output, 0, "has no service for production_db");
    assert_eq!(submitted_images(&folder), [UPLOADED, "postgres", UPLOADED]);
    let request = last_deploy(&folder);
    assert_eq!(request.commit.expect("the request has a commit").id, COMMIT);
    let spec = StackSpec::try_from(request.spec.expect("the request has a spec")).expect("the spec is valid");
    let container = &spec.services[0].template.container;
    assert!(container.is_uploaded());
    assert_eq!(container.labels[IMAGE_SOURCE_LABEL], "shop");
}

#[tokio::test]
async fn a_deploy_that_cannot_take_the_images_is_refused() {
    for (file, message) in [
        ("api: {image: nginx}", "names the image nginx, but shop_api runs"),
        ("web: {build: .}", "has no service for production_web"),
        ("web: {image: nginx}", "has no image for these services"),
    ] {
        let (folder, output) = run_in(file, PROMOTE, Some("shop-api")).await;
        assert_exit(&output, FAILURE, message);
        assert!(!folder.path().join("DeployStack").exists(), "{file}");
    }
    let operator = wire::Operator {
        stacks: vec!["production".to_owned()],
        ..wire::Operator::default()
    };
    let (_folder, child) = start_in(project("api: {build: .}"), PROMOTE, move |method| match method {
        "GetStack" => Ok(stack(&[committed()])),
        "ListServices" => Ok(services()),
        "GetService" => Ok(uploaded_service("shop-api")),
        "WhoAmI" => Ok(operator.encode_to_vec()),
        _ => Ok(Vec::new()),
    });
    assert_exit(
        &wait_for_exit(child).await,
        DENIED,
        "needs the deployer role for stack shop",
    );
}

//! Tests of image pulls from a real registry with basic authentication, including the registry's error
//! messages.
//!
//! A `TestNode` is an agent on the tests' shared Engine (a `Bed`), and its number only gives it a cluster id
//! of its own.

use std::sync::OnceLock;
use std::time::{Duration, Instant};

use shoal_agent::engine::{Engine as _, RegistryCredentials};
use shoal_agent::task::assignments::AssignedTask;
use shoal_proto::object::image::ImagePin;
use shoal_proto::object::task::{Fault, TaskState};
use shoal_proto::spec::container::PullPolicy;

use crate::bed::{Bed, IMAGE, TIMEOUT, block_on, shared, shell_with};
use crate::node::TestNode;

const REGISTRY: &str = "127.0.0.1:5000";
const USER: &str = "reader";
/// Its standard base64 contains `+` and `/`, which the Engine does not accept.
const PASSWORD: &str = "made~~~up???";
/// The bcrypt hash of `PASSWORD`, for the registry's htpasswd file.
const HASH: &str = "$2b$04$BJkUqFn3eQ1YUc26ZMQM8.H34H/RMeQlqEATp5AdYrV1.Mp8DTrte";

/// Starts a registry next to the shared Engine, once. It holds one image, under a name that the Engine does
/// not have locally.
fn registry() -> &'static Bed {
    static STARTED: OnceLock<()> = OnceLock::new();
    let bed = shared();
    STARTED.get_or_init(|| {
        let dir = bed.dir.display();
        std::fs::write(bed.dir.join("htpasswd"), format!("{USER}:{HASH}\n")).expect("users");
        let config = format!(
            "version: 0.1\nstorage:\n  filesystem:\n    rootdirectory: {dir}/registry\nhttp:\n  addr: {REGISTRY}\n\
             auth:\n  htpasswd:\n    realm: bed\n    path: {dir}/htpasswd\n"
        );
        std::fs::write(bed.dir.join("registry.yml"), config).expect("config");
        bed.send_command("registry");
        push(bed);
    });
    bed
}

/// Waits for the registry, pushes the test image to it as tag `1`, and removes that name from the Engine.
fn push(bed: &Bed) {
    let config = bed.dir.join("client").display().to_string();
    let login = ["--config", &config, "login", "-u", USER, "-p", PASSWORD, REGISTRY];
    let deadline = Instant::now() + TIMEOUT;
    while let Err(message) = bed.try_docker(&login) {
        assert!(Instant::now() < deadline, "the registry did not start: {message}");
        std::thread::sleep(Duration::from_millis(50));
    }
    let name = image("1");
    bed.docker(&["tag", IMAGE, &name]);
    bed.docker(&["--config", &config, "push", &name]);
    bed.docker(&["rmi", &name]);
}

fn image(tag: &str) -> String {
    format!("{REGISTRY}/team/app:{tag}")
}

/// Returns a task that runs this tag of the registry's image, with credentials if there is a password.
fn task(tag: &str, password: Option<&str>) -> AssignedTask {
    let mut task = shell_with("exec sleep 600", |t| {
        t.container.image = image(tag);
        t.container.stop_grace_ms = Some(0);
    });
    task.credentials
        .extend(password.map(|password| RegistryCredentials {
            host: REGISTRY.to_owned(),
            username: USER.to_owned(),
            password: password.to_owned(),
        }));
    task
}

/// Selects the expected error by the Engine's image store. containerd sends `HEAD` requests, and their
/// responses have no error message.
fn by_store<'a>(bed: &Bed, classic: &'a str, containerd: &'a str) -> &'a str {
    let status = bed.docker(&["info", "-f", "{{.DriverStatus}}"]);
    if status.contains("io.containerd.snapshotter") {
        containerd
    } else {
        classic
    }
}

/// Assigns the task, and asserts that it is rejected with a pull error that contains `message`.
fn assert_pull_fails(node: &mut TestNode<'_>, task: &AssignedTask, message: &str) {
    node.assign(&[task]);
    let ended = node.wait_for_terminal(task.task);
    assert_eq!((ended.state, ended.fault), (TaskState::Rejected, Fault::Own));
    let expected = format!("failed to pull {}: ", task.template.container.image);
    assert!(
        ended.message.starts_with(&expected) && ended.message.contains(message),
        "{message:?}: {}",
        ended.message
    );
}

#[test]
fn private_registry_requires_valid_credentials() {
    let mut node = TestNode::new(registry(), 110);
    let node = &mut node;
    assert_pull_fails(node, &task("1", None), "no basic auth credentials");
    let unauthorized = by_store(
        node.bed,
        "unauthorized: authentication required",
        "401 Unauthorized",
    );
    assert_pull_fails(node, &task("1", Some("wrong")), unauthorized);
    let absent = by_store(node.bed, "manifest unknown", "not found");
    assert_pull_fails(node, &task("absent", Some(PASSWORD)), absent);
    let authorized = task("1", Some(PASSWORD));
    node.run(&authorized);
    let seen = block_on(
        node.bed
            .engine
            .resolve(&image("1"), authorized.credentials.first()),
    )
    .expect("resolve");
    assert!(seen.digest.starts_with("sha256:"), "{seen:?}");
    let error =
        block_on(node.bed.engine.resolve(&image("1"), None)).expect_err("an anonymous request is rejected");
    assert!(error.to_string().contains("no basic auth credentials"), "{error}");
    // The image is now present, so the registry is contacted only if the pull policy is `Always`.
    node.run(&task("1", None));
    let mut always = task("1", None);
    std::sync::Arc::make_mut(&mut always.template).container.pull = PullPolicy::Always;
    assert_pull_fails(node, &always, "no basic auth credentials");
}

#[test]
fn pulls_an_image_by_its_digest_with_credentials() {
    let mut node = TestNode::new(registry(), 111);
    let authorized = task("1", Some(PASSWORD));
    let digest = block_on(
        node.bed
            .engine
            .resolve(&image("1"), authorized.credentials.first()),
    )
    .expect("resolve")
    .digest;
    let mut pinned = task("1", Some(PASSWORD));
    std::sync::Arc::make_mut(&mut pinned.template)
        .container
        .image_digest = Some(digest.clone());
    let container = node.run(&pinned);
    let used = node
        .bed
        .docker(&["inspect", "-f", "{{.Config.Image}}", &container]);
    assert_eq!(used, format!("{REGISTRY}/team/app@{digest}"));
}

#[test]
fn does_not_pull_if_the_policy_is_never() {
    let mut node = TestNode::new(shared(), 112);
    let mut absent = task("never", Some(PASSWORD));
    std::sync::Arc::make_mut(&mut absent.template).container.pull = PullPolicy::Never;
    node.assign(&[&absent]);
    let message = node.wait_for_terminal(absent.task).message;
    assert_eq!(
        message,
        format!(
            "image {} is not on this node and its pull policy is never",
            image("never")
        )
    );
}

/// Waits until a container on the Engine's host network listens on a TCP port.
fn wait_for_listener(bed: &Bed, container: &str, port: u16) {
    // `/proc/net/tcp` has the port in hexadecimal, and `0A` is the listening state.
    let script = format!("cat /proc/net/tcp /proc/net/tcp6 | grep -q ':{port:04X} .* 0A '");
    let deadline = Instant::now() + TIMEOUT;
    while let Err(message) = bed.try_docker(&["exec", container, "sh", "-c", &script]) {
        assert!(
            Instant::now() < deadline,
            "{container} does not listen on {port}: {message}"
        );
        std::thread::sleep(Duration::from_millis(50));
    }
}

#[test]
fn reports_forbidden_and_unreachable_registry_errors() {
    let bed = shared();
    // The mock registry runs on the Engine's host network, where the Engine connects to registries.
    let body = r#"{"errors":[{"code":"DENIED","message":"your plan has ended"}]}"#;
    let head = r"HTTP/1.1 403 Forbidden\r\nContent-Type: application/json\r\nConnection: close\r\n\r\n";
    // Drain the request before closing. Closing with unread data would reset the connection and discard the
    // response.
    let script = format!("head -c 1 >/dev/null; printf '{head}%s' '{body}'; timeout 1 cat >/dev/null");
    let mut run = vec!["run", "-d", "--name", "forbidding", "--network", "host", IMAGE];
    run.extend(["nc", "-ll", "-p", "5403", "-e", "sh", "-c", &script]);
    bed.docker(&run);
    wait_for_listener(bed, "forbidding", 5403);
    let mut node = TestNode::new(bed, 113);
    let task_from = |host: &str| shell_with("true", |t| t.container.image = format!("{host}/team/app:1"));
    let forbidden = by_store(bed, "your plan has ended", "403 Forbidden");
    assert_pull_fails(&mut node, &task_from("127.0.0.1:5403"), forbidden);
    bed.docker(&["rm", "-f", "forbidding"]);
    assert_pull_fails(&mut node, &task_from("127.0.0.1:1"), "connection refused");
    assert_pull_fails(
        &mut node,
        &task_from("registry.invalid"),
        "lookup registry.invalid",
    );
}

#[test]
fn pinned_task_runs_its_image_after_the_tag_has_moved() {
    let (bed, tag) = (shared(), "shoal-test/moved:1");
    let mut node = TestNode::new(bed, 119);
    let of_tag = |image: &str, pinned: Option<&str>| {
        let mut task = shell_with("exec sleep 600", |t| {
            (t.container.image, t.container.pull) = (image.to_owned(), PullPolicy::Never);
            t.container.stop_grace_ms = Some(0);
        });
        task.image_pin = pinned.map(|id| ImagePin {
            ids: vec![id.to_owned()],
            is_required: true,
        });
        task
    };
    let base = node.run(&of_tag(IMAGE, None));
    let build = |version: &str| bed.docker(&["commit", "-c", &format!("ENV V={version}"), &base, tag]);
    let old = build("old").trim().to_owned();
    assert_ne!(build("new").trim(), old);
    let restored = of_tag(tag, Some(&old));
    let container = node.run(&restored);
    assert_eq!(
        bed.docker(&["exec", &container, "sh", "-c", "echo $V"]).trim(),
        "old"
    );
    assert_eq!(
        node.status(restored.task).and_then(|status| status.image_id),
        Some(old)
    );

    let lost = of_tag(tag, Some(&format!("sha256:{}", "0".repeat(64))));
    node.assign(&[&lost]);
    let ended = node.wait_for_terminal(lost.task);
    assert_eq!(ended.state, TaskState::Rejected);
    assert!(
        ended.message.contains("now names another image"),
        "{}",
        ended.message
    );
}

//! Tests the exact error messages that users see when a task cannot run on a real Engine.
//!
//! A `TestNode` is an agent on the tests' shared Engine, and its number only gives it a cluster id of its
//! own. Each task runs a script in a busybox image, after a closure has edited its settings `t`. A task ends
//! as `Rejected` if its container cannot be created, and as `Failed` if the start or the process fails.

use std::assert_matches;
use std::io::{Read as _, Write as _};
use std::os::unix::net::UnixListener;

use shoal_agent::engine::docker::DockerEngine;
use shoal_agent::engine::{Engine as _, EngineError};
use shoal_proto::object::service::{HostPort, TaskTemplate};
use shoal_proto::object::task::{Fault, TaskState};
use shoal_proto::spec::container::{Device, HealthCheck, LogDriver, Mount, MountKind};

use crate::bed::{IMAGE, block_on, shared, shell_with};
use crate::node::TestNode;

use TaskState::{Failed, Rejected};

/// Runs a task and asserts that it ends in `state`, by its own fault, with a message that contains `message`.
fn assert_fails(
    node: &mut TestNode<'_>,
    script: &str,
    change: impl FnOnce(&mut TaskTemplate),
    (state, message): (TaskState, &str),
) {
    let task = shell_with(script, change);
    node.assign(&[&task]);
    let ended = node.wait_for_terminal(task.task);
    assert!(ended.message.contains(message), "{message:?}: {}", ended.message);
    assert_eq!(
        (ended.state, ended.fault),
        (state, Fault::Own),
        "{}",
        ended.message
    );
}

fn with_command(command: &str) -> impl FnOnce(&mut TaskTemplate) {
    let command = command.to_owned();
    move |t| t.container.command = Some(vec![command])
}

fn with_mount(destination: &str, kind: MountKind) -> impl FnOnce(&mut TaskTemplate) {
    let (destination, read_only) = (destination.to_owned(), false);
    move |t| {
        t.container.mounts = vec![Mount {
            destination,
            read_only,
            kind,
        }];
    }
}

fn bind(source: &str) -> MountKind {
    MountKind::Bind {
        source: source.to_owned(),
        propagation: String::new(),
        create: false,
        recursion: Default::default(),
    }
}

#[test]
fn error_names_a_command_that_cannot_run() {
    let mut node = TestNode::new(shared(), 100);
    let mut assert_fails =
        |command, message| assert_fails(&mut node, "", with_command(command), (Failed, message));
    assert_fails(
        "/nope",
        "cannot run the command \"/nope\": stat /nope: no such file or directory",
    );
    assert_fails(
        "nope",
        "cannot run the command \"nope\": executable file not found in $PATH",
    );
    assert_fails(
        "/etc/passwd",
        "cannot run the command \"/etc/passwd\": permission denied",
    );
}

#[test]
fn reports_the_exit_code_signal_or_oom_kill() {
    let mut node = TestNode::new(shared(), 101);
    let node = &mut node;
    assert_fails(node, "exit 3", |_| {}, (Failed, "task: non-zero exit (3)"));
    let with_init = |t: &mut TaskTemplate| t.container.init = Some(true);
    assert_fails(
        node,
        "kill -SEGV $$; sleep 9",
        with_init,
        (Failed, "task: non-zero exit (139: SIGSEGV)"),
    );
    let small = |t: &mut TaskTemplate| t.resources.limits.memory_bytes = 16 << 20;
    let message = "killed: out of memory (its limit is 16 MiB)";
    assert_fails(node, "exec tail /dev/zero", small, (Failed, message));
    let message =
        "task: non-zero exit (4) after one of its processes was killed: out of memory (its limit is 16 MiB)";
    // The agent waits for a late `oom` event only after a SIGKILL exit, so this script must outlive the event.
    assert_fails(node, "tail /dev/zero; sleep 2; exit 4", small, (Failed, message));
}

#[test]
fn reports_the_last_output_of_a_failed_health_check() {
    let mut node = TestNode::new(shared(), 102);
    let mut assert_fails = |test: &[&str], message| {
        let check = HealthCheck {
            test: test.iter().map(|arg| (*arg).to_owned()).collect(),
            interval_ms: 200,
            timeout_ms: 1_000,
            retries: 1,
            ..HealthCheck::default()
        };
        assert_fails(
            &mut node,
            "exec sleep 60",
            |t| {
                t.container.health = Some(check);
                t.container.stop_grace_ms = Some(0);
            },
            (Failed, message),
        );
    };
    assert_fails(
        &["CMD-SHELL", "echo broken; exit 3"],
        "unhealthy container: check exited with code 3: broken",
    );
    assert_fails(
        &["CMD", "false"],
        "unhealthy container: check exited with code 1 and no output",
    );
    assert_fails(
        &["CMD-SHELL", "sleep 5"],
        "unhealthy container: check failed: Health check exceeded timeout (1s)",
    );
    assert_fails(
        &["CMD", "/nope"],
        "unhealthy container: check failed: cannot run the command \"/nope\": stat /nope: no such file",
    );
}

#[test]
fn create_error_names_the_offending_setting() {
    let mut node = TestNode::new(shared(), 103);
    let node = &mut node;
    let message = "bind source path does not exist: /nowhere/at/all";
    assert_fails(
        node,
        "",
        with_mount("/x", bind("/nowhere/at/all")),
        (Rejected, message),
    );
    let message = "error mounting \"/etc/hostname\" to rootfs at \"/etc\"";
    assert_fails(
        node,
        "",
        with_mount("/etc", bind("/etc/hostname")),
        (Failed, message),
    );
    let volume = MountKind::Volume {
        name: "driven".to_owned(),
        driver: "absent-driver".to_owned(),
        driver_options: [].into(),
        labels: [].into(),
        no_copy: false,
        subpath: String::new(),
    };
    let message = "create driven: error looking up volume plugin absent-driver";
    assert_fails(node, "", with_mount("/x", volume), (Rejected, message));
    let device = Device {
        host: "/dev/nope".to_owned(),
        container: String::new(),
        permissions: String::new(),
    };
    let with_device = |t: &mut TaskTemplate| t.container.devices = vec![device];
    assert_fails(
        node,
        "",
        with_device,
        (Failed, "custom device \"/dev/nope\": no such file"),
    );
    let user = |t: &mut TaskTemplate| t.container.user = Some("nobody-such".to_owned());
    assert_fails(node, "", user, (Failed, "unable to find user nobody-such"));
    let capability = |t: &mut TaskTemplate| t.container.cap_add = vec!["NOPE".to_owned()];
    assert_fails(
        node,
        "",
        capability,
        (Rejected, "unknown capability: \"CAP_NOPE\""),
    );
    let driver = LogDriver {
        name: "absent-logs".to_owned(),
        options: [].into(),
    };
    let logs = |t: &mut TaskTemplate| t.log_driver = Some(driver);
    assert_fails(node, "", logs, (Rejected, "logging plugin absent-logs"));
    let small = |t: &mut TaskTemplate| t.resources.limits.memory_bytes = 1 << 20;
    assert_fails(node, "", small, (Rejected, "Minimum memory limit allowed is 6MB"));
    let many = |t: &mut TaskTemplate| t.resources.limits.nano_cpus = 9_000_000_000_000;
    assert_fails(node, "", many, (Rejected, "of CPUs is from 0.01 to"));
}

#[test]
fn port_conflict_names_the_foreign_container() {
    let bed = shared();
    bed.docker(&[
        "run", "-d", "--name", "squatter", "-p", "8222:80", IMAGE, "sleep", "600",
    ]);
    let port = HostPort::tcp(8_222, 80);
    let mut node = TestNode::new(bed, 104);
    assert_fails(
        &mut node,
        "true",
        |t| t.host_ports = vec![port],
        (
            Failed,
            "port 8222/tcp of this node is taken by container squatter",
        ),
    );
    bed.docker(&["rm", "-f", "squatter"]);
}

/// A mock of Engine 19.03 that responds to every request with its version.
fn old_engine(listener: &UnixListener) {
    let version = "{\"Version\":\"19.03.15\",\"ApiVersion\":\"1.40\"}";
    for stream in listener.incoming() {
        let Ok(mut stream) = stream else { return };
        let mut request = [0; 4096];
        let _length = stream.read(&mut request).expect("a request");
        let response = format!(
            "HTTP/1.1 200 OK\r\nContent-Type: application/json\r\nContent-Length: {}\r\nConnection: close\r\n\r\n{version}",
            version.len()
        );
        stream
            .write_all(response.as_bytes())
            .expect("the response is written");
    }
}

#[test]
fn rejects_an_outdated_engine_and_names_its_version() {
    let dir = tempfile::tempdir().expect("directory");
    let socket = dir.path().join("docker.sock");
    let listener = UnixListener::bind(&socket).expect("socket");
    std::thread::spawn(move || old_engine(&listener));
    let engine = DockerEngine::new(&socket.to_string_lossy());
    let expected = "Docker Engine 19.03.15 (API 1.40) is too old: upgrade to API 1.41 (Docker 20.10) or newer, then \
                    restart shoal-agent";
    let errors = [
        block_on(engine.info()).map(drop).expect_err("too old"),
        block_on(engine.instance_id()).map(drop).expect_err("too old"),
    ];
    for error in errors {
        assert_matches!(error, EngineError::UnsupportedVersion { .. });
        assert_eq!(error.to_string(), expected);
    }
}

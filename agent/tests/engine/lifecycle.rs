//! Task lifecycle tests that run the full agent loop against a real Engine, including agent crashes and
//! Engine restarts.
//!
//! A `TestNode` is an agent without managers, and the number passed to `TestNode::new` only gives each test
//! its own cluster id. It uses the `shared()` Engine, or its own `Bed` if the test stops or freezes the
//! Engine. `shell(script)` is a task in slot 3 of the service `web`, in a busybox image with the user `user1`
//! (1001:1002).
//!
//! `Fault::Own` means that a task ended by itself, and `Fault::None` that the cause was external.

use shoal_agent::handle::ManagerCommand;
use shoal_proto::digest::Digest;
use shoal_proto::id::NetworkId;
use shoal_proto::object::network::{Network, NetworkSpec};
use shoal_proto::object::reason::Reason;
use shoal_proto::object::service::{NetworkTarget, TaskNetwork};
use shoal_proto::object::task::{DesiredState, Fault, TaskState};
use shoal_proto::spec::container::{ConfigUse, FileTarget, SecretUse};
use shoal_proto::spec::hook::Hook;
use shoal_proto::time::Timestamp;

use crate::bed::{Bed, IMAGE, shared, shell, shell_with};
use crate::node::{TestNode, version, with_desired};

/// The exit code of a container that SIGKILL has terminated.
const SIGKILL_EXIT_CODE: i64 = 137;

#[test]
fn adopts_a_task_after_an_agent_crash_and_stops_it_on_request() {
    let mut node = TestNode::new(shared(), 1);
    let task = shell("trap 'exit 0' TERM; while :; do sleep 0.1; done");
    let container = node.run(&task);
    let before = node.pid(&container);
    node.crash();
    node.wait_for_state(task.task, TaskState::Running);
    assert_eq!(node.pid(&container), before, "the container was not touched");
    node.assign(&[&with_desired(&task, DesiredState::Shutdown)]);
    let ended = node.wait_for_state(task.task, TaskState::Shutdown);
    assert_eq!((ended.exit_code, ended.fault), (Some(0), Fault::None));
    node.assign(&[&with_desired(&task, DesiredState::Remove)]);
    node.wait("container gone", || {
        !node.bed.docker(&["ps", "-aq", "--no-trunc"]).contains(&container)
    });
}

#[test]
fn hooks_run_after_the_start_and_before_the_stop() {
    let mut node = TestNode::new(shared(), 114);
    let hook = |user: &str, script: &str| Hook {
        argv: ["sh", "-c", script].map(str::to_owned).into(),
        env: vec!["WHO=hook".to_owned()],
        user: user.to_owned(),
        directory: "/tmp".to_owned(),
        privileged: false,
    };
    let task = shell_with("trap 'exit 0' TERM; while :; do sleep 0.1; done", |t| {
        let first = hook("", "echo $WHO $PWD > first");
        t.container.hooks.post_start = vec![first, hook("user1", "grep hook first && test $(id -u) = 1001")];
        t.container.hooks.pre_stop = vec![hook("", "echo bye > last")];
    });
    let container = node.run(&task);
    let file =
        |node: &TestNode, name: &str| node.bed.docker(&["cp", &format!("{container}:/tmp/{name}"), "-"]);
    assert!(file(&node, "first").contains("hook /tmp\n"));
    node.assign(&[&with_desired(&task, DesiredState::Shutdown)]);
    node.wait_for_state(task.task, TaskState::Shutdown);
    assert!(file(&node, "last").contains("bye\n"));
    // A failed `post_start` hook fails the task.
    let failing = shell_with("sleep 600", |t| {
        t.container.hooks.post_start = vec![hook("", "echo broken; exit 3")]
    });
    node.assign(&[&failing]);
    let ended = node.wait_for_state(failing.task, TaskState::Failed);
    assert!(
        ended.message.ends_with("exited with code 3: broken"),
        "{}",
        ended.message
    );
}

#[test]
fn reports_an_exit_that_happened_while_the_agent_was_down() {
    let mut node = TestNode::new(shared(), 2);
    let task = shell("while [ ! -e /tmp/end ]; do sleep 0.1; done; exit 9");
    let container = node.run(&task);
    node.kill();
    node.bed.docker(&["exec", &container, "touch", "/tmp/end"]);
    node.bed.docker(&["wait", &container]);
    node.start();
    let ended = node.wait_for_state(task.task, TaskState::Failed);
    assert_eq!((ended.exit_code, ended.fault), (Some(9), Fault::Own));
}

#[test]
fn manual_removal_is_not_the_tasks_fault() {
    let mut node = TestNode::new(shared(), 3);
    let task = shell("sleep 600");
    let container = node.run(&task);
    node.bed.docker(&["rm", "-f", &container]);
    let ended = node.wait_for_state(task.task, TaskState::Failed);
    assert!(
        // `docker rm -f` kills before it removes. If the removal is slow, the agent sees only the kill.
        ended.fault == Fault::None || ended.exit_code == Some(SIGKILL_EXIT_CODE),
        "{ended:?}"
    );
}

#[test]
fn failed_pull_rejects_the_task_with_the_registry_error() {
    let mut node = TestNode::new(shared(), 4);
    let task = shell_with("true", |t| t.container.image = "127.0.0.1:1/absent:1".to_owned());
    node.assign(&[&task]);
    let ended = node.wait_for_state(task.task, TaskState::Rejected);
    assert!(
        ended.message.contains("127.0.0.1:1/absent:1") && ended.message.contains("refused"),
        "{}",
        ended.message
    );
}

#[test]
fn mounts_secrets_and_configs_and_removes_them_with_the_task() {
    let mut node = TestNode::new(shared(), 5);
    let file = |path: &str, uid: &str, gid: &str, mode| FileTarget {
        path: path.to_owned(),
        uid: uid.to_owned(),
        gid: gid.to_owned(),
        mode,
    };
    // Print the secret, the owner and mode of both its files, the config, and whether the secret is writable.
    let script = "cat /run/secrets/key; stat -c ' %u:%g %a' /run/secrets/key; stat -c '%u:%g %a' /etc/named; cat /conf; \
                  echo x 2>/dev/null > /run/secrets/key || echo read-only; while :; do sleep 1; done";
    let mut task = shell_with(script, |t| {
        t.container.secrets = vec![
            SecretUse {
                name: "key".into(),
                secret: None,
                version: Some(version(1)),
                file: file("", "55", "66", 0o440),
                variable: None,
            },
            SecretUse {
                name: "key".into(),
                secret: None,
                version: Some(version(1)),
                file: file("/etc/named", "user1", "user1", 0o400),
                variable: None,
            },
        ];
        t.container.configs = vec![ConfigUse {
            name: "conf".into(),
            config: None,
            version: Some(version(2)),
            file: file("", "", "", 0o444),
        }];
        t.container.stop_grace_ms = Some(0);
    });
    // `TestNode` serves these two contents as the versions 1 and 2.
    task.contents.insert(version(1), Digest::of(b"s3cret"));
    task.contents.insert(version(2), Digest::of(b"conf=1\n"));
    let container = node.run(&task);
    let expected = "s3cret 55:66 440\n1001:1002 400\nconf=1\nread-only";
    node.wait("the script's complete output", || {
        node.bed.docker(&["logs", &container]).contains("read-only")
    });
    assert_eq!(node.bed.docker(&["logs", &container]), expected);
    // The files on the host survive an agent crash and are removed when the task stops.
    let dir = node.dir.path().join("secrets").join(task.task.to_string());
    assert!(dir.exists());
    node.crash();
    node.wait_for_state(task.task, TaskState::Running);
    assert!(dir.exists(), "an adopted task keeps its secrets");
    let read_secret = ["exec", &container, "cat", "/run/secrets/key"];
    assert_eq!(node.bed.docker(&read_secret), "s3cret");
    node.assign(&[&with_desired(&task, DesiredState::Shutdown)]);
    node.wait_for_state(task.task, TaskState::Shutdown);
    node.wait("secrets gone", || !dir.exists());
}

#[test]
fn engine_restart_is_not_the_tasks_fault() {
    let bed = Bed::new(&[]);
    let mut node = TestNode::new(&bed, 6);
    let task = shell("trap 'exit 0' TERM; while :; do sleep 0.1; done");
    let already_failed = shell("exit 4");
    node.assign(&[&task, &already_failed]);
    node.wait_for_state(task.task, TaskState::Running);
    node.wait_for_state(already_failed.task, TaskState::Failed);
    bed.send_command("stop");
    bed.send_command("start");
    let ended = node.wait_for_state(task.task, TaskState::Failed);
    assert_eq!(
        (ended.reason.as_deref(), ended.fault),
        (Some(&Reason::EngineRestarted), Fault::None)
    );
    let next = shell("sleep 600");
    node.assign(&[&task, &already_failed, &next]);
    node.wait_for_state(next.task, TaskState::Running);
    assert_eq!(
        node.status(already_failed.task).expect("known").exit_code,
        Some(4)
    );
}

#[test]
fn task_survives_an_engine_restart_with_live_restore() {
    let bed = Bed::new(&["--live-restore"]);
    let mut node = TestNode::new(&bed, 7);
    let task = shell("sleep 600");
    let container = node.run(&task);
    let before = node.pid(&container);
    bed.send_command("stop");
    node.wait("the Engine is reported unreachable", || {
        !node.handle().progress.borrow().engine_reachable
    });
    assert_eq!(
        node.wait_for_state(task.task, TaskState::Running).state,
        TaskState::Running
    );
    bed.send_command("start");
    node.wait("the Engine is reachable", || {
        node.handle().progress.borrow().engine_reachable
    });
    node.wait_for_state(task.task, TaskState::Running);
    assert_eq!(node.pid(&container), before);
    bed.docker(&["kill", &container]);
    let ended = node.wait_for_state(task.task, TaskState::Failed);
    assert_eq!(
        (ended.exit_code, ended.fault),
        (Some(SIGKILL_EXIT_CODE), Fault::Own),
        "{:?}",
        ended.reason
    );
}

#[test]
fn host_port_conflict_fails_the_task_and_names_the_owner() {
    let mut node = TestNode::new(shared(), 9);
    let port = |t: &mut shoal_proto::object::service::TaskTemplate| {
        t.host_ports = vec![shoal_proto::object::service::HostPort {
            protocol: shoal_proto::object::service::Protocol::Tcp,
            container_port: 80,
            published_port: 8_123,
            host_ip: None,
        }];
    };
    let (first, second) = (shell_with("sleep 600", port), shell_with("sleep 600", port));
    node.assign(&[&first]);
    node.wait_for_state(first.task, TaskState::Running);
    node.assign(&[&first, &second]);
    let ended = node.wait_for_state(second.task, TaskState::Failed);
    assert_eq!(ended.fault, Fault::Own);
    assert!(
        ended
            .message
            .starts_with("port 8123/tcp of this node is taken by container web.3."),
        "{}",
        ended.message
    );
}

#[test]
fn hung_engine_fails_no_task() {
    let bed = Bed::new(&[]);
    let mut node = TestNode::new(&bed, 8);
    let task = shell("sleep 600");
    node.assign(&[&task]);
    node.wait_for_state(task.task, TaskState::Running);
    // `hang` freezes the Engine with SIGSTOP, and `go` continues it.
    bed.send_command("hang");
    node.wait("the Engine is reported unreachable", || {
        !node.handle().progress.borrow().engine_reachable
    });
    assert_eq!(
        node.wait_for_state(task.task, TaskState::Running).state,
        TaskState::Running
    );
    bed.send_command("go");
    node.wait("the Engine is reachable", || {
        node.handle().progress.borrow().engine_reachable
    });
    node.wait_for_state(task.task, TaskState::Running);
}

#[test]
fn node_removal_deletes_only_cluster_resources() {
    let bed = shared();
    bed.docker(&["run", "-d", "--name", "neighbour", IMAGE, "sleep", "600"]);
    bed.docker(&["network", "create", "neighbours"]);
    let mut node = TestNode::new(bed, 10);
    let id = NetworkId::new(Timestamp::from_ms(77), 0);
    let spec = NetworkSpec {
        name: "leaving".to_owned(),
        driver: "overlay".to_owned(),
        ..NetworkSpec::default()
    };
    let task = shell_with("exec sleep 600", |t| {
        t.networks = vec![TaskNetwork::new(NetworkTarget::Cluster(id))];
        t.container.stop_grace_ms = Some(0);
    });
    node.networks = vec![Network::new(id, None, spec)];
    let container = node.run(&task);
    assert!(bed.docker(&["network", "ls"]).contains("leaving"));
    node.handle().send(ManagerCommand::RemoveAll { forced: false });
    node.wait("all cluster resources are removed", || {
        node.handle().progress.borrow().cleared
    });
    assert!(!bed.docker(&["ps", "-aq", "--no-trunc"]).contains(&container));
    assert!(!bed.docker(&["network", "ls"]).contains("leaving"));
    assert!(
        bed.docker(&["ps", "--format", "{{.Names}}"])
            .contains("neighbour")
    );
    assert!(bed.docker(&["network", "ls"]).contains("neighbours"));
    bed.docker(&["rm", "-f", "neighbour"]);
    bed.docker(&["network", "rm", "neighbours"]);
}

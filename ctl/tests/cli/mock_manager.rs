//! Runs the `shoal` binary against a mock manager and checks its exit codes and output.
//!
//! Each test passes a responder, which maps a gRPC method name to an encoded response. Empty bytes decode as
//! the default message. The canned responses describe a stack `shop` with one service, `shop_api`, that has
//! one task. `deployed_network` and `deployed_service` accept a deploy as stack revision 2. `revision(n, s)`
//! is stack revision `n`, deployed by `bob`, in which the service runs its own revision `s`.
#![cfg(unix)]

mod backup;
mod builds;
mod conflicts;
mod copies;
mod ingress;
mod lists;
mod local_data;
mod lookups;
mod messages;
mod names;
mod outcome;
mod project;
mod responses;
mod rollback;
mod round_trips;
mod server;
mod unpinned;
mod volumes;

use std::process::{Child, Command, Output, Stdio};
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, OnceLock};

use prost::Message as _;
use responses::{deployed_network, deployed_service, revision, services, stack, tasks};
use rustix::process::{Pid, Signal, kill_process};
use serde_json::{Value, json};
use server::{MockDaemon, MockManager};
use shoal_proto::id::{NodeId, RevisionId, ServiceId, TaskId};
use shoal_proto::object::Meta;
use shoal_proto::object::node::{Node, NodeDescription};
use shoal_proto::object::reason::Reason;
use shoal_proto::object::service::SlotKey;
use shoal_proto::object::stack::{DeployOutcome, DeployState, StackRevision};
use shoal_proto::object::task::{DesiredState, Task, TaskPlan, TaskState, TaskStatus};
use shoal_proto::time::Timestamp;
use shoal_proto::wire;
use shoal_proto::wire::watch_event::What;
use tokio::net::UnixListener;
use tokio_stream::wrappers::UnixListenerStream;
use tonic::Status;
use tonic::transport::Server;

// The exit codes of `shoal`, as defined in `src/exit.rs`.
const FAILURE: i32 = 1;
const USAGE: i32 = 2;
const ROLLED_BACK: i32 = 3;
const TIMED_OUT: i32 = 4;
const STALE_PLAN: i32 = 7;
const INTERRUPTED: i32 = 130;

/// Runs `shoal` to completion against a mock manager, in a directory with small Compose files.
async fn run<A>(args: &str, responder: A) -> Output
where
    A: Fn(&str) -> Result<Vec<u8>, Status> + Send + Sync + 'static,
{
    let (_folder, child) = start(args, responder);
    wait_for_exit(child).await
}

async fn wait_for_exit(child: Child) -> Output {
    let output = tokio::task::spawn_blocking(move || child.wait_with_output()).await;
    output
        .expect("the blocking task does not panic")
        .expect("the child process exits")
}

/// Spawns `shoal`. The mock manager shares the test's thread, so it does not respond until the test awaits.
fn start<A>(args: &str, responder: A) -> (tempfile::TempDir, Child)
where
    A: Fn(&str) -> Result<Vec<u8>, Status> + Send + Sync + 'static,
{
    let folder = tempfile::tempdir().expect("the temporary directory is created");
    let file = folder.path().join("compose.yaml");
    std::fs::write(file, "services: {web: {image: nginx}}").expect("a file is written");
    // `named.yaml` names its stack `old`, and `new.env` overrides that name with `new`.
    let named = "name: old\nx-shoal: {on_failure: rollback}\nservices: {web: {image: nginx}}";
    std::fs::write(folder.path().join("named.yaml"), named).expect("a file is written");
    std::fs::write(folder.path().join("new.env"), "COMPOSE_PROJECT_NAME=new").expect("a file is written");
    let routed = "services:\n  web:\n    image: nginx\n    x-shoal: {routes: ['shop.test:80']}";
    std::fs::write(folder.path().join("routed.yaml"), routed).expect("a file is written");
    start_in(folder, args, responder)
}

/// Like [`start`], in a directory that the test has prepared.
fn start_in<A>(folder: tempfile::TempDir, args: &str, responder: A) -> (tempfile::TempDir, Child)
where
    A: Fn(&str) -> Result<Vec<u8>, Status> + Send + Sync + 'static,
{
    let socket = folder.path().join("sock");
    let incoming = UnixListenerStream::new(UnixListener::bind(&socket).expect("the socket is free"));
    let manager = MockManager {
        responder: Arc::new(responder),
        requests_dir: folder.path().to_owned(),
    };
    tokio::spawn(
        Server::builder()
            .add_service(MockDaemon(manager.clone()))
            .add_service(manager)
            .serve_with_incoming(incoming),
    );
    let mut command = Command::new(env!("CARGO_BIN_EXE_shoal"));
    command
        .args(args.split(' '))
        .current_dir(folder.path())
        .env("SHOAL_HOST", format!("unix://{}", socket.display()))
        .stdin(Stdio::null())
        .stdout(Stdio::piped())
        .stderr(Stdio::piped());
    let child = command.spawn().expect("the program starts");
    (folder, child)
}

/// Parses standard output as JSON lines.
fn lines(output: &Output) -> Vec<Value> {
    let text = String::from_utf8_lossy(&output.stdout);
    let read = |line: &str| serde_json::from_str(line).unwrap_or_else(|_| panic!("invalid JSON: {line}"));
    text.lines().map(read).collect()
}

/// The arguments of a deploy of `shop` that prints JSON lines and waits for the outcome.
const DEPLOY: &str = "stack deploy --resolve-image never --format json --timeout 20s -c compose.yaml shop";

#[tokio::test]
async fn json_lists_each_change_and_the_outcome() {
    let output = run(DEPLOY, |method| match method {
        "DeployStack" => Ok(deployed_network()),
        "GetStack" => Ok(stack(&[revision(2, 2)])),
        _ => Ok(Vec::new()),
    });
    let output = output.await;
    let lines = lines(&output);
    let types: Vec<&Value> = lines.iter().map(|line| &line["Type"]).collect();
    assert_eq!(types, ["change", "accepted", "outcome"]);
    assert_eq!(lines[0]["Name"], "shop_default");
    assert_eq!(lines[0]["Action"], "created");
    assert_eq!(lines[1]["Revision"], 2);
    assert_eq!(lines[2]["ExitCode"], 0);
    assert_eq!(output.status.code(), Some(0));
}

#[tokio::test]
async fn json_reports_a_rejected_deploy() {
    let reject = |method: &str| match method {
        "DeployStack" => Err(Status::failed_precondition("port 80 is taken")),
        _ => Ok(Vec::new()),
    };
    let output = run(DEPLOY, reject).await;
    let actual = lines(&output);
    assert_eq!(actual.len(), 1);
    assert_eq!(actual[0]["Type"], "outcome");
    assert_eq!(actual[0]["Message"], "port 80 is taken");
    assert_eq!(output.status.code(), Some(FAILURE));

    let missing = "stack deploy --format json -c missing.yaml shop";
    let output = run(missing, reject).await;
    assert_eq!(lines(&output)[0]["ExitCode"], USAGE);
    assert_eq!(output.status.code(), Some(USAGE));
}

#[tokio::test]
async fn superseded_deploy_fails() {
    // Deploys stack revision 2. Revision 3 already follows it, and runs the service at `service_revision`.
    let deploy_followed_by = |service_revision: u128| {
        run(DEPLOY, move |method| match method {
            "DeployStack" => Ok(deployed_service("updated")),
            "GetStack" => Ok(stack(&[revision(2, 2), revision(3, service_revision)])),
            "ListServices" => Ok(services()),
            "ListTasks" => Ok(tasks(TaskState::Running)),
            _ => Ok(Vec::new()),
        })
    };
    let output = deploy_followed_by(3).await;
    let stderr = String::from_utf8_lossy(&output.stderr);
    assert!(
        stderr.contains("superseded by revision 3 (deployed by bob)"),
        "{stderr}"
    );
    assert_eq!(output.status.code(), Some(STALE_PLAN));
    // A later revision that leaves this service unchanged does not supersede the deployment.
    let output = deploy_followed_by(2).await;
    let stderr = String::from_utf8_lossy(&output.stderr);
    assert_eq!(output.status.code(), Some(0), "{stderr}");
}

#[tokio::test]
async fn warns_when_a_variable_renames_an_existing_stack() {
    let calls = AtomicUsize::new(0);
    let output = run(
        "stack diff --env-file new.env -c named.yaml --pull never",
        move |method| match method {
            // The stack named by the variable has no services, and the stack named in the file has one.
            "ListServices" if calls.fetch_add(1, Ordering::Relaxed) == 1 => Ok(services()),
            _ => Ok(Vec::new()),
        },
    );
    let output = output.await;
    let stderr = String::from_utf8_lossy(&output.stderr);
    assert!(
        stderr.contains("a new stack new, although stack old already exists"),
        "{stderr}"
    );
    assert_eq!(output.status.code(), Some(0), "{stderr}");
}

#[tokio::test]
async fn reports_a_rollback_despite_unhealthy_services() {
    assert_reports_the_rollback(DEPLOY, "updated", 1).await;
    assert_reports_the_rollback(DEPLOY, "unchanged", 0).await;
    assert_reports_the_rollback("stack wait --timeout 20s shop", "unchanged", 0).await;
}

/// The service's task runs in the first `healthy_listings` listings, and is unhealthy from then on.
async fn assert_reports_the_rollback(command: &str, change: &'static str, healthy_listings: usize) {
    let revision_in = |number: u64, state: DeployState| StackRevision {
        outcome: Some(DeployOutcome {
            state,
            since: Timestamp::ZERO,
            failure: None,
        }),
        ..revision(number, u128::from(number))
    };
    // The deploy, revision 2, has failed. Revision 3 is its automatic rollback to revision 1.
    let (failed, mut rollback) = (
        revision_in(2, DeployState::RolledBack),
        revision_in(3, DeployState::Converged),
    );
    rollback.restores = Some(1);
    let calls = AtomicUsize::new(0);
    let output = run(command, move |method| match method {
        "DeployStack" => Ok(deployed_service(change)),
        "GetStack" => Ok(stack(&[failed.clone(), rollback.clone()])),
        "ListServices" => Ok(services()),
        "ListTasks" if calls.fetch_add(1, Ordering::Relaxed) < healthy_listings => {
            Ok(tasks(TaskState::Running))
        }
        "ListTasks" => Ok(tasks(TaskState::Starting)),
        _ => Ok(Vec::new()),
    });
    let output = output.await;
    let stderr = String::from_utf8_lossy(&output.stderr);
    assert!(
        stderr.contains("stack shop was rolled back to stack revision 1"),
        "{stderr}"
    );
    assert_eq!(output.status.code(), Some(ROLLED_BACK), "{stderr}");
}

#[tokio::test]
async fn dry_runs_support_json() {
    let responder = |method: &str| match method {
        "DeployStack" | "RollbackStack" => Ok(deployed_network()),
        "GetStack" => Ok(stack(&[])),
        _ => Ok(Vec::new()),
    };
    let types =
        |output: &Output| -> Vec<Value> { lines(output).iter().map(|line| line["Type"].clone()).collect() };
    let rollback = run("stack rollback --dry-run --format json shop", responder).await;
    assert_eq!(types(&rollback), ["change", "outcome"]);
    let plan = run(&DEPLOY.replace("deploy", "deploy --dry-run"), responder).await;
    assert_eq!(types(&plan), ["change", "plan", "outcome"]);
    assert_eq!(lines(&plan)[1]["Revision"], 0, "the stack does not exist yet");
}

#[tokio::test]
async fn dry_runs_are_not_reported_as_accepted() {
    let outcome = async |args: &str| {
        let output = run(args, |_| Ok(Vec::new())).await;
        let lines = lines(&output);
        let types: Vec<String> = lines.iter().map(|line| line["Type"].to_string()).collect();
        (types.join(" "), lines.last().map(|line| line["Message"].clone()))
    };
    for (args, first) in [
        ("rebalance", "moves"),
        ("node update --availability drain h1", "simulation"),
    ] {
        let actual = outcome(&format!("{args} --dry-run --detach --format json")).await;
        assert_eq!(actual, (format!("{first:?} \"outcome\""), Some(json!(""))));
    }
    let rejected = run("rebalance --format json", |_| {
        Err(Status::failed_precondition("test error"))
    });
    assert_eq!(lines(&rejected.await)[0]["Message"], "test error");
}

#[tokio::test]
async fn json_reports_ctrl_c_before_the_wait_starts() {
    let pid = Arc::new(OnceLock::new());
    let child_pid = Arc::clone(&pid);
    let (_folder, child) = start(DEPLOY, move |method| match method {
        "DeployStack" => {
            let pid = *child_pid.get().expect("the child's pid is set");
            kill_process(pid, Signal::INT).expect("the child process is running");
            Ok(deployed_network())
        }
        _ => Ok(Vec::new()),
    });
    pid.set(Pid::from_child(&child))
        .expect("the pid is set only once");
    let output = wait_for_exit(child).await;
    let actual = lines(&output);
    assert_eq!(
        actual.last().expect("the output ends with an outcome")["ExitCode"],
        INTERRUPTED
    );
    assert_eq!(output.status.code(), Some(INTERRUPTED));
}

#[tokio::test]
async fn repeated_stack_rm_waits_for_remaining_tasks() {
    let service = ServiceId::new(Timestamp::ZERO, 1);
    let revision = RevisionId::new(Timestamp::ZERO, 1);
    let task = Task {
        id: TaskId::new(Timestamp::ZERO, 1),
        meta: Meta::default(),
        plan: TaskPlan::new(service, SlotKey::Number(1), revision, DesiredState::Remove),
        status: TaskStatus::default(),
    };
    let row = wire::TaskRow {
        task: Some((&task).into()),
        service_name: "shop_web".to_owned(),
        ..wire::TaskRow::default()
    };
    let tasks = wire::ListTasksResponse {
        tasks: vec![row],
        index: 1,
    };
    let tasks = tasks.encode_to_vec();
    let calls = AtomicUsize::new(0);
    let output = run("stack rm shop", move |method| match method {
        "GetStack" => Err(Status::not_found("no stack \"shop\" is known")),
        // The task is gone from the third request on.
        "ListTasks" if calls.fetch_add(1, Ordering::Relaxed) < 2 => Ok(tasks.clone()),
        _ => Ok(Vec::new()),
    });
    let output = output.await;
    let stderr = String::from_utf8_lossy(&output.stderr);
    assert!(stderr.contains("stack shop is already being removed"), "{stderr}");
    assert_eq!(output.status.code(), Some(0), "{stderr}");

    // Without remaining tasks, an unknown stack is an error.
    let unknown = |method: &str| match method {
        "GetStack" => Err(Status::not_found("no stack \"shop\" is known")),
        _ => Ok(Vec::new()),
    };
    assert_eq!(run("stack rm shop", unknown).await.status.code(), Some(FAILURE));
}

#[tokio::test]
async fn file_options_require_a_compose_file() {
    for (args, expected) in [
        ("stack pull --only web shop", "--only requires a Compose file"),
        ("stack pull --strict shop", "--strict requires a Compose file"),
        ("stack pull --pull always shop", "--compose-file"),
        ("stack diff --profile x shop", "--profile requires a Compose file"),
        ("stack diff --prune shop", "apply only to a file"),
        ("stack diff --pull always shop", "apply only to a file"),
    ] {
        let output = run(args, |_| Ok(Vec::new())).await;
        let stderr = String::from_utf8_lossy(&output.stderr);
        assert!(stderr.contains(expected), "{args}: {stderr}");
        assert_eq!(output.status.code(), Some(USAGE), "{args}");
    }
}

#[tokio::test]
async fn timeout_names_the_task_and_its_node_with_one_lookup() {
    // The task is pending because node h3 is down. Its reason holds only the id of the node.
    let mut node = Node {
        id: NodeId::new(Timestamp::ZERO, 7),
        meta: Meta::default(),
        plan: Default::default(),
        status: Default::default(),
    };
    node.status.description = Some(NodeDescription {
        hostname: "h3".to_owned(),
        ..NodeDescription::default()
    });
    let row = wire::NodeRow {
        node: Some((&node).into()),
        ..wire::NodeRow::default()
    };
    let nodes = wire::ListNodesResponse {
        nodes: vec![row],
        index: 1,
    };
    let nodes = nodes.encode_to_vec();
    let mut pending = wire::ListTasksResponse::decode(&*tasks(TaskState::Pending)).unwrap();
    let mut task = Task::try_from(pending.tasks[0].task.take().unwrap()).unwrap();
    task.plan.pending = Some(Box::new(Reason::NodeDown(node.id)));
    pending.tasks[0].task = Some((&task).into());

    // Deploy with a short timeout, and count the node listings.
    let lookups = Arc::new(AtomicUsize::new(0));
    let counter = Arc::clone(&lookups);
    let args = DEPLOY.replace("20s", "500ms");
    let output = run(&args, move |method| match method {
        "DeployStack" => Ok(deployed_service("updated")),
        "ListServices" => Ok(services()),
        "ListTasks" => Ok(pending.encode_to_vec()),
        "ListNodes" => {
            counter.fetch_add(1, Ordering::Relaxed);
            Ok(nodes.clone())
        }
        _ => Ok(Vec::new()),
    });
    let message = lines(&output.await).pop().unwrap()["Message"].to_string();
    let expected = "timed out waiting for shop_api.1 (pending: node h3 is down)";
    assert!(message.contains(expected), "{message}");
    assert_eq!(lookups.load(Ordering::Relaxed), 1);
}

#[tokio::test]
async fn stalled_deploy_honours_timeout_and_detach() {
    let outcome = async |args: &str| {
        let output = run(args, |method| match method {
            "DeployStack" => Ok(deployed_service("updated")),
            "GetStack" => Ok(stack(&[revision(2, 2)])),
            "ListServices" => Ok(services()),
            "ListTasks" => Ok(tasks(TaskState::Starting)),
            _ => Ok(Vec::new()),
        });
        let output = output.await;
        let last = lines(&output).pop().expect("the output ends with an outcome");
        (output.status.code(), last["Message"].to_string())
    };
    let (code, actual) = outcome(&DEPLOY.replace("20s", "100ms")).await;
    assert!(
        actual.contains("no progress for 100ms; the operation continues in the background"),
        "{actual}"
    );
    assert_eq!(code, Some(TIMED_OUT));
    let (code, actual) = outcome(&DEPLOY.replace("deploy", "deploy --detach")).await;
    assert!(
        actual.contains("accepted; not waiting for completion"),
        "{actual}"
    );
    assert_eq!(code, Some(0));
}

#[tokio::test]
async fn resumed_event_stream_reports_missed_events() {
    let event = |payload| wire::WatchEvent {
        index: 9,
        what: Some(payload),
        ..Default::default()
    };
    // `Resync` means that the manager no longer has the requested events. `Current` means that the stream has
    // caught up.
    let calls = AtomicUsize::new(0);
    let output = run(
        "events --after 5 --until 0s --format json",
        move |method| match method {
            "Watch" if calls.fetch_add(1, Ordering::Relaxed) == 0 => {
                Ok(event(What::Resync(true)).encode_to_vec())
            }
            "Watch" => Ok(event(What::Current(true)).encode_to_vec()),
            _ => Ok(Vec::new()),
        },
    );
    let output = output.await;
    assert_eq!(
        lines(&output),
        [json!({"Index": 9, "Type": "missed", "Action": "missed"})]
    );
    assert_eq!(output.status.code(), Some(0));
}

#[tokio::test]
async fn volume_inspect_prints_one_entry_per_node() {
    let row = |name: &str, node: &str| wire::VolumeRow {
        name: name.to_owned(),
        hostname: node.to_owned(),
        ..wire::VolumeRow::default()
    };
    let response = wire::ListVolumesResponse {
        volumes: vec![row("db", "h1"), row("db", "h2"), row("db2", "h2")],
        ..wire::ListVolumesResponse::default()
    };
    let response = response.encode_to_vec();
    let inspect = async |name: &str| {
        let response = response.clone();
        run(
            &format!("volume inspect -f {{{{.Node}}}} {name}"),
            move |method| match method {
                "ListVolumes" => Ok(response.clone()),
                _ => Ok(Vec::new()),
            },
        )
        .await
    };
    let output = inspect("db").await;
    assert_eq!(String::from_utf8_lossy(&output.stdout), "h1\nh2\n");
    assert_eq!(output.status.code(), Some(0));
    assert_eq!(
        inspect("d").await.status.code(),
        Some(FAILURE),
        "a prefix does not match a volume name"
    );
}

#[tokio::test]
async fn on_failure_flag_overrides_the_file() {
    // `named.yaml` sets `on_failure: rollback`.
    for (flag, expected) in [
        ("", wire::OnFailure::Rollback),
        ("--on-failure pause ", wire::OnFailure::Pause),
    ] {
        let args = format!("stack deploy {flag}--detach --resolve-image never -c named.yaml shop");
        let (folder, child) = start(&args, |method| match method {
            "DeployStack" => Ok(deployed_network()),
            _ => Ok(Vec::new()),
        });
        let output = wait_for_exit(child).await;
        assert_eq!(output.status.code(), Some(0), "{output:?}");
        let recorded =
            std::fs::read(folder.path().join("DeployStack")).expect("the deploy request was recorded");
        let request =
            wire::DeployStackRequest::decode(recorded.as_slice()).expect("the recorded request decodes");
        let spec = request.spec.expect("the request has a stack spec");
        assert_eq!(spec.on_failure, Some(i32::from(expected)), "{args}");
    }
}

#[tokio::test]
async fn stack_rm_volumes_requires_confirmation() {
    let volume = wire::VolumeRow {
        name: "shop_data".to_owned(),
        hostname: "h1".to_owned(),
        stack_name: "shop".to_owned(),
        ..wire::VolumeRow::default()
    };
    let volumes = wire::ListVolumesResponse {
        volumes: vec![volume],
        ..wire::ListVolumesResponse::default()
    };
    let volumes = volumes.encode_to_vec();
    for (args, code) in [
        ("stack rm --volumes shop", USAGE),
        ("stack rm --volumes --force shop", 0),
    ] {
        let volumes = volumes.clone();
        let (folder, child) = start(args, move |method| match method {
            "GetStack" => Ok(stack(&[revision(1, 1)])),
            "ListVolumes" => Ok(volumes.clone()),
            _ => Ok(Vec::new()),
        });
        let output = wait_for_exit(child).await;
        let stderr = String::from_utf8_lossy(&output.stderr);
        assert_eq!(output.status.code(), Some(code), "{stderr}");
        let is_reported = stderr.contains(
            "will be permanently deleted: volume shop_data on node h1: no terminal to confirm on; pass \
             --force",
        );
        assert_eq!(is_reported, code != 0, "{stderr}");
        for removal in ["RemoveStack", "RemoveVolume"] {
            assert_eq!(
                folder.path().join(removal).exists(),
                code == 0,
                "{args}: {removal}"
            );
        }
    }
}

#[tokio::test]
async fn stack_config_looks_up_no_digest_for_a_build_without_an_image() {
    let folder = tempfile::tempdir().unwrap();
    std::fs::write(
        folder.path().join("compose.yaml"),
        "name: shop\nservices: {web: {build: .}}",
    )
    .unwrap();
    let (folder, child) = start_in(folder, "stack config --resolve-image-digests", |_| Ok(Vec::new()));
    let output = wait_for_exit(child).await;
    assert_eq!(output.status.code(), Some(0), "{output:?}");
    assert!(!folder.path().join("ResolveImage").exists());
}

#[tokio::test]
async fn stack_config_resolves_image_digests() {
    for (option, prints_whole_file) in [("--lock-image-digests", false), ("--resolve-image-digests", true)] {
        let args = format!("stack config {option} -c named.yaml");
        let output = run(&args, |method| match method {
            "ResolveImage" => {
                let response = wire::ResolvedImage {
                    digest: "sha256:ab".to_owned(),
                    ..wire::ResolvedImage::default()
                };
                Ok(response.encode_to_vec())
            }
            _ => Ok(Vec::new()),
        });
        let output = output.await;
        let printed = String::from_utf8_lossy(&output.stdout);
        assert_eq!(output.status.code(), Some(0), "{output:?}");
        assert!(printed.contains("image: \"nginx@sha256:ab\"\n"), "{printed}");
        assert_eq!(printed.contains("name: old"), prints_whole_file, "{printed}");
    }
}

#[tokio::test]
async fn events_warn_only_if_some_of_the_requested_time_was_discarded() {
    // The manager has discarded the events up to 60 s after the Unix epoch.
    for (since, warns) in [("1970-01-01T00:00:01Z", true), ("1h", false)] {
        let first = wire::WatchEvent {
            what: Some(What::Current(true)),
            discarded_until_ms: 60_000,
            ..Default::default()
        };
        let calls = AtomicUsize::new(0);
        let output = run(
            &format!("events --since {since} --until 0s"),
            move |method| match method {
                "Watch" if calls.fetch_add(1, Ordering::Relaxed) == 0 => Ok(first.encode_to_vec()),
                _ => Ok(Vec::new()),
            },
        )
        .await;
        assert_eq!(
            String::from_utf8_lossy(&output.stderr).contains("are no longer kept"),
            warns,
            "{since}"
        );
    }
}

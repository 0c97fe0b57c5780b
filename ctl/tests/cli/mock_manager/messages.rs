//! Tests that messages state the numbers, the real outcome, the cause of an error and the next command.

use std::process::Output;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, OnceLock};

use prost::Message as _;
use rustix::process::{Pid, Signal, kill_process};
use serde_json::json;
use shoal_proto::digest::Digest;
use shoal_proto::id::{NodeId, RevisionId, ServiceId, TaskId};
use shoal_proto::object::Meta;
use shoal_proto::object::health::HealthState;
use shoal_proto::object::node::{Node, NodeDescription, NodeState};
use shoal_proto::object::service::{Revision, SchedulingMode, Service};
use shoal_proto::object::task::{DesiredState, Task, TaskState};
use shoal_proto::time::Timestamp;
use shoal_proto::wire;
use tonic::Status;

use super::responses::{deployed_service, revision, services, stack, tasks, template_with_secret};
use super::{lines, run, start, wait_for_exit};

const DEPLOY: &str = "stack deploy --resolve-image never -c compose.yaml shop";

/// Asserts that standard output or standard error contains `expected`.
#[track_caller]
fn assert_prints(output: &Output, expected: &str) {
    let text = String::from_utf8_lossy(&output.stdout) + String::from_utf8_lossy(&output.stderr);
    assert!(text.contains(expected), "{text}");
}

/// Returns the listing of the stack's service, after applying `edit` to the service.
fn services_with(edit: impl FnOnce(&mut Service)) -> Vec<u8> {
    let mut listing = wire::ListServicesResponse::decode(&*services()).expect("the listing is valid");
    let stored = listing.services[0].service.take().expect("the row has a service");
    let mut service = Service::try_from(stored).expect("the service is valid");
    edit(&mut service);
    listing.services[0].service = Some((&service).into());
    listing.encode_to_vec()
}

fn scaled_to(replicas: u64) -> Vec<u8> {
    services_with(|service| service.settings.mode = SchedulingMode::Replicated { replicas })
}

#[tokio::test]
async fn stack_commands_print_both_replica_counts_of_a_change() {
    for command in [DEPLOY, "stack rollback --settings shop", "stack start shop"] {
        let calls = AtomicUsize::new(0);
        let output = run(&format!("{command} --detach"), move |method| match method {
            "ListServices" if calls.fetch_add(1, Ordering::Relaxed) == 0 => Ok(scaled_to(3)),
            "ListServices" => Ok(scaled_to(1)),
            "GetStack" => Ok(stack(&[])),
            "DeployStack" | "RollbackStack" | "StopStack" => Ok(deployed_service("updated")),
            _ => Ok(Vec::new()),
        })
        .await;
        assert_prints(&output, "note: service shop_api: replicas 3 → 1\n");
    }
}

#[tokio::test]
async fn note_about_a_kept_replica_count_has_both_numbers() {
    for flag in ["--detach", "--dry-run"] {
        let mut response = wire::StackDeployed::decode(&*deployed_service("unchanged")).unwrap();
        response.changes[0].name = "shop_web".to_owned();
        response.changes[0].scaled_by = Some("bob".to_owned());
        let output = run(&format!("{DEPLOY} {flag}"), move |method| match method {
            "ListServices" => Ok(scaled_to(3)),
            "DeployStack" => Ok(response.encode_to_vec()),
            _ => Ok(Vec::new()),
        })
        .await;
        assert_prints(
            &output,
            "keeping 3 replicas (scaled by bob); the file's value, 1, has not changed",
        );
    }
}

/// Runs `node ls` for one node in `state`, from which the leader has had no heartbeat.
async fn list_silent_node(state: NodeState, health: Option<wire::Health>) -> Output {
    let mut node = Node {
        id: NodeId::new(Timestamp::ZERO, 1),
        meta: Meta::default(),
        plan: Default::default(),
        status: Default::default(),
    };
    node.status.state = state;
    node.status.description = Some(NodeDescription {
        hostname: "h1".to_owned(),
        ..Default::default()
    });
    let row = wire::NodeRow {
        node: Some((&node).into()),
        health,
        ..Default::default()
    };
    let nodes = vec![row];
    let listing = wire::ListNodesResponse { nodes, index: 1 }.encode_to_vec();
    run("node ls", move |_| Ok(listing.clone())).await
}

#[tokio::test]
async fn last_seen_is_unknown_without_a_heartbeat() {
    assert_prints(&list_silent_node(NodeState::Down, None).await, "   unknown\n");
}

#[tokio::test]
async fn locked_manager_is_not_advised_to_init() {
    for (state, advice, other) in [("locked", "unlock", "init"), ("waiting", "init", "unlock")] {
        let status = wire::LocalStatusResponse {
            state: state.to_owned(),
            ..Default::default()
        };
        let output = run("node ls", move |method| match method {
            "Status" => Ok(status.encode_to_vec()),
            _ => Err(Status::unimplemented("")),
        })
        .await;
        assert_prints(&output, &format!("`shoal-manager {advice}`"));
        assert!(!String::from_utf8_lossy(&output.stderr).contains(other));
    }
}

/// Responds as a manager whose deploy never finishes, and calls `on_watch` when the client starts to wait.
fn stuck_deploy(method: &str, on_watch: impl FnOnce()) -> Vec<u8> {
    match method {
        "DeployStack" => deployed_service("updated"),
        "ListServices" => services(),
        "ListTasks" => tasks(TaskState::Starting),
        "Watch" => {
            on_watch();
            Vec::new()
        }
        _ => Vec::new(),
    }
}

#[tokio::test]
async fn interrupted_deploy_names_stack_wait() {
    let pid = Arc::new(OnceLock::new());
    let child_pid = Arc::clone(&pid);
    let (_folder, child) = start(DEPLOY, move |method| {
        Ok(stuck_deploy(method, || {
            kill_process(*child_pid.get().unwrap(), Signal::INT).unwrap()
        }))
    });
    pid.set(Pid::from_child(&child)).unwrap();
    let output = wait_for_exit(child).await;
    assert_prints(&output, "interrupted; the operation continues in the background");
    assert_prints(&output, "run `shoal stack wait shop`");
}

#[test]
fn deploy_whose_manager_dies_reports_that_the_change_continues() {
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()
        .unwrap();
    let is_waiting = Arc::new(tokio::sync::Notify::new());
    let notify = Arc::clone(&is_waiting);
    let (_folder, child) = runtime.block_on(async {
        let started = start(DEPLOY, move |method| {
            Ok(stuck_deploy(method, || notify.notify_one()))
        });
        is_waiting.notified().await;
        started
    });
    // The manager and its connections end with the runtime.
    drop(runtime);
    let output = child.wait_with_output().unwrap();
    assert_prints(
        &output,
        "lost the connection to this host's manager: cannot connect",
    );
    assert_prints(&output, "The change is saved, and continues");
    assert_prints(&output, "run `shoal stack wait shop`");
    assert_eq!(output.status.code(), Some(6));
}

/// Returns the listing of the service after a completed rollback from its revision 2.
fn aborted_service() -> Vec<u8> {
    let id = |number| RevisionId::new(Timestamp::ZERO, number);
    let rollout = json!({
        "direction": "Rollback", "state": "Completed", "from": id(2), "to": id(3), "started_at": 0, "failed_slots": 0,
    });
    services_with(|service| {
        service.revision = id(3);
        service.rollout = Some(serde_json::from_value(rollout).expect("the rollout is valid"))
    })
}

/// Returns the revisions 0 to 3 of that service. The last is a copy of revision `restored`.
fn revisions_after_rollback_to(restored: u8) -> Vec<u8> {
    let revisions = [0, 1, 2, restored]
        .into_iter()
        .zip(0..)
        .map(|(version, number): (u8, u64)| {
            wire::Revision::from(&Revision {
                id: RevisionId::new(Timestamp::ZERO, number.into()),
                meta: Meta::default(),
                service: ServiceId::new(Timestamp::ZERO, 1),
                number,
                digest: Digest::of(&[version]),
                template: template_with_secret(1).into(),
            })
        });
    let revisions = revisions.collect();
    wire::ListRevisionsResponse { revisions }.encode_to_vec()
}

#[tokio::test]
async fn history_marks_the_revision_that_a_service_rollback_has_restored() {
    for (restored, running) in [(1, [false, true, false]), (0, [false, false, true])] {
        let output = run("stack history --format json shop", move |method| match method {
            "GetStack" => Ok(stack(&[revision(1, 0), revision(2, 1), revision(3, 2)])),
            "ListRevisions" => Ok(revisions_after_rollback_to(restored)),
            _ => Ok(aborted_service()),
        });
        let rows = lines(&output.await);
        assert_eq!(
            Vec::from_iter(rows.iter().map(|row| row["Running"].clone())),
            running
        );
    }
}

#[tokio::test]
async fn second_rollback_names_the_revision_that_it_brings_back() {
    let output = run("stack rollback --dry-run shop", |method| match method {
        "GetStack" => {
            let mut rollback = revision(3, 3);
            rollback.restores = Some(1);
            Ok(stack(&[revision(1, 1), revision(2, 2), rollback]))
        }
        _ => Ok(deployed_service("rolled back")),
    });
    assert_prints(
        &output.await,
        "brings back revision 2, which the rollback in revision 3",
    );
}

#[tokio::test]
async fn aborted_release_is_not_current_in_the_history() {
    let history = async |format: &str, changes_another_service: bool| {
        let mut aborted = revision(2, 2);
        let other = (
            ServiceId::new(Timestamp::ZERO, 9),
            RevisionId::new(Timestamp::ZERO, 9),
        );
        aborted.services.extend(changes_another_service.then_some(other));
        let stored = stack(&[revision(1, 1), aborted]);
        let responder = move |method: &str| match method {
            "GetStack" => Ok(stored.clone()),
            "ListRevisions" => Ok(revisions_after_rollback_to(1)),
            _ => Ok(aborted_service()),
        };
        run(&format!("stack history --format {format} shop"), responder).await
    };
    let last_words = |output: Output| -> Vec<String> {
        let text = String::from_utf8_lossy(&output.stdout);
        let rows = text.lines().skip(1);
        rows.filter_map(|row| Some(row.rsplit(' ').next()?.to_owned()))
            .collect()
    };
    assert_eq!(last_words(history("table", false).await), ["deployed", "current"]);
    assert_eq!(last_words(history("table", true).await), ["partly", "deployed"]);
    let rows = lines(&history("json", false).await);
    assert_eq!(
        [&rows[0]["Running"], &rows[1]["Running"], &rows[0]["Current"]],
        [false, true, true]
    );
}

#[tokio::test]
async fn abort_ends_with_its_outcome() {
    let written = wire::ControlReleaseResponse {
        warnings: Vec::new(),
        services: vec![ServiceId::new(Timestamp::ZERO, 1).to_string()],
    };
    let output = run("service abort shop_api", move |method| match method {
        "ControlServiceRelease" => Ok(written.encode_to_vec()),
        "ListServices" => Ok(aborted_service()),
        "ListTasks" => Ok(tasks(TaskState::Running)),
        _ => Ok(Vec::new()),
    })
    .await;
    let stderr = String::from_utf8_lossy(&output.stderr);
    let last = stderr.lines().last().unwrap();
    assert!(
        last.starts_with("aborted: the previous version has all traffic after "),
        "{stderr}"
    );
}

#[tokio::test]
async fn deploy_names_a_change_of_leader() {
    // The leader is h1 at the first check of the wait, and h2 later. The task runs after the second check.
    let (polls, checks) = (AtomicUsize::new(0), AtomicUsize::new(0));
    let output = run(DEPLOY, move |method| {
        Ok(match method {
            "GetClusterStatus" if polls.load(Ordering::Relaxed) > 0 => {
                let managers = vec![wire::ManagerStatus {
                    hostname: format!("h{}", checks.fetch_add(1, Ordering::Relaxed).min(1) + 1),
                    leader: true,
                    ..Default::default()
                }];
                wire::ClusterStatus {
                    managers,
                    ..Default::default()
                }
                .encode_to_vec()
            }
            "ListTasks" if checks.load(Ordering::Relaxed) > 1 => tasks(TaskState::Running),
            "GetStack" => stack(&[revision(2, 2)]),
            _ => {
                polls.fetch_add(usize::from(method == "ListTasks"), Ordering::Relaxed);
                stuck_deploy(method, || ())
            }
        })
    })
    .await;
    assert_prints(&output, "the leader changed from h1 to h2");
    assert_prints(&output, "\nconverged after ");
}

#[tokio::test]
async fn node_that_has_not_connected_to_the_leader_is_unconfirmed() {
    let health = HealthState::Unknown.with_reason("its agent has not connected", Timestamp::ZERO);
    assert_prints(
        &list_silent_node(NodeState::Ready, Some(health.into())).await,
        "ready (unconfirmed)",
    );
}

#[tokio::test]
async fn task_listing_starts_with_the_active_task_in_its_reported_state() {
    let mut listing = wire::ListTasksResponse::decode(&*tasks(TaskState::Assigned)).unwrap();
    let mut newer = listing.tasks[0].clone();
    let mut failed = Task::try_from(newer.task.unwrap()).unwrap();
    failed.id = TaskId::new(Timestamp::ZERO, 2);
    (failed.plan.desired, failed.status.state) = (DesiredState::Shutdown, TaskState::Failed);
    newer.task = Some((&failed).into());
    listing.tasks[0].progress = "starting: waiting for the health check".to_owned();
    listing.tasks.push(newer);
    let output = run("service ps --format json shop_api", move |method| match method {
        "ListServices" => Ok(Vec::new()),
        _ => Ok(listing.encode_to_vec()),
    })
    .await;
    let rows = lines(&output);
    assert_eq!(
        [&rows[0]["CurrentState"], &rows[1]["CurrentState"]],
        ["starting", "failed"]
    );
}

#[tokio::test]
async fn task_on_a_dead_node_is_unknown_in_templates() {
    let mut listing = wire::ListTasksResponse::decode(&*tasks(TaskState::Running)).unwrap();
    listing.tasks[0].unknown_since_ms = Some(1);
    let output = run(
        "service ps --format {{.CurrentState}} shop_api",
        move |method| match method {
            "ListServices" => Ok(Vec::new()),
            _ => Ok(listing.encode_to_vec()),
        },
    )
    .await;
    assert_eq!(String::from_utf8_lossy(&output.stdout), "unknown\n");
}

#[test]
fn bridge_driver_gets_a_note_that_strict_accepts() {
    let file = tempfile::NamedTempFile::new().unwrap();
    let text = "services: {web: {image: nginx}}\nnetworks: {default: {driver: bridge}}";
    std::fs::write(&file, text).unwrap();
    let mut check = std::process::Command::new(env!("CARGO_BIN_EXE_shoal"));
    let output = check
        .args(["stack", "check", "--strict", "shop", "-c"])
        .arg(file.path())
        .output()
        .unwrap();
    assert_prints(
        &output,
        "note: network default: with driver: bridge it still spans all nodes",
    );
    assert!(output.status.success());
}

#[tokio::test]
async fn logs_only_warn_about_removed_tasks() {
    let notice = wire::LogLine {
        missing: "any logs of removed tasks on h3 are omitted".to_owned(),
        of_removed_tasks: true,
        ..wire::LogLine::default()
    };
    let output = run("service logs shop_api", move |method| match method {
        "ReadServiceLogs" => Ok(notice.encode_to_vec()),
        _ => Ok(Vec::new()),
    })
    .await;
    assert_prints(&output, "removed tasks on h3");
    assert!(output.status.success());
}

#[tokio::test]
async fn logs_fail_if_a_stream_is_cut() {
    let notice = wire::LogLine {
        missing: "the output of task shop_api.1 is incomplete".to_owned(),
        incomplete: true,
        ..wire::LogLine::default()
    };
    let output = run("service logs shop_api", move |method| match method {
        "ReadServiceLogs" => Ok(notice.encode_to_vec()),
        _ => Ok(Vec::new()),
    })
    .await;
    assert_prints(&output, "task shop_api.1 is incomplete");
    assert_prints(&output, "the logs are incomplete");
    assert_eq!(output.status.code(), Some(super::FAILURE));
}

#[tokio::test]
async fn audit_until_a_date_includes_that_day() {
    for (time, length_ms) in [("2026-12-01", 86_399_999), ("2026-12-01T10:30", 0)] {
        let (folder, child) = start(
            &format!("audit --since {time} --until {time}"),
            |_| Ok(Vec::new()),
        );
        wait_for_exit(child).await;
        let query: wire::ListAuditRecordsRequest =
            super::backup::received(&folder, "ListAuditRecords").unwrap();
        assert_eq!(query.until_ms - query.since_ms, length_ms, "{time}");
    }
}

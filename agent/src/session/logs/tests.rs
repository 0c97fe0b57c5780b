//! Tests of log requests against the fake Engine.
//!
//! The agent responds with `Up::Open` and then one `Up::Log` for each line. The first argument of `chunk` and
//! `line` is `true` for stderr.

use std::assert_matches;
use std::sync::Arc;

use futures::StreamExt as _;
use shoal_proto::id::TaskId;
use shoal_proto::object::task::DesiredState;
use shoal_proto::wire::{self, bulk_up::Message as Up};
use tokio::sync::mpsc;

use super::{LINE_MAX, LineAssembler, NodeLogs, log_line, read, saved};
use crate::engine::fake::FakeEngine;
use crate::engine::{Engine, EngineError, LogChunk};
use crate::log_archive::LogArchive;
use crate::log_archive::tests::save;
use crate::session::bulk::Responder;
use crate::testing::{SimulatedNode, assigned, cluster, task_id};

/// Returns container output that was written one second after the epoch.
fn chunk(stderr: bool, text: &str) -> LogChunk {
    let bytes = bytes::Bytes::copy_from_slice(text.as_bytes());
    LogChunk {
        stderr,
        time: "1970-01-01T00:00:01Z".to_owned(),
        bytes,
    }
}

/// Returns the complete line that `chunk(stderr, text)` is expected to yield.
fn line(stderr: bool, text: &str) -> wire::LogLine {
    log_line(stderr, 1_000_000_000, text.into(), false)
}

#[test]
fn splits_a_long_line_and_marks_the_continuation() {
    let text = "x".repeat(2 * LINE_MAX);
    let parts = LineAssembler::default().push(chunk(false, &format!("{text}\n")));
    let continues: Vec<bool> = parts.iter().map(|line| line.goes_on).collect();
    assert_eq!(continues, [true, false]);
    let bytes: Vec<u8> = parts.into_iter().flat_map(|line| line.line).collect();
    assert_eq!(bytes, text.as_bytes());
}

#[test]
fn full_part_waits_for_the_next_byte_to_tell_whether_the_line_continues() {
    let full = "x".repeat(LINE_MAX);
    for (next, expected) in [
        ("\n\n", [(LINE_MAX, false), (0, false)]),
        ("y\n", [(LINE_MAX, true), (1, false)]),
    ] {
        let mut lines = LineAssembler::default();
        assert!(lines.push(chunk(false, &full)).is_empty());
        let parts = lines.push(chunk(false, next)).into_iter();
        assert_eq!(
            Vec::from_iter(parts.map(|part| (part.line.len(), part.goes_on))),
            expected
        );
    }
}

#[test]
fn assembles_lines_per_stream() {
    let mut lines = LineAssembler::default();
    assert!(lines.push(chunk(false, "he")).is_empty());
    assert_eq!(lines.push(chunk(true, "err\n")), vec![line(true, "err")]);
    assert_eq!(lines.push(chunk(false, "llo\nrest")), vec![line(false, "hello")]);
    assert_eq!(lines.finish(), vec![line(false, "rest")]);
}

/// Returns a stdout line with a timestamp `second` seconds after the epoch.
fn chunk_at(second: u64, text: &str) -> LogChunk {
    LogChunk {
        time: format!("1970-01-01T00:00:{second:02}Z"),
        ..chunk(false, &format!("{text}\n"))
    }
}

async fn read_logs(written: [Vec<LogChunk>; 2], options: wire::LogOptions) -> Vec<String> {
    read_with_archive(LogArchive::new("/nowhere".into()), written, options).await
}

/// Requests the logs of two tasks with the given output, of a third task that has no container, and of their
/// service's removed tasks. Reads through a channel of capacity one, like a slow manager, and returns the lines,
/// each after its label.
async fn read_with_archive(
    archive: LogArchive,
    written: [Vec<LogChunk>; 2],
    options: wire::LogOptions,
) -> Vec<String> {
    let mut node = SimulatedNode::new();
    node.assign(vec![
        assigned(1, DesiredState::Running),
        assigned(2, DesiredState::Running),
    ]);
    node.settle();
    for (task, lines) in (1..).zip(written) {
        let container = node.container_of(task);
        node.engine.write_log(&container, lines);
    }
    let engine: Arc<dyn Engine> = Arc::new(FakeEngine::new(node.engine));
    let params = wire::ReadLogs {
        task_ids: [1, 2, 3].map(|n| task_id(n).to_string()).to_vec(),
        options: Some(options),
        saved: vec![selector("")],
    };
    let (out, mut responses) = mpsc::channel(1);
    let reader = tokio::spawn(async move {
        read(
            node_logs(&engine, &archive),
            &Responder { out, request: 7 },
            params,
            task_name,
        )
        .await
    });
    let first = responses.recv().await.and_then(|up| up.message);
    assert_matches!(first, Some(Up::Open(_)));
    let mut lines = Vec::new();
    while let Some(Up::Log(line)) = responses.recv().await.and_then(|up| up.message) {
        assert_eq!(line.request, 7);
        lines.push(if line.missing.is_empty() {
            format!("{}{}", line.task_label, String::from_utf8_lossy(&line.line))
        } else {
            line.missing
        });
    }
    reader.await.expect("no panic").expect("the request succeeds");
    lines
}

/// Reads logs in which the lines `a` to `d` were written at seconds 1 to 4: `a` and `d` by the first task,
/// `b` and `c` by the second.
async fn read_sample_logs(options: wire::LogOptions) -> Vec<String> {
    let written = [
        vec![chunk_at(1, "a"), chunk_at(4, "d")],
        vec![chunk_at(2, "b"), chunk_at(3, "c")],
    ];
    read_logs(written, options).await
}

/// Selects the removed tasks in a slot of the tests' service.
fn selector(slot: &str) -> wire::SavedLogSelector {
    wire::SavedLogSelector {
        service_id: assigned(1, DesiredState::Running).service.to_string(),
        slot: slot.to_owned(),
    }
}

fn node_logs<'a>(engine: &'a Arc<dyn Engine>, archive: &'a LogArchive) -> NodeLogs<'a> {
    NodeLogs {
        engine,
        cluster: cluster(),
        archive,
    }
}

fn task_name(task: TaskId) -> String {
    format!("web.1.{task}")
}

/// Returns the notice for the third task. It precedes all log lines.
fn missing_notice() -> String {
    let reason = "it has no container on this node any more";
    format!("the output of task web.1.{} is missing: {reason}", task_id(3))
}

#[tokio::test]
async fn merges_tasks_by_time_and_reports_a_missing_task() {
    let all = read_sample_logs(wire::LogOptions::default()).await;
    assert_eq!(all, [missing_notice().as_str(), "a", "b", "c", "d"]);
}

#[tokio::test]
async fn keeps_large_logs_in_time_order() {
    let written = [
        vec![chunk_at(1, "older"); 3_000],
        vec![chunk_at(2, "newer"); 3_000],
    ];
    let all = read_logs(written, wire::LogOptions::default()).await;
    // The first line is the notice for the third task.
    assert_eq!(all.len(), 1 + 6_000);
    assert!(all[1..=3_000].iter().all(|line| line == "older"));
    assert!(all[3_001..].iter().all(|line| line == "newer"));
}

#[tokio::test]
async fn applies_tail_after_until() {
    // `tail` applies to each task: the last line of the first is `d`, and that of the second is `c`.
    let newest = wire::LogOptions {
        tail: Some(1),
        ..wire::LogOptions::default()
    };
    assert_eq!(
        read_sample_logs(newest).await,
        [missing_notice().as_str(), "c", "d"]
    );
    // `d` is after second 3, so the first task's last line in range is `a`.
    let until = wire::LogOptions {
        until_ns: 3_000_000_000,
        ..newest
    };
    assert_eq!(
        read_sample_logs(until).await,
        [missing_notice().as_str(), "a", "c"]
    );
}

#[tokio::test]
async fn skips_lines_before_since() {
    let since = wire::LogOptions {
        since_ns: 2_500_000_000,
        ..wire::LogOptions::default()
    };
    assert_eq!(
        read_sample_logs(since).await,
        [missing_notice().as_str(), "c", "d"]
    );
}

#[tokio::test]
async fn merges_each_saved_log_once_and_reports_the_lost_ones() {
    let dir = tempfile::tempdir().expect("directory");
    let archive = LogArchive::new(dir.path().to_owned());
    // Task 1 still has its container, the request names task 3, and the manager has forgotten task 4.
    save(&archive, 1, vec![chunk_at(1, "a")]).await;
    save(&archive, 3, vec![chunk_at(3, "c")]).await;
    save(&archive, 4, vec![chunk_at(2, " b"), chunk_at(4, " d")]).await;
    let service = assigned(1, DesiredState::Running).service;
    for (service, n) in [(service.to_string(), 5), (cluster().to_string(), 6)] {
        let lost = format!("{service}.{}.web.{n}.log", task_id(n));
        std::fs::write(dir.path().join(lost), "").expect("written");
    }
    let lost = "the output of 1 removed task is missing: it is still being saved, could not be saved, or was deleted to free disk space";
    let written = [vec![chunk_at(1, "a")], Vec::new()];
    let all = read_with_archive(archive.clone(), written.clone(), wire::LogOptions::default()).await;
    assert_eq!(all, [lost, "a", "stack_web.4 b", "c", "stack_web.4 d"]);
    let last_in_range = wire::LogOptions {
        tail: Some(1),
        until_ns: 2_000_000_000,
        ..wire::LogOptions::default()
    };
    let last = read_with_archive(archive, written, last_in_range).await;
    assert_eq!(last, [lost, "a", "stack_web.4 b"]);
}

#[tokio::test]
async fn slot_selects_only_its_own_saved_logs() {
    let dir = tempfile::tempdir().expect("directory");
    let archive = LogArchive::new(dir.path().to_owned());
    for n in [1, 2, 11] {
        save(&archive, n, vec![chunk_at(n, "")]).await;
    }
    let params = wire::ReadLogs {
        saved: vec![selector("1")],
        ..wire::ReadLogs::default()
    };
    let mut labels = String::new();
    for mut log in saved::of_services(&archive, &params).await {
        while let Some((_, line)) = log.next().await {
            labels.push_str(&line.expect("a line").task_label);
        }
    }
    assert_eq!(labels, "stack_web.1");
}

#[tokio::test]
async fn tail_reads_only_the_newest_saved_logs() {
    let dir = tempfile::tempdir().expect("directory");
    let archive = LogArchive::new(dir.path().to_owned());
    for n in 10..22 {
        save(&archive, n, vec![chunk_at(n, "")]).await;
    }
    let tail = wire::LogOptions {
        tail: Some(1),
        since_ns: 1,
        ..wire::LogOptions::default()
    };
    let all = read_with_archive(archive, [Vec::new(), Vec::new()], tail).await;
    // The two notices come first.
    assert_eq!((all.len(), all[2].as_str()), (12, "stack_web.12"));
    assert!(all.concat().contains("2 removed tasks is omitted"), "{all:?}");
}

#[tokio::test]
async fn tail_without_a_time_range_only_reports_that_saved_logs_exist() {
    let dir = tempfile::tempdir().expect("directory");
    let archive = LogArchive::new(dir.path().to_owned());
    let tail = wire::LogOptions {
        tail: Some(1),
        ..wire::LogOptions::default()
    };
    // The request names task 3, so its log is not omitted.
    save(&archive, 3, vec![chunk_at(3, "c")]).await;
    let all = read_with_archive(archive.clone(), [Vec::new(), Vec::new()], tail).await;
    assert_eq!(all, ["c"]);
    save(&archive, 4, vec![chunk_at(4, "d")]).await;
    let all = read_with_archive(archive, [Vec::new(), Vec::new()], tail).await;
    assert_eq!(all, ["the logs of removed tasks are omitted", "c"]);
}

#[tokio::test]
async fn unresponsive_engine_fails_the_request() {
    let mut node = SimulatedNode::new();
    node.engine.set_unreachable(true);
    let engine: Arc<dyn Engine> = Arc::new(FakeEngine::new(node.engine));
    let (out, _responses) = mpsc::channel(64);
    let archive = LogArchive::new("/nowhere".into());
    let params = wire::ReadLogs {
        task_ids: vec![task_id(1).to_string()],
        ..wire::ReadLogs::default()
    };
    let result = read(
        node_logs(&engine, &archive),
        &Responder { out, request: 7 },
        params,
        task_name,
    )
    .await;
    let unresponsive = EngineError::Unreachable(String::new()).to_string();
    assert!(
        result
            .expect_err("the Engine is unreachable")
            .to_string()
            .starts_with(&unresponsive)
    );
}

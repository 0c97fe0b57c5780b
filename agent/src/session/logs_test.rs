//! Tests of log requests against the fake Engine.

use std::sync::Arc;

use shoal_proto::task::DesiredState;
use shoal_proto::wire::{self, bulk_up::Message as Up};
use tokio::sync::mpsc;

use super::{LINE_MAX, Line, Lines, read};
use crate::engine::fake::FakeEngine;
use crate::engine::{Engine, EngineError, LogChunk};
use crate::testing::{Bench, assigned, cluster, task_id};

fn chunk(stderr: bool, text: &str) -> LogChunk {
    let bytes = bytes::Bytes::copy_from_slice(text.as_bytes());
    LogChunk {
        stderr,
        time: "1970-01-01T00:00:01Z".to_owned(),
        bytes,
    }
}

fn line(stderr: bool, text: &str) -> Line {
    Line {
        stderr,
        time_ns: 1_000_000_000,
        bytes: text.into(),
        goes_on: false,
    }
}

#[test]
fn a_line_that_is_too_long_comes_in_pieces_that_say_so() {
    let text = "x".repeat(2 * LINE_MAX);
    let taken = Lines::default().take(chunk(false, &format!("{text}\n")));
    let goes_on: Vec<bool> = taken.iter().map(|line| line.goes_on).collect();
    assert_eq!(goes_on, [true, false]);
    let bytes: Vec<u8> = taken.into_iter().flat_map(|line| line.bytes).collect();
    assert_eq!(bytes, text.as_bytes());
}

#[test]
fn pieces_become_lines_per_stream() {
    let mut lines = Lines::default();
    assert!(lines.take(chunk(false, "he")).is_empty());
    assert_eq!(lines.take(chunk(true, "err\n")), vec![line(true, "err")]);
    assert_eq!(lines.take(chunk(false, "llo\nrest")), vec![line(false, "hello")]);
    assert_eq!(lines.rest(), vec![line(false, "rest")]);
}

/// Returns a stdout line with a timestamp `second` seconds after the epoch.
fn at(second: u64, text: &str) -> LogChunk {
    LogChunk {
        time: format!("1970-01-01T00:00:{second:02}Z"),
        ..chunk(false, &format!("{text}\n"))
    }
}

/// Requests the logs of two tasks with the given output and of a third task that has no container. Reads
/// through a channel of capacity one, like a slow manager, and returns the lines.
async fn told_of(written: [Vec<LogChunk>; 2], options: wire::LogOptions) -> Vec<String> {
    let mut bench = Bench::new();
    bench.assign(vec![
        assigned(1, DesiredState::Running),
        assigned(2, DesiredState::Running),
    ]);
    bench.settle();
    for (task, lines) in (1..).zip(written) {
        let container = bench.container_of(task);
        bench.engine.write(&container, lines);
    }
    let engine: Arc<dyn Engine> = Arc::new(FakeEngine::new(bench.engine));
    let asked = wire::ReadLogs {
        task_ids: [1, 2, 3].map(|n| task_id(n).to_string()).to_vec(),
        options: Some(options),
    };
    let (out, mut heard) = mpsc::channel(1);
    let telling = tokio::spawn(async move { read(&engine, cluster(), &out, 7, asked).await });
    let first = heard.recv().await.and_then(|up| up.message);
    assert!(matches!(first, Some(Up::Open(_))));
    let mut lines = Vec::new();
    while let Some(Up::Log(line)) = heard.recv().await.and_then(|up| up.message) {
        assert_eq!(line.request, 7);
        lines.push(if line.missing.is_empty() {
            String::from_utf8(line.line).expect("text")
        } else {
            line.missing
        });
    }
    assert_eq!(telling.await.expect("no panic"), Ok(()));
    lines
}

async fn told(options: wire::LogOptions) -> Vec<String> {
    let written = [vec![at(1, "a"), at(4, "d")], vec![at(2, "b"), at(3, "c")]];
    told_of(written, options).await
}

fn gone() -> String {
    let why = "it has no container on this node any more";
    format!("the output of task {} is missing: {why}", task_id(3))
}

#[tokio::test]
async fn the_lines_of_several_tasks_come_by_time_and_a_task_that_is_gone_is_named() {
    let all = told(wire::LogOptions::default()).await;
    assert_eq!(all, [gone().as_str(), "a", "b", "c", "d"]);
}

#[tokio::test]
async fn three_thousand_lines_of_each_of_two_tasks_arrive_one_after_the_other() {
    let written = [vec![at(1, "older"); 3_000], vec![at(2, "newer"); 3_000]];
    let all = told_of(written, wire::LogOptions::default()).await;
    assert_eq!(all.len(), 1 + 6_000);
    assert!(all[1..=3_000].iter().all(|line| line == "older"));
    assert!(all[3_001..].iter().all(|line| line == "newer"));
}

#[tokio::test]
async fn the_newest_lines_are_counted_among_those_before_the_end_in_time() {
    let newest = wire::LogOptions {
        tail: Some(1),
        ..wire::LogOptions::default()
    };
    assert_eq!(told(newest).await, [gone().as_str(), "c", "d"]);
    let until = wire::LogOptions {
        until_ns: 3_000_000_000,
        ..newest
    };
    assert_eq!(told(until).await, [gone().as_str(), "a", "c"]);
}

#[tokio::test]
async fn only_lines_from_the_beginning_in_time_on_are_told() {
    let since = wire::LogOptions {
        since_ns: 2_500_000_000,
        ..wire::LogOptions::default()
    };
    assert_eq!(told(since).await, [gone().as_str(), "c", "d"]);
}

#[tokio::test]
async fn an_engine_that_does_not_answer_ends_the_request() {
    let mut bench = Bench::new();
    bench.engine.set_silent(true);
    let engine: Arc<dyn Engine> = Arc::new(FakeEngine::new(bench.engine));
    let (out, _heard) = mpsc::channel(64);
    let told = read(&engine, cluster(), &out, 7, wire::ReadLogs::default()).await;
    let silent = EngineError::Silent(String::new()).to_string();
    assert!(told.expect_err("nobody answers").starts_with(&silent));
}

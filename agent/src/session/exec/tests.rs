//! Tests of exec against the fake Engine, from the client's side of the connection.
//!
//! The fake Engine simulates three commands: `cat` echoes its input, `sleep` never exits, and `exit N` prints
//! `out` to stdout and `err` to stderr and exits with code N. The first exec has the id `x0`.
//!
//! `Up` is a response from the agent: `Open` confirms the start, each `Piece` is a chunk of output, and
//! `CommandEnd` has the exit code. To hang up a command is to terminate it with SIGHUP.

use std::assert_matches;
use std::sync::Arc;
use std::time::Duration;

use shoal_proto::object::task::DesiredState;
use shoal_proto::spec::command::{AttachMode, CommandSpec};
use shoal_proto::wire::{self, bulk_up::Message as Up};
use tokio::sync::mpsc;
use tokio::task::JoinHandle;

use super::{Responder, run_command};
use crate::engine::Engine;
use crate::engine::fake::FakeEngine;
use crate::session::bulk::BulkInput;
use crate::testing::{SimulatedNode, assigned};

/// A command in progress, with the client's ends of its input and response channels.
struct ExecFixture {
    engine: FakeEngine,
    input: mpsc::Sender<BulkInput>,
    responses: mpsc::Receiver<wire::BulkUp>,
    running: JoinHandle<anyhow::Result<()>>,
}

/// Starts the command `args` in the container of a running task.
fn start_exec(args: &[&str], attach: AttachMode) -> ExecFixture {
    let mut node = SimulatedNode::new();
    node.assign(vec![assigned(1, DesiredState::Running)]);
    node.settle();
    let container = node.container_of(1);
    let engine = FakeEngine::new(node.engine);
    let (input, input_rx) = mpsc::channel(1);
    let (out, responses) = mpsc::channel(1);
    let command = CommandSpec {
        argv: args.iter().map(|arg| (*arg).to_owned()).collect(),
        attach,
        ..CommandSpec::default()
    };
    let shared_engine: Arc<dyn Engine> = Arc::new(engine.clone());
    let running = tokio::spawn(async move {
        let responder = Responder { out, request: 1 };
        run_command(&shared_engine, &container, &command, &responder, input_rx).await
    });
    ExecFixture {
        engine,
        input,
        responses,
        running,
    }
}

impl ExecFixture {
    /// Returns the next response, or `None` once the request has ended.
    async fn next(&mut self) -> Option<Up> {
        let next = tokio::time::timeout(Duration::from_secs(30), self.responses.recv()).await;
        next.expect("a response").and_then(|up| up.message)
    }

    /// Waits until the fake Engine has recorded the call `expected`.
    async fn wait_for_call(&self, expected: &str) {
        let is_called = || {
            self.engine
                .with(|core| core.calls.iter().any(|call| call == expected))
        };
        let poll = async {
            while !is_called() {
                tokio::time::sleep(Duration::from_millis(5)).await;
            }
        };
        let result = tokio::time::timeout(Duration::from_secs(30), poll).await;
        result.unwrap_or_else(|_| panic!("timed out waiting for the call {expected}"));
    }
}

#[tokio::test]
async fn streams_a_megabyte_through_small_buffers() {
    let mut exec = start_exec(&["cat"], AttachMode::InputAndOutput);
    assert_matches!(exec.next().await, Some(Up::Open(_)));
    let sent: Vec<u8> = (0..1_000_000_u32).map(|n| (n % 251) as u8).collect();
    let (input, payload) = (exec.input.clone(), sent.clone());
    tokio::spawn(async move {
        for chunk in payload.chunks(60_000) {
            input
                .send(BulkInput::Chunk(chunk.to_vec()))
                .await
                .expect("the input channel is open");
        }
        input
            .send(BulkInput::End)
            .await
            .expect("the input channel is open");
    });
    let mut received = Vec::new();
    let end = loop {
        match exec.next().await.expect("more") {
            Up::Piece(chunk) => received.extend(chunk.bytes),
            other => break other,
        }
    };
    assert_matches!(end, Up::CommandEnd(end) if end.exit_code == 0);
    assert!(received == sent, "received {} bytes", received.len());
}

#[tokio::test]
async fn separates_stdout_and_stderr_and_sends_the_exit_code_last() {
    let mut exec = start_exec(&["exit", "42"], AttachMode::Output);
    assert_matches!(exec.next().await, Some(Up::Open(_)));
    for (stderr, bytes) in [(false, b"out\n"), (true, b"err\n")] {
        let Some(Up::Piece(chunk)) = exec.next().await else {
            panic!("expected an output chunk");
        };
        assert_eq!((chunk.stderr, chunk.bytes.as_slice()), (stderr, bytes.as_slice()));
    }
    assert_matches!(exec.next().await, Some(Up::CommandEnd(end)) if end.exit_code == 42);
    exec.running
        .await
        .expect("no panic")
        .expect("the request succeeds");
    let hung_up = |call: &String| call.starts_with("hang up");
    assert!(!exec.engine.with(|core| core.calls.iter().any(hung_up)));
}

#[tokio::test]
async fn hangs_up_when_the_client_disconnects() {
    let mut exec = start_exec(&["sleep", "1000"], AttachMode::Output);
    assert_matches!(exec.next().await, Some(Up::Open(_)));
    exec.running.abort();
    exec.wait_for_call("hang up x0").await;
}

#[tokio::test]
async fn forwards_a_terminal_resize() {
    let mut exec = start_exec(&["sleep", "1000"], AttachMode::Output);
    assert_matches!(exec.next().await, Some(Up::Open(_)));
    let size = wire::TerminalSize {
        columns: 100,
        rows: 40,
    };
    let result = exec.input.send(BulkInput::Resize(size)).await;
    assert!(result.is_ok());
    exec.wait_for_call("resize x0 to 100x40").await;
    exec.running.abort();
}

#[tokio::test]
async fn detached_command_keeps_running() {
    let mut exec = start_exec(&["sleep", "1000"], AttachMode::Detached);
    assert_matches!(exec.next().await, Some(Up::Open(_)));
    exec.running
        .await
        .expect("no panic")
        .expect("the request succeeds");
    let calls = exec.engine.with(|core| core.calls.clone());
    assert_eq!(calls.last().map(String::as_str), Some("exec sleep 1000"));
}

#[test]
fn logs_only_the_program() {
    for argv in [&["mysql", "-phunter2"][..], &["mysql -phunter2"]] {
        let command = shoal_proto::spec::command::CommandSpec {
            argv: argv.iter().map(|word| (*word).to_owned()).collect(),
            ..Default::default()
        };
        assert_eq!(super::program(&command), "mysql");
    }
}

//! Tests of exec against the fake Engine, from the client's side of the connection.

use std::sync::Arc;
use std::time::Duration;

use shoal_proto::command::{CommandSpec, Tie};
use shoal_proto::task::DesiredState;
use shoal_proto::wire::{self, bulk_up::Message as Up};
use tokio::sync::mpsc;
use tokio::task::JoinHandle;

use super::{Asker, carry_out};
use crate::engine::Engine;
use crate::engine::fake::FakeEngine;
use crate::session::bulk::Input;
use crate::testing::{Bench, assigned};

struct Asked {
    engine: FakeEngine,
    input: mpsc::Sender<Input>,
    heard: mpsc::Receiver<wire::BulkUp>,
    running: JoinHandle<Result<(), String>>,
}

fn ask(words: &[&str], tie: Tie) -> Asked {
    let mut bench = Bench::new();
    bench.assign(vec![assigned(1, DesiredState::Running)]);
    bench.settle();
    let container = bench.container_of(1);
    let engine = FakeEngine::new(bench.engine);
    let ((input, said), (out, heard)) = (mpsc::channel(1), mpsc::channel(1));
    let command = CommandSpec {
        words: words.iter().map(|word| (*word).to_owned()).collect(),
        tie,
        ..CommandSpec::default()
    };
    let lent: Arc<dyn Engine> = Arc::new(engine.clone());
    let running = tokio::spawn(async move {
        let asker = Asker {
            out: &out,
            request: 1,
        };
        carry_out(&lent, &container, &command, asker, said).await
    });
    Asked {
        engine,
        input,
        heard,
        running,
    }
}

impl Asked {
    async fn next(&mut self) -> Option<Up> {
        let next = tokio::time::timeout(Duration::from_secs(30), self.heard.recv()).await;
        next.expect("an answer").and_then(|up| up.message)
    }

    /// Waits until the fake Engine has recorded the call `wanted`.
    async fn called(&self, wanted: &str) {
        let is_called = || {
            self.engine
                .with(|core| core.calls.iter().any(|call| call == wanted))
        };
        let called = async {
            while !is_called() {
                tokio::time::sleep(Duration::from_millis(5)).await;
            }
        };
        let soon = tokio::time::timeout(Duration::from_secs(30), called).await;
        soon.unwrap_or_else(|_| panic!("no {wanted}"));
    }
}

#[tokio::test]
async fn a_megabyte_goes_through_a_command_and_back_though_every_step_holds_little() {
    let mut asked = ask(&["cat"], Tie::InputAndOutput);
    assert!(matches!(asked.next().await, Some(Up::Open(_))));
    let sent: Vec<u8> = (0..1_000_000_u32).map(|n| (n % 251) as u8).collect();
    let (input, pieces) = (asked.input.clone(), sent.clone());
    tokio::spawn(async move {
        for piece in pieces.chunks(60_000) {
            input
                .send(Input::Piece(piece.to_vec()))
                .await
                .expect("it is read");
        }
        input.send(Input::End).await.expect("it is read");
    });
    let mut back = Vec::new();
    let end = loop {
        match asked.next().await.expect("more") {
            Up::Piece(piece) => back.extend(piece.bytes),
            other => break other,
        }
    };
    assert!(matches!(end, Up::CommandEnd(end) if end.exit_code == 0));
    assert!(back == sent, "{} bytes came back", back.len());
}

#[tokio::test]
async fn both_streams_come_apart_and_the_exit_code_last() {
    let mut asked = ask(&["exit", "42"], Tie::Output);
    assert!(matches!(asked.next().await, Some(Up::Open(_))));
    for (stderr, bytes) in [(false, b"out\n"), (true, b"err\n")] {
        let Some(Up::Piece(piece)) = asked.next().await else {
            panic!("no piece");
        };
        assert_eq!((piece.stderr, piece.bytes.as_slice()), (stderr, bytes.as_slice()));
    }
    assert!(matches!(asked.next().await, Some(Up::CommandEnd(end)) if end.exit_code == 42));
    assert_eq!(asked.running.await.expect("no panic"), Ok(()));
    let hung_up = |call: &String| call.starts_with("hang up");
    assert!(!asked.engine.with(|core| core.calls.iter().any(hung_up)));
}

#[tokio::test]
async fn a_command_whose_asker_is_gone_is_hung_up() {
    let mut asked = ask(&["sleep", "1000"], Tie::Output);
    assert!(matches!(asked.next().await, Some(Up::Open(_))));
    asked.running.abort();
    asked.called("hang up x0").await;
}

#[tokio::test]
async fn a_terminal_whose_size_changes_after_the_start_has_it_in_the_command_too() {
    let mut asked = ask(&["sleep", "1000"], Tie::Output);
    assert!(matches!(asked.next().await, Some(Up::Open(_))));
    let size = wire::TerminalSize {
        columns: 100,
        rows: 40,
    };
    let told = asked.input.send(Input::Resize(size)).await;
    assert!(told.is_ok());
    asked.called("resize x0 to 100x40").await;
    asked.running.abort();
}

#[tokio::test]
async fn a_detached_command_is_left_to_itself() {
    let mut asked = ask(&["sleep", "1000"], Tie::Nothing);
    assert!(matches!(asked.next().await, Some(Up::Open(_))));
    assert_eq!(asked.running.await.expect("no panic"), Ok(()));
    let calls = asked.engine.with(|core| core.calls.clone());
    assert_eq!(calls.last().map(String::as_str), Some("exec sleep 1000"));
}

//! Tests of exec against a real Engine: input and output, exit codes, terminals and termination.

use futures::StreamExt as _;
use shoal_agent::engine::exec::Execution;
use shoal_agent::engine::{Engine, Networks, plan};
use shoal_proto::command::{CommandSpec, TerminalSize, Tie};
use tokio::io::AsyncWriteExt as _;

use crate::bed::{Bed, PATIENCE, block, facts, shared, shell};

/// A container that keeps running until it is removed.
struct Place {
    bed: &'static Bed,
    id: String,
}

impl Place {
    async fn new(bed: &'static Bed) -> Self {
        let made = plan(&shell("sleep 600"), &Networks::new(), &facts()).expect("plan");
        let id = bed.engine.create(&made).await.expect("create");
        bed.engine.start(&id).await.expect("start");
        Self { bed, id }
    }

    async fn exec(&self, script: &str, change: impl FnOnce(&mut CommandSpec)) -> Execution {
        let mut command = CommandSpec {
            words: ["sh", "-c", script].map(str::to_owned).to_vec(),
            ..CommandSpec::default()
        };
        change(&mut command);
        self.bed.engine.exec(&self.id, &command).await.expect("exec")
    }

    /// Waits for a command to exit. Returns its stdout, stderr and exit code.
    async fn end(&self, mut execution: Execution) -> (String, String, i64) {
        let (mut out, mut err) = (Vec::new(), Vec::new());
        let reading = async {
            while let Some(said) = execution.output.next().await {
                let said = said.expect("output");
                if said.stderr { &mut err } else { &mut out }.extend_from_slice(&said.bytes);
            }
            loop {
                if let Some(code) = self.bed.engine.exit_code(&execution.id).await.expect("exit code") {
                    return code;
                }
                tokio::time::sleep(std::time::Duration::from_millis(20)).await;
            }
        };
        let code = tokio::time::timeout(PATIENCE, reading).await.expect("it ends");
        let text = |bytes: Vec<u8>| String::from_utf8_lossy(&bytes).into_owned();
        (text(out), text(err), code)
    }
}

/// Runs a test with a running container and removes the container afterwards.
fn beside(test: impl AsyncFnOnce(&Place)) {
    let bed = shared();
    block(async {
        let place = Place::new(bed).await;
        test(&place).await;
        bed.engine.remove(&place.id).await.expect("remove");
    });
}

#[test]
fn a_command_has_its_user_folder_and_environment_both_streams_and_its_code() {
    beside(async |place| {
        let script = "echo $(id -u):$(id -g) $PWD $KEY $FROM_IMAGE; echo wrong >&2; exit 42";
        let ran = place.exec(script, |command| {
            command.user = "1001:1002".to_owned();
            command.directory = "/data".to_owned();
            command.env = vec!["KEY=some value".to_owned()];
        });
        let (out, err, code) = place.end(ran.await).await;
        assert_eq!(
            (out.as_str(), err.as_str(), code),
            ("1001:1002 /data some value yes\n", "wrong\n", 42)
        );
        let absent = place
            .exec("", |command| command.words = vec!["nosuch".to_owned()])
            .await;
        let (out, err, code) = place.end(absent).await;
        assert!(
            (126..=127).contains(&code) && format!("{out}{err}").contains("nosuch"),
            "{code} {out}{err}"
        );
    });
}

#[test]
fn a_megabyte_of_any_bytes_goes_in_and_out_and_the_end_of_input_is_heard() {
    beside(async |place| {
        let mut ran = place
            .exec("cat", |command| command.tie = Tie::InputAndOutput)
            .await;
        let sent: Vec<u8> = (0..1_000_000_u32).map(|n| (n % 251) as u8).collect();
        let (mut input, bytes) = (ran.input.take().expect("input"), sent.clone());
        let writing = tokio::spawn(async move {
            input.write_all(&bytes).await.expect("it reads");
            input.shutdown().await.expect("it ends");
            input
        });
        let mut back = Vec::new();
        let reading = async {
            while let Some(said) = ran.output.next().await {
                back.extend_from_slice(&said.expect("output").bytes);
            }
        };
        tokio::time::timeout(PATIENCE, reading).await.expect("it ends");
        assert!(back == sent, "{} bytes came back", back.len());
        drop(writing.await);
    });
}

#[test]
fn a_terminal_has_the_size_it_is_given_and_every_byte_passes() {
    beside(async |place| {
        // Without a terminal, the first byte (0x01) would be parsed as the header of a multiplexed frame.
        let script = "stty -opost; printf '\\001\\n'; until [ \"$(stty size)\" = '33 99' ]; do sleep 0.1; done; \
                      echo ready; read -r line; stty size; echo \"$line\"";
        let mut ran = place
            .exec(script, |command| {
                command.tie = Tie::InputAndOutput;
                command.terminal = Some(TerminalSize {
                    rows: 33,
                    columns: 99,
                });
            })
            .await;
        let size = TerminalSize {
            rows: 11,
            columns: 22,
        };
        let mut begun = Vec::new();
        let ready = async {
            while !String::from_utf8_lossy(&begun).contains("ready") {
                let said = ran.output.next().await.expect("more").expect("output");
                begun.extend_from_slice(&said.bytes);
            }
        };
        tokio::time::timeout(PATIENCE, ready).await.expect("its size");
        assert!(begun.starts_with(b"\x01"), "{begun:?}");
        place.bed.engine.resize(&ran.id, size).await.expect("resize");
        let mut input = ran.input.take().expect("input");
        input.write_all(b"typed\n").await.expect("it reads");
        let (out, _, code) = place.end(ran).await;
        assert!(
            out.contains("11 22") && out.ends_with("typed\n") && code == 0,
            "{code} {out:?}"
        );
    });
}

#[test]
fn a_detached_command_runs_on_and_a_process_that_may_be_anybodys_is_left_alone() {
    beside(async |place| {
        let left = place
            .exec("sleep 502", |command| command.tie = Tie::Nothing)
            .await;
        // The test Engine runs in its own PID namespace, so here the reported PID belongs to no process or to
        // an unrelated one.
        let refused = place.bed.engine.hang_up(&left.id).await.expect_err("refused");
        assert!(refused.to_string().ends_with("is left alone"), "{refused}");
        assert_eq!(place.bed.engine.exit_code(&left.id).await, Ok(None));
    });
}

//! Tests that the `shoal` binary reports write errors on standard output, so that redirected output is never
//! lost silently.
#![cfg(target_os = "linux")]

use std::fs::File;
use std::process::{Command, Output, Stdio};

/// Exit code for a general failure (`Exit::Failure`).
const FAILURE: i32 = 1;

/// Runs `shoal stack config` with standard output redirected to `output`.
fn run_stack_config(output: impl Into<Stdio>) -> Output {
    let folder = tempfile::tempdir().expect("the temporary directory is created");
    std::fs::write(
        folder.path().join("compose.yaml"),
        "services: {web: {image: nginx}}",
    )
    .expect("a file is written");
    Command::new(env!("CARGO_BIN_EXE_shoal"))
        .args(["stack", "config"])
        .current_dir(folder.path())
        .stdout(output)
        .output()
        .expect("the program starts")
}

#[test]
fn full_disk_is_an_error_but_broken_pipe_is_not() {
    let full = File::options()
        .write(true)
        .open("/dev/full")
        .expect("/dev/full exists on Linux");
    let result = run_stack_config(full);
    let stderr = String::from_utf8_lossy(&result.stderr);
    assert_eq!(result.status.code(), Some(FAILURE), "{stderr}");
    assert!(
        stderr.contains("cannot write to standard output: No space left on device"),
        "{stderr}"
    );

    let (reader, writer) = std::io::pipe().expect("the pipe is created");
    drop(reader);
    assert_eq!(run_stack_config(writer).status.code(), Some(0));
}

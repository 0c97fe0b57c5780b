//! Tests that the `shoal` binary loses nothing to a redirection: it reports write errors on standard output, and shows
//! questions on the terminal.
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

#[test]
fn question_reaches_the_terminal_when_errors_are_redirected() {
    let folder = tempfile::tempdir().expect("the directory is created");
    let answer = folder.path().join("answer");
    std::fs::write(&answer, "n\n").expect("a file is written");
    let output = Command::new("script")
        .args(["-qec", "\"$PROGRAM\" cluster purge 2>errors", "/dev/null"])
        .current_dir(folder.path())
        .env("SHELL", "/bin/sh")
        .env("PROGRAM", env!("CARGO_BIN_EXE_shoal"))
        .env("SHOAL_HOST", format!("unix://{}/sock", folder.path().display()))
        .stdin(File::open(answer).expect("the file exists"))
        .output()
        .expect("`script` starts");
    let screen = String::from_utf8_lossy(&output.stdout);
    assert!(screen.contains("Continue? [y/N]"), "{screen}");
    let errors = std::fs::read_to_string(folder.path().join("errors")).expect("the file exists");
    assert!(errors.contains("cancelled"), "{errors}");
}

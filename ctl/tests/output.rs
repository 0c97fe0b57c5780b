//! Tests that the `shoal` binary reports write errors on standard output, so that redirected output is never
//! lost silently.
#![cfg(target_os = "linux")]

use std::fs::File;
use std::process::{Command, Output, Stdio};

/// Runs `shoal stack config` with standard output redirected to `output`.
fn printed(output: impl Into<Stdio>) -> Output {
    let folder = tempfile::tempdir().expect("there is room for a folder");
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
fn a_full_disk_is_an_error_and_a_reader_that_went_away_is_none() {
    let full = File::options()
        .write(true)
        .open("/dev/full")
        .expect("Linux has it");
    let ended = printed(full);
    let words = String::from_utf8_lossy(&ended.stderr);
    assert_eq!(ended.status.code(), Some(1), "{words}");
    assert!(
        words.contains("standard output cannot be written: No space left on device"),
        "{words}"
    );

    let (reader, writer) = std::io::pipe().expect("a pipe is made");
    drop(reader);
    assert_eq!(printed(writer).status.code(), Some(0));
}

//! Runs the `shoal` binary on malformed and hostile Compose files, under CPU and memory limits. Each file
//! must be rejected with a specific error and within the limits.

#[path = "malformed/corpus.rs"]
mod corpus;
#[path = "malformed/large.rs"]
mod large;

use std::fs;
use std::path::Path;
use std::process::{Command, Output};

/// Address space limit. Covers the binary, the runtime and 2 MiB of worst-case YAML.
const MEMORY_KIB: u64 = 768 * 1024;
/// CPU time limit per file. Debug builds get longer, because they are unoptimised.
const CPU_SECONDS: u64 = if cfg!(debug_assertions) { 15 } else { 1 };
/// Exit code for an invalid file (`Exit::Usage`).
const INVALID: i32 = 2;

/// Runs `shoal stack` on a file under the limits. No manager exists, so an attempt to connect shows up as a
/// different exit code.
fn run(verb: &str, folder: &Path, file: &str) -> Output {
    let limits = format!("ulimit -v {MEMORY_KIB}; ulimit -t {CPU_SECONDS}; exec \"$0\" \"$@\"");
    Command::new("sh")
        .args(["-c", &limits, env!("CARGO_BIN_EXE_shoal")])
        .args(["stack", verb, "-c", file, "st"])
        .env_clear()
        .env("SHOAL_HOST", "unix:///nope")
        .current_dir(folder)
        .output()
        .expect("a shell starts")
}

/// Describes the mismatch if the file was not rejected with the expected message.
fn complaint(output: &Output, wanted: &str) -> Option<String> {
    let all = String::from_utf8_lossy(&output.stderr);
    let start: String = all.chars().take(600).collect();
    // Search only the title lines. The others quote the file, which often contains the expected text.
    let is_title = |line: &&str| line.starts_with("error: ") || line.starts_with("warning: ");
    let said: String = all.lines().filter(is_title).collect();
    if output.status.code() != Some(INVALID) {
        return Some(format!("ended with {}: {start}", output.status));
    }
    (!said.contains(wanted)).then(|| format!("does not say {wanted:?}: {start}"))
}

/// Runs a command on every corpus file and returns the mismatches.
fn complaints(verb: &str) -> Vec<String> {
    let folder = tempfile::tempdir().expect("there is room for a folder");
    let mut wrong = Vec::new();
    for (number, (text, wanted)) in corpus::FILES.iter().enumerate() {
        let file = format!("{number}.yaml");
        fs::write(folder.path().join(&file), text).expect("a file can be written");
        let complaint = complaint(&run(verb, folder.path(), &file), wanted);
        wrong.extend(complaint.map(|complaint| format!("{text:?}\n  {complaint}")));
    }
    wrong
}

#[test]
fn every_broken_file_is_refused_with_its_reason() {
    let wrong = complaints("check");
    assert!(corpus::FILES.len() >= 100, "the corpus shrank");
    assert!(wrong.is_empty(), "{} files:\n{}", wrong.len(), wrong.join("\n"));
}

#[test]
fn a_broken_file_is_refused_before_any_manager_is_asked() {
    let wrong = complaints("deploy");
    assert!(wrong.is_empty(), "{} files:\n{}", wrong.len(), wrong.join("\n"));
}

#[test]
fn large_deep_and_binary_files_are_refused_within_their_limits() {
    let folder = tempfile::tempdir().expect("there is room for a folder");
    let mut wrong = Vec::new();
    for (name, bytes, wanted) in large::files() {
        fs::write(folder.path().join(name), bytes).expect("a file can be written");
        let complaint = complaint(&run("check", folder.path(), name), wanted);
        wrong.extend(complaint.map(|complaint| format!("{name}\n  {complaint}")));
    }
    assert!(wrong.is_empty(), "{} files:\n{}", wrong.len(), wrong.join("\n"));
}

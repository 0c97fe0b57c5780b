//! Runs the `shoal` binary on malformed and hostile Compose files, under CPU and memory limits. Each file
//! must be rejected with a specific error and within the limits.

mod corpus;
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
fn run(subcommand: &str, folder: &Path, file: &str) -> Output {
    let limits = format!("ulimit -v {MEMORY_KIB}; ulimit -t {CPU_SECONDS}; exec \"$0\" \"$@\"");
    Command::new("sh")
        .args(["-c", &limits, env!("CARGO_BIN_EXE_shoal")])
        .args(["stack", subcommand, "-c", file, "st"])
        .env_clear()
        .env("SHOAL_HOST", "unix:///nope")
        .current_dir(folder)
        .output()
        .expect("a shell starts")
}

/// Describes the mismatch if the file was not rejected with the expected message.
fn mismatch(output: &Output, expected: &str) -> Option<String> {
    let stderr = String::from_utf8_lossy(&output.stderr);
    let excerpt: String = stderr.chars().take(600).collect();
    // Search only the title lines. The others quote the file, which often contains the expected text.
    let is_title = |line: &&str| line.starts_with("error: ") || line.starts_with("warning: ");
    let titles: String = stderr.lines().filter(is_title).collect();
    if output.status.code() != Some(INVALID) {
        return Some(format!("unexpected {}: {excerpt}", output.status));
    }
    (!titles.contains(expected)).then(|| format!("no error or warning contains {expected:?}: {excerpt}"))
}

/// Runs a command on every corpus file and returns the mismatches.
fn mismatches(subcommand: &str) -> Vec<String> {
    let folder = tempfile::tempdir().expect("the temporary directory is created");
    let mut failures = Vec::new();
    for (number, (text, expected)) in corpus::FILES.iter().enumerate() {
        let file = format!("{number}.yaml");
        fs::write(folder.path().join(&file), text).expect("a file can be written");
        let mismatch = mismatch(&run(subcommand, folder.path(), &file), expected);
        failures.extend(mismatch.map(|mismatch| format!("{text:?}\n  {mismatch}")));
    }
    failures
}

#[test]
fn check_rejects_every_malformed_file() {
    let failures = mismatches("check");
    assert!(corpus::FILES.len() >= 100, "the corpus shrank");
    assert!(
        failures.is_empty(),
        "{} files:\n{}",
        failures.len(),
        failures.join("\n")
    );
}

#[test]
fn deploy_rejects_malformed_files_before_connecting() {
    let failures = mismatches("deploy");
    assert!(
        failures.is_empty(),
        "{} files:\n{}",
        failures.len(),
        failures.join("\n")
    );
}

#[test]
fn large_deep_and_binary_files_are_refused_within_their_limits() {
    let folder = tempfile::tempdir().expect("the temporary directory is created");
    let mut failures = Vec::new();
    for (name, bytes, expected) in large::files() {
        fs::write(folder.path().join(name), bytes).expect("a file can be written");
        let mismatch = mismatch(&run("check", folder.path(), name), expected);
        failures.extend(mismatch.map(|mismatch| format!("{name}\n  {mismatch}")));
    }
    assert!(
        failures.is_empty(),
        "{} files:\n{}",
        failures.len(),
        failures.join("\n")
    );
}

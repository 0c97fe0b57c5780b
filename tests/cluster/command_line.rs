//! End-to-end tests of the CLI. Each submodule is a group of scenarios that share one cluster, and this file
//! holds their helpers.

mod across_nodes;
mod bad_input;
mod daily_use;
mod project;
mod tables;
mod task_access;
mod waiting;

use std::time::Duration;

use shoal_bed::{BedError, Result};
use shoal_tests::cluster::Cluster;

const TIMEOUT: Duration = Duration::from_secs(90);

/// Runs a shell command on host 1 and returns its output. Fails unless it exits with `code` and prints all of
/// `expected`.
fn expect_output(cluster: &Cluster, command: &str, code: i32, expected: &[&str]) -> Result<String> {
    let out = cluster.bed.host(1).exec(command)?;
    let text = out.text();
    if out.code == Some(code) && expected.iter().all(|fragment| text.contains(fragment)) {
        return Ok(text);
    }
    Err(BedError::Other(format!(
        "`{command}` -> {:?}, expected {code} and {expected:?}:\n{text}",
        out.code
    )))
}

/// Returns a script that runs `command`, sends it SIGINT once it has printed `marker`, and exits with its exit
/// code.
fn interrupted_after(command: &str, marker: &str) -> String {
    // A shell starts background commands with SIGINT ignored, so `env` restores the default handler.
    format!(
        "rm -f /root/output; env --default-signal=INT {command} > /root/output 2>&1 & pid=$!; \
         for _ in $(seq 300); do grep -q '{marker}' /root/output && break; sleep 0.1; done; \
         kill -INT $pid; wait $pid; code=$?; cat /root/output; exit $code"
    )
}

//! Runs the firewall tools: `nft`, `firewall-cmd`, and `iptables` and `ip6tables` with either backend.
//!
//! Listing a legacy iptables table creates it, so callers must check `has_legacy_table` first.

use std::io;
use std::process::Stdio;
use std::time::Duration;

use serde_json::Value;
use tokio::io::AsyncWriteExt as _;
use tokio::process::Command;

use super::native::Name;
use crate::network::side::Family;

/// Timeout for one command.
const LIMIT_MS: u64 = 30_000;
/// Seconds that `iptables` may wait for the xtables lock.
const LOCK_S: &str = "5";

/// An error from running a firewall tool.
#[derive(Debug, thiserror::Error)]
pub(super) enum DoorError {
    /// The program could not be run.
    #[error("cannot run {program}: {source}")]
    Missing { program: String, source: io::Error },
    /// The program exited with an error.
    #[error("{program} failed: {words}")]
    Refused {
        program: String,
        /// The first line of its stderr.
        words: String,
    },
    /// The program timed out.
    #[error("{program} took longer than {LIMIT_MS} ms")]
    Slow { program: String },
    /// The output of `nft -j` is not valid JSON.
    #[error("what nft says is no JSON: {0}")]
    Listing(#[from] serde_json::Error),
}

/// An iptables backend. Each backend has its own tables in the kernel.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Kind {
    /// `iptables-nft`, which stores its rules in nftables.
    New,
    /// `iptables-legacy`, which uses the kernel's x_tables.
    Old,
}

impl Kind {
    pub(super) const ALL: [Self; 2] = [Self::New, Self::Old];

    /// Returns the name for messages, such as `iptables (nft)`.
    pub(super) fn told(self, family: Family) -> String {
        format!("{} ({})", plain(family), self.word())
    }

    /// Returns the backend-specific program name, such as `iptables-nft`.
    fn program(self, family: Family) -> String {
        format!("{}-{}", plain(family), self.word())
    }

    fn word(self) -> &'static str {
        match self {
            Self::New => "nft",
            Self::Old => "legacy",
        }
    }
}

/// Returns the program name without a backend suffix.
fn plain(family: Family) -> &'static str {
    match family {
        Family::V4 => "iptables",
        Family::V6 => "ip6tables",
    }
}

/// Returns whether a legacy iptables table exists, without creating it.
pub(super) fn has_legacy_table(family: Family, table: &str) -> bool {
    // These files list the legacy tables of the calling thread's network namespace.
    let tables = match family {
        Family::V4 => "/proc/thread-self/net/ip_tables_names",
        Family::V6 => "/proc/thread-self/net/ip6_tables_names",
    };
    let names = std::fs::read_to_string(tables).unwrap_or_default();
    names.lines().any(|name| name == table)
}

/// Finds the program for a backend: the backend-specific one, or else plain `iptables` if it uses that
/// backend. Returns `None` if neither is installed.
pub(super) async fn iptables(kind: Kind, family: Family) -> Option<String> {
    let own = kind.program(family);
    if run(&own, &["--version"], "").await.is_ok() {
        return Some(own);
    }
    let plain = plain(family);
    let version = run(plain, &["--version"], "").await.ok()?;
    let is = if version.contains("nf_tables") {
        Kind::New
    } else {
        Kind::Old
    };
    (is == kind).then(|| plain.to_owned())
}

/// Returns the `iptables-save` output for one table.
pub(super) async fn saved(program: &str, table: &str) -> Result<String, DoorError> {
    run(&format!("{program}-save"), &["-t", table], "").await
}

/// Applies a script atomically with `iptables-restore --noflush`.
pub(super) async fn restore(program: &str, script: &str) -> Result<(), DoorError> {
    let program = format!("{program}-restore");
    let arguments = ["--noflush", "--wait", LOCK_S];
    run(&program, &arguments, script).await.map(drop)
}

/// Returns the JSON listing of all nftables chains.
pub(super) async fn chains() -> Result<Value, DoorError> {
    listing(&["-j", "list", "chains"]).await
}

/// Returns the JSON listing of one nftables table with its rules.
pub(super) async fn table((family, name): &Name) -> Result<Value, DoorError> {
    listing(&["-j", "list", "table", family, name]).await
}

/// Returns firewalld's table as text. nft 1.0.6 prints freed memory for table flags in JSON.
pub(super) async fn firewalld_table() -> Result<String, DoorError> {
    run(
        "nft",
        &["--terse", "list", "table", "inet", super::firewalld::TABLE],
        "",
    )
    .await
}

/// Makes firewalld load its permanent configuration.
pub(super) async fn reload_firewalld() -> Result<(), DoorError> {
    run("firewall-cmd", &["--reload"], "").await.map(drop)
}

async fn listing(arguments: &[&str]) -> Result<Value, DoorError> {
    let text = run("nft", arguments, "").await?;
    Ok(serde_json::from_str(&text)?)
}

/// Runs `nft` commands as one transaction.
pub(super) async fn nft(lines: &[String]) -> Result<(), DoorError> {
    run("nft", &["-f", "-"], &lines.join("\n")).await.map(drop)
}

async fn run(program: &str, arguments: &[&str], input: &str) -> Result<String, DoorError> {
    let missing = |source| DoorError::Missing {
        program: program.to_owned(),
        source,
    };
    let mut child = Command::new(program)
        .args(arguments)
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .kill_on_drop(true)
        .spawn()
        .map_err(missing)?;
    let mut stdin = child.stdin.take().expect("it is piped");
    let talk = async {
        // Ignore write errors: a program that exits early reports the cause on stderr.
        let _written = stdin.write_all(input.as_bytes()).await;
        drop(stdin);
        child.wait_with_output().await
    };
    let limit = Duration::from_millis(LIMIT_MS);
    let program = program.to_owned();
    let out = match tokio::time::timeout(limit, talk).await {
        Ok(out) => out.map_err(missing)?,
        Err(_) => return Err(DoorError::Slow { program }),
    };
    if out.status.success() {
        return Ok(String::from_utf8_lossy(&out.stdout).into_owned());
    }
    // nft repeats its error, with an excerpt of the input, for every line of a transaction.
    let stderr = String::from_utf8_lossy(&out.stderr);
    let words = stderr.trim().lines().next().unwrap_or_default().to_owned();
    Err(DoorError::Refused { program, words })
}

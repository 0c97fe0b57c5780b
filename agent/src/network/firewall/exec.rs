//! Runs the firewall tools: `nft`, `firewall-cmd`, and `iptables` and `ip6tables` with either backend.
//!
//! Listing a legacy iptables table creates it, so callers must check `has_legacy_table` first.

use serde_json::Value;

use super::nftables::NftTableName;
use crate::network::host::command::{self, CommandError};
use crate::network::model::addressing::IpFamily;

/// Seconds that `iptables` may wait for the xtables lock.
const LOCK_WAIT_S: &str = "5";

/// An error from running a firewall tool.
#[derive(Debug, thiserror::Error)]
pub(super) enum FirewallCommandError {
    #[error(transparent)]
    Command(#[from] CommandError),
    /// The output of `nft -j` is not valid JSON.
    #[error("nft returned invalid JSON: {0}")]
    InvalidJson(#[from] serde_json::Error),
    /// Neither tool can list all rules of this chain.
    #[error("chain {0} has rules of iptables in a table that was changed with nft")]
    MixedTable(String),
}

/// An iptables backend. Each backend has its own tables in the kernel.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum IptablesBackend {
    /// `iptables-nft`, which stores its rules in nftables.
    Nft,
    /// `iptables-legacy`, which uses the kernel's x_tables.
    Legacy,
}

impl IptablesBackend {
    pub(super) const ALL: [Self; 2] = [Self::Nft, Self::Legacy];

    /// Returns the name for messages, such as `iptables (nft)`.
    pub(super) fn display_name(self, family: IpFamily) -> String {
        format!("{} ({})", base_program(family), self.as_str())
    }

    fn as_str(self) -> &'static str {
        match self {
            Self::Nft => "nft",
            Self::Legacy => "legacy",
        }
    }
}

/// Returns the program name without a backend suffix.
fn base_program(family: IpFamily) -> &'static str {
    match family {
        IpFamily::V4 => "iptables",
        IpFamily::V6 => "ip6tables",
    }
}

/// Returns whether a legacy iptables table exists, without creating it.
pub(super) fn has_legacy_table(family: IpFamily, table: &str) -> bool {
    // These files list the legacy tables of the calling thread's network namespace.
    let tables = match family {
        IpFamily::V4 => "/proc/thread-self/net/ip_tables_names",
        IpFamily::V6 => "/proc/thread-self/net/ip6_tables_names",
    };
    let names = std::fs::read_to_string(tables).unwrap_or_default();
    names.lines().any(|name| name == table)
}

/// Finds the program for a backend: the backend-specific one, or else plain `iptables` if it uses that
/// backend. Returns `None` if neither is installed.
pub(super) async fn find_iptables(backend: IptablesBackend, family: IpFamily) -> Option<String> {
    let specific = format!("{}-{}", base_program(family), backend.as_str());
    if run(&specific, &["--version"], "").await.is_ok() {
        return Some(specific);
    }
    let base_program = base_program(family);
    let version = run(base_program, &["--version"], "").await.ok()?;
    (version.contains("nf_tables") == (backend == IptablesBackend::Nft)).then(|| base_program.to_owned())
}

/// Returns the `iptables-save` output for one table.
pub(super) async fn save(program: &str, table: &str) -> Result<String, FirewallCommandError> {
    run(&format!("{program}-save"), &["-t", table], "").await
}

/// Returns the members of all ipsets.
pub(super) async fn save_ipsets() -> Result<String, FirewallCommandError> {
    run("ipset", &["save"], "").await
}

/// Applies a script atomically with `iptables-restore --noflush`.
pub(super) async fn restore(program: &str, script: &str) -> Result<(), FirewallCommandError> {
    let program = format!("{program}-restore");
    let arguments = ["--noflush", "--wait", LOCK_WAIT_S];
    run(&program, &arguments, script).await.map(drop)
}

/// Returns the JSON listing of all nftables chains.
pub(super) async fn list_chains() -> Result<Value, FirewallCommandError> {
    list_json(&["-j", "list", "chains"]).await
}

/// Returns the JSON listing of one nftables table with its rules.
pub(super) async fn list_table((family, name): &NftTableName) -> Result<Value, FirewallCommandError> {
    list_json(&["-j", "list", "table", family, name]).await
}

/// Returns firewalld's table as text. nft 1.0.6 prints freed memory for table flags in JSON.
pub(super) async fn firewalld_table() -> Result<String, FirewallCommandError> {
    let table = super::firewalld::TABLE;
    run("nft", &["--terse", "list", "table", "inet", table], "").await
}

/// Makes firewalld load its permanent configuration. That discards the bans of fail2ban, which restores them when it restarts.
pub(super) async fn reload_firewalld() -> Result<(), FirewallCommandError> {
    run("firewall-cmd", &["--reload"], "").await?;
    // Most hosts lack that unit.
    let _ = run(
        "systemctl",
        &["--no-block", "try-restart", "fail2ban.service"],
        "",
    )
    .await;
    Ok(())
}

/// Sets the TCP ports of a policy in firewalld's running configuration.
pub(super) async fn set_firewalld_ports(policy: &str, ports: &[u16]) -> Result<(), FirewallCommandError> {
    let policy = format!("--policy={policy}");
    let wanted = Vec::from_iter(ports.iter().map(|port| format!("{port}/tcp")));
    let listed = run("firewall-cmd", &[&policy, "--list-ports"], "").await?;
    let surplus = listed
        .split_whitespace()
        .filter(|open| wanted.iter().all(|port| port != open));
    let removals = Vec::from_iter(surplus.map(|port| format!("--remove-port={port}")));
    for change in wanted
        .iter()
        .map(|port| format!("--add-port={port}"))
        .chain(removals)
    {
        run("firewall-cmd", &[&policy, &change], "").await?;
    }
    Ok(())
}

async fn list_json(arguments: &[&str]) -> Result<Value, FirewallCommandError> {
    let text = run("nft", arguments, "").await?;
    Ok(serde_json::from_str(&text)?)
}

/// Runs `nft` commands as one transaction.
pub(super) async fn nft(lines: &[String]) -> Result<(), FirewallCommandError> {
    run("nft", &["-f", "-"], &lines.join("\n")).await.map(drop)
}

async fn run(program: &str, arguments: &[&str], input: &str) -> Result<String, FirewallCommandError> {
    // `drop` discards the process id.
    Ok(command::run(program, arguments, input, drop).await?)
}

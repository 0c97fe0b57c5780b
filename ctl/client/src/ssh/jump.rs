//! Shares one login to a jump host among the logins to the hosts behind it.
//!
//! `ProxyJump` logs in to the jump host for every attempt, even while the target is down, and counts the time at its
//! prompt against the target's `ConnectTimeout`. A setup that may prompt therefore starts a control master for the jump
//! host, and replaces `ProxyJump` with a `ProxyCommand` that uses it. Like a tunnel's master, it exits a minute after its
//! last use.

use std::process::Stdio;

use anyhow::Context as _;

use super::{Destination, MASTER_ONLY, SshSettings, failure};

/// Logs in to the jump host in `settings`, unless its master is running, and returns the options that connect through it.
/// The caller must hold a [`super::PromptTurn`].
///
/// Returns no options if there is no single jump host, or if the user shares its connections already.
pub async fn share_jump_host(settings: &SshSettings) -> anyhow::Result<Vec<String>> {
    let Some(jump_host) = &settings.jump_host else {
        return Ok(Vec::new());
    };
    // A master that a setup has lent would take these connections with it when that setup ends.
    let shared = SshSettings::read_own(jump_host).await.options();
    let shared = Vec::from_iter(shared.iter().map(String::as_str));
    if shared.is_empty() {
        return Ok(Vec::new());
    }
    let mut check = jump_host.command(&[&["-O", "check"], shared.as_slice()].concat());
    let checked = check.stdin(Stdio::null()).output().await;
    if !checked.is_ok_and(|output| output.status.success()) {
        log_in(jump_host, &shared)
            .await
            .with_context(|| format!("cannot log in to its jump host {jump_host}"))?;
    }
    Ok(vec!["-o".to_owned(), proxy_option(jump_host, &shared)])
}

/// Starts the master, which moves to the background after the login.
async fn log_in(jump_host: &Destination, shared: &[&str]) -> anyhow::Result<()> {
    let mut command = jump_host.command(&[&["-f", "-N"], shared].concat());
    command
        .stdin(Stdio::null())
        .stdout(Stdio::null())
        .stderr(Stdio::piped());
    let mut child = command.spawn().map_err(failure::not_started)?;
    // The master of an older OpenSSH keeps its standard error open, so that is read only after a failure.
    if child.wait().await?.success() {
        return Ok(());
    }
    let stderr = child.wait_with_output().await?.stderr;
    Err(failure::explain(jump_host, &String::from_utf8_lossy(&stderr)))
}

/// Returns the option that connects through the master, and never logs in.
fn proxy_option(jump_host: &Destination, shared: &[&str]) -> String {
    // The first value of an option applies.
    let command = jump_host.command(&[&["-o", "ControlMaster=no"], MASTER_ONLY, shared].concat());
    let words = command.as_std().get_args().map(|word| word.to_string_lossy());
    // In a `ProxyCommand`, `%` starts a placeholder.
    let words = shell_words::join(words).replace('%', "%%");
    format!("ProxyCommand=ssh -W '[%h]:%p' {words}")
}

#[cfg(test)]
mod tests {
    use super::proxy_option;

    #[test]
    fn proxy_command_uses_only_the_master() {
        let option = proxy_option(&"ann@gate:2222".parse().unwrap(), &["-S", "/run/a b%"]);
        let words = shell_words::split(&option).unwrap().join("|");
        let start = "ProxyCommand=ssh|-W|[%h]:%p|-o|ControlMaster=no|-o|BatchMode=yes|-o|ProxyCommand=false|-S|/run/a b%%|";
        assert!(words.starts_with(start), "{words}");
        assert!(words.ends_with("|-l|ann|-p|2222|--|gate"), "{words}");
    }
}

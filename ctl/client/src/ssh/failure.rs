//! Turns the diagnostics of `ssh` into one line with a remedy.

use std::io;

use anyhow::anyhow;

use super::{Destination, Prompts};

/// The server's response to a forwarding request that its configuration forbids.
pub(crate) const FORWARDING_PROHIBITED: &str = "administratively prohibited";
/// A master's response to a forwarding request that has failed for any reason. The master itself works.
pub(super) const FORWARDING_REFUSED: &str = "Session open refused by peer";
/// The words of `ssh` for the peer of a proxy command, whose name it lacks.
const PROXY_PEER: &str = "UNKNOWN port";

/// A failure of a login without prompts that might not occur with them.
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
pub struct PromptNeeded(pub String);

pub fn not_started(error: io::Error) -> anyhow::Error {
    anyhow!("cannot run ssh: {error}; install the OpenSSH client")
}

/// Explains why `ssh` failed, from its standard error.
pub fn explain(destination: &Destination, stderr: &str) -> anyhow::Error {
    explain_with(destination, stderr, Prompts::detect())
}

fn explain_with(destination: &Destination, stderr: &str, prompts: Prompts) -> anyhow::Error {
    let lines = || stderr.lines().map(str::trim).filter(|line| !line.is_empty());
    let line_with = |text: &str| lines().find(|line| line.contains(text));
    let url = destination.url();
    if stderr.contains("HOST IDENTIFICATION HAS CHANGED") {
        let forget = format!("ssh-keygen -R {}", destination.host);
        anyhow!(
            "its SSH host key has changed, so the connection may be intercepted. If the host was reinstalled, forget the old \
             key with `{}`",
            line_with("ssh-keygen -").unwrap_or(&forget)
        )
    } else if stderr.contains("Host key verification failed") {
        PromptNeeded(format!(
            "its SSH host key is not known: run `ssh {url}` once, and verify the key"
        ))
        .into()
    } else if stderr.contains(FORWARDING_PROHIBITED) {
        anyhow!(
            "its sshd forbids port forwarding, which an ssh:// context needs: set `AllowTcpForwarding local` there"
        )
    } else if stderr.contains(FORWARDING_REFUSED) && stderr.contains(PROXY_PEER) {
        anyhow!("its jump host cannot connect to it; check that the host is up, and that `ssh {url}` logs in")
    } else if stderr.contains(FORWARDING_REFUSED) {
        // A shared connection does not report the reason.
        anyhow!(
            "SSH works, but the manager does not accept connections, or its sshd lacks `AllowTcpForwarding local`"
        )
    } else if let Some(line) = line_with("open failed") {
        let cause = line.rsplit(": ").next().unwrap_or(line);
        anyhow!("SSH works, but the manager does not accept connections ({cause})")
    } else if let Some(line) = line_with("Permission denied") {
        let accepts_password = line.contains("password") || line.contains("keyboard-interactive");
        PromptNeeded(match prompts {
            Prompts::Never if accepts_password => format!(
                "{line} The password prompt was skipped, because the command runs in the background or without a \
                 terminal: run it on a terminal, or set up a key for `ssh {url}`"
            ),
            _ => format!("{line} Check the user, and that `ssh {url}` logs in"),
        })
        .into()
    } else {
        let cause = line_with("ssh: ").or_else(|| lines().next_back());
        let cause = cause.filter(|line| !line.contains(PROXY_PEER));
        let cause = cause.unwrap_or("the SSH connection was closed");
        anyhow!("{cause}; check that the host is up, and that `ssh {url}` logs in")
    }
}

#[cfg(test)]
mod tests {
    use super::{PromptNeeded, Prompts, explain, explain_with};

    #[test]
    fn reports_a_skipped_password_prompt() {
        let stderr = "ann@a: Permission denied (publickey,password).";
        for (prompts, expected) in [
            (Prompts::Never, "prompt was skipped"),
            (Prompts::Allowed, "Check the user"),
        ] {
            let error = explain_with(&"ann@a".parse().unwrap(), stderr, prompts);
            assert!(
                error.is::<PromptNeeded>() && error.to_string().contains(expected),
                "{error}"
            );
        }
    }

    #[test]
    fn gives_the_cause_and_the_remedy() {
        let destination = "root@a:2222".parse().unwrap();
        for (stderr, expected) in [
            (
                "@ WARNING: REMOTE HOST IDENTIFICATION HAS CHANGED! @\n  ssh-keygen -f 'k' -R '[a]:2222'\r\nHost key verification failed.",
                "forget the old key with `ssh-keygen -f 'k' -R '[a]:2222'`",
            ),
            (
                "Host key verification failed.\r\n",
                "not known: run `ssh ssh://root@a:2222` once",
            ),
            (
                "Welcome\nroot@a: Permission denied (publickey).\r\n",
                "(publickey). Check the user",
            ),
            (
                "channel 0: open failed: administratively prohibited: open failed",
                "AllowTcpForwarding",
            ),
            (
                "channel 0: open failed: connect failed: Connection refused\nstdio forwarding failed",
                "(Connection refused)",
            ),
            (
                "ssh: connect to host a port 2222: No route to host\n",
                "No route to host; check that the host is up",
            ),
            (
                "Stdio forwarding request failed: Session open refused by peer\nConnection closed by UNKNOWN port 65535",
                "its jump host cannot connect to it",
            ),
            ("", "the SSH connection was closed"),
            (
                "Connection closed by UNKNOWN port 65535",
                "the SSH connection was closed",
            ),
        ] {
            let error = explain(&destination, stderr);
            let needs_prompt = ["not known", "(publickey)"]
                .iter()
                .any(|cause| expected.contains(cause));
            assert_eq!(error.is::<PromptNeeded>(), needs_prompt, "{error}");
            let message = error.to_string();
            assert!(message.contains(expected) && !message.contains('\n'), "{message}");
        }
    }
}

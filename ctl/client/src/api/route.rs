//! Dials a manager's address, which is either `host:port` or an `ssh://` URL.

use shoal_identity::{
    Applicant, DialError, ExpectedPeer, JoinError, JoinOutcome, JoinToken, LiveCredentials, MANAGERS_MAX,
    Role, with_default_port,
};
use tonic::transport::Channel;

use crate::exit::{Exit, ExitError, usage_error};
use crate::ssh::{Prompts, SCHEME, SshTunnel};

pub fn is_ssh(address: &str) -> bool {
    address.starts_with(SCHEME)
}

/// Parses the comma-separated addresses that the user has given to `option`.
pub fn parse_manager_addresses(list: &str, option: &str) -> anyhow::Result<Vec<String>> {
    let addresses: Vec<_> = list.split(',').map(str::trim).collect();
    let is_invalid = |address: &&str| {
        address.is_empty() || address.contains(char::is_whitespace) || address.starts_with("unix://")
    };
    if addresses.len() > MANAGERS_MAX || addresses.iter().any(is_invalid) {
        return Err(usage_error(format!(
            "{option} takes 1 to {MANAGERS_MAX} addresses, separated by commas, each HOST:PORT or ssh://HOST"
        )));
    }
    addresses.into_iter().map(parse_manager_address).collect()
}

/// Validates an address, and adds the default port to a direct one.
fn parse_manager_address(text: &str) -> anyhow::Result<String> {
    if is_ssh(text) {
        text.parse::<SshTunnel>().map_err(usage_error)?;
        return Ok(text.to_owned());
    }
    Ok(with_default_port(text.strip_prefix("tcp://").unwrap_or(text)))
}

/// Dials without prompts. Fails with [`crate::ssh::PromptNeeded`] if the address should be dialled only with them.
pub(super) async fn dial_unattended(address: &str, credentials: &LiveCredentials) -> anyhow::Result<Channel> {
    if !is_ssh(address) {
        return dial(address, credentials, Prompts::Never).await;
    }
    let manager = ExpectedPeer::manager(credentials.load().cluster());
    let ssh: SshTunnel = address.parse()?;
    ssh.connect_unattended(|tunnel| async move { tunnel.dial(manager, credentials).await })
        .await
}

pub(super) async fn dial(
    address: &str,
    credentials: &LiveCredentials,
    prompts: Prompts,
) -> anyhow::Result<Channel> {
    let manager = ExpectedPeer::manager(credentials.load().cluster());
    if !is_ssh(address) {
        return shoal_identity::dial(address, manager, credentials)
            .await
            .map_err(|error| anyhow::anyhow!("{error}"));
    }
    let ssh: SshTunnel = address.parse()?;
    ssh.connect(prompts, |tunnel| async move {
        tunnel.dial(manager, credentials).await
    })
    .await
}

/// Exchanges an operator's token for a new key and certificate. `holder` names the workstation's user.
pub async fn redeem_token(address: &str, token: &JoinToken, holder: &str) -> anyhow::Result<JoinOutcome> {
    let applicant = Applicant {
        hostname: holder.to_owned(),
        ..Applicant::default()
    };
    let joined = if is_ssh(address) {
        let ssh: SshTunnel = address.parse().map_err(usage_error)?;
        let pinned = ssh.connect(Prompts::detect(), |tunnel| async move {
            tunnel.dial_pinned(token.root()).await
        });
        let pinned = pinned
            .await
            .map_err(|error| ExitError::with(Exit::NoManager, format!("{error:#}")))?;
        shoal_identity::join_pinned(pinned, token, Role::Operator, applicant).await
    } else {
        shoal_identity::join(address, token, Role::Operator, applicant, None).await
    };
    joined.map_err(|error| match error {
        JoinError::Dial(DialError::Unreachable { .. }) => ExitError::with(Exit::NoManager, error.to_string()),
        // Drop the source chain, which only repeats the message.
        other => anyhow::anyhow!(other.to_string()),
    })
}

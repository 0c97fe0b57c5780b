//! Connects to a manager: one of the `--host` addresses or of the context's managers, in random order, or the local
//! socket. Also keeps the context's certificate and manager list up to date.
//!
//! A context is a named directory on the operator's workstation, with a client certificate and the addresses
//! of one cluster's managers. A credential holds the same in one string, for CI.

use std::path::PathBuf;
use std::time::Duration;

use anyhow::{Context as _, anyhow};
use rand::seq::SliceRandom as _;
use shoal_identity::{
    Credentials, DialError, IdentityDir, LiveCredentials, MANAGERS_MAX, Membership, PortableCredential, Role,
    renew,
};
use shoal_proto::time::Timestamp;
use tonic::transport::Channel;

use super::race;
use super::route::{self, is_ssh, parse_manager_addresses};
use crate::context::ContextStore;
use crate::exit::{Exit, ExitError, usage_error};
use crate::ssh::{self, Prompts};
use crate::{clock, notice};

/// Path of the local manager's Unix socket, which is reserved for root.
pub const LOCAL_SOCKET: &str = "/run/shoal/manager.sock";

/// The environment variable with a credential that takes the place of a context.
pub const CREDENTIAL_VARIABLE: &str = "SHOAL_CREDENTIAL";

/// The source of the addresses that replace a context's, for messages.
const HOST_OPTION: &str = "--host or SHOAL_HOST";

/// The cluster endpoint to connect to.
#[derive(Debug, Clone)]
pub enum ConnectTarget {
    /// A manager's Unix socket.
    Socket(PathBuf),
    /// The managers of a context, over mTLS.
    Context {
        /// The context's name, for messages.
        name: String,
        /// The directory with the certificate, root CA and manager addresses.
        folder: IdentityDir,
        /// The `--host` addresses. If set, no other manager is tried.
        host_addresses: Option<Vec<String>>,
    },
    /// The managers of the credential in [`CREDENTIAL_VARIABLE`], over mTLS. Nothing is written to disk.
    Credential(PortableCredential),
}

/// Trades certificate upkeep against connection latency.
#[derive(Debug, Clone, Copy)]
pub(super) enum ConnectMode {
    /// Also renews the certificate if it is due.
    Full,
    /// Connects as fast as possible. Prints no warnings or prompts, and does not modify the context.
    Fast,
}

/// An established connection to a manager.
pub(super) struct ManagerConnection {
    pub(super) channel: Channel,
    /// The manager's address, or `None` for the local socket.
    pub(super) address: Option<String>,
}

impl ConnectTarget {
    /// Resolves the target. In order of precedence: a socket in `host` (`--host` or `SHOAL_HOST`), the named
    /// context, [`CREDENTIAL_VARIABLE`], the current context, the local socket. Addresses in `host` replace the
    /// managers of a context or credential.
    ///
    /// Fails if the named context does not exist, the credential is invalid, or there is no target at all.
    pub fn find(host: Option<&str>, context: Option<&str>) -> anyhow::Result<Self> {
        let credential = std::env::var_os(CREDENTIAL_VARIABLE).filter(|_| context.is_none());
        match (Self::socket(host), credential) {
            (Some(socket), _) => Ok(socket),
            (None, Some(text)) => Self::from_credential(&text.to_string_lossy(), host),
            (None, None) => Self::find_with_fallback(ContextStore::for_current_user(), host, context),
        }
    }

    /// Parses the value of [`CREDENTIAL_VARIABLE`]. An empty value is an error, because a pipeline whose
    /// secret is missing must not fall back to another identity.
    fn from_credential(text: &str, host: Option<&str>) -> anyhow::Result<Self> {
        let parsed = text.parse::<PortableCredential>();
        let mut credential = parsed.map_err(|error| match text.trim() {
            "" => usage_error(format!(
                "{CREDENTIAL_VARIABLE} is empty: set it to a credential, or unset it"
            )),
            _ => usage_error(format!("{CREDENTIAL_VARIABLE} is invalid: {error}")),
        })?;
        if let Some(host) = host {
            credential.managers = parse_manager_addresses(host, HOST_OPTION)?;
        }
        Ok(Self::Credential(credential))
    }

    /// Like [`ConnectTarget::find_in`], but uses the local socket if the contexts are unavailable and none is
    /// needed.
    fn find_with_fallback(
        contexts: anyhow::Result<ContextStore>,
        host: Option<&str>,
        context: Option<&str>,
    ) -> anyhow::Result<Self> {
        match contexts {
            Ok(contexts) => Self::find_in(&contexts, host, context),
            // A systemd timer has no home directory and therefore no contexts. Use the local manager.
            Err(_no_home) if host.is_none() && context.is_none() => Self::local(),
            Err(no_home) => Err(no_home),
        }
    }

    /// Parses a `unix://` host. Returns `None` for any other.
    fn socket(host: Option<&str>) -> Option<Self> {
        let path = host?.strip_prefix("unix://")?;
        Some(Self::Socket(PathBuf::from(path)))
    }

    /// Like [`ConnectTarget::find`], but uses the given contexts.
    ///
    /// Fails like [`ConnectTarget::find`].
    pub fn find_in(
        contexts: &ContextStore,
        host: Option<&str>,
        context: Option<&str>,
    ) -> anyhow::Result<Self> {
        if let Some(socket) = Self::socket(host) {
            return Ok(socket);
        }
        let host_addresses = host
            .map(|list| parse_manager_addresses(list, HOST_OPTION))
            .transpose()?;
        if let Some(name) = context.map(str::to_owned).or_else(|| contexts.current()) {
            let folder = contexts.existing(&name)?;
            return Ok(Self::Context {
                name,
                folder,
                host_addresses,
            });
        }
        if let Some(addresses) = host_addresses {
            let address = addresses.join(",");
            return Err(anyhow!(
                "a certificate is required to connect to {address}: get one with `shoal context create \
                 NAME --manager {address} --token TOKEN`"
            ));
        }
        Self::local()
    }

    /// Returns the local manager's socket, if it exists.
    fn local() -> anyhow::Result<Self> {
        let socket = PathBuf::from(LOCAL_SOCKET);
        if socket.exists() {
            return Ok(Self::Socket(socket));
        }
        Err(ExitError::with(
            Exit::NoManager,
            "no cluster is configured: create one with `shoal cluster create HOST...`, or connect to one with `shoal \
             context create NAME --manager ADDR --token TOKEN`; on a manager's host, check that the daemon is running (`systemctl status shoal-manager`)",
        ))
    }

    /// Connects to a manager, trying `failed_address` last. Renews the context's certificate if it is past
    /// half its lifetime.
    ///
    /// Fails with [`Exit::NoManager`] if no manager responds. The message has the error for each address.
    pub(super) async fn connect(
        &self,
        failed_address: Option<&str>,
        mode: ConnectMode,
    ) -> anyhow::Result<ManagerConnection> {
        match self {
            Self::Socket(path) => connect_socket(path).await,
            Self::Credential(credential) => {
                let addresses = dial_order(credential.managers.clone(), failed_address);
                let (address, channel) =
                    dial_any(CREDENTIAL_VARIABLE, addresses, &credential.credentials, mode).await?;
                let address = Some(address);
                Ok(ManagerConnection { channel, address })
            }
            Self::Context {
                name,
                folder,
                host_addresses,
            } => {
                let stored = StoredContext::load(name, folder)?;
                let addresses = host_addresses.as_ref().unwrap_or(&stored.membership.managers);
                let addresses = dial_order(addresses.clone(), failed_address);
                stored.connect(name, folder, addresses, mode).await
            }
        }
    }

    /// Returns the addresses that [`Self::connect`] chooses from, or `None` for a socket.
    pub(super) fn addresses(&self) -> anyhow::Result<Option<Vec<String>>> {
        Ok(match self {
            Self::Socket(_) => None,
            Self::Credential(credential) => Some(credential.managers.clone()),
            Self::Context {
                host_addresses: Some(addresses),
                ..
            } => Some(addresses.clone()),
            Self::Context { name, folder, .. } => {
                Some(StoredContext::load(name, folder)?.membership.managers)
            }
        })
    }

    /// Returns the same cluster with other addresses.
    pub(super) fn with_addresses(mut self, addresses: Vec<String>) -> Self {
        match &mut self {
            Self::Socket(_) => {}
            Self::Credential(credential) => credential.managers = addresses,
            Self::Context { host_addresses, .. } => *host_addresses = Some(addresses),
        }
        self
    }

    /// Renews the context's certificate if its root CAs differ from `roots_pem`. `channel` was authenticated
    /// with the old roots.
    pub(super) async fn renew_if_roots_changed(
        &self,
        channel: &Channel,
        connected_address: &str,
        roots_pem: &str,
    ) -> anyhow::Result<()> {
        if let Self::Context { name, folder, .. } = self {
            let current = StoredContext::load(name, folder)?.credentials;
            if current.roots().to_pem() != roots_pem {
                try_to_renew(channel, folder, &current, connected_address).await;
            }
        }
        Ok(())
    }

    /// Saves the cluster's manager list in the context, so that the context outlives the manager it was
    /// created with. The list always includes `connected_address`, which may be the only address that works
    /// from this workstation.
    pub(super) fn save_managers(&self, advertised: &str, connected_address: Option<&str>) {
        let Self::Context { name, folder, .. } = self else {
            return;
        };
        let Ok(Some(stored)) = folder.membership(None) else {
            return;
        };
        let managers = updated_managers(&stored.managers, advertised, connected_address);
        if same_addresses(&managers, &stored.managers) {
            return;
        }
        if let Err(error) = folder.write_membership(&Membership { managers, ..stored }) {
            notice::send(&format!(
                "warning: failed to save the new manager list in context {name}: {error}"
            ));
        }
    }
}

/// Connects to the first of `addresses` that responds. `origin` names their source in the error.
async fn dial_any(
    origin: &str,
    mut addresses: Vec<String>,
    credentials: &LiveCredentials,
    mode: ConnectMode,
) -> anyhow::Result<(String, Channel)> {
    let uses_ssh = addresses.iter().any(|address| is_ssh(address));
    let delay = match mode {
        ConnectMode::Fast => race::FAST_ATTEMPT_DELAY,
        ConnectMode::Full if uses_ssh => race::SSH_ATTEMPT_DELAY,
        ConnectMode::Full => race::ATTEMPT_DELAY,
    };
    let dialing = race::dial_first(addresses.clone(), delay, |address| {
        let credentials = credentials.clone();
        async move {
            match mode {
                ConnectMode::Full => route::dial_unattended(&address, &credentials).await,
                ConnectMode::Fast => route::dial(&address, &credentials, Prompts::Never).await,
            }
        }
    });
    let mut errors = match dialing.await {
        Ok(connected) => return Ok(connected),
        Err(errors) => errors,
    };
    // Concurrent logins cannot share the terminal, so those that need a password or a passphrase take turns.
    if matches!(mode, ConnectMode::Full)
        && Prompts::detect() == Prompts::Allowed
        && errors.iter().any(anyhow::Error::is::<ssh::PromptNeeded>)
    {
        errors.clear();
        // The same host asks in every command.
        addresses.sort();
        for address in addresses {
            match route::dial(&address, credentials, Prompts::Allowed).await {
                Ok(channel) => return Ok((address, channel)),
                Err(error) => errors.push(error),
            }
        }
    }
    let reasons: Vec<_> = errors.iter().map(|error| format!("{error:#}")).collect();
    let reasons = reasons.join("; ");
    // Neither a credential nor a context that uses SSH discovers managers.
    let others = if origin == CREDENTIAL_VARIABLE {
        ", or list other managers in SHOAL_HOST, separated by commas"
    } else if uses_ssh {
        ", or name other managers with `shoal context update`"
    } else {
        ""
    };
    let text = format!(
        "cannot connect to any manager of {origin}: {reasons}. Run `shoal-manager status` on those hosts{others}"
    );
    Err(ExitError::with(Exit::NoManager, text))
}

async fn connect_socket(path: &std::path::Path) -> anyhow::Result<ManagerConnection> {
    let channel = shoal_identity::dial_local(path).await.map_err(|error| {
        let cause = match error {
            DialError::Unreachable { cause, .. } => cause,
            other => other.to_string(),
        };
        let path = path.display();
        let text = format!("cannot connect to the manager at {path}: {cause}; is the manager running, and are you root? Other users need a context: see `shoal context create --help`");
        ExitError::with(Exit::NoManager, text)
    })?;
    Ok(ManagerConnection {
        channel,
        address: None,
    })
}

/// Shuffles the addresses to spread load across the managers, and moves `failed_address` to the end.
fn dial_order(mut addresses: Vec<String>, failed_address: Option<&str>) -> Vec<String> {
    addresses.shuffle(&mut rand::rng());
    addresses.sort_by_key(|address| Some(address.as_str()) == failed_address);
    addresses
}

/// Parses the comma-separated manager list, and puts `connected_address` first if the list lacks it.
pub(super) fn merge_managers(advertised: &str, connected_address: Option<&str>) -> Vec<String> {
    let mut managers: Vec<String> = advertised
        .split(',')
        // Only the user chooses where `ssh` logs in.
        .filter(|address| !address.is_empty() && !is_ssh(address))
        // Leave room for `connected_address`.
        .take(MANAGERS_MAX - 1)
        .map(str::to_owned)
        .collect();
    if let Some(connected_address) = connected_address
        .filter(|connected_address| !managers.iter().any(|stored| stored == connected_address))
    {
        managers.insert(0, connected_address.to_owned());
    }
    managers
}

/// Returns a context's manager list after the cluster has advertised its own. A context that uses SSH keeps its list,
/// because the advertised addresses may be closed to this workstation. `--host ssh://…` is not saved.
fn updated_managers(stored: &[String], advertised: &str, connected_address: Option<&str>) -> Vec<String> {
    if stored.iter().any(|address| is_ssh(address)) {
        return stored.to_vec();
    }
    merge_managers(advertised, connected_address.filter(|address| !is_ssh(address)))
}

fn same_addresses(left: &[String], right: &[String]) -> bool {
    left.len() == right.len() && left.iter().all(|address| right.contains(address))
}

/// The membership and credentials stored in a context.
struct StoredContext {
    membership: Membership,
    credentials: Credentials,
}

impl StoredContext {
    fn load(name: &str, folder: &IdentityDir) -> anyhow::Result<Self> {
        let damaged =
            || format!("context {name} is corrupt: run `shoal context rm {name}`, then create it again");
        let membership = folder.membership(None).with_context(damaged)?;
        let credentials = folder.credentials(Role::Operator).with_context(damaged)?;
        let (Some(membership), Some(credentials)) = (membership, credentials) else {
            return Err(anyhow!(damaged()));
        };
        Ok(Self {
            membership,
            credentials,
        })
    }

    /// Connects to the first of `addresses` that responds, and renews the certificate if `mode` allows and it
    /// is due.
    async fn connect(
        self,
        name: &str,
        folder: &IdentityDir,
        addresses: Vec<String>,
        mode: ConnectMode,
    ) -> anyhow::Result<ManagerConnection> {
        check_not_expired(name, &self.credentials, clock::now())?;
        let live = LiveCredentials::new(self.credentials);
        let (address, channel) = dial_any(&format!("context {name}"), addresses, &live, mode).await?;
        if matches!(mode, ConnectMode::Full) && clock::now() >= live.load().certificate().renew_at() {
            try_to_renew(&channel, folder, &live.load(), &address).await;
        }
        let address = Some(address);
        Ok(ManagerConnection { channel, address })
    }
}

/// Rejects an expired certificate. The managers do not renew it.
fn check_not_expired(name: &str, credentials: &Credentials, now: Timestamp) -> anyhow::Result<()> {
    match now.ms_since(credentials.certificate().not_after()) {
        0 => Ok(()),
        ago_ms => Err(anyhow!(
            "the certificate of context {name} expired {} ago (the context was unused for too long, or the \
             local clock is wrong): run `shoal context rm {name}`, then create it again with a token from \
             `shoal operator token NAME`",
            format_age(ago_ms)
        )),
    }
}

fn format_age(ago_ms: u64) -> String {
    let hours = ago_ms.div_ceil(3_600_000);
    if hours < 48 {
        format!("{hours} h")
    } else {
        format!("{} days", hours / 24)
    }
}

/// Timeout for a certificate renewal. The command continues without the renewal afterwards.
const RENEW_TIMEOUT: Duration = Duration::from_secs(2);

/// Renews the certificate and only warns on failure. The current certificate is still valid, and the next
/// command retries.
async fn try_to_renew(
    channel: &Channel,
    folder: &IdentityDir,
    current: &Credentials,
    connected_address: &str,
) {
    match tokio::time::timeout(RENEW_TIMEOUT, renew(channel.clone(), current)).await {
        Ok(Ok(renewed)) => {
            let stored = folder
                .membership(None)
                .ok()
                .flatten()
                .map(|stored| stored.managers);
            let advertised = renewed.managers.join(",");
            let managers =
                updated_managers(&stored.unwrap_or_default(), &advertised, Some(connected_address));
            if let Err(error) = folder.write_identity(&renewed.credentials, None, &managers) {
                notice::send(&format!(
                    "warning: failed to save the renewed certificate: {error}"
                ));
            }
        }
        Ok(Err(error)) => notice::send(&format!("warning: failed to renew the certificate: {error}")),
        Err(_elapsed) => notice::send(&format!(
            "warning: failed to renew the certificate: {connected_address} did not respond within \
             {RENEW_TIMEOUT:?}"
        )),
    }
}

#[cfg(test)]
mod tests;

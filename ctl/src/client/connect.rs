//! Connects to a manager: the `--host` address, one of the context's managers in random order, or the local
//! socket. Also keeps the context's certificate and manager list up to date.

use std::path::PathBuf;
use std::time::Duration;

use anyhow::{Context as _, anyhow};
use rand::seq::SliceRandom as _;
use shoal_proto::identity::{
    Credentials, Expect, Folder, LiveCredentials, MANAGERS_MAX, Membership, Role, dial, renew, with_port,
};
use shoal_proto::time::Timestamp;
use tonic::transport::Channel;

use super::race::{self, Nobody};
use crate::clock;
use crate::context::Contexts;
use crate::exit::{Ends, Exit};

/// Path of the local manager's Unix socket, which is reserved for root.
pub const LOCAL_SOCKET: &str = "/run/shoal/manager.sock";

/// The cluster endpoint to connect to.
#[derive(Debug, Clone)]
pub enum Target {
    /// A manager's Unix socket.
    Socket(PathBuf),
    /// The managers of a context, over mTLS.
    Context {
        /// The context's name, for messages.
        name: String,
        /// The directory with the certificate, root CA and manager addresses.
        folder: Folder,
        /// The `--host` address. If set, no other manager is tried.
        only: Option<String>,
    },
}

/// Trades certificate upkeep against connection latency.
#[derive(Debug, Clone, Copy)]
enum Care {
    /// Also renews the certificate if it is due.
    Full,
    /// Connects as fast as possible and skips renewal.
    Glimpse,
}

impl Care {
    const fn next_after(self) -> Duration {
        match self {
            Self::Full => race::NEXT_AFTER,
            Self::Glimpse => race::NEXT_AT_ONCE_AFTER,
        }
    }
}

/// An established connection to a manager.
pub(super) struct Reached {
    pub(super) channel: Channel,
    /// The manager's address, or `None` for the local socket.
    pub(super) address: Option<String>,
}

impl Target {
    /// Resolves the target. In order of precedence: `host` (`--host` or `SHOAL_HOST`), the named or current
    /// context, the local socket.
    ///
    /// # Errors
    /// Fails if the named context does not exist, or if there is neither a context nor a local socket.
    pub fn find(host: Option<&str>, context: Option<&str>) -> anyhow::Result<Self> {
        match Self::socket(host) {
            Some(socket) => Ok(socket),
            None => Self::find_for(Contexts::of_user(), host, context),
        }
    }

    fn find_for(
        contexts: anyhow::Result<Contexts>,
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

    fn socket(host: Option<&str>) -> Option<Self> {
        let path = host?.strip_prefix("unix://")?;
        Some(Self::Socket(PathBuf::from(path)))
    }

    /// Like [`Target::find`], but uses the given contexts.
    ///
    /// # Errors
    /// Same as [`Target::find`].
    pub fn find_in(contexts: &Contexts, host: Option<&str>, context: Option<&str>) -> anyhow::Result<Self> {
        if let Some(socket) = Self::socket(host) {
            return Ok(socket);
        }
        let only = host.map(|h| with_port(h.strip_prefix("tcp://").unwrap_or(h)));
        if let Some(name) = context.map(str::to_owned).or_else(|| contexts.current()) {
            let folder = contexts.folder(&name)?;
            if !folder.path().exists() {
                return Err(anyhow!(
                    "there is no context {name}: `shoal context ls` lists them"
                ));
            }
            return Ok(Self::Context { name, folder, only });
        }
        if let Some(address) = only {
            return Err(anyhow!(
                "to reach {address} a certificate is needed: `shoal context create NAME --manager {address} --token TOKEN` gets one"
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
        Err(Ends::with(
            Exit::NoManager,
            "no cluster is known here: `shoal context create NAME --manager ADDR --token TOKEN` makes it known; on a manager's \
             host its daemon must run (`systemctl status shoal-manager`)",
        ))
    }

    /// Connects to a manager, trying the address `again` last. Renews the context's certificate if it is past
    /// half its lifetime.
    ///
    /// # Errors
    /// Fails with exit code 6 if no manager responds. The message has the error for each address.
    pub(super) async fn connect(&self, again: Option<&str>) -> anyhow::Result<Reached> {
        self.reach(again, Care::Full).await
    }

    /// Connects with minimal latency, for shell completion. Prints no warnings and does not modify the
    /// context.
    pub(super) async fn glimpse(&self) -> anyhow::Result<Reached> {
        self.reach(None, Care::Glimpse).await
    }

    async fn reach(&self, again: Option<&str>, care: Care) -> anyhow::Result<Reached> {
        match self {
            Self::Socket(path) => connect_socket(path).await,
            Self::Context { name, folder, only } => {
                let known = Known::load(name, folder)?;
                let addresses = match only {
                    Some(address) => vec![address.clone()],
                    None => in_turn(known.membership.managers.clone(), again),
                };
                known.reach(name, folder, addresses, care).await
            }
        }
    }

    /// Renews the context's certificate if its root CAs differ from `roots_pem`. `channel` was authenticated
    /// with the old roots.
    pub(super) async fn follow_roots(
        &self,
        channel: &Channel,
        reached: &str,
        roots_pem: &str,
    ) -> anyhow::Result<()> {
        if let Self::Context { name, folder, .. } = self {
            let current = Known::load(name, folder)?.credentials;
            if current.roots().to_pem() != roots_pem {
                try_to_renew(channel, folder, &current, reached).await;
            }
        }
        Ok(())
    }

    /// Saves the cluster's manager list in the context, so that the context outlives the manager it was
    /// created with. The list always includes `reached`, which may be the only address that works from this
    /// workstation.
    pub(super) fn keep_managers(&self, told: &str, reached: Option<&str>) {
        let Self::Context { name, folder, .. } = self else {
            return;
        };
        let Ok(Some(known)) = folder.membership(None) else {
            return;
        };
        let managers = merged(told, reached);
        if same(&managers, &known.managers) {
            return;
        }
        if let Err(error) = folder.write_membership(&Membership { managers, ..known }) {
            anstream::eprintln!("warning: the new list of managers was not kept in context {name}: {error}");
        }
    }
}

#[cfg(unix)]
async fn connect_socket(path: &std::path::Path) -> anyhow::Result<Reached> {
    match shoal_proto::identity::dial_local(path).await {
        Ok(channel) => Ok(Reached {
            channel,
            address: None,
        }),
        Err(error) => {
            let hint = "is the manager running, and are you root?";
            let text = format!("no manager answers on {}: {error}; {hint}", path.display());
            Err(Ends::with(Exit::NoManager, text))
        }
    }
}

#[cfg(not(unix))]
async fn connect_socket(path: &std::path::Path) -> anyhow::Result<Reached> {
    let text = format!(
        "{} is a socket on a manager's host: use a context here",
        path.display()
    );
    Err(Ends::with(Exit::NoManager, text))
}

/// Shuffles the addresses to spread load across the managers, and moves `again` to the end.
fn in_turn(mut addresses: Vec<String>, again: Option<&str>) -> Vec<String> {
    addresses.shuffle(&mut rand::rng());
    addresses.sort_by_key(|address| Some(address.as_str()) == again);
    addresses
}

fn merged(told: &str, reached: Option<&str>) -> Vec<String> {
    let mut managers: Vec<String> = told
        .split(',')
        .filter(|address| !address.is_empty())
        .take(MANAGERS_MAX - 1)
        .map(str::to_owned)
        .collect();
    if let Some(reached) = reached.filter(|reached| !managers.iter().any(|known| known == reached)) {
        managers.insert(0, reached.to_owned());
    }
    managers
}

fn same(one: &[String], other: &[String]) -> bool {
    one.len() == other.len() && one.iter().all(|address| other.contains(address))
}

/// The membership and credentials stored in a context.
struct Known {
    membership: Membership,
    credentials: Credentials,
}

impl Known {
    fn load(name: &str, folder: &Folder) -> anyhow::Result<Self> {
        let damaged =
            || format!("context {name} is damaged: `shoal context rm {name}`, then create it again");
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

    async fn reach(
        self,
        name: &str,
        folder: &Folder,
        addresses: Vec<String>,
        care: Care,
    ) -> anyhow::Result<Reached> {
        check_not_expired(name, &self.credentials, clock::now())?;
        let (expect, live) = (
            Expect::manager(self.membership.cluster),
            LiveCredentials::new(self.credentials),
        );
        let found = race::first(addresses, care.next_after(), |address| {
            let live = live.clone();
            async move { dial(&address, expect, &live).await }
        });
        match found.await {
            Ok((address, channel)) => {
                if matches!(care, Care::Full) && due(&live.load(), clock::now()) {
                    try_to_renew(&channel, folder, &live.load(), &address).await;
                }
                let address = Some(address);
                Ok(Reached { channel, address })
            }
            Err(Nobody(reasons)) => {
                let text = format!("no manager of context {name} answers: {}", reasons.join("; "));
                Err(Ends::with(Exit::NoManager, text))
            }
        }
    }
}

/// Rejects an expired certificate. It cannot be renewed, because the cluster does not record operators' keys.
fn check_not_expired(name: &str, credentials: &Credentials, now: Timestamp) -> anyhow::Result<()> {
    match now.ms_since(credentials.certificate().not_after()) {
        0 => Ok(()),
        ago_ms => Err(anyhow!(
            "the certificate of context {name} expired {} ago, because it was not used for so long (or this clock is \
             wrong): `shoal context rm {name}`, then create it again with a token that `shoal cluster join-token operator` \
             prints on a manager",
            in_words(ago_ms)
        )),
    }
}

fn in_words(ago_ms: u64) -> String {
    let hours = ago_ms.div_ceil(3_600_000);
    if hours < 48 {
        format!("{hours} h")
    } else {
        format!("{} days", hours / 24)
    }
}

/// Timeout for a certificate renewal. The command continues without the renewal afterwards.
const RENEW_WITHIN: Duration = Duration::from_secs(2);

/// Renews the certificate and only warns on failure. The current certificate is still valid, and the next
/// command retries.
async fn try_to_renew(channel: &Channel, folder: &Folder, current: &Credentials, reached: &str) {
    let renewed = tokio::time::timeout(RENEW_WITHIN, renew(channel.clone(), current)).await;
    let Ok(renewed) = renewed else {
        anstream::eprintln!(
            "warning: the certificate was not renewed: {reached} did not answer within {RENEW_WITHIN:?}"
        );
        return;
    };
    match renewed {
        Ok(joined) => {
            let managers = merged(&joined.managers.join(","), Some(reached));
            if let Err(error) = folder.write_identity(&joined.credentials, None, &managers) {
                anstream::eprintln!("warning: the renewed certificate was not kept: {error}");
            }
        }
        Err(error) => anstream::eprintln!("warning: the certificate was not renewed: {error}"),
    }
}

fn due(credentials: &Credentials, now: Timestamp) -> bool {
    now >= credentials.certificate().renew_at()
}

#[cfg(test)]
#[path = "connect_test.rs"]
mod tests;

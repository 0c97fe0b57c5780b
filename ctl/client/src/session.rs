//! Connection settings shared by all commands of one invocation.

use std::fmt;
use std::sync::{Mutex, MutexGuard, PoisonError};

use crate::api::{ClusterClient, ConnectTarget, Freshness};

/// Selects the target cluster. The connection is opened on demand, so that file errors are reported without a
/// cluster.
#[derive(Debug, Clone)]
pub struct Session {
    /// Manager address, if specified.
    pub host: Option<String>,
    /// Context name, if specified.
    pub context: Option<String>,
    /// Whether stale reads are allowed.
    pub freshness: Freshness,
    pub idle: IdleClient,
}

/// A client that one step of a command has left for the next. A clone is empty, because its session may get other
/// settings.
#[derive(Default)]
pub struct IdleClient(Mutex<Option<ClusterClient>>);

impl IdleClient {
    fn lock(&self) -> MutexGuard<'_, Option<ClusterClient>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Clone for IdleClient {
    fn clone(&self) -> Self {
        Self::default()
    }
}

impl fmt::Debug for IdleClient {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("IdleClient").finish_non_exhaustive()
    }
}

impl Session {
    /// Connects to the cluster, unless a client was released.
    ///
    /// Fails if no cluster is configured or no manager responds.
    pub async fn cluster(&self) -> anyhow::Result<ClusterClient> {
        let idle = self.idle.lock().take();
        if let Some(client) = idle {
            return Ok(client);
        }
        let target = ConnectTarget::find(self.host.as_deref(), self.context.as_deref())?;
        ClusterClient::connect(target, self.freshness).await
    }

    /// Keeps a client from [`Self::cluster`] for its next call. A new connection through SSH takes two round trips.
    pub fn release(&self, client: ClusterClient) {
        *self.idle.lock() = Some(client);
    }
}

#[cfg(test)]
mod tests {
    use super::{Freshness, IdleClient, Session};

    #[tokio::test]
    async fn released_client_serves_one_later_call_of_the_same_session() {
        let directory = tempfile::tempdir().unwrap();
        let socket = directory.path().join("manager.sock");
        let _listener = tokio::net::UnixListener::bind(&socket).unwrap();
        let session = Session {
            host: Some(format!("unix://{}", socket.display())),
            context: None,
            freshness: Freshness::Linearizable,
            idle: IdleClient::default(),
        };
        session.release(session.cluster().await.unwrap());
        std::fs::remove_file(&socket).unwrap();
        assert!(session.clone().cluster().await.is_err());
        assert!(session.cluster().await.is_ok());
        assert!(session.cluster().await.is_err());
    }
}

//! Change notifications for polling loops. A notification carries no data, so the caller reads the state
//! again after each one.

use std::time::Duration;

use shoal_proto::wire;
use tokio::time::timeout;
use tonic::Streaming;

use super::Cluster;

/// Maximum wait for a notification. The caller polls at least this often, even if the watch is idle.
const LOOK_AT_LEAST_EVERY: Duration = Duration::from_secs(2);
/// Window in which a burst of changes is merged into one notification.
const GATHER: Duration = Duration::from_millis(100);

/// Watches a set of services and their tasks for changes.
pub struct Changes {
    services: Vec<String>,
    stream: Option<Streaming<wire::WatchEvent>>,
}

impl Changes {
    /// Creates a watcher for the services with these IDs, or for all services if the list is empty.
    #[must_use]
    pub const fn of(services: Vec<String>) -> Self {
        Self {
            services,
            stream: None,
        }
    }

    /// Waits until the state may have changed. A broken watch is reopened on the next call, through another
    /// manager if necessary.
    pub async fn next(&mut self, cluster: &mut Cluster) {
        if self.stream.is_none() {
            self.stream = self.open(cluster).await;
        }
        match self.stream.as_mut() {
            None => tokio::time::sleep(LOOK_AT_LEAST_EVERY / 4).await,
            Some(stream) => match timeout(LOOK_AT_LEAST_EVERY, changed(stream)).await {
                Ok(true) => gather(stream).await,
                Ok(false) => self.stream = None,
                Err(_elapsed) => {}
            },
        }
    }

    async fn open(&self, cluster: &mut Cluster) -> Option<Streaming<wire::WatchEvent>> {
        let kinds = ["service", "task"].map(str::to_owned).to_vec();
        let request = wire::WatchRequest {
            since: 0,
            kinds,
            service_ids: self.services.clone(),
            before: false,
            oldest: false,
            notices: false,
        };
        cluster.call(request, async |c, r| c.watch(r).await).await.ok()
    }
}

/// Waits for a change, skipping keepalives. Returns `false` if the stream has ended.
async fn changed(stream: &mut Streaming<wire::WatchEvent>) -> bool {
    loop {
        match stream.message().await {
            Ok(Some(event)) if matches!(event.what, Some(wire::watch_event::What::Current(_))) => {}
            Ok(Some(_change)) => return true,
            Ok(None) | Err(_) => return false,
        }
    }
}

async fn gather(stream: &mut Streaming<wire::WatchEvent>) {
    let all = async { while changed(stream).await {} };
    // The timeout is the normal exit. It ends the debounce window.
    timeout(GATHER, all).await.ok();
}

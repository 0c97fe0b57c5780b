//! Fetches the content of secrets and configs from the connected manager. The content is not cached.

use std::sync::Arc;

use async_trait::async_trait;
use shoal_proto::id::VersionId;
use shoal_proto::object::config::CONFIG_BYTES_MAX;
use shoal_proto::wire::FetchContentRequest;
use shoal_proto::wire::dispatcher_client::DispatcherClient;
use tokio::sync::watch;
use tonic::transport::Channel;

use crate::task::executor::ContentSource;

/// Fetches secrets and configs over the current session, and fails if there is none. Cheap to clone.
#[derive(Clone, Default)]
pub struct ContentFetcher {
    channel: Arc<watch::Sender<Option<Channel>>>,
}

impl ContentFetcher {
    /// Sets the current session's channel, or `None` when the session ends.
    pub(super) fn set_channel(&self, channel: Option<Channel>) {
        self.channel.send_replace(channel);
    }
}

#[async_trait]
impl ContentSource for ContentFetcher {
    async fn fetch(&self, version: VersionId) -> Result<Vec<u8>, String> {
        let channel = self
            .channel
            .borrow()
            .clone()
            .ok_or_else(|| "no manager is reachable".to_owned())?;
        let status_message = |status: tonic::Status| status.message().to_owned();
        let request = FetchContentRequest {
            version_id: version.to_string(),
        };
        let response = DispatcherClient::new(channel)
            .fetch_content(request)
            .await
            .map_err(status_message)?;
        let mut chunks = response.into_inner();
        let mut bytes = Vec::new();
        while let Some(chunk) = chunks.message().await.map_err(status_message)? {
            bytes.extend_from_slice(&chunk.bytes);
            if bytes.len() > CONFIG_BYTES_MAX {
                return Err(format!(
                    "version {version} is larger than {CONFIG_BYTES_MAX} bytes"
                ));
            }
        }
        Ok(bytes)
    }
}

//! Fetches the content of secrets and configs from the connected manager. The content is not cached. Also requests
//! copies of images.

use std::sync::Arc;

use async_trait::async_trait;
use shoal_proto::id::{TaskId, VersionId};
use shoal_proto::object::config::CONFIG_BYTES_MAX;
use shoal_proto::wire::dispatcher_client::DispatcherClient;
use shoal_proto::wire::{CopyImageRequest, FetchContentRequest};
use tokio::sync::watch;
use tonic::Status;
use tonic::transport::Channel;

use crate::task::executor::{ContentError, ContentSource, ImageCopyError};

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

    fn client(&self) -> Result<DispatcherClient<Channel>, ContentError> {
        let channel = self.channel.borrow().clone();
        channel.map(DispatcherClient::new).ok_or(ContentError::NoManager)
    }
}

#[async_trait]
impl ContentSource for ContentFetcher {
    async fn fetch(&self, version: VersionId) -> Result<Vec<u8>, ContentError> {
        let request = FetchContentRequest {
            version_id: version.to_string(),
        };
        let response = self.client()?.fetch_content(request).await?;
        let mut chunks = response.into_inner();
        let mut bytes = Vec::new();
        while let Some(chunk) = chunks.message().await? {
            bytes.extend_from_slice(&chunk.bytes);
            if bytes.len() > CONFIG_BYTES_MAX {
                return Err(ContentError::TooLarge(version));
            }
        }
        Ok(bytes)
    }

    async fn copy_image(&self, task: TaskId) -> Result<(), ImageCopyError> {
        let mut session = self.channel.subscribe();
        let mut client = self
            .client()
            .map_err(|error| ImageCopyError::Interrupted(error.to_string()))?;
        let task_id = task.to_string();
        let response = tokio::select! {
            response = client.copy_image(CopyImageRequest { task_id }) => response,
            // A leader that has lost power would never respond.
            _ = session.changed() => Err(Status::unavailable("the connection to the leader has ended")),
        };
        match response.map(|response| response.into_inner().error) {
            Ok(error) if error.is_empty() => Ok(()),
            Ok(error) => Err(ImageCopyError::Failed(error)),
            Err(status) => Err(ImageCopyError::Interrupted(status.message().to_owned())),
        }
    }
}

//! RPCs that inspect images on the nodes and upload images to them.

use futures::{Stream, StreamExt as _};
use shoal_proto::wire::{self, send_image_up as up};

use super::{ClusterClient, RegistryCredential, status_to_error};

impl ClusterClient {
    /// Returns the IDs of the ready nodes that have an image or could not be queried.
    ///
    /// Fails if no manager responds.
    pub async fn possible_image_nodes(&mut self, image: &str) -> anyhow::Result<Vec<String>> {
        let response = self.inspect_image(image).await?;
        Ok([response.node_ids, response.unknown_node_ids].concat())
    }

    /// Queries every ready node for an image.
    pub async fn inspect_image(&mut self, image: &str) -> anyhow::Result<wire::ImageInspection> {
        let request = wire::InspectImageRequest {
            image: image.to_owned(),
            ..Default::default()
        };
        self.call(request, async |c, r| c.inspect_image(r).await).await
    }

    /// Returns the paths that an image declares with `VOLUME`. With `pull`, one node pulls the image if none
    /// has it.
    ///
    /// Fails if no manager responds.
    pub async fn image_volumes(
        &mut self,
        image: &str,
        pull: bool,
        credential: Option<RegistryCredential>,
    ) -> anyhow::Result<Vec<String>> {
        let request = wire::InspectImageRequest {
            image: image.to_owned(),
            pull,
            credential: credential.map(Into::into),
            volumes_only: true,
        };
        let response = self.call(request, async |c, r| c.inspect_image(r).await).await?;
        Ok(response.volumes)
    }

    /// Uploads a `docker save` archive to one node, in chunks of at most 64 KiB. Returns early if the node
    /// already has the image.
    ///
    /// Fails if the node is unavailable or its Engine rejects the image.
    pub async fn send_image(
        &mut self,
        image: &str,
        node: &str,
        chunks: impl Stream<Item = Vec<u8>> + Send + 'static,
    ) -> anyhow::Result<()> {
        self.wait_for_leader().await?;
        let start = wire::SendImageStart {
            image: image.to_owned(),
            node: node.to_owned(),
        };
        let start = futures::stream::iter([up::Message::Start(start)]);
        let requests = start.chain(chunks.map(up::Message::Piece));
        let requests = requests.map(|message| wire::SendImageUp {
            message: Some(message),
        });
        let result = self.control.send_image(requests).await;
        result.map(drop).map_err(status_to_error)
    }
}

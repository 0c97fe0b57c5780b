//! RPCs that inspect images on the nodes and upload images to them.

use futures::{Stream, StreamExt as _};
use shoal_proto::wire::{self, send_image_up as up};

use super::{Cluster, Credential, explain};

/// The result of inspecting an image on the nodes.
#[derive(Debug, Clone, Default)]
pub struct LocalImage {
    /// IDs of the nodes that have the image or could not be queried.
    pub possible_nodes: Vec<String>,
    /// The paths that the image declares with `VOLUME`.
    pub volumes: Vec<String>,
}

impl Cluster {
    /// Inspects an image on the ready nodes. With `pull`, one node pulls the image if none has it.
    ///
    /// # Errors
    /// Fails if no manager responds or the managers are too old for this RPC.
    pub async fn inspect_image(
        &mut self,
        image: &str,
        pull: bool,
        credential: Option<Credential>,
    ) -> anyhow::Result<LocalImage> {
        let request = wire::InspectImageRequest {
            image: image.to_owned(),
            pull,
            credential: credential.map(Into::into),
        };
        let found = self.call(request, async |c, r| c.inspect_image(r).await).await?;
        Ok(LocalImage {
            possible_nodes: [found.node_ids, found.unknown_node_ids].concat(),
            volumes: found.volumes,
        })
    }

    /// Uploads a `docker save` archive to one node, in chunks of at most 64 KiB. Returns early if the node
    /// already has the image.
    ///
    /// # Errors
    /// Fails if the node is unavailable or its Engine rejects the image.
    pub async fn send_image(
        &mut self,
        image: &str,
        node: &str,
        pieces: impl Stream<Item = Vec<u8>> + Send + 'static,
    ) -> anyhow::Result<()> {
        self.find_leader().await?;
        let start = wire::SendImageStart {
            image: image.to_owned(),
            node: node.to_owned(),
        };
        let start = futures::stream::iter([up::Message::Start(start)]);
        let said = start.chain(pieces.map(up::Message::Piece));
        let said = said.map(|message| wire::SendImageUp {
            message: Some(message),
        });
        let done = self.control.send_image(said).await;
        done.map(drop).map_err(|status| explain(&status))
    }
}

//! The images on the nodes.

use futures::{Stream, StreamExt as _};
use shoal_proto::wire::{self, send_image_up as up};

use super::{Cluster, Credential, explain};

/// What the nodes know of an image.
#[derive(Debug, Clone, Default)]
pub struct LocalImage {
    /// Ids of the nodes that have the image or could not be asked.
    pub possible_nodes: Vec<String>,
    /// The paths that the image declares with `VOLUME`.
    pub volumes: Vec<String>,
}

impl Cluster {
    /// Asks the ready nodes about an image. With `pull`, one node pulls the image if none has it.
    ///
    /// # Errors
    /// When no manager answers, or the managers are too old.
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

    /// Sends an image to one node, as `docker save` writes it, in pieces of at most 64 KiB. Returns early where the node has
    /// it.
    ///
    /// # Errors
    /// When the node is not there, or its Engine does not take the image.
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

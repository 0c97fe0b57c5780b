//! Bulk request handlers for images: loading an image that an operator uploads because it is in no registry,
//! and inspecting a local image.

use std::io;

use futures::StreamExt;
use shoal_proto::wire::{self, bulk_up::Message as Up};
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;

use super::bulk::{Input, Out, send};
use crate::engine::{Engine, EngineError};

/// Number of chunks buffered between the connection and the Engine.
const PIECES_MAX: usize = 4;

/// Streams an uploaded image archive into the Engine. If the image is already present, completes immediately
/// without reading the upload.
pub(super) async fn load(
    engine: &dyn Engine,
    out: &Out,
    request: u64,
    asked: wire::LoadImageOnNode,
    input: mpsc::Receiver<Input>,
) -> Result<(), String> {
    let said = |error: EngineError| error.to_string();
    send(out, Up::Open(wire::PipeOpen { request })).await?;
    if engine.image_present(&asked.image).await.map_err(said)? {
        return Ok(());
    }
    tracing::info!(operator = asked.operator, image = asked.image, "an image is sent");
    let (to, archive) = mpsc::channel(PIECES_MAX);
    let loading = engine.load_images(ReceiverStream::new(archive).boxed());
    tokio::pin!(loading);
    tokio::select! {
        loaded = &mut loading => loaded,
        () = feed(input, to) => loading.await,
    }
    .map_err(said)?;
    if engine.image_present(&asked.image).await.map_err(said)? {
        Ok(())
    } else {
        Err(format!("what was sent holds no image {}", asked.image))
    }
}

/// Forwards the uploaded chunks. A truncated upload ends with an error, so that the Engine does not mistake
/// it for a complete archive.
async fn feed(mut input: mpsc::Receiver<Input>, to: mpsc::Sender<io::Result<bytes::Bytes>>) {
    loop {
        let piece = match input.recv().await {
            Some(Input::Piece(bytes)) => Ok(bytes.into()),
            Some(Input::End) => return,
            Some(Input::Resize(_)) => continue,
            None => Err(io::Error::new(
                io::ErrorKind::UnexpectedEof,
                "the rest did not come",
            )),
        };
        let last = piece.is_err();
        if to.send(piece).await.is_err() || last {
            return;
        }
    }
}

/// Reports whether this node has an image, and the volumes that it declares.
pub(super) async fn inspect(
    engine: &dyn Engine,
    out: &Out,
    request: u64,
    reference: &str,
) -> Result<(), String> {
    let volumes = engine
        .image_volumes(reference)
        .await
        .map_err(|error| error.to_string())?;
    let image = wire::LocalImage {
        request,
        present: volumes.is_some(),
        volumes: volumes.unwrap_or_default(),
    };
    send(out, Up::LocalImage(image)).await
}

#[cfg(test)]
mod tests {
    use shoal_proto::wire;
    use tokio::sync::mpsc;

    use super::load;
    use crate::engine::Engine;
    use crate::engine::fake::{FakeCore, FakeEngine};
    use crate::session::bulk::Input;

    /// Uploads `pieces` as an archive, which for the fake Engine is just the image name. Omitting
    /// `Input::End` simulates a dropped connection.
    async fn sent(engine: &FakeEngine, image: &str, pieces: Vec<Input>) -> Result<(), String> {
        let ((input, said), (out, _heard)) = (mpsc::channel(8), mpsc::channel(8));
        for piece in pieces {
            input.send(piece).await.unwrap();
        }
        drop(input);
        let asked = wire::LoadImageOnNode {
            image: image.to_owned(),
            ..wire::LoadImageOnNode::default()
        };
        load(engine, &out, 1, asked, said).await
    }

    fn piece(text: &str) -> Input {
        Input::Piece(text.as_bytes().to_vec())
    }

    #[tokio::test]
    async fn a_whole_image_is_there_afterwards_and_nothing_else_counts_as_one() {
        let engine = FakeEngine::new(FakeCore::new(&["old:1"]));
        sent(&engine, "new:1", vec![piece("new"), piece(":1"), Input::End])
            .await
            .unwrap();
        assert!(engine.image_present("new:1").await.unwrap());
        let cut = sent(&engine, "cut:1", vec![piece("cut:1")]).await.unwrap_err();
        assert!(cut.contains("the rest did not come"), "{cut}");
        assert!(!engine.image_present("cut:1").await.unwrap());
        let other = sent(&engine, "web:1", vec![piece("api:1"), Input::End]).await;
        assert_eq!(other.unwrap_err(), "what was sent holds no image web:1");
        // An image that is already present needs no upload.
        sent(&engine, "old:1", Vec::new()).await.unwrap();
    }
}

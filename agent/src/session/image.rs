//! Bulk request handlers for images: resolve, pull, inspect, save, and load an image that comes from an operator or
//! another node.
//!
//! A bulk request is one that a manager sends over the agent's separate connection for large transfers. `Up`
//! is a response to the manager.

use std::io;

use anyhow::{Result, ensure};
use futures::StreamExt;
use shoal_proto::limits::CHUNK_BYTES_MAX;
use shoal_proto::spec::image::has_upload_tag;
use shoal_proto::wire::{self, bulk_up::Message as Up};
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;

use super::bulk::{BulkInput, Responder};
use super::{convert, describe};
use crate::engine::{Engine, with_each_credential};

/// Number of chunks buffered between the connection and the Engine.
const CHUNKS_MAX: usize = 4;

/// Streams an uploaded image archive into the Engine. If the image is already present, completes immediately
/// without reading the upload.
pub(super) async fn load(
    engine: &dyn Engine,
    out: &Responder,
    params: wire::LoadImageOnNode,
    input: mpsc::Receiver<BulkInput>,
) -> Result<()> {
    out.open().await?;
    let _hold = engine.hold_image(&params.image).await;
    let image = &params.image;
    let is_new = !engine.image_present(image).await?;
    if is_new {
        receive(engine, &params, input).await?;
    }
    // A deploy creates this kind of tag on the machine that builds, which may be a node.
    if has_upload_tag(image) || (is_new && image.contains('@')) {
        engine.adopt_image(image, params.is_referenced).await?;
    }
    Ok(())
}

async fn receive(
    engine: &dyn Engine,
    params: &wire::LoadImageOnNode,
    input: mpsc::Receiver<BulkInput>,
) -> Result<()> {
    tracing::info!(
        operator = params.operator,
        image = params.image,
        "receiving an image"
    );
    let (sender, archive) = mpsc::channel(CHUNKS_MAX);
    let loading = engine.load_images(ReceiverStream::new(archive).boxed());
    tokio::pin!(loading);
    tokio::select! {
        loaded = &mut loading => loaded,
        () = forward_chunks(input, sender) => loading.await,
    }?;
    let image = &params.image;
    let is_loaded = engine.image_present(image).await?;
    ensure!(is_loaded, "the uploaded archive does not contain image {image}");
    Ok(())
}

/// Forwards the uploaded chunks. A truncated upload ends with an error, so that the Engine does not mistake
/// it for a complete archive.
async fn forward_chunks(
    mut input: mpsc::Receiver<BulkInput>,
    sender: mpsc::Sender<io::Result<bytes::Bytes>>,
) {
    loop {
        let chunk = match input.recv().await {
            Some(BulkInput::Chunk(bytes)) => Ok(bytes.into()),
            Some(BulkInput::End) => return,
            Some(BulkInput::Resize(_) | BulkInput::PartUrl(_)) => continue,
            None => Err(io::Error::new(
                io::ErrorKind::UnexpectedEof,
                "the image upload was interrupted",
            )),
        };
        let is_interrupted = chunk.is_err();
        if sender.send(chunk).await.is_err() || is_interrupted {
            return;
        }
    }
}

/// Streams an image's archive to the manager.
pub(super) async fn save(engine: &dyn Engine, out: &Responder, reference: &str) -> Result<()> {
    out.open().await?;
    let _hold = engine.hold_image(reference).await;
    let mut archive = engine.save_image(reference).await?;
    while let Some(bytes) = archive.next().await {
        for chunk in bytes?.chunks(CHUNK_BYTES_MAX) {
            let is_stderr = false;
            out.chunk(chunk.to_vec(), is_stderr).await?;
        }
    }
    Ok(())
}

/// Reports the digest and platforms that a reference has in its registry.
pub(super) async fn resolve(
    engine: &dyn Engine,
    out: &Responder,
    params: wire::ResolveImageOnNode,
) -> Result<()> {
    let credentials = params.credential.map(convert::decode_credentials);
    let resolve = |credential| engine.resolve(&params.image, credential);
    let resolved = with_each_credential(credentials.as_slice(), resolve).await?;
    let image = wire::ImageResolved {
        request: out.request,
        digest: resolved.digest,
        platforms: resolved.platforms.iter().map(Into::into).collect(),
    };
    out.send(Up::Image(image)).await
}

/// Pulls an image before a task needs it. Skips an image that is already present, as a task would.
pub(super) async fn pull(engine: &dyn Engine, params: wire::ResolveImageOnNode) -> Result<()> {
    let _hold = engine.hold_image(&params.image).await;
    if !engine.image_present(&params.image).await? {
        let credentials = params.credential.map(convert::decode_credentials);
        let ignore_progress = drop::<String>;
        let pull = |credential| engine.pull(&params.image, credential, &ignore_progress);
        with_each_credential(credentials.as_slice(), pull).await?;
    }
    Ok(())
}

/// Reports whether this node has an image, its content, and the volumes that it declares.
pub(super) async fn inspect(engine: &dyn Engine, out: &Responder, reference: &str) -> Result<()> {
    let volumes = engine.image_volumes(reference).await?;
    let content = engine.image_content(reference).await?;
    let free_bytes = match volumes {
        Some(_) => 0,
        None => describe::free_image_bytes(&engine.info().await?.root_dir),
    };
    let image = wire::LocalImage {
        request: out.request,
        size_bytes: content.as_ref().map_or(0, |content| content.size_bytes),
        free_bytes,
        present: volumes.is_some(),
        volumes: volumes.unwrap_or_default(),
        content: content.map(|content| wire::ImageContent {
            fingerprint: content.fingerprint,
            container_ids: content.containers,
        }),
    };
    out.send(Up::LocalImage(image)).await
}

#[cfg(test)]
mod tests {
    use shoal_proto::wire;
    use tokio::sync::mpsc;

    use super::load;
    use crate::engine::Engine;
    use crate::engine::fake::{FakeCore, FakeEngine};
    use crate::session::bulk::{BulkInput, Responder};

    /// Uploads `chunks` as an archive, which for the fake Engine is just the image name. Omitting
    /// `BulkInput::End` simulates a dropped connection.
    async fn upload(engine: &FakeEngine, image: &str, chunks: Vec<BulkInput>) -> Result<(), String> {
        let (input, input_rx) = mpsc::channel(8);
        let (out, _responses) = mpsc::channel(8);
        for chunk in chunks {
            input.send(chunk).await.unwrap();
        }
        drop(input);
        let params = wire::LoadImageOnNode {
            image: image.to_owned(),
            ..wire::LoadImageOnNode::default()
        };
        let loaded = load(engine, &Responder { out, request: 1 }, params, input_rx).await;
        loaded.map_err(|error| error.to_string())
    }

    fn chunk(text: &str) -> BulkInput {
        BulkInput::Chunk(text.as_bytes().to_vec())
    }

    #[tokio::test]
    async fn loads_only_a_complete_archive_of_the_requested_image() {
        let engine = FakeEngine::new(FakeCore::new(&["old:1"]));
        upload(&engine, "new:1", vec![chunk("new"), chunk(":1"), BulkInput::End])
            .await
            .unwrap();
        assert!(engine.image_present("new:1").await.unwrap());
        let truncated = upload(&engine, "cut:1", vec![chunk("cut:1")]).await.unwrap_err();
        assert!(
            truncated.contains("the image upload was interrupted"),
            "{truncated}"
        );
        assert!(!engine.image_present("cut:1").await.unwrap());
        let other = upload(&engine, "web:1", vec![chunk("api:1"), BulkInput::End]).await;
        assert_eq!(
            other.unwrap_err(),
            "the uploaded archive does not contain image web:1"
        );
        // An image that is already present needs no upload.
        upload(&engine, "old:1", Vec::new()).await.unwrap();
    }
}

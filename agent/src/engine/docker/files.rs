//! Reads and writes a container's files through the Engine's archive API, which needs no program in the container.

use std::time::Duration;

use bollard::query_parameters::{
    ContainerArchiveInfoOptionsBuilder, DownloadFromContainerOptionsBuilder, UploadToContainerOptionsBuilder,
};
use bytes::Bytes;
use futures::StreamExt as _;

use super::DockerEngine;
use crate::engine::archive::whole_archive;
use crate::engine::{EngineResult, EngineStream, PathKind, Upload};

/// Timeout for writing or deleting many files.
pub(super) const FILE_OPERATION_TIMEOUT: Duration = Duration::from_secs(7 * 24 * 3_600);
/// The bit of Go's `FileMode` for a directory.
const MODE_DIRECTORY: u32 = 1 << 31;

pub(super) async fn stat(
    engine: &DockerEngine,
    container: &str,
    path: &str,
) -> EngineResult<Option<PathKind>> {
    let options = ContainerArchiveInfoOptionsBuilder::new().path(path).build();
    let found = engine
        .client()?
        .get_container_archive_info(container, Some(options))
        .await;
    Ok(engine.if_found(found)?.map(|stat| match stat.link_target {
        target if !target.is_empty() => PathKind::Link(target),
        _ if stat.file_mode & MODE_DIRECTORY != 0 => PathKind::Directory,
        _ => PathKind::Other,
    }))
}

pub(super) fn read(engine: &DockerEngine, container: &str, path: &str) -> EngineResult<EngineStream<Bytes>> {
    let options = DownloadFromContainerOptionsBuilder::new().path(path).build();
    let chunks = engine.client()?.download_from_container(container, Some(options));
    let detached = engine.detached();
    Ok(whole_archive(
        chunks.map(move |chunk| detached.check(chunk)).boxed(),
    ))
}

/// An error in the stream aborts the upload.
pub(super) async fn write(
    engine: &DockerEngine,
    container: &str,
    directory: &str,
    archive: Upload,
) -> EngineResult<()> {
    let options = UploadToContainerOptionsBuilder::new()
        .path(directory)
        .no_overwrite_dir_non_dir("true");
    let client = engine.client_with_timeout(FILE_OPERATION_TIMEOUT)?;
    let uploaded = client.upload_to_container(
        container,
        Some(options.build()),
        bollard::body_try_stream(archive),
    );
    engine.check(uploaded.await)
}

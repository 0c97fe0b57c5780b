//! Handles `FetchContent`: streams one version of a secret or config to a node. The node must have a task
//! that uses that version.

use futures::StreamExt as _;
use shoal_core::dispatcher::content::may_fetch;
use shoal_proto::id::{NodeId, VersionId};
use shoal_proto::wire;
use tonic::Status;

use super::Dispatcher;
use crate::rpc::{ResponseStream, parse_field};

/// Maximum payload of one message.
const CHUNK_BYTES: usize = 256 * 1024;

pub(super) fn fetch(
    dispatcher: &Dispatcher,
    node: NodeId,
    version: &str,
) -> Result<ResponseStream<wire::ContentChunk>, Status> {
    let version: VersionId = parse_field("version_id", version)?;
    let state = dispatcher.store.state();
    // `with_names` replaces unquoted ids in errors with names. The node must not learn this name.
    let denied = || Status::permission_denied(format!("no task on node {node} uses version \"{version}\""));
    let digest = may_fetch(&state, node, version).ok_or_else(denied)?;
    let blob = state.blob(&digest).filter(|blob| blob.is_complete());
    let bytes = blob.map(|blob| blob.bytes.0.clone());
    let bytes = bytes.ok_or_else(|| {
        Status::unavailable(format!(
            "the content of version {version} is not available on this manager yet"
        ))
    })?;
    let chunk_count = bytes.len().div_ceil(CHUNK_BYTES).max(1);
    let stream = futures::stream::iter(0..chunk_count).map(move |index| {
        let end = bytes.len().min((index + 1) * CHUNK_BYTES);
        Ok(wire::ContentChunk {
            bytes: bytes[index * CHUNK_BYTES..end].to_vec(),
        })
    });
    Ok(Box::pin(stream))
}

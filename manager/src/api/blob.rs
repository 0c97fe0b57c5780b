//! Handles `UploadBlob`. A blob is the content of a secret or config, stored in the replicated state under
//! its digest. Clients upload the blob first, and refer to it by digest in a later request. The content never
//! appears in log output.

use shoal_core::state::blob::{BLOB_BYTES_MAX, BLOB_CHUNK_BYTES_MAX, BlobBytes, Chunk};
use shoal_core::state::limit::PROPOSAL_TRANSACTIONS_MAX;
use shoal_core::state::{Change, Guard, Proposal, Transaction};
use shoal_identity::Caller;
use shoal_proto::digest::Digest;
use shoal_proto::object::Cause;
use shoal_proto::wire;
use tonic::{Request, Response, Status, Streaming};

use super::Api;
use crate::rpc::RpcResult;
use crate::state_machine::new_cause;

/// Receives a blob, commits it with one Raft entry per chunk, and returns its digest.
pub(super) async fn upload(
    api: &Api,
    request: Request<Streaming<wire::BlobChunk>>,
) -> RpcResult<wire::BlobUploaded> {
    let caller = Caller::from_request(&request)?.clone();
    let bytes = read_content(request.into_inner()).await?;
    let digest = Digest::of(&bytes);
    // A deployer may refer only to the digests that it has uploaded itself.
    api.uploads.insert(&caller, digest);
    let cause = new_cause(caller.actor(), "upload");
    evict_unused(api, digest, bytes.len() as u64, &cause).await?;
    for chunk in chunks_to_write(api, digest, &bytes) {
        let mut transaction = Transaction::new();
        transaction.change(Change::BlobChunk(chunk));
        api.store.commit(cause.clone(), transaction).await?;
    }
    Ok(Response::new(wire::BlobUploaded {
        digest: digest.to_string(),
    }))
}

/// Deletes unused blobs before their one-hour grace period ends, if the new blob would not fit otherwise.
async fn evict_unused(api: &Api, digest: Digest, size: u64, cause: &Cause) -> Result<(), Status> {
    let state = api.state();
    if state.blob(&digest).is_some() {
        return Ok(());
    }
    for digests in state.blobs_to_evict(size).chunks(PROPOSAL_TRANSACTIONS_MAX) {
        let delete = |digest: &Digest| {
            let mut transaction = Transaction::new();
            transaction
                .guard(Guard::BlobUnused(*digest))
                .change(Change::BlobDelete(*digest));
            transaction
        };
        // The guard keeps a blob that has come into use in the meantime. The upload then fails with the limit
        // error.
        let transactions = digests.iter().map(delete).collect();
        let proposal = Proposal::new(api.store.leader.now(), cause.clone(), transactions);
        api.store.queue.propose(None, proposal).await?;
    }
    Ok(())
}

async fn read_content(mut chunks: Streaming<wire::BlobChunk>) -> Result<Vec<u8>, Status> {
    let mut bytes = Vec::new();
    while let Some(chunk) = chunks.message().await? {
        if bytes.len() + chunk.bytes.len() > BLOB_BYTES_MAX {
            let text = format!("the content exceeds the config size limit of {BLOB_BYTES_MAX} bytes");
            return Err(Status::resource_exhausted(text));
        }
        bytes.extend_from_slice(&chunk.bytes);
    }
    Ok(bytes)
}

/// Splits the content into the chunks to propose. For a blob that is empty or already stored, returns one
/// empty chunk, which marks the blob as recently used.
fn chunks_to_write(api: &Api, digest: Digest, bytes: &[u8]) -> Vec<Chunk> {
    let total_bytes = bytes.len() as u64;
    let chunk = |offset: usize, bytes: &[u8]| Chunk {
        digest,
        total_bytes,
        offset: offset as u64,
        bytes: BlobBytes::from(bytes.to_vec()),
    };
    let state = api.state();
    if bytes.is_empty() || state.blob(&digest).is_some_and(|blob| blob.is_complete()) {
        return vec![chunk(bytes.len(), &[])];
    }
    let chunks = bytes.chunks(BLOB_CHUNK_BYTES_MAX).enumerate();
    chunks
        .map(|(number, bytes)| chunk(number * BLOB_CHUNK_BYTES_MAX, bytes))
        .collect()
}

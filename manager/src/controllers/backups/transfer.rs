//! The leader's side of an agent's upload. The leader signs a URL for each part, and the data bypasses it.

use shoal_proto::id::NodeId;
use shoal_proto::wire;
use shoal_remote::bucket::{Bucket, MultipartUpload, PARTS_MAX, PartSizer};
use tonic::Status;

use crate::dispatcher::{AgentRequest, AgentResponse, Dispatcher, Pipe};

/// Limits the texts from an agent, which the leader keeps or stores.
const TEXT_CHARS_MAX: usize = 1_000;
const WARNINGS_MAX: usize = 8;

/// All parts of a backup, which are in the bucket.
#[derive(Debug, Default)]
pub(super) struct UploadedParts {
    /// Why the parts may have arrived damaged.
    pub(super) checksum_warning: Option<&'static str>,
    pub(super) etags: Vec<String>,
    pub(super) size_bytes: u64,
    /// The reasons why the source may lack data.
    pub(super) warnings: Vec<String>,
}

impl UploadedParts {
    pub(super) fn add(&mut self, part: &wire::PartStored) {
        self.etags.push(clip(&part.etag));
        self.size_bytes = self.size_bytes.saturating_add(part.size_bytes);
        self.checksum_warning = match part.is_checked {
            Some(true) => self.checksum_warning,
            Some(false) => Some("the bucket's server takes no checksums: run `shoal backup verify`"),
            None => Some("the node's agent sends no checksums: upgrade it, or run `shoal backup verify`"),
        };
    }
}

#[derive(Debug)]
pub(super) struct TransferError {
    /// Holds neither the command nor its output. It may name the node by its id.
    pub(super) reason: String,
    /// The end of a failed command's standard error.
    pub(super) output: String,
}

/// Has the agent of `node` send a backup into `upload`. Dropping the future stops the agent and its command.
pub(super) async fn upload(
    dispatcher: &Dispatcher,
    node: NodeId,
    request: wire::UploadBackup,
    bucket: &Bucket,
    upload: &MultipartUpload,
) -> Result<UploadedParts, TransferError> {
    let mut output = String::new();
    let result = match Pipe::open(dispatcher, node, AgentRequest::UploadBackup(request)).await {
        Ok(pipe) => serve(pipe, bucket, upload, &mut output).await,
        Err(status) => Err(status),
    };
    result.map_err(|status| TransferError {
        reason: clip(status.message()),
        output,
    })
}

async fn serve(
    mut pipe: Pipe,
    bucket: &Bucket,
    upload: &MultipartUpload,
    output: &mut String,
) -> Result<UploadedParts, Status> {
    let mut parts = UploadedParts::default();
    let mut sizer = PartSizer::default();
    while let Some(message) = pipe.recv().await? {
        match message {
            AgentResponse::WantPart(_) | AgentResponse::WantCheckedPart(_) => {
                // Text before a request is the cause of a retry. No request follows a command's standard error.
                if !output.is_empty() {
                    bucket.retry_cause.set(Some(std::mem::take(output)));
                }
                let checksum = match &message {
                    AgentResponse::WantCheckedPart(checksum) => Some(checksum.as_str()),
                    _ => None,
                };
                let stored = parts.etags.len();
                let signed = wire::PartUrl {
                    next_part_bytes: sizer.part_bytes(bucket, upload, stored + 1).await as u32,
                    url: bucket
                        .part_url(upload, stored, checksum)
                        .map_err(|error| Status::out_of_range(error.to_string()))?,
                };
                pipe.send(AgentRequest::PartUrl(signed)).await?;
            }
            AgentResponse::PartStored(part) if parts.etags.len() < usize::from(PARTS_MAX) => {
                bucket.retry_cause.set(None);
                parts.add(&part);
            }
            AgentResponse::Piece(warning) if !warning.stderr => {
                parts
                    .warnings
                    .push(clip(&String::from_utf8_lossy(&warning.bytes)));
                parts.warnings.truncate(WARNINGS_MAX);
            }
            AgentResponse::Piece(piece) => *output = clip(String::from_utf8_lossy(&piece.bytes).trim()),
            _ => {
                return Err(Status::internal(
                    "the agent sent a message that is not part of an upload",
                ));
            }
        }
    }
    Ok(parts)
}

fn clip(text: &str) -> String {
    text.chars().take(TEXT_CHARS_MAX).collect()
}

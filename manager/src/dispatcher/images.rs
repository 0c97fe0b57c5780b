//! Copies an image from one node to another, through a pipe to each. [`shoal_core::controllers::image_copy`] decides which nodes
//! may be the source.
//!
//! ```text
//! source: docker save ──► leader: verify, and set the tag ──► destination: docker load
//! ```

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use futures::future::join_all;
use futures::{StreamExt as _, TryStreamExt as _};
use shoal_core::controllers::image_copy::{self, CopyRefusal};
use shoal_core::dispatcher::assignment::credentials_for;
use shoal_core::state::State;
use shoal_core::state::predicates::is_lost;
use shoal_proto::id::{NodeId, RevisionId};
use shoal_proto::object::service::Revision;
use shoal_proto::spec::container::PullPolicy;
use shoal_proto::spec::image::copy_name;
use shoal_proto::wire;
use tokio::sync::{OwnedMutexGuard, Semaphore, watch};
use tonic::Status;

use super::image_archive::with_only_tag;
use super::{AgentError, AgentRequest, AgentResponse, Dispatcher, ImageQuery, Pipe, credential};
use crate::names::{node_name, with_names};
use crate::rpc::parse_field;

/// Maximum number of concurrent copies, which all pass through the leader.
const COPIES_MAX: usize = 8;
/// A source fails after this long without data. The classic image store writes the whole archive to disk first.
const STALL_TIMEOUT: Duration = Duration::from_secs(600);
/// The operator name that the agents log for a copy.
const OPERATOR: &str = "image copy";

/// The reason why no node provided an image.
#[derive(Debug, thiserror::Error)]
pub(crate) enum ImageCopyError {
    #[error(transparent)]
    Refused(#[from] CopyRefusal),
    #[error("no other node that is up has the image")]
    NoSource,
    #[error("no other node that is up has the image: deploy again with --build")]
    UploadLost,
    /// The failure of the last source.
    #[error("the copy from node {from} failed: {cause}")]
    Transfer { from: String, cause: String },
}

/// The copies that are in progress or missing.
pub(crate) struct ImageCopies {
    permits: Semaphore,
    /// One lock for each destination and image, so that the tasks of a node share a copy.
    locks: Mutex<BTreeMap<(NodeId, String), CopyLock>>,
    /// The revisions whose image needs a spare and has none, each with the node that has the image.
    pub(crate) without_spare: watch::Sender<BTreeMap<RevisionId, NodeId>>,
}

type CopyLock = Arc<tokio::sync::Mutex<()>>;

impl ImageCopies {
    pub(super) fn new() -> Self {
        Self {
            permits: Semaphore::new(COPIES_MAX),
            locks: Mutex::default(),
            without_spare: watch::Sender::default(),
        }
    }

    fn lock(&self, to: NodeId, image: &str) -> impl Future<Output = OwnedMutexGuard<()>> + use<> {
        let mut locks = self.locks.lock().unwrap_or_else(PoisonError::into_inner);
        locks.retain(|_, lock| Arc::strong_count(lock) > 1);
        Arc::clone(locks.entry((to, image.to_owned())).or_default()).lock_owned()
    }
}

impl Dispatcher {
    /// Handles `CopyImage`. The response has the reason if no node could provide the image.
    pub(super) async fn copy_for_task(&self, node: NodeId, task: &str) -> Result<wire::ImageCopied, Status> {
        let task = parse_field("task_id", task)?;
        let revision = image_copy::needed_for_task(&self.store.state(), node, task).cloned();
        let revision =
            revision.ok_or_else(|| Status::permission_denied("this node has no such task to start"))?;
        let error = self.copy_image(&revision, node).await.err();
        let error = error.map(|error| error.to_string()).unwrap_or_default();
        Ok(wire::ImageCopied { error })
    }

    /// Queries nodes for an image. Those that do not respond are left out.
    pub(crate) async fn look_for_image(
        &self,
        nodes: &[NodeId],
        image: &str,
    ) -> BTreeMap<NodeId, wire::LocalImage> {
        let query = |&node| async move {
            match self
                .query_agent(node, AgentRequest::InspectImage(image.to_owned()))
                .await
            {
                Ok(AgentResponse::LocalImage(found)) => Some((node, found)),
                _ => None,
            }
        };
        join_all(nodes.iter().map(query))
            .await
            .into_iter()
            .flatten()
            .collect()
    }

    /// Makes a node pull the revision's image, if its pull policy allows that. Returns whether the node has it afterwards.
    pub(crate) async fn pull_image(&self, revision: &Revision, node: NodeId) -> bool {
        let container = &revision.template.container;
        let credentials = {
            let state = self.store.state();
            let service = state.service(revision.service);
            service.map_or_else(Vec::new, |service| {
                credentials_for(&state, service, &container.image)
            })
        };
        let query = ImageQuery {
            image: container.image_reference(),
            credentials: credentials.iter().map(|registry| credential(registry)).collect(),
        };
        let pull = |query| self.send_request(node, AgentRequest::Pull(query));
        let log =
            |error: &AgentError| tracing::debug!(image = query.image, %node, %error, "cannot pull an image");
        container.pull != PullPolicy::Never && query.send(pull).await.inspect_err(log).is_ok()
    }

    /// Copies the revision's image to a node that lacks it. Tries each source until one succeeds.
    pub(crate) async fn copy_image(&self, revision: &Revision, to: NodeId) -> Result<(), ImageCopyError> {
        let image = revision.template.container.image_reference();
        let _lock = self.image_copies.lock(to, &image).await;
        let mut nodes = image_copy::sources(&self.store.state(), revision, to)?;
        nodes.push(to);
        let mut holders = self.look_for_image(&nodes, &image).await;
        holders.retain(|_, found| found.present);
        if holders.contains_key(&to) {
            return Ok(());
        }
        let _permit = self.image_copies.permits.acquire().await;
        let mut error = match revision.template.container.is_uploaded() {
            true => ImageCopyError::UploadLost,
            false => ImageCopyError::NoSource,
        };
        for from in holders.into_keys() {
            let result = tokio::select! {
                result = self.transfer(&image, from, to) => result.map_err(|status| status.message().to_owned()),
                lost = self.store.wait_for(|state| lost_node_error(state, [from, to])) => Err(lost),
            };
            let state = self.store.state();
            let (from, to) = (node_name(&state, from), node_name(&state, to));
            let Err(cause) = result else {
                tracing::info!(image, from, to, "copied an image");
                return Ok(());
            };
            tracing::warn!(image, from, to, cause, "discarded a copy of an image");
            let cause = with_names(&state, &cause);
            error = ImageCopyError::Transfer { from, cause };
        }
        Err(error)
    }

    /// Like [`Self::copy_image`], for a copy that no task waits for. Returns whether the node has the image afterwards.
    pub(crate) async fn try_copy_image(&self, revision: &Revision, to: NodeId) -> bool {
        let image = &revision.template.container.image;
        let log = |error: &ImageCopyError| tracing::debug!(image, %to, %error, "cannot copy an image");
        self.copy_image(revision, to).await.inspect_err(log).is_ok()
    }

    async fn transfer(&self, image: &str, from: NodeId, to: NodeId) -> Result<(), Status> {
        let source = Pipe::open(self, from, AgentRequest::SaveImage(image.to_owned())).await?;
        let load = wire::LoadImageOnNode {
            image: image.to_owned(),
            operator: OPERATOR.to_owned(),
            is_referenced: true,
        };
        let destination = Pipe::open(self, to, AgentRequest::LoadImage(load)).await?;
        let chunks = source.download().map_ok(|chunk| chunk.bytes);
        let chunks = tokio_stream::StreamExt::timeout(chunks, STALL_TIMEOUT).map(|chunk| {
            chunk.unwrap_or_else(|_| Err(Status::aborted(format!("it sent nothing for {STALL_TIMEOUT:?}"))))
        });
        let tag = copy_name(image).unwrap_or_else(|| image.to_owned());
        destination
            .upload(with_only_tag(chunks.boxed(), tag))
            .await
            .map(drop)
    }
}

fn lost_node_error(state: &State, nodes: [NodeId; 2]) -> Option<String> {
    let mut nodes = nodes.into_iter();
    let lost = nodes.find(|id| state.node(*id).is_none_or(|node| is_lost(node)))?;
    Some(format!("node {} is down", node_name(state, lost)))
}

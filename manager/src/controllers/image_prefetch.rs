//! The controller that fetches an update's image on the nodes that the update has not reached yet.
//!
//! It only saves time. A lasting failure is left for the task to report, which tries again.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use shoal_core::controllers::image_copy;
use shoal_proto::id::NodeId;
use shoal_proto::object::service::Revision;
use tokio::sync::Semaphore;
use tokio_util::task::AbortOnDropHandle;

use super::{ControllerContext, MIN_INTERVAL};

/// Maximum number of concurrent fetches in the cluster, so that they leave bandwidth for the tasks that are waiting.
const FETCHES_MAX: usize = 3;
/// The delays before each attempt. A node that cannot pull has no source for a copy until another node has the image.
const DELAYS: [Duration; 3] = [Duration::ZERO, Duration::from_secs(10), Duration::from_secs(60)];

pub(super) async fn run(context: ControllerContext) {
    let permits = Arc::new(Semaphore::new(FETCHES_MAX));
    let mut applied = context.store.machine.applied();
    let mut jobs = BTreeMap::new();
    applied.mark_changed();
    while applied.changed().await.is_ok() {
        let state = context.store.state();
        // A job outlives its entry in the list, because the node's task may be sharing its download.
        jobs.retain(|&(revision, _), _| image_copy::is_rolling_out(&state, revision));
        for (revision, node) in image_copy::prefetches(&state) {
            jobs.entry((revision.id, node)).or_insert_with(|| {
                let job = fetch(context.clone(), Arc::clone(&permits), Arc::clone(revision), node);
                AbortOnDropHandle::new(tokio::spawn(job))
            });
        }
        drop(state);
        tokio::time::sleep(MIN_INTERVAL).await;
    }
}

async fn fetch(context: ControllerContext, permits: Arc<Semaphore>, revision: Arc<Revision>, node: NodeId) {
    for delay in DELAYS {
        tokio::time::sleep(delay).await;
        let _permit = permits.acquire().await;
        if pull_or_copy(&context, &revision, node).await {
            return;
        }
    }
    let image = revision.template.container.image_reference();
    tracing::info!(image, %node, "cannot fetch an image ahead of its update");
}

/// Returns whether the node has the image afterwards.
async fn pull_or_copy(context: &ControllerContext, revision: &Revision, node: NodeId) -> bool {
    let dispatcher = &context.dispatcher;
    dispatcher.pull_image(revision, node).await || dispatcher.try_copy_image(revision, node).await
}

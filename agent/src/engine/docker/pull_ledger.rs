//! The ledger of the images that this agent pulled, or received from a deploy or another node. Only these are pruned,
//! never an image that was already on the node.
//!
//! The ledger is a JSON file. `prune` deletes an image once no revision (a stored version of a service's
//! spec) references it.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};

use bollard::query_parameters::RemoveImageOptions;
use serde::{Deserialize, Serialize};
use shoal_proto::time::Timestamp;

use super::{DockerEngine, image};
use crate::engine::EngineResult;
use crate::{atomic_file, clock};

/// How long to keep an image that no revision has referenced yet. `stack pull` fetches images ahead of their
/// deploy.
const UNUSED_GRACE_MS: u64 = 24 * 3_600_000;

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
struct PulledImage {
    /// The image id after the pull. If the reference has another id later, the image was retagged or loaded
    /// outside the ledger and must stay.
    id: Option<String>,
    pulled_at: Timestamp,
    /// Whether a revision has ever referenced the image.
    #[serde(rename = "was_kept")]
    was_referenced: bool,
}

/// Pulled images by reference.
type PullLedger = BTreeMap<String, PulledImage>;

/// Reads the ledger. A missing or corrupt file counts as empty, so its images are never pruned.
fn load(file: &Path) -> PullLedger {
    std::fs::read(file)
        .ok()
        .and_then(|bytes| serde_json::from_slice(&bytes).ok())
        .unwrap_or_default()
}

fn save(file: &Path, ledger: &PullLedger) {
    let bytes = serde_json::to_vec(ledger).expect("the ledger is plain data");
    if let Err(error) = atomic_file::replace(file, &bytes) {
        tracing::warn!(%error, file = %file.display(), "cannot write the list of pulled images");
    }
}

/// Changes the ledger. The lock is not held during any Engine call.
async fn update(file: &tokio::sync::Mutex<PathBuf>, change: impl FnOnce(&mut PullLedger)) {
    let file = file.lock().await;
    let before = load(&file);
    let mut ledger = before.clone();
    change(&mut ledger);
    if ledger != before {
        save(&file, &ledger);
    }
}

/// Returns the key by which references are compared: the digest, or the whole reference if it has none.
fn key(reference: &str) -> &str {
    reference.split_once('@').map_or(reference, |(_, digest)| digest)
}

/// Adds a new image to the ledger.
pub(super) async fn record(engine: &DockerEngine, reference: &str, is_referenced: bool) -> EngineResult<()> {
    let Some(file) = &engine.pull_ledger else {
        return Ok(());
    };
    let id = image::inspect(engine, reference)
        .await?
        .and_then(|image| image.id);
    let pulled = PulledImage {
        id,
        pulled_at: clock::now(),
        was_referenced: is_referenced,
    };
    update(file, |ledger| drop(ledger.insert(reference.to_owned(), pulled))).await;
    Ok(())
}

/// Deletes the ledger's images that are not in `keep` and that no task holds. An image that was never referenced
/// gets a grace period.
pub(super) async fn prune(engine: &DockerEngine, keep: &[String]) -> EngineResult<()> {
    let Some(file) = &engine.pull_ledger else {
        return Ok(());
    };
    let keep: BTreeSet<&str> = keep.iter().map(|reference| key(reference)).collect();
    let mut due = Vec::new();
    update(file, |ledger| {
        for (reference, pulled) in ledger {
            let is_kept = keep.contains(key(reference));
            pulled.was_referenced |= is_kept;
            if !is_kept
                && (pulled.was_referenced || clock::now().ms_since(pulled.pulled_at) > UNUSED_GRACE_MS)
            {
                due.push((reference.clone(), pulled.id.clone()));
            }
        }
    })
    .await;
    for (reference, id) in due {
        let Some(claim) = engine.image_locks.try_claim(&reference) else {
            continue;
        };
        // Spawned, because the Engine completes a deletion even if the pruning is cancelled.
        let (detached, image) = (engine.detached(), reference.clone());
        let removal = tokio::spawn(async move { (remove(&detached, &image, id).await, claim) });
        if let Ok((is_removed, _claim)) = removal.await
            && is_removed?
        {
            update(file, |ledger| drop(ledger.remove(&reference))).await;
        }
    }
    Ok(())
}

/// Deletes the image `id` and returns whether its ledger entry can be dropped. The Engine does not delete an image
/// that a container uses.
async fn remove(engine: &DockerEngine, reference: &str, id: Option<String>) -> EngineResult<bool> {
    let found = image::find(engine, reference).await?;
    let Some((name, _)) = found.filter(|(_, image)| image.id == id) else {
        return Ok(true);
    };
    let removed = engine
        .client()?
        .remove_image(&name, None::<RemoveImageOptions>, None)
        .await;
    match &removed {
        Ok(_) => tracing::info!(image = reference, "deleted an image that no revision references"),
        Err(error) => tracing::debug!(image = reference, %error, "failed to delete an unused image"),
    }
    Ok(removed.is_ok())
}

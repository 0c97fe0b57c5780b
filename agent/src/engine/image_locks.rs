//! Locks that keep the deletion of an image apart from the tasks that are about to use it. Between a pull and the
//! creation of a container, the Engine does not know that the image is needed.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, PoisonError};

use tokio::sync::{OwnedRwLockReadGuard, OwnedRwLockWriteGuard, RwLock};

/// Protects an image from pruning until it is dropped.
pub type ImageHold = OwnedRwLockReadGuard<()>;

/// One lock for each repository, because a tag and a digest can name the same image.
#[derive(Debug, Default)]
pub(super) struct ImageLocks(Mutex<BTreeMap<String, Arc<RwLock<()>>>>);

impl ImageLocks {
    /// Waits for a deletion in progress, and prevents further ones.
    pub(super) async fn hold(&self, reference: &str) -> ImageHold {
        self.lock_of(reference).read_owned().await
    }

    /// Returns the right to delete an image, or `None` while it is held.
    pub(super) fn try_claim(&self, reference: &str) -> Option<OwnedRwLockWriteGuard<()>> {
        self.lock_of(reference).try_write_owned().ok()
    }

    fn lock_of(&self, reference: &str) -> Arc<RwLock<()>> {
        // The registry and the namespace are ignored, because references can omit them.
        let name = reference.rsplit('/').next().unwrap_or(reference);
        let name = name.split([':', '@']).next().unwrap_or(name);
        let mut locks = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        locks.retain(|_, lock| Arc::strong_count(lock) > 1);
        Arc::clone(locks.entry(name.to_owned()).or_default())
    }
}

//! Small helpers that the network components share.

use std::fmt::Display;
use std::sync::{Mutex, MutexGuard, PoisonError};

use tokio::sync::watch;

/// Locks a mutex, even if a thread panicked while holding it.
pub(super) fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

/// Stores a value in a watch channel, and wakes the receivers only if it differs. Returns the previous value.
pub(crate) fn send_if_changed<T: PartialEq>(sender: &watch::Sender<T>, mut value: T) -> T {
    sender.send_if_modified(|current| {
        std::mem::swap(current, &mut value);
        *current != value
    });
    value
}

/// Formats the items with a separator between them.
pub(super) fn join(items: impl IntoIterator<Item = impl Display>, separator: &str) -> String {
    let items: Vec<_> = items.into_iter().map(|item| item.to_string()).collect();
    items.join(separator)
}

/// Formats an error and its causes on one line.
pub(super) fn error_chain(error: &(dyn std::error::Error + 'static)) -> String {
    join(anyhow::Chain::new(error), ": ")
}

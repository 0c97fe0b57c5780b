//! Small helpers that the network components share.

use std::fmt::Display;
use std::sync::{Mutex, MutexGuard, PoisonError};

/// Locks a mutex, even if a thread panicked while holding it.
pub(super) fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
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

//! Change detection for watch channels.

use tokio::sync::watch;

/// Stores a value in a watch channel, and wakes the receivers only if it differs. Returns the previous value.
pub(crate) fn send_if_changed<T: PartialEq>(sender: &watch::Sender<T>, mut value: T) -> T {
    sender.send_if_modified(|current| {
        std::mem::swap(current, &mut value);
        *current != value
    });
    value
}

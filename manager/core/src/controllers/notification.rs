//! Decides which notifications to send.
//!
//! ```text
//! health, failed deploys ─► finding ─► tracker: delay, group, damp ─► outbox ─► one cursor per notifier
//! ```
//!
//! The outbox holds both the reported problems and the queued messages, so one write changes both. A new leader
//! therefore neither loses a message nor composes it again. It may repeat a delivery.

mod finding;
mod message;
mod redact;
mod tracker;

use shoal_proto::object::notification::{DeliveryFailure, Notification, Notifier, Outbox};
use shoal_proto::time::Timestamp;

pub use self::finding::Survey;
pub use self::tracker::IncidentTracker;
use crate::ops::notifier::{readers, receives_messages};
use crate::state::{State, Transaction};

const QUEUE_MESSAGES_MAX: usize = 100;
/// With the limit on incidents, this keeps the outbox within one log entry.
const QUEUE_BYTES_MAX: usize = 256 * 1024;

/// Returns whether the leader sends anything. A restored copy of a cluster must not speak for the original.
pub fn is_active(state: &State) -> bool {
    state.notifiers().next().is_some() && !state.is_paused()
}

/// Returns the messages that wait for a notifier, oldest first.
pub fn queued<'s>(state: &'s State, notifier: &Notifier) -> &'s [Notification] {
    let Some(outbox) = state.outbox().filter(|_| receives_messages(notifier)) else {
        return &[];
    };
    &outbox.queue[outbox
        .queue
        .partition_point(|message| message.sequence <= notifier.cursor)..]
}

/// Counts the messages that a notifier has missed for good.
pub fn dropped(state: &State, notifier: &Notifier) -> u64 {
    let next = queued(state, notifier).first();
    notifier.dropped + next.map_or(0, |next| next.sequence - notifier.cursor - 1)
}

/// Removes the messages that every notifier has received, and the oldest ones of a full queue.
fn trim_queue(state: &State, outbox: &mut Outbox) {
    let slowest = readers(state)
        .map(|reader| reader.cursor)
        .min()
        .unwrap_or(u64::MAX);
    let mut bytes = 0;
    let newest = outbox.queue.iter().rev().take(QUEUE_MESSAGES_MAX);
    let kept = newest.take_while(|message| {
        bytes += rmp_serde::to_vec_named(message).map_or(0, |encoded| encoded.len());
        message.sequence > slowest && bytes <= QUEUE_BYTES_MAX
    });
    let removed = outbox.queue.len() - kept.count();
    outbox.queue.drain(..removed);
}

/// The result of one request to a notifier.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct DeliveryResult {
    /// The sequence number of a message that needs no further attempt.
    pub finished: Option<u64>,
    pub error: Option<String>,
}

/// Stores a result. The transaction is empty if it only repeats the last one.
pub fn record_delivery(stored: &Notifier, result: &DeliveryResult, wall_now: Timestamp) -> Transaction {
    let mut notifier = stored.clone();
    if let Some(sequence) = result.finished.filter(|sequence| *sequence > stored.cursor) {
        notifier.dropped += sequence - stored.cursor - u64::from(result.error.is_none());
        notifier.cursor = sequence;
    }
    if result.error.is_none() && receives_messages(stored) {
        notifier.last_sent_at = Some(wall_now);
    }
    let since = stored.failure.as_ref().map_or(wall_now, |failure| failure.since);
    notifier.failure = result
        .error
        .clone()
        .map(|reason| DeliveryFailure { since, reason });
    let mut transaction = Transaction::new();
    if notifier != *stored {
        transaction.put(notifier);
    }
    transaction
}

#[cfg(test)]
mod tests;

//! Decides which notifications to send, and plans changes to notifiers.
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

use std::sync::Arc;

use shoal_proto::limits::SERVICE_NAME_MAX;
use shoal_proto::object::notification::{DeliveryFailure, Notification, Notifier, NotifierKind, Outbox};
use shoal_proto::suggest::suggest_names;
use shoal_proto::time::Timestamp;

pub use self::finding::Survey;
pub use self::tracker::IncidentTracker;
use super::{ErrorKind, PlanError};
use crate::state::{State, Transaction};

const NOTIFIERS_MAX: usize = 16;
const QUEUE_MESSAGES_MAX: usize = 100;
/// With the limit on incidents, this keeps the outbox within one log entry.
const QUEUE_BYTES_MAX: usize = 256 * 1024;

/// Checks a notifier's name. The error does not quote it, because it may be a misplaced URL.
pub fn check_name(name: &str) -> Result<(), PlanError> {
    let is_valid = name.len() <= SERVICE_NAME_MAX
        && name.starts_with(|c: char| c.is_ascii_alphanumeric())
        && name
            .chars()
            .all(|c| c.is_ascii_alphanumeric() || "-_".contains(c));
    is_valid.then_some(()).ok_or_else(|| {
        ErrorKind::Invalid.error(format!(
            "the notifier's name is invalid: use at most {SERVICE_NAME_MAX} letters, digits, - and _"
        ))
    })
}

pub fn find<'s>(state: &'s State, name: &str) -> Result<&'s Arc<Notifier>, PlanError> {
    state.notifier(name).ok_or_else(|| {
        ErrorKind::NotFound.error(format!(
            "notifier {name:?} not found: list them with `shoal notify ls`{}",
            suggest_names(name, state.notifiers().map(|notifier| &notifier.name))
        ))
    })
}

/// Stores a notifier, which receives the messages that are queued from now on.
pub fn add(state: &State, mut notifier: Notifier) -> Result<Transaction, PlanError> {
    let name = &notifier.name;
    if state.notifier(name).is_some() {
        return Err(ErrorKind::AlreadyInUse.error(format!(
            "notifier {name} exists: choose another name, or run `shoal notify rm {name}` first"
        )));
    }
    if state.notifiers().count() >= NOTIFIERS_MAX {
        return Err(ErrorKind::LimitExceeded.error(format!(
            "cannot add notifier {name}: the limit is {NOTIFIERS_MAX}, so remove one with `shoal notify rm`"
        )));
    }
    let mut transaction = Transaction::new();
    if receives_messages(&notifier) {
        let outbox = state.outbox().cloned().unwrap_or_default();
        notifier.cursor = outbox.last_sequence;
        // The write makes a concurrent removal of the outbox conflict.
        transaction.put(outbox);
    }
    transaction.put(notifier);
    Ok(transaction)
}

/// Removes a notifier, and the outbox with its last reader.
pub fn remove(state: &State, name: &str) -> Result<Transaction, PlanError> {
    let mut transaction = Transaction::new();
    transaction.delete(find(state, name)?.clone());
    if let Some(outbox) = state.outbox().cloned() {
        if readers(state).all(|reader| reader.name == name) {
            transaction.delete(outbox);
        } else {
            transaction.put(outbox);
        }
    }
    Ok(transaction)
}

/// Returns whether the leader sends anything. A restored copy of a cluster must not speak for the original.
pub fn is_active(state: &State) -> bool {
    state.notifiers().next().is_some() && !state.is_paused()
}

fn receives_messages(notifier: &Notifier) -> bool {
    notifier.spec.kind != NotifierKind::Heartbeat
}

fn readers(state: &State) -> impl Iterator<Item = &Arc<Notifier>> {
    state.notifiers().filter(|notifier| receives_messages(notifier))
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

//! Plans an admin's changes to notifiers.

use std::sync::Arc;

use shoal_proto::limits::SERVICE_NAME_MAX;
use shoal_proto::object::notification::{Notifier, NotifierKind};
use shoal_proto::suggest::suggest_names;

use super::{ErrorKind, PlanError};
use crate::state::{State, Transaction};

pub(crate) const NOTIFIERS_MAX: usize = 16;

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

pub(crate) fn receives_messages(notifier: &Notifier) -> bool {
    notifier.spec.kind != NotifierKind::Heartbeat
}

pub(crate) fn readers(state: &State) -> impl Iterator<Item = &Arc<Notifier>> {
    state.notifiers().filter(|notifier| receives_messages(notifier))
}

//! Repeats a read-modify-write whose object changed between the read and the write. The leader's own records, such as the
//! progress of a rollout, raise an object's version too, so a conflict needs no second user.
//!
//! ```text
//! read ─► apply the user's change ─► write ─► ConflictRetry::check ─► response
//!  ▲                                                  │
//!  └──────────────────── conflict ────────────────────┘
//! ```
//!
//! The caller owns the loop, and keeps prompts, notes and registry lookups outside it. Each attempt has a new request id,
//! because the managers store no result for a rejected request.

use std::time::Duration;

use anyhow::ensure;
use tonic::{Code, Status};

const ATTEMPTS_MAX: u64 = 10;
/// The longest pause grows by this much with each conflict.
const DELAY_STEP_MS: u64 = 25;

/// The phrases of the managers' messages about a changed object. Their code also reports a node that did not respond.
const CONFLICT_PHRASES: [&str; 2] = [": read it again", " changed in the meantime"];

/// The rejection of a write whose object has changed since it was read.
#[derive(Debug, thiserror::Error)]
#[error("{message}")]
pub(super) struct WriteConflict {
    message: String,
    /// Whether the same request was sent before, with an unknown outcome.
    may_be_applied: bool,
}

impl WriteConflict {
    pub(super) fn from_status(status: &Status, may_be_applied: bool) -> Option<Self> {
        let message = status.message();
        let has_phrase = CONFLICT_PHRASES.iter().any(|phrase| message.contains(*phrase));
        (status.code() == Code::Aborted && has_phrase).then(|| Self {
            message: message.to_owned(),
            may_be_applied,
        })
    }
}

/// Counts the attempts of one read-modify-write.
#[derive(Debug)]
pub struct ConflictRetry {
    object: String,
    conflicts: u64,
}

impl ConflictRetry {
    /// `object` names the written object in errors, as in `service web`.
    pub fn new(object: impl Into<String>) -> Self {
        Self {
            object: object.into(),
            conflicts: 0,
        }
    }

    /// Returns the response to a write, or `None` after a pause if the caller must read the object and write again.
    ///
    /// Fails if the write failed for another reason, the attempts are used up, or the write may have been applied.
    pub async fn check<T>(&mut self, written: anyhow::Result<T>) -> anyhow::Result<Option<T>> {
        let conflict = match written {
            Ok(response) => return Ok(Some(response)),
            Err(error) => error.downcast::<WriteConflict>()?,
        };
        // The managers keep only the latest results, so the change that they found may be this request's own.
        ensure!(
            !conflict.may_be_applied,
            "the change is not confirmed, and {} has changed since: check it before you try again",
            self.object
        );
        self.conflicts += 1;
        ensure!(
            self.conflicts < ATTEMPTS_MAX,
            "other requests changed {} during each of {ATTEMPTS_MAX} attempts, so this change was not applied: try again",
            self.object
        );
        // A random pause separates commands that conflict with each other.
        let delay_ms = rand::random_range(0..=self.conflicts * DELAY_STEP_MS);
        tokio::time::sleep(Duration::from_millis(delay_ms)).await;
        Ok(None)
    }
}

//! Task ids as the arguments of the log commands and of `why`.
//!
//! The managers do not know the service of a task that has left the history, so they cannot authorize reading its saved
//! log. The error then gives the command that reads it through the service.

use shoal_client::api::{ClusterClient, NotFound};
use shoal_proto::id::{ID_LEN, SHORT_ID_OFFSET, TaskId};
use shoal_text::time::local_time;

/// Returns whether `reference` has the form of a full id, or of the short one that tables show.
fn may_be_id(reference: &str) -> bool {
    let is_digit = |byte: u8| byte.is_ascii_lowercase() || byte.is_ascii_digit();
    [ID_LEN, ID_LEN - SHORT_ID_OFFSET].contains(&reference.len()) && reference.bytes().all(is_digit)
}

/// Returns whether `reference` is the id of one of the stack's tasks.
pub(super) async fn is_in_stack(
    cluster: &mut ClusterClient,
    stack: &str,
    reference: &str,
) -> anyhow::Result<bool> {
    let filters = vec![format!("stack={stack}"), format!("id={reference}")];
    Ok(may_be_id(reference) && !cluster.tasks(filters).await?.is_empty())
}

/// Adds the command that reads saved logs to a [`NotFound`] error about one of `requested` that may be a task's id.
pub(crate) fn explain_not_found(error: anyhow::Error, requested: &[String]) -> anyhow::Error {
    let is_missing = |reference: &&String| error.is::<NotFound>() && error.to_string().contains(*reference);
    match requested.iter().find(is_missing) {
        Some(reference) => with_hint(error, reference),
        None => error,
    }
}

/// Adds the command that reads saved logs to the error of a failed lookup, if `reference` may be a task's id.
pub(super) fn with_hint(error: anyhow::Error, reference: &str) -> anyhow::Error {
    if !may_be_id(reference) {
        return error;
    }
    // Only a full id has the task's creation time.
    let since = match reference.parse::<TaskId>() {
        Ok(id) => local_time(id.created_at(), "%Y-%m-%dT%H:%M"),
        Err(_) => "7d".to_owned(),
    };
    anyhow::anyhow!(
        "{error}\nif it is a task that has left the history, read its log with `shoal service logs --since {since} SERVICE`"
    )
}

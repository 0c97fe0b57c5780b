//! Terminal and JSON output: tables, `--format` templates and diagnostics.
//!
//! Results go to standard output through `output`. Progress text goes to standard error, so that results can
//! be piped. Untrusted text should pass through `escape` before it reaches a terminal.

pub mod diagnostic;
pub mod escape;
pub(crate) mod fit;
pub mod format;
pub(crate) mod legacy;
pub mod listing;
pub(crate) mod live_list;
pub mod output;
pub mod ports;
pub mod pretty;
pub mod table;
pub mod template;
mod zero_values;

use shoal_proto::object::health::{Health, HealthState};

/// Formats a `HEALTH` cell. `healthy` has a reason only where the word alone would mislead.
pub(crate) fn health_label(health: &Health) -> String {
    match health.state {
        HealthState::Healthy => health.to_string(),
        state => state.to_string(),
    }
}

/// Formats an optional value, with an empty string for `None`.
pub(crate) fn text_or_empty(value: Option<impl ToString>) -> String {
    value.map(|value| value.to_string()).unwrap_or_default()
}

/// Formats a count with a regular noun, such as `1 task` or `2 tasks`.
pub(crate) fn count_of(count: u64, noun: &str) -> String {
    format!("{count} {noun}{}", if count == 1 { "" } else { "s" })
}

/// Inserts spaces between the words of a name: `CurrentState` becomes `Current State`.
pub(crate) fn split_words(name: &str) -> String {
    let mut out = String::new();
    for letter in name.chars() {
        if letter.is_uppercase() && out.ends_with(char::is_lowercase) {
            out.push(' ');
        }
        out.push(letter);
    }
    out
}

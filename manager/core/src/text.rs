//! Formatting for operator-facing text: names instead of ids, durations, and shell quoting.

use shoal_proto::id::{NodeId, TaskId};
use shoal_proto::object::reason::Reason;
use shoal_proto::object::{Actor, Cause};
use shoal_proto::time::Timestamp;

use crate::state::State;

/// Returns a node's hostname, or its id if the node has no name yet or was removed.
pub(crate) fn node_name(state: &State, id: NodeId) -> String {
    state
        .node(id)
        .map_or_else(|| id.to_string(), |node| node.name().into_owned())
}

/// Returns the CLI argument that identifies a node: its name, or its id if the name is ambiguous.
pub(crate) fn node_for_command(state: &State, id: NodeId) -> String {
    let name = node_name(state, id);
    let same = state.nodes().filter(|node| node.name() == name).count();
    if same > 1 { id.to_string() } else { name }
}

/// Returns the suffix of a task id that tables display.
pub(crate) fn short_id(id: TaskId) -> String {
    id.text()[13..].to_owned()
}

/// Formats a reason with node names instead of ids.
pub(crate) fn reason(state: &State, reason: &Reason) -> String {
    reason.describe(|id| Some(node_name(state, id)))
}

/// Formats an action and its actor, such as `stack deploy shop by ann`.
pub(crate) fn cause(cause: &Cause) -> String {
    let action = cause.action.as_str();
    let by = match &cause.actor {
        Actor::Leader => String::new(),
        Actor::Operator(name) => format!("by {name}"),
        Actor::Node(id) => format!("by node {id}"),
    };
    let parts = [action, &by].into_iter().filter(|word| !word.is_empty());
    parts.collect::<Vec<_>>().join(" ")
}

/// Formats the time elapsed since `at`.
pub(crate) fn since(now: Timestamp, at: Timestamp) -> String {
    duration(now.ms_since(at))
}

/// Formats a duration as `35 s`, `4 min`, `2 h` or `3 d`. Rounds up to whole seconds, so that a remaining
/// wait never shows as zero.
pub(crate) fn duration(ms: u64) -> String {
    let seconds = ms.div_ceil(1_000);
    match seconds {
        0..120 => format!("{seconds} s"),
        120..7_200 => format!("{} min", seconds / 60),
        7_200..172_800 => format!("{} h", seconds / 3_600),
        _ => format!("{} d", seconds / 86_400),
    }
}

/// Quotes a command-line argument if it is empty or contains shell metacharacters.
pub(crate) fn shell_quote(word: &str) -> String {
    let plain = |c: char| c.is_ascii_alphanumeric() || "-_./:=@,%+".contains(c);
    if !word.is_empty() && word.chars().all(plain) {
        return word.to_owned();
    }
    format!("'{}'", word.replace('\'', r"'\''"))
}

#[cfg(test)]
mod tests {
    use super::{duration, shell_quote};

    #[test]
    fn formats_durations_in_one_unit() {
        for (ms, text) in [
            (0, "0 s"),
            (1, "1 s"),
            (119_000, "119 s"),
            (120_000, "2 min"),
            (7_200_000, "2 h"),
        ] {
            assert_eq!(duration(ms), text);
        }
        assert_eq!(duration(86_400_000 * 3), "3 d");
    }

    #[test]
    fn quotes_shell_metacharacters() {
        assert_eq!(shell_quote("node.labels.zone==a"), "node.labels.zone==a");
        assert_eq!(shell_quote("node.role!=manager"), "'node.role!=manager'");
        assert_eq!(shell_quote("it's"), r"'it'\''s'");
        assert_eq!(shell_quote(""), "''");
    }
}

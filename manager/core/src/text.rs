//! Formatting for operator-facing text: names instead of ids, durations, and shell quoting.

use std::fmt::Display;

use shoal_proto::id::{NodeId, ServiceId};
pub(crate) use shoal_proto::object::reason::short_id;
use shoal_proto::object::reason::{Obstacle, Reason};
use shoal_proto::object::service::SlotKey;
use shoal_proto::object::task::Task;
use shoal_proto::object::update::RolloutDirection;
use shoal_proto::object::{Actor, Cause};
use shoal_proto::time::Timestamp;

use crate::state::State;

/// Returns a node's hostname, or its id if the node has no name yet or was removed.
pub(crate) fn node_name(state: &State, id: NodeId) -> String {
    state
        .node(id)
        .map_or_else(|| id.to_string(), |node| node.name().into_owned())
}

/// Returns `node h1`, or `a removed node`, whose name the cluster does not keep.
pub(crate) fn node_phrase(state: &State, id: NodeId) -> String {
    let node = state.node(id);
    node.map_or_else(
        || "a removed node".to_owned(),
        |node| format!("node {}", node.name()),
    )
}

/// Returns the CLI argument that identifies a node: its name, or its id if the name is ambiguous.
pub(crate) fn node_for_command(state: &State, id: NodeId) -> String {
    let name = node_name(state, id);
    let same_name_count = state.nodes().filter(|node| node.name() == name).count();
    if same_name_count > 1 { id.to_string() } else { name }
}

/// Returns why a task's agent reports it as unhealthy. On trial, a closed port counts too.
pub(crate) const fn unhealthy_reason(task: &Task) -> &'static str {
    if task.status.is_unconfirmed {
        "it stopped serving just after its start"
    } else {
        "its health check is failing"
    }
}

/// Returns a service's name, or its id if the service was deleted.
pub(crate) fn service_name(state: &State, id: ServiceId) -> String {
    let service = state.service(id);
    service.map_or_else(|| id.to_string(), |service| service.name.clone())
}

/// Returns `web.1`, or `web.HOST` for a global service.
pub(crate) fn slot_name(state: &State, service: ServiceId, slot: SlotKey) -> String {
    let service = service_name(state, service);
    match slot {
        SlotKey::Number(_) => format!("{service}.{slot}"),
        SlotKey::Node(node) => format!("{service}.{}", node_name(state, node)),
    }
}

/// Returns a task's display name, which is the name of its slot.
pub(crate) fn task_name(state: &State, task: &Task) -> String {
    slot_name(state, task.plan.service, task.plan.slot)
}

/// Formats a reason with the names of nodes, and of tasks that hold a port or a resource, instead of ids.
pub(crate) fn reason(state: &State, reason: &Reason) -> String {
    let text = reason.describe(|id| Some(node_name(state, id)));
    let obstacles = match reason {
        Reason::NoSuitableNode(obstacles) => obstacles,
        Reason::NodeRemoved(id) | Reason::NodeDown(id) | Reason::NodeDrained(id)
            if state.node(*id).is_none() =>
        {
            return text.replace(&format!("node {id}"), "its former node");
        }
        _ => return text,
    };
    let text = obstacles.iter().fold(text, |text, (obstacle, _)| match obstacle {
        Obstacle::VolumeElsewhere { node, .. } => {
            text.replace(&format!("node {node}"), &node_phrase(state, *node))
        }
        _ => text,
    });
    let holders = obstacles.iter().filter_map(|(obstacle, _)| match obstacle {
        Obstacle::HostPort { holder, .. } | Obstacle::NamedResource { holder, .. } => state.task((*holder)?),
        _ => None,
    });
    holders.fold(text, |text, task| {
        text.replace(&short_id(task.id), &task_name(state, task))
    })
}

/// Formats `: REASON` for the end of a sentence. Empty if there is no reason.
pub(crate) fn because(state: &State, cause: Option<&Reason>) -> String {
    cause.map_or_else(String::new, |cause| format!(": {}", reason(state, cause)))
}

/// Formats an action and its actor, such as `stack deploy shop by ann`. Returns `None` if both are empty.
pub(crate) fn cause(state: &State, cause: &Cause) -> Option<String> {
    let text = match &cause.actor {
        Actor::Leader => cause.action.clone(),
        Actor::Operator(name) => format!("{} by {name}", cause.action),
        Actor::Node(id) => format!("{} by node {}", cause.action, node_name(state, *id)),
    };
    (!text.is_empty()).then(|| text.trim_start().to_owned())
}

/// Returns the noun for a rollout.
pub(crate) const fn rollout_kind(direction: RolloutDirection) -> &'static str {
    match direction {
        RolloutDirection::Update => "update",
        RolloutDirection::Rollback => "rollback",
    }
}

/// Formats a number with a noun that has a regular plural: `1 task` or `2 tasks`.
pub(crate) fn count(number: impl Display, noun: &str) -> String {
    match number.to_string().as_str() {
        "1" => format!("1 {noun}"),
        number => format!("{number} {noun}s"),
    }
}

/// Joins items as `a, b and c`.
pub(crate) fn list(items: &[String]) -> String {
    match items {
        [first @ .., last] if !first.is_empty() => format!("{} and {last}", first.join(", ")),
        _ => items.concat(),
    }
}

/// Sorts and joins names, and ends with `others` after the first `max`.
pub fn short_list(mut names: Vec<String>, max: usize) -> String {
    names.sort();
    if names.len() > max {
        names.truncate(max);
        names.push("others".to_owned());
    }
    list(&names)
}

/// Formats `volume a` or `volumes a and b`.
pub(crate) fn volumes(names: &[String]) -> String {
    let noun = if names.len() == 1 { "volume" } else { "volumes" };
    format!("{noun} {}", list(names))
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
    use super::{count, duration, shell_quote, volumes};

    #[test]
    fn nouns_agree_with_their_number() {
        assert_eq!([count(1, "task"), count(0, "task")], ["1 task", "0 tasks"]);
        let names = ["a", "b", "c"].map(str::to_owned);
        assert_eq!(volumes(&names[..1]), "volume a");
        assert_eq!(volumes(&names), "volumes a, b and c");
    }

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

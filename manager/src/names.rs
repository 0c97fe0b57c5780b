//! Names for the ids in messages and log lines.
//!
//! Raft, the CA and the state machine know objects by id only, so their errors contain ids. The forwarding
//! layer passes the message of every failed request through [`with_names`]. Other text for users needs its
//! own call.

use shoal_core::state::State;
use shoal_proto::id::{ID_LEN, NodeId};
use shoal_proto::object::Actor;
use shoal_proto::object::service::SlotKey;
use shoal_proto::object::task::Task;

/// Returns a node's hostname, or its id if the node has no name yet or was removed.
pub(crate) fn node_name(state: &State, id: NodeId) -> String {
    state
        .node(id)
        .map_or_else(|| id.to_string(), |node| node.name().into_owned())
}

/// Returns the task's display name: `web.1`, or `web.HOST` for a global service.
pub(crate) fn task_name(state: &State, task: &Task) -> String {
    let id = task.plan.service.text();
    let service = state
        .service(task.plan.service)
        .map_or(&*id, |service| &service.name);
    let node = match task.plan.slot {
        SlotKey::Node(id) => state.node(id),
        SlotKey::Number(_) => None,
    };
    match node {
        Some(node) => format!("{service}.{}", node.name()),
        None => format!("{service}.{}", task.plan.slot),
    }
}

/// Replaces each id that is a word of `text` with the name of its object.
///
/// An id stays if the object is unknown or shares its hostname with another node. To show an id on purpose,
/// put it in parentheses or quotes.
pub(crate) fn with_names(state: &State, text: &str) -> String {
    let replace_id = |word: &str| {
        let (id, rest) = word.split_at_checked(ID_LEN)?;
        // A name such as `ID-data` only starts with an id.
        if rest.contains(char::is_alphanumeric) {
            return None;
        }
        Some(name_of(state, id)? + rest)
    };
    let mut named = String::with_capacity(text.len());
    for word in text.split_inclusive(' ') {
        named += replace_id(word).as_deref().unwrap_or(word);
    }
    named
}

/// Returns the name of the object with this id, whatever its kind.
fn name_of(state: &State, id: &str) -> Option<String> {
    if let Some(node) = state.node(id.parse().ok()?) {
        let namesakes = state.nodes().filter(|other| other.name() == node.name());
        return (namesakes.count() == 1).then(|| node.name().into_owned());
    }
    let service = || Some(state.service(id.parse().ok()?)?.name.clone());
    let task = || Some(task_name(state, state.task(id.parse().ok()?)?));
    let network = || Some(state.network(id.parse().ok()?)?.spec.name.clone());
    let secret = || Some(state.secret(id.parse().ok()?)?.name.clone());
    let config = || Some(state.config(id.parse().ok()?)?.name.clone());
    let stack = || Some(state.stack(id.parse().ok()?)?.name.clone());
    let volume = || Some(state.volume(id.parse().ok()?)?.name.clone());
    service()
        .or_else(task)
        .or_else(network)
        .or_else(secret)
        .or_else(config)
        .or_else(stack)
        .or_else(volume)
}

/// Returns the name under which an actor is recorded as a writer.
pub(crate) fn actor_name(actor: &Actor) -> String {
    match actor {
        Actor::Operator(name) => name.clone(),
        Actor::Node(node) => format!("node {node}"),
        Actor::Leader => "leader".to_owned(),
    }
}

#[cfg(test)]
mod tests {
    use shoal_core::state::{Proposal, State, Transaction};
    use shoal_proto::id::NodeId;
    use shoal_proto::object::node::{Node, NodeDescription, NodePlan, NodeStatus};
    use shoal_proto::object::{Cause, Meta};
    use shoal_proto::time::Timestamp;

    use super::with_names;

    fn id(number: u128) -> NodeId {
        NodeId::new(Timestamp::from_ms(1), number)
    }

    /// Returns a state with one node per hostname, numbered from 1.
    fn state_with(hostnames: &[&str]) -> State {
        let mut transaction = Transaction::new();
        for (number, hostname) in (1..).zip(hostnames) {
            let description = Some(NodeDescription {
                hostname: (*hostname).to_owned(),
                ..NodeDescription::default()
            });
            transaction.put(Node {
                id: id(number),
                meta: Meta::default(),
                plan: NodePlan::default(),
                status: NodeStatus {
                    description,
                    ..NodeStatus::default()
                },
            });
        }
        let mut state = State::default();
        state.apply(
            1,
            &Proposal::new(Timestamp::from_ms(1), Cause::default(), vec![transaction]),
        );
        state
    }

    #[test]
    fn replaces_ids_and_keeps_punctuation() {
        // The last word has no character boundary at the length of an id.
        let text = format!(
            "{} needs {}, then {}: größer als ääääääääääääää",
            id(1),
            id(2),
            id(1)
        );
        assert_eq!(
            with_names(&state_with(&["h1", "h2"]), &text),
            "h1 needs h2, then h1: größer als ääääääääääääää"
        );
    }

    #[test]
    fn keeps_ambiguous_unknown_and_deliberate_ids() {
        // Node 1 shares its hostname, node 9 does not exist, and node 3 is in parentheses and in quotes.
        let text = format!("{} {} h3 ({}) \"{2}\"", id(1), id(9), id(3));
        assert_eq!(with_names(&state_with(&["twin", "twin", "h3"]), &text), text);
    }
}

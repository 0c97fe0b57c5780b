//! The Raft state machine. Applies log entries with `State::apply`, publishes each result as an immutable
//! snapshot for readers, and keeps the newest events in a ring buffer for watchers.

use std::error::Error;
use std::sync::{Arc, Mutex, PoisonError};

use arc_swap::ArcSwap;
use serde::{Deserialize, Serialize};
use shoal_core::state::limit::WATCH_EVENTS_MAX;
use shoal_core::state::watch::EventRing;
use shoal_core::state::{LEVEL, Proposal, State, StateEvent, TransactionResult};
use shoal_proto::object::{Actor, Cause};
use tokio::sync::watch;

use crate::raft::{Machine, MachineError, SnapshotEncoder};

/// The result of applying a proposal, which is returned to the proposer.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename = "Reply")]
pub struct ApplyReply {
    /// The entry's index in the log.
    pub index: u64,
    /// The result of each transaction, in the order of the proposal.
    pub results: Vec<TransactionResult>,
    /// Whether this is the cached result of an earlier proposal with the same request id.
    pub repeated: bool,
}

/// Returns the cause that the log records for an actor's action.
pub(crate) fn new_cause(actor: Actor, action: impl Into<String>) -> Cause {
    let action = action.into();
    Cause { actor, action }
}

/// This manager's replica of the cluster state.
pub struct StateMachine {
    state: ArcSwap<State>,
    /// The newest events, for watchers.
    ring: Mutex<EventRing>,
    /// The index of the last applied entry.
    applied: watch::Sender<u64>,
}

impl std::fmt::Debug for StateMachine {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "StateMachine at {}", self.state.load().index())
    }
}

impl Default for StateMachine {
    fn default() -> Self {
        Self::new()
    }
}

impl StateMachine {
    /// Creates an empty state at index 0.
    pub fn new() -> Self {
        Self {
            state: ArcSwap::from_pointee(State::default()),
            ring: Mutex::new(EventRing::new(0, WATCH_EVENTS_MAX)),
            applied: watch::Sender::new(0),
        }
    }

    /// Returns a snapshot of the current state.
    pub fn state(&self) -> Arc<State> {
        self.state.load_full()
    }

    /// Subscribes to the index of the last applied entry.
    pub fn applied(&self) -> watch::Receiver<u64> {
        self.applied.subscribe()
    }

    /// Returns the `host:port` of every manager in the state.
    pub fn manager_addresses(&self) -> Vec<String> {
        let state = self.state();
        let managers = state.nodes().filter_map(|node| node.plan.manager.as_ref());
        managers.map(|manager| manager.addr.clone()).collect()
    }

    /// Locks the buffer of recent events. Entries cannot be applied while it is locked.
    pub(crate) fn events(&self) -> std::sync::MutexGuard<'_, EventRing> {
        self.ring.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Machine for StateMachine {
    /// Publishes one state for the whole batch. Each published state costs a copy of the changed tree paths,
    /// and wakes every subscriber.
    fn apply_batch(&self, entries: &[(u64, &[u8])]) -> Result<Vec<Vec<u8>>, MachineError> {
        // Apply the entries to a copy, which readers do not see yet.
        let mut next = State::clone(&self.state.load());
        let (mut replies, mut events) = (Vec::new(), Vec::new());
        for &(index, entry) in entries {
            let failed = |error: &dyn Error| MachineError(format!("entry {index}: {}", error_chain(error)));
            let proposal = Proposal::from_bytes(entry).map_err(|error| failed(&error))?;
            let applied = next.apply(index, &proposal);
            let time = proposal.wall_time.unwrap_or(next.newest_time());
            let abridged: Vec<_> = applied.events.into_iter().map(StateEvent::abridged).collect();
            events.push((index, time, abridged));
            let reply = ApplyReply {
                index,
                results: applied.results,
                repeated: applied.repeated,
            };
            replies.push(rmp_serde::to_vec(&reply).map_err(|error| failed(&error))?);
        }

        // Publish the state and the events before the index, so that a subscriber that wakes up finds both.
        let last_index = next.index();
        self.state.store(Arc::new(next));
        let mut ring = self.events();
        for (index, timestamp, events) in events {
            ring.push(index, timestamp, events);
        }
        drop(ring);
        self.applied.send_replace(last_index);
        Ok(replies)
    }

    fn snapshot(&self) -> SnapshotEncoder {
        let state = self.state();
        Box::new(move |out| state.write_snapshot(out).map_err(std::io::Error::other))
    }

    fn restore(&self, snapshot: &mut dyn std::io::Read) -> Result<(), MachineError> {
        let state = State::read_snapshot(snapshot).map_err(|error| MachineError(error_chain(&error)))?;
        let index = state.index();
        *self.events() = EventRing::after(&state, WATCH_EVENTS_MAX);
        self.state.store(Arc::new(state));
        self.applied.send_replace(index);
        Ok(())
    }

    fn level(&self) -> u32 {
        LEVEL
    }
}

/// Joins the messages of an error and its sources with colons.
fn error_chain(error: &dyn Error) -> String {
    let mut text = error.to_string();
    let mut next = error.source();
    while let Some(cause) = next {
        text = format!("{text}: {cause}");
        next = cause.source();
    }
    text
}

#[cfg(test)]
mod tests {
    use std::assert_matches;
    use std::collections::BTreeMap;

    use shoal_core::state::watch::{WatchFilter, WatchResult};
    use shoal_core::state::{Object, Proposal, Transaction, stored_bytes};
    use shoal_proto::id::{NetworkId, ServiceId, StackId};
    use shoal_proto::object::Cause;
    use shoal_proto::object::network::{Network, NetworkSpec};
    use shoal_proto::object::stack::{Stack, StackRevision};
    use shoal_proto::time::Timestamp;

    use super::{ApplyReply, StateMachine};
    use crate::raft::Machine as _;

    /// Returns a log entry that creates a network. The names in one test must differ in length, which
    /// determines the id.
    fn network_entry(name: &str) -> Vec<u8> {
        let spec = NetworkSpec {
            name: name.to_owned(),
            labels: BTreeMap::new(),
            ..NetworkSpec::default()
        };
        let id = NetworkId::new(Timestamp::from_ms(1), name.len() as u128);
        let mut transaction = Transaction::new();
        transaction.put(Network::new(id, None, spec));
        Proposal::new(Timestamp::from_ms(1), Cause::default(), vec![transaction])
            .to_bytes()
            .unwrap()
    }

    impl StateMachine {
        fn apply(&self, index: u64, entry: &[u8]) -> Result<Vec<u8>, crate::raft::MachineError> {
            Ok(self.apply_batch(&[(index, entry)])?.remove(0))
        }
    }

    #[test]
    fn applied_entry_is_visible_to_readers_and_watchers() {
        let machine = StateMachine::new();
        let reply: ApplyReply =
            rmp_serde::from_slice(&machine.apply(5, &network_entry("back")).unwrap()).unwrap();
        assert_eq!(reply.index, 5);
        assert!(machine.state().network_named("BACK").is_some());
        assert_eq!(*machine.applied().borrow(), 5);
        let result = machine.events().since(0, &WatchFilter::default());
        assert_matches!(result, WatchResult::Events { upto: 5, events } if events.len() == 1);
    }

    #[test]
    fn batch_apply_matches_applying_entries_one_by_one() {
        let (single, batched) = (StateMachine::new(), StateMachine::new());
        let (back, front) = (network_entry("back"), network_entry("front"));
        let replies = [single.apply(5, &back).unwrap(), single.apply(7, &front).unwrap()];
        assert_eq!(batched.apply_batch(&[(5, &back), (7, &front)]).unwrap(), replies);
        assert_eq!(batched.state(), single.state());
        assert_eq!(*batched.applied().borrow(), 7);
        let all = WatchFilter::default();
        assert_eq!(batched.events().since(5, &all), single.events().since(5, &all));
    }

    #[test]
    fn restore_reproduces_the_state_and_forces_a_resync() {
        let (first, second) = (StateMachine::new(), StateMachine::new());
        first.apply(5, &network_entry("back")).unwrap();
        let mut bytes = Vec::new();
        first.snapshot()(&mut bytes).unwrap();
        second.restore(&mut bytes.as_slice()).unwrap();
        assert_eq!(first.state(), second.state());
        // The events up to index 5 are not in the snapshot, so a watcher at index 3 must read the state
        // again.
        assert_eq!(
            second.events().since(3, &WatchFilter::default()),
            WatchResult::Resync { newest: 5 }
        );
    }

    #[test]
    fn unknown_entry_format_fails_with_its_version() {
        let mut entry = network_entry("back");
        // An entry starts with its format version, in big-endian order.
        entry[1] = 99;
        let error = StateMachine::new().apply(1, &entry).unwrap_err();
        assert!(error.to_string().contains("99"), "{error}");
    }

    #[test]
    fn events_of_a_stack_keep_no_copy_of_its_history() {
        let (machine, now) = (StateMachine::new(), Timestamp::from_ms(1));
        let empty = Stack {
            id: StackId::new(now, 1),
            meta: Default::default(),
            name: "shop".to_owned(),
            revisions: Vec::new(),
            removed_at: None,
        };
        let services = (1..=30).map(|number| ServiceId::new(now, number));
        for number in 1..=20 {
            let state = machine.state();
            let mut stack = state.stack(empty.id).map_or(&empty, AsRef::as_ref).clone();
            stack.revisions.push(StackRevision {
                number,
                created_at: now,
                deployed_by: "ci".to_owned(),
                services: BTreeMap::new(),
                settings: services.clone().map(|id| (id, Default::default())).collect(),
                names: services.clone().map(|id| (id, "shop_web".to_owned())).collect(),
                restores: None,
                on_failure: Default::default(),
                outcome: None,
                commit: None,
            });
            let mut transaction = Transaction::new();
            transaction.put(stack);
            let mut proposal = Proposal::new(now, Cause::default(), vec![transaction]);
            proposal.level = super::LEVEL;
            machine.apply(number, &proposal.to_bytes().unwrap()).unwrap();
        }
        assert_eq!(machine.state().stack(empty.id).unwrap().revisions.len(), 20);
        let (_, batches) = machine.events().all_since(19).unwrap();
        let event = &batches[0][0];
        for (object, number) in [(event.before(), 19), (event.after(), 20)] {
            let Some(Object::Stack(stack)) = object else {
                panic!("{event:?}")
            };
            // `shoal events` prints the newest revision's number.
            assert_eq!(stack.revisions.last().unwrap().number, number);
            assert!(stored_bytes(stack) < 200, "{stack:?}");
        }
    }
}

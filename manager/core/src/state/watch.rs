//! A bounded buffer of recent events for watchers.
//!
//! A watcher resumes from a log index. It receives either all later events, in order and without gaps, or an
//! explicit signal to resync from the full state.
//!
//! The buffer is limited by the number of events and by the size of their previous values. The new values need no
//! limit of their own: each is shared with the state, or with the later event that replaced it.

use std::collections::{BTreeSet, VecDeque};
use std::sync::Arc;

use shoal_proto::id::{NodeId, ServiceId, StackId};
use shoal_proto::object::ObjectKind;
use shoal_proto::time::Timestamp;

use super::event::StateEvent;
use super::limit::WATCH_BYTES_MAX;
use super::object::Object;
use super::{EventBatch, State, stored_bytes};

/// A ring buffer of one manager's most recent events.
#[derive(Debug, Clone)]
pub struct EventRing {
    events_max: usize,
    /// The total number of events in `entries`.
    events: usize,
    /// The total of `BufferedEntry::bytes` in `entries`.
    bytes: usize,
    /// Events up to and including this index have been discarded.
    discarded_index: u64,
    newest: u64,
    entries: VecDeque<BufferedEntry>,
    /// The time of the entry at `discarded_index`.
    discarded_at: Timestamp,
}

#[derive(Debug, Clone)]
struct BufferedEntry {
    index: u64,
    time: Timestamp,
    /// The encoded size of the events' previous values.
    bytes: usize,
    events: Arc<EventBatch>,
}

/// The events of several log entries, in order. Batches are shared, because copying them for each node's
/// session is slow.
pub type EventBatches = Vec<Arc<EventBatch>>;

/// The result of reading the events after a log index.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum WatchResult {
    /// All matching events through `upto`, without gaps.
    Events {
        /// The index to resume from.
        upto: u64,
        /// The events with their log indexes, in order.
        events: Vec<(u64, StateEvent)>,
    },
    /// The index is older than the buffer or ahead of it. The watcher must read the full state at `newest` or
    /// later.
    Resync {
        /// The newest index in the buffer.
        newest: u64,
    },
}

/// An event filter. An object must match every field that is set.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct WatchFilter {
    /// The object kinds to match. Empty matches all kinds.
    pub kinds: BTreeSet<ObjectKind>,
    /// Matches this service and its objects.
    pub service: Option<ServiceId>,
    /// Matches this node and the objects on it.
    pub node: Option<NodeId>,
    /// Matches this stack and the objects that refer to it directly.
    pub stack: Option<StackId>,
}

impl EventRing {
    /// Creates an empty buffer that starts after `index` and holds at most `events_max` events and [`WATCH_BYTES_MAX`].
    pub fn new(index: u64, events_max: usize) -> Self {
        Self {
            events_max,
            events: 0,
            bytes: 0,
            discarded_index: index,
            newest: index,
            entries: VecDeque::new(),
            discarded_at: Timestamp::ZERO,
        }
    }

    /// Creates an empty buffer that starts after a snapshot of `state`.
    pub fn after(state: &State, events_max: usize) -> Self {
        Self {
            discarded_at: state.newest_time(),
            ..Self::new(state.index(), events_max)
        }
    }

    /// Returns the time of the entry at `index`, if it is buffered.
    pub fn time_of(&self, index: u64) -> Option<Timestamp> {
        let position = self
            .entries
            .binary_search_by_key(&index, |entry| entry.index)
            .ok()?;
        self.entries.get(position).map(|entry| entry.time)
    }

    /// Returns the time up to which events were discarded, or zero if none were.
    pub fn discarded_until(&self) -> Timestamp {
        self.discarded_at
    }

    /// Appends the events of an applied entry, and discards the oldest entries if the buffer is full. An
    /// entry without events only advances the index.
    pub fn push(&mut self, index: u64, time: Timestamp, events: Vec<StateEvent>) {
        self.newest = index;
        // An entry is no later than its successors, so a later time came from a clock that was ahead.
        let later = self
            .entries
            .iter_mut()
            .rev()
            .take_while(|earlier| earlier.time > time);
        later.for_each(|earlier| earlier.time = time);
        self.discarded_at = self.discarded_at.min(time);
        if !events.is_empty() {
            self.events += events.len();
            let previous: Vec<&Object> = events.iter().filter_map(StateEvent::before).collect();
            let bytes = stored_bytes(&previous);
            self.bytes += bytes;
            let events = Arc::new(events.into());
            self.entries.push_back(BufferedEntry {
                index,
                time,
                bytes,
                events,
            });
        }
        while self.events > self.events_max || self.bytes > WATCH_BYTES_MAX {
            let Some(oldest) = self.entries.pop_front() else {
                return;
            };
            self.discarded_index = oldest.index;
            self.discarded_at = oldest.time;
            self.events -= oldest.events.len();
            self.bytes -= oldest.bytes;
        }
    }

    /// Returns the newest log index.
    pub fn newest(&self) -> u64 {
        self.newest
    }

    /// Returns the oldest index from which a watcher can resume.
    pub fn oldest(&self) -> u64 {
        self.discarded_index
    }

    /// Returns the matching events after `index`.
    pub fn since(&self, index: u64, filter: &WatchFilter) -> WatchResult {
        let Some(entries) = self.entries_since(index) else {
            return WatchResult::Resync { newest: self.newest };
        };
        let mut events = Vec::new();
        for entry in entries {
            let matching = entry.events.iter().filter(|event| filter.matches(event));
            events.extend(matching.map(|event| (entry.index, event.clone())));
        }
        WatchResult::Events {
            upto: self.newest,
            events,
        }
    }

    /// Returns the index to resume from and all batches after `index`. `None` means that the caller must
    /// resync.
    pub fn all_since(&self, index: u64) -> Option<(u64, EventBatches)> {
        let entries = self.entries_since(index)?;
        let events = entries.map(|entry| Arc::clone(&entry.events)).collect();
        Some((self.newest, events))
    }

    /// Returns the buffered entries after `index`, or `None` if the index is older than the buffer or ahead
    /// of it.
    fn entries_since(&self, index: u64) -> Option<impl Iterator<Item = &BufferedEntry>> {
        let in_range = (self.discarded_index..=self.newest).contains(&index);
        let first = self.entries.partition_point(|entry| entry.index <= index);
        in_range.then(|| self.entries.range(first..))
    }
}

impl WatchFilter {
    /// Returns whether the object matches before or after the event, so that a watcher also sees an object
    /// leave its filter.
    pub fn matches(&self, event: &StateEvent) -> bool {
        let sides = [event.before(), event.after()];
        sides
            .into_iter()
            .flatten()
            .any(|object| self.matches_object(object))
    }

    pub fn matches_object(&self, object: &Object) -> bool {
        (self.kinds.is_empty() || self.kinds.contains(&object.key().kind()))
            && self
                .service
                .is_none_or(|service| object.service() == Some(service))
            && self.node.is_none_or(|node| object.node() == Some(node))
            && self.stack.is_none_or(|stack| object.stack() == Some(stack))
    }
}

#[cfg(test)]
mod tests;

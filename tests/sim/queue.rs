//! The event queue, ordered by time and then by insertion order.

use std::cmp::Reverse;
use std::collections::BinaryHeap;

/// A priority queue of timed events. The events stay in a slab, so the heap moves only small keys.
pub(crate) struct Queue<E> {
    /// Time, sequence number and slab index of each event.
    order: BinaryHeap<Reverse<(u64, u64, usize)>>,
    slots: Vec<Option<E>>,
    free: Vec<usize>,
    count: u64,
}

impl<E> Queue<E> {
    pub(crate) fn new() -> Self {
        Self {
            order: BinaryHeap::new(),
            slots: Vec::new(),
            free: Vec::new(),
            count: 0,
        }
    }

    /// Schedules `event` at `time`.
    pub(crate) fn push(&mut self, time: u64, event: E) {
        let slot = self.free.pop().unwrap_or_else(|| {
            self.slots.push(None);
            self.slots.len() - 1
        });
        self.slots[slot] = Some(event);
        self.count += 1;
        self.order.push(Reverse((time, self.count, slot)));
    }

    /// Removes and returns the next event and its time, unless it is due after `until`.
    pub(crate) fn take_next(&mut self, until: u64) -> Option<(u64, E)> {
        loop {
            let Reverse((time, _, slot)) = *self.order.peek()?;
            if time > until {
                return None;
            }
            self.order.pop();
            self.free.push(slot);
            // The slot is empty if `take_all` has already removed the event.
            if let Some(event) = self.slots[slot].take() {
                return Some((time, event));
            }
        }
    }

    /// Removes and returns all matching events, in queue order.
    pub(crate) fn take_all(&mut self, predicate: impl Fn(&E) -> bool) -> Vec<E> {
        let keys = self.order.iter().map(|Reverse(key)| *key);
        let matching = keys.filter(|(.., slot)| self.slots[*slot].as_ref().is_some_and(&predicate));
        let mut matching: Vec<(u64, u64, usize)> = matching.collect();
        matching.sort_unstable();
        let slots = matching.into_iter().map(|(.., slot)| slot);
        slots.filter_map(|slot| self.slots[slot].take()).collect()
    }
}

//! The event queue, ordered by time and then by insertion order.

use std::cmp::Reverse;
use std::collections::BinaryHeap;

/// A priority queue of timed events. The events stay in a slab, so the heap moves only small keys.
pub(crate) struct Queue<E> {
    /// Time, sequence number and slab index of each event.
    order: BinaryHeap<Reverse<(u64, u64, usize)>>,
    places: Vec<Option<E>>,
    free: Vec<usize>,
    count: u64,
}

impl<E> Queue<E> {
    pub(crate) fn new() -> Self {
        Self {
            order: BinaryHeap::new(),
            places: Vec::new(),
            free: Vec::new(),
            count: 0,
        }
    }

    /// Schedules `event` at `time`.
    pub(crate) fn put(&mut self, time: u64, event: E) {
        let place = self.free.pop().unwrap_or_else(|| {
            self.places.push(None);
            self.places.len() - 1
        });
        self.places[place] = Some(event);
        self.count += 1;
        self.order.push(Reverse((time, self.count, place)));
    }

    /// Removes and returns the next event and its time, unless it is due after `until`.
    pub(crate) fn take_next(&mut self, until: u64) -> Option<(u64, E)> {
        loop {
            let Reverse((time, _, place)) = *self.order.peek()?;
            if time > until {
                return None;
            }
            self.order.pop();
            self.free.push(place);
            // The slot is empty if `take_all` has already removed the event.
            if let Some(event) = self.places[place].take() {
                return Some((time, event));
            }
        }
    }

    /// Removes and returns all matching events, in queue order.
    pub(crate) fn take_all(&mut self, is_wanted: impl Fn(&E) -> bool) -> Vec<E> {
        let keys = self.order.iter().map(|Reverse(key)| *key);
        let wanted = keys.filter(|(.., place)| self.places[*place].as_ref().is_some_and(&is_wanted));
        let mut wanted: Vec<(u64, u64, usize)> = wanted.collect();
        wanted.sort_unstable();
        let places = wanted.into_iter().map(|(.., place)| place);
        places.filter_map(|place| self.places[place].take()).collect()
    }
}

//! Limits how many test hosts run at once.
//!
//! All cluster tests start together, and each waits here until the machine has capacity for its bed. The heaviest
//! waiting bed that fits goes first, so the long multi-host tests start early and the small ones fill the gaps.

use std::cell::Cell;
use std::num::NonZero;
use std::sync::{Condvar, Mutex, PoisonError};
use std::time::Instant;

/// Hosts mostly wait, so one core carries several. `SHOAL_BED_HOSTS` overrides the resulting limit.
const HOSTS_PER_CORE: usize = 5;

static QUEUE: Mutex<Queue> = Mutex::new(Queue {
    used: 0,
    waiting: Vec::new(),
});
static CHANGED: Condvar = Condvar::new();

thread_local! {
    static HELD: Cell<usize> = const { Cell::new(0) };
}

struct Queue {
    used: usize,
    /// The weights of the waiting beds.
    waiting: Vec<usize>,
}

/// Capacity reserved for one bed, released on drop.
#[derive(Debug)]
pub(super) struct Permit {
    weight: usize,
    test: String,
    since: Instant,
}

impl Permit {
    /// Waits until `weight` more hosts fit. A test's second bed never waits, because that could deadlock.
    pub(super) fn acquire(weight: usize) -> Self {
        let limit = limit();
        let weight = weight.min(limit);
        let mut queue = QUEUE.lock().unwrap_or_else(PoisonError::into_inner);
        if HELD.get() == 0 {
            queue.waiting.push(weight);
            // Lighter beds yield to a heavier one even when they fit, or it would wait until the end of the run.
            let blocked = |queue: &mut Queue| {
                queue.used + weight > limit || queue.waiting.iter().any(|other| *other > weight)
            };
            queue = CHANGED
                .wait_while(queue, blocked)
                .unwrap_or_else(PoisonError::into_inner);
            let position = queue.waiting.iter().position(|other| *other == weight);
            queue.waiting.swap_remove(position.expect("pushed above"));
        }
        queue.used += weight;
        HELD.set(HELD.get() + 1);
        CHANGED.notify_all();
        let test = std::thread::current().name().unwrap_or_default().to_owned();
        Self {
            weight,
            test,
            since: Instant::now(),
        }
    }
}

impl Drop for Permit {
    fn drop(&mut self) {
        println!("the bed of {} ran for {:.0?}", self.test, self.since.elapsed());
        QUEUE.lock().unwrap_or_else(PoisonError::into_inner).used -= self.weight;
        HELD.set(HELD.get().saturating_sub(1));
        CHANGED.notify_all();
    }
}

fn limit() -> usize {
    match std::env::var("SHOAL_BED_HOSTS") {
        Ok(text) => text.parse().expect("SHOAL_BED_HOSTS is a number"),
        Err(_) => HOSTS_PER_CORE * std::thread::available_parallelism().map_or(1, NonZero::get),
    }
}

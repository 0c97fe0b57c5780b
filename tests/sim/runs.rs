//! Runs seeds in parallel on all cores and sums their coverage.

use std::any::Any;
use std::num::NonZero;
use std::ops::Range;
use std::panic::{AssertUnwindSafe, catch_unwind, resume_unwind};
use std::sync::atomic::{AtomicU64, Ordering};
use std::thread;

use crate::chaos::{self, Ran};
use crate::tally::Tally;
use crate::trace::Story;

/// A seed that failed.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Failure {
    /// The seed that reproduces the failure.
    pub seed: u64,
    /// The failure message.
    pub what: String,
}

/// Runs one seed to completion.
///
/// # Errors
/// Returns the failure if a check fails or the code under test panics.
pub fn run(seed: u64, story: Story) -> Result<Ran, Failure> {
    let ran = catch_unwind(AssertUnwindSafe(|| chaos::run(seed, story)));
    ran.map_err(|panic| Failure {
        seed,
        what: words_of(&*panic),
    })
}

/// Runs a range of seeds and returns their combined coverage.
///
/// # Errors
/// Returns a failure as soon as a seed fails. The remaining seeds are skipped.
pub fn run_all(seeds: &Range<u64>) -> Result<Tally, Failure> {
    let next = AtomicU64::new(seeds.start);
    let share = || {
        let mut met = Tally::default();
        loop {
            let seed = next.fetch_add(1, Ordering::Relaxed);
            if seed >= seeds.end {
                return Ok(met);
            }
            match run(seed, Story::Untold) {
                Ok(ran) => met.add(&ran.met),
                Err(failure) => {
                    next.store(seeds.end, Ordering::Relaxed);
                    return Err(failure);
                }
            }
        }
    };
    let threads = thread::available_parallelism().map_or(1, NonZero::get);
    thread::scope(|scope| {
        let shares: Vec<_> = (0..threads).map(|_| scope.spawn(share)).collect();
        let ended = shares.into_iter().map(|share| share.join());
        let mut met = Tally::default();
        for share in ended.map(|share| share.unwrap_or_else(|panic| resume_unwind(panic))) {
            met.add(&share?);
        }
        Ok(met)
    })
}

/// Extracts the message from a panic payload.
fn words_of(panic: &(dyn Any + Send)) -> String {
    let text = panic.downcast_ref::<String>().map(String::as_str);
    let text = text.or_else(|| panic.downcast_ref::<&str>().copied());
    text.unwrap_or("it panics without a word").to_owned()
}

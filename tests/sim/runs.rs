//! Many seeds on all cores, and what they met in all.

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
    /// Which.
    pub seed: u64,
    /// What is wrong.
    pub what: String,
}

/// Runs one seed to its end.
///
/// # Errors
/// When something does not hold: what.
pub fn run(seed: u64, story: Story) -> Result<Ran, Failure> {
    let ran = catch_unwind(AssertUnwindSafe(|| chaos::run(seed, story)));
    ran.map_err(|panic| Failure {
        seed,
        what: words_of(&*panic),
    })
}

/// Runs a range of seeds, and adds up what they met.
///
/// # Errors
/// When one fails: the others are left then.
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

/// What a panic says.
fn words_of(panic: &(dyn Any + Send)) -> String {
    let text = panic.downcast_ref::<String>().map(String::as_str);
    let text = text.or_else(|| panic.downcast_ref::<&str>().copied());
    text.unwrap_or("it panics without a word").to_owned()
}

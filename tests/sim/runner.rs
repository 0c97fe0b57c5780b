//! Runs seeds in parallel on all cores and sums their coverage.

use std::any::Any;
use std::num::NonZero;
use std::ops::Range;
use std::panic::{AssertUnwindSafe, catch_unwind, resume_unwind};
use std::sync::atomic::{AtomicU64, Ordering};
use std::thread;

use crate::chaos::{self, RunResult};
use crate::coverage::Coverage;
use crate::schedules;
use crate::trace::TraceMode;

/// A seed that failed.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Failure {
    /// The seed that reproduces the failure.
    pub seed: u64,
    pub message: String,
}

/// Runs one seed to completion.
///
/// Returns the failure if a check fails or the code under test panics.
pub fn run(seed: u64, trace_mode: TraceMode) -> Result<RunResult, Failure> {
    let result = catch_unwind(AssertUnwindSafe(|| {
        let result = chaos::run(seed, trace_mode);
        schedules::run(seed);
        result
    }));
    result.map_err(|panic| Failure {
        seed,
        message: panic_message(&*panic),
    })
}

/// Runs a range of seeds and returns their combined coverage.
///
/// Returns a failure as soon as a seed fails. The remaining seeds are skipped.
pub fn run_all(seeds: &Range<u64>) -> Result<Coverage, Failure> {
    let next = AtomicU64::new(seeds.start);
    let worker = || {
        let mut coverage = Coverage::default();
        loop {
            let seed = next.fetch_add(1, Ordering::Relaxed);
            if seed >= seeds.end {
                return Ok(coverage);
            }
            match run(seed, TraceMode::Off) {
                Ok(result) => coverage.add(&result.coverage),
                Err(failure) => {
                    next.store(seeds.end, Ordering::Relaxed);
                    return Err(failure);
                }
            }
        }
    };
    let threads = thread::available_parallelism().map_or(1, NonZero::get);
    thread::scope(|scope| {
        let workers: Vec<_> = (0..threads).map(|_| scope.spawn(worker)).collect();
        let joined = workers.into_iter().map(|worker| worker.join());
        let mut coverage = Coverage::default();
        for worker in joined.map(|worker| worker.unwrap_or_else(|panic| resume_unwind(panic))) {
            coverage.add(&worker?);
        }
        Ok(coverage)
    })
}

/// Extracts the message from a panic payload.
pub(crate) fn panic_message(panic: &(dyn Any + Send)) -> String {
    let text = panic.downcast_ref::<String>().map(String::as_str);
    let text = text.or_else(|| panic.downcast_ref::<&str>().copied());
    text.unwrap_or("panic without a message").to_owned()
}

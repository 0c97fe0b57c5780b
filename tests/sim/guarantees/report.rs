//! Runs cases on all cores, shrinks the failures, and prints them by guarantee and shape.

use std::collections::BTreeMap;
use std::num::NonZero;
use std::panic::resume_unwind;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::thread;

use super::case::Case;
use super::exceptions::ExceptionCounts;
use super::trial::{self, Violation};
use crate::trace::TraceMode;

/// Number of cases of one shape that are printed without being shrunk.
const UNSHRUNK_MAX: usize = 5;

/// Calls `job` for each index below `count`, and returns the results in order.
pub(super) fn in_parallel<T: Send>(count: usize, job: impl Fn(usize) -> Option<T> + Sync) -> Vec<T> {
    let next = AtomicUsize::new(0);
    let worker = || {
        let indices = std::iter::repeat_with(|| next.fetch_add(1, Ordering::Relaxed));
        let indices = indices.take_while(|index| *index < count);
        indices
            .filter_map(|index| Some((index, job(index)?)))
            .collect::<Vec<_>>()
    };
    let threads = thread::available_parallelism().map_or(1, NonZero::get);
    let results: BTreeMap<usize, T> = thread::scope(|scope| {
        let workers: Vec<_> = (0..threads).map(|_| scope.spawn(worker)).collect();
        let joined = workers.into_iter().map(|worker| worker.join());
        joined
            .flat_map(|results| results.unwrap_or_else(|panic| resume_unwind(panic)))
            .collect()
    });
    results.into_values().collect()
}

/// Runs `count` cases, counts their exceptions, and returns those that fail.
pub(super) fn failures(
    count: usize,
    case: impl Fn(usize) -> Case + Sync,
    exceptions: &mut ExceptionCounts,
) -> Vec<(Case, Violation)> {
    let outcomes = in_parallel(count, |index| Some(trial::run(&case(index), TraceMode::Off)));
    let mut failures = Vec::new();
    for (index, outcome) in outcomes.into_iter().enumerate() {
        exceptions.add(&outcome.exceptions);
        failures.extend(outcome.verdict.err().map(|violation| (case(index), violation)));
    }
    failures
}

/// Prints the failures by shape. A shrunk case stands for all failures of its shape that contain its words.
pub(super) fn print(failures: &[(Case, Violation)], shrink_max: usize) {
    let mut by_shape = BTreeMap::<_, Vec<&Case>>::new();
    for (case, violation) in failures {
        by_shape.entry(violation.shape).or_default().push(case);
    }
    let shrinks_per_shape = shrink_max.div_ceil(by_shape.len().max(1));
    for (shape, mut cases) in by_shape {
        println!("\n{shape} ({} cases)", cases.len());
        cases.sort_by_key(|case| (case.steps.len(), case.words.len()));
        for _ in 0..shrinks_per_shape {
            let Some(first) = cases.first() else { break };
            let (small, before) = (shrink(first, shape), cases.len());
            cases.retain(|case| !contains(case, &small));
            println!(
                "    cargo guarantees {small}    # shrunk; stands for {}",
                before - cases.len()
            );
        }
        for case in cases.iter().take(UNSHRUNK_MAX) {
            println!("    cargo guarantees {case}");
        }
    }
}

/// Removes words until the case would no longer fail with this shape.
fn shrink(case: &Case, shape: &str) -> Case {
    let fails = |case: &Case| {
        trial::run(case, TraceMode::Off)
            .verdict
            .is_err_and(|violation| violation.shape == shape)
    };
    let mut case = case.clone();
    let (mut position, mut needed) = (0, 0);
    while needed < case.words.len() {
        let mut words = case.words.clone();
        position = (position + words.len() - 1) % words.len();
        words.remove(position);
        match Case::parse(&words.join(" ")).ok().filter(fails) {
            Some(smaller) => (case, needed) = (smaller, 0),
            None => needed += 1,
        }
    }
    case
}

/// Returns whether `case` has the words of `part` in order, apart from the timing.
fn contains(case: &Case, part: &Case) -> bool {
    let mut words = case.words.iter();
    let is_timing = |word: &str| word.starts_with("wait:") || word.starts_with("seed=");
    part.words
        .iter()
        .all(|word| is_timing(word) || words.any(|other| other == word))
}

//! Checks G7: Shoal never deletes the newest data that survived the faults, and uses it or waits, unless the operator
//! chose otherwise.
//!
//! A *story* is one line of events in the life of a database on three hosts. Its data is in a named volume, or in
//! another [place](story::Place).
//!
//! ```text
//! data save move:2 write backup recover follow:1
//!
//! story ──► events ──► commands, controllers ──► Shoal's decisions ──► simulated world
//!              │ writes, choices                                          │ starts, deletions
//!              └──────────────────────────► model ◄───────────────────────┘
//! ```
//!
//! The model sees the content of the disks and of the bucket, the faults, and the operator's commands with their output.
//! It never sees a mark or a volume's record. Each exception to G7 is a [`DataException`], and is counted.
//!
//! The manager's handlers and controllers do I/O, so `commands` and `controllers` stand in for them, and call the same
//! decisions in the same order.

mod advice;
mod bucket;
mod commands;
mod controllers;
mod events;
mod hosts;
mod lease;
mod model;
mod site;
mod storage;
mod story;

use std::collections::{BTreeMap, BTreeSet};
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::time::Instant;

use self::site::Site;
use self::story::{DataStory, NAMED};
use super::Options;
use super::exceptions::{DataException, ExceptionCounts};
use super::report::in_parallel;
use crate::runner::panic_message;
use crate::trace::TraceMode;

/// A sample has one story for this many cases of the other guarantees.
const CASES_PER_STORY: usize = 4;
/// It adds one story about another place for this many about a named volume.
const STORIES_PER_OTHER_PLACE: usize = 4;

/// The result of a story.
struct StoryOutcome {
    /// The first violation.
    violation: Option<String>,
    /// The exceptions without which the story would have failed.
    exceptions: BTreeSet<DataException>,
}

/// Replays the story in `words` with its trace. Without words, runs the named stories, which must need each exception,
/// and a sample.
pub(super) fn check(options: &Options, words: &[String]) -> bool {
    if !words.is_empty() {
        let failure = play(&words.join(" "), TraceMode::Printed).violation;
        println!("{}", failure.as_deref().unwrap_or("passed"));
        return failure.is_none();
    }
    let named: Vec<String> = NAMED.iter().map(|text| (*text).to_owned()).collect();
    let (have_passed, exceptions) = run_stories("named", &named, options.shrink);
    let are_justified = exceptions.are_all_justified();
    let count = options.cases / CASES_PER_STORY;
    let random = (0..count).map(|index| story::random((options.sample * count + index) as u64));
    let count = count / STORIES_PER_OTHER_PLACE;
    let elsewhere = (0..count).map(|index| story::random_elsewhere((options.sample * count + index) as u64));
    let sample: Vec<String> = random.chain(elsewhere).collect();
    (sample.is_empty() || run_stories("random", &sample, options.shrink).0) && have_passed && are_justified
}

/// Prints the exceptions and the failures of the stories. Returns whether all have passed, and the exceptions.
fn run_stories(kind: &str, stories: &[String], shrink_max: usize) -> (bool, ExceptionCounts<DataException>) {
    let started = Instant::now();
    let outcomes = in_parallel(stories.len(), |index| Some(play(&stories[index], TraceMode::Off)));
    let mut exceptions = ExceptionCounts::<DataException>::default();
    let mut by_shape = BTreeMap::<&str, Vec<&str>>::new();
    for (text, outcome) in stories.iter().zip(&outcomes) {
        exceptions.add(&outcome.exceptions);
        if let Some(shape) = outcome.violation.as_deref() {
            by_shape.entry(shape).or_default().push(text.as_str());
        }
    }
    let failed: usize = by_shape.values().map(Vec::len).sum();
    println!(
        "{kind} data stories: {} run in {:.0?}, {failed} failed; stories that needed each exception:",
        stories.len(),
        started.elapsed()
    );
    exceptions.print();
    let shrinks = shrink_max.div_ceil(by_shape.len().max(1));
    for (shape, mut texts) in by_shape {
        println!("G7: {shape} ({} stories)", texts.len());
        texts.sort_by_key(|text| text.len());
        for (index, text) in texts.into_iter().enumerate().take(shrinks + 1) {
            let text = if index < shrinks {
                shrink(text, shape)
            } else {
                text.to_owned()
            };
            println!("    cargo guarantees data {text}");
        }
    }
    (failed == 0, exceptions)
}

/// Runs a story up to its first violation.
fn play(text: &str, trace_mode: TraceMode) -> StoryOutcome {
    let outcome = DataStory::parse(text).and_then(|story| {
        catch_unwind(AssertUnwindSafe(|| {
            let mut site = Site::new(&story, trace_mode);
            site.play();
            StoryOutcome {
                violation: site.violation.map(str::to_owned),
                exceptions: site.exceptions,
            }
        }))
        .map_err(|panic| format!("panic: {}", panic_message(&*panic)))
    });
    outcome.unwrap_or_else(|error| StoryOutcome {
        violation: Some(error),
        exceptions: BTreeSet::new(),
    })
}

/// Removes words, and then their timing, while the story still fails with this shape.
fn shrink(text: &str, shape: &str) -> String {
    let fails = |words: &[&str]| play(&words.join(" "), TraceMode::Off).violation.as_deref() == Some(shape);
    let mut words: Vec<&str> = text.split_whitespace().collect();
    for position in (0..words.len()).rev() {
        let mut smaller = words.clone();
        let word = smaller.remove(position);
        if !smaller.is_empty() && fails(&smaller) {
            words = smaller;
        } else if let Some((untimed, _)) = word.split_once('@') {
            smaller.insert(position, untimed);
            words = if fails(&smaller) { smaller } else { words };
        }
    }
    let smaller = words.join(" ");
    if smaller == text {
        smaller
    } else {
        shrink(&smaller, shape)
    }
}

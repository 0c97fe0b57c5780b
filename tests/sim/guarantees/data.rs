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
//! The model sees only the content of the disks and of the bucket, never a mark or a record. The manager's handlers and
//! controllers do I/O, so `commands` and `controllers` stand in for them, and call the same decisions in the same order.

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

use std::collections::BTreeMap;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::time::Instant;

use self::site::Site;
use self::story::{DataStory, NAMED};
use super::Options;
use super::report::in_parallel;
use crate::runner::panic_message;
use crate::trace::TraceMode;

/// A sample has one story for this many cases of the other guarantees.
const CASES_PER_STORY: usize = 4;
/// It adds one story about another place for this many about a named volume.
const STORIES_PER_OTHER_PLACE: usize = 4;

/// Replays the story in `words` with its trace. Without words, runs the named stories and a sample.
pub(super) fn check(options: &Options, words: &[String]) -> bool {
    if !words.is_empty() {
        let failure = play(&words.join(" "), TraceMode::Printed);
        println!("{}", failure.as_deref().unwrap_or("passed"));
        return failure.is_none();
    }
    let (started, count) = (Instant::now(), options.cases / CASES_PER_STORY);
    let random = (0..count).map(|index| story::random((options.sample * count + index) as u64));
    let count = count / STORIES_PER_OTHER_PLACE;
    let elsewhere = (0..count).map(|index| story::random_elsewhere((options.sample * count + index) as u64));
    let stories: Vec<String> = NAMED
        .iter()
        .map(|text| (*text).to_owned())
        .chain(random)
        .chain(elsewhere)
        .collect();
    let failures = in_parallel(stories.len(), |index| {
        Some((play(&stories[index], TraceMode::Off)?, index))
    });
    println!(
        "data stories: {} run in {:.0?}, {} failed",
        stories.len(),
        started.elapsed(),
        failures.len()
    );
    let mut by_shape = BTreeMap::<_, Vec<&str>>::new();
    for (shape, index) in &failures {
        by_shape.entry(shape).or_default().push(&stories[*index]);
    }
    let shrinks = options.shrink.div_ceil(by_shape.len().max(1));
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
    failures.is_empty()
}

/// Returns the first violation in a story.
fn play(text: &str, trace_mode: TraceMode) -> Option<String> {
    let story = match DataStory::parse(text) {
        Ok(story) => story,
        Err(error) => return Some(error),
    };
    match catch_unwind(AssertUnwindSafe(|| Site::new(&story, trace_mode).play())) {
        Ok(violation) => violation.map(str::to_owned),
        Err(panic) => Some(format!("panic: {}", panic_message(&*panic))),
    }
}

/// Removes words, and then their timing, while the story still fails with this shape.
fn shrink(text: &str, shape: &str) -> String {
    let fails = |words: &[&str]| play(&words.join(" "), TraceMode::Off).as_deref() == Some(shape);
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

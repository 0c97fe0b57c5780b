//! Checks the guarantees G1 to G6, and that a good version gets through, against ground truth. `data` checks G7.
//!
//! A *case* is one line: the settings of a service on a tiny cluster, and a few events.
//!
//! ```text
//! nodes=3 start-first deploy:crashes-late wait:45 retry
//!
//! space, named ──► case ──► trial ──► simulated world
//!                             │            │ containers, routing tables
//!                  report ◄── stops,  ◄── truth
//!                             safety,
//!                             liveness
//! ```
//!
//! From the managers the check reads their orders, which are the desired version and the stop of a task, and the claims
//! that it judges: the service's health, a deploy's result and `shoal why`. No conclusion of theirs is an excuse: every
//! exception needs a cause in the world or in the operator's commands.

mod application;
mod case;
mod data;
mod exceptions;
mod liveness;
mod migration;
mod named;
mod neighbours;
mod report;
mod reported;
mod routing;
mod safety;
mod space;
mod spec;
mod steps;
mod stops;
mod trial;
mod truth;

use std::process::ExitCode;
use std::time::Instant;

use self::case::Case;
use self::exceptions::ExceptionCounts;
use self::space::Enumeration;
use crate::trace::TraceMode;

/// The cases to run.
#[derive(Debug, clap::Args)]
pub struct Options {
    /// Run only this case, given by its name or its words, and print its trace. `data` selects the check of G7
    case: Vec<String>,
    /// Number of cases to run besides the named ones
    #[arg(long, default_value_t = 800)]
    cases: usize,
    /// Selects those cases
    #[arg(long, default_value_t = 0)]
    sample: usize,
    /// Also run every enumerated case with up to this many events
    #[arg(long, default_value_t = 0, value_name = "EVENTS")]
    all_up_to: usize,
    /// Maximum number of failures to shrink
    #[arg(long, default_value_t = 12)]
    shrink: usize,
}

/// Runs the selected cases and prints their failures.
pub fn main(options: &Options) -> ExitCode {
    let passed = match options.case.as_slice() {
        [] => run_named() & (options.cases == 0 || run_sample(options)) & data::check(options, &[]),
        [first, words @ ..] if first == "data" => data::check(options, words),
        _ => replay(&options.case.join(" ")),
    };
    ExitCode::from(u8::from(!passed))
}

fn replay(text: &str) -> bool {
    let named = named::CASES.iter().find(|(name, _)| *name == text);
    let result = Case::parse(named.map_or(text, |(_, words)| words)).and_then(|case| {
        println!("{case}");
        trial::run(&case, TraceMode::Printed)
            .verdict
            .map_err(|violation| violation.to_string())
    });
    println!("{}", result.as_ref().err().map_or("passed", String::as_str));
    result.is_ok()
}

/// Runs the named cases and the named data stories, and prints their failures. Returns whether all have passed.
pub fn run_all_named() -> bool {
    let options = Options {
        case: Vec::new(),
        cases: 0,
        sample: 0,
        all_up_to: 0,
        shrink: 0,
    };
    run_named() & data::check(&options, &[])
}

/// Runs the named cases. Fails unless exactly the known faults fail, and each exception is needed.
fn run_named() -> bool {
    let outcomes = report::in_parallel(named::CASES.len(), |index| {
        let case = Case::parse(named::CASES[index].1).expect("a named case is valid");
        Some(trial::run(&case, TraceMode::Off))
    });
    let (mut failures, mut exceptions) = (Vec::new(), ExceptionCounts::default());
    for ((name, words), outcome) in named::CASES.iter().zip(outcomes) {
        exceptions.add(&outcome.exceptions);
        let problem = match (outcome.verdict, named::KNOWN_FAULTS.contains(name)) {
            (Err(violation), false) => violation.to_string(),
            (Ok(()), true) => "a known fault is fixed: take it off the list".to_owned(),
            _ => continue,
        };
        failures.push(format!("{problem}\n    cargo guarantees {name}    # {words}"));
    }
    println!(
        "named cases: {} run, {} known faults, {} failed; cases that needed each exception:",
        named::CASES.len(),
        named::KNOWN_FAULTS.len(),
        failures.len()
    );
    exceptions.print();
    failures.iter().for_each(|failure| println!("{failure}"));
    exceptions.are_all_justified() && failures.is_empty()
}

/// Runs the enumerated and the random cases. Of every ten, one has one event, three have two, three have three, and
/// three are longer.
fn run_sample(options: &Options) -> bool {
    let started = Instant::now();
    let (mut failures, mut exceptions) = (Vec::new(), ExceptionCounts::default());
    for (events, tenths) in [(1, 1), (2, 3), (3, 3)] {
        let all = Enumeration::new(events);
        let count = match events <= options.all_up_to {
            true => all.len(),
            false => all.len().min(options.cases * tenths / 10),
        };
        let failed = report::failures(
            count,
            |index| all.case(options.sample * count + index),
            &mut exceptions,
        );
        println!(
            "{events}-event cases: {count} of {} run, {} failed",
            all.len(),
            failed.len()
        );
        failures.extend(failed);
    }
    let count = options.cases * 3 / 10;
    let layouts = space::layouts();
    let failed = report::failures(
        count,
        |index| space::random(&layouts, options.sample * count + index),
        &mut exceptions,
    );
    println!("longer cases: {count} run, {} failed", failed.len());
    failures.extend(failed);
    println!(
        "sample {} took {:.0?}; cases that needed each exception:",
        options.sample,
        started.elapsed()
    );
    exceptions.print();
    report::print(&failures, options.shrink);
    failures.is_empty()
}

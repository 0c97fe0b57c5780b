//! `cargo sim` runs many seeds and says what they met; `cargo sim 7` tells the story of seed 7; `cargo sim --mutants`
//! looks whether mistakes are found.

mod mutants;
mod plant;

use std::process::ExitCode;
use std::time::Instant;

use clap::Parser;
use mimalloc::MiMalloc;
use shoal_sim::{Failure, SEEDS, Story, run, run_all};

/// Runs a whole cluster in one process, breaks what can break, and checks all that must hold.
#[derive(Debug, Parser)]
#[command(name = "cargo sim")]
struct Asked {
    /// Tells the story of this seed alone
    seed: Option<u64>,
    /// How many seeds to run
    #[arg(long, default_value_t = SEEDS)]
    seeds: u64,
    /// The first seed to run
    #[arg(long, default_value_t = 0)]
    first: u64,
    /// Makes known mistakes in a copy, one at a time, until each is found
    #[arg(long, conflicts_with = "seed")]
    mutants: bool,
}

/// As the manager has it.
#[global_allocator]
static ALLOCATOR: MiMalloc = MiMalloc;

fn main() -> ExitCode {
    let asked = Asked::parse();
    match asked.seed {
        Some(seed) => tell(seed),
        None if asked.mutants => make_mistakes(asked.seeds),
        None => run_many(asked.first, asked.seeds),
    }
}

fn make_mistakes(seeds: u64) -> ExitCode {
    match plant::run(seeds) {
        Ok(0) => ExitCode::SUCCESS,
        Ok(missed) => {
            eprintln!("{missed} mistakes are not found in {seeds} seeds");
            ExitCode::FAILURE
        }
        Err(error) => {
            eprintln!("mistakes cannot be made: {error}");
            ExitCode::FAILURE
        }
    }
}

fn tell(seed: u64) -> ExitCode {
    match run(seed, Story::Told) {
        Ok(ran) => {
            println!("seed {seed} holds, and met:\n{}", ran.met.table());
            ExitCode::SUCCESS
        }
        Err(_) => {
            eprintln!("seed {seed} fails, as said above");
            ExitCode::FAILURE
        }
    }
}

fn run_many(first: u64, seeds: u64) -> ExitCode {
    let began = Instant::now();
    let met = match run_all(&(first..first + seeds)) {
        Ok(met) => met,
        Err(failure) => return explain(&failure),
    };
    let took_s = began.elapsed().as_secs_f64();
    println!(
        "{seeds} seeds from {first} on hold, in {took_s:.0} s, and met:\n{}",
        met.table()
    );
    let missing = met.missing();
    if seeds < SEEDS || missing.is_empty() {
        return ExitCode::SUCCESS;
    }
    eprintln!("never met in {seeds} seeds: {}", missing.join(", "));
    ExitCode::FAILURE
}

/// Runs the seed once more, now with a story: its end is printed when it fails again.
fn explain(failure: &Failure) -> ExitCode {
    let seed = failure.seed;
    if run(seed, Story::Kept).is_ok() {
        eprintln!("seed {seed} failed once and not again, so two runs of it differ. It said:");
        eprintln!("{}", failure.what);
    }
    eprintln!("seed {seed} fails; the whole story: cargo sim {seed}");
    ExitCode::FAILURE
}

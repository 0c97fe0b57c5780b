//! Benchmarks Shoal against Docker Swarm and prints a table of medians and ratios.
//!
//! Each orchestrator gets its own test bed with the same number of hosts, and their rounds are interleaved.
//! Timings are noisy, so the benchmark asserts none; compare the ratios.
//!
//! - `shapes` defines the workloads.
//! - `peer` is the common interface to the two orchestrators.
//! - `containers` observes the results through the Docker Engines.
//! - `floor` measures the Engines alone, as a lower bound.
//! - `paths` and `backup` are separate benchmarks, run as subcommands.

mod backup;
mod commands;
mod containers;
mod floor;
mod paths;
mod peer;
mod shapes;
mod shoal;
mod swarm;
mod table;

use anyhow::Result;
use clap::{Parser, Subcommand};
use shoal_tests::bed::{Bed, Options, image, package};

use crate::shapes::{Arena, Shape};
use crate::table::{Measured, Results};

/// Compare Shoal with Docker Swarm
#[derive(Debug, Parser)]
#[command(about = "Shoal beside Docker Swarm on a bed of several hosts")]
#[command(args_conflicts_with_subcommands = true)]
struct Arguments {
    #[command(subcommand)]
    what: Option<What>,
    /// Number of hosts; the first three are managers
    #[arg(long, default_value_t = 4)]
    hosts: usize,
    /// Number of rounds; each round measures both orchestrators once
    #[arg(long, default_value_t = 5)]
    rounds: usize,
    /// Run only these workloads; a value that is not an exact name matches as a substring
    #[arg(long, value_delimiter = ',')]
    only: Vec<String>,
}

/// Benchmarks other than the default workload comparison.
#[derive(Debug, Subcommand)]
enum What {
    /// Measure throughput and request rate on every network path from a client to a task
    Paths(paths::Arguments),
    /// Measure time and memory to back up and restore a large cluster; needs no test bed
    Backup,
    /// Time a metrics scrape with 2,000 services; needs no test bed
    Scrape,
}

fn main() -> Result<()> {
    let arguments = Arguments::parse();
    package::pack_release()?;
    match &arguments.what {
        Some(What::Paths(paths)) => paths::measure(paths),
        Some(What::Backup) => backup::measure(),
        Some(What::Scrape) => backup::measure_scrape(),
        None => measure_shapes(&arguments),
    }
}

fn measure_shapes(arguments: &Arguments) -> Result<()> {
    // Each orchestrator has its own bed, so that a fault injected into one does not affect the other. One is
    // idle while the other is measured.
    let beds = [bed_of(arguments.hosts)?, bed_of(arguments.hosts)?];
    let (swarm, shoal) = (swarm::Swarm::form(&beds[0])?, shoal::Shoal::form(&beds[1])?);
    let arenas = [
        Arena {
            peer: &swarm,
            bed: &beds[0],
        },
        Arena {
            peer: &shoal,
            bed: &beds[1],
        },
    ];
    let mut results = Results::default();
    let all = shapes::all();
    let is_name = |only: &String| all.iter().any(|shape| shape.name == only);
    let wanted = |shape: &&Shape| {
        let mut only = arguments.only.iter();
        let named = only.any(|only| shape.name == only || (!is_name(only) && shape.name.contains(only)));
        (arguments.only.is_empty() || named) && shape.hosts_min <= arguments.hosts
    };
    let ended = measure(all.iter().filter(wanted), arguments.rounds, &arenas, &mut results);
    // Print partial results after a failure too, because a run can take an hour.
    print!("{}", results.render());
    ended
}

fn measure<'a>(
    shapes: impl Iterator<Item = &'a Shape>,
    rounds: usize,
    arenas: &[Arena<'_>],
    results: &mut Results,
) -> Result<()> {
    for shape in shapes {
        for _ in 0..rounds.min(shape.rounds_max) {
            round(shape, arenas, results)?;
        }
    }
    Ok(())
}

/// Measures each orchestrator once, then the Engine baseline on Shoal's bed.
fn round(shape: &Shape, arenas: &[Arena<'_>], results: &mut Results) -> Result<()> {
    for arena in arenas {
        let found = (shape.run)(arena)?;
        let what = found.first().map(|first| first.what.clone());
        for one in found {
            results.add(arena.peer.name(), one);
        }
        if let (Some(floor), Some(what), "shoal") = (shape.floor, what, arena.peer.name()) {
            let value = floor(arena.bed)?;
            results.add("engine", Measured { what, value });
        }
    }
    Ok(())
}

/// Creates a bed with the test images. All hosts run the same Engine version, so that the results describe
/// that version.
fn bed_of(hosts: usize) -> Result<Bed> {
    let mut options = Options::default();
    options.engines.truncate(1);
    let bed = Bed::with(hosts, &options)?;
    image::load(bed.hosts())?;
    Ok(bed)
}

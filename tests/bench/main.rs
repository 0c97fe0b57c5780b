//! Benchmarks Shoal against Docker Swarm and prints a table of medians and ratios.
//!
//! Each orchestrator gets its own test bed with the same number of hosts, and their rounds are interleaved.
//! Timings are noisy, so the benchmark asserts none; compare the ratios.
//!
//! - `workloads` defines the workloads.
//! - `orchestrator` is the common interface to the two orchestrators.
//! - `containers` observes the results through the Docker Engines.
//! - `baseline` measures the Engines alone, as a lower bound.
//! - `daily`, `deploys`, `paths`, `https`, `releases`, `setup`, `migrate`, `offsite` and `cluster_backup` are
//!   separate benchmarks, run as subcommands.

mod baseline;
mod cluster_backup;
mod commands;
mod containers;
mod daily;
mod deploys;
mod https;
mod migrate;
mod offsite;
mod orchestrator;
mod paths;
mod releases;
mod setup;
mod shoal;
mod swarm;
mod table;
mod workloads;

use anyhow::Result;
use clap::{Parser, Subcommand};
use shoal_bed::package;

use crate::orchestrator::create_bed;
use crate::table::{Measurement, Results};
use crate::workloads::{BenchTarget, Workload};

/// Compare Shoal with Docker Swarm
#[derive(Debug, Parser)]
#[command(about = "Benchmark Shoal against Docker Swarm on a multi-host test bed")]
#[command(args_conflicts_with_subcommands = true)]
struct Arguments {
    #[command(subcommand)]
    benchmark: Option<Benchmark>,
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
enum Benchmark {
    /// Time the daily commands beside docker, on a manager and through SSH with 50 ms of delay, at two sizes
    Daily(daily::DailyArguments),
    /// Measure a release beside Swarm and a `depends_on` chain beside Compose, with a health check every 30 s
    Deploys(deploys::DeploysArguments),
    /// Measure throughput and request rate on every network path from a client to a task
    Paths(paths::PathsArguments),
    /// Measure the ingress proxy with TLS, beside Traefik, Caddy and nginx; needs no test bed
    Https(https::HttpsArguments),
    /// Measure the weights and the switches of canary and blue-green releases
    Releases,
    /// Measure the time from three hosts with an Engine to a stack that they serve
    Setup,
    /// Measure the outage of an application that moves from Swarm to Shoal, and back
    Migrate,
    /// Measure time and memory to back up and restore a large cluster; needs no test bed
    ClusterBackup,
    /// Measure time and memory to send a volume to a bucket, beside `tar | gzip -1 | age`
    Backup(offsite::OffsiteArguments),
    /// Time a metrics scrape with 2,000 services; needs no test bed
    Scrape,
}

fn main() -> Result<()> {
    let arguments = Arguments::parse();
    if !matches!(arguments.benchmark, Some(Benchmark::Https(_))) {
        package::pack_release()?;
    }
    match &arguments.benchmark {
        Some(Benchmark::Daily(daily)) => daily::measure(daily),
        Some(Benchmark::Deploys(deploys)) => deploys::measure(deploys),
        Some(Benchmark::Paths(paths)) => paths::measure(paths),
        Some(Benchmark::Https(https)) => https::measure(https),
        Some(Benchmark::Releases) => releases::measure(),
        Some(Benchmark::Setup) => setup::measure(),
        Some(Benchmark::Migrate) => migrate::measure(),
        Some(Benchmark::ClusterBackup) => cluster_backup::measure(),
        Some(Benchmark::Backup(backup)) => offsite::measure(backup),
        Some(Benchmark::Scrape) => cluster_backup::measure_scrape(),
        None => measure_workloads(&arguments),
    }
}

fn measure_workloads(arguments: &Arguments) -> Result<()> {
    // Each orchestrator has its own bed, so that a fault injected into one does not affect the other. One is
    // idle while the other is measured.
    let beds = [create_bed(arguments.hosts)?, create_bed(arguments.hosts)?];
    let (swarm, shoal) = (swarm::Swarm::form(&beds[0])?, shoal::Shoal::form(&beds[1])?);
    let targets = [
        BenchTarget {
            orchestrator: &swarm,
            bed: &beds[0],
        },
        BenchTarget {
            orchestrator: &shoal,
            bed: &beds[1],
        },
    ];
    let mut results = Results::default();
    let all = workloads::all();
    // An `--only` value that is a workload's exact name selects only that one. Any other matches as a
    // substring.
    let is_name = |only: &String| all.iter().any(|workload| workload.name == only);
    let is_selected = |workload: &&Workload| {
        let mut only = arguments.only.iter();
        let named =
            only.any(|only| workload.name == only || (!is_name(only) && workload.name.contains(only)));
        (arguments.only.is_empty() || named) && workload.hosts_min <= arguments.hosts
    };
    let result = measure(
        all.iter().filter(is_selected),
        arguments.rounds,
        &targets,
        &mut results,
    );
    // Print partial results after a failure too, because a run can take an hour.
    print!("{}", results.render());
    result
}

fn measure<'a>(
    workloads: impl Iterator<Item = &'a Workload>,
    rounds: usize,
    targets: &[BenchTarget<'_>],
    results: &mut Results,
) -> Result<()> {
    for workload in workloads {
        for _ in 0..rounds.min(workload.rounds_max) {
            round(workload, targets, results)?;
        }
    }
    Ok(())
}

/// Measures each orchestrator once, then the Engine baseline on Shoal's bed.
fn round(workload: &Workload, targets: &[BenchTarget<'_>], results: &mut Results) -> Result<()> {
    for target in targets {
        let measurements = (workload.run)(target)?;
        let metric = measurements.first().map(|first| first.metric.clone());
        for measurement in measurements {
            results.add(target.orchestrator.name(), measurement);
        }
        if target.orchestrator.name() == "shoal"
            && let Some(baseline) = &workload.baseline
            && let Some(metric) = metric
        {
            let value = baseline(target.bed)?;
            results.add("engine", Measurement { metric, value });
        }
    }
    Ok(())
}

//! Measures throughput, request rate and latency on every network path from a client to a task.
//!
//! The reference paths are the link between the hosts, Docker's own port publishing, haproxy and Swarm's
//! overlay. Each round measures every path once, and the report compares their medians.

mod arena;
mod report;
mod sealed;
mod tools;

use anyhow::{Result, bail};
use clap::Args;
use shoal_tests::bed::Bed;

use self::arena::Arena;
use self::report::Report;

/// Hosts per bed: one for the clients and one for the remote tasks.
const HOSTS: usize = 2;

/// Options of the `paths` benchmark.
#[derive(Debug, Args)]
pub(crate) struct Arguments {
    /// Number of rounds; each round measures every path once
    #[arg(long, default_value_t = 9)]
    rounds: usize,
    /// Duration of each tool's run on each path, in seconds
    #[arg(long, default_value_t = 2)]
    seconds: u32,
    /// Measure only paths with one of these strings in their name
    #[arg(long, value_delimiter = ',')]
    only: Vec<String>,
}

/// Measures the paths and prints a table.
pub(crate) fn measure(arguments: &Arguments) -> Result<()> {
    tools::install()?;
    let wanted =
        |name: &str| arguments.only.is_empty() || arguments.only.iter().any(|w| name.contains(w.as_str()));
    let bed = raise()?;
    let mut arenas = vec![Arena::shoal(&bed)?];
    let other = wanted(arena::SWARM).then(raise).transpose()?;
    arenas.extend(other.as_ref().map(Arena::swarm).transpose()?);
    let paths = arenas
        .iter()
        .flat_map(|arena| arena.paths())
        .filter(|path| wanted(path.name));
    let mut paths: Vec<_> = paths.collect();
    if paths.is_empty() {
        bail!("no path has a name with one of {:?}", arguments.only);
    }
    let mut report = Report::default();
    let ended = (1..=arguments.rounds).try_for_each(|round| {
        eprintln!("round {round} of {}", arguments.rounds);
        for path in &paths {
            let found = path.ask(arguments.seconds)?;
            eprintln!("{:<40} {found:?}", path.name);
            report.add(path.name, found);
        }
        // Alternate the order, because each path is affected by leftovers of the previous one, such as
        // conntrack entries.
        paths.reverse();
        report.reachable_after(arenas[0].becomes_reachable()?);
        Ok(())
    });
    // Print partial results after a failure too.
    print!("{}", report.render());
    ended
}

fn raise() -> Result<Bed> {
    let bed = crate::bed_of(HOSTS)?;
    for host in bed.hosts() {
        host.apt_install("iperf3 wrk haproxy wireguard-go")?;
    }
    Ok(bed)
}

//! Measures throughput, request rate and latency on every network path from a client to a task.
//!
//! The reference paths are the link between the hosts, Docker's own port publishing, haproxy and Swarm's
//! overlay. Each round measures every path once, and the report compares their medians.

mod encrypted;
mod report;
pub(crate) mod tools;
pub(crate) mod topology;

use anyhow::{Result, bail};
use clap::Args;
use shoal_bed::Bed;

use self::report::Report;
use self::topology::Topology;

/// Hosts per bed: one for the clients and one for the remote tasks.
const HOSTS: usize = 2;

/// Options of the `paths` benchmark.
#[derive(Debug, Args)]
pub(crate) struct PathsArguments {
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
pub(crate) fn measure(arguments: &PathsArguments) -> Result<()> {
    tools::install()?;
    let is_selected =
        |name: &str| arguments.only.is_empty() || arguments.only.iter().any(|w| name.contains(w.as_str()));
    let bed = create_bed_with_tools()?;
    let mut topologies = vec![Topology::shoal(&bed)?];
    let swarm_bed = is_selected(topology::SWARM_PATH)
        .then(create_bed_with_tools)
        .transpose()?;
    topologies.extend(swarm_bed.as_ref().map(Topology::swarm).transpose()?);
    let encrypted_bed = is_selected(encrypted::NODES_PATH)
        .then(create_bed_with_tools)
        .transpose()?;
    topologies.extend(
        encrypted_bed
            .as_ref()
            .map(Topology::encrypted_nodes)
            .transpose()?,
    );
    let paths = topologies
        .iter()
        .flat_map(|topology| topology.paths())
        .filter(|path| is_selected(path.name));
    let mut paths: Vec<_> = paths.collect();
    if paths.is_empty() {
        bail!("no path name contains any of {:?}", arguments.only);
    }
    let mut report = Report::default();
    let result = (1..=arguments.rounds).try_for_each(|round| {
        eprintln!("round {round} of {}", arguments.rounds);
        for path in &paths {
            let sample = path.measure(arguments.seconds)?;
            eprintln!("{:<40} {sample:?}", path.name);
            report.add(path.name, sample);
        }
        // Alternate the order, because each path is affected by leftovers of the previous one, such as
        // conntrack entries.
        paths.reverse();
        report.add_time_to_reachable(topologies[0].time_to_reachable_ms()?);
        Ok(())
    });
    // Print partial results after a failure too.
    print!("{}", report.render());
    result
}

fn create_bed_with_tools() -> Result<Bed> {
    let bed = crate::create_bed(HOSTS)?;
    for host in bed.hosts() {
        host.apt_install("iperf3 wrk haproxy wireguard-go")?;
    }
    Ok(bed)
}

//! Benchmarks of the scheduler and the leader, printed as a table next to SwarmKit's figures. An incorrect
//! decision fails the run; a slow one does not.
//!
//! The default cluster sizes are 1,000 and 10,000 nodes. Arguments select other sizes and individual
//! benchmarks: `cargo bench -p shoal-core -- 100000 grouped`.
#![expect(clippy::disallowed_methods, reason = "a benchmark measures time")]

mod baseline;
mod bench;
mod leader;
mod naive;
mod placement;
mod shapes;
mod table;

use std::process::Command;

use table::Row;
use tikv_jemallocator::Jemalloc;

/// The same allocator as the manager uses.
#[global_allocator]
static ALLOCATOR: Jemalloc = Jemalloc;

/// Runs per benchmark. The best is reported, as for SwarmKit, because run times on a shared machine vary by a
/// factor of two.
const RUNS: usize = 3;

/// A benchmark's name, and the function that runs it for a given number of nodes.
type Benchmark = (&'static str, fn(usize) -> Vec<Row>);

const BENCHMARKS: [Benchmark; 7] = [
    ("lead", leader::measure_leader),
    ("schedules", leader::measure_schedules),
    ("one-off", placement::one_off),
    ("grouped", placement::grouped),
    ("full", placement::nearly_full),
    ("spread", placement::spread),
    ("nothing", placement::unschedulable),
];

/// Runs the named benchmarks, or all of them if `names` is empty.
fn measure(nodes: usize, names: &[String]) {
    table::print_header(nodes);
    let is_named = |name: &str| names.is_empty() || names.iter().any(|wanted| wanted == name);
    for (_, run_benchmark) in BENCHMARKS.iter().filter(|(name, _)| is_named(name)) {
        let mut best = run_benchmark(nodes);
        for _ in 1..RUNS {
            best.iter_mut()
                .zip(run_benchmark(nodes))
                .for_each(|(row, rerun)| row.keep_better(rerun));
        }
        for row in best {
            row.print(nodes);
        }
    }
}

fn main() {
    let (mut sizes, mut names) = (Vec::<usize>::new(), Vec::new());
    // Cargo passes `--bench`.
    for arg in std::env::args().skip(1).filter(|arg| !arg.starts_with('-')) {
        match arg.parse() {
            Ok(size) => sizes.push(size),
            Err(_) => names.push(arg),
        }
    }
    let known = BENCHMARKS.map(|(name, _)| name);
    let unknown = names.iter().find(|name| !known.contains(&name.as_str()));
    assert!(
        unknown.is_none(),
        "unknown benchmark {unknown:?}; expected one of {known:?}"
    );
    if sizes.is_empty() {
        sizes = vec![1_000, 10_000];
    }
    if let [nodes] = sizes[..] {
        return measure(nodes, &names);
    }
    // Run each size in its own process, so that it cannot reuse memory freed by the previous size.
    let program = std::env::current_exe().expect("the benchmark's executable path is known");
    for nodes in sizes {
        let status = Command::new(&program)
            .arg(nodes.to_string())
            .args(&names)
            .status();
        assert!(
            status.is_ok_and(|status| status.success()),
            "the benchmark failed for {nodes} nodes"
        );
    }
}

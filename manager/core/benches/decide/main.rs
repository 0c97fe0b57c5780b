//! How fast the core decides, as a table beside SwarmKit's figures. What it decides is checked, how fast is not.
//! Other sizes than 1,000 and 10,000 nodes, and some of the measures alone: `cargo bench -p shoal-core -- 100000 grouped`.
#![expect(clippy::disallowed_methods, reason = "a benchmark measures time")]

mod bench;
mod known;
mod lead;
mod naive;
mod place;
mod shapes;
mod table;

use std::process::Command;

use mimalloc::MiMalloc;
use table::Row;

/// As the manager has it.
#[global_allocator]
static ALLOCATOR: MiMalloc = MiMalloc;

/// The best of so many counts, as of SwarmKit's figures: one run on a shared machine may take twice as long as the next.
const RUNS: usize = 3;

/// Its name, and what measures it in a cluster of so many nodes.
type Measure = (&'static str, fn(usize) -> Vec<Row>);

/// What is measured of a cluster of so many nodes.
const MEASURES: [Measure; 6] = [
    ("lead", lead::lead),
    ("one-off", place::one_off),
    ("grouped", place::grouped),
    ("full", place::nearly_full),
    ("spread", place::spread),
    ("nothing", place::nothing),
];

/// These measures, or all of them where none is named.
fn measure(nodes: usize, names: &[String]) {
    table::print_head(nodes);
    let is_named = |name: &str| names.is_empty() || names.iter().any(|wanted| wanted == name);
    for (_, rows) in MEASURES.iter().filter(|(name, _)| is_named(name)) {
        let mut best = rows(nodes);
        for _ in 1..RUNS {
            best.iter_mut()
                .zip(rows(nodes))
                .for_each(|(row, again)| row.keep_better(again));
        }
        for row in best {
            row.print(nodes);
        }
    }
}

fn main() {
    let (mut sizes, mut names) = (Vec::<usize>::new(), Vec::new());
    // Cargo says `--bench`.
    for word in std::env::args().skip(1).filter(|word| !word.starts_with('-')) {
        match word.parse() {
            Ok(size) => sizes.push(size),
            Err(_) => names.push(word),
        }
    }
    let known = MEASURES.map(|(name, _)| name);
    let unknown = names.iter().find(|name| !known.contains(&name.as_str()));
    assert!(unknown.is_none(), "{unknown:?} is none of {known:?}");
    if sizes.is_empty() {
        sizes = vec![1_000, 10_000];
    }
    if let [nodes] = sizes[..] {
        return measure(nodes, &names);
    }
    // Each in a process of its own, which finds no memory that another left.
    let program = std::env::current_exe().expect("a running program has a file");
    for nodes in sizes {
        let ended = Command::new(&program)
            .arg(nodes.to_string())
            .args(&names)
            .status();
        assert!(
            ended.is_ok_and(|ended| ended.success()),
            "{nodes} nodes were not measured"
        );
    }
}

//! Task templates for the single-task benchmarks: every combination of reservation, constraint and platform,
//! shuffled with a fixed seed.

use rand::SeedableRng as _;
use rand::rngs::StdRng;
use rand::seq::SliceRandom as _;
use shoal_proto::object::service::{Platform, TaskTemplate};

use crate::bench::CORE;

/// Pairs of millicores and MiB.
const RESERVATIONS: [(u64, u64); 10] = [
    (50, 32),
    (100, 64),
    (100, 256),
    (250, 128),
    (250, 512),
    (500, 256),
    (500, 1_024),
    (1_000, 512),
    (1_000, 2_048),
    (2_000, 1_024),
];

/// Constraints that match from an eighth of the nodes to all of them.
const CONSTRAINTS: [&str; 6] = [
    "",
    "node.labels.zone==z1",
    "node.labels.zone!=z2",
    "node.labels.disk==ssd",
    "node.labels.zone==z3 || node.labels.zone==z4 || node.labels.zone==z5",
    "node.role==worker",
];

const PLATFORMS: [&[&str]; 4] = [&[], &["amd64"], &["arm64"], &["amd64", "arm64"]];

/// Number of distinct templates.
const SHAPES: usize = RESERVATIONS.len() * CONSTRAINTS.len() * PLATFORMS.len();

/// Returns `tasks` templates, each reserving at most `millicores_max` millicores.
pub(crate) fn shuffled(tasks: usize, millicores_max: u64) -> Vec<TaskTemplate> {
    let mut shapes = Vec::with_capacity(SHAPES);
    let reservations = RESERVATIONS.iter();
    for (millicores, mebibytes) in reservations.filter(|(millicores, _)| *millicores <= millicores_max) {
        for constraint in CONSTRAINTS {
            for platforms in PLATFORMS {
                shapes.push(shape((*millicores, *mebibytes), constraint, platforms));
            }
        }
    }
    let mut templates: Vec<TaskTemplate> = shapes.into_iter().cycle().take(tasks).collect();
    templates.shuffle(&mut StdRng::seed_from_u64(1));
    templates
}

fn shape((millicores, mebibytes): (u64, u64), constraint: &str, platforms: &[&str]) -> TaskTemplate {
    let mut template = TaskTemplate::default();
    let reservations = &mut template.resources.reservations;
    reservations.nano_cpus = millicores * CORE / 1_000;
    reservations.memory_bytes = mebibytes << 20;
    let constraints = [constraint].into_iter().filter(|text| !text.is_empty());
    template.placement.constraints = constraints.map(str::to_owned).collect();
    let platforms = platforms.iter().map(|arch| Platform {
        os: "linux".to_owned(),
        arch: (*arch).to_owned(),
    });
    template.placement.platforms = platforms.collect();
    template
}

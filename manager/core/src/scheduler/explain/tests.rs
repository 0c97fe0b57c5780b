//! Property test for `tally`, which summarizes why nodes reject a task. It must return one entry per kind of
//! obstacle, with the smallest shortage and the number of nodes, most frequent first.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use proptest::prelude::*;
use shoal_proto::object::reason::Obstacle;

use super::tally;

/// Returns the obstacle of a node that lacks `missing` units. Kinds 0 to 2 are CPU, memory and PIDs, and each
/// higher one is a different generic resource.
fn shortage(kind: u8, missing: u64) -> Obstacle {
    match kind {
        0 => Obstacle::Cpu {
            missing_nano_cpus: missing,
        },
        1 => Obstacle::Memory {
            missing_bytes: missing,
        },
        2 => Obstacle::Pids { missing },
        _ => Obstacle::GenericResources {
            kind: format!("kind {kind}"),
            missing,
        },
    }
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 64, failure_persistence: None, ..ProptestConfig::default() })]

    #[test]
    fn tally_reports_the_smallest_shortage_and_node_count(
        // Each node is (kind, missing amount).
        shortages in prop::collection::vec((0_u8..5, 1_u64..9), 0..30),
    ) {
        let mut kinds = BTreeMap::<u8, (u64, u32)>::new();
        for (kind, missing) in &shortages {
            let (least, nodes) = kinds.entry(*kind).or_insert((*missing, 0));
            *least = (*least).min(*missing);
            *nodes += 1;
        }
        let expected = kinds.into_iter().map(|(kind, (least, nodes))| (shortage(kind, least), nodes));
        let mut expected: Vec<(Obstacle, u32)> = expected.collect();
        expected.sort_by_key(|(_, nodes)| Reverse(*nodes));
        let obstacles = shortages.into_iter().map(|(kind, missing)| shortage(kind, missing));
        prop_assert_eq!(tally(obstacles), expected);
    }
}

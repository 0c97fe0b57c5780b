//! Checks that the commands, flags, exit codes and Compose keys of each release are unchanged.
//! `tests/cluster/compat.rs` checks JSON keys and metrics.
//!
//! `facts` lists the interface as lines of text, such as `exit code 2: usage`. Each release recorded its
//! lines in `interface.txt`.

use crate::RELEASES;

/// The starts of the lines that a release has broken on purpose. Each has an upgrade step in the changelog.
const WITHDRAWN: [&str; 7] = [
    "command shoal operator revoke: 0 required",
    "argument shoal cluster join-token #1: accepts operator",
    "argument shoal operator revoke --shared:",
    "argument shoal migrate move --discard-anonymous-volumes:",
    "argument shoal migrate report --discard-anonymous-volumes:",
    "argument shoal stack restart --discard-anonymous-volumes:",
    "argument shoal stack stop --discard-anonymous-volumes:",
];

#[test]
fn keeps_released_command_lines_and_compose_keys() {
    let current = shoal_compat::interface::facts();
    for release in &RELEASES {
        let facts = String::from_utf8(release.bytes("interface.txt")).unwrap();
        let is_withdrawn = |fact: &str| WITHDRAWN.iter().any(|start| fact.starts_with(start));
        let missing: Vec<_> = facts
            .lines()
            .filter(|fact| !current.contains(*fact) && !is_withdrawn(fact))
            .collect();
        assert!(
            missing.is_empty(),
            "no longer true since {}: {missing:#?}",
            release.version
        );
    }
}

//! Checks that every mutant of the simulation still applies: its expression occurs exactly once in its file.
//!
//! A mutant is a deliberate bug that `cargo sim --mutants` patches into the source, to check that the
//! simulation detects it.

#[path = "../sim/mutants.rs"]
mod table;

use std::fs;

use super::{assert_no_violations, root};
use table::{GUARANTEE_MUTANTS, MUTANTS};

#[test]
fn every_mutant_matches_exactly_once() {
    let root = root();
    let mut violations = Vec::new();
    for mutant in MUTANTS.iter().chain(&GUARANTEE_MUTANTS) {
        let (name, file) = (mutant.name, mutant.file);
        let text = fs::read_to_string(root.join(file)).unwrap_or_default();
        let occurrences = text.matches(mutant.from).count();
        if occurrences != 1 || mutant.from == mutant.to {
            violations.push(format!(
                "{name}: {file} has {:?} {occurrences} times",
                mutant.from
            ));
        }
    }
    assert_no_violations(
        "a mutant replaces an expression that occurs exactly once (tests/sim/mutants.rs)",
        &violations,
    );
}

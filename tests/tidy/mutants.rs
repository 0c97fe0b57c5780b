//! Checks that every mutant of the simulation still applies: its expression occurs exactly once in its file.

#[path = "../sim/mutants.rs"]
mod table;

use std::fs;

use super::{none, root};
use table::MUTANTS;

#[test]
fn every_mutant_has_its_place() {
    let root = root();
    let mut broken = Vec::new();
    for mutant in &MUTANTS {
        let (name, file) = (mutant.name, mutant.file);
        let text = fs::read_to_string(root.join(file)).unwrap_or_default();
        let places = text.matches(mutant.from).count();
        if places != 1 || mutant.from == mutant.to {
            broken.push(format!("{name}: {file} has {:?} {places} times", mutant.from));
        }
    }
    none(
        "a mutant replaces an expression that is there once (tests/sim/mutants.rs)",
        &broken,
    );
}

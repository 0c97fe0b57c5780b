//! Checks that the conformance table (`manager/core/CONFORMANCE.md`) is complete, has correct totals and
//! names tests that exist. It does not check that a test proves the claim of its row.
//!
//! The table compares Shoal with Swarm. Each row has a requirement id, a description, a status, and the tests
//! that prove it (in backticks) or a note.

use std::collections::BTreeMap;
use std::fs;
use std::path::Path;

use super::{assert_no_violations, root};

const TABLE: &str = "manager/core/CONFORMANCE.md";
const SCRIPTS: &str = "manager/core/tests/scripts";

/// Requirement prefixes and the number of requirements with each. All groups but the last three describe Swarm's
/// behaviour. Those three are its defects, its limits and the symptoms that its users report.
const GROUPS: [(&str, usize); 46] = [
    ("SCH", 46),
    ("CON", 3),
    ("GEN", 4),
    ("REP", 9),
    ("RST", 11),
    ("GLO", 10),
    ("JOB", 14),
    ("UPD", 15),
    ("DRT", 1),
    ("SRT", 1),
    ("REA", 8),
    ("ENF", 5),
    ("VEN", 1),
    ("DEA", 1),
    ("DIS", 20),
    ("HBT", 1),
    ("AGT", 11),
    ("EXE", 7),
    ("DOC", 6),
    ("STO", 10),
    ("WAT", 1),
    ("WAP", 1),
    ("RAF", 17),
    ("RAS", 1),
    ("RAT", 1),
    ("RAM", 1),
    ("MGR", 4),
    ("DEK", 1),
    ("KEY", 1),
    ("ENC", 1),
    ("CA", 14),
    ("NOD", 1),
    ("API", 24),
    ("ALC", 8),
    ("INT", 9),
    ("LOG", 4),
    ("TPL", 2),
    ("SEC", 1),
    ("REM", 1),
    ("NAM", 1),
    ("VQ", 1),
    ("CSI", 1),
    ("IDN", 1),
    ("DEF", 30),
    ("LIM", 26),
    ("SYM", 13),
];

/// The valid statuses of a row, and whether each requires a test.
const STATUSES: [(&str, TestRequirement); 5] = [
    ("proven", TestRequirement::Required),
    ("better", TestRequirement::Required),
    ("partly", TestRequirement::Required),
    ("n/a", TestRequirement::Optional),
    ("missing", TestRequirement::Optional),
];

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum TestRequirement {
    Required,
    Optional,
}

struct Row<'t> {
    number: &'t str,
    description: &'t str,
    status: &'t str,
    proof: &'t str,
}

/// Parses the table rows that start with a requirement id such as `SCH-01`.
fn rows(text: &str) -> Vec<Row<'_>> {
    let mut rows = Vec::new();
    for line in text.lines().filter(|line| line.starts_with("| ")) {
        let cells: Vec<&str> = line.trim_matches('|').split('|').map(str::trim).collect();
        let is_number = cells[0].split_once('-').is_some_and(|(group, index)| {
            group.chars().all(char::is_uppercase) && index.parse::<usize>().is_ok()
        });
        if is_number {
            assert_eq!(cells.len(), 4, "{TABLE}: four cells: {line}");
            rows.push(Row {
                number: cells[0],
                description: cells[1],
                status: cells[2],
                proof: cells[3],
            });
        }
    }
    rows
}

/// Returns the names that are quoted in backticks.
fn quoted_names(proof: &str) -> impl Iterator<Item = &str> {
    proof.split('`').skip(1).step_by(2)
}

/// Returns whether `name` is an existing script or `path::test` function.
fn exists(root: &Path, name: &str) -> bool {
    if name.ends_with(".script") {
        return root.join(SCRIPTS).join(name).is_file();
    }
    let Some((path, test)) = name.split_once("::") else {
        return false;
    };
    let text = fs::read_to_string(root.join(path)).unwrap_or_default();
    let lines: Vec<&str> = text.lines().map(str::trim).collect();
    let signature = format!("fn {test}(");
    let is_signature =
        |line: &str| line.starts_with(&signature) || line.starts_with(&format!("async {signature}"));
    let position = lines.iter().position(|line| is_signature(line));
    // A scenario has no test attribute. It is listed in `scenarios!` instead.
    if text.contains("scenarios!") && lines.contains(&format!("{test},").as_str()) {
        return position.is_some();
    }
    // The test attribute must be within the four preceding lines.
    position.is_some_and(|index| {
        lines[index.saturating_sub(4)..index]
            .iter()
            .any(|line| line.starts_with("#[test]") || line.starts_with("#[tokio::test"))
    })
}

#[test]
fn every_requirement_has_a_test_or_a_reason() {
    let root = root();
    let text = fs::read_to_string(root.join(TABLE)).expect("the conformance table");
    let rows = rows(&text);
    let mut violations = Vec::new();
    for row in &rows {
        let Some((_, tests)) = STATUSES.iter().find(|(status, _)| *status == row.status) else {
            violations.push(format!("{}: unknown status {:?}", row.number, row.status));
            continue;
        };
        if row.description.is_empty() || row.proof.is_empty() {
            violations.push(format!("{}: an empty cell", row.number));
        }
        if *tests == TestRequirement::Required && quoted_names(row.proof).next().is_none() {
            violations.push(format!("{}: {} without a test", row.number, row.status));
        }
        let missing = quoted_names(row.proof).filter(|name| !exists(&root, name));
        violations.extend(missing.map(|name| format!("{}: no test {name}", row.number)));
    }
    assert_no_violations(
        "a row names tests that exist, or explains why it has none",
        &violations,
    );
    let expected: Vec<String> = GROUPS
        .iter()
        .flat_map(|(group, count)| (1..=*count).map(move |index| format!("{group}-{index:02}")))
        .collect();
    let actual: Vec<&str> = rows.iter().map(|row| row.number).collect();
    assert_eq!(actual, expected, "rows of {TABLE}, in their order");
}

#[test]
fn conformance_totals_match_the_rows() {
    let text = fs::read_to_string(root().join(TABLE)).expect("the conformance table");
    let mut counts: BTreeMap<&str, usize> = BTreeMap::new();
    for row in rows(&text) {
        *counts.entry(row.status).or_default() += 1;
    }
    let violations: Vec<String> = STATUSES
        .iter()
        .map(|(status, _)| (status, counts.get(status).copied().unwrap_or_default()))
        .filter(|(status, count)| !text.contains(&format!("| {status} | {count} |")))
        .map(|(status, count)| format!("{status}: {count}"))
        .collect();
    assert_no_violations("the totals at the top match the rows", &violations);
}

#[test]
fn detects_a_missing_test() {
    let root = root();
    assert!(exists(&root, "drain.script"));
    assert!(!exists(&root, "nothing.script"));
    assert!(exists(&root, "tests/tidy/conformance.rs::detects_a_missing_test"));
    assert!(!exists(&root, "tests/tidy/conformance.rs::exists"));
    assert!(!exists(&root, "tests/tidy/nowhere.rs::exists"));
    assert!(!exists(&root, "words"));
}

//! Golden script tests. Each `tests/scripts/*.script` file is a scenario with one command per line. The
//! indented lines below a command are the expected output.
//!
//! `SHOAL_SCRIPT` selects scripts by name. `SHOAL_BLESS=1` rewrites the expected output; review the diff
//! before committing it.

mod language;

use std::path::{Path, PathBuf};

use language::Scenario;

use crate::world::FailoverTimeouts;

const OUTPUT_INDENT: &str = "    ";

fn scripts() -> Vec<PathBuf> {
    let folder = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/scripts");
    let entries = std::fs::read_dir(&folder).expect("the scripts directory");
    let mut found: Vec<PathBuf> = entries.map(|entry| entry.expect("an entry").path()).collect();
    found.retain(|path| path.extension().is_some_and(|extension| extension == "script"));
    found.sort();
    found
}

/// Runs a script and returns its text with regenerated output.
fn run_script(text: &str) -> String {
    let mut scenario = Scenario::new();
    let mut written = String::new();
    for line in text.lines().filter(|line| !line.starts_with(OUTPUT_INDENT)) {
        written += line;
        written += "\n";
        if line.trim().is_empty() || line.starts_with('#') {
            continue;
        }
        for output in scenario.run_line(line) {
            written += OUTPUT_INDENT;
            written += output.trim_end();
            written += "\n";
        }
    }
    written
}

#[test]
fn scripts_match_their_golden_output() {
    let name_filter = std::env::var("SHOAL_SCRIPT").unwrap_or_default();
    let bless = std::env::var("SHOAL_BLESS").is_ok();
    let mut failures = Vec::new();
    let paths = scripts();
    assert!(paths.len() > 1, "no scripts found");
    for path in paths
        .iter()
        .filter(|path| path.to_string_lossy().contains(&name_filter))
    {
        let text = std::fs::read_to_string(path).expect("a script");
        let name = path
            .file_name()
            .unwrap_or_default()
            .to_string_lossy()
            .into_owned();
        let Ok(actual) = std::panic::catch_unwind(|| run_script(&text)) else {
            failures.push(format!("{name} panicked: see above"));
            continue;
        };
        if actual == text {
            continue;
        }
        if bless {
            #[expect(
                clippy::disallowed_methods,
                reason = "the test rewrites its expected output when SHOAL_BLESS is set"
            )]
            std::fs::write(path, &actual).expect("a writable script");
            continue;
        }
        failures.push(difference(path, &text, &actual));
    }
    assert!(failures.is_empty(), "{}", failures.join("\n"));
}

/// Formats the expected and the actual text from their first differing line on.
fn difference(path: &Path, expected: &str, actual: &str) -> String {
    let name = path
        .file_name()
        .unwrap_or_default()
        .to_string_lossy()
        .into_owned();
    let first = expected
        .lines()
        .zip(actual.lines())
        .position(|(expected_line, actual_line)| expected_line != actual_line);
    let from = first.unwrap_or_else(|| expected.lines().count().min(actual.lines().count()));
    let excerpt = |lines: &str| lines.lines().skip(from).take(12).collect::<Vec<_>>().join("\n");
    format!(
        "{name}, line {}:\nexpected:\n{}\nactual:\n{}",
        from + 1,
        excerpt(expected),
        excerpt(actual)
    )
}

/// Commands that mark a script as replacing tasks step by step.
const REPLACING_COMMANDS: [&str; 6] = ["update", "deploy", "rollback", "drain", "rebalance", "image"];

/// Scripts that are too slow to rerun for every step. Smaller scripts cover the same steps.
const LARGE_SCRIPTS: [&str; 2] = ["large_service.script", "rebalance_budget.script"];

fn env_number(variable: &str, default: usize) -> usize {
    std::env::var(variable).map_or(default, |text| text.parse().expect("a number"))
}

/// Reruns each script that replaces tasks with a leader change before one *step*, which is a reconcile pass
/// that saw or made a change. The final state must equal that of the run without a leader change.
///
/// To save time, only every `SHOAL_CUT_STRIDE`th step is tested. `SHOAL_TEST_SAMPLE` sets the offset, and
/// `deploy/test` derives it from the commit.
#[test]
fn failover_at_any_step_gives_the_same_outcome() {
    let (mut step_count, mut failures) = (0, Vec::new());
    let stride = env_number("SHOAL_CUT_STRIDE", 8);
    let offset = env_number("SHOAL_TEST_SAMPLE", 0) % stride;
    for path in scripts() {
        let text = std::fs::read_to_string(&path).expect("a script");
        let has_command = |command: &str| text.contains(&format!("\n{command} "));
        if !REPLACING_COMMANDS.into_iter().any(has_command)
            || LARGE_SCRIPTS.iter().any(|name| path.ends_with(name))
        {
            continue;
        }
        let baseline = run_scenario(&text, Scenario::new());
        // A new leader restarts its timeouts for unresponsive nodes and slow tasks, so later commands of the
        // script may come too early. A different outcome is accepted only if it disappears when the old
        // timeouts are kept. The invariants are checked in both runs.
        let is_timed = has_command("lose") || text.contains(" deadline=") || text.contains("no progress for");
        for &pass in baseline.steps() {
            step_count += 1;
            if step_count % stride != offset {
                continue;
            }
            let has_same_outcome = |timeouts| {
                run_scenario(&text, Scenario::with_failover_at(pass, timeouts)).outcome()
                    == baseline.outcome()
            };
            if !(has_same_outcome(FailoverTimeouts::Restart)
                || (is_timed && has_same_outcome(FailoverTimeouts::Keep)))
            {
                failures.push(format!("{}, failover before pass {pass}", path.display()));
            }
        }
    }
    assert!(
        failures.is_empty(),
        "with SHOAL_TEST_SAMPLE={offset}: {failures:#?}"
    );
    assert!(step_count > 2_000, "the scripts have only {step_count} steps");
}

/// Runs each script without a task history and with a complete one. The leader must decide the same in both.
#[test]
fn decisions_do_not_depend_on_the_task_history() {
    let mut failures = Vec::new();
    for path in scripts() {
        if LARGE_SCRIPTS.iter().any(|name| path.ends_with(name)) {
            continue;
        }
        let text = std::fs::read_to_string(&path).expect("a script");
        let decisions = |limit: u32| {
            let text = text.replace("cluster history=", "# ");
            let output = run_script(&format!("cluster history={limit}\n{text}"));
            // Events start with a time, unlike the output of commands that show the state.
            let is_event = |line: &&str| {
                line.trim_start()
                    .starts_with(|first: char| first.is_ascii_digit())
            };
            // An ended task may be retired and deleted in one entry.
            let is_cleanup = |line: &str| line.ends_with(" deleted") || line.contains(" desired shutdown: ");
            let events = output.lines().filter(is_event);
            let decisions: Vec<_> = events.filter(|line| !is_cleanup(line)).collect();
            decisions.join("\n")
        };
        let (complete, none) = (decisions(1_000), decisions(0));
        if complete != none {
            failures.push(difference(&path, &complete, &none));
        }
    }
    assert!(failures.is_empty(), "{}", failures.join("\n"));
}

fn run_scenario(text: &str, mut scenario: Scenario) -> Scenario {
    let lines = text.lines().filter(|line| !line.starts_with(OUTPUT_INDENT));
    for line in lines.filter(|line| !line.trim().is_empty() && !line.starts_with('#')) {
        scenario.run_line(line);
    }
    scenario
}

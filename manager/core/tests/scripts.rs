//! Golden script tests. Each `tests/scripts/*.script` file is a scenario with one command per line. The
//! indented lines below a command are the expected output.
//!
//! `SHOAL_SCRIPT` selects scripts by name. `SHOAL_BLESS=1` rewrites the expected output; review the diff
//! before committing it.

#[path = "scripts/language.rs"]
mod language;
mod world;

use std::path::{Path, PathBuf};

use language::Story;
use world::Patience;

const OUTPUT: &str = "    ";

fn scripts() -> Vec<PathBuf> {
    let folder = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/scripts");
    let entries = std::fs::read_dir(&folder).expect("the folder of scripts");
    let mut found: Vec<PathBuf> = entries.map(|entry| entry.expect("an entry").path()).collect();
    found.retain(|path| path.extension().is_some_and(|extension| extension == "script"));
    found.sort();
    found
}

/// Runs a script and returns its text with regenerated output.
fn play(text: &str) -> String {
    let mut story = Story::new();
    let mut written = String::new();
    for line in text.lines().filter(|line| !line.starts_with(OUTPUT)) {
        written += line;
        written += "\n";
        if line.trim().is_empty() || line.starts_with('#') {
            continue;
        }
        for told in story.play(line) {
            written += OUTPUT;
            written += told.trim_end();
            written += "\n";
        }
    }
    written
}

#[test]
fn every_script_is_decided_as_written() {
    let only = std::env::var("SHOAL_SCRIPT").unwrap_or_default();
    let bless = std::env::var("SHOAL_BLESS").is_ok();
    let mut wrong = Vec::new();
    let all = scripts();
    assert!(all.len() > 1, "no scripts found");
    for path in all.iter().filter(|path| path.to_string_lossy().contains(&only)) {
        let text = std::fs::read_to_string(path).expect("a script");
        let name = path
            .file_name()
            .unwrap_or_default()
            .to_string_lossy()
            .into_owned();
        let Ok(played) = std::panic::catch_unwind(|| play(&text)) else {
            wrong.push(format!("{name} cannot be played to its end: see above"));
            continue;
        };
        if played == text {
            continue;
        }
        if bless {
            #[expect(
                clippy::disallowed_methods,
                reason = "the test writes its own expectations when told to"
            )]
            std::fs::write(path, &played).expect("a writable script");
            continue;
        }
        wrong.push(difference(path, &text, &played));
    }
    assert!(wrong.is_empty(), "{}", wrong.join("\n"));
}

fn difference(path: &Path, text: &str, played: &str) -> String {
    let name = path
        .file_name()
        .unwrap_or_default()
        .to_string_lossy()
        .into_owned();
    let first = text
        .lines()
        .zip(played.lines())
        .position(|(one, other)| one != other);
    let from = first.unwrap_or_else(|| text.lines().count().min(played.lines().count()));
    let some = |all: &str| all.lines().skip(from).take(12).collect::<Vec<_>>().join("\n");
    format!(
        "{name}, line {}:\nwritten:\n{}\ndecided:\n{}",
        from + 1,
        some(text),
        some(played)
    )
}

/// Commands that mark a script as replacing tasks step by step.
const REPLACES: [&str; 6] = ["update", "deploy", "rollback", "drain", "rebalance", "image"];

/// Scripts that are too slow to rerun for every step. Smaller scripts cover the same steps.
const LARGE: [&str; 2] = ["many.script", "rebalance_budget.script"];

fn setting(variable: &str, default: usize) -> usize {
    std::env::var(variable).map_or(default, |text| text.parse().expect("a number"))
}

/// Tests a failover at every `SHOAL_CUT_STRIDE`th step. `SHOAL_TEST_SAMPLE` sets the offset, and
/// `deploy/test` derives it from the commit.
#[test]
fn at_whichever_step_a_leader_is_lost_the_next_one_brings_the_story_to_the_same_end() {
    let (mut cuts, mut wrong) = (0, Vec::new());
    let stride = setting("SHOAL_CUT_STRIDE", 8);
    let offset = setting("SHOAL_TEST_SAMPLE", 0) % stride;
    for path in scripts() {
        let text = std::fs::read_to_string(&path).expect("a script");
        let says = |word: &str| text.contains(&format!("\n{word} "));
        if !REPLACES.into_iter().any(says) || LARGE.iter().any(|name| path.ends_with(name)) {
            continue;
        }
        let whole = play_with(&text, Story::new());
        // A new leader restarts its timeouts for unresponsive nodes and slow tasks, so later commands of the
        // script may come too early. A different outcome is accepted only if it disappears when the old
        // timeouts are kept. The invariants are checked in both runs.
        let is_timed = says("lose") || text.contains(" deadline=");
        for &look in whole.steps() {
            cuts += 1;
            if cuts % stride != offset {
                continue;
            }
            let ends_alike =
                |patience| play_with(&text, Story::cut_at(look, patience)).outcome() == whole.outcome();
            if !(ends_alike(Patience::Anew) || (is_timed && ends_alike(Patience::AsBefore))) {
                wrong.push(format!("{}, cut before look {look}", path.display()));
            }
        }
    }
    assert!(wrong.is_empty(), "with SHOAL_TEST_SAMPLE={offset}: {wrong:#?}");
    assert!(cuts > 2_000, "the scripts have only {cuts} steps");
}

fn play_with(text: &str, mut story: Story) -> Story {
    let lines = text.lines().filter(|line| !line.starts_with(OUTPUT));
    for line in lines.filter(|line| !line.trim().is_empty() && !line.starts_with('#')) {
        story.play(line);
    }
    story
}

//! Replays the terminal sessions that a page shows, and checks that their output is real.
//!
//! A `yaml` block is saved as `compose.yaml`, and a `diff` block edits that file. In a `console` block, a line that starts
//! with `$ ` is a command, and the following lines are its output. Some text varies between runs and is not compared:
//! words with a digit, lines that start with one, as progress lines do, and lines with an ellipsis.

use std::time::Duration;

use shoal_bed::{BedError, Host, Result};

const FILE: &str = "/root/compose.yaml";
const COMMAND_TIMEOUT: Duration = Duration::from_secs(400);

/// Runs the page's commands on `host`, and prints their real output for the page's author. A command may fail only if
/// the page shows an error.
///
/// # Panics
/// Panics if the page has no command.
pub fn replay(host: &Host, page: &str) -> Result<()> {
    assert!(page.contains("```console\n$ "), "the page has no command");
    let mut differences = Vec::new();
    for block in page.split("```").skip(1).step_by(2) {
        if let Some(file) = block.strip_prefix("yaml\n") {
            host.put(FILE, file)?;
        } else if let Some(diff) = block.strip_prefix("diff\n") {
            host.put(FILE, patched(&host.get(FILE)?, diff))?;
        }
        for step in block
            .strip_prefix("console")
            .into_iter()
            .flat_map(|session| session.split("\n$ ").skip(1))
        {
            let (command, shown) = step.split_once('\n').unwrap_or((step, ""));
            let output = host.exec_with_timeout(COMMAND_TIMEOUT, &format!("exec 2>&1; {command}"))?;
            println!("$ {command}\n{}", output.stdout);
            if output.success() == shown.contains("error: ") {
                return Err(BedError::Other(format!(
                    "`{command}` exited with {:?}:\n{}",
                    output.code, output.stdout
                )));
            }
            let printed: Vec<_> = output.stdout.lines().map(stable_text).collect();
            let missing = shown
                .lines()
                .filter(|line| is_compared(line) && !printed.contains(&stable_text(line)));
            differences.extend(missing.map(|line| format!("`{command}` did not print: {line}")));
        }
    }
    if differences.is_empty() {
        return Ok(());
    }
    Err(BedError::Other(differences.join("\n")))
}

/// Applies one hunk of a unified diff, without its header.
///
/// # Panics
/// Panics if the hunk does not apply.
pub fn patched(file: &str, diff: &str) -> String {
    let without = |sign| {
        let lines = diff.split_inclusive('\n').filter(|line| !line.starts_with(sign));
        lines.map(|line| &line[1..]).collect::<String>()
    };
    assert!(file.contains(&without('+')), "this diff does not apply:\n{diff}");
    file.replacen(&without('+'), &without('-'), 1)
}

fn is_compared(line: &str) -> bool {
    !line.is_empty() && !line.starts_with(|c: char| c.is_ascii_digit()) && !line.contains('…')
}

/// Returns the words of a line that have no digit.
fn stable_text(line: &str) -> Vec<&str> {
    line.split_whitespace()
        .filter(|word| !word.contains(|c: char| c.is_ascii_digit()))
        .collect()
}

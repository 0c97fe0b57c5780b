//! Runs the shell blocks of the operator's guide as tests. Each block starts with a comment such as `# on h1
//! h2` that lists the hosts to run it on.

use std::path::Path;
use std::time::Duration;

use shoal_bed::{Bed, BedError, Result};

const BLOCK_TIMEOUT: Duration = Duration::from_secs(400);
/// Command that lists the cluster's tasks for a failure message.
const TASKS: &str = "shoal service ls; shoal service ls -q | xargs -n 1 shoal service ps --no-trunc";

/// A shell block of a guide page.
#[derive(Debug)]
pub struct Block {
    /// The numbers of the hosts to run it on.
    pub hosts: Vec<usize>,
    /// The commands, verbatim.
    pub commands: String,
}

/// Reads a page of the guide.
///
/// # Panics
/// Panics if the page does not exist.
pub fn page(name: &str) -> String {
    let path = Path::new(env!("CARGO_MANIFEST_DIR"))
        .join("../deploy/guide")
        .join(name);
    std::fs::read_to_string(&path).unwrap_or_else(|error| panic!("{}: {error}", path.display()))
}

/// Reads the text under one `##` heading of the page `name`.
///
/// # Panics
/// Panics if the page has no such section.
pub fn section(name: &str, heading: &str) -> String {
    let page = page(name);
    let found = page
        .split("\n## ")
        .find(|section| section.lines().next() == Some(heading));
    found
        .unwrap_or_else(|| panic!("{name} has no section {heading}"))
        .to_owned()
}

/// Parses the shell blocks of a page, in order.
///
/// # Panics
/// Panics if a block is unterminated or does not list its hosts.
pub fn blocks(page: &str) -> Vec<Block> {
    let mut parsed = Vec::new();
    for part in page.split("```sh\n").skip(1) {
        let (block, _) = part.split_once("```").expect("a code block has a closing fence");
        let (first, commands) = block.split_once('\n').expect("a block has lines");
        let hosts = first
            .strip_prefix("# on ")
            .expect("a code block starts with `# on HOST`");
        let number = |host: &str| host.trim_start_matches('h').parse().expect("h1, h2, h3");
        let hosts = hosts.split_whitespace().map(number).collect();
        parsed.push(Block {
            hosts,
            commands: commands.to_owned(),
        });
    }
    parsed
}

/// Runs all blocks of the page `name` in order, each on the hosts it lists.
///
/// # Panics
/// Panics if the page has no blocks.
pub fn run_page(bed: &Bed, name: &str) -> Result<()> {
    run_blocks(bed, name, &page(name))
}

/// Runs the blocks under one `##` heading of the page `name`.
///
/// # Panics
/// Panics if the page has no such section, or the section has no blocks.
pub fn run_section(bed: &Bed, name: &str, heading: &str) -> Result<()> {
    run_blocks(bed, name, &section(name, heading))
}

fn run_blocks(bed: &Bed, name: &str, text: &str) -> Result<()> {
    let blocks = blocks(text);
    assert!(!blocks.is_empty(), "{name} has no blocks");
    for Block { hosts, commands } in blocks {
        for host in hosts.into_iter().map(|number| bed.host(number)) {
            copy_tokens(bed, host.number())?;
            let out = host.exec_with_timeout(BLOCK_TIMEOUT, &format!("set -e\n{commands}"))?;
            if !out.success() {
                let logs = host.log_tail("shoal-manager")
                    + &host.log_tail("shoal-agent")
                    + &bed
                        .host(1)
                        .exec(TASKS)
                        .map(|tasks| tasks.text())
                        .unwrap_or_default();
                let (host, code, text) = (host.name(), out.code, out.text());
                return Err(BedError::Other(format!(
                    "{name}, on {host}:\n{commands}\n-> {code:?}\n{text}{logs}"
                )));
            }
        }
    }
    Ok(())
}

/// Copies the join tokens from h1, a step that the guide leaves to the reader between two blocks.
fn copy_tokens(bed: &Bed, to: usize) -> Result<()> {
    for name in ["manager.token", "worker.token"] {
        let path = format!("/root/{name}");
        if to != 1
            && let Ok(token) = bed.host(1).get(&path)
        {
            bed.host(to).put(&path, token)?;
        }
    }
    Ok(())
}

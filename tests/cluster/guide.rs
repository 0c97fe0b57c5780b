//! Checks the operator's guide against the product: its command blocks run in order on three fresh hosts, and
//! the Shoal commands and error messages that it quotes exist.

use std::path::Path;

use shoal_bed::{Bed, Result, image, package};
use shoal_tests::cluster::Cluster;
use shoal_tests::guide::{page, run_page};

shoal_tests::scenarios!(
    pages,
    cluster,
    [stacks_page_commands_succeed, networks_page_commands_succeed]
);

/// One manager is enough for these long pages, and each idle manager costs CPU time.
fn cluster() -> Result<Cluster> {
    Cluster::new(3, 1)
}

fn stacks_page_commands_succeed(cluster: &Cluster) -> Result<()> {
    run_page(&cluster.bed, "run/stacks.md")
}

fn networks_page_commands_succeed(cluster: &Cluster) -> Result<()> {
    run_page(&cluster.bed, "run/networks.md")
}

#[test]
fn install_and_operations_page_commands_succeed() -> Result<()> {
    let bed = Bed::new(3)?;
    image::load(bed.hosts())?;
    let cluster = Cluster::from_guide(bed)?;
    let pages = [
        "operate/nodes.md",
        "run/placement.md",
        "run/secrets.md",
        "run/debugging.md",
        "operate/managers.md",
        "reference/settings.md",
        "operate/operators.md",
        "operate/audit.md",
    ];
    pages
        .into_iter()
        .try_for_each(|page| run_page(&cluster.bed, page))
}

#[test]
fn every_command_in_the_migration_table_exists() -> Result<()> {
    let bed = Bed::new(1)?;
    let host = bed.host(1);
    package::install(host, "--no-start")?.ok()?;
    let table = page("reference/docker-commands.md");
    let rows: Vec<&str> = table
        .lines()
        .filter(|line| line.starts_with("| `docker"))
        .collect();
    assert!(rows.len() > 30, "{} rows", rows.len());
    for row in rows {
        let shoal_column = row.split('|').nth(2).expect("a second column");
        // After splitting at backticks, every second part is inline code.
        for command in shoal_column.split('`').skip(1).step_by(2) {
            let is_subcommand = |token: &&str| {
                token.chars().all(|c| c.is_ascii_lowercase() || c == '-') && !token.starts_with('-')
            };
            let tokens = command.split_whitespace();
            let mut verbs: Vec<&str> = tokens.clone().take_while(is_subcommand).collect();
            // Keep at most the program, noun and verb. The remaining tokens are arguments.
            verbs.truncate(if verbs[0] == "shoal" { 3 } else { 2 });
            let help = host.sh(&format!("{} --help", verbs.join(" ")))?;
            for flag in tokens.filter(|token| token.starts_with('-')) {
                assert!(help.contains(flag), "`{command}`: no flag {flag}");
            }
        }
    }
    Ok(())
}

#[test]
fn troubleshooting_messages_exist_in_the_source() {
    let root = Path::new(env!("CARGO_MANIFEST_DIR")).join("..");
    let mut sources = String::new();
    let mut folders: Vec<_> = ["proto", "manager", "agent", "ctl", "deploy"]
        .iter()
        .map(|f| root.join(f))
        .collect();
    while let Some(folder) = folders.pop() {
        for entry in std::fs::read_dir(&folder).expect("a folder").flatten() {
            let path = entry.path();
            if path.is_dir() {
                folders.push(path);
            } else if path.extension().is_some_and(|end| end == "rs" || end == "sh") {
                // Join line continuations, so that a message that spans source lines still matches.
                let text = std::fs::read_to_string(&path).expect("sources are UTF-8");
                sources.push_str(
                    &text
                        .replace("\\\n", "")
                        .split_whitespace()
                        .collect::<Vec<_>>()
                        .join(" "),
                );
            }
        }
    }
    let table = page("reference/messages.md");
    let messages: Vec<&str> = table
        .lines()
        .filter(|l| l.starts_with("| `"))
        .filter_map(|l| l.split('`').nth(1))
        .collect();
    assert!(messages.len() > 10);
    let missing: Vec<&&str> = messages
        .iter()
        .filter(|message| !sources.contains(**message))
        .collect();
    assert!(
        missing.is_empty(),
        "messages not found in the source: {missing:?}"
    );
}

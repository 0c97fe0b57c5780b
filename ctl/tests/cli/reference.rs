//! Generates the guide's command reference from the CLI's help, and checks that the page is current.

use std::fs;
use std::path::Path;

use clap::Command;
use shoal_ctl::cli::Cli;

const INTRODUCTION: &str = "\
# Command reference

This page is generated from `shoal --help`. The options of `shoal` itself also apply to every subcommand.
";

/// Returns the sections of a command and of its visible subcommands.
fn sections(command: &Command, name: &str) -> String {
    let mut configured = command
        .clone()
        .bin_name(name)
        .term_width(110)
        .mut_args(|arg| arg.hide_env_values(true));
    let help = configured.render_long_help().to_string();
    let lines: Vec<&str> = help.trim_end().lines().map(str::trim_end).collect();
    let mut text = format!("\n## {name}\n\n```text\n{}\n```\n", lines.join("\n"));
    for subcommand in command.get_subcommands().filter(|command| !command.is_hide_set()) {
        text += &sections(subcommand, &format!("{name} {}", subcommand.get_name()));
    }
    text
}

#[test]
fn command_reference_is_up_to_date() {
    let path = Path::new(env!("CARGO_MANIFEST_DIR")).join("../deploy/guide/reference/commands.md");
    let expected = INTRODUCTION.to_owned() + &sections(&Cli::grouped_command(), "shoal");
    if std::env::var_os("SHOAL_BLESS").is_some() {
        fs::write(&path, &expected).unwrap();
    }
    assert!(
        fs::read_to_string(&path).unwrap() == expected,
        "regenerate deploy/guide/reference/commands.md with SHOAL_BLESS=1"
    );
}

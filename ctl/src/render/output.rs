//! The ways a listing is printed: a table, rows of JSON data, a template for each row, ids alone.

use std::io::{self, Write};
use std::sync::OnceLock;

use clap::{Args, ValueEnum};
use serde_json::Value;

use super::format::{ListFormat, ReadsListFormat};
use super::table::Table;

/// Options every listing has.
#[derive(Debug, Clone, Args)]
pub struct ListArgs {
    /// Show only what matches KEY=VALUE; several values of one key are alternatives
    #[arg(short = 'f', long = "filter", value_name = "KEY=VALUE")]
    pub filters: Vec<String>,
    #[command(flatten)]
    /// How to print.
    pub print: PrintArgs,
}

/// How to print.
#[derive(Debug, Clone, Args)]
pub struct PrintArgs {
    /// table; json: one object a line; or a template such as '{{.Name}}' or 'table {{.ID}}\t{{.Name}}'
    #[arg(
        long,
        value_name = "FORMAT",
        default_value = "table",
        hide_possible_values = true,
        value_parser = ReadsListFormat
    )]
    pub format: ListFormat,
    /// Show ids only
    #[arg(short, long)]
    pub quiet: bool,
}

/// The `--format` option of commands that take no template.
#[derive(Debug, Clone, Copy, Args)]
pub struct FormatArgs {
    /// table, or json: one object per line
    #[arg(
        long,
        value_name = "FORMAT",
        default_value = "table",
        hide_possible_values = true
    )]
    pub format: Format,
}

/// For eyes or for programs.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub enum Format {
    /// For eyes: columns under a head, or sentences.
    #[value(alias = "text")]
    Table,
    /// Data.
    Json,
}

/// One thing in a listing.
#[derive(Debug, Clone)]
pub struct Item {
    /// Printed by `-q`.
    pub id: String,
    /// Cells of the table.
    pub cells: Vec<String>,
    /// The same as data.
    pub data: Value,
}

/// Prints a listing.
///
/// # Errors
/// When a template asks for what no row has.
pub fn print_list(print: &PrintArgs, head: &[&str], items: Vec<Item>) -> anyhow::Result<()> {
    say(&listing(print, head, items)?);
    Ok(())
}

fn listing(print: &PrintArgs, head: &[&str], items: Vec<Item>) -> anyhow::Result<String> {
    let line = |text: String| format!("{text}\n");
    if print.quiet {
        return Ok(items.into_iter().map(|item| line(item.id)).collect());
    }
    match &print.format {
        ListFormat::Json => Ok(items.iter().map(|item| line(item.data.to_string())).collect()),
        ListFormat::Rows(template) => items
            .iter()
            .map(|item| Ok(line(template.render(&item.data)?)))
            .collect(),
        ListFormat::Columns(template) => super::format::columns(template, &items),
        ListFormat::Table => {
            let mut table = Table::new(head);
            for item in items {
                table.row(item.cells);
            }
            Ok(table.render())
        }
    }
}

/// Whether anybody is left to print for.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Heard {
    /// Somebody reads.
    Somebody,
    /// The reader went away, as `head` does.
    Nobody,
}

/// Why not all of standard output was written: the first failure, which ends the program with an error of its own.
static LOST: OnceLock<String> = OnceLock::new();

/// Prints to standard output. A reader that went away is no error, but a reason to stop; so is a full disk, which [`lost`]
/// tells.
pub fn say(text: &str) -> Heard {
    let mut out = anstream::stdout().lock();
    let written = out.write_all(text.as_bytes()).and_then(|()| out.flush());
    heard(written).unwrap_or_else(|error| {
        LOST.get_or_init(|| error.to_string());
        Heard::Nobody
    })
}

/// Why something that was said did not arrive; none where it did, or where the reader went away.
#[must_use]
pub fn lost() -> Option<&'static str> {
    LOST.get().map(String::as_str)
}

/// Writes bytes as they are.
///
/// # Errors
/// When they cannot be written for another reason than that the reader went away.
pub fn pass_on(mut to: impl Write, bytes: &[u8]) -> io::Result<Heard> {
    heard(to.write_all(bytes).and_then(|()| to.flush()))
}

/// Whether what was written had a reader.
///
/// # Errors
/// When it was not written for any other reason.
pub fn heard(written: io::Result<()>) -> io::Result<Heard> {
    match written {
        Ok(()) => Ok(Heard::Somebody),
        Err(error) if error.kind() == io::ErrorKind::BrokenPipe => Ok(Heard::Nobody),
        Err(error) => Err(error),
    }
}

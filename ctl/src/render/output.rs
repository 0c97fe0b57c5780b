//! Prints listings as a table, JSON lines, a template or bare ids, and tracks write errors on standard
//! output.

use std::io::{self, Write};
use std::sync::OnceLock;

use clap::{Args, ValueEnum};
use serde_json::Value;

use super::format::{ListFormat, ReadsListFormat};
use super::table::Table;

/// Options shared by all list commands.
#[derive(Debug, Clone, Args)]
pub struct ListArgs {
    /// Filter output by KEY=VALUE; repeat a key to match any of its values
    #[arg(short = 'f', long = "filter", value_name = "KEY=VALUE")]
    pub filters: Vec<String>,
    #[command(flatten)]
    /// Output format options.
    pub print: PrintArgs,
}

/// Output format options.
#[derive(Debug, Clone, Args)]
pub struct PrintArgs {
    /// Output format: table, json (one object per line), or a template such as '{{.Name}}' or 'table
    /// {{.ID}}\t{{.Name}}'
    #[arg(
        long,
        value_name = "FORMAT",
        default_value = "table",
        hide_possible_values = true,
        value_parser = ReadsListFormat
    )]
    pub format: ListFormat,
    /// Only display IDs
    #[arg(short, long)]
    pub quiet: bool,
}

/// The `--format` option of commands that take no template.
#[derive(Debug, Clone, Copy, Args)]
pub struct FormatArgs {
    /// Output format: table, or json (one object per line)
    #[arg(
        long,
        value_name = "FORMAT",
        default_value = "table",
        hide_possible_values = true
    )]
    pub format: Format,
}

/// Human-readable or machine-readable output.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub enum Format {
    /// Human-readable table or text
    #[value(alias = "text")]
    Table,
    /// One JSON object per line
    Json,
}

/// One row of a listing.
#[derive(Debug, Clone)]
pub struct Item {
    /// Id that `--quiet` prints.
    pub id: String,
    /// Cells for the default table.
    pub cells: Vec<String>,
    /// The row as JSON, for `--format json` and templates.
    pub data: Value,
}

/// Prints a listing to standard output.
///
/// # Errors
/// If a template refers to an unknown field.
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

/// Whether an output stream still accepts writes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Heard {
    /// The write succeeded.
    Somebody,
    /// The stream is closed, for example because `head` exited.
    Nobody,
}

/// The first write error on standard output, other than a broken pipe. `main` reports it and exits with a
/// failure.
static LOST: OnceLock<String> = OnceLock::new();

/// Writes to standard output and returns whether the caller should keep writing. A broken pipe is not an
/// error. Other failures, such as a full disk, are recorded for [`lost`].
pub fn say(text: &str) -> Heard {
    let mut out = anstream::stdout().lock();
    let written = out.write_all(text.as_bytes()).and_then(|()| out.flush());
    heard(written).unwrap_or_else(|error| {
        LOST.get_or_init(|| error.to_string());
        Heard::Nobody
    })
}

/// Returns the first write error on standard output, ignoring broken pipes.
#[must_use]
pub fn lost() -> Option<&'static str> {
    LOST.get().map(String::as_str)
}

/// Writes raw bytes and flushes them.
///
/// # Errors
/// If the write fails for any reason other than a broken pipe.
pub fn pass_on(mut to: impl Write, bytes: &[u8]) -> io::Result<Heard> {
    heard(to.write_all(bytes).and_then(|()| to.flush()))
}

/// Converts the result of a write, treating a broken pipe as a closed stream.
///
/// # Errors
/// If the write failed for any other reason.
pub fn heard(written: io::Result<()>) -> io::Result<Heard> {
    match written {
        Ok(()) => Ok(Heard::Somebody),
        Err(error) if error.kind() == io::ErrorKind::BrokenPipe => Ok(Heard::Nobody),
        Err(error) => Err(error),
    }
}

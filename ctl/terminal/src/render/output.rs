//! Prints listings as a table, JSON lines, a template or bare ids, and tracks write errors on standard
//! output.

use std::io::{self, IsTerminal as _, Write};
use std::sync::OnceLock;

use clap::{Args, ValueEnum};
use shoal_client::exit::Exit;
use shoal_client::view::ListItem;
use shoal_text::escape;

use super::format::{ListFormat, ListFormatParser};
use super::listing::ViewArgs;
use super::table;

/// Options shared by all list commands.
#[derive(Debug, Clone, Args)]
pub struct ListArgs {
    /// Filter output by KEY=VALUE; repeat a key to match any of its values
    #[arg(short = 'f', long = "filter", value_name = "KEY=VALUE")]
    pub filters: Vec<String>,
    #[command(flatten)]
    pub view: ViewArgs,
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
        value_parser = ListFormatParser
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

/// Prints a list that cannot be watched. The others use [`ViewArgs::list`].
///
/// Fails if a template refers to an unknown field.
pub fn print_list(print: &PrintArgs, header: &[&str], items: Vec<ListItem>) -> anyhow::Result<Exit> {
    write_stdout(&format_list(print, header, &items, crate::tty::width())?);
    Ok(Exit::Success)
}

/// Formats a list. `width` limits only the default table.
pub(super) fn format_list(
    print: &PrintArgs,
    header: &[&str],
    items: &[ListItem],
    width: Option<usize>,
) -> anyhow::Result<String> {
    let line = |text: String| format!("{text}\n");
    if print.quiet {
        return Ok(items.iter().map(|item| line(item.id.clone())).collect());
    }
    match &print.format {
        ListFormat::Json => Ok(items.iter().map(|item| line(item.data.to_string())).collect()),
        ListFormat::Rows(template) => items
            .iter()
            .map(|item| Ok(line(template.render(&item.data)?)))
            .collect(),
        ListFormat::Columns(template) => super::format::columns(template, items),
        ListFormat::Table => Ok(table::render_within(
            header,
            items.iter().map(|item| &item.cells),
            width,
        )),
    }
}

/// Whether an output stream still accepts writes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum PipeState {
    /// The write succeeded.
    Open,
    /// The stream is closed, for example because `head` exited.
    Closed,
}

/// The first write error on standard output, other than a broken pipe. `main` reports it and exits with a
/// failure.
static STDOUT_ERROR: OnceLock<String> = OnceLock::new();

/// Writes to standard output and returns whether the caller should keep writing. A broken pipe is not an
/// error. Other failures, such as a full disk, are recorded for [`stdout_error`].
///
/// A terminal receives no control sequence other than colours.
pub fn write_stdout(text: &str) -> PipeState {
    let escaped = io::stdout().is_terminal().then(|| escape::coloured(text));
    let text = escaped.as_deref().unwrap_or(text);
    let mut out = anstream::stdout().lock();
    let written = out.write_all(text.as_bytes()).and_then(|()| out.flush());
    pipe_state(written).unwrap_or_else(|error| {
        STDOUT_ERROR.get_or_init(|| error.to_string());
        PipeState::Closed
    })
}

/// Like [`write_stdout`], but appends a newline.
pub fn print_line(line: impl std::fmt::Display) -> PipeState {
    write_stdout(&format!("{line}\n"))
}

/// Returns the first write error on standard output, ignoring broken pipes.
pub fn stdout_error() -> Option<&'static str> {
    STDOUT_ERROR.get().map(String::as_str)
}

/// Writes raw bytes and flushes them.
///
/// Fails if the write fails for any reason other than a broken pipe.
pub fn write_raw(mut writer: impl Write, bytes: &[u8]) -> io::Result<PipeState> {
    pipe_state(writer.write_all(bytes).and_then(|()| writer.flush()))
}

/// Converts the result of a write, treating a broken pipe as a closed stream.
///
/// Fails if the write failed for any other reason.
pub fn pipe_state(written: io::Result<()>) -> io::Result<PipeState> {
    match written {
        Ok(()) => Ok(PipeState::Open),
        Err(error) if error.kind() == io::ErrorKind::BrokenPipe => Ok(PipeState::Closed),
        Err(error) => Err(error),
    }
}

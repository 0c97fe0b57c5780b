//! Fits a table to the width of a terminal.
//!
//! Digests are always shortened. A table that is still too wide passes through these steps:
//!
//! 1. Empty columns are left out, and the gaps narrow.
//! 2. Long cells wrap at spaces, down to a third of the terminal. Names have no spaces, so they stay whole.
//! 3. Optional columns are hidden, the least useful first.
//! 4. Cells wrap more narrowly.
//! 5. Each row becomes a block of `HEADER: value` lines.
//!
//! ```text
//! NAME            NODE  CURRENT STATE          ERROR
//! shop_web.1      h1    running 2 minutes ago
//!  \_ shop_web.1  h2    failed 3 minutes ago   the container ran out of
//!                                              memory
//! ```

use console::measure_text_width as text_width;
use shoal_text::escape;
use shoal_text::words::short_digests;

const WIDE_GAP: usize = 3;
const NARROW_GAP: usize = 2;
/// Cells up to this width wrap only after all optional columns are hidden.
const READABLE_WIDTH: usize = 24;
/// Cells up to this width never wrap.
const NARROWEST_WIDTH: usize = 12;
/// A cell with this many words is a sentence, in which a long word such as a URL may be split.
const SENTENCE_WORDS: usize = 5;

pub struct FittedTable {
    pub text: String,
    /// The headers of the columns that have content but no room.
    pub(super) hidden: Vec<String>,
}

struct TableColumn {
    /// The header, and then one cell for each row.
    cells: Vec<String>,
    full_width: usize,
    /// The width of the widest text that must not be split.
    unbreakable_width: usize,
    is_shown: bool,
}

impl TableColumn {
    fn new<'a>(header: &'a str, cells: impl Iterator<Item = &'a str>) -> Self {
        let shorten = |cell| short_digests(&escape::line(cell)).replace("less than a second ago", "just now");
        let cells: Vec<String> = std::iter::once(header).chain(cells).map(shorten).collect();
        Self {
            full_width: cells.iter().map(|cell| text_width(cell)).max().unwrap_or(0),
            unbreakable_width: cells
                .iter()
                .map(|cell| unbreakable_width(cell))
                .fold(text_width(header), usize::max),
            is_shown: true,
            cells,
        }
    }

    fn header(&self) -> &str {
        &self.cells[0]
    }

    fn width(&self, wrap_at: usize) -> usize {
        self.full_width.min(wrap_at).max(self.unbreakable_width)
    }
}

fn unbreakable_width(cell: &str) -> usize {
    let longest_word = cell.split(' ').map(text_width).max().unwrap_or(0);
    if cell.starts_with(' ') {
        // An indented name stays on the line of its marker.
        text_width(cell)
    } else if cell.split(' ').count() >= SENTENCE_WORDS {
        longest_word.min(READABLE_WIDTH)
    } else {
        longest_word
    }
}

/// Renders a table in at most `width` terminal columns. `optional` lists the headers of the columns that may be
/// hidden, the least useful first.
pub fn render<R: AsRef<[C]>, C: AsRef<str>>(
    header: &[&str],
    rows: &[R],
    optional: &[&str],
    width: usize,
) -> FittedTable {
    let mut columns = Vec::new();
    for (index, name) in header.iter().enumerate() {
        columns.push(TableColumn::new(
            name,
            rows.iter().map(|row| row.as_ref()[index].as_ref()),
        ));
    }
    let mut gap = WIDE_GAP;
    if total_width(&columns, usize::MAX, gap) > width {
        gap = NARROW_GAP;
        columns
            .retain(|column| rows.is_empty() || column.cells[1..].iter().any(|cell| !cell.trim().is_empty()));
        hide_columns(&mut columns, optional, width);
    }
    let (shown, hidden): (Vec<_>, Vec<_>) = columns.into_iter().partition(|column| column.is_shown);
    let wrap_at = (NARROWEST_WIDTH..=width).rfind(|wrap_at| total_width(&shown, *wrap_at, gap) <= width);
    let text = match wrap_at {
        Some(wrap_at) => (0..=rows.len())
            .map(|row| row_lines(&shown, row, wrap_at, gap))
            .collect(),
        None => Vec::from_iter((1..=rows.len()).map(|row| row_block(&shown, row, width))).join("\n"),
    };
    let hidden = hidden.iter().filter(|_| !rows.is_empty());
    FittedTable {
        text,
        hidden: hidden.map(|column| column.header().to_owned()).collect(),
    }
}

fn total_width(columns: &[TableColumn], wrap_at: usize, gap: usize) -> usize {
    let shown = columns.iter().filter(|column| column.is_shown);
    let with_gaps: usize = shown.map(|column| column.width(wrap_at) + gap).sum();
    with_gaps.saturating_sub(gap)
}

/// Hides all optional columns, and then restores each one that has room, the most useful first.
fn hide_columns(columns: &mut [TableColumn], optional: &[&str], width: usize) {
    let wrap_at = READABLE_WIDTH.max(width / 3);
    for column in columns.iter_mut() {
        column.is_shown = !optional.contains(&column.header());
    }
    for name in optional.iter().rev() {
        let room = width.saturating_sub(total_width(columns, wrap_at, NARROW_GAP) + NARROW_GAP);
        if let Some(column) = columns.iter_mut().find(|column| column.header() == *name) {
            column.is_shown = column.width(wrap_at) <= room;
        }
    }
}

fn row_lines(columns: &[TableColumn], row: usize, wrap_at: usize, gap: usize) -> String {
    let mut lines: Vec<String> = Vec::new();
    let mut offset = 0;
    for column in columns {
        let parts = wrap(&column.cells[row], column.width(wrap_at));
        lines.resize(lines.len().max(parts.len()), String::new());
        for (line, part) in lines.iter_mut().zip(parts) {
            let padding = usize::saturating_sub(offset, text_width(line));
            line.extend([&" ".repeat(padding), part]);
        }
        offset += column.width(wrap_at) + gap;
    }
    lines.join("\n") + "\n"
}

fn row_block(columns: &[TableColumn], row: usize, width: usize) -> String {
    let filled = columns.iter().filter(|column| !column.cells[row].is_empty());
    let fields = filled.map(|column| format!("{}: {}", column.header(), column.cells[row]));
    fields
        .map(|field| wrap(&field, width).join("\n") + "\n")
        .collect()
}

/// Breaks a message for standard error between its words, if that is a terminal.
pub fn message(text: &str) -> String {
    match console::Term::stderr().size_checked() {
        Some((_, columns)) => wrap_message(text, columns.into()),
        None => text.to_owned(),
    }
}

/// Never breaks between backticks, so that a command can be pasted.
fn wrap_message(text: &str, width: usize) -> String {
    let (mut wrapped, mut column, mut is_in_command) = (String::new(), 0, false);
    let words = text.split_inclusive(|character| {
        is_in_command ^= character == '`';
        character == '\n' || (character == ' ' && !is_in_command)
    });
    for word in words {
        if column > 2 && column + text_width(word.trim_end()) >= width {
            wrapped.truncate(wrapped.trim_end().len());
            wrapped.push_str("\n  ");
            column = 2;
        }
        wrapped.push_str(word);
        column = if word.ends_with('\n') {
            0
        } else {
            column + text_width(word)
        };
    }
    wrapped
}

/// Splits text into lines of at most `width` terminal columns, at spaces where possible.
pub(super) fn wrap(text: &str, width: usize) -> Vec<&str> {
    let mut lines = Vec::new();
    let mut rest = text.trim_end();
    while !rest.is_empty() {
        let mut end = rest.len();
        if text_width(rest) > width {
            // A line takes at least one character, so that the loop ends at any width.
            let mut ends = rest
                .char_indices()
                .map(|(start, character)| start + character.len_utf8());
            let first = ends.next().unwrap_or(end);
            end = ends
                .take_while(|end| text_width(&rest[..*end]) <= width)
                .last()
                .unwrap_or(first);
            if !rest[end..].starts_with(' ') {
                end = rest[..end].rfind(' ').filter(|space| *space > 0).unwrap_or(end);
            }
        }
        lines.push(rest[..end].trim_end());
        rest = rest[end..].trim_start();
    }
    lines
}

#[cfg(test)]
mod tests;

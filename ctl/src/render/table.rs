//! Docker-style plain text tables, and helpers to format and sort their cells.

use std::cmp::Ordering;

use shoal_proto::time::Timestamp;

/// A table with a header row. Columns are padded to their widest cell and separated by three spaces.
#[derive(Debug, Clone)]
pub struct Table {
    rows: Vec<Vec<String>>,
}

impl Table {
    /// Creates a table with the given column headers.
    #[must_use]
    pub fn new(header: &[&str]) -> Self {
        Self {
            rows: vec![header.iter().map(|h| (*h).to_owned()).collect()],
        }
    }

    /// Adds a row and escapes its cells. The row must have one cell per column.
    pub fn row(&mut self, cells: Vec<String>) {
        debug_assert_eq!(
            cells.len(),
            self.rows[0].len(),
            "a row has as many cells as the header"
        );
        self.rows
            .push(cells.iter().map(|cell| super::escape::line(cell)).collect());
    }

    /// Renders the table, with a newline after each row.
    #[must_use]
    pub fn render(&self) -> String {
        let columns = self.rows[0].len();
        let width = |column: usize| {
            self.rows
                .iter()
                .map(|r| r[column].chars().count())
                .max()
                .unwrap_or(0)
        };
        let widths: Vec<usize> = (0..columns).map(width).collect();
        let mut out = String::new();
        for row in &self.rows {
            let start = out.len();
            for (cell, width) in row.iter().zip(&widths) {
                out.push_str(cell);
                out.extend(std::iter::repeat_n(' ', width - cell.chars().count() + 3));
            }
            out.truncate(start + out[start..].trim_end().len());
            out.push('\n');
        }
        out
    }
}

/// Formats the time elapsed since `at`, such as `3 minutes ago`.
#[must_use]
pub fn time_ago(at: Timestamp) -> String {
    format!("{} ago", format_age(crate::clock::now().ms_since(at)))
}

/// Formats a timestamp in the local time zone with a `strftime` format.
#[must_use]
pub fn local_time(at: Timestamp, format: &str) -> String {
    let at =
        jiff::Timestamp::from_millisecond(i64::try_from(at.as_ms()).unwrap_or(i64::MAX)).unwrap_or_default();
    at.to_zoned(jiff::tz::TimeZone::system())
        .strftime(format)
        .to_string()
}

/// Formats a duration in its largest whole unit, such as `3 minutes`.
#[must_use]
pub fn format_age(ms: u64) -> String {
    const UNITS: [(u64, &str); 5] = [
        (86_400_000 * 7, "week"),
        (86_400_000, "day"),
        (3_600_000, "hour"),
        (60_000, "minute"),
        (1_000, "second"),
    ];
    for (unit_ms, name) in UNITS {
        let number = ms / unit_ms;
        if number > 0 {
            let plural = if number == 1 { "" } else { "s" };
            return format!("{number} {name}{plural}");
        }
    }
    "less than a second".to_owned()
}

/// Compares names in natural order, so that `web2` sorts before `web10`.
#[must_use]
pub fn natural_cmp(a: &str, b: &str) -> Ordering {
    let (mut left, mut right) = (sort_keys(a), sort_keys(b));
    loop {
        match (left.next(), right.next()) {
            (None, None) => return a.cmp(b),
            (None, Some(_)) => return Ordering::Less,
            (Some(_), None) => return Ordering::Greater,
            (Some(one), Some(other)) if one != other => return one.cmp(&other),
            (Some(_), Some(_)) => {}
        }
    }
}

/// Splits a name into sort keys for its runs of digits and of other characters. Leading zeros are dropped.
fn sort_keys(name: &str) -> impl Iterator<Item = (usize, &str)> {
    let is_digit = |c: char| c.is_ascii_digit();
    let same = move |a: &char, b: &char| is_digit(*a) == is_digit(*b);
    let mut rest = name;
    std::iter::from_fn(move || {
        let first = rest.chars().next()?;
        let end = rest.find(|c| !same(&first, &c)).unwrap_or(rest.len());
        let (part, after) = rest.split_at(end);
        rest = after;
        if is_digit(first) {
            let digits = part.trim_start_matches('0');
            // The length comes first in the key, so longer numbers sort later and numbers sort before text.
            return Some((digits.len(), digits));
        }
        Some((usize::MAX, part))
    })
}

/// Truncates text to `max_chars` characters, including a trailing `…` if it was shortened.
#[must_use]
pub fn truncate(text: &str, max_chars: usize) -> String {
    if text.chars().count() <= max_chars {
        return text.to_owned();
    }
    let kept: String = text.chars().take(max_chars.saturating_sub(1)).collect();
    format!("{kept}…")
}

#[cfg(test)]
mod tests {
    use super::{Table, format_age, natural_cmp, truncate};

    #[test]
    fn columns_are_as_wide_as_their_widest_cell() {
        let mut table = Table::new(&["ID", "NAME"]);
        table.row(vec!["abcdef".to_owned(), "web".to_owned()]);
        assert_eq!(table.render(), "ID       NAME\nabcdef   web\n");
    }

    #[test]
    fn formats_ages_in_the_largest_whole_unit() {
        for (ms, text) in [
            (0, "less than a second"),
            (1_000, "1 second"),
            (119_000, "1 minute"),
            (7_200_000, "2 hours"),
        ] {
            assert_eq!(format_age(ms), text);
        }
    }

    #[test]
    fn names_are_ordered_by_the_numbers_in_them() {
        let mut names = ["web10", "web2", "web", "api", "web2.10", "web2.9", "web007"];
        names.sort_by(|a, b| natural_cmp(a, b));
        assert_eq!(
            names,
            ["api", "web", "web2", "web2.9", "web2.10", "web007", "web10"]
        );
    }

    #[test]
    fn truncated_text_ends_with_an_ellipsis() {
        assert_eq!(truncate("no such image", 8), "no such…");
        assert_eq!(truncate("short", 8), "short");
    }
}

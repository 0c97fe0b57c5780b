//! Docker-style plain text tables, and helpers to format and sort their cells.

use std::cmp::Ordering;

use shoal_proto::time::Timestamp;

/// Renders a table for standard output. On a terminal it fits the width, without hiding any content.
pub fn render<R: AsRef<[C]>, C: AsRef<str>>(header: &[&str], rows: impl IntoIterator<Item = R>) -> String {
    render_within(header, rows, crate::terminal::width())
}

pub(super) fn render_within<R: AsRef<[C]>, C: AsRef<str>>(
    header: &[&str],
    rows: impl IntoIterator<Item = R>,
    width: Option<usize>,
) -> String {
    match width {
        Some(width) => super::fit::render(header, &Vec::from_iter(rows), &[], width).text,
        None => render_full(header, rows),
    }
}

/// Renders a table with a header, and one line for each row. Each row must have one cell per column. Cells are
/// escaped, padded to the widest of their column and separated by three spaces.
pub fn render_full<R: AsRef<[C]>, C: AsRef<str>>(
    header: &[&str],
    rows: impl IntoIterator<Item = R>,
) -> String {
    let mut table: Vec<Vec<String>> = vec![header.iter().map(|name| (*name).to_owned()).collect()];
    let escape = |cell: &C| super::escape::line(cell.as_ref());
    for row in rows {
        debug_assert_eq!(row.as_ref().len(), header.len(), "one cell per column");
        table.push(row.as_ref().iter().map(escape).collect());
    }
    let width = |column: usize| table.iter().map(|row| row[column].chars().count()).max();
    let widths: Vec<usize> = (0..header.len()).filter_map(width).collect();
    let mut out = String::new();
    for row in &table {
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

/// Shortens each `sha256:` digest in the text to 12 characters.
pub fn short_digests(text: &str) -> String {
    let mut parts = text.split("sha256:");
    let mut out = parts.next().unwrap_or_default().to_owned();
    for part in parts {
        let digits = part.bytes().take_while(u8::is_ascii_hexdigit).count();
        out.extend(["sha256:", &part[..digits.min(12)], &part[digits..]]);
    }
    out
}

/// Returns `-` for an empty cell.
pub const fn or_dash(cell: &str) -> &str {
    if cell.is_empty() { "-" } else { cell }
}

/// Formats the time elapsed since `at`, such as `3 minutes ago`.
pub fn time_ago(at: Timestamp) -> String {
    format!("{} ago", format_age(crate::clock::now().ms_since(at)))
}

/// Formats a timestamp in the local time zone with a `strftime` format.
pub fn local_time(at: Timestamp, format: &str) -> String {
    let at =
        jiff::Timestamp::from_millisecond(i64::try_from(at.as_ms()).unwrap_or(i64::MAX)).unwrap_or_default();
    at.to_zoned_datetime(jiff::tz::TimeZone::system())
        .strftime(format)
        .to_string()
}

/// Formats a duration in its largest whole unit, such as `3 minutes`.
pub fn format_age(ms: u64) -> String {
    const UNITS: [(u64, &str); 5] = [
        (86_400_000 * 7, "week"),
        (86_400_000, "day"),
        (3_600_000, "hour"),
        (60_000, "minute"),
        (1_000, "second"),
    ];
    match UNITS.into_iter().find(|(unit_ms, _)| ms >= *unit_ms) {
        Some((unit_ms, name)) => super::count_of(ms / unit_ms, name),
        None => "less than a second".to_owned(),
    }
}

/// Compares names in natural order, so that `web2` sorts before `web10`.
pub fn natural_cmp(a: &str, b: &str) -> Ordering {
    sort_keys(a).cmp(sort_keys(b)).then_with(|| a.cmp(b))
}

/// Splits a name into sort keys for its runs of digits and of other characters. Leading zeros are dropped.
fn sort_keys(name: &str) -> impl Iterator<Item = (usize, &str)> {
    let is_digit = |c: char| c.is_ascii_digit();
    let is_same_class = move |a: &char, b: &char| is_digit(*a) == is_digit(*b);
    let mut rest = name;
    std::iter::from_fn(move || {
        let first = rest.chars().next()?;
        let end = rest.find(|c| !is_same_class(&first, &c)).unwrap_or(rest.len());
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
pub fn truncate(text: &str, max_chars: usize) -> String {
    if text.chars().count() <= max_chars {
        return text.to_owned();
    }
    let kept: String = text.chars().take(max_chars.saturating_sub(1)).collect();
    format!("{kept}…")
}

#[cfg(test)]
mod tests {
    use super::{format_age, natural_cmp, render, truncate};

    #[test]
    fn columns_are_as_wide_as_their_widest_cell() {
        let table = render(&["ID", "NAME"], [["abcdef", "web"]]);
        assert_eq!(table, "ID       NAME\nabcdef   web\n");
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

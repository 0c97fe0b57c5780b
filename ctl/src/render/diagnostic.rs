//! Renders Compose findings as compiler-style diagnostics with source lines, or as JSON.

use std::collections::BTreeMap;

use annotate_snippets::{AnnotationKind, Group, Level as Heading, Renderer, Snippet};
use serde::Serialize;

use super::escape;
use crate::compose::finding::{Finding, Findings, Level};
use crate::compose::source::{Place, Sources};

/// Maximum length of a displayed source line. Longer lines are cropped around the span.
const MAX_LINE: usize = 200;
/// Minimum number of warnings about the same key that are collapsed into a group.
const GROUP_MIN: usize = 3;
/// Maximum number of warnings that a group lists after its first.
const LISTED_MAX: usize = 10;

/// Whether diagnostics use colour.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Style {
    /// ANSI colours, for a terminal.
    Colour,
    /// No colours, for a file or a pipe.
    Plain,
}

/// Renders all findings in order, followed by the totals. In a group of similar warnings, only the first
/// shows its source line.
#[must_use]
pub fn text(sources: &Sources, findings: &Findings, style: Style) -> String {
    let mut out = String::new();
    for group in groups(findings) {
        out.push_str(&one(sources, group[0], style));
        out.push_str(&others(sources, &group));
        out.push_str("\n\n");
    }
    let count = |level: Level| match findings.count(level) {
        1 => format!("1 {}", level.as_str()),
        number => format!("{number} {}s", level.as_str()),
    };
    if !findings.sorted().is_empty() {
        out.push_str(&format!("{}, {}\n", count(Level::Error), count(Level::Warning)));
    }
    if findings.dropped() > 0 {
        out.push_str(&format!("{} more are not shown\n", findings.dropped()));
    }
    out
}

/// Returns a finding's key without names and indexes, such as `services.*.ports`.
fn kind(finding: &Finding) -> String {
    let mut parts: Vec<&str> = finding.key.split(['.', '[']).take(3).collect();
    if let Some(name) = parts.get_mut(1) {
        *name = "*";
    }
    parts.join(".")
}

/// Returns the findings in order, with frequent warnings grouped at the position of their first occurrence.
fn groups(findings: &Findings) -> Vec<Vec<&Finding>> {
    let mut kinds: BTreeMap<String, Vec<&Finding>> = BTreeMap::new();
    for finding in findings
        .sorted()
        .into_iter()
        .filter(|finding| finding.level == Level::Warning)
    {
        kinds.entry(kind(finding)).or_default().push(finding);
    }
    let group = |finding| match kinds.get(&kind(finding)) {
        Some(group) if finding.level == Level::Warning && group.len() >= GROUP_MIN => {
            std::ptr::eq(group[0], finding).then(|| group.clone())
        }
        _ => Some(vec![finding]),
    };
    findings.sorted().into_iter().filter_map(group).collect()
}

/// Renders one line for each finding of a group after the first.
fn others(sources: &Sources, group: &[&Finding]) -> String {
    let mut out = String::new();
    for finding in group.iter().skip(1).take(LISTED_MAX) {
        let place = finding
            .place
            .map_or_else(|| finding.key.clone(), |place| sources.show(place));
        out.push_str(&format!(
            "\n  also {}",
            escape::line(&format!("{place}: {}", finding.message))
        ));
    }
    if let Some(more @ 1..) = group.len().checked_sub(LISTED_MAX + 1) {
        out.push_str(&format!(
            "\n  and {more} more of this kind; `shoal stack check --format json` lists them"
        ));
    }
    out
}

/// Renders one finding with its source lines.
#[must_use]
pub fn one(sources: &Sources, finding: &Finding, style: Style) -> String {
    let heading = match finding.level {
        Level::Error => Heading::ERROR,
        Level::Warning => Heading::WARNING,
    };
    let title = if finding.key.is_empty() || finding.key == finding.message {
        finding.message.clone()
    } else {
        format!("{}: {}", finding.key, finding.message)
    };
    let renderer = match style {
        Style::Colour => Renderer::styled(),
        Style::Plain => Renderer::plain(),
    };
    let Some(place) = finding.place else {
        return renderer.render(&[Group::with_title(heading.primary_title(title))]);
    };
    let mut group =
        heading
            .primary_title(title)
            .element(snippet(sources, place, AnnotationKind::Primary, ""));
    for (place, what) in &finding.related {
        group = group.element(snippet(sources, *place, AnnotationKind::Context, what));
    }
    renderer.render(&[group])
}

/// Builds the snippet for a span, cropping a long line around it.
fn snippet<'a>(
    sources: &'a Sources,
    place: Place,
    kind: AnnotationKind,
    label: &'a str,
) -> Snippet<'a, annotate_snippets::Annotation<'a>> {
    let line = sources.line(place);
    let start = byte_of(&line, place.column - 1);
    let end = byte_of(&line, place.column - 1 + place.width).max(start);
    // Choose a window of at most `MAX_LINE` characters that contains the start of the span.
    let from = if line.len() > MAX_LINE {
        byte_of(&line, (place.column - 1).saturating_sub(MAX_LINE / 2))
    } else {
        0
    };
    let window = &line[from..];
    let window = &window[..byte_of(window, MAX_LINE)];
    let span = (start - from).min(window.len())..(end - from).min(window.len());
    let annotation = kind.span(span);
    let annotation = if label.is_empty() {
        annotation
    } else {
        annotation.label(label)
    };
    Snippet::source(window.to_owned())
        .line_start(place.line)
        .path(sources.get(place.file).name.as_str())
        .annotation(annotation)
}

/// Converts a character index to a byte offset, clamped to the end of the line.
fn byte_of(line: &str, character: usize) -> usize {
    line.char_indices()
        .nth(character)
        .map_or(line.len(), |(at, _)| at)
}

/// The JSON form of a finding.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct JsonFinding<'a> {
    /// `warning` or `error`.
    pub level: &'static str,
    /// Key path, such as `services.web.ports`.
    pub key: &'a str,
    /// Description of the problem.
    pub message: &'a str,
    /// File name as the user wrote it.
    pub file: Option<&'a str>,
    /// Line number, starting at 1.
    pub line: Option<usize>,
    /// Column in characters, starting at 1.
    pub column: Option<usize>,
}

/// Converts all findings to their JSON form, in the same order as the text output.
#[must_use]
pub fn json<'a>(sources: &'a Sources, findings: &'a Findings) -> Vec<JsonFinding<'a>> {
    let one = |finding: &'a Finding| JsonFinding {
        level: finding.level.as_str(),
        key: &finding.key,
        message: &finding.message,
        file: finding.place.map(|place| sources.get(place.file).name.as_str()),
        line: finding.place.map(|place| place.line),
        column: finding.place.map(|place| place.column),
    };
    findings.sorted().into_iter().map(one).collect()
}

#[cfg(test)]
#[path = "diagnostic_test.rs"]
mod tests;

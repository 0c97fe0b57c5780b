//! A section of a page that holds one table, or the reason why it has no rows.

use askama::Template;
use askama::filters::HtmlSafe;

use super::cell::Cell;
use crate::prose::Prose;

pub(super) const ROWS_MAX: usize = 200;

#[derive(Default, Template)]
#[template(path = "table.html", whitespace = "minimize")]
pub(super) struct TableSection {
    id: &'static str,
    title: &'static str,
    /// The heading and the index of each column that has a value.
    columns: Vec<(&'static str, usize)>,
    /// Each row has a key, by which the script recognizes it in the next version of the page.
    rows: Vec<(String, Vec<Cell>)>,
    omitted: usize,
    /// Where to find the omitted rows.
    overflow_hint: String,
    empty_text: &'static str,
    /// Paragraphs above the table, each with its CSS class.
    notices: Vec<(&'static str, String)>,
}

impl HtmlSafe for TableSection {}

impl TableSection {
    pub(super) fn new(id: &'static str, title: &'static str) -> Self {
        Self {
            id,
            title,
            ..Self::default()
        }
    }

    /// Takes the first [`ROWS_MAX`] rows, and counts the rest without building them.
    pub(super) fn with_rows<const N: usize>(
        mut self,
        headings: [&'static str; N],
        rows: impl ExactSizeIterator<Item = (String, [Cell; N])>,
    ) -> Self {
        self.omitted = rows.len().saturating_sub(ROWS_MAX);
        self.rows = rows
            .take(ROWS_MAX)
            .map(|(key, cells)| (key, cells.into()))
            .collect();
        let has_value = |index: usize| self.rows.iter().any(|(_, cells)| !cells[index].is_empty());
        self.columns = headings
            .into_iter()
            .zip(0..)
            .filter(|(_, index)| has_value(*index))
            .collect();
        self
    }

    pub(super) fn if_empty(self, empty_text: &'static str) -> Self {
        Self { empty_text, ..self }
    }

    pub(super) fn if_cut(self, hint: impl Into<String>) -> Self {
        Self {
            overflow_hint: hint.into(),
            ..self
        }
    }

    pub(super) fn with_notice(mut self, class: &'static str, text: impl Into<String>) -> Self {
        self.notices.push((class, text.into()));
        self
    }

    pub(super) fn with_error(self, subject: &str, error: &anyhow::Error) -> Self {
        self.with_notice("warning", read_failure(subject, error))
    }

    /// Returns whether there is anything to show. Without a text for that case, an empty section is left out.
    fn has_content(&self) -> bool {
        !(self.rows.is_empty() && self.notices.is_empty() && self.empty_text.is_empty())
    }

    fn shown_cells<'a>(&self, cells: &'a [Cell]) -> Vec<(&'static str, &'a Cell)> {
        self.columns
            .iter()
            .map(|&(heading, index)| (heading, &cells[index]))
            .collect()
    }
}

pub(super) fn read_failure(subject: &str, error: &anyhow::Error) -> String {
    format!("Cannot show {subject}: {error:#}")
}

//! Source texts and spans within them, kept so that each finding can show its source line.
//!
//! This module does no I/O. Code that reads a file must register it in `Sources`.

use std::borrow::Cow;

/// Maximum size of an input file.
pub const MAX_FILE_BYTES: usize = 2 * 1024 * 1024;

/// Index of a file in [`Sources`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct FileId(usize);

/// A range of characters on one line of a file.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Place {
    /// File that contains the span.
    pub file: FileId,
    /// Line number, starting at 1.
    pub line: usize,
    /// Column in characters, starting at 1.
    pub column: usize,
    /// Length in characters, at least 1.
    pub width: usize,
}

/// The content and display name of a file.
#[derive(Debug, Clone)]
pub struct Source {
    /// The path as the user wrote it, or `<stdin>`.
    pub name: String,
    /// Full content of the file.
    pub text: String,
    /// How lines are redacted in diagnostics.
    pub shows: Shows,
}

/// How a file's lines are redacted in diagnostics.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Shows {
    /// Show lines in full.
    Lines,
    /// Show only variable names, because the values in an environment file are often passwords.
    Names,
}

/// All files of one load, in the order they were read.
#[derive(Debug, Clone, Default)]
pub struct Sources {
    files: Vec<Source>,
}

impl Sources {
    /// Registers a file and returns its id.
    pub fn add(&mut self, name: impl Into<String>, text: impl Into<String>) -> FileId {
        self.push(name.into(), text.into(), Shows::Lines)
    }

    /// Like [`Sources::add`], but for an environment file. Its values are redacted in diagnostics.
    pub fn add_variables(&mut self, name: impl Into<String>, text: impl Into<String>) -> FileId {
        self.push(name.into(), text.into(), Shows::Names)
    }

    fn push(&mut self, name: String, text: String, shows: Shows) -> FileId {
        self.files.push(Source { name, text, shows });
        FileId(self.files.len() - 1)
    }

    /// Returns the file with the given id.
    #[must_use]
    pub fn get(&self, file: FileId) -> &Source {
        &self.files[file.0]
    }

    /// Returns the file names in the order they were read.
    pub fn names(&self) -> impl Iterator<Item = &str> {
        self.files.iter().map(|file| file.name.as_str())
    }

    /// Returns the line that contains a span, without its line break and redacted if necessary.
    #[must_use]
    pub fn line(&self, place: Place) -> Cow<'_, str> {
        let source = self.get(place.file);
        let line = source.text.lines().nth(place.line.saturating_sub(1));
        let line = line.unwrap_or_default();
        match source.shows {
            Shows::Lines => Cow::Borrowed(line),
            Shows::Names => Cow::Owned(without_value(line)),
        }
    }

    /// Formats a span as `file:line:column`.
    #[must_use]
    pub fn show(&self, place: Place) -> String {
        format!("{}:{}:{}", self.get(place.file).name, place.line, place.column)
    }
}

/// Redacts a line to `NAME=…`. Any other line is hidden entirely, because it may continue a multi-line value.
fn without_value(line: &str) -> String {
    let plain = |c: char| c.is_ascii_alphanumeric() || matches!(c, '_' | '.' | '-' | ' ');
    match line.split_once('=') {
        Some((name, _)) if name.chars().all(plain) => format!("{name}=…"),
        _ => "…".to_owned(),
    }
}

//! Parsers for environment files. They perform no I/O.
//!
//! `.env` and `env_file:` use Compose syntax, with quotes, comments and references to variables from earlier
//! lines. The `raw` format follows `docker run --env-file`, where everything after `=` is the value.

use std::collections::HashMap;

use shoal_text::values::env_file_text;

use super::interpolate::{InterpolationError, Lookup, MAX_TOTAL_BYTES, expand};
use crate::finding::{Finding, Findings};
use crate::source::{FileId, SourceSpan, Sources};

/// Error message for a value with a malformed variable reference.
const STRAY_DOLLAR_MESSAGE: &str = "the value contains a $ that does not start a valid variable; for a literal $, put the value in single \
     quotes";

/// One entry of an environment file.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct EnvEntry {
    /// The variable's name.
    pub name: String,
    /// The value, or `None` if the line has only a name and the value comes from the caller's environment.
    pub value: Option<String>,
    /// The first variable referenced in the value that is unset and has no default.
    pub unset: Option<String>,
    /// Location of the name.
    pub span: SourceSpan,
}

/// Parses a file in Compose syntax. Variables from `lookup` take precedence over those from earlier lines.
pub fn parse(sources: &Sources, file: FileId, lookup: Lookup<'_>, findings: &mut Findings) -> Vec<EnvEntry> {
    let text = checked_text(sources, file, findings);
    let mut parser = DotenvParser {
        chars: text.chars().collect(),
        offset: 0,
        line: 1,
        column: 1,
        file,
    };
    let mut out: Vec<EnvEntry> = Vec::new();
    let mut defined = HashMap::new();
    let mut bytes = 0;
    while parser.find_next_line() {
        match parser.entry(&defined, lookup, findings) {
            Ok(variable) => {
                bytes += variable.value.as_ref().map_or(0, String::len);
                if bytes > MAX_TOTAL_BYTES {
                    let message =
                        format!("the values in this file exceed the limit of {MAX_TOTAL_BYTES} bytes");
                    findings.error(variable.span, "", message);
                    break;
                }
                defined.insert(variable.name.clone(), variable.value.clone());
                out.push(variable);
            }
            Err(finding) => findings.push(finding),
        }
        parser.skip_line();
    }
    out
}

/// Parses a file in `docker run --env-file` syntax: no quoting, trailing comments or interpolation.
pub fn parse_raw(sources: &Sources, file: FileId, findings: &mut Findings) -> Vec<EnvEntry> {
    let text = checked_text(sources, file, findings);
    let mut out = Vec::new();
    for (index, line) in text.lines().enumerate() {
        let content = line.trim_start();
        if content.is_empty() || content.starts_with('#') {
            continue;
        }
        let column = line.chars().count() - content.chars().count() + 1;
        let (name, value) = match content.split_once('=') {
            Some((name, value)) => (name, Some(value.to_owned())),
            None => (content.trim_end(), None),
        };
        let span = SourceSpan {
            file,
            line: index + 1,
            column,
            width: name.chars().count().max(1),
        };
        if name.is_empty() || name.contains(char::is_whitespace) {
            let message = "expected NAME=value, without whitespace in the name";
            findings.error(span, "", message);
            continue;
        }
        out.push(EnvEntry {
            name: name.to_owned(),
            value,
            unset: None,
            span,
        });
    }
    out
}

/// Returns the text to parse, which is empty if the whole file is rejected.
fn checked_text<'a>(sources: &'a Sources, file: FileId, findings: &mut Findings) -> &'a str {
    env_file_text(&sources.get(file).text).unwrap_or_else(|error| {
        let span = SourceSpan::start_of(file);
        findings.error(span, "", error.to_string());
        ""
    })
}

/// A cursor over a file in Compose syntax. `line` and `column` start at 1.
struct DotenvParser {
    chars: Vec<char>,
    offset: usize,
    line: usize,
    column: usize,
    file: FileId,
}

impl DotenvParser {
    /// Skips whitespace and comment lines. Returns `false` at the end of the input.
    fn find_next_line(&mut self) -> bool {
        while let Some(c) = self.peek() {
            if c == '#' {
                self.skip_line();
            } else if c.is_whitespace() {
                self.next();
            } else {
                return true;
            }
        }
        false
    }

    /// Parses one `NAME=value` entry. `defined` holds the variables from earlier lines.
    fn entry(
        &mut self,
        defined: &HashMap<String, Option<String>>,
        lookup: Lookup<'_>,
        findings: &mut Findings,
    ) -> Result<EnvEntry, Finding> {
        let mut span = self.span(1);
        let mut name = self.name();
        if name == "export" && self.peek().is_some_and(is_blank) {
            self.skip_blanks();
            span = self.span(1);
            name = self.name();
        }
        span.width = name.chars().count().max(1);
        self.skip_blanks();
        match self.peek() {
            Some('=' | ':') if !name.is_empty() => self.next(),
            None | Some('\n' | '\r' | '#') => {
                return Ok(EnvEntry {
                    name,
                    value: None,
                    unset: None,
                    span,
                });
            }
            Some(c) => {
                let message = format!("unexpected {c:?} in the name of a variable; expected NAME=value");
                return Err(Finding::error("", message).at(self.span(1)));
            }
        };
        let template = match self.value()? {
            DotenvValue::Interpolated(template) => template,
            DotenvValue::Literal(text) => {
                return Ok(EnvEntry {
                    name,
                    value: Some(text),
                    unset: None,
                    span,
                });
            }
        };
        let resolve = |key: &str| lookup(key).or_else(|| defined.get(key).cloned().flatten());
        let expanded = expand(&template, &resolve).map_err(|error| match error {
            InterpolationError::Required { .. }
            | InterpolationError::TooDeep
            | InterpolationError::TooLarge => Finding::error("", error.to_string()).at(span),
            // Use a fixed message, because the original one would reveal part of a possibly secret value.
            InterpolationError::Malformed(_) => Finding::error("", STRAY_DOLLAR_MESSAGE).at(span),
        })?;
        for unset in &expanded.unset {
            let message = format!("variable {unset} is not set; defaulting to an empty string");
            findings.warning(span, "", message);
        }
        Ok(EnvEntry {
            name,
            value: Some(expanded.text),
            unset: expanded.unset.into_iter().next(),
            span,
        })
    }

    fn name(&mut self) -> String {
        self.take_while(|c| c.is_ascii_alphanumeric() || matches!(c, '_' | '.' | '-' | '[' | ']'))
    }

    /// Parses the value after `=`. In an unquoted value, `#` starts a comment only after a blank.
    fn value(&mut self) -> Result<DotenvValue, Finding> {
        let blanks = self.skip_blanks();
        match self.peek() {
            Some('\'') => self.quoted('\'').map(DotenvValue::Literal),
            Some('"') => self.quoted('"').map(DotenvValue::Interpolated),
            Some('#') if blanks > 0 => Ok(DotenvValue::Literal(String::new())),
            _ => {
                let line = self.take_while(|c| c != '\n');
                let end = line
                    .char_indices()
                    .find(|(offset, c)| *c == '#' && line[..*offset].ends_with(is_blank));
                let value = end.map_or(line.as_str(), |(offset, _)| &line[..offset]);
                Ok(DotenvValue::Interpolated(value.trim_end().to_owned()))
            }
        }
    }

    /// Parses a quoted value, which may span several lines.
    fn quoted(&mut self, quote: char) -> Result<String, Finding> {
        let opening_quote = self.span(1);
        self.next();
        let mut out = String::new();
        loop {
            match self.next() {
                None => return Err(Finding::error("", "this quote is not closed").at(opening_quote)),
                Some(c) if c == quote => break,
                Some('\\') => out.push_str(&self.escape(quote)),
                Some(c) => out.push(c),
            }
        }
        self.skip_blanks();
        match self.peek() {
            None | Some('\n' | '\r' | '#') => Ok(out),
            Some(c) => {
                let message = format!("unexpected {c:?} after the closing quote");
                let current = self.span(1);
                // For a multi-line value, point at the opening quote. An excerpt of a later line would reveal
                // the value.
                let span = if current.line == opening_quote.line {
                    current
                } else {
                    opening_quote
                };
                Err(Finding::error("", message).at(span))
            }
        }
    }

    /// Decodes the escape sequence after a backslash. Sequences that Compose does not define are kept
    /// verbatim.
    fn escape(&mut self, quote: char) -> String {
        // In single quotes, only `\'` is an escape sequence.
        let Some(c) = self.peek().filter(|c| quote == '"' || *c == quote) else {
            return "\\".to_owned();
        };
        self.next();
        let decoded = match c {
            'a' => "\u{7}",
            'b' => "\u{8}",
            'f' => "\u{c}",
            'n' => "\n",
            'r' => "\r",
            't' => "\t",
            'v' => "\u{b}",
            // Interpolation later turns `$$` into a literal `$`.
            '$' => "$$",
            '0' => return self.octal(),
            c if c == quote || c == '\\' => return c.to_string(),
            c => return format!("\\{c}"),
        };
        decoded.to_owned()
    }

    /// Decodes an octal escape such as `\0101`. The leading `\0` has already been consumed.
    fn octal(&mut self) -> String {
        let digits: String = self.chars[self.offset..].iter().take(3).collect();
        let has_three_digits = digits.len() == 3 && digits.bytes().all(|b| b.is_ascii_digit());
        match u8::from_str_radix(&digits, 8) {
            // An environment variable cannot contain a NUL byte.
            Ok(code) if has_three_digits && code > 0 => {
                self.offset += digits.len();
                self.column += digits.len();
                char::from(code).to_string()
            }
            _ => "\\0".to_owned(),
        }
    }

    fn peek(&self) -> Option<char> {
        self.chars.get(self.offset).copied()
    }

    fn next(&mut self) -> Option<char> {
        let c = self.peek()?;
        self.offset += 1;
        if c == '\n' {
            self.line += 1;
            self.column = 1;
        } else {
            self.column += 1;
        }
        Some(c)
    }

    fn take_while(&mut self, predicate: impl Fn(char) -> bool) -> String {
        let mut out = String::new();
        while let Some(c) = self.peek().filter(|c| predicate(*c)) {
            out.push(c);
            self.next();
        }
        out
    }

    fn skip_blanks(&mut self) -> usize {
        self.take_while(is_blank).len()
    }

    fn skip_line(&mut self) {
        self.take_while(|c| c != '\n');
    }

    fn span(&self, width: usize) -> SourceSpan {
        SourceSpan {
            file: self.file,
            line: self.line,
            column: self.column,
            width,
        }
    }
}

/// An unquoted or double-quoted value, which is interpolated, or a literal one.
enum DotenvValue {
    Interpolated(String),
    Literal(String),
}

fn is_blank(c: char) -> bool {
    matches!(c, ' ' | '\t')
}

#[cfg(test)]
mod tests;

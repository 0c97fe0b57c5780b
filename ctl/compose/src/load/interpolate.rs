//! Variable interpolation as defined by the Compose Specification: `$NAME`, `${NAME}` and the operators `:-`,
//! `-`, `:?`, `?`, `:+` and `+`, which may be nested.
//!
//! Interpolation applies to the scalar values of the parsed tree and not to the file's text, so a variable
//! cannot inject YAML. Keys are not interpolated.

use std::fmt;

use crate::finding::{Finding, Findings};
use crate::yaml::key_path::KeyPath;
use crate::yaml::tree::{Node, QuoteStyle, Value};

/// Maximum nesting depth of `${A:-${B:-…}}`.
pub const MAX_NESTING: usize = 32;
/// Maximum size of one interpolated value.
pub const MAX_VALUE_BYTES: usize = 1024 * 1024;

/// Maximum total size of the interpolated values in one file.
pub const MAX_TOTAL_BYTES: usize = 8 * 1024 * 1024;

/// A function that returns a variable's value, or `None` if it is unset.
pub type Lookup<'a> = &'a dyn Fn(&str) -> Option<String>;

/// The policy for a variable that is unset and has no default.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum UnsetPolicy {
    /// Substitute an empty string and emit a warning.
    #[default]
    Warn,
    Error,
}

/// The result of interpolating one string.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Expanded {
    /// The interpolated text.
    pub text: String,
    /// The variables that were unset and had no default, in order of first use.
    pub unset: Vec<String>,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum InterpolationError {
    /// The variable in `${NAME:?message}` or `${NAME?message}` has no value.
    Required {
        /// The variable's name.
        name: String,
        /// The message after the operator; may be empty.
        message: String,
    },
    /// The template has invalid syntax. The message may quote a part of it.
    Malformed(String),
    /// Variables are nested deeper than [`MAX_NESTING`].
    TooDeep,
    /// The result is larger than [`MAX_VALUE_BYTES`].
    TooLarge,
}

impl fmt::Display for InterpolationError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Required { name, message } if message.is_empty() => {
                write!(f, "required variable {name} is missing")
            }
            Self::Required { name, message } => write!(f, "required variable {name} is missing: {message}"),
            Self::Malformed(message) => f.write_str(message),
            Self::TooDeep => write!(f, "variables nested more than {MAX_NESTING} deep"),
            Self::TooLarge => write!(f, "the value exceeds the limit of {MAX_VALUE_BYTES} bytes"),
        }
    }
}

/// Interpolates one string.
///
/// Fails if a required variable is missing, or the template is malformed or exceeds a limit.
pub fn expand(template: &str, lookup: Lookup<'_>) -> Result<Expanded, InterpolationError> {
    let mut expander = Expander {
        rest: template,
        lookup,
        unset: Vec::new(),
        skip_depth: 0,
    };
    let text = expander.text(0)?;
    Ok(Expanded {
        text,
        unset: expander.unset,
    })
}

/// Interpolates every scalar value in a tree.
pub fn interpolate(tree: &mut Node, lookup: Lookup<'_>, unset: UnsetPolicy, findings: &mut Findings) {
    walk(
        tree,
        KeyPath::Root,
        &mut InterpolationContext {
            lookup,
            unset,
            findings,
            bytes: 0,
        },
    );
}

struct InterpolationContext<'a> {
    lookup: Lookup<'a>,
    unset: UnsetPolicy,
    findings: &'a mut Findings,
    /// Total size of the values interpolated so far.
    bytes: usize,
}

fn walk(node: &mut Node, path: KeyPath<'_>, context: &mut InterpolationContext<'_>) {
    match &mut node.value {
        Value::Scalar(_) => interpolate_scalar(node, path, context),
        Value::List(items) => {
            for (index, item) in items.iter_mut().enumerate() {
                walk(item, path.item(index), context);
            }
        }
        Value::Map(map) => {
            for entry in &mut map.entries {
                if entry.key.contains("${") {
                    let message =
                        "variables in keys are not replaced; write the entry as a list item instead";
                    let finding = Finding::warning(path.key(&entry.key).to_string(), message);
                    context.findings.push(finding.at(entry.span));
                }
                walk(&mut entry.value, path.key(&entry.key), context);
            }
        }
    }
}

fn interpolate_scalar(node: &mut Node, path: KeyPath<'_>, context: &mut InterpolationContext<'_>) {
    let Value::Scalar(scalar) = &mut node.value else {
        return;
    };
    if !scalar.text.contains('$') || context.bytes > MAX_TOTAL_BYTES {
        return;
    }
    match expand(&scalar.text, context.lookup) {
        Ok(expanded) => {
            context.bytes += expanded.text.len();
            if context.bytes > MAX_TOTAL_BYTES {
                let message = format!(
                    "the values in this file exceed the limit of {MAX_TOTAL_BYTES} bytes after \
                 interpolation"
                );
                let finding = Finding::error(path.to_string(), message).at(node.span);
                context.findings.push_and_suppress(finding);
                return;
            }
            for name in &expanded.unset {
                let finding = match context.unset {
                    UnsetPolicy::Warn => Finding::warning(
                        path.to_string(),
                        format!("variable {name} is not set; defaulting to an empty string"),
                    ),
                    UnsetPolicy::Error => {
                        Finding::error(path.to_string(), format!("variable {name} is not set"))
                    }
                };
                context.findings.push(finding.at(node.span));
            }
            scalar.template = Some(std::mem::replace(&mut scalar.text, expanded.text));
            scalar.style = QuoteStyle::Text;
        }
        Err(error) => {
            context
                .findings
                .push_and_suppress(Finding::error(path.to_string(), error.to_string()).at(node.span));
        }
    }
}

/// The operator in `${NAME<operator>word}`.
#[derive(Clone, Copy)]
enum Operator {
    /// `-`: use the word if the variable has no value.
    Default,
    /// `?`: fail with the word as the message if the variable has no value.
    Required,
    /// `+`: use the word if the variable has a value.
    Alternative,
}

/// A recursive-descent parser that interpolates one string.
struct Expander<'t, 'l> {
    /// The input that is not yet consumed.
    rest: &'t str,
    lookup: Lookup<'l>,
    unset: Vec<String>,
    /// Nesting depth of branches that are not taken. While it is positive, variables are neither looked up
    /// nor reported as unset.
    skip_depth: usize,
}

impl Expander<'_, '_> {
    /// Expands the input up to its end, or up to the brace that closes the enclosing `${`.
    fn text(&mut self, depth: usize) -> Result<String, InterpolationError> {
        if depth > MAX_NESTING {
            return Err(InterpolationError::TooDeep);
        }
        let mut out = String::new();
        let mut open_braces = 0_usize;
        while let Some(c) = self.rest.chars().next() {
            match c {
                '$' => self.dollar(&mut out, depth)?,
                '}' if depth > 0 && open_braces == 0 => return Ok(out),
                _ => {
                    open_braces = match c {
                        '{' => open_braces + 1,
                        '}' => open_braces.saturating_sub(1),
                        _ => open_braces,
                    };
                    out.push(c);
                    self.rest = &self.rest[c.len_utf8()..];
                }
            }
            if out.len() > MAX_VALUE_BYTES {
                return Err(InterpolationError::TooLarge);
            }
        }
        if depth > 0 {
            return Err(InterpolationError::Malformed(
                "${ is not closed; write $${ for a literal one".to_owned(),
            ));
        }
        Ok(out)
    }

    /// Expands the `$` expression at the start of the input, and appends the result to `out`.
    fn dollar(&mut self, out: &mut String, depth: usize) -> Result<(), InterpolationError> {
        let after = &self.rest[1..];
        if let Some(rest) = after.strip_prefix('$') {
            self.rest = rest;
            out.push('$');
        } else if let Some(rest) = after.strip_prefix("{}") {
            self.rest = rest;
            // `${}` is kept literally.
            out.push_str("${}");
        } else if let Some(rest) = after.strip_prefix('{') {
            self.rest = rest;
            out.push_str(&self.braced(depth)?);
        } else {
            self.rest = after;
            match self.name() {
                Some(name) => {
                    let value = self.value(&name);
                    out.push_str(&self.value_or_record_unset(&name, value));
                }
                None => out.push('$'),
            }
        }
        Ok(())
    }

    /// Expands the expression after `${`, and consumes its closing brace.
    fn braced(&mut self, depth: usize) -> Result<String, InterpolationError> {
        let Some(name) = self.name() else {
            let excerpt: String = self.rest.chars().take(8).collect();
            let message = format!(
                "expected a variable name after ${{, found {excerpt:?}; write $${{ for a literal one"
            );
            return Err(InterpolationError::Malformed(message));
        };
        let value = self.value(&name);
        if self.consume("}") {
            return Ok(self.value_or_record_unset(&name, value));
        }
        // With a colon before the operator, an empty value counts as unset.
        let present = if self.consume(":") {
            value.filter(|value| !value.is_empty())
        } else {
            value
        };
        let operator = self.operator(&name)?;
        let is_word_used = match operator {
            Operator::Default | Operator::Required => present.is_none(),
            Operator::Alternative => present.is_some(),
        };
        let word = self.word(depth, is_word_used)?;
        match (operator, present) {
            (Operator::Default | Operator::Required, Some(value)) => Ok(value),
            (Operator::Required, None) if self.skip_depth == 0 => {
                Err(InterpolationError::Required { name, message: word })
            }
            (Operator::Alternative, None) => Ok(String::new()),
            (Operator::Default | Operator::Required, None) | (Operator::Alternative, Some(_)) => Ok(word),
        }
    }

    fn operator(&mut self, name: &str) -> Result<Operator, InterpolationError> {
        for (token, operator) in [
            ("-", Operator::Default),
            ("?", Operator::Required),
            ("+", Operator::Alternative),
        ] {
            if self.consume(token) {
                return Ok(operator);
            }
        }
        let excerpt: String = self.rest.chars().take(8).collect();
        let message = match excerpt.is_empty() {
            true => "${ is not closed; write $${ for a literal one".to_owned(),
            false => format!("expected }} or one of :- - :? ? :+ + after ${{{name}, found {excerpt:?}"),
        };
        Err(InterpolationError::Malformed(message))
    }

    /// Expands the word after an operator, and consumes the closing brace. An unused word is only parsed.
    fn word(&mut self, depth: usize, is_used: bool) -> Result<String, InterpolationError> {
        let skipped = usize::from(!is_used);
        self.skip_depth += skipped;
        let word = self.text(depth + 1);
        self.skip_depth -= skipped;
        let word = word?;
        // Skip the closing brace.
        self.rest = &self.rest[1..];
        Ok(word)
    }

    /// Consumes a variable name, if the input starts with one.
    fn name(&mut self) -> Option<String> {
        let end = self
            .rest
            .find(|c: char| !(c.is_ascii_alphanumeric() || c == '_'))
            .unwrap_or(self.rest.len());
        let name = &self.rest[..end];
        if name.is_empty() || name.starts_with(|c: char| c.is_ascii_digit()) {
            return None;
        }
        self.rest = &self.rest[end..];
        Some(name.to_owned())
    }

    fn consume(&mut self, token: &str) -> bool {
        let Some(rest) = self.rest.strip_prefix(token) else {
            return false;
        };
        self.rest = rest;
        true
    }

    fn value(&self, name: &str) -> Option<String> {
        if self.skip_depth > 0 {
            None
        } else {
            (self.lookup)(name)
        }
    }

    fn value_or_record_unset(&mut self, name: &str, value: Option<String>) -> String {
        if value.is_none() && self.skip_depth == 0 && !self.unset.iter().any(|recorded| recorded == name) {
            self.unset.push(name.to_owned());
        }
        value.unwrap_or_default()
    }
}

#[cfg(test)]
mod tests;

//! Parser for Swarm-style placeholders in spec strings, such as `{{.Node.Hostname}}`.
//!
//! Any component can parse and validate placeholders; only the agent has the values to render them. This is
//! not a Go template engine. Expressions outside `.Service`, `.Node` and `.Task` pass through unchanged, so
//! an environment variable can hold `{{range .}}` for a program with its own templates.

use crate::suggest::did_you_mean;

/// The supported placeholders, in addition to service labels.
pub const PLACEHOLDERS: [&str; 9] = [
    ".Service.ID",
    ".Service.Name",
    ".Node.ID",
    ".Node.Hostname",
    ".Node.Platform.OS",
    ".Node.Platform.Architecture",
    ".Task.ID",
    ".Task.Name",
    ".Task.Slot",
];
/// An expression that starts with one of these must be a supported placeholder.
const RESERVED_PREFIXES: [&str; 3] = [".Service", ".Node", ".Task"];
const LABELS: &str = ".Service.Labels";

/// A segment of a parsed string.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Segment<'a> {
    Text(&'a str),
    /// One of [`PLACEHOLDERS`].
    Value(&'a str),
    /// The value of the service label with this key.
    Label(&'a str),
}

/// An unsupported placeholder under `.Service`, `.Node` or `.Task`.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("unknown placeholder {{{{{name}}}}}{suggestion}")]
pub struct UnknownPlaceholder {
    /// The expression between the braces.
    pub name: String,
    /// The suffix of the error message: a spelling suggestion, or the list of supported placeholders.
    pub suggestion: String,
}

impl UnknownPlaceholder {
    fn new(name: &str) -> Self {
        let list_valid = || {
            format!(
                "; valid placeholders are {} and {LABELS}.NAME",
                PLACEHOLDERS.join(", ")
            )
        };
        let suggestion = did_you_mean(name, PLACEHOLDERS.into_iter());
        Self {
            name: name.to_owned(),
            suggestion: if suggestion.is_empty() {
                list_valid()
            } else {
                suggestion
            },
        }
    }
}

/// Splits a string into literal text and placeholders, in order.
///
/// Fails on an unsupported placeholder under `.Service`, `.Node` or `.Task`.
pub fn parse_segments(text: &str) -> Result<Vec<Segment<'_>>, UnknownPlaceholder> {
    let mut out = Vec::new();
    let mut rest = text;
    while let Some((before, name, after)) = split_at_braces(rest) {
        if let Some((pieces, after)) = string_literal(&rest[before.len() + "{{".len()..]) {
            out.push(Segment::Text(before));
            out.extend(pieces.into_iter().map(Segment::Text));
            rest = after;
            continue;
        }
        let segment = parse_expression(name)?;
        let with_braces = &rest[before.len()..rest.len() - after.len()];
        out.extend([
            Segment::Text(before),
            segment.unwrap_or(Segment::Text(with_braces)),
        ]);
        rest = after;
    }
    out.push(Segment::Text(rest));
    Ok(out)
}

/// Splits `text` at the next `{{…}}` into the text before, between and after the braces.
fn split_at_braces(text: &str) -> Option<(&str, &str, &str)> {
    let (before, inside) = text.split_once("{{")?;
    let (name, after) = inside.split_once("}}")?;
    Some((before, name, after))
}

/// Parses an expression that is one Go string literal, which is Swarm's escape for braces: `{{"{{.Level}}"}}`.
/// `text` starts after the opening braces. Returns the pieces of the value, and the text after the closing braces.
fn string_literal(text: &str) -> Option<(Vec<&str>, &str)> {
    let text = text.trim_start_matches('-').trim_start();
    let (pieces, rest) = match text.strip_prefix('`') {
        Some(raw) => raw.split_once('`').map(|(value, rest)| (vec![value], rest))?,
        None => unquote(text.strip_prefix('"')?)?,
    };
    let after = rest.trim_start().trim_start_matches('-').strip_prefix("}}")?;
    Some((pieces, after))
}

/// Reads up to the closing double quote. An unknown escape sequence stays as it is.
fn unquote(mut rest: &str) -> Option<(Vec<&str>, &str)> {
    const ESCAPES: [(&str, &str); 5] = [
        ("\\\"", "\""),
        ("\\\\", "\\"),
        ("\\n", "\n"),
        ("\\r", "\r"),
        ("\\t", "\t"),
    ];
    let mut pieces = Vec::new();
    loop {
        let (plain, special) = rest.split_at(rest.find(['"', '\\'])?);
        pieces.push(plain);
        if let Some(after) = special.strip_prefix('"') {
            return Some((pieces, after));
        }
        let known = ESCAPES
            .into_iter()
            .find(|(escape, _)| special.starts_with(escape));
        let (escape, value) = known.unwrap_or(("\\", "\\"));
        pieces.push(value);
        rest = &special[escape.len()..];
    }
}

/// Parses the expression between two braces. Returns `None` if it is not a Shoal placeholder and must pass
/// through.
fn parse_expression(expression: &str) -> Result<Option<Segment<'_>>, UnknownPlaceholder> {
    // Go's `{{-` and `-}}` trim adjacent whitespace. The markers are accepted here, but have no effect.
    let name = expression.trim_start_matches('-').trim_end_matches('-').trim();
    if let Some(key) = label_key(name) {
        return Ok(Some(Segment::Label(key)));
    }
    if PLACEHOLDERS.contains(&name) {
        return Ok(Some(Segment::Value(name)));
    }
    // Anything else under a reserved prefix is an error, also after Go's `index` function. The prefix must be
    // a whole word: `.ServiceName` passes through.
    let path = name.strip_prefix("index").map_or(name, str::trim_start);
    let has_prefix = |prefix: &&str| {
        let rest = path.strip_prefix(*prefix);
        rest.is_some_and(|rest| !rest.starts_with(char::is_alphanumeric))
    };
    if RESERVED_PREFIXES.iter().any(has_prefix) {
        return Err(UnknownPlaceholder::new(name));
    }
    Ok(None)
}

/// Returns the key in `.Service.Labels.key` or `index .Service.Labels "key"`.
fn label_key(name: &str) -> Option<&str> {
    if let Some(key) = name.strip_prefix(LABELS).and_then(|rest| rest.strip_prefix('.')) {
        return Some(key);
    }
    let key = name.strip_prefix("index")?.trim_start().strip_prefix(LABELS)?;
    key.trim().strip_prefix('"')?.strip_suffix('"')
}

#[cfg(test)]
mod tests {
    use super::Segment::{Label, Text, Value};
    use super::{PLACEHOLDERS, parse_segments};

    #[test]
    fn parses_placeholders_between_literals() {
        let text =
            "a{{.Node.Hostname}}-{{- .Task.Slot -}}{{index .Service.Labels \"tier\"}}{{.Service.Labels.x}}";
        let found = parse_segments(text).unwrap();
        let found: Vec<_> = found.into_iter().filter(|segment| *segment != Text("")).collect();
        let expected = [
            Text("a"),
            Value(".Node.Hostname"),
            Text("-"),
            Value(".Task.Slot"),
            Label("tier"),
            Label("x"),
        ];
        assert_eq!(found, expected);
        for name in PLACEHOLDERS {
            assert!(
                parse_segments(&format!("{{{{{name}}}}}"))
                    .unwrap()
                    .contains(&Value(name))
            );
        }
    }

    #[test]
    fn passes_other_templates_through() {
        for text in [
            "plain",
            "{{range .}}{{.Message}}{{end}}",
            "Host(`{{ trimPrefix `/` .Name }}`)",
            "{{.ServiceName}}",
            "{{ not closed",
            "}} {{",
        ] {
            let joined: String = parse_segments(text)
                .unwrap()
                .iter()
                .map(|segment| match segment {
                    Text(text) => *text,
                    other => panic!("{other:?} in {text}"),
                })
                .collect();
            assert_eq!(joined, text);
        }
        let escaped = parse_segments("{{\"{{\"}}.Node.ID}}").unwrap();
        assert_eq!(escaped, [Text(""), Text("{{"), Text(".Node.ID}}")]);
    }

    #[test]
    fn string_literal_may_contain_braces_and_escapes() {
        for (text, expected) in [
            (r#"{{"{{.Level}}"}}"#, "{{.Level}}"),
            ("a{{ `{{.Task.Nope}} \\n` }}b", "a{{.Task.Nope}} \\nb"),
            (
                r#"{{"{{index . \"a\\b\"}}\n"}}{{"}}"}}"#,
                "{{index . \"a\\b\"}}\n}}",
            ),
            (r#"{{"a" | upper}} {{"open}}"#, r#"{{"a" | upper}} {{"open}}"#),
        ] {
            let as_text = |segment| match segment {
                Text(text) => text,
                other => panic!("{other:?} in {text}"),
            };
            let joined: String = parse_segments(text).unwrap().into_iter().map(as_text).collect();
            assert_eq!(joined, expected);
        }
    }

    #[test]
    fn unknown_placeholder_error_has_a_suggestion() {
        let error = |text| parse_segments(text).unwrap_err().to_string();
        let expected = "unknown placeholder {{.Node.Hostnam}}; did you mean .Node.Hostname?";
        assert_eq!(error("x{{.Node.Hostnam}}"), expected);
        assert!(error("{{index .Service.Label \"x\"}}").contains(".Task.Slot and .Service.Labels.NAME"));
    }
}

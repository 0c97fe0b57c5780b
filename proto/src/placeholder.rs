//! Parser for Swarm-style placeholders in spec strings, such as `{{.Node.Hostname}}`.
//!
//! Any component can parse and validate placeholders; only the agent has the values to render them. This is
//! not a Go template engine. Expressions outside `.Service`, `.Node` and `.Task` pass through unchanged, so
//! an environment variable can hold `{{range .}}` for a program with its own templates.

use crate::nearest::hint;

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
const OURS: [&str; 3] = [".Service", ".Node", ".Task"];
const LABELS: &str = ".Service.Labels";

/// A segment of a parsed string.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Piece<'a> {
    /// Literal text.
    Text(&'a str),
    /// One of [`PLACEHOLDERS`].
    Value(&'a str),
    /// The value of the service label with this key.
    Label(&'a str),
}

/// An unsupported placeholder under `.Service`, `.Node` or `.Task`.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("unknown placeholder {{{{{name}}}}}{more}")]
pub struct UnknownPlaceholder {
    /// The expression between the braces.
    pub name: String,
    /// The suffix of the error message: a spelling suggestion, or the list of supported placeholders.
    pub more: String,
}

impl UnknownPlaceholder {
    fn new(name: &str) -> Self {
        let all = || format!("; there are {} and {LABELS}.NAME", PLACEHOLDERS.join(", "));
        let near = hint(name, PLACEHOLDERS.into_iter());
        Self {
            name: name.to_owned(),
            more: if near.is_empty() { all() } else { near },
        }
    }
}

/// Splits a string into literal text and placeholders, in order.
///
/// # Errors
/// Fails on an unsupported placeholder under `.Service`, `.Node` or `.Task`.
pub fn pieces(text: &str) -> Result<Vec<Piece<'_>>, UnknownPlaceholder> {
    let mut out = Vec::new();
    let mut rest = text;
    while let Some((before, name, after)) = next(rest) {
        let piece = piece(name)?;
        let whole = &rest[before.len()..rest.len() - after.len()];
        out.extend([Piece::Text(before), piece.unwrap_or(Piece::Text(whole))]);
        rest = after;
    }
    out.push(Piece::Text(rest));
    Ok(out)
}

/// Splits `text` at the next `{{…}}` into the text before, between and after the braces.
fn next(text: &str) -> Option<(&str, &str, &str)> {
    let (before, inside) = text.split_once("{{")?;
    let (name, after) = inside.split_once("}}")?;
    Some((before, name, after))
}

/// Parses the expression between two braces. Returns `None` if it is not a Shoal placeholder and must pass
/// through.
fn piece(between: &str) -> Result<Option<Piece<'_>>, UnknownPlaceholder> {
    // Go's `{{-` and `-}}` trim adjacent whitespace. The markers are accepted here, but have no effect.
    let name = between.trim_start_matches('-').trim_end_matches('-').trim();
    // A string literal is Swarm's escape for braces: `{{"{{"}}`.
    if let Some(text) = name.strip_prefix('"').and_then(|rest| rest.strip_suffix('"')) {
        return Ok(Some(Piece::Text(text)));
    }
    if let Some(key) = label(name) {
        return Ok(Some(Piece::Label(key)));
    }
    let path = name.strip_prefix("index").map_or(name, str::trim_start);
    let begins = |start: &&str| {
        let rest = path.strip_prefix(*start);
        rest.is_some_and(|rest| !rest.starts_with(char::is_alphanumeric))
    };
    if PLACEHOLDERS.contains(&name) {
        return Ok(Some(Piece::Value(name)));
    }
    if OURS.iter().any(begins) {
        return Err(UnknownPlaceholder::new(name));
    }
    Ok(None)
}

/// Returns the key in `.Service.Labels.key` or `index .Service.Labels "key"`.
fn label(name: &str) -> Option<&str> {
    if let Some(key) = name.strip_prefix(LABELS).and_then(|rest| rest.strip_prefix('.')) {
        return Some(key);
    }
    let key = name.strip_prefix("index")?.trim_start().strip_prefix(LABELS)?;
    key.trim().strip_prefix('"')?.strip_suffix('"')
}

#[cfg(test)]
mod tests {
    use super::Piece::{Label, Text, Value};
    use super::{PLACEHOLDERS, pieces};

    #[test]
    fn placeholders_are_found_between_texts() {
        let text =
            "a{{.Node.Hostname}}-{{- .Task.Slot -}}{{index .Service.Labels \"tier\"}}{{.Service.Labels.x}}";
        let found = pieces(text).unwrap();
        let found: Vec<_> = found.into_iter().filter(|piece| *piece != Text("")).collect();
        let wanted = [
            Text("a"),
            Value(".Node.Hostname"),
            Text("-"),
            Value(".Task.Slot"),
            Label("tier"),
            Label("x"),
        ];
        assert_eq!(found, wanted);
        for name in PLACEHOLDERS {
            assert!(pieces(&format!("{{{{{name}}}}}")).unwrap().contains(&Value(name)));
        }
    }

    #[test]
    fn what_is_not_ours_stays_as_it_is() {
        for text in [
            "plain",
            "{{range .}}{{.Message}}{{end}}",
            "Host(`{{ trimPrefix `/` .Name }}`)",
            "{{.ServiceName}}",
            "{{ not closed",
            "}} {{",
        ] {
            let together: String = pieces(text)
                .unwrap()
                .iter()
                .map(|piece| match piece {
                    Text(text) => *text,
                    other => panic!("{other:?} in {text}"),
                })
                .collect();
            assert_eq!(together, text);
        }
        let told = pieces("{{\"{{\"}}.Node.ID}}").unwrap();
        assert_eq!(told, [Text(""), Text("{{"), Text(".Node.ID}}")]);
    }

    #[test]
    fn an_unknown_placeholder_is_named_with_what_was_meant() {
        let error = |text| pieces(text).unwrap_err().to_string();
        let wanted = "unknown placeholder {{.Node.Hostnam}}; did you mean .Node.Hostname?";
        assert_eq!(error("x{{.Node.Hostnam}}"), wanted);
        assert!(error("{{index .Service.Label \"x\"}}").contains(".Task.Slot and .Service.Labels.NAME"));
    }
}

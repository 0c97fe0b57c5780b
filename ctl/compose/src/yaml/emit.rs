//! Serialises a tree to block-style YAML that loads back as the same tree. Ambiguous scalars are quoted, and
//! `$` is escaped as `$$` so that values are not interpolated twice.

use std::collections::BTreeMap;
use std::fmt::Write as _;

use serde_json::Value as Json;

use super::tree::{Entry, Map, Node, QuoteStyle, Scalar, Value};
use crate::source::{SourceSpan, Sources};

/// Serialises a tree to YAML.
pub fn to_yaml(tree: &Node) -> String {
    let mut out = String::new();
    match &tree.value {
        Value::Map(map) if !map.entries.is_empty() => write_map(map, 0, &mut out),
        Value::List(items) if !items.is_empty() => write_list(items, 0, &mut out),
        _ => {
            write_inline(tree, &mut out);
            out.push('\n');
        }
    }
    out
}

/// Serialises a Compose file that was built as JSON. The keys that identify an entry come first.
pub fn json_to_yaml(file: &Json) -> String {
    let span = SourceSpan::start_of(Sources::default().add("", ""));
    to_yaml(&from_json(file, span))
}

fn from_json(json: &Json, span: SourceSpan) -> Node {
    const FIRST: [&str; 8] = [
        "name", "services", "image", "type", "source", "target", "test", "replicas",
    ];
    match json {
        Json::String(text) => Node::text_at(span, text),
        Json::Array(items) => Node::list_at(span, items.iter().map(|item| from_json(item, span)).collect()),
        Json::Object(fields) => {
            let mut entries: Vec<_> = fields
                .iter()
                .map(|(key, value)| Entry {
                    key: key.clone(),
                    span,
                    value: from_json(value, span),
                })
                .collect();
            entries.sort_by_key(|entry| {
                (
                    entry.key == "deploy",
                    FIRST
                        .iter()
                        .position(|key| *key == entry.key)
                        .unwrap_or(FIRST.len()),
                )
            });
            Node::map_at(span, entries)
        }
        plain => Node::scalar_at(span, plain.to_string(), QuoteStyle::Plain),
    }
}

/// Returns a Compose override file that sets only the image of each service. Merging it over the original
/// files pins those images.
pub fn images(images: &BTreeMap<String, String>) -> String {
    let mut out = String::from("services:\n");
    for (service, image) in images {
        let (service, image) = (quoted_if_needed(service), quoted_if_needed(image));
        write!(out, "  {service}:\n    image: {image}\n").expect("writing to a String cannot fail");
    }
    out
}

/// Serialises a tree to YAML, replacing the `image:` of each service in `images`.
pub fn to_yaml_with_images(mut tree: Node, images: &BTreeMap<String, String>) -> String {
    let Value::Map(map) = &mut tree.value else {
        return to_yaml(&tree);
    };
    let Some(Value::Map(services)) = map.get_mut("services").map(|node| &mut node.value) else {
        return to_yaml(&tree);
    };
    for (service, image) in images {
        if let Some(Value::Map(body)) = services.get_mut(service).map(|node| &mut node.value)
            && let Some(current) = body.get_mut("image")
        {
            *current = Node::text_at(current.span, image);
        }
    }
    to_yaml(&tree)
}

fn write_map(map: &Map, indent: usize, out: &mut String) {
    for entry in &map.entries {
        write!(out, "{:indent$}{}:", "", quoted_if_needed(&entry.key))
            .expect("writing to a String cannot fail");
        write_value(&entry.value, indent, out);
    }
}

fn write_list(items: &[Node], indent: usize, out: &mut String) {
    for item in items {
        write!(out, "{:indent$}-", "").expect("writing to a String cannot fail");
        match &item.value {
            // The first key of a mapping goes on the same line as the dash.
            Value::Map(map) if !map.entries.is_empty() => {
                let mut lines = String::new();
                write_map(map, indent + 2, &mut lines);
                out.push(' ');
                out.push_str(lines.trim_start());
            }
            _ => write_value(item, indent, out),
        }
    }
}

/// Writes the value after a key or dash. Scalars and empty collections stay on the same line, and other
/// collections are indented below it.
fn write_value(node: &Node, indent: usize, out: &mut String) {
    match &node.value {
        Value::Map(map) if !map.entries.is_empty() => {
            out.push('\n');
            write_map(map, indent + 2, out);
        }
        Value::List(items) if !items.is_empty() => {
            out.push('\n');
            write_list(items, indent + 2, out);
        }
        _ => {
            out.push(' ');
            write_inline(node, out);
            out.push('\n');
        }
    }
}

fn write_inline(node: &Node, out: &mut String) {
    match &node.value {
        Value::Map(_) => out.push_str("{}"),
        Value::List(_) => out.push_str("[]"),
        Value::Scalar(scalar) => out.push_str(&scalar_text(scalar)),
    }
}

fn scalar_text(scalar: &Scalar) -> String {
    if scalar.is_null() {
        return "null".to_owned();
    }
    let text = scalar.text.replace('$', "$$");
    // Keep single-line plain scalars unquoted.
    if scalar.style == QuoteStyle::Plain && !text.contains('\n') {
        text
    } else {
        quoted_if_needed(&text)
    }
}

/// Returns `text` unquoted if YAML can only parse it as that string, and double-quoted otherwise.
fn quoted_if_needed(text: &str) -> String {
    let is_safe_char =
        |c: char| c.is_ascii_alphanumeric() || matches!(c, '_' | '/' | '.' | '-' | '+' | '@' | '=');
    let has_safe_start = text.starts_with(|c: char| c.is_ascii_alphabetic() || matches!(c, '/' | '_'));
    let keywords = ["true", "false", "yes", "no", "on", "off", "null", "y", "n"];
    if has_safe_start
        && text.chars().all(is_safe_char)
        && !keywords.contains(&text.to_ascii_lowercase().as_str())
    {
        return text.to_owned();
    }
    let mut out = String::from("\"");
    for c in text.chars() {
        match c {
            '"' => out.push_str("\\\""),
            '\\' => out.push_str("\\\\"),
            '\n' => out.push_str("\\n"),
            '\t' => out.push_str("\\t"),
            '\r' => out.push_str("\\r"),
            c if c.is_control() || matches!(c, '\u{2028}' | '\u{2029}' | '\u{feff}') => {
                write!(out, "\\u{:04X}", u32::from(c)).expect("writing to a String cannot fail");
            }
            c => out.push(c),
        }
    }
    out.push('"');
    out
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::finding::Findings;
    use crate::load::interpolate::{UnsetPolicy, interpolate};
    use crate::yaml::parse::parse;

    fn read(text: &str) -> Node {
        let mut sources = Sources::default();
        let file = sources.add("x", text);
        let mut findings = Findings::default();
        let mut tree = parse(&sources, file, &mut findings).unwrap();
        interpolate(&mut tree, &|_| None, UnsetPolicy::Error, &mut findings);
        assert!(findings.sorted().is_empty(), "{text}\n{findings:?}");
        tree
    }

    /// Formats a tree's structure and text for comparison, ignoring quoting and source locations.
    fn canonical(node: &Node) -> String {
        match &node.value {
            Value::Scalar(scalar) if scalar.is_null() => "~".to_owned(),
            Value::Scalar(scalar) => format!("{:?}", scalar.text),
            Value::List(items) => format!("{:?}", items.iter().map(canonical).collect::<Vec<_>>()),
            Value::Map(map) => {
                format!(
                    "{:?}",
                    map.entries
                        .iter()
                        .map(|e| (e.key.clone(), canonical(&e.value)))
                        .collect::<Vec<_>>()
                )
            }
        }
    }

    #[test]
    fn output_is_compact_and_round_trips() {
        let tree =
            read("a: {b: [x, {c: 1, d: [e]}, []], \"y\": 'no', z: ~}\nm: |\n  two\n  lines $$x\np: 0440\n");
        let text = to_yaml(&tree);
        let expected = "\
a:
  b:
    - x
    - c: 1
      d:
        - e
    - []
  \"y\": \"no\"
  z: null
m: \"two\\nlines $$x\\n\"
p: 0440
";
        assert_eq!(text, expected);
        assert_eq!(canonical(&read(&text)), canonical(&tree));
    }

    #[test]
    fn quotes_a_leading_block_indicator() {
        assert_eq!(to_yaml(&read("a:\n  b: ${X:-|5}")), "a:\n  b: \"|5\"\n");
    }

    #[test]
    fn emits_pinned_images_as_override_or_in_place() {
        let pinned = BTreeMap::from([("web".to_owned(), "nginx:1@sha256:ab".to_owned())]);
        let override_file = "services:\n  web:\n    image: \"nginx:1@sha256:ab\"\n";
        assert_eq!(images(&pinned), override_file);
        let tree = read("services: {web: {image: nginx:1, tty: true}, db: {image: pg}}");
        let text = to_yaml_with_images(tree, &pinned);
        let expected =
            "services:\n  web:\n    image: \"nginx:1@sha256:ab\"\n    tty: true\n  db:\n    image: pg\n";
        assert_eq!(text, expected);
    }

    fn tree() -> impl Strategy<Value = Node> {
        let span = read("a").span;
        let leaf = "\\PC{0,12}".prop_map(move |text| Node::text_at(span, text));
        leaf.prop_recursive(4, 40, 4, move |inner| {
            let map =
                prop::collection::btree_map("\\PC{1,6}", inner.clone(), 1..4).prop_map(move |entries| {
                    let entry = |(key, value)| Entry { key, span, value };
                    Node::map_at(
                        span,
                        entries
                            .into_iter()
                            .filter(|(key, _)| key != "<<")
                            .map(entry)
                            .collect(),
                    )
                });
            prop_oneof![
                map,
                prop::collection::vec(inner, 0..4).prop_map(move |items| Node::list_at(span, items))
            ]
        })
    }

    proptest! {
        #[test]
        fn any_tree_round_trips(tree in tree()) {
            let keyed = Node::map_at(tree.span, vec![Entry { key: "k".into(), span: tree.span, value: tree.clone() }]);
            let text = to_yaml(&keyed);
            // Skip keys that contain `${`, which cause a warning when they are read back.
            if !text.contains("${") {
                prop_assert_eq!(canonical(&read(&text)), canonical(&keyed), "{}", text);
            }
        }
    }
}

//! Parses YAML into a tree with source locations, expanding aliases and merge keys. The parser does not
//! interpret Compose keys.
//!
//! It rejects tab indentation, duplicate keys and recursive aliases. Limits on depth and size protect against
//! alias bombs.

use std::collections::{BTreeMap, HashMap};

use saphyr_parser::{Event, Parser, ScalarStyle, Span, Tag as YamlTag};

use super::finding::{Finding, Findings};
use super::fragment;
use super::source::{FileId, Place, Sources};
use super::tree::{Entry, Map, Node, Scalar, Style, Tag, Value};
use super::{layout, yaml_help};

/// Maximum nesting depth after alias expansion.
pub const MAX_DEPTH: usize = 64;
/// Maximum number of values in one file after alias expansion.
pub const MAX_NODES: usize = 200_000;
/// Maximum number of documents in one file.
const MAX_DOCUMENTS: usize = 100;
/// Maximum size of the text in one file after alias expansion.
pub const MAX_TEXT_BYTES: usize = 16 * 1024 * 1024;

/// Parses a file that must contain exactly one document. Returns `None` if there is no usable tree. Errors
/// may be added to `findings` even if a tree is returned.
pub fn parse(sources: &Sources, file: FileId, findings: &mut Findings) -> Option<Node> {
    let mut documents = documents(sources, file, findings).into_iter();
    let first = documents.next()?;
    let Some(second) = documents.next() else {
        return Some(first);
    };
    findings.push(
        Finding::error(
            "",
            "a second YAML document begins here; this file must have only one",
        )
        .at(second.place),
    );
    None
}

/// Parses all non-empty documents of a file. Returns an empty list if the file is not valid YAML.
pub fn documents(sources: &Sources, file: FileId, findings: &mut Findings) -> Vec<Node> {
    let text = &sources.get(file).text;
    let built = yaml_help::unreadable(text, file)
        .map_or(Ok(()), Err)
        .and_then(|()| {
            let text = text.strip_prefix('\u{feff}').unwrap_or(text);
            build(text, Builder::new(file, BTreeMap::new())).or_else(|finding| match layout::indent(text) {
                // If both attempts fail, report the error on the later line, as Docker would.
                Some(indented) => {
                    build(&indented.text, Builder::new(file, indented.added)).map_err(|later| {
                        if line_of(&later) > line_of(&finding) {
                            later
                        } else {
                            finding
                        }
                    })
                }
                None => Err(finding),
            })
        });
    match built {
        Ok(builder) => {
            builder
                .repeated
                .into_iter()
                .for_each(|finding| findings.push(finding));
            builder.documents
        }
        Err(finding) => {
            findings.push(yaml_help::explain(finding, text));
            Vec::new()
        }
    }
}

fn build(text: &str, mut builder: Builder) -> Result<Builder, Finding> {
    let outcome = builder.run(text);
    let tab = yaml_help::tab_indentation(text, builder.file, &builder.multiline, &builder.added);
    match (outcome, tab) {
        (Err(finding), Some(tab)) if line_of(&tab) <= line_of(&finding) + 1 => Err(tab),
        (Err(finding), _) | (Ok(()), Some(finding)) => Err(finding),
        (Ok(()), None) if builder.documents.is_empty() => Err(yaml_help::empty(builder.file)),
        (Ok(()), None) => Ok(builder),
    }
}

/// Returns a finding's line number, or 0 if it has none. The YAML parser may report an error one line before
/// or after the offending line.
fn line_of(finding: &Finding) -> usize {
    finding.place.map_or(0, |place| place.line)
}

/// An anchored value, with the node count and depth that each alias of it adds.
struct Anchor {
    node: Node,
    nodes: usize,
    height: usize,
}

/// A list or mapping that is still being parsed.
struct Open {
    place: Place,
    anchor: usize,
    tag: Tag,
    inside: Inside,
    /// Number of values so far, including the collection itself.
    nodes: usize,
    /// Nesting depth so far, including the collection itself.
    height: usize,
}

enum Inside {
    List(Vec<Node>),
    Map {
        entries: Vec<Entry>,
        key: Option<(String, Place)>,
        seen: HashMap<String, Place>,
        merged: Vec<Node>,
    },
}

/// Builds trees from the YAML parser's events, and enforces the limits.
struct Builder {
    file: FileId,
    open: Vec<Open>,
    anchors: HashMap<usize, Anchor>,
    documents: Vec<Node>,
    nodes: usize,
    bytes: usize,
    /// The number of spaces that reindenting added, by line number. Used to map columns back to the original
    /// text.
    added: BTreeMap<usize, usize>,
    repeated: Vec<Finding>,
    /// First and last line of each block scalar and multi-line quoted scalar. Tabs on these lines are
    /// content, not indentation.
    multiline: Vec<(usize, usize)>,
}

impl Builder {
    fn new(file: FileId, added: BTreeMap<usize, usize>) -> Self {
        Self {
            file,
            open: Vec::new(),
            anchors: HashMap::new(),
            documents: Vec::new(),
            added,
            bytes: 0,
            nodes: 0,
            repeated: Vec::new(),
            multiline: Vec::new(),
        }
    }

    fn run(&mut self, text: &str) -> Result<(), Finding> {
        let mut parser = Parser::new_from_str(text);
        while let Some(event) = parser.next_event() {
            let (event, span) = event.map_err(|error| {
                let mark = error.marker();
                let place = self.place(mark.line(), mark.col(), 1);
                if error.info().contains("recursion limit") {
                    return too_deep(place);
                }
                Finding::error("", format!("not valid YAML: {}", error.info())).at(place)
            })?;
            self.on_event(event, span)?;
        }
        Ok(())
    }

    fn on_event(&mut self, event: Event<'_>, span: Span) -> Result<(), Finding> {
        let place = self.span_place(span);
        match event {
            Event::Nothing
            | Event::StreamStart
            | Event::StreamEnd
            | Event::DocumentStart(_)
            | Event::DocumentEnd => Ok(()),
            Event::SequenceStart(anchor, tag) => {
                self.start(place, anchor, tag.as_deref(), Inside::List(Vec::new()))
            }
            Event::MappingStart(anchor, tag) => {
                let inside = Inside::Map {
                    entries: Vec::new(),
                    key: None,
                    seen: HashMap::new(),
                    merged: Vec::new(),
                };
                self.start(place, anchor, tag.as_deref(), inside)
            }
            Event::SequenceEnd | Event::MappingEnd => self.end(),
            Event::Alias(id) => self.alias(id, place),
            Event::Scalar(text, style, anchor, tag) => {
                self.note_lines(style, span);
                self.count(1, text.len(), place)?;
                let node = scalar(place, text.into_owned(), style, tag.as_deref())?;
                self.finish(node, anchor, 1, 1)
            }
        }
    }

    fn note_lines(&mut self, style: ScalarStyle, span: Span) {
        let (first, last) = (span.start.line(), span.end.line());
        match style {
            ScalarStyle::Plain => {}
            // The span of a block scalar starts at its content, on the line after the `|` or `>`.
            ScalarStyle::Literal | ScalarStyle::Folded => {
                self.multiline.push((first.saturating_sub(1), last))
            }
            ScalarStyle::SingleQuoted | ScalarStyle::DoubleQuoted if last > first => {
                self.multiline.push((first, last));
            }
            ScalarStyle::SingleQuoted | ScalarStyle::DoubleQuoted => {}
        }
    }

    fn start(
        &mut self,
        place: Place,
        anchor: usize,
        tag: Option<&YamlTag>,
        inside: Inside,
    ) -> Result<(), Finding> {
        if self.open.len() >= MAX_DEPTH {
            return Err(too_deep(place));
        }
        self.count(1, 0, place)?;
        let tag = read_tag(place, tag)?.0;
        self.open.push(Open {
            place,
            anchor,
            tag,
            inside,
            nodes: 1,
            height: 1,
        });
        Ok(())
    }

    fn end(&mut self) -> Result<(), Finding> {
        let open = self.open.pop().expect("the parser closes only what it opened");
        let value = match open.inside {
            Inside::List(items) => Value::List(items),
            Inside::Map { entries, merged, .. } => {
                Value::Map(fragment::with_merge_keys(Map { entries }, merged))
            }
        };
        let node = Node {
            place: open.place,
            tag: open.tag,
            value,
        };
        self.finish(node, open.anchor, open.nodes, open.height)
    }

    fn alias(&mut self, id: usize, place: Place) -> Result<(), Finding> {
        let Some(anchor) = self.anchors.get(&id) else {
            return Err(Finding::error("", "this alias stands inside the value it repeats").at(place));
        };
        let (nodes, bytes, height) = (anchor.nodes, anchor.node.text_bytes(), anchor.height);
        if self.open.len() + height > MAX_DEPTH {
            return Err(too_deep(place));
        }
        // Check the limits before cloning the value.
        self.count(nodes, bytes, place)?;
        self.finish(self.anchors[&id].node.clone(), 0, nodes, height)
    }

    fn count(&mut self, nodes: usize, bytes: usize, place: Place) -> Result<(), Finding> {
        self.nodes += nodes;
        self.bytes += bytes;
        let excess = if self.nodes > MAX_NODES {
            format!("{MAX_NODES} values")
        } else if self.bytes > MAX_TEXT_BYTES {
            format!("{MAX_TEXT_BYTES} bytes")
        } else {
            return Ok(());
        };
        Err(Finding::error("", format!("more than {excess} once aliases are written out")).at(place))
    }

    /// Records the anchor of a completed value, if any, and adds the value to its parent collection.
    fn finish(&mut self, node: Node, anchor: usize, nodes: usize, height: usize) -> Result<(), Finding> {
        if anchor > 0 {
            // The stored copy also counts towards the limits, because nested anchors multiply the memory use.
            self.count(nodes, node.text_bytes(), node.place)?;
            self.anchors.insert(
                anchor,
                Anchor {
                    node: node.clone(),
                    nodes,
                    height,
                },
            );
        }
        let repeated = self.repeated.len();
        self.put(node, nodes, height)?;
        if let Some(finding) = self.repeated.get(repeated) {
            let path = self.path(&finding.key);
            self.repeated[repeated].key = path;
        }
        Ok(())
    }

    /// Returns the full path of a key in the mapping that is being parsed.
    fn path(&self, key: &str) -> String {
        let mut path = String::new();
        for open in self.open.iter().rev().skip(1).rev() {
            match &open.inside {
                Inside::List(items) => path.push_str(&format!("[{}]", items.len())),
                Inside::Map { key, .. } => {
                    let key = key.as_ref().map_or("", |(key, _)| key);
                    path.push_str(&format!(".{key}"));
                }
            }
        }
        format!("{path}.{key}").trim_start_matches('.').to_owned()
    }

    fn put(&mut self, node: Node, nodes: usize, height: usize) -> Result<(), Finding> {
        let Some(open) = self.open.last_mut() else {
            if self.documents.len() >= MAX_DOCUMENTS {
                return Err(
                    Finding::error("", format!("more than {MAX_DOCUMENTS} YAML documents")).at(node.place),
                );
            }
            self.documents.extend((!node.is_null()).then_some(node));
            return Ok(());
        };
        open.nodes += nodes;
        open.height = open.height.max(height + 1);
        match &mut open.inside {
            Inside::List(items) => items.push(node),
            Inside::Map {
                entries,
                key,
                seen,
                merged,
            } => match key.take() {
                None => *key = Some(key_text(node)?),
                Some((text, _)) if text == fragment::MERGE_KEY => {
                    merged.extend(fragment::merge_values(node)?);
                }
                Some((text, at)) => match seen.insert(text.clone(), at) {
                    None => entries.push(Entry {
                        key: text,
                        place: at,
                        value: node,
                    }),
                    Some(first) => self.repeated.push(
                        Finding::error(
                            text.clone(),
                            format!("the key {text:?} is given twice in one mapping"),
                        )
                        .at(at)
                        .and(first, "first given here"),
                    ),
                },
            },
        }
        Ok(())
    }

    fn span_place(&self, span: Span) -> Place {
        let width = if span.start.line() == span.end.line() {
            span.end.col().saturating_sub(span.start.col())
        } else {
            1
        };
        self.place(span.start.line(), span.start.col(), width)
    }

    fn place(&self, line: usize, column: usize, width: usize) -> Place {
        Place {
            file: self.file,
            line: line.max(1),
            column: column.saturating_sub(self.added.get(&line).copied().unwrap_or(0)) + 1,
            width: width.max(1),
        }
    }
}

fn too_deep(place: Place) -> Finding {
    Finding::error("", format!("nested more than {MAX_DEPTH} levels deep")).at(place)
}

fn key_text(node: Node) -> Result<(String, Place), Finding> {
    match node.value {
        Value::Scalar(scalar) if !scalar.is_null() => Ok((scalar.text, node.place)),
        Value::Scalar(_) => Err(Finding::error("", "a key is missing before the colon").at(node.place)),
        Value::List(_) | Value::Map(_) => {
            Err(Finding::error("", "a key must be a single value, not a list or a mapping").at(node.place))
        }
    }
}

fn scalar(place: Place, text: String, style: ScalarStyle, tag: Option<&YamlTag>) -> Result<Node, Finding> {
    let (tag, forced) = read_tag(place, tag)?;
    let style = match (style, forced) {
        (_, Some(style)) => style,
        (ScalarStyle::Plain, None) => Style::Plain,
        (_, None) => Style::Text,
    };
    Ok(Node {
        place,
        tag,
        value: Value::Scalar(Scalar {
            text,
            style,
            template: None,
        }),
    })
}

/// Interprets a YAML tag as a merge tag (`!reset` or `!override`) or as a forced scalar style.
fn read_tag(place: Place, tag: Option<&YamlTag>) -> Result<(Tag, Option<Style>), Finding> {
    let Some(tag) = tag else {
        return Ok((Tag::None, None));
    };
    if tag.is_yaml_core_schema() {
        let style = if tag.suffix == "str" {
            Some(Style::Text)
        } else {
            None
        };
        return Ok((Tag::None, style));
    }
    match tag.suffix.as_str() {
        "reset" => Ok((Tag::Reset, None)),
        "override" => Ok((Tag::Override, None)),
        "" => Ok((Tag::None, Some(Style::Text))),
        other => {
            let message = format!("unknown tag !{other}; Compose knows !reset and !override");
            Err(Finding::error("", message).at(place))
        }
    }
}

#[cfg(test)]
#[path = "parse_test.rs"]
mod tests;

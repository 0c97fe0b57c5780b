//! Parses YAML into a tree with source locations, expanding aliases and merge keys. The parser does not
//! interpret Compose keys.
//!
//! It rejects tab indentation, duplicate keys and recursive aliases. Limits on depth and size protect against
//! alias bombs.

use std::collections::{BTreeMap, HashMap};

use saphyr_parser::{Event, Parser, ScalarStyle, Span, Tag as YamlTag};

use super::tree::{Entry, Map, MergeTag, Node, QuoteStyle, Scalar, Value};
use super::{hints, merge_key, reindent};
use crate::finding::{Finding, Findings};
use crate::source::{FileId, SourceSpan, Sources};

/// Maximum nesting depth after alias expansion.
pub const MAX_DEPTH: usize = 64;
/// Maximum number of values in one file after alias expansion.
pub const MAX_NODES: usize = 200_000;
/// Maximum number of documents in one file.
const MAX_DOCUMENTS: usize = 100;
/// Maximum size of the text in one file after alias expansion.
pub const MAX_TEXT_BYTES: usize = 16 * 1024 * 1024;
/// The parser's anchor id for a value without an anchor.
const NO_ANCHOR: usize = 0;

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
        .at(second.span),
    );
    None
}

/// Parses all non-empty documents of a file. Returns an empty list if the file is not valid YAML.
pub fn documents(sources: &Sources, file: FileId, findings: &mut Findings) -> Vec<Node> {
    let text = &sources.get(file).text;
    let built = match hints::check_input(text, file) {
        Some(finding) => Err(finding),
        None => build_or_reindent(text.strip_prefix('\u{feff}').unwrap_or(text), file),
    };
    match built {
        Ok(builder) => {
            builder
                .duplicate_keys
                .into_iter()
                .for_each(|finding| findings.push(finding));
            builder.documents
        }
        Err(finding) => {
            findings.push(hints::add_hint(finding, text));
            Vec::new()
        }
    }
}

/// Parses `text`. If that fails, retries with the indentation that YAML requires and Docker does not.
fn build_or_reindent(text: &str, file: FileId) -> Result<TreeBuilder, Finding> {
    let first_error = match build(text, TreeBuilder::new(file, BTreeMap::new())) {
        Ok(builder) => return Ok(builder),
        Err(finding) => finding,
    };
    let Some(indented) = reindent::indent(text) else {
        return Err(first_error);
    };
    // If both attempts fail, report the error on the later line, as Docker would.
    match build(&indented.text, TreeBuilder::new(file, indented.added)) {
        Err(retry_error) if line_of(&retry_error) <= line_of(&first_error) => Err(first_error),
        result => result,
    }
}

/// Parses `text` and checks it for tab indentation. A tab error replaces a parser error unless it is more
/// than one line later, because the tab is the likely cause.
fn build(text: &str, mut builder: TreeBuilder) -> Result<TreeBuilder, Finding> {
    let result = builder.run(text);
    let tab = hints::check_tab_indentation(text, builder.file, &builder.multiline, &builder.added_indent);
    match (result, tab) {
        (Err(finding), Some(tab)) if line_of(&tab) <= line_of(&finding) + 1 => Err(tab),
        (Err(finding), _) | (Ok(()), Some(finding)) => Err(finding),
        (Ok(()), None) if builder.documents.is_empty() => Err(hints::empty_file_error(builder.file)),
        (Ok(()), None) => Ok(builder),
    }
}

/// Returns a finding's line number, or 0 if it has none. The YAML parser may report an error one line before
/// or after the offending line.
fn line_of(finding: &Finding) -> usize {
    finding.span.map_or(0, |span| span.line)
}

/// An anchored value, with the node count and depth that each alias of it adds.
struct Anchor {
    node: Node,
    nodes: usize,
    height: usize,
}

/// A list or mapping that is still being parsed.
struct OpenCollection {
    span: SourceSpan,
    /// The parser's anchor id, or `NO_ANCHOR`.
    anchor: usize,
    tag: MergeTag,
    contents: CollectionContents,
    /// Number of values so far, including the collection itself.
    nodes: usize,
    /// Nesting depth so far, including the collection itself.
    height: usize,
}

enum CollectionContents {
    List(Vec<Node>),
    Map {
        entries: Vec<Entry>,
        /// The key whose value comes next. `None` while a key is expected.
        key: Option<(String, SourceSpan)>,
        /// The location of each key so far, for reporting duplicates.
        seen: HashMap<String, SourceSpan>,
        /// The mappings named by `<<:`. They are merged in when the mapping ends.
        merged: Vec<Node>,
    },
}

/// Builds trees from the YAML parser's events, and enforces the limits.
struct TreeBuilder {
    file: FileId,
    /// The stack of unfinished collections, outermost first.
    open: Vec<OpenCollection>,
    anchors: HashMap<usize, Anchor>,
    documents: Vec<Node>,
    /// Number of values so far, checked against `MAX_NODES`.
    nodes: usize,
    /// Size of the text so far, checked against `MAX_TEXT_BYTES`.
    bytes: usize,
    /// The number of spaces that reindenting added, by line number. Used to map columns back to the original
    /// text.
    added_indent: BTreeMap<usize, usize>,
    duplicate_keys: Vec<Finding>,
    /// First and last line of each block scalar and multi-line quoted scalar. Tabs on these lines are
    /// content, not indentation.
    multiline: Vec<(usize, usize)>,
}

impl TreeBuilder {
    fn new(file: FileId, added_indent: BTreeMap<usize, usize>) -> Self {
        Self {
            file,
            open: Vec::new(),
            anchors: HashMap::new(),
            documents: Vec::new(),
            added_indent,
            bytes: 0,
            nodes: 0,
            duplicate_keys: Vec::new(),
            multiline: Vec::new(),
        }
    }

    /// Feeds all parser events for `text` to the builder. Stops at the first error.
    fn run(&mut self, text: &str) -> Result<(), Finding> {
        let mut parser = Parser::new_from_str(text);
        while let Some(event) = parser.next_event() {
            let (event, yaml_span) = event.map_err(|error| {
                let mark = error.marker();
                let span = self.span(mark.line(), mark.col(), 1);
                if error.info().contains("recursion limit") {
                    return too_deep(span);
                }
                Finding::error("", format!("not valid YAML: {}", error.info())).at(span)
            })?;
            self.on_event(event, yaml_span)?;
        }
        Ok(())
    }

    fn on_event(&mut self, event: Event<'_>, yaml_span: Span) -> Result<(), Finding> {
        let span = self.convert_span(yaml_span);
        match event {
            Event::Nothing
            | Event::StreamStart
            | Event::StreamEnd
            | Event::DocumentStart(_)
            | Event::DocumentEnd => Ok(()),
            Event::SequenceStart(anchor, tag) => {
                self.start(span, anchor, tag.as_deref(), CollectionContents::List(Vec::new()))
            }
            Event::MappingStart(anchor, tag) => {
                let contents = CollectionContents::Map {
                    entries: Vec::new(),
                    key: None,
                    seen: HashMap::new(),
                    merged: Vec::new(),
                };
                self.start(span, anchor, tag.as_deref(), contents)
            }
            Event::SequenceEnd | Event::MappingEnd => self.end(),
            Event::Alias(id) => self.alias(id, span),
            Event::Scalar(text, style, anchor, tag) => {
                self.record_multiline(style, yaml_span);
                self.charge_limits(1, text.len(), span)?;
                let node = scalar(span, text.into_owned(), style, tag.as_deref())?;
                self.finish(node, anchor, 1, 1)
            }
        }
    }

    fn record_multiline(&mut self, style: ScalarStyle, yaml_span: Span) {
        let (first, last) = (yaml_span.start.line(), yaml_span.end.line());
        match style {
            ScalarStyle::Plain => {}
            ScalarStyle::Literal | ScalarStyle::Folded => self.multiline.push((first, last)),
            ScalarStyle::SingleQuoted | ScalarStyle::DoubleQuoted if last > first => {
                self.multiline.push((first, last));
            }
            ScalarStyle::SingleQuoted | ScalarStyle::DoubleQuoted => {}
        }
    }

    /// Opens a list or mapping.
    fn start(
        &mut self,
        span: SourceSpan,
        anchor: usize,
        tag: Option<&YamlTag>,
        contents: CollectionContents,
    ) -> Result<(), Finding> {
        if self.open.len() >= MAX_DEPTH {
            return Err(too_deep(span));
        }
        self.charge_limits(1, 0, span)?;
        let (tag, _) = parse_tag(span, tag)?;
        self.open.push(OpenCollection {
            span,
            anchor,
            tag,
            contents,
            nodes: 1,
            height: 1,
        });
        Ok(())
    }

    /// Closes the innermost collection and applies its merge keys.
    fn end(&mut self) -> Result<(), Finding> {
        let open = self
            .open
            .pop()
            .expect("every end event has a matching start event");
        let value = match open.contents {
            CollectionContents::List(items) => Value::List(items),
            CollectionContents::Map { entries, merged, .. } => {
                Value::Map(merge_key::with_merge_keys(Map { entries }, merged))
            }
        };
        let node = Node {
            span: open.span,
            tag: open.tag,
            value,
        };
        self.finish(node, open.anchor, open.nodes, open.height)
    }

    /// Expands an alias into a copy of the anchored value.
    fn alias(&mut self, id: usize, span: SourceSpan) -> Result<(), Finding> {
        let Some(anchor) = self.anchors.get(&id) else {
            return Err(Finding::error("", "recursive alias: it is inside the value it refers to").at(span));
        };
        let (nodes, bytes, height) = (anchor.nodes, anchor.node.text_bytes(), anchor.height);
        if self.open.len() + height > MAX_DEPTH {
            return Err(too_deep(span));
        }
        // Check the limits before cloning the value.
        self.charge_limits(nodes, bytes, span)?;
        self.finish(self.anchors[&id].node.clone(), NO_ANCHOR, nodes, height)
    }

    /// Adds to the running totals, and fails if either exceeds its limit.
    fn charge_limits(&mut self, nodes: usize, bytes: usize, span: SourceSpan) -> Result<(), Finding> {
        self.nodes += nodes;
        self.bytes += bytes;
        let excess = if self.nodes > MAX_NODES {
            format!("{MAX_NODES} values")
        } else if self.bytes > MAX_TEXT_BYTES {
            format!("{MAX_TEXT_BYTES} bytes")
        } else {
            return Ok(());
        };
        Err(Finding::error("", format!("more than {excess} after expanding aliases")).at(span))
    }

    /// Records the anchor of a completed value, if any, and adds the value to its parent collection. `nodes`
    /// and `height` are the size and the nesting depth of the value.
    fn finish(&mut self, node: Node, anchor: usize, nodes: usize, height: usize) -> Result<(), Finding> {
        if anchor != NO_ANCHOR {
            // The stored copy also counts towards the limits, because nested anchors multiply the memory use.
            self.charge_limits(nodes, node.text_bytes(), node.span)?;
            self.anchors.insert(
                anchor,
                Anchor {
                    node: node.clone(),
                    nodes,
                    height,
                },
            );
        }
        let previous_count = self.duplicate_keys.len();
        self.add_to_parent(node, nodes, height)?;
        // If that found a duplicate key, replace the bare key in the finding with its full path.
        if let Some(finding) = self.duplicate_keys.get(previous_count) {
            let path = self.path(&finding.key);
            self.duplicate_keys[previous_count].key = path;
        }
        Ok(())
    }

    /// Returns the full path of a key in the mapping that is being parsed.
    fn path(&self, key: &str) -> String {
        let mut path = String::new();
        // Every open collection except the innermost, which is the mapping itself.
        for open in self.open.iter().rev().skip(1).rev() {
            match &open.contents {
                CollectionContents::List(items) => path.push_str(&format!("[{}]", items.len())),
                CollectionContents::Map { key, .. } => {
                    let key = key.as_ref().map_or("", |(key, _)| key);
                    path.push_str(&format!(".{key}"));
                }
            }
        }
        format!("{path}.{key}").trim_start_matches('.').to_owned()
    }

    /// Adds a value to the innermost open collection, or as a document if none is open. In a mapping, values
    /// alternate between a key and its value.
    fn add_to_parent(&mut self, node: Node, nodes: usize, height: usize) -> Result<(), Finding> {
        let Some(open) = self.open.last_mut() else {
            if self.documents.len() >= MAX_DOCUMENTS {
                return Err(
                    Finding::error("", format!("more than {MAX_DOCUMENTS} YAML documents")).at(node.span),
                );
            }
            if !node.is_null() {
                self.documents.push(node);
            }
            return Ok(());
        };
        open.nodes += nodes;
        open.height = open.height.max(height + 1);
        match &mut open.contents {
            CollectionContents::List(items) => items.push(node),
            CollectionContents::Map {
                entries,
                key,
                seen,
                merged,
            } => match key.take() {
                None => *key = Some(key_text(node)?),
                Some((text, _)) if text == merge_key::MERGE_KEY => {
                    merged.extend(merge_key::merge_values(node)?);
                }
                Some((text, key_span)) => match seen.insert(text.clone(), key_span) {
                    None => entries.push(Entry {
                        key: text,
                        span: key_span,
                        value: node,
                    }),
                    Some(first) => self.duplicate_keys.push(
                        Finding::error(
                            text.clone(),
                            format!("the key {text:?} is given twice in one mapping"),
                        )
                        .at(key_span)
                        .with_related(first, "first given here"),
                    ),
                },
            },
        }
        Ok(())
    }

    fn convert_span(&self, yaml_span: Span) -> SourceSpan {
        let width = if yaml_span.start.line() == yaml_span.end.line() {
            yaml_span.end.col().saturating_sub(yaml_span.start.col())
        } else {
            1
        };
        self.span(yaml_span.start.line(), yaml_span.start.col(), width)
    }

    /// Builds a span in the original text from the parser's position, whose column is zero-based and includes
    /// any added indentation.
    fn span(&self, line: usize, column: usize, width: usize) -> SourceSpan {
        SourceSpan {
            file: self.file,
            line: line.max(1),
            column: column.saturating_sub(self.added_indent.get(&line).copied().unwrap_or(0)) + 1,
            width: width.max(1),
        }
    }
}

fn too_deep(span: SourceSpan) -> Finding {
    Finding::error("", format!("nested more than {MAX_DEPTH} levels deep")).at(span)
}

fn key_text(node: Node) -> Result<(String, SourceSpan), Finding> {
    match node.value {
        Value::Scalar(scalar) if !scalar.is_null() => Ok((scalar.text, node.span)),
        Value::Scalar(_) => Err(Finding::error("", "a key is missing before the colon").at(node.span)),
        Value::List(_) | Value::Map(_) => {
            Err(Finding::error("", "a key must be a single value, not a list or a mapping").at(node.span))
        }
    }
}

fn scalar(
    span: SourceSpan,
    text: String,
    style: ScalarStyle,
    tag: Option<&YamlTag>,
) -> Result<Node, Finding> {
    let (tag, forced) = parse_tag(span, tag)?;
    let style = match (style, forced) {
        (_, Some(style)) => style,
        (ScalarStyle::Plain, None) => QuoteStyle::Plain,
        (_, None) => QuoteStyle::Text,
    };
    Ok(Node {
        span,
        tag,
        value: Value::Scalar(Scalar {
            text,
            style,
            template: None,
        }),
    })
}

/// Interprets a YAML tag as a merge tag (`!reset` or `!override`) or as a forced scalar style.
fn parse_tag(span: SourceSpan, tag: Option<&YamlTag>) -> Result<(MergeTag, Option<QuoteStyle>), Finding> {
    let Some(tag) = tag else {
        return Ok((MergeTag::None, None));
    };
    if tag.is_yaml_core_schema() {
        let style = if tag.suffix == "str" {
            Some(QuoteStyle::Text)
        } else {
            None
        };
        return Ok((MergeTag::None, style));
    }
    match tag.suffix.as_str() {
        "reset" => Ok((MergeTag::Reset, None)),
        "override" => Ok((MergeTag::Override, None)),
        // A bare `!` marks a string.
        "" => Ok((MergeTag::None, Some(QuoteStyle::Text))),
        other => {
            let message = format!("unknown tag !{other}; Compose supports !reset and !override");
            Err(Finding::error("", message).at(span))
        }
    }
}

#[cfg(test)]
mod tests;

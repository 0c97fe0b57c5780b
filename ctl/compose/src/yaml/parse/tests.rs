//! Tests of YAML parsing: source locations, merge keys, tags, error messages and limits.

use proptest::prelude::*;

use super::*;
use crate::source::MAX_FILE_BYTES;

/// Parses a file. Returns its tree, and its diagnostics as `LOCATION: MESSAGE`.
fn read(text: &str) -> (Option<Node>, Vec<String>) {
    let mut sources = Sources::default();
    let file = sources.add("c.yml", text);
    let mut findings = Findings::default();
    let tree = parse(&sources, file, &mut findings);
    let messages = findings
        .sorted()
        .iter()
        .map(|finding| {
            format!(
                "{}: {}",
                finding
                    .span
                    .map(|span| sources.location(span))
                    .unwrap_or_default(),
                finding.message
            )
        })
        .collect();
    (tree, messages)
}

/// Returns the diagnostic for a file, and asserts that there is exactly one.
fn only_error(text: &str) -> String {
    let (_, messages) = read(text);
    assert_eq!(messages.len(), 1, "{messages:?}");
    messages[0].clone()
}

fn node_at<'a>(tree: &'a Node, path: &[&str]) -> &'a Node {
    path.iter()
        .fold(tree, |node, key| node.as_map().unwrap().get(key).unwrap())
}

#[test]
fn columns_count_characters() {
    let (tree, messages) = read("ä: {b: \"ü\", c: 0644}\nweb:\n  image: nginx # x\n");
    assert!(messages.is_empty());
    let tree = tree.unwrap();
    let span = node_at(&tree, &["ä", "c"]).span;
    assert_eq!((span.line, span.column, span.width), (1, 16, 4));
    let entry = node_at(&tree, &["web"]).as_map().unwrap().entry("image").unwrap();
    assert_eq!((entry.span.line, entry.span.column, entry.span.width), (3, 3, 5));
    assert_eq!((entry.value.span.column, entry.value.span.width), (10, 5));
}

#[test]
fn scalars_keep_their_original_text() {
    let (tree, _) = read("a: 0644\nb: '0644'\nc: 1.10\nd: ~\ne: !!str null\nf: \"\"\ng:\n");
    let tree = tree.unwrap();
    let text = |key: &str| match &node_at(&tree, &[key]).value {
        Value::Scalar(scalar) => (scalar.text.clone(), scalar.is_null()),
        other => panic!("{other:?}"),
    };
    assert_eq!(text("a"), ("0644".into(), false));
    assert_eq!(text("c"), ("1.10".into(), false));
    assert!(text("d").1 && text("g").1);
    assert_eq!(text("e"), ("null".into(), false));
    assert_eq!(text("f"), (String::new(), false));
}

#[test]
fn merge_keys_add_only_missing_keys() {
    let text = "a: &a {x: 1, y: 1}\nb: &b {y: 2, z: 2}\nc:\n  <<: [*a, *b]\n  x: 3\nd:\n  <<: *b\n";
    let (tree, messages) = read(text);
    assert!(messages.is_empty(), "{messages:?}");
    let tree = tree.unwrap();
    let text = |path: &[&str]| node_at(&tree, path).as_scalar().unwrap().text.clone();
    assert_eq!(text(&["c", "x"]), "3");
    assert_eq!(text(&["c", "y"]), "1");
    assert_eq!(text(&["c", "z"]), "2");
    assert_eq!(text(&["d", "y"]), "2");
    assert!(node_at(&tree, &["c"]).as_map().unwrap().get("<<").is_none());
}

#[test]
fn merge_key_requires_mappings() {
    assert!(only_error("a: &a [1]\nb:\n  <<: *a\n").contains("<<: takes a mapping"));
}

#[test]
fn accepts_merge_tags_and_rejects_unknown_tags() {
    let (tree, _) = read("a: !reset null\nb: !override [x]\nc: !override {d: 1}\n");
    let tree = tree.unwrap();
    assert_eq!(node_at(&tree, &["a"]).tag, MergeTag::Reset);
    assert_eq!(node_at(&tree, &["b"]).tag, MergeTag::Override);
    assert_eq!(node_at(&tree, &["c"]).tag, MergeTag::Override);
    assert!(only_error("a: !rest null\n").contains("unknown tag !rest"));
}

#[test]
fn duplicate_key_reports_both_locations() {
    let mut sources = Sources::default();
    let file = sources.add("c.yml", "web:\n  image: a\n  image: b\n");
    let mut findings = Findings::default();
    assert!(parse(&sources, file, &mut findings).is_some());
    let finding = findings.sorted()[0].clone();
    assert_eq!(finding.span.map(|span| (span.line, span.column)), Some((3, 3)));
    assert_eq!(finding.related[0].0.line, 2);
}

#[test]
fn parse_rejects_a_second_document() {
    assert!(only_error("a: 1\n---\nb: 2\n").starts_with("c.yml:3:1: a second YAML document"));
    let (tree, messages) = read("---\na: 1\n");
    assert!(tree.is_some() && messages.is_empty());
}

#[test]
fn rejects_tabs_only_as_indentation() {
    assert_eq!(
        only_error("a:\n\tb: 1\n"),
        "c.yml:2:1: tab used for indentation; YAML requires spaces"
    );
    assert!(only_error("a:\n  b: 1\n  \tc: 2\n").starts_with("c.yml:3:3: tab"));
    assert!(only_error("a:\n\tb: |\n  x\n").starts_with("c.yml:2:1: tab"));
    let (tree, messages) = read("a: |\n  all:\n  \techo\nb: \"x\n \ty\"\n# c\n\t# d\nc: 1\n");
    assert!(messages.is_empty(), "{messages:?}");
    assert_eq!(
        node_at(&tree.unwrap(), &["a"]).as_scalar().unwrap().text,
        "all:\n\techo\n"
    );
}

#[test]
fn rejects_recursive_aliases() {
    assert!(only_error("a: &x [1, *x]\n").starts_with("c.yml:1:11: recursive alias"));
    assert!(only_error("a: *nope\n").contains("not valid YAML"));
}

#[test]
fn suggests_a_missing_space_after_a_colon() {
    let message = only_error("services:\n  web:\n    image:nginx\n    ports: [80]\n");
    assert!(message.contains("add a space after \"image:\""), "{message}");
}

#[test]
fn suggests_quotes_for_a_variable_in_a_flow_list() {
    let message = only_error("a: [x, B=${X:-2}]\n");
    assert!(message.contains("needs quotes"), "{message}");
    let (_, messages) = read("a: [x, \"B=${X:-2}\"]\n");
    assert!(messages.is_empty());
}

#[test]
fn enforces_limits() {
    // Deep nesting in the text.
    let deep = "[".repeat(100_000);
    let message = only_error(&deep);
    assert!(message.contains("levels deep"), "{message}");
    // An alias bomb that would expand to 9^9 values.
    let mut bomb = String::from("a0: &a0 [x, x, x, x, x, x, x, x, x]\n");
    for level in 1..9 {
        let refs = vec![format!("*a{}", level - 1); 9].join(", ");
        bomb.push_str(&format!("a{level}: &a{level} [{refs}]\n"));
    }
    assert!(only_error(&bomb).contains("after expanding aliases"));
    // Nesting through aliases: each adds one level, and the limit is 64.
    let chain: String = (1..80)
        .map(|n| format!("a{n}: &a{n} [*a{}]\n", n - 1))
        .collect::<Vec<_>>()
        .concat();
    assert!(only_error(&format!("a0: &a0 x\n{chain}")).contains("levels deep"));
    // Oversized, empty and binary files.
    assert!(only_error(&" ".repeat(MAX_FILE_BYTES + 1)).contains("the limit is"));
    assert!(only_error("").contains("empty"));
    assert!(only_error("# only a comment\n").contains("empty"));
    assert!(only_error("---\n").contains("the file is empty"));
    assert!(only_error("a: \u{0}\n").contains("U+0000"));
}

#[test]
fn keys_must_be_scalars() {
    assert!(only_error("[a]: 1\n").contains("single value"));
    assert!(only_error("? {a: 1}\n: 1\n").contains("single value"));
    assert!(only_error(": 1\n").contains("key is missing"));
}

proptest! {
    #[test]
    fn arbitrary_text_never_panics(text in "\\PC{0,200}") {
        read(&text);
    }

    #[test]
    fn random_yaml_tokens_never_panic(
        parts in prop::collection::vec(
            prop::sample::select(vec![
                "a", ":", " ", "\n", "- ", "  ", "[", "]", "{", "}", "&x ", "*x", "!reset ", "<<", "|", ">", "\"", "'",
                "#", "?", ",", "---", "...", "%", "\t", "~", "!!str ", "é", "\r\n", "@", "`", "\\", "|-", "0x1",
            ]),
            0..60,
        )
    ) {
        read(&parts.concat());
    }

    #[test]
    fn spans_cover_their_keys(keys in prop::collection::btree_set("[a-z]{1,6}", 1..8)) {
        let text: String = keys.iter().map(|key| format!("{key}: [{key}, {{x: {key}}}]\n")).collect();
        let (tree, _) = read(&text);
        let lines: Vec<&str> = text.lines().collect();
        for entry in &tree.unwrap().as_map().unwrap().entries {
            let line = lines[entry.span.line - 1];
            prop_assert_eq!(&line[entry.span.column - 1..][..entry.span.width], entry.key.as_str());
        }
    }
}

#[test]
fn indentation_is_free_inside_brackets_and_quotes() {
    // Docker accepts each of these spellings of `[x, y z]`. The quote and bracket in block scalar `c` are
    // text, and must not be mistaken for the start of another such value.
    let expected = read("a:\n  b: [x, y z]\n  c: |\n    it's [\n  d: 1\n").0.unwrap();
    for list in [
        "[\n    x,\n    y z\n  ]",
        "[\n  x, # it's ]\n  \"y z\"\n]",
        "&l [\n\tx,\n\t'y\nz'\n\t]",
        "\n    [x,\ny z]",
    ] {
        let (tree, messages) = read(&format!("a:\n  b: {list}\n  c: |\n    it's [\n  d: 1\n"));
        assert!(
            tree.is_some_and(|tree| tree.is_equivalent(&expected)),
            "{list}: {messages:?}"
        );
    }
    let quoted = read("a:\n  - \"x\n  y\"\n").0.unwrap();
    assert!(quoted.is_equivalent(&read("a: [\"x y\"]\n").0.unwrap()));
    // Columns refer to the original text, although the parser works on a reindented copy.
    let tree = read("a:\n  b: [\n x\n  ]\n").0.unwrap();
    assert_eq!(node_at(&tree, &["a", "b"]).as_list().unwrap()[0].span.column, 2);
}

#[test]
fn limits_the_bytes_of_expanded_aliases() {
    // `c` would expand to 100 * 100 copies of 500 kB, but to only about 10,000 values.
    let hundred = |alias: &str| vec![alias; 100].join(",");
    let text = format!(
        "a: &a \"{}\"\nb: &b [{}]\nc: [{}]\n",
        "x".repeat(500_000),
        hundred("*a"),
        hundred("*b")
    );
    assert!(only_error(&text).contains("bytes after expanding aliases"));
}

//! Tests of the environment file parsers.

use proptest::prelude::*;

use super::*;

/// The caller's environment. It has only `HOME=/root`.
fn lookup(name: &str) -> Option<String> {
    (name == "HOME").then(|| "/root".to_owned())
}

/// Parses a file. Returns its names and values, and its diagnostics as `LOCATION: MESSAGE`.
fn read(text: &str) -> (Vec<(String, Option<String>)>, Vec<String>) {
    let mut sources = Sources::default();
    let file = sources.add(".env", text);
    let mut findings = Findings::default();
    let list = parse(&sources, file, &lookup, &mut findings);
    let sorted = findings.sorted();
    let messages = sorted
        .iter()
        .map(|f| format!("{}: {}", sources.location(f.span.unwrap()), f.message))
        .collect();
    (list.into_iter().map(|v| (v.name, v.value)).collect(), messages)
}

/// Returns the value of the last entry, and asserts that there are no diagnostics.
fn value(line: &str) -> String {
    let (list, messages) = read(line);
    assert!(messages.is_empty(), "{messages:?}");
    list.last().unwrap().1.clone().unwrap()
}

#[test]
fn strips_quotes_comments_and_whitespace() {
    let cases = [
        ("A=1", "1"),
        ("A = 1  ", "1"),
        ("export A=1", "1"),
        ("A: yaml", "yaml"),
        ("A=x # comment", "x"),
        ("A=x#no comment", "x#no comment"),
        ("A=#x", "#x"),
        ("A= # nothing", ""),
        ("A=", ""),
        ("A=\"quoted # kept\" # comment", "quoted # kept"),
        ("A='single $HOME'", "single $HOME"),
        ("A='it\\'s'", "it's"),
        ("A='\\n'", "\\n"),
        ("A=\"a\\nb\\t\\\"c\\\" \\$HOME\"", "a\nb\t\"c\" $HOME"),
        ("A=\"two\nlines\"", "two\nlines"),
        // Unknown escapes are kept. `\0101` is octal for `A`, but `\0` and `\09` lack three octal digits.
        (r#"A="^\d+\.\w$""#, r"^\d+\.\w$"),
        (r#"A="a\\b\'c\0101\0\09\v""#, "a\\b\\'cA\\0\\09\u{b}"),
        ("A=1\r\n", "1"),
        ("\u{feff}A=1", "1"),
    ];
    for (text, expected) in cases {
        assert_eq!(value(text), expected, "{text:?}");
    }
}

#[test]
fn caller_variables_override_earlier_lines() {
    assert_eq!(value("B=1\nA=${B}-$HOME-${NOPE:-d}"), "1-/root-d");
    assert_eq!(value("HOME=/mine\nA=$HOME"), "/root");
}

#[test]
fn bare_name_has_no_value() {
    let (list, messages) = read("A\nB # c\n");
    assert!(messages.is_empty());
    assert_eq!(list, [("A".into(), None), ("B".into(), None)]);
}

#[test]
fn reports_error_locations_and_continues() {
    let (list, messages) = read("A B=1\nC=\"x\" y\nD=${NOPE}\nE=2\nF='open\n");
    assert_eq!(
        list,
        [("D".into(), Some(String::new())), ("E".into(), Some("2".into()))]
    );
    assert_eq!(
        messages[0],
        ".env:1:3: unexpected 'B' in the name of a variable; expected NAME=value"
    );
    assert!(messages[1].starts_with(".env:2:7: unexpected 'y'"));
    assert!(messages[2].starts_with(".env:3:1: variable NOPE"));
    assert!(messages[3].starts_with(".env:5:3: this quote"));
}

#[test]
fn names_the_limit_that_a_value_exceeds() {
    let large = format!("A={}\nB=$A$A", "x".repeat(600_000));
    assert_eq!(
        read(&large).1,
        [".env:2:1: the value exceeds the limit of 1048576 bytes"]
    );
    let deep = format!("A={}x{}", "${B:-".repeat(40), "}".repeat(40));
    assert_eq!(read(&deep).1, [".env:1:1: variables nested more than 32 deep"]);
}

#[test]
fn rejects_lines_that_end_with_cr_alone() {
    for text in ["# tags\rA=1\r", "A=1\rB=2"] {
        let (list, messages) = read(text);
        assert_eq!(list, []);
        assert!(messages[0].contains("save it with LF or CRLF"), "{messages:?}");
    }
    assert_eq!(value("# tags\r\nA=1\r\n"), "1");
    assert_eq!(value("A=1\r"), "1");
    assert_eq!(value("A='1\r2'\n"), "1\r2");
}

#[test]
fn raw_format_keeps_values_verbatim() {
    let mut sources = Sources::default();
    let file = sources.add("app.env", "# c\nQ=\"q\"\n  I=x # no\nT=v  \nP\nbad name=1\n");
    let mut findings = Findings::default();
    let list = parse_raw(&sources, file, &mut findings);
    let list: Vec<_> = list.into_iter().map(|v| (v.name, v.value)).collect();
    assert_eq!(
        list,
        [
            ("Q".into(), Some("\"q\"".into())),
            ("I".into(), Some("x # no".into())),
            ("T".into(), Some("v  ".into())),
            ("P".into(), None),
        ]
    );
    assert_eq!(findings.sorted().len(), 1);
}

proptest! {
    #[test]
    fn never_panics(text in "[A-C=: '\"\\\\#$\\{\\}\n\t-]{0,80}") {
        read(&text);
    }

    #[test]
    fn single_quoted_values_round_trip(value_text in "[a-zA-Z0-9 $#\"=\n]{0,30}") {
        prop_assert_eq!(value(&format!("A='{value_text}'")), value_text);
    }
}

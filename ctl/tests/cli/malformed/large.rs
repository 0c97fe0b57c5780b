//! Generated malformed files: alias bombs, huge collections, deep nesting and binary data.

/// Returns the name, content and expected error substring of each file.
pub(crate) fn files() -> Vec<(&'static str, Vec<u8>, &'static str)> {
    let texts = [
        ("alias-bomb", alias_bomb(), "after expanding aliases"),
        ("merge-bomb", merge_bomb(), "after expanding aliases"),
        (
            "anchors",
            repeat_lines(100_000, |n| format!("x-{n}: &a{n} x\n")),
            "after expanding aliases",
        ),
        (
            "keys",
            repeat_lines(50_000, |n| format!("k{n}: x\n")),
            "unknown key",
        ),
        ("services", many_services(40_000), "values"),
        (
            "flow",
            format!("services: [{}]", "1,".repeat(1_000_000)),
            "more than",
        ),
        (
            "long-line",
            format!("services: {{a: {{image: {}}}}}", "x".repeat(1_900_000)),
            "the limit is 255",
        ),
        (
            "too-large",
            format!("services:\n{}", " ".repeat(3_000_000)),
            "the limit is",
        ),
        (
            "variables",
            format!("services: {{a: {{image: \"{}\"}}}}", "${A:-".repeat(50_000)),
            "nested more than",
        ),
        ("doubling-variables", doubling_variables(), "services.a.image"),
        (
            "extends",
            many_extends(40_000),
            "the combined limit of 400000 values",
        ),
        (
            "quote",
            format!("services: \"{}", "\\x".repeat(200_000)),
            "not valid YAML",
        ),
        ("tabs", "\t".repeat(1_000_000), "empty"),
        ("comments", "# nothing\n".repeat(150_000), "empty"),
        ("dashes", "---\n".repeat(100_000), "the file is empty"),
        (
            "documents",
            "---\na: 1\n".repeat(100_000),
            "more than 100 YAML documents",
        ),
        ("questions", "? ".repeat(50_000), "levels deep"),
        ("brackets", "[]{}".repeat(100_000), "not valid YAML"),
    ];
    let texts = texts
        .into_iter()
        .chain(deeply_nested())
        .chain(lists())
        .map(|(name, text, expected)| (name, text.into_bytes(), expected));
    texts.chain(binary()).collect()
}

/// Returns files that exceed the nesting limit.
fn deeply_nested() -> [(&'static str, String, &'static str); 4] {
    [
        (
            "deep-flow",
            format!("services: {}", "[".repeat(100_000)),
            "levels deep",
        ),
        ("deep-maps", "{a: ".repeat(100_000), "levels deep"),
        (
            "deep-blocks",
            repeat_lines(1_500, |n| format!("{}a:\n", " ".repeat(n))),
            "levels deep",
        ),
        ("deep-lists", "- ".repeat(100_000), "levels deep"),
    ]
}

/// Returns files with a very long list under one service key.
fn lists() -> Vec<(&'static str, String, &'static str)> {
    vec![
        (
            "ports",
            "services: {a: {image: x, ports: ['1-65535:1-65535', '1-65535:1-65535']}}".to_owned(),
            "ports",
        ),
        (
            "environment",
            long_list("environment", 100_000, |n| format!("V{n}=x")),
            "has 100000 entries, the limit is 10000",
        ),
        (
            "hosts",
            long_list("extra_hosts", 100_000, |n| format!("h{n}:10.0.0.1")),
            "not true or false",
        ),
        (
            "networks-of-a-service",
            long_list("networks", 100_000, |n| format!("n{n}")),
            "is not declared under networks:",
        ),
        (
            "dependencies",
            long_list("depends_on", 100_000, |n| format!("d{n}")),
            "is not true or false",
        ),
        (
            "guesses",
            misspelled_networks(),
            "is not declared under networks:",
        ),
        ("merged-lists", merged_lists(40_000), "not true or false"),
    ]
}

/// Returns files that are not text.
fn binary() -> Vec<(&'static str, Vec<u8>, &'static str)> {
    // Deterministic pseudo-random bytes from a linear congruential generator.
    let mut state = 1_u32;
    let noise = std::iter::repeat_with(|| {
        state = state.wrapping_mul(1_664_525).wrapping_add(1_013_904_223);
        state.to_be_bytes()[0]
    });
    vec![
        ("noise", noise.take(500_000).collect(), "not UTF-8"),
        ("zeros", vec![0; 500_000], "not a text file"),
        ("elf", b"\x7fELF\x02\x01\x01\x00\x00".to_vec(), "not a text file"),
        ("gzip", b"\x1f\x8b\x08\x00\x00\x00".to_vec(), "not UTF-8"),
        ("utf-16", b"\xff\xfes\x00e\x00r\x00v\x00".to_vec(), "not UTF-8"),
        (
            "cut-character",
            b"services: {a: {image: \xc3".to_vec(),
            "not UTF-8",
        ),
    ]
}

fn repeat_lines(count: usize, line: impl Fn(usize) -> String) -> String {
    (0..count).map(line).collect()
}

/// Builds a service with a long list under `key`. Its `tty: maybe` causes a "not true or false" error, so the
/// file is rejected even if the list is valid.
fn long_list(key: &str, count: usize, item: impl Fn(usize) -> String) -> String {
    let items = repeat_lines(count, |n| format!("   - {}\n", item(n)));
    format!("services:\n a:\n  image: x\n  tty: maybe\n  {key}:\n{items}")
}

/// Builds a file with many unknown network names that resemble all declared ones, to stress "did you mean"
/// suggestions.
fn misspelled_networks() -> String {
    let known = repeat_lines(300, |n| format!(" network-{n}:\n"));
    let service = long_list("networks", 100_000, |n| format!("netwrok_{n}"));
    format!("{service}networks:\n{known}")
}

/// Builds a long list that `extends` merges into another, item by item.
fn merged_lists(count: usize) -> String {
    let base = long_list("dns_opt", count, |n| format!("a{n}"));
    let items = repeat_lines(count, |n| format!("   - b{n}\n"));
    format!("{base} b:\n  extends: a\n  dns_opt:\n{items}")
}

/// Builds lists that each refer five times to the previous one, so that their expansion is exponential.
fn alias_bomb() -> String {
    let lines = |n: usize| format!("x-{n}: &a{n} [*a{0}, *a{0}, *a{0}, *a{0}, *a{0}]\n", n - 1);
    format!("x-0: &a0 {{x: 1}}\n{}", (1..40).map(lines).collect::<String>())
}

/// Builds mappings that merge earlier mappings, each adding a key.
fn merge_bomb() -> String {
    let lines = |n: usize| {
        let merged: Vec<String> = (n.saturating_sub(8)..n)
            .map(|index| format!("*a{index}"))
            .collect();
        format!(
            "x-{n}: &a{n} {{<<: [{}], k{n}: [*a{}, *a{}]}}\n",
            merged.join(", "),
            n - 1,
            n - 1
        )
    };
    format!("x-0: &a0 {{x: 1}}\n{}", (1..60).map(lines).collect::<String>())
}

fn many_services(count: usize) -> String {
    format!(
        "services:\n{}",
        repeat_lines(count, |n| format!(
            " s{n}: {{image: x, tty: 1, init: 1, user: 1}}\n"
        ))
    )
}

/// Builds `count` services that each extend one with 50 environment variables.
fn many_extends(count: usize) -> String {
    let variables = repeat_lines(50, |n| format!("V{n}: x, "));
    let services = repeat_lines(count, |n| format!(" s{n}: {{extends: b}}\n"));
    format!("services:\n b: {{image: x, environment: {{{variables}}}}}\n{services}")
}

/// Builds nested variable defaults that double at each level.
fn doubling_variables() -> String {
    let inner = (0..16).fold("Xx".to_owned(), |inner, _| format!("${{A:-{inner}{inner}}}"));
    format!("services: {{a: {{image: \"{inner}\"}}}}")
}

//! Checks that modules import only from their own or lower layers.
//!
//! The check reads every `crate::` and `super::` path outside test code, in `use` declarations and inline. It
//! does not follow re-exports, and it ignores items that the directory's parent module defines.

use super::{Source, assert_no_violations, sources};

/// The layers of the modules in one directory.
struct Layering {
    directory: &'static str,
    /// The path of the module that the directory belongs to.
    module: &'static str,
    /// The direct child modules, from the lowest layer to the highest. Modules of one layer may not import
    /// each other.
    layers: &'static [&'static [&'static str]],
}

const LAYERINGS: &[Layering] = &[
    Layering {
        directory: "manager/core/src",
        module: "crate",
        layers: &[
            &["ids", "vec_map"],
            &["state"],
            &["seen", "settings", "step", "text"],
            &["allocator"],
            &["draft"],
            &["scheduler"],
            &["orchestrator"],
            &["dispatcher"],
            &["leader", "status"],
            &["ops"],
            &["explain"],
            &["simulate", "invariants"],
        ],
    },
    Layering {
        directory: "agent/src/network",
        module: "crate::network",
        layers: &[
            &["model", "util"],
            &["host", "nftables", "probe", "wireguard"],
            &["dns", "firewall"],
            &["kernel"],
            &["reconciler"],
            &["node"],
        ],
    },
];

/// A word or a punctuation mark, with its line number.
type Token<'a> = (usize, &'a str);

impl Layering {
    fn layer_of(&self, child: &str) -> Option<usize> {
        self.layers.iter().position(|layer| layer.contains(&child))
    }

    /// Returns each file in the directory that is not test code, with its module path and its tokens.
    fn modules<'s>(&self, sources: &'s [Source]) -> Vec<(&'s Source, Vec<&'s str>, Vec<Token<'s>>)> {
        let (mut modules, mut test_modules) = (Vec::new(), Vec::new());
        for source in sources {
            let mut path: Vec<&str> = self.module.split("::").collect();
            match source.path.strip_prefix(self.directory) {
                Some(".rs" | "/lib.rs" | "/main.rs") => {}
                Some(rest) if rest.starts_with('/') => {
                    path.extend(rest[1..].trim_end_matches(".rs").split('/'))
                }
                _ => continue,
            }
            let (code, declared) = without_tests(&tokenize(&source.text));
            test_modules.extend(declared.into_iter().map(|name| [&path[..], &[name]].concat()));
            modules.push((source, path, code));
        }
        modules.retain(|(source, path, _)| {
            !source.is_test() && !test_modules.iter().any(|test| path.starts_with(test))
        });
        modules
    }

    /// Returns a message for each forbidden import, each module without a layer, and each layer entry without
    /// a module.
    fn violations(&self, sources: &[Source]) -> Vec<String> {
        let root: Vec<&str> = self.module.split("::").collect();
        let child_of = |path: &[&str]| Some((*path.strip_prefix(&root[..])?.first()?).to_owned());
        let (mut violations, mut children) = (Vec::new(), Vec::new());
        for (source, path, code) in self.modules(sources) {
            let Some(importer) = child_of(&path) else {
                continue;
            };
            children.push(importer.clone());
            let Some(importer_layer) = self.layer_of(&importer) else {
                violations.push(format!("{}: {importer} is in no layer", source.path));
                continue;
            };
            for (line, target) in paths(&path, &code) {
                let imported = child_of(&target).filter(|name| *name != importer);
                if let Some(imported) = imported.filter(|name| self.layer_of(name) >= Some(importer_layer)) {
                    violations.push(format!("{}:{line}: {importer} imports {imported}", source.path));
                }
            }
        }
        let layered = self.layers.iter().copied().flatten();
        let missing = layered.filter(|name| !children.iter().any(|child| child == *name));
        violations.extend(missing.map(|name| format!("{}: {name} does not exist", self.directory)));
        violations
    }
}

/// Splits Rust source into words, `::` and single characters. Drops line comments, strings and characters.
fn tokenize(text: &str) -> Vec<Token<'_>> {
    let is_word = |c: char| c.is_alphanumeric() || c == '_';
    let (mut tokens, mut rest, mut line) = (Vec::new(), text, 1);
    while let Some(first) = rest.chars().next() {
        let skipped = comment_or_literal_len(rest);
        let len = skipped.unwrap_or_else(|| match first {
            ':' if rest.starts_with("::") => 2,
            _ if is_word(first) => rest.find(|c| !is_word(c)).unwrap_or(rest.len()),
            _ => first.len_utf8(),
        });
        if skipped.is_none() && !first.is_whitespace() {
            tokens.push((line, &rest[..len]));
        }
        line += rest[..len].matches('\n').count();
        rest = &rest[len..];
    }
    tokens
}

/// Returns the length of the line comment, string or character at the start of `text`, if there is one.
fn comment_or_literal_len(text: &str) -> Option<usize> {
    if text.starts_with("//") {
        return Some(text.find('\n').unwrap_or(text.len()));
    }
    // A raw string ends at a quote with as many `#` as it began with.
    if let Some(raw) = text.strip_prefix('r').or_else(|| text.strip_prefix("br")) {
        let hashes = &raw[..raw.find(|c| c != '#')?];
        let body = raw[hashes.len()..].strip_prefix('"')?;
        let end = format!("\"{hashes}");
        return Some(text.len() - body.len() + body.find(&end)? + end.len());
    }
    // A `'` starts a character only before an escape or with a closing quote two places on. Otherwise it
    // starts a lifetime.
    let is_char = text.starts_with("'\\") || (text.starts_with('\'') && text.chars().nth(2) == Some('\''));
    let quote = text.chars().next().filter(|first| *first == '"' || is_char)?;
    let mut chars = text.char_indices().skip(1);
    while let Some((index, c)) = chars.next() {
        if c == '\\' {
            chars.next();
        } else if c == quote {
            return Some(index + 1);
        }
    }
    None
}

/// Removes the items marked `#[cfg(test)]`. Also returns the names of the modules that they declare.
fn without_tests<'a>(tokens: &[Token<'a>]) -> (Vec<Token<'a>>, Vec<&'a str>) {
    let words: Vec<&str> = tokens.iter().map(|(_, word)| *word).collect();
    let (mut code, mut modules, mut index) = (Vec::new(), Vec::new(), 0);
    while index < words.len() {
        let rest = &words[index..];
        if let ["#", "[", "cfg", "(", "test", ..] | ["#", "[", "cfg", "(", "all", "(", "test", ..] = rest {
            let item = &rest[..item_len(rest)];
            if let [.., "mod", name, ";"] = item {
                modules.push(*name);
            }
            index += item.len();
        } else {
            code.push(tokens[index]);
            index += 1;
        }
    }
    (code, modules)
}

/// Returns the number of words in the item, field or statement at the start of `words`.
fn item_len(words: &[&str]) -> usize {
    let mut depth = 0;
    for (index, word) in words.iter().enumerate() {
        match (*word, depth) {
            (";" | ",", 0) | ("}", 1) => return index + 1,
            (")" | "]" | "}", 0) => return index,
            ("(" | "[" | "{", _) => depth += 1,
            (")" | "]" | "}", _) => depth -= 1,
            _ => {}
        }
    }
    words.len()
}

/// Returns the absolute form of each `crate::` and `super::` path in a module's code, with its line number.
fn paths<'a>(module: &[&'a str], mut code: &[Token<'a>]) -> Vec<(usize, Vec<&'a str>)> {
    let mut found = Vec::new();
    // For each open brace, the name of the inline module that it starts.
    let mut scopes: Vec<Option<&str>> = Vec::new();
    while !code.is_empty() {
        code = match code {
            [(_, "crate" | "super"), (_, "::"), ..] => {
                let base = module.iter().chain(scopes.iter().flatten()).copied().collect();
                read_path(base, code, &mut found)
            }
            [(_, "mod"), (_, name), (_, "{"), rest @ ..] => {
                scopes.push(Some(name));
                rest
            }
            [(_, "{"), rest @ ..] => {
                scopes.push(None);
                rest
            }
            [(_, "}"), rest @ ..] => {
                scopes.pop();
                rest
            }
            _ => &code[1..],
        };
    }
    found
}

/// Reads a path or a `use` group relative to `path`, adds its targets to `found`, and returns the remaining
/// code.
fn read_path<'a, 'c>(
    mut path: Vec<&'a str>,
    code: &'c [Token<'a>],
    found: &mut Vec<(usize, Vec<&'a str>)>,
) -> &'c [Token<'a>] {
    let Some((&(line, word), mut rest)) = code.split_first() else {
        return code;
    };
    match word {
        "{" => loop {
            rest = match rest {
                [] => return rest,
                [(_, "}"), after @ ..] => return after,
                [(_, ","), after @ ..] | [(_, "as"), _, after @ ..] => after,
                _ => read_path(path.clone(), rest, found),
            };
        },
        "crate" => path.truncate(1),
        "super" => path.truncate(path.len() - 1),
        "self" => {}
        _ => path.push(word),
    }
    if let [(_, "::"), after @ ..] = rest {
        return read_path(path, after, found);
    }
    found.push((line, path));
    rest
}

#[test]
fn modules_import_only_from_lower_layers() {
    let sources = sources(&[".rs"]);
    let violations: Vec<String> = LAYERINGS
        .iter()
        .flat_map(|layering| layering.violations(&sources))
        .collect();
    assert_no_violations(
        "a module imports only from lower layers (tests/tidy/layers.rs): move the shared item down",
        &violations,
    );
}

#[test]
fn detects_layer_violations() {
    let layering = Layering {
        directory: "src/net",
        module: "crate::net",
        layers: &[&["low"], &["left", "right"], &["high", "gone"]],
    };
    let low = r##"
        use crate::{other::high, net::{low::A as B, high::{self, C}}};
        fn inline() { f('{', "crate::net::high", r#"" crate::net::high"#); super::left::g::<u8>() } // super::high
        mod inner { use super::high; use super::super::right; }
        #[cfg(test)]
        mod tests { use crate::net::high; }
        use super::high::D;"##;
    let files = [
        (
            "src/net.rs",
            "mod low; use crate::net::high; #[cfg(test)] mod fixture;",
        ),
        ("src/net/fixture.rs", "use super::high;"),
        ("src/net/high.rs", "use super::{left, low::A};"),
        ("src/net/left/deep.rs", "use super::super::right::*;"),
        ("src/net/low.rs", low),
        ("src/net/new.rs", ""),
        ("src/net/right.rs", ""),
        ("src/network.rs", "use crate::net::high;"),
    ];
    let sources = files.map(|(path, text)| Source {
        path: path.to_owned(),
        text: text.to_owned(),
    });
    assert_eq!(
        layering.violations(&sources),
        [
            "src/net/left/deep.rs:1: left imports right",
            "src/net/low.rs:2: low imports high",
            "src/net/low.rs:2: low imports high",
            "src/net/low.rs:3: low imports left",
            "src/net/low.rs:4: low imports right",
            "src/net/low.rs:7: low imports high",
            "src/net/new.rs: new is in no layer",
            "src/net: gone does not exist",
        ]
    );
}

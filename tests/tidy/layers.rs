//! Checks that modules import only from lower layers, in every crate of the workspace.
//!
//! The check reads every `crate::` and `super::` path outside test code, in `use` declarations and inline. It
//! follows the named re-exports of the directory's parent module, and ignores the items that it defines.

use std::fs;

use super::{Source, assert_no_violations, root, sources};

/// The layers of the modules in one directory.
struct Layering {
    directory: &'static str,
    /// The path of the module that the directory belongs to.
    module: &'static str,
    /// The child modules, from the lowest layer to the highest. Entries of one layer may not import each other.
    /// An entry `a::b` takes `b` out of the layer of `a`, and an entry `a b` treats two modules as one.
    layers: &'static [&'static [&'static str]],
}

const LAYERINGS: &[Layering] = &[
    Layering {
        directory: "proto/src",
        module: "crate",
        layers: &[
            &[
                "backup",
                "digest",
                "level",
                "limits",
                "sensitive",
                "suggest",
                "time",
                "unlock_key",
                "usage",
                "value",
            ],
            &["id"],
            &["cluster_backup", "net", "retention", "spec"],
            &["calendar", "object"],
            &[
                "confidential",
                "ingress",
                "net::view",
                "spec::constraint",
                "spec::release",
                "spec::spelling",
                "template",
            ],
            &["sample", "wire"],
            &["spec::validate"],
        ],
    },
    Layering {
        directory: "proto/identity/src",
        module: "crate",
        layers: &[
            &[
                "address",
                "clock",
                "key",
                "machine",
                "raft_membership",
                "signed_at",
                "subject",
            ],
            &["certificate", "token"],
            &["caller", "verify"],
            &["call_table", "credentials", "forward"],
            &["directory", "portable", "tls"],
            &["dial"],
            &["accept", "authorization", "join", "tunnel"],
        ],
    },
    Layering {
        directory: "proto/daemon/src",
        module: "crate",
        layers: &[
            &["command", "exposition", "journal", "kind", "log_buffer"],
            &["merge", "output", "routes", "socket", "watchdog"],
            &["args", "data_dir", "health", "local", "local_client", "program"],
            &["identity_store"],
        ],
    },
    Layering {
        directory: "proto/docker-api/src",
        module: "crate",
        layers: &[
            &["clock", "engine", "response", "time"],
            &["cluster", "json", "list", "socket"],
            &["registry_auth", "request", "spec"],
            &["filters", "forward"],
            &["routes"],
        ],
    },
    Layering {
        directory: "proto/remote/src",
        module: "crate",
        layers: &[&["http_client", "layout"], &["bucket"], &["history"]],
    },
    Layering {
        directory: "manager/core/src",
        module: "crate",
        layers: &[
            &["ids", "schedule", "vec_map"],
            &["state"],
            &["seen", "settings", "step", "text"],
            &["allocator"],
            // `old_data` infers the ports that an old service did not record.
            &["draft", "old_data ports"],
            &["images", "scheduler"],
            &["orchestrator"],
            &["dispatcher"],
            &["leader", "status"],
            &["ops"],
            &["controllers"],
            &["explain"],
            &["simulate", "invariants"],
        ],
    },
    Layering {
        directory: "manager/src",
        module: "crate",
        layers: &[
            &["clock", "supervisor"],
            &["names", "old_data", "raft", "x509"],
            &["ca", "manager_health", "state_machine"],
            &["leader", "peers", "rpc"],
            &["commit"],
            &["dispatcher"],
            &["controllers"],
            &["api"],
            &["daemon"],
        ],
    },
    Layering {
        directory: "ctl/text/src",
        module: "crate",
        layers: &[
            &["content_template", "escape", "image", "values", "words"],
            &["time"],
        ],
    },
    Layering {
        directory: "ctl/compose/src",
        module: "crate",
        layers: &[
            &["keys", "short_syntax", "source"],
            &["finding", "model"],
            &["diagnostic", "yaml"],
            &["build", "convert"],
            // `load` runs the other two, and they use its readers of files and variables.
            &["check load read"],
        ],
    },
    Layering {
        directory: "ctl/client/src",
        module: "crate",
        layers: &[
            &["clock", "context", "exit", "notice", "restart", "ssh"],
            &["api"],
            &["inspect", "registry_auth", "restored_secrets", "session"],
            &["view"],
            &["plan"],
        ],
    },
    Layering {
        directory: "ctl/terminal/src",
        module: "crate",
        layers: &[&["confirm", "tty"], &["render"], &["list", "wait"]],
    },
    Layering {
        directory: "ctl/hosts/src",
        module: "crate",
        layers: &[&["remote_shell"], &["setup"]],
    },
    Layering {
        directory: "ctl/migrate/src",
        module: "crate",
        layers: &[
            &["hosts", "view"],
            &["engine"],
            &["group record"],
            &["check", "images", "way_back"],
            &["prepare", "project", "swarm"],
            &["loose_ends", "secrets"],
            &["observe plan survey"],
            &["cutover", "export", "report"],
            &["finish", "undo"],
        ],
    },
    Layering {
        directory: "ctl/ui/src",
        module: "crate",
        layers: &[
            &["access", "model", "prose", "values"],
            &["usage"],
            &["plot"],
            &["action", "logs"],
            &["page"],
            &["assets", "auth"],
            &["guard", "stream"],
            &["server"],
        ],
    },
    Layering {
        directory: "ctl/src",
        module: "crate",
        layers: &[&["input"], &["flags"], &["complete"], &["command"], &["cli"]],
    },
    Layering {
        directory: "agent/src",
        module: "crate",
        layers: &[
            &["atomic_file", "channel", "clock", "dockerd", "inherited_fds"],
            &["network"],
            &["engine"],
            &["ingress", "log_archive", "secrets", "volumes"],
            &["reporter", "task"],
            &["lease"],
            &["handle"],
            &["session"],
            &["docker_socket"],
            &["agent"],
            &["daemon", "fake_host"],
        ],
    },
    Layering {
        directory: "agent/ingress/src",
        module: "crate",
        layers: &[
            &[
                "limits",
                "log",
                "proxy_protocol",
                "refusal",
                "sockets",
                "stall",
                "sticky",
                "task_stream",
                "tls",
            ],
            &["idle", "routing", "supervisor", "traffic"],
            &["headers"],
            &["client"],
            &["auth", "client_stream", "request_body"],
            &["backend"],
            &["balancer", "response"],
            &["config"],
            &["control", "forward"],
            &["handler"],
            &["server"],
            &["worker"],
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
        ],
    },
    Layering {
        directory: "tests/bed/src",
        module: "crate",
        layers: &[
            &["bin", "capacity", "process", "run"],
            &["layout", "rootfs"],
            &["cgroup", "switch"],
            &["host"],
            &["image", "package", "registry", "ssh", "swarm", "vm"],
        ],
    },
    Layering {
        directory: "tests/src",
        module: "crate",
        layers: &[
            &[
                "certificate",
                "guide",
                "loopback",
                "scenario",
                "stacks",
                "transcript",
            ],
            &["cluster", "live_swarm", "s3"],
            &["browser"],
            &["bin"],
        ],
    },
    Layering {
        directory: "tests/bench",
        module: "crate",
        layers: &[
            &["orchestrator", "table"],
            &["containers", "shoal", "swarm"],
            &["baseline", "paths"],
            &["workloads commands"],
            &[
                "cluster_backup",
                "daily",
                "deploys",
                "https",
                "load",
                "migrate",
                "offsite",
                "releases",
                "setup",
            ],
        ],
    },
    Layering {
        directory: "tests/compat/src",
        module: "crate",
        layers: &[&["interface", "manager_dir", "sampler"], &["fixtures"], &["bin"]],
    },
    Layering {
        directory: "tests/sim",
        module: "crate",
        layers: &[
            &["convert", "described_enum", "mutants", "params", "queue", "trace"],
            &["coverage"],
            &[SIMULATED_WORLD],
            &[
                "capacity",
                "chaos",
                "content",
                "operators",
                "outage",
                "stale_leader",
                "traffic",
            ],
            &["schedules"],
            &["runner", "stacks"],
            &["guarantees", "mutation", "scenarios"],
        ],
    },
];

/// The simulation's `World`, and the modules that each define some of its fields and handle some of its events.
const SIMULATED_WORLD: &str =
    "world agents faults ground_truth leader link managers oracle secrets services transient watchers";

/// A word or a punctuation mark, with its line number.
type Token<'a> = (usize, &'a str);

impl Layering {
    /// Returns each listed module with its layer and its entry.
    fn listed(&self) -> impl Iterator<Item = (&str, usize, &str)> {
        let layers = self.layers.iter().enumerate();
        layers
            .flat_map(|(layer, entries)| entries.iter().map(move |entry| (layer, *entry)))
            .flat_map(|(layer, entry)| entry.split(' ').map(move |name| (name, layer, entry)))
    }

    /// Returns the innermost listed module that contains `path`, with its layer and its entry.
    fn find(&self, path: &[&str]) -> Option<(&str, usize, &str)> {
        let path = path.join("::") + "::";
        self.listed()
            .filter(|(name, ..)| path.starts_with(&format!("{}::{name}::", self.module)))
            .max_by_key(|(name, ..)| name.len())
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
        modules.retain(|(_, path, _)| {
            !path.contains(&"tests") && !test_modules.iter().any(|test| path.starts_with(test))
        });
        modules
    }

    /// Returns a message for each forbidden import, each module without a layer, and each layer entry without
    /// a module.
    fn violations(&self, sources: &[Source]) -> Vec<String> {
        let parent: Vec<&str> = self.module.split("::").collect();
        let (parents, children): (Vec<_>, Vec<_>) = self
            .modules(sources)
            .into_iter()
            .partition(|(_, path, _)| *path == parent);
        let exports: Vec<_> = parents
            .iter()
            .flat_map(|(_, path, code)| use_targets(path, code))
            .collect();
        let find_export = |target: &[&str]| {
            let name = target.strip_prefix(&parent[..])?.first();
            exports
                .iter()
                .filter(|(_, export)| export.last() == name)
                .find_map(|(_, export)| self.find(export))
        };
        let (mut violations, mut seen) = (Vec::new(), Vec::new());
        for (source, path, code) in children {
            let Some((importer, own_layer, own_entry)) = self.find(&path) else {
                violations.push(format!("{}: {} is in no layer", source.path, path[parent.len()]));
                continue;
            };
            seen.push(importer);
            for (line, target) in paths(&path, &code) {
                if let Some((imported, layer, entry)) = self.find(&target).or_else(|| find_export(&target))
                    && entry != own_entry
                    && layer >= own_layer
                {
                    violations.push(format!("{}:{line}: {importer} imports {imported}", source.path));
                }
            }
        }
        let missing = self
            .listed()
            .map(|(name, ..)| name)
            .filter(|name| !seen.contains(name));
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

/// Returns the targets of a module's `use` declarations, taking a bare path as relative to the module.
fn use_targets<'a>(module: &[&'a str], code: &[Token<'a>]) -> Vec<(usize, Vec<&'a str>)> {
    let mut found = Vec::new();
    for declaration in code.split(|(_, word)| *word == "use").skip(1) {
        read_path(module.to_vec(), declaration, &mut found);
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
fn every_crate_has_layers() {
    let manifest = fs::read_to_string(root().join("Cargo.toml")).expect("the workspace's manifest");
    let (_, rest) = manifest.split_once("\nmembers = [").expect("a list of members");
    let (members, _) = rest.split_once(']').expect("the end of the list");
    let has_layers = |member: &str| {
        LAYERINGS
            .iter()
            .any(|layering| layering.directory.trim_end_matches("/src") == member)
    };
    let members = members.split('"').skip(1).step_by(2);
    let violations: Vec<_> = members
        .filter(|member| !has_layers(member))
        .map(str::to_owned)
        .collect();
    assert_no_violations(
        "every crate has an entry in LAYERINGS (tests/tidy/layers.rs)",
        &violations,
    );
}

#[test]
fn detects_layer_violations() {
    let layering = Layering {
        directory: "src/net",
        module: "crate::net",
        layers: &[
            &["low"],
            &["left", "right twin"],
            &["high", "gone"],
            &["low::top"],
        ],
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
            "mod low; pub use high::{E}; use crate::net::high; #[cfg(test)] mod fixture;",
        ),
        ("src/net/fixture.rs", "use super::high;"),
        ("src/net/high.rs", "use super::{left, low::A};"),
        ("src/net/left/deep.rs", "use super::super::right::*;"),
        ("src/net/low.rs", low),
        ("src/net/low/top.rs", "use crate::net::high;"),
        ("src/net/new.rs", ""),
        ("src/net/right.rs", "use super::{twin, low::top::F};"),
        ("src/net/twin.rs", "use super::{right, E};"),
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
            "src/net/right.rs:1: right imports low::top",
            "src/net/twin.rs:1: twin imports high",
            "src/net: gone does not exist",
        ]
    );
}

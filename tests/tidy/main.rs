//! Repository conventions that can be checked automatically: file sizes, module headers, dependencies and the
//! top-level layout. Each failure names the file, the line and the rule. Rules that rustc or clippy can check
//! are lints instead.

mod conformance;
mod layers;
mod links;
mod mutants;

use std::collections::BTreeSet;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

const MAX_LINES: usize = 800;

/// The allowed top-level entries, apart from dotfiles and `target`.
const TOP_LEVEL: [&str; 10] = [
    "Cargo.lock",
    "Cargo.toml",
    "LICENSE",
    "README.md",
    "agent",
    "ctl",
    "deploy",
    "manager",
    "proto",
    "tests",
];

/// Each crate's directory, and the workspace crates that it may depend on outside its tests.
const DEPENDENCIES: [(&str, &[&str]); 19] = [
    ("proto", &[]),
    ("proto/identity", &["shoal-proto"]),
    ("proto/daemon", &["shoal-proto", "shoal-identity"]),
    ("proto/remote", &["shoal-proto"]),
    ("manager/core", &["shoal-proto"]),
    ("proto/docker-api", &["shoal-proto"]),
    (
        "manager",
        &[
            "shoal-proto",
            "shoal-identity",
            "shoal-daemon",
            "shoal-core",
            "shoal-docker-api",
            "shoal-remote",
        ],
    ),
    (
        "agent",
        &[
            "shoal-proto",
            "shoal-identity",
            "shoal-daemon",
            "shoal-docker-api",
            "shoal-remote",
        ],
    ),
    ("agent/ingress", &["shoal-proto"]),
    ("ctl/text", &["shoal-proto"]),
    ("ctl/compose", &["shoal-proto", "shoal-text"]),
    (
        "ctl/client",
        &["shoal-proto", "shoal-identity", "shoal-docker-api", "shoal-text"],
    ),
    (
        "ctl/terminal",
        &["shoal-proto", "shoal-docker-api", "shoal-text", "shoal-client"],
    ),
    (
        "ctl/hosts",
        &[
            "shoal-proto",
            "shoal-identity",
            "shoal-text",
            "shoal-client",
            "shoal-terminal",
        ],
    ),
    (
        "ctl/migrate",
        &[
            "shoal-hosts",
            "shoal-proto",
            "shoal-identity",
            "shoal-docker-api",
            "shoal-text",
            "shoal-compose",
            "shoal-client",
            "shoal-terminal",
        ],
    ),
    (
        "ctl/ui",
        &["shoal-proto", "shoal-identity", "shoal-text", "shoal-client"],
    ),
    (
        "ctl",
        &[
            "shoal-proto",
            "shoal-identity",
            "shoal-docker-api",
            "shoal-remote",
            "shoal-text",
            "shoal-compose",
            "shoal-client",
            "shoal-terminal",
            "shoal-hosts",
            "shoal-migrate",
            "shoal-ui",
        ],
    ),
    ("tests/bed", &[]),
    ("tests", &["shoal-bed"]),
];

/// Crates that `shoal-core` must not depend on. It is pure logic, with no wire format, I/O or clock.
const NOT_IN_CORE: [&str; 9] = [
    "tonic", "prost", "rustls", "tokio", "hyper", "bollard", "openraft", "jiff", "redb",
];

/// Restricted names, each with the paths of the files that may use it. A path is a prefix, or a suffix if it
/// starts with `*`.
const RESTRICTED_NAMES: [(&str, &[&str]); 9] = [
    ("bollard::", &["agent/src/engine/docker"]),
    ("hickory_proto::", &["agent/src/network/dns/message"]),
    ("openraft::", &["manager/src/raft"]),
    (
        "rtnetlink::",
        &["agent/src/network/kernel", "manager/src/daemon/addresses.rs"],
    ),
    (
        "rustls::",
        &[
            "agent/ingress/src/tls.rs",
            "proto/identity/src",
            "manager/src/ca",
            "manager/src/controllers/certificates",
            "proto/remote/src/http_client.rs",
            "manager/src/x509.rs",
        ],
    ),
    (
        "wire::",
        &[
            "proto/build.rs",
            "proto/src",
            "proto/identity",
            "manager/src/api",
            "manager/src/commit",
            "manager/src/controllers",
            "manager/src/dispatcher",
            "manager/src/rpc",
            "proto/docker-api",
            "manager/src/raft/transport",
            // The daemons' local sockets, which serve `init`, `join` and `leave`.
            "proto/daemon/src/local",
            "agent/src/session",
            "ctl/client/src/api",
        ],
    ),
    // Only the stop gate stops a task. The other two files start one, or hold it back.
    (
        "plan.desired = ",
        &[
            "manager/core/src/orchestrator/stop.rs",
            "manager/core/src/orchestrator/depends.rs",
            "manager/core/src/orchestrator/writer.rs",
        ],
    ),
    ("SystemTime::now", &["*/clock.rs"]),
    ("Timestamp::now", &["*/clock.rs"]),
];

fn root() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR"))
        .parent()
        .expect("the tests crate is in the workspace")
        .to_owned()
}

struct Source {
    path: String,
    text: String,
}

impl Source {
    /// Returns whether the file contains only test code.
    fn is_test(&self) -> bool {
        self.path.ends_with("/tests.rs") || self.path.contains("/tests/") || self.path.starts_with("tests/")
    }

    /// Returns the numbered lines before any inline test module, with comments removed. String literals are
    /// kept.
    fn code(&self) -> impl Iterator<Item = (usize, &str)> {
        let is_before_tests = |line: &&str| !line.starts_with("#[cfg(test)]");
        let lines = self.text.lines().take_while(is_before_tests).enumerate();
        lines.map(|(index, line)| (index + 1, line.split("//").next().unwrap_or_default()))
    }
}

/// Returns all workspace files that end in one of `suffixes`, sorted by path.
fn sources(suffixes: &[&str]) -> Vec<Source> {
    let root = root();
    let mut files = Vec::new();
    let mut folders: Vec<PathBuf> = ["proto", "manager", "agent", "ctl", "tests", "deploy"]
        .iter()
        .map(|name| root.join(name))
        .collect();
    while let Some(folder) = folders.pop() {
        for entry in fs::read_dir(&folder).expect("the directory exists").flatten() {
            let path = entry.path();
            if path.is_dir() {
                folders.push(path);
            } else if suffixes
                .iter()
                .any(|suffix| path.to_string_lossy().ends_with(suffix))
            {
                let text = fs::read_to_string(&path).expect("sources are UTF-8");
                let path = path
                    .strip_prefix(&root)
                    .expect("below the root")
                    .to_string_lossy()
                    .into_owned();
                files.push(Source { path, text });
            }
        }
    }
    files.sort_by(|a, b| a.path.cmp(&b.path));
    assert!(!files.is_empty(), "no file ends with any of {suffixes:?}");
    files
}

#[track_caller]
fn assert_no_violations(rule: &str, violations: &[String]) {
    assert!(violations.is_empty(), "{rule}:\n  {}", violations.join("\n  "));
}

#[test]
fn files_stay_short() {
    let violation = |source: &Source| {
        let lines = source.code().count();
        (!source.is_test() && lines > MAX_LINES).then(|| format!("{}: {lines} lines", source.path))
    };
    let violations: Vec<_> = sources(&[".rs", ".proto"]).iter().filter_map(violation).collect();
    assert_no_violations(
        &format!("a file has at most {MAX_LINES} lines: split it by concern"),
        &violations,
    );
}

#[test]
fn every_file_has_a_module_header() {
    let mut violations = Vec::new();
    for source in sources(&[".rs"]) {
        let is_crate = source
            .text
            .starts_with("#![doc = include_str!(\"../README.md\")]");
        if !is_crate && !source.path.ends_with("/tests.rs") && !source.text.starts_with("//!") {
            violations.push(source.path);
        }
    }
    assert_no_violations(
        "a file opens with a //! header that explains its job",
        &violations,
    );
}

#[test]
fn dependencies_point_one_way() {
    let mut violations = Vec::new();
    for (folder, allowed) in DEPENDENCIES {
        let manifest =
            fs::read_to_string(root().join(folder).join("Cargo.toml")).expect("a crate's manifest");
        let mut section = "";
        for line in manifest.lines() {
            if line.starts_with('[') {
                section = line;
            }
            let name = line.split(['.', ' ', '=']).next().unwrap_or_default();
            if section == "[dependencies]" && name.starts_with("shoal-") && !allowed.contains(&name) {
                violations.push(format!("{folder}/Cargo.toml: {name}"));
            }
        }
    }
    assert_no_violations(
        "a crate may depend only on the workspace crates that DEPENDENCIES lists for it",
        &violations,
    );
}

#[test]
fn core_has_no_io_dependencies() {
    let out = Command::new(env!("CARGO"))
        .args([
            "tree",
            "--package",
            "shoal-core",
            "--edges",
            "normal",
            "--prefix",
            "none",
            "--locked",
        ])
        .args(["--offline", "--format", "{p}"])
        .current_dir(root())
        .output()
        .expect("cargo runs");
    let tree = String::from_utf8_lossy(&out.stdout).into_owned();
    // `imbl` is a known dependency. Without it, the command has failed.
    assert!(
        tree.contains("imbl"),
        "cargo tree: {}",
        String::from_utf8_lossy(&out.stderr)
    );
    let names: BTreeSet<&str> = tree.lines().filter_map(|line| line.split(' ').next()).collect();
    let violations: Vec<_> = NOT_IN_CORE
        .iter()
        .filter(|name| names.contains(*name))
        .map(|n| (*n).to_owned())
        .collect();
    assert_no_violations("shoal-core does no I/O and must not depend on", &violations);
}

#[test]
fn restricted_names_stay_in_their_modules() {
    let mut violations = Vec::new();
    for source in sources(&[".rs"]).iter().filter(|source| !source.is_test()) {
        for (name, allowed_paths) in RESTRICTED_NAMES {
            let is_allowed = allowed_paths
                .iter()
                .any(|pattern| match pattern.strip_prefix('*') {
                    Some(suffix) => source.path.ends_with(suffix),
                    None => source.path.starts_with(pattern),
                });
            if is_allowed {
                continue;
            }
            let mentions = |(_, line): &(usize, &str)| contains_name(line, name);
            violations.extend(
                source
                    .code()
                    .filter(mentions)
                    .map(|(index, _)| format!("{}:{index}: {name}", source.path)),
            );
        }
    }
    assert_no_violations(
        "a restricted library is used only in its designated modules",
        &violations,
    );
}

/// Returns whether `line` contains `name`, other than as the suffix of a longer identifier.
fn contains_name(line: &str, name: &str) -> bool {
    line.match_indices(name).any(|(index, _)| {
        let before = line[..index].chars().next_back();
        !before.is_some_and(|c| c.is_alphanumeric() || c == '_')
    })
}

#[test]
fn errors_are_typed() {
    let mut violations = Vec::new();
    for source in sources(&[".rs"]).iter().filter(|source| !source.is_test()) {
        let code = Vec::from_iter(source.code().map(|(_, line)| line)).join("\n");
        let line_of = |offset: usize| code[..offset].matches('\n').count() + 1;
        violations.extend(string_errors(&code).map(|offset| format!("{}:{}", source.path, line_of(offset))));
    }
    assert_no_violations(
        "an error is not a `String`: reuse an error type, or add a small enum",
        &violations,
    );
}

/// Returns the offsets of the `Result` types and the associated error types in `code` whose error is `String`.
fn string_errors(code: &str) -> impl Iterator<Item = usize> {
    let results = code
        .match_indices("Result<")
        .filter(|(offset, name)| second_argument(&code[offset + name.len()..]) == Some("String"));
    let associated = ["type Err = String;", "type Error = String;"]
        .into_iter()
        .flat_map(|text| code.match_indices(text));
    results.chain(associated).map(|(offset, _)| offset)
}

/// Returns the second generic argument of the list that starts at the beginning of `text`.
fn second_argument(text: &str) -> Option<&str> {
    let (mut depth, mut start) = (0, None);
    for (index, character) in text.char_indices() {
        match (character, start) {
            ('>', _) if text[..index].ends_with('-') => {}
            (',', None) if depth == 0 => start = Some(index + 1),
            (',' | '>', _) if depth == 0 => return Some(text[start?..index].trim()),
            ('<' | '(' | '[', _) => depth += 1,
            ('>' | ')' | ']', _) => depth -= 1,
            _ => {}
        }
    }
    None
}

#[test]
fn string_errors_differ_from_string_values() {
    for (code, expected) in [
        ("Result<(), String>", 1),
        ("Result<\n    (u8, Box<dyn Fn() -> u8>),\n    String,\n>", 1),
        ("Option<Result<Vec<u8>, String>>", 1),
        ("type Err = String;", 1),
        ("io::Result<BTreeMap<K, String>>", 0),
        ("Result<(u8, String), Error>", 0),
        ("Result<String, Vec<String>>", 0),
        ("BTreeMap<io::Result<u8>, String>", 0),
    ] {
        assert_eq!(string_errors(code).count(), expected, "{code}");
    }
}

#[test]
fn top_level_has_only_the_expected_entries() {
    let names: BTreeSet<String> = fs::read_dir(root())
        .expect("the workspace root exists")
        .flatten()
        .map(|entry| entry.file_name().to_string_lossy().into_owned())
        .filter(|name| !name.starts_with('.') && name != "target")
        .collect();
    assert_eq!(names, TOP_LEVEL.iter().map(|name| (*name).to_owned()).collect());
}

/// The test run does not look for doctests, which takes a pass over every crate.
#[test]
fn doc_comments_have_no_doctests() {
    let mut violations = Vec::new();
    for source in sources(&[".rs"]) {
        let comments = source
            .text
            .lines()
            .map(str::trim)
            .filter(|line| line.starts_with("///") || line.starts_with("//!"));
        let fences = comments.filter_map(|line| line[3..].trim().strip_prefix("```"));
        if fences.step_by(2).any(|language| language != "text") {
            violations.push(source.path);
        }
    }
    assert_no_violations(
        "mark the code block as `text`, or make it a unit test",
        &violations,
    );
}

#[test]
fn no_unfinished_work_markers() {
    // Each marker is split, so that this file does not contain it.
    let markers = [
        concat!("TO", "DO"),
        concat!("FIX", "ME"),
        concat!("#[ign", "ore"),
        concat!("to", "do!("),
    ];
    let mut violations = Vec::new();
    for source in sources(&[".rs", ".proto", ".sh", ".toml", ".service"]) {
        for (index, line) in source.text.lines().enumerate() {
            if markers.iter().any(|marker| contains_name(line, marker)) {
                violations.push(format!("{}:{}: {}", source.path, index + 1, line.trim()));
            }
        }
    }
    assert_no_violations("do it now or open an issue", &violations);
}

#[test]
fn cluster_tests_wait_for_conditions() {
    let sleeps = |source: &Source| source.text.contains("thread::sleep").then(|| source.path.clone());
    let files = sources(&[".rs"]);
    let violations: Vec<_> = files
        .iter()
        .filter(|s| s.path.starts_with("tests/cluster/"))
        .filter_map(sleeps)
        .collect();
    assert_no_violations(
        "a test waits for a condition with a deadline (`wait_for`), never for time to pass",
        &violations,
    );
}

#[test]
fn every_rpc_has_an_authorization_rule() {
    let table = fs::read_to_string(root().join("proto/identity/src/call_table.rs")).expect("the call table");
    let mut violations = Vec::new();
    let mut calls = 0;
    for source in sources(&[".proto"]) {
        let mut service = String::new();
        for line in source.text.lines().map(str::trim) {
            if let Some(rest) = line.strip_prefix("service ") {
                rest.split([' ', '{'])
                    .next()
                    .unwrap_or_default()
                    .clone_into(&mut service);
            }
            let Some(rest) = line.strip_prefix("rpc ") else {
                continue;
            };
            let call = format!(
                "/shoal.v1.{service}/{}",
                rest.split(['(', ' ']).next().unwrap_or_default()
            );
            calls += 1;
            if !table.contains(&format!("\"{call}\"")) {
                violations.push(call);
            }
        }
    }
    assert!(calls > 0, "no call found in the schema");
    assert_no_violations(
        "a call without a row in proto/identity/src/call_table.rs",
        &violations,
    );
}

/// Directories with a README that serves as their crate's documentation.
const FOLDERS: [&str; 8] = [
    "proto",
    "proto/daemon",
    "manager",
    "manager/core",
    "agent",
    "agent/ingress",
    "ctl",
    "tests",
];

#[test]
fn readme_paths_exist() {
    let mut violations = Vec::new();
    for folder in FOLDERS.into_iter().chain([""]) {
        let text = fs::read_to_string(root().join(folder).join("README.md")).unwrap_or_default();
        for (index, line) in text
            .lines()
            .enumerate()
            .filter(|(_, line)| line.starts_with("| `"))
        {
            let name = line.split('`').nth(1).unwrap_or_default();
            let is_path = name.contains('/') || name.ends_with(".rs");
            if is_path && !name.contains([' ', '*', '{', '$']) && !root().join(folder).join(name).exists() {
                violations.push(format!("{folder}/README.md:{}: {name}", index + 1));
            }
        }
    }
    assert_no_violations(
        "a code map names a file or directory that does not exist",
        &violations,
    );
}

/// Checks the table of invariants in the core's README. Each row has an invariant's number, the file that
/// checks it, and a test that violates it.
#[test]
fn every_invariant_has_a_violation_test() {
    // The expected first column. An invariant with several checks has several rows.
    const NUMBERS: [&str; 36] = [
        "5", "9", "10", "11", "12", "13", "16", "16", "17", "17", "17", "18", "19", "20", "20", "20", "21",
        "22", "23", "25", "25", "26", "26", "27", "28", "29", "30", "30", "31", "33", "34", "34", "36", "37",
        "38", "39",
    ];
    let core = root().join("manager/core");
    let readme = fs::read_to_string(core.join("README.md")).expect("the README of the core");
    let is_row = |line: &&str| !line.starts_with("| `") && line.contains("| `src/invariants/");
    let rows = readme.lines().filter(is_row);
    let mut numbers = Vec::new();
    let mut violations = Vec::new();
    for row in rows {
        let cells: Vec<&str> = row.split('|').map(|cell| cell.trim().trim_matches('`')).collect();
        let (number, file, test) = (cells[1], cells[2], cells[3]);
        let test_file = file.replace(".rs", "/tests.rs");
        let text: String = [file, &test_file]
            .iter()
            .filter_map(|file| fs::read_to_string(core.join(file)).ok())
            .collect();
        if !text.contains(&format!("fn {test}()")) {
            violations.push(format!("property {number}: {file} has no test {test}"));
        }
        numbers.push(number);
    }
    assert_eq!(numbers, NUMBERS, "properties in the README of manager/core");
    assert_no_violations("each property has a test that breaks it", &violations);
}

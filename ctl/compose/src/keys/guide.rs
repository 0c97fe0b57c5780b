//! Generates the Compose page of the operator's guide: the keys that differ from Compose, and those that Shoal adds.

use super::{KeySupport, all};

const INTRODUCTION: &str = "\
# Compose keys

Shoal supports the keys of the Compose Specification, with the exceptions below. An unknown key is an error,
unless it begins with `x-`. Several files are merged as specified, including `!reset` and `!override`. Variables come
from the environment, and from the `.env` file in the first file's directory.

This page is generated from the key table that `shoal stack check` uses. `*` stands for a name of your choice, and `[]`
for a list item.
";

const HEADINGS: [&str; 4] = [
    "Rejected",
    "Accepted with a warning",
    "Dependent on the value",
    "Accepted without effect",
];

const EXTENSIONS: &str = "
## Keys that Shoal adds

A network accepts [`encrypted`](../run/networks.md#encryption). With `use_service_name_alias: false` on one of its
networks, a service has only its `aliases` there. Some of the settings below can also stand [under `deploy` or on a
port](docker-commands.md#keep-a-file-deployable-on-swarm).

| under | keys |
| --- | --- |
";

/// The `x-shoal` mappings that can hold every setting. The nested ones repeat some of their keys.
const EXTENSION_ROOTS: [&str; 3] = ["x-shoal", "services.*.x-shoal", "volumes.*.x-shoal"];

/// Renders the key table as a Markdown page.
pub fn markdown() -> String {
    let mut out = INTRODUCTION.to_owned();
    for (section, heading) in HEADINGS.iter().enumerate() {
        out.push_str(&format!("\n## {heading}\n\n| key | note |\n| --- | --- |\n"));
        let notes = all().filter_map(|(pattern, support)| {
            let (index, note) = difference(support)?;
            (index == section).then_some((note, pattern))
        });
        for (note, patterns) in grouped(notes) {
            out.push_str(&format!("| `{}` | {note} |\n", patterns.join("`, `")));
        }
    }
    out.push_str(EXTENSIONS);
    let settings = all()
        .filter_map(|(pattern, _)| pattern.rsplit_once('.'))
        .filter(|(parent, _)| EXTENSION_ROOTS.iter().any(|root| parent.starts_with(*root)));
    for (parent, keys) in grouped(settings) {
        out.push_str(&format!("| `{parent}` | `{}` |\n", keys.join("`, `")));
    }
    out
}

/// Returns the index in `HEADINGS` and the note of a key that differs from Compose.
const fn difference(support: KeySupport) -> Option<(usize, &'static str)> {
    match support {
        KeySupport::Supported => None,
        KeySupport::Rejected(note) => Some((0, note)),
        KeySupport::Warning(note) => Some((1, note)),
        KeySupport::DependsOnValue(note) => Some((2, note)),
        KeySupport::NoEffect(note) => Some((3, note)),
    }
}

/// Groups pairs by their first item, in the order of first appearance.
fn grouped<'a>(pairs: impl Iterator<Item = (&'a str, &'a str)>) -> Vec<(&'a str, Vec<&'a str>)> {
    let mut groups: Vec<(&str, Vec<&str>)> = Vec::new();
    for (label, member) in pairs {
        match groups.iter().position(|(other, _)| *other == label) {
            Some(index) => groups[index].1.push(member),
            None => groups.push((label, vec![member])),
        }
    }
    groups
}

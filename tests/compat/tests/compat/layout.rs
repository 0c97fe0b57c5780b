//! Checks that stored types change only by appending members, and that each addition is declared in
//! `shoal_proto::level::ADDITIONS`.
//!
//! Types are matched by where they are used, so a type may be renamed or moved. A field or variant may be
//! renamed in Rust if `#[serde(rename)]` keeps its stored name.
//!
//! The stored encoding is positional, so any other change would make old data unreadable. A member is a field
//! or a variant. Each release has a level, and each addition names the level that introduced it.

use std::assert_matches;
use std::collections::BTreeSet;

use shoal_compat::fixtures::StoredTypes;
use shoal_compat::sampler::Definition;
use shoal_proto::level::{ADDITIONS, Addition};

use crate::{RELEASES, Release};

fn stored_types(release: &Release) -> StoredTypes {
    serde_json::from_slice(&release.bytes("stored-types.json")).expect("the fixture is JSON")
}

/// Returns every difference between two sets of types, except for the `declared` additions.
fn differences(old: &StoredTypes, new: &StoredTypes, declared: &[&Addition]) -> Vec<String> {
    // Pairs of an old and a new type path that are still to be compared, starting at the roots.
    let mut pending: Vec<(&str, &str)> = old
        .roots
        .iter()
        .zip(&new.roots)
        .map(|(old, new)| (&**old, &**new))
        .collect();
    let (mut compared, mut changes) = (BTreeSet::new(), Vec::new());
    while let Some(pair) = pending.pop() {
        if !compared.insert(pair) {
            continue;
        }
        let (old, new) = (&old.schema[pair.0], &new.schema[pair.1]);
        let is_declared = |member: &str| {
            declared
                .iter()
                .any(|added| added.owner == new.name && added.member == member)
        };
        let added = new
            .members
            .iter()
            .skip(old.members.len())
            .filter(|(member, _)| !is_declared(member));
        changes.extend(added.map(|(member, _)| format!("{}.{member} is not listed in ADDITIONS", new.name)));
        for (position, (member, old_type)) in old.members.iter().enumerate() {
            let Some((_, new_type)) = new.members.get(position).filter(|(name, _)| name == member) else {
                changes.push(format!("{}.{member} was removed, renamed or moved", new.name));
                continue;
            };
            let (old_type, new_type) = (
                old_type.as_deref().unwrap_or_default(),
                new_type.as_deref().unwrap_or_default(),
            );
            if without_paths(old_type) == without_paths(new_type) {
                pending.extend(paths(old_type).zip(paths(new_type)));
            } else {
                changes.push(format!(
                    "{}.{member} changed its type from `{old_type}` to `{new_type}`",
                    new.name
                ));
            }
        }
    }
    changes
}

/// Returns the named types that a member's type refers to. The sampler writes each as the token `@PATH`.
fn paths(type_tokens: &str) -> impl Iterator<Item = &str> {
    type_tokens.split(' ').filter_map(|token| token.strip_prefix('@'))
}

/// Returns the shape of a type: its tokens, with each `@PATH` reduced to `@`.
fn without_paths(type_tokens: &str) -> Vec<&str> {
    type_tokens
        .split(' ')
        .map(|token| if token.starts_with('@') { "@" } else { token })
        .collect()
}

#[test]
fn stored_types_change_only_by_declared_additions() {
    for release in &RELEASES {
        let declared: Vec<_> = ADDITIONS
            .iter()
            .filter(|added| added.level > release.level)
            .collect();
        let changes = differences(&stored_types(release), &StoredTypes::current(), &declared);
        assert!(changes.is_empty(), "since {}: {changes:#?}", release.version);
    }
}

#[test]
fn every_addition_names_exactly_one_type_and_its_member() {
    let schema = StoredTypes::current().schema;
    for added in ADDITIONS {
        let owners: Vec<_> = schema
            .values()
            .filter(|definition| definition.name == added.owner)
            .collect();
        let has_member = |owner: &Definition| owner.members.iter().any(|(name, _)| name == added.member);
        assert_matches!(owners[..], [owner] if has_member(owner),
            "{added:?} matches {owners:#?}"
        );
    }
}

/// Tests `differences` itself, by editing one released struct. Its first member is `since`, and its third is
/// `unheard`.
#[test]
fn comparison_detects_added_moved_renamed_and_retyped_members() {
    let changed = |change: fn(&mut Vec<(String, Option<String>)>)| {
        let mut new = stored_types(&RELEASES[0]);
        change(&mut new.schema.get_mut("shoal_proto::task::Leaving").unwrap().members);
        differences(&stored_types(&RELEASES[0]), &new, &[]).join("; ")
    };
    assert_eq!(changed(|_| {}), "");
    assert_eq!(
        changed(|members| members.push(("extra".to_owned(), None))),
        "Leaving.extra is not listed in ADDITIONS"
    );
    assert!(changed(|members| members.swap(0, 1)).contains("Leaving.since was removed, renamed or moved"));
    assert!(changed(|members| members[2].0 = "unacked".to_owned()).contains("Leaving.unheard was removed"));
    assert!(
        changed(|members| members[0].1 = Some("u32".to_owned())).contains("Leaving.since changed its type")
    );
}

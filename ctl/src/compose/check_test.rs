//! Tests of the key table's consistency and of the diagnostics that it produces.

use super::*;
use crate::compose::finding::Level;
use crate::compose::parse::parse;
use crate::compose::source::Sources;

/// Returns a minimal YAML document that contains a key matching `pattern`.
fn file_with(pattern: &str) -> String {
    pattern.rsplit('.').fold("x".to_owned(), |value, key| {
        let key = key.replace('*', "a");
        match key.strip_suffix("[]") {
            Some(list) => format!("{{{list}: [{value}]}}"),
            None => format!("{{{key}: {value}}}"),
        }
    })
}

#[test]
fn each_key_that_is_refused_or_warned_about_is_met_with_its_own_reason() {
    for (pattern, verdict) in keys::all() {
        let (level, why) = match verdict {
            Verdict::Refused(why) => (Level::Error, why),
            Verdict::Warned(why) => (Level::Warning, why),
            Verdict::Honoured | Verdict::NoEffect(_) | Verdict::ByValue(_) => continue,
        };
        let (mut sources, mut findings) = (Sources::default(), Findings::default());
        let file = sources.add("compose.yaml", file_with(pattern));
        let tree = parse(&sources, file, &mut findings).expect("it is a mapping");
        every_key(&tree, &mut findings);
        let told: Vec<_> = findings
            .sorted()
            .into_iter()
            .map(|found| (found.level, found.key.clone(), found.message.as_str()))
            .collect();
        let key = pattern.replace('*', "a").replace("[]", "[0]");
        assert_eq!(told, [(level, key, why)]);
    }
}

#[test]
fn the_table_names_each_key_once_and_every_parent() {
    let mut seen = std::collections::HashSet::new();
    for (pattern, _) in keys::all() {
        assert!(seen.insert(pattern), "{pattern} is given twice");
        let parent = pattern
            .rsplit_once('.')
            .map(|(parent, _)| parent.trim_end_matches("[]"));
        assert!(
            parent.is_none_or(|parent| TABLE.contains_key(parent)),
            "{pattern} has no parent in the table"
        );
    }
}

#[test]
fn reasons_say_what_to_do_in_one_line() {
    for (pattern, verdict) in keys::all() {
        let reason = match verdict {
            Verdict::Honoured => continue,
            Verdict::NoEffect(why) | Verdict::Warned(why) | Verdict::Refused(why) | Verdict::ByValue(why) => {
                why
            }
        };
        assert!(
            reason.len() > 10 && !reason.ends_with('.') && !reason.contains("  "),
            "{pattern}: {reason}"
        );
    }
}

//! The parts of an explanation: its issues and the heading of its fixes.

use std::collections::BTreeSet;

use shoal_text::words::or_dash;

use crate::api::why::{Fix, Issue};

/// Maximum number of task or node names in one cell.
const NAMES_MAX: usize = 3;

/// Returns the tasks, nodes, state and reason of each issue. Tasks with the same state and reason share a row.
pub fn issue_rows(issues: &[Issue]) -> Vec<[String; 4]> {
    let mut groups: Vec<Vec<&Issue>> = Vec::new();
    for issue in issues {
        let is_same = |other: &Issue| other.status == issue.status && other.reason == issue.reason;
        match groups.iter().position(|group| is_same(group[0])) {
            Some(index) => groups[index].push(issue),
            None => groups.push(vec![issue]),
        }
    }
    let row = |group: Vec<&Issue>| {
        [
            name_list(group.iter().map(|issue| issue.name.as_str())),
            name_list(group.iter().map(|issue| or_dash(&issue.node))),
            group[0].status.clone(),
            group[0].reason.clone(),
        ]
    };
    groups.into_iter().map(row).collect()
}

/// Joins the distinct names. Of many, names the first and counts the rest.
fn name_list<'n>(names: impl Iterator<Item = &'n str>) -> String {
    let mut seen = BTreeSet::new();
    let distinct: Vec<&str> = names.filter(|name| seen.insert(*name)).collect();
    match distinct.as_slice() {
        [first, rest @ ..] if distinct.len() > NAMES_MAX => format!("{first} and {} more", rest.len()),
        all => all.join(", "),
    }
}

pub const fn fixes_heading(fixes: &[Fix]) -> &'static str {
    match fixes {
        [_] => "Suggested fix",
        _ => "Suggested fixes, closest fit first (any one is enough)",
    }
}

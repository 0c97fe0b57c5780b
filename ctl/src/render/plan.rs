//! Renders plans as text and as JSON. Neither contains secret values.

use serde_json::{Value, json};

use super::table::cut;
use crate::client::{StackChange, StackDeployed};
use crate::plan::{Change, Effect, FieldChange, What};

/// Maximum length of a value in text output. JSON output is not truncated.
const VALUE_CHARACTERS_MAX: usize = 200;

/// Renders one line per changed object with its fields below it, followed by a summary.
#[must_use]
pub fn text(changes: &[Change]) -> String {
    let mut out = String::new();
    for change in changes {
        if change.what == What::Unchanged && change.notes.is_empty() {
            continue;
        }
        let (kind, name, word) = (&change.kind, &change.name, change.what.word());
        out.push_str(&format!("{} {kind} {name}: {word}\n", sign(change.what)));
        for field in &change.fields {
            out.push_str(&format!("    {}\n", line(field, change.what)));
        }
        for note in &change.notes {
            out.push_str(&format!("    note: {note}\n"));
        }
    }
    out.push_str(&sum(changes));
    out
}

const fn sign(what: What) -> char {
    match what {
        What::Created => '+',
        What::Removed => '-',
        What::InPlace | What::Rolled | What::NewVersion => '~',
        What::Unchanged => '=',
    }
}

/// Formats a field change. For a rolling update, marks the fields that cause tasks to be replaced.
fn line(field: &FieldChange, what: What) -> String {
    let shown = |value: &String| cut(&value.escape_debug().to_string(), VALUE_CHARACTERS_MAX);
    let name = &field.field;
    let text = match (&field.before, &field.after) {
        (Some(before), Some(after)) => format!("{name}: {} → {}", shown(before), shown(after)),
        (None, Some(after)) if what == What::Created => format!("{name}: {}", shown(after)),
        (None, Some(after)) => format!("{name}: added {}", shown(after)),
        (Some(before), None) => format!("{name}: removed {}", shown(before)),
        (None, None) => name.clone(),
    };
    match (what, field.effect) {
        (What::Rolled, Effect::Rolls) => format!("{text} (replaces tasks)"),
        (What::Rolled, Effect::Misfits) => format!("{text} (replaces tasks that no longer fit)"),
        _ => text,
    }
}

/// Formats a summary such as `1 created, 2 rolled, 4 unchanged`, omitting zero counts.
fn sum(changes: &[Change]) -> String {
    let order = [
        What::Created,
        What::Rolled,
        What::InPlace,
        What::NewVersion,
        What::Removed,
        What::Unchanged,
    ];
    let count = |what: What| changes.iter().filter(|change| change.what == what).count();
    let parts: Vec<String> = order
        .into_iter()
        .filter(|what| count(*what) > 0)
        .map(|what| format!("{} {}", count(what), what.word()))
        .collect();
    if parts.is_empty() {
        return "nothing\n".to_owned();
    }
    format!("{}\n", parts.join(", "))
}

/// Converts a plan to JSON, one object per change.
#[must_use]
pub fn json(changes: &[Change]) -> Vec<Value> {
    let field = |field: &FieldChange| {
        json!({
            "Field": field.field,
            "Before": field.before,
            "After": field.after,
            "ReplacesTasks": field.effect != Effect::InPlace,
        })
    };
    let change = |change: &Change| {
        json!({
            "Type": "change",
            "Kind": change.kind,
            "Name": change.name,
            "Change": change.what.word(),
            "Fields": change.fields.iter().map(field).collect::<Vec<_>>(),
            "Notes": change.notes,
        })
    };
    changes.iter().map(change).collect()
}

/// Converts a completed deployment to JSON: one object per change, with its notes from `changes`, and a last
/// object with the stack's revision.
#[must_use]
pub fn done(stack: &str, deployed: &StackDeployed, changes: &[Change]) -> Vec<Value> {
    let line = |(done, change): (&StackChange, &Change)| {
        json!({
            "Type": "change",
            "Kind": done.kind,
            "Name": done.name,
            "ID": done.id,
            "Change": done.what,
            "Notes": change.notes,
            "Message": done.words(),
        })
    };
    let accepted = json!({
        "Type": "accepted",
        "Stack": stack,
        "Revision": deployed.revision,
        "Message": format!("stack {stack} is at revision {}", deployed.revision),
    });
    let lines = deployed.changes.iter().zip(changes).map(line);
    lines.chain([accepted]).collect()
}

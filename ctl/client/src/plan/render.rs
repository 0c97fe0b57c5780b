//! Renders a plan, the changes that a deploy makes or would make, as text and as JSON. Neither contains
//! secret values.

use serde_json::{Value, json};
use shoal_text::escape;
use shoal_text::words::truncate;

use crate::api::{DeployResult, StackChange};
use crate::plan::{ChangeKind, FieldChange, PlannedChange, TaskImpact};

/// Maximum length of a value in text output. JSON output is not truncated.
const MAX_VALUE_CHARS: usize = 200;

/// Renders one line per changed object with its fields below it, followed by a summary.
pub fn text(changes: &[PlannedChange]) -> String {
    let mut out = String::new();
    for change in changes {
        if change.change_kind == ChangeKind::Unchanged && change.notes.is_empty() {
            continue;
        }
        let (kind, name, label) = (&change.kind, &change.name, change.change_kind.as_str());
        out.push_str(&format!("{} {kind} {name}: {label}\n", sign(change.change_kind)));
        for field in &change.fields {
            out.push_str(&format!("    {}\n", line(field, change.change_kind)));
        }
        for note in &change.notes {
            out.push_str(&format!("    note: {}\n", escape::line(note)));
        }
    }
    out.push_str(&summary(changes));
    out
}

pub(crate) const fn sign(change_kind: ChangeKind) -> char {
    match change_kind {
        ChangeKind::Created => '+',
        ChangeKind::Removed => '-',
        ChangeKind::InPlace
        | ChangeKind::Rolled
        | ChangeKind::Released
        | ChangeKind::Reverted
        | ChangeKind::NewVersion => '~',
        ChangeKind::Unchanged => '=',
    }
}

/// Escapes line breaks and other control characters. The value is printed without quotes, so its own need no escape.
fn escape_unquoted(value: &str) -> String {
    let escaped = value.escape_debug().to_string();
    escaped.replace(r#"\""#, "\"").replace(r"\'", "'")
}

/// Formats a field change. For a rolling update, marks the fields that cause tasks to be replaced.
pub fn line(field: &FieldChange, change_kind: ChangeKind) -> String {
    let format_value = |value: &String| match value.as_str() {
        // The marker for a variable without a value. JSON keeps it.
        "(taken out)" => "(unset)".to_owned(),
        value => truncate(&escape_unquoted(value), MAX_VALUE_CHARS),
    };
    let name = escape::line(&field.field);
    let text = match (&field.before, &field.after) {
        (Some(before), Some(after)) => format!("{name}: {} → {}", format_value(before), format_value(after)),
        (None, Some(after)) if change_kind == ChangeKind::Created => {
            format!("{name}: {}", format_value(after))
        }
        (None, Some(after)) => format!("{name}: added {}", format_value(after)),
        (Some(before), None) => format!("{name}: removed {}", format_value(before)),
        (None, None) => name,
    };
    match (change_kind, field.effect) {
        (ChangeKind::Rolled | ChangeKind::Released, TaskImpact::ReplacesAll) => {
            format!("{text} (replaces tasks)")
        }
        (ChangeKind::Rolled, TaskImpact::ReplacesMisplaced) => {
            format!("{text} (replaces tasks that no longer fit)")
        }
        _ => text,
    }
}

/// Formats a summary such as `1 created, 1 rolling update, 4 unchanged`, omitting zero counts.
pub fn summary(changes: &[PlannedChange]) -> String {
    let order = [
        ChangeKind::Created,
        ChangeKind::Rolled,
        ChangeKind::Released,
        ChangeKind::Reverted,
        ChangeKind::InPlace,
        ChangeKind::NewVersion,
        ChangeKind::Removed,
        ChangeKind::Unchanged,
    ];
    let part = |kind: ChangeKind| {
        let count = changes.iter().filter(|change| change.change_kind == kind).count();
        let is_noun = matches!(
            kind,
            ChangeKind::Rolled | ChangeKind::Released | ChangeKind::NewVersion
        );
        let plural = if is_noun && count > 1 { "s" } else { "" };
        (count > 0).then(|| format!("{count} {}{plural}", kind.as_str()))
    };
    let parts: Vec<String> = order.into_iter().filter_map(part).collect();
    if parts.is_empty() {
        return "nothing\n".to_owned();
    }
    format!("{}\n", parts.join(", "))
}

/// Converts a plan to JSON, one object per change.
pub fn json(changes: &[PlannedChange]) -> Vec<Value> {
    let field = |field: &FieldChange| {
        json!({
            "Key": field.field,
            "Before": field.before,
            "After": field.after,
            "ReplacesTasks": field.effect != TaskImpact::InPlace,
        })
    };
    let change = |change: &PlannedChange| {
        json!({
            "Type": "change",
            "Kind": change.kind,
            "Name": change.name,
            "Action": change.change_kind.as_str(),
            "Fields": change.fields.iter().map(field).collect::<Vec<_>>(),
            "Notes": change.notes,
        })
    };
    changes.iter().map(change).collect()
}

/// Converts a completed deployment to JSON: one object per change, with its notes from `changes`, and a last
/// object with the stack's revision.
pub fn deployment_json(stack: &str, deployed: &DeployResult, changes: &[PlannedChange]) -> Vec<Value> {
    let line = |(applied, change): (&StackChange, &PlannedChange)| {
        json!({
            "Type": "change",
            "Kind": applied.kind,
            "Name": applied.name,
            "ID": applied.id,
            "Action": applied.action,
            "Notes": change.notes,
            "Message": applied.summary(),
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

#[cfg(test)]
mod tests {
    #[test]
    fn a_value_keeps_its_quotes_and_stays_on_one_line() {
        assert_eq!(super::escape_unquoted("[\"it's\"]\n\x1b"), r#"["it's"]\n\u{1b}"#);
    }
}

//! Checks of wire values that several messages share. The macros in `macros.rs` attach one to a field with
//! `where`, and add the field's name to the error.

use std::fmt::Display;
use std::ops::RangeInclusive;

use super::InvalidField;
use crate::limits::DURATION_MS_MAX;

pub(super) type Checked = Result<(), InvalidField>;

/// Fails with the message from `problem` unless `is_valid`.
pub(super) fn ensure<P: Into<String>>(is_valid: bool, problem: impl FnOnce() -> P) -> Checked {
    if is_valid {
        return Ok(());
    }
    Err(InvalidField::new("", problem()))
}

/// Unwraps a required field.
pub(super) fn required<W>(value: Option<W>, field: &str) -> Result<W, InvalidField> {
    value.ok_or_else(|| InvalidField::new(field, "is missing"))
}

/// Converts the number of an enum value, and rejects unknown numbers.
pub(super) fn enumeration<W: TryFrom<i32>>(number: i32, field: &str) -> Result<W, InvalidField> {
    let remedy = "it must be supported by both the sender's and the receiver's version";
    W::try_from(number).map_err(|_| InvalidField::new(field, format!("unknown value {number}: {remedy}")))
}

/// Applies `check` to an optional value.
pub(super) fn if_set<W>(check: impl Fn(&W) -> Checked) -> impl Fn(&Option<W>) -> Checked {
    move |value| value.as_ref().map_or(Ok(()), &check)
}

/// Applies `check` to each entry of a list.
pub(super) fn each<W>(check: impl Fn(&W) -> Checked) -> impl Fn(&[W]) -> Checked {
    move |values| {
        let mut entries = values.iter().enumerate();
        entries.try_for_each(|(index, value)| check(value).map_err(|error| error.at_index(index)))
    }
}

pub(super) fn entry_count(count: usize, limit: usize) -> Checked {
    ensure(count <= limit, || {
        format!("has {count} entries: the limit is {limit}")
    })
}

pub(super) fn max_entries<W>(limit: usize) -> impl Fn(&[W]) -> Checked {
    move |values| entry_count(values.len(), limit)
}

pub(super) fn max_bytes(limit: usize) -> impl Fn(&str) -> Checked {
    move |text| {
        let bytes = text.len();
        ensure(bytes <= limit, || {
            format!("is {bytes} bytes long: the limit is {limit}")
        })
    }
}

pub(super) fn not_empty(problem: &'static str) -> impl Fn(&str) -> Checked {
    move |text| ensure(!text.is_empty(), || problem)
}

pub(super) fn in_range<N: PartialOrd + Display>(range: RangeInclusive<N>) -> impl Fn(&N) -> Checked {
    move |number| {
        let problem = || format!("{number} is out of range: {} to {}", range.start(), range.end());
        ensure(range.contains(number), problem)
    }
}

pub(super) fn nonzero_port(port: &u32) -> Checked {
    ensure(*port != 0, || "0 is not a port: 1 to 65535")
}

/// Checks that a delay or window in a spec is at most ten years.
pub(super) fn duration(ms: &u64) -> Checked {
    ensure(*ms <= DURATION_MS_MAX, || {
        format!("{ms} ms exceeds the limit of ten years")
    })
}

/// Checks a name: ASCII letters, digits, `-`, `_` and `.`, starting and ending with a letter or digit.
pub(super) fn valid_name(limit: usize) -> impl Fn(&str) -> Checked {
    move |name| {
        let is_name_char = |c: char| c.is_ascii_alphanumeric() || matches!(c, '-' | '_' | '.');
        let is_end_char = |c: char| c.is_ascii_alphanumeric();
        let is_valid =
            name.chars().all(is_name_char) && name.starts_with(is_end_char) && name.ends_with(is_end_char);
        let expected = "letters, digits, - _ and . with a letter or digit first and last";
        let problem = || format!("{name:?} is not a name: expected 1 to {limit} {expected}");
        ensure(is_valid && name.len() <= limit, problem)
    }
}

/// Checks an absolute path: at most 4,096 bytes, without NUL.
pub(super) fn absolute_path(path: &str) -> Checked {
    max_bytes(4_096)(path)?;
    let problem = || format!("{path:?} is not an absolute path: it must begin with /");
    ensure(path.starts_with('/') && !path.contains('\0'), problem)
}

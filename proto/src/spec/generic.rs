//! Generic resources: discrete node resources such as GPUs or licences.
//!
//! Each kind is either a count (`ssd=4`) or a list of names (`gpu=GPU-1,GPU-2`). This module defines, parses
//! and validates a node's inventory, a task's request and a task's allocation.

use std::collections::BTreeMap;
use std::fmt;

use serde::{Deserialize, Serialize};

/// Maximum number of kinds per node or task.
pub const KINDS_MAX: usize = 100;

/// Maximum number of named resources of one kind.
pub const NAMES_MAX: usize = 1_000;

/// Maximum length of a kind or name, in bytes.
pub const NAME_LEN_MAX: usize = 128;

/// Maximum count of an unnamed resource.
pub const COUNT_MAX: u64 = 1_000_000;

/// Generic resources by kind: a node's inventory or a task's allocation.
pub type GenericResources = BTreeMap<String, ResourceAmount>;

/// A task's generic resource requests by kind.
pub type ResourceRequests = BTreeMap<String, ResourceRequest>;

/// A non-zero amount of one kind of generic resource.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename = "Portion")]
pub enum ResourceAmount {
    /// A number of interchangeable units.
    Count(u64),
    /// Named units, in the order in which the node lists them.
    Named(Vec<String>),
}

/// A task's request for one kind of generic resource.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename = "Wish")]
pub struct ResourceRequest {
    /// The requested units.
    pub quantity: Quantity,
    /// The Engine's device driver. Empty selects the driver configured on the node.
    pub driver: String,
    /// Driver capabilities, such as `compute`.
    pub capabilities: Vec<String>,
    pub options: BTreeMap<String, String>,
}

/// Selects the units of a generic resource that a task needs.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Quantity {
    /// This number of arbitrary units.
    Count(u64),
    /// All of the node's units, exclusively.
    All,
    /// Specific units, by name or by zero-based index in the node's list.
    #[serde(rename = "These")]
    Specific(Vec<String>),
}

/// An error from parsing or validating generic resources.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum GenericResourceError {
    /// The text has no `KIND=` prefix.
    #[error("{0:?} has no resource kind: write KIND=COUNT or KIND=NAME, such as ssd=4 or gpu=GPU-1,GPU-2")]
    NoKind(String),
    /// The kind is empty, too long or has an invalid character.
    #[error(
        "{0:?} is not a valid resource kind: expected 1 to {NAME_LEN_MAX} letters, digits, - _ . and /, \
         such as gpu"
    )]
    Kind(String),
    /// A name is empty, too long or has an invalid character.
    #[error(
        "{name:?} is not a valid {kind} name: expected 1 to {NAME_LEN_MAX} characters without spaces and \
         commas"
    )]
    Name {
        kind: String,
        /// The invalid name.
        name: String,
    },
    /// The count is out of range.
    #[error("{kind}={count}: expected a count from 1 to {COUNT_MAX}")]
    Count {
        kind: String,
        /// The invalid count.
        count: String,
    },
    /// A list of names contains a number.
    #[error("{kind} mixes a number with other values: use a single count, or non-numeric names")]
    Mixed { kind: String },
    /// A name occurs twice.
    #[error("{kind} {name} is listed twice")]
    Duplicate { kind: String, name: String },
    /// There are too many kinds, or too many names of one kind.
    #[error("{what}: {found} entries exceed the limit of {limit}")]
    TooMany {
        /// The list that is too long.
        what: String,
        /// Its length.
        found: usize,
        /// The maximum length.
        limit: usize,
    },
}

impl ResourceAmount {
    /// Returns the number of units.
    pub fn size(&self) -> u64 {
        match self {
            Self::Count(count) => *count,
            Self::Named(names) => names.len() as u64,
        }
    }

    /// Validates the amount as a node's inventory of `kind`.
    ///
    /// Fails if the amount is zero or too large, or a name is invalid, numeric or repeated.
    pub fn validate(&self, kind: &str) -> Result<(), GenericResourceError> {
        let names = match self {
            Self::Count(count) => return validate_count(kind, *count),
            Self::Named(names) => names,
        };
        validate_names(kind, names)?;
        if names.iter().any(|name| name.parse::<i64>().is_ok()) {
            return Err(GenericResourceError::Mixed {
                kind: kind.to_owned(),
            });
        }
        Ok(())
    }
}

impl ResourceRequest {
    /// Creates a request without a driver, capabilities or options.
    pub const fn new(quantity: Quantity) -> Self {
        Self {
            quantity,
            driver: String::new(),
            capabilities: Vec::new(),
            options: BTreeMap::new(),
        }
    }
}

impl Quantity {
    /// Validates the quantity as a request for `kind`.
    ///
    /// Fails if the quantity is zero or too large, or a name is invalid or repeated.
    pub fn validate(&self, kind: &str) -> Result<(), GenericResourceError> {
        match self {
            Self::Count(count) => validate_count(kind, *count),
            Self::All => Ok(()),
            Self::Specific(names) => validate_names(kind, names),
        }
    }
}

/// Validates a kind and converts it to lower case. Kinds are case-insensitive, as in the container's
/// environment variable.
///
/// Fails if the kind is empty, too long or has an invalid character.
pub fn parse_kind(text: &str) -> Result<String, GenericResourceError> {
    let text = text.trim();
    let is_allowed = |c: char| c.is_ascii_alphanumeric() || "-_./".contains(c);
    if text.is_empty() || text.len() > NAME_LEN_MAX || !text.chars().all(is_allowed) {
        return Err(GenericResourceError::Kind(text.to_owned()));
    }
    Ok(text.to_ascii_lowercase())
}

/// Parses a node's inventory in the syntax of the Engine's `node-generic-resources` option: `ssd=4`,
/// `gpu=GPU-1,gpu=GPU-2`, or the short form `gpu=GPU-1,GPU-2`. A single number is a count, and all other
/// values are names.
///
/// Fails on a missing or invalid kind, count or name.
pub fn parse(text: &str) -> Result<GenericResources, GenericResourceError> {
    let mut values = BTreeMap::<String, Vec<&str>>::new();
    // An item without `KIND=` belongs to the preceding kind.
    let mut current_kind = None;
    for item in text.split(',').map(str::trim) {
        let value = match item.split_once('=') {
            Some((name, value)) => {
                current_kind = Some(parse_kind(name)?);
                value.trim()
            }
            None => item,
        };
        let kind = current_kind
            .clone()
            .ok_or_else(|| GenericResourceError::NoKind(text.to_owned()))?;
        values.entry(kind).or_default().push(value);
    }
    let to_entry = |(kind, values): (String, Vec<&str>)| {
        let amount = match values.as_slice() {
            // A negative number becomes zero, which validation rejects.
            [count] if count.parse::<i64>().is_ok() => ResourceAmount::Count(count.parse().unwrap_or(0)),
            names => ResourceAmount::Named(names.iter().map(|name| (*name).to_owned()).collect()),
        };
        amount.validate(&kind)?;
        Ok((kind, amount))
    };
    values.into_iter().map(to_entry).collect()
}

/// Parses a task's request for one kind: `gpu=2`, `gpu=all` or `gpu=GPU-1,GPU-2`.
///
/// Fails on a missing or invalid kind, count or name.
pub fn parse_request(text: &str) -> Result<(String, Quantity), GenericResourceError> {
    let (name, value) = text
        .split_once('=')
        .ok_or_else(|| GenericResourceError::NoKind(text.to_owned()))?;
    let kind = parse_kind(name)?;
    let quantity = match value.trim() {
        "all" => Quantity::All,
        // A negative number becomes zero, which validation rejects.
        number if number.parse::<i64>().is_ok() => Quantity::Count(number.parse().unwrap_or(0)),
        names => Quantity::Specific(names.split(',').map(|name| name.trim().to_owned()).collect()),
    };
    quantity.validate(&kind)?;
    Ok((kind, quantity))
}

/// Formats resources for display, for example `gpu=GPU-1,GPU-2 ssd=4`.
pub fn format_resources(resources: &GenericResources) -> String {
    let parts: Vec<String> = resources
        .iter()
        .map(|(kind, amount)| format!("{kind}={amount}"))
        .collect();
    parts.join(" ")
}

fn validate_count(kind: &str, count: u64) -> Result<(), GenericResourceError> {
    if (1..=COUNT_MAX).contains(&count) {
        return Ok(());
    }
    Err(GenericResourceError::Count {
        kind: kind.to_owned(),
        count: count.to_string(),
    })
}

fn validate_names(kind: &str, names: &[String]) -> Result<(), GenericResourceError> {
    if names.len() > NAMES_MAX {
        return Err(GenericResourceError::TooMany {
            what: kind.to_owned(),
            found: names.len(),
            limit: NAMES_MAX,
        });
    }
    let is_allowed = |c: char| c.is_ascii_graphic() && c != ',';
    let is_name = |name: &str| !name.is_empty() && name.len() <= NAME_LEN_MAX && name.chars().all(is_allowed);
    let invalid = names.iter().find(|name| !is_name(name));
    // An empty list is reported as an empty name.
    let invalid = invalid.cloned().or_else(|| names.is_empty().then(String::new));
    let kind = kind.to_owned();
    if let Some(name) = invalid {
        return Err(GenericResourceError::Name { kind, name });
    }
    let duplicate = (1..names.len()).find(|index| names[..*index].contains(&names[*index]));
    match duplicate.map(|index| names[index].clone()) {
        Some(name) => Err(GenericResourceError::Duplicate { kind, name }),
        None => Ok(()),
    }
}

impl fmt::Display for ResourceAmount {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Count(count) => write!(f, "{count}"),
            Self::Named(names) => write!(f, "{}", names.join(",")),
        }
    }
}

impl fmt::Display for Quantity {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Count(count) => write!(f, "{count}"),
            Self::All => write!(f, "all"),
            Self::Specific(names) => write!(f, "{}", names.join(",")),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::{Quantity, ResourceAmount, format_resources, parse, parse_request};

    fn named(names: &[&str]) -> ResourceAmount {
        ResourceAmount::Named(names.iter().map(|name| (*name).to_owned()).collect())
    }

    #[test]
    fn parses_counts_and_names() {
        let resources = parse("ssd=4, GPU=GPU-1,gpu=GPU-2,GPU-3").unwrap();
        assert_eq!(resources["ssd"], ResourceAmount::Count(4));
        assert_eq!(resources["gpu"], named(&["GPU-1", "GPU-2", "GPU-3"]));
        assert_eq!(format_resources(&resources), "gpu=GPU-1,GPU-2,GPU-3 ssd=4");
        assert_eq!(
            parse("gpu=vendor.com/gpu=0").unwrap()["gpu"],
            named(&["vendor.com/gpu=0"])
        );
    }

    #[test]
    fn parses_requests() {
        assert_eq!(
            parse_request("GPU=2").unwrap(),
            ("gpu".to_owned(), Quantity::Count(2))
        );
        assert_eq!(parse_request("gpu=all").unwrap().1, Quantity::All);
        let specific = Quantity::Specific(vec!["0".to_owned(), "GPU-3".to_owned()]);
        assert_eq!(parse_request("gpu=0, GPU-3").unwrap().1, specific);
        for (text, expected) in [
            ("gpu", "has no resource kind"),
            ("gpu=0", "expected a count from 1"),
            ("gpu=", "is not a valid gpu name"),
            ("gpu=a,a", "listed twice"),
        ] {
            let error = parse_request(text).unwrap_err().to_string();
            assert!(error.contains(expected), "{text:?}: {error}");
        }
    }

    #[test]
    fn rejects_invalid_inventories() {
        for (text, expected) in [
            ("", "has no resource kind"),
            ("gpu", "has no resource kind"),
            ("=4", "is not a valid resource kind"),
            ("big disk=4", "is not a valid resource kind"),
            ("gpu=", "is not a valid gpu name"),
            ("gpu=a b", "is not a valid gpu name"),
            ("gpu=GPU-1,,GPU-2", "is not a valid gpu name"),
            ("ssd=0", "expected a count from 1"),
            ("ssd=-1", "expected a count from 1"),
            ("ssd=1,ssd=x", "use a single count, or non-numeric names"),
            ("ssd=1,ssd=2", "use a single count, or non-numeric names"),
            ("gpu=a,gpu=b,gpu=a", "gpu a is listed twice"),
        ] {
            let error = parse(text).unwrap_err().to_string();
            assert!(error.contains(expected), "{text:?}: {error}");
        }
    }
}

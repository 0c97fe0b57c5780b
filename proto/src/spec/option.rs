//! The table of plain container options: single values that reach the Docker Engine unchanged.
//!
//! The Compose reader and its key table, the service flags, plans, `inspect` and the Docker API all iterate over
//! [`PLAIN_OPTIONS`]. An option such as `oom_score_adj` thus needs one row here, and these additions:
//!
//! | path from the repository root | add |
//! | --- | --- |
//! | `proto/src/spec/container.rs` | the field, last in `ContainerSpec`, with `#[serde(default)]` |
//! | `proto/src/spec/option.rs` | the row, and a constant for an integer's range |
//! | `proto/shoal/v1/specs.proto` | the wire field, with its level |
//! | `proto/src/wire/convert/container.rs` | the field's name, with the same range or validation function as the row |
//! | `proto/src/level.rs` | the entry in `ADDITIONS` |
//! | `agent/src/engine/docker/create.rs` | the field of the Engine's request |
//!
//! If `keys.rs` lists the key as rejected or ignored, delete that row. Then regenerate the key and command references.
//! An option with its own syntax, such as `ulimits`, needs code in each interface instead of a row. Tests fail until
//! `proto/src/sample.rs` has the field, and plans, `inspect`, the Docker API and `migrate export` handle it.

use std::fmt;
use std::ops::RangeInclusive;

use serde::Serialize;

use super::container::ContainerSpec;
use super::engine::{validate_cpuset, validate_runtime};
use crate::value::InvalidValue;

/// The valid values of [`ContainerSpec::oom_score_adj`].
pub const OOM_SCORE_ADJ_RANGE: RangeInclusive<i64> = -1_000..=1_000;

/// Builds the [`Accessor`] of a field.
macro_rules! field {
    ($($name:ident).+) => {
        Accessor { get: |spec| &spec.$($name).+, set: |spec, value| spec.$($name).+ = value }
    };
}

/// Every plain option. Flags appear in the help in this order.
pub static PLAIN_OPTIONS: &[PlainOption] = &[
    PlainOption {
        compose_key: "cgroup_parent",
        docker_key: DockerKey::HostConfig("CgroupParent"),
        flag: None,
        kind: OptionKind::Text(field!(engine.cgroup_parent), |text| Ok(text.to_owned())),
    },
    PlainOption {
        compose_key: "cpuset",
        docker_key: DockerKey::HostConfig("CpusetCpus"),
        flag: None,
        kind: OptionKind::Text(field!(engine.cpuset), validate_cpuset),
    },
    PlainOption {
        compose_key: "oom_kill_disable",
        docker_key: DockerKey::HostConfig("OomKillDisable"),
        flag: None,
        kind: OptionKind::Switch(field!(engine.oom_kill_disable)),
    },
    PlainOption {
        compose_key: "oom_score_adj",
        docker_key: DockerKey::Swarm("OomScoreAdj"),
        flag: Some(OptionFlag {
            name: "oom-score-adj",
            value: ("N", "500"),
            help: "Adjust the host's out-of-memory score",
        }),
        kind: OptionKind::Integer(field!(oom_score_adj), OOM_SCORE_ADJ_RANGE, "a score"),
    },
    PlainOption {
        compose_key: "runtime",
        docker_key: DockerKey::HostConfig("Runtime"),
        flag: None,
        kind: OptionKind::Text(field!(engine.runtime), validate_runtime),
    },
];

/// A field of [`ContainerSpec`], with its name in each interface.
pub struct PlainOption {
    /// The key under a Compose service, and in a plan.
    pub compose_key: &'static str,
    /// The key in Docker's JSON.
    pub docker_key: DockerKey,
    /// The flag of `service create`, `service update` and `run`.
    pub flag: Option<OptionFlag>,
    /// The field and its valid values.
    pub kind: OptionKind,
}

/// The place of an option in the JSON of a container spec.
#[derive(Clone, Copy)]
pub enum DockerKey {
    /// A key of Swarm's `ContainerSpec`, in both the Docker API and `inspect`.
    Swarm(&'static str),
    /// A key that Swarm lacks. Only `inspect` shows it, under `HostConfig`.
    HostConfig(&'static str),
}

/// The command-line flag of an option.
pub struct OptionFlag {
    /// The long name, without the leading dashes.
    pub name: &'static str,
    /// The value's placeholder in the help, and a valid example.
    pub value: (&'static str, &'static str),
    /// One line of help. The client appends an integer's range.
    pub help: &'static str,
}

/// The type of an option.
pub enum OptionKind {
    /// A boolean. False means unset.
    Switch(Accessor<bool>),
    /// A number, its range, and the noun in the message `"x" is not a score`.
    Integer(Accessor<Option<i64>>, RangeInclusive<i64>, &'static str),
    /// A string and its validation. Empty means unset.
    Text(Accessor<String>, fn(&str) -> Result<String, InvalidValue>),
}

/// Access to one field of a container spec.
pub struct Accessor<T> {
    get: fn(&ContainerSpec) -> &T,
    /// Stores a value without validating it.
    pub set: fn(&mut ContainerSpec, T),
}

/// The value of an option that is set.
#[derive(Serialize)]
#[serde(untagged)]
enum OptionValue<'a> {
    Switch(bool),
    Integer(i64),
    Text(&'a str),
}

impl PlainOption {
    /// Returns the option's value in `spec`, or `None` if it is unset.
    pub fn get(&self, spec: &ContainerSpec) -> Option<impl fmt::Display + Serialize> {
        match &self.kind {
            OptionKind::Switch(field) => (field.get)(spec).then_some(OptionValue::Switch(true)),
            OptionKind::Integer(field, ..) => (field.get)(spec).map(OptionValue::Integer),
            OptionKind::Text(field, _) => {
                let text = (field.get)(spec);
                (!text.is_empty()).then_some(OptionValue::Text(text))
            }
        }
    }
}

impl fmt::Display for OptionValue<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Switch(value) => value.fmt(f),
            Self::Integer(value) => value.fmt(f),
            Self::Text(value) => value.fmt(f),
        }
    }
}

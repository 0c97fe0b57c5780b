//! Compose file support: loads a set of files, validates them and converts them into a stack spec.
//!
//! The pipeline reads local files and never contacts the cluster, so a stack can be fully checked before any
//! change is made. Each stage adds its errors and warnings to a shared list and continues where it can, so
//! one run reports all problems. Values keep their source locations up to the model, which lets a finding
//! point at a file, line and column.
//!
//! | Stage | Module | Result |
//! | --- | --- | --- |
//! | 1 | `parse` | A YAML tree per document, with source locations |
//! | 2 | `interpolate` | Variables substituted in scalar values |
//! | 3 | `normal` | Short syntax rewritten as long syntax |
//! | 4 | `include`, `extends` | References to other files and services expanded |
//! | 5 | `merge` | One tree for all files |
//! | 6 | `check` | Every key looked up in the `keys` table |
//! | 7 | `read` | The typed `model` |
//! | 8 | `check` | Rules that involve several keys or services validated |
//! | 9 | `convert` | The specs and blobs to send to the cluster |
//!
//! `load` runs stages 1 to 8, and `convert` runs stage 9.

mod bounded;
pub mod build;
pub mod check;
pub mod convert;
pub mod dotenv;
pub mod emit;
pub mod extends;
pub mod finding;
pub mod fragment;
pub mod include;
pub mod interpolate;
pub mod keys;
mod layout;
pub mod load;
pub mod merge;
pub mod model;
pub mod normal;
pub mod parse;
pub mod path;
mod project;
pub mod read;
mod relocate;
pub mod run;
pub mod short;
pub mod source;
pub mod tree;
pub mod unset;
mod usual;
pub mod yaml_help;

pub use convert::{Blob, ConvertedStack, convert};
pub use finding::{Finding, Findings, Severity};
pub use load::{ComposeInput, LoadedStack, LoadOptions, LoadReport, load};

//! Compose file support: loads a set of files, validates them and converts them into a stack spec.
//!
//! The pipeline reads local files and never contacts the cluster, so a stack can be fully checked before any
//! change is made. Each stage adds its errors and warnings to a shared list and continues where it can, so
//! one run reports all problems. Values keep their source locations up to the model, which lets each error or
//! warning (a `Finding`) point at a file, line and column.
//!
//! | Stage | Module | Result |
//! | --- | --- | --- |
//! | 1 | `parse` | A YAML tree per document, with source locations |
//! | 2 | `interpolate` | Variables substituted in scalar values |
//! | 3 | `normalise` | Short syntax rewritten as long syntax |
//! | 4 | `include`, `extends` | References to other files and services expanded |
//! | 5 | `merge` | One tree for all files |
//! | 6 | `check` | Every key looked up in the `keys` table |
//! | 7 | `read` | The typed `model`, with each value validated |
//! | 8 | `check` | Rules that involve several keys or services validated |
//! | 9 | `convert` | The specs and blobs to send to the cluster |
//!
//! `load` runs stages 1 to 8, and `convert` runs stage 9.

pub mod build;
pub mod check;
pub mod convert;
pub mod finding;
pub mod keys;
pub mod load;
pub mod model;
pub mod read;
pub mod short_syntax;
pub mod source;
pub mod yaml;

pub use convert::{Blob, ConvertedStack, convert};
pub use finding::{Finding, Findings, Severity};
pub use load::{ComposeInput, LoadOptions, LoadReport, LoadedStack, load};

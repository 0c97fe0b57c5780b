//! Configs: versioned data that tasks mount as a file. Unlike secrets, operators can read them back.

use crate::id::ConfigId;
use crate::object::content::Content;

/// Maximum size of a config in bytes.
pub const CONFIG_BYTES_MAX: usize = 1_000 * 1024;

/// A config's metadata and versions.
pub type Config = Content<ConfigId>;

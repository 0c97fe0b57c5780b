//! Secrets: versioned data that is exposed only to the tasks that use it.

use crate::id::SecretId;
use crate::object::content::Content;

/// Maximum size of a secret, in bytes.
pub const SECRET_BYTES_MAX: usize = 500 * 1024;

/// A secret and its versions.
pub type Secret = Content<SecretId>;

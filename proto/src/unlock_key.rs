//! The key without which a manager of a cluster with autolock does not start: `SHOALKEY-1-<64 hex digits>`.

use std::fmt;
use std::str::FromStr;

use data_encoding::HEXLOWER;
use serde::{Deserialize, Serialize};

const PREFIX: &str = "SHOALKEY-1-";

/// 256 random bits. Prints itself only where `reveal` is called.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct UnlockKey(pub [u8; 32]);

/// A text is no unlock key. It is not repeated: it may be most of one.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("not an unlock key: expected {PREFIX} and 64 hex digits, as `shoal cluster unlock-key` prints it")]
pub struct InvalidUnlockKey;

impl UnlockKey {
    /// The whole text, for the operator to keep.
    #[must_use]
    pub fn reveal(&self) -> String {
        format!("{PREFIX}{}", HEXLOWER.encode(&self.0))
    }
}

impl fmt::Debug for UnlockKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("UnlockKey")
    }
}

impl FromStr for UnlockKey {
    type Err = InvalidUnlockKey;

    fn from_str(text: &str) -> Result<Self, InvalidUnlockKey> {
        let digits = text.trim().strip_prefix(PREFIX);
        let bytes = digits.and_then(|digits| HEXLOWER.decode(digits.as_bytes()).ok()?.try_into().ok());
        bytes.map(Self).ok_or(InvalidUnlockKey)
    }
}

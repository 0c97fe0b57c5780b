//! The key that a manager needs in order to start when autolock is enabled: `SHOALKEY-1-<64 hex digits>`.

use std::fmt;
use std::str::FromStr;

use data_encoding::HEXLOWER;
use serde::{Deserialize, Serialize};

const PREFIX: &str = "SHOALKEY-1-";

/// A random 256-bit key. Only `reveal` returns its text; `Debug` omits it.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct UnlockKey(pub [u8; 32]);

/// A failure to parse an unlock key. The error omits the input, which may contain most of a key.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("not an unlock key: expected {PREFIX} and 64 hex digits, as `shoal cluster unlock-key` prints it")]
pub struct InvalidUnlockKey;

impl UnlockKey {
    /// Returns the full key as text, for the operator to store.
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

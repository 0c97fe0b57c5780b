//! Where the log stood when a certificate was signed: a manager that has not come so far cannot judge its key.

use std::fmt;

/// A place in the history of a cluster. Zero for a certificate that does not say: every state may judge that.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct SignedAt {
    /// Counts first: a recovery gives out indexes again.
    pub incarnation: u64,
    /// Of the last entry that the signer had applied.
    pub index: u64,
}

impl SignedAt {
    /// The part of a subject that holds it: `description` of X.520.
    pub const ATTRIBUTE: [u64; 4] = [2, 5, 4, 13];

    pub(super) fn parse(text: &str) -> Option<Self> {
        let (incarnation, index) = text.split_once('.')?;
        Some(Self {
            incarnation: incarnation.parse().ok()?,
            index: index.parse().ok()?,
        })
    }
}

impl fmt::Display for SignedAt {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}.{}", self.incarnation, self.index)
    }
}

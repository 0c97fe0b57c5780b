//! The Raft log position at which a certificate was signed.
//!
//! A manager that has not applied the log up to this position may not know the certificate's key yet, so it
//! must not reject the key as superseded.

use std::fmt;

/// A position in a cluster's history. It is zero for a certificate without this attribute, which any manager
/// can check regardless of its applied index.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct SignedAt {
    /// The cluster's incarnation, which each restore or quorum recovery increments. It is compared first,
    /// because a recovery reuses log indexes.
    pub incarnation: u64,
    /// The index of the last entry that the signing manager had applied.
    pub index: u64,
}

impl SignedAt {
    /// The OID of the subject attribute that stores the position: X.520 `description`.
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

//! Operators: the people and pipelines that manage the cluster, with their roles and rights.
//!
//! An operator joins with a one-use token of its own.

use std::collections::BTreeSet;
use std::fmt;
use std::str::FromStr;

use serde::{Deserialize, Serialize};

use crate::digest::Digest;
use crate::id::OperatorId;
use crate::object::Meta;
use crate::object::cluster::Cluster;
use crate::object::grant::{Grant, matches_pattern};
use crate::time::Timestamp;
use crate::value::InvalidValue;

/// Maximum number of operators on record, including revoked ones, but not revoked contexts of the shared token.
pub const OPERATORS_MAX: usize = 2_000;
/// Maximum number of stack patterns of one operator.
pub const PATTERNS_MAX: usize = 100;
/// How long an operator's token can be exchanged for a certificate: seven days.
pub const TOKEN_LIFETIME_MS: u64 = 7 * 24 * 3_600 * 1_000;
/// Maximum length of a name or a stack pattern, in bytes.
const NAME_BYTES_MAX: usize = 64;
/// Names that history and the audit log use for other actors.
const RESERVED_NAMES: [&str; 3] = ["anonymous", "leader", "local"];

/// An operator on record.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Operator {
    /// The id in the operator's certificate.
    pub id: OperatorId,
    /// The version and the cause of the last change.
    pub meta: Meta,
    /// The name, unique among operators that are not revoked. `None` only in the state of an earlier release, until
    /// the leader has migrated it.
    pub name: Option<String>,
    /// Whether the operator got a certificate with an earlier release's shared token. Without this record, that certificate
    /// would be an admin's.
    pub used_shared_token: bool,
    /// The role and its limits.
    pub rights: Rights,
    /// SHA-256 of the public key in the operator's certificate. `None` until the token is used.
    pub key: Option<Digest>,
    /// The newest one-use token that was created for this operator.
    pub token: Option<OperatorToken>,
    /// When access ends, if ever.
    pub expires_at: Option<Timestamp>,
    /// When access was revoked.
    pub revoked_at: Option<Timestamp>,
    /// The most recent call, to within a minute.
    pub last_use: Option<LastUse>,
}

/// A one-use token for one operator.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct OperatorToken {
    /// SHA-256 of the token's secret.
    pub secret: Digest,
    /// When the token was created.
    pub created_at: Timestamp,
}

/// The time and origin of an operator's call.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct LastUse {
    /// The time of the call.
    pub at: Timestamp,
    /// The client's IP address.
    pub source: String,
}

/// An operator's role, and the limits and exceptions of a deployer.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Rights {
    pub role: OperatorRole,
    /// Patterns of the stacks that a deployer may manage. Empty means all stacks, and objects outside any stack.
    pub stacks: BTreeSet<String>,
    /// The resources outside its own stack that a deployer's services may use.
    pub grants: BTreeSet<Grant>,
}

/// An operator's role. Each role includes the ones before it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum OperatorRole {
    /// Reads state and events, without confidential values.
    Viewer,
    /// Also manages services and stacks, reads their logs and runs commands in their tasks.
    Deployer,
    /// May make every call.
    Admin,
}

/// Whether an operator can connect.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum OperatorStatus {
    /// The operator has a certificate that works.
    Active,
    /// The operator's token has not been used yet.
    Pending,
    /// The token expired unused or is from before a restore, or a CA rotation revoked the token or the certificate.
    NeedsToken,
    /// The operator is from before a restore, and waits for an admin's confirmation.
    Unconfirmed,
    /// The operator's access has expired.
    Expired,
    Revoked,
}

impl Operator {
    /// Creates an operator without a name, a key or a token.
    pub fn new(id: OperatorId, rights: Rights) -> Self {
        Self {
            id,
            meta: Meta::default(),
            name: None,
            used_shared_token: false,
            rights,
            key: None,
            token: None,
            expires_at: None,
            revoked_at: None,
            last_use: None,
        }
    }

    /// Returns the name, or the id if the operator has none.
    pub fn display_name(&self) -> String {
        self.name.clone().unwrap_or_else(|| self.id.to_string())
    }

    /// Returns whether a CA rotation revoked the operator's token or certificate.
    pub fn is_revoked_by_rotation(&self, cluster: &Cluster) -> bool {
        cluster.is_revoked_by_rotation(self.admitted_at(), self.key)
    }

    /// Returns the operator's status in `cluster` at the time `now`.
    pub fn status(&self, cluster: &Cluster, now: Timestamp) -> OperatorStatus {
        let review = cluster.operator_review.as_ref();
        let is_restored = review.is_some_and(|review| self.admitted_at() < review.since);
        let is_token_expired =
            self.key.is_none() && (is_restored || now.ms_since(self.admitted_at()) > TOKEN_LIFETIME_MS);
        if self.revoked_at.is_some() {
            OperatorStatus::Revoked
        } else if self.expires_at.is_some_and(|at| at <= now) {
            OperatorStatus::Expired
        } else if is_token_expired || self.is_revoked_by_rotation(cluster) {
            OperatorStatus::NeedsToken
        } else if cluster.awaits_confirmation(self.id) {
            OperatorStatus::Unconfirmed
        } else if self.key.is_none() {
            OperatorStatus::Pending
        } else {
            OperatorStatus::Active
        }
    }

    /// Returns the creation time of the operator's newest token, or of the operator if it has no token.
    fn admitted_at(&self) -> Timestamp {
        self.token.map_or(self.id.created_at(), |token| token.created_at)
    }
}

impl Rights {
    /// Returns the rights of `role`, without stack patterns or grants.
    pub const fn for_role(role: OperatorRole) -> Self {
        Self {
            role,
            stacks: BTreeSet::new(),
            grants: BTreeSet::new(),
        }
    }

    /// Returns whether the operator may manage `stack`. `None` stands for the objects outside any stack.
    pub fn manages(&self, stack: Option<&str>) -> bool {
        let is_match = |stack| self.stacks.iter().any(|pattern| matches_pattern(pattern, stack));
        self.role > OperatorRole::Viewer && (self.stacks.is_empty() || stack.is_some_and(is_match))
    }

    /// Returns whether one of the grants covers `needed`.
    pub fn is_granted(&self, needed: &Grant) -> bool {
        self.grants.iter().any(|grant| grant.covers(needed))
    }

    /// Returns whether these rights are certain to allow everything that `other` allows.
    pub fn includes(&self, other: &Self) -> bool {
        let covers_stacks =
            self.stacks.is_empty() || (!other.stacks.is_empty() && self.stacks.is_superset(&other.stacks));
        self.role > other.role
            || (self.role == other.role && covers_stacks && self.grants.is_superset(&other.grants))
    }
}

impl OperatorRole {
    /// All roles, from the weakest.
    pub const ALL: [Self; 3] = [Self::Viewer, Self::Deployer, Self::Admin];

    /// Returns the name that the CLI and the API use.
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::Viewer => "viewer",
            Self::Deployer => "deployer",
            Self::Admin => "admin",
        }
    }
}

impl fmt::Display for OperatorRole {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(self.as_str())
    }
}

impl FromStr for OperatorRole {
    type Err = InvalidValue;

    fn from_str(text: &str) -> Result<Self, InvalidValue> {
        let role = Self::ALL.into_iter().find(|role| role.as_str() == text);
        role.ok_or_else(|| InvalidValue("unknown role: expected viewer, deployer or admin".to_owned()))
    }
}

impl fmt::Display for OperatorStatus {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(match self {
            Self::Active => "active",
            Self::Pending => "pending",
            Self::NeedsToken => "needs token",
            Self::Unconfirmed => "unconfirmed",
            Self::Expired => "expired",
            Self::Revoked => "revoked",
        })
    }
}

/// Validates an operator's name.
///
/// The error states the expected form.
pub fn validate_name(name: &str) -> Result<String, InvalidValue> {
    if !is_valid_text(name, "-_.@") || !name.starts_with(|c: char| c.is_ascii_alphanumeric()) {
        return Err(InvalidValue(format!(
            "an operator's name has up to {NAME_BYTES_MAX} letters, digits and the characters -_.@, and starts \
             with a letter or digit"
        )));
    }
    let folded = name.to_ascii_lowercase();
    if RESERVED_NAMES.contains(&folded.as_str()) || folded.parse::<OperatorId>().is_ok() {
        return Err(InvalidValue(format!(
            "the name {name} is reserved: choose another"
        )));
    }
    Ok(name.to_owned())
}

/// Validates a pattern of stack names.
///
/// The error states the expected form.
pub fn validate_pattern(pattern: &str) -> Result<String, InvalidValue> {
    if !is_valid_text(pattern, "-_.*") {
        return Err(InvalidValue(format!(
            "a stack pattern has up to {NAME_BYTES_MAX} letters, digits and the characters -_. with * for any text"
        )));
    }
    Ok(pattern.to_ascii_lowercase())
}

/// Returns whether `text` has 1 to `NAME_BYTES_MAX` letters, digits and characters of `punctuation`.
fn is_valid_text(text: &str, punctuation: &str) -> bool {
    let is_allowed = |c: char| c.is_ascii_alphanumeric() || punctuation.contains(c);
    (1..=NAME_BYTES_MAX).contains(&text.len()) && text.chars().all(is_allowed)
}

#[cfg(test)]
mod tests {
    use super::{OperatorRole, Rights, validate_name, validate_pattern};

    fn deployer(stacks: &[&str], grants: &[&str]) -> Rights {
        Rights {
            role: OperatorRole::Deployer,
            stacks: stacks.iter().map(|stack| (*stack).to_owned()).collect(),
            grants: grants.iter().map(|grant| grant.parse().unwrap()).collect(),
        }
    }

    #[test]
    fn names_cannot_imitate_other_actors_or_break_a_line() {
        for valid in ["ann", "ann@example.com", "ci-1", "7"] {
            assert_eq!(validate_name(valid).as_deref(), Ok(valid));
        }
        let too_long = "a".repeat(65);
        let id = "0my3capn10000j3p34hx62g1h";
        for invalid in [
            "",
            "-x",
            "a b",
            "a\nb",
            "\u{1b}[2J",
            "änn",
            "local:root",
            "Leader",
            id,
            &too_long,
        ] {
            assert!(validate_name(invalid).is_err(), "{invalid:?}");
        }
        for invalid in ["", "a b", "a,b", "shop?", "[a-z]", &too_long] {
            assert!(validate_pattern(invalid).is_err(), "{invalid:?}");
        }
    }

    #[test]
    fn only_a_deployer_without_patterns_manages_objects_outside_stacks() {
        let scoped = deployer(&["shop*"], &[]);
        assert!(scoped.manages(Some("shop-eu")) && !scoped.manages(Some("billing")) && !scoped.manages(None));
        assert!(deployer(&[], &[]).manages(None));
        assert!(!Rights::for_role(OperatorRole::Viewer).manages(Some("shop")));
    }

    #[test]
    fn every_reduction_of_rights_is_detected() {
        let ascending = [
            Rights::for_role(OperatorRole::Viewer),
            deployer(&["a"], &[]),
            deployer(&["a", "b"], &[]),
            deployer(&[], &[]),
            deployer(&[], &["network:proxy"]),
            Rights::for_role(OperatorRole::Admin),
        ];
        for (rank, rights) in ascending.iter().enumerate() {
            for (other_rank, other) in ascending.iter().enumerate() {
                assert_eq!(
                    rights.includes(other),
                    rank >= other_rank,
                    "{rights:?} and {other:?}"
                );
            }
        }
    }
}

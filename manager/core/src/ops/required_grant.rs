//! The grants that a request requires. A grant permits one kind of access, such as a host path. An admin
//! gives it to a deployer, or adds it to the cluster's allow-list.

use shoal_proto::object::grant::{Grant, GrantKind};

/// Something that a service uses, and the grant that permits it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RequiredGrant {
    /// A description for the operator, in Compose file syntax where possible.
    pub description: String,
    /// The grant that permits it.
    pub grant: Grant,
}

impl RequiredGrant {
    pub(crate) fn new(description: impl Into<String>, kind: GrantKind, name: &str) -> Self {
        Self {
            description: description.into(),
            grant: kind.grant(name),
        }
    }

    /// Returns the descriptions of `needs`, and the `--allow` flags that permit all of them.
    pub(crate) fn describe_all(needs: &[Self]) -> (String, String) {
        let mut flags: Vec<String> = needs.iter().map(|need| need.grant.to_flag()).collect();
        flags.sort();
        flags.dedup();
        let descriptions: Vec<&str> = needs.iter().map(|need| need.description.as_str()).collect();
        (descriptions.join(", "), flags.join(" "))
    }
}

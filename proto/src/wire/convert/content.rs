//! Wire conversions for secrets, configs and volumes.
//!
//! Each macro entry, `Domain = Wire { … }`, generates the conversions in both directions between a domain
//! type and its protobuf type. `macros.rs` has the full syntax.
//!
//! - `a as b`: `a` is named `b` on the wire. `as b & c` sends it as two fields.
//! - `where check`: validates an incoming value.

use super::InvalidField;
use super::checks::valid_name;
use super::field::Convert;
use crate::limits::NAME_MAX;
use crate::object::config::Config;
use crate::object::content::ContentVersion;
use crate::object::secret::Secret;
use crate::object::stack::ContentSpec;
use crate::object::volume::{
    CopyIdentity, CopyProblem, CopyRecord, CopyStage, ExpectedCopy, OtherCopy, Relocation, RelocationState,
    Volume,
};
use crate::wire;

messages! {
    Secret = Secret { id, meta, stack, name where valid_name(NAME_MAX), labels, versions };
    Config = Config { id, meta, stack, name where valid_name(NAME_MAX), labels, versions };
    ContentVersion = ContentVersion {
        id, number, digest, size_bytes,
        created_at as created_at_ms,
        form as template,
    };
    ContentSpec = ContentSpec { name where valid_name(NAME_MAX), labels, digest, form as template };
    Volume = Volume {
        id, meta, name, node, service,
        restored_at as restored_at_ms,
        relocation, copy, origin,
        is_unused as unused,
    };
    CopyIdentity = CopyIdentity { lineage, data, since as since_ms };
    CopyRecord = CopyRecord { identity, stage, is_spare as spare, problem, others, template };
    OtherCopy = OtherCopy { node, mark, is_newer as newer };
    ExpectedCopy = ExpectedCopy { identity, stage, is_disputed as disputed };
    Relocation = Relocation { from, to, remove_source, state as error & removing_source };
}

enums! {
    CopyStage = CopyStage { New, Empty, Chosen, Recognised, Marked }
    CopyProblem = CopyProblem { Missing, Replaced, Stale }
}

/// Sent as the fields `error` and `removing_source`.
impl Convert<(Option<String>, bool)> for RelocationState {
    fn to_wire(&self) -> (Option<String>, bool) {
        match self {
            Self::Copying => (None, false),
            Self::RemovingSource => (None, true),
            Self::Failed(error) => (Some(error.clone()), false),
        }
    }

    fn from_wire(
        (error, removing_source): (Option<String>, bool),
        field: &str,
    ) -> Result<Self, InvalidField> {
        Ok(match error {
            Some(error) => Self::Failed(String::from_wire(error, field)?),
            None if removing_source => Self::RemovingSource,
            None => Self::Copying,
        })
    }
}

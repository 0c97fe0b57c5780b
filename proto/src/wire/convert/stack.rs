//! Wire conversions for stacks, stack specs and deployment outcomes.
//!
//! Each macro entry, `Domain = Wire { … }`, generates the conversions in both directions between a domain
//! type and its protobuf type. `macros.rs` has the full syntax.
//!
//! - `a as b`: `a` is named `b` on the wire. `as b & c` sends it as two fields.
//! - `where check`: validates an incoming value.

use std::collections::BTreeMap;

use super::checks::{Checked, ensure, valid_name};
use super::field::Convert;
use super::{FieldContext as _, InvalidField};
use crate::id::ServiceId;
use crate::limits::{NAME_MAX, SERVICE_NAME_MAX};
use crate::object::reason::Reason;
use crate::object::stack::{DeployOutcome, GitCommit, Stack, StackRevision, StackSpec, is_commit_id};
use crate::wire;

messages! {
    StackSpec = StackSpec { name where valid_name(NAME_MAX), services, networks, secrets, configs, on_failure };
    Stack = Stack { id, meta, name where valid_name(NAME_MAX), revisions, removed_at as removed_at_ms };
    StackRevision = StackRevision {
        number,
        created_at as created_at_ms,
        deployed_by as by,
        services, settings,
        names where service_names,
        restores, on_failure, outcome, commit,
    };
    GitCommit = GitCommit { id where commit_id, is_dirty as dirty };
    DeployOutcome = Outcome { failure as service & reason, state, since as since_ms };
}

fn commit_id(id: &str) -> Checked {
    ensure(
        is_commit_id(id),
        || "is not a commit: expected 40 or 64 hexadecimal digits",
    )
}

fn service_names(names: &BTreeMap<String, String>) -> Checked {
    let check = valid_name(SERVICE_NAME_MAX);
    names
        .iter()
        .try_for_each(|(service, name)| check(name).in_field(service))
}

impl<W, D: Convert<W>> Convert<BTreeMap<String, W>> for BTreeMap<ServiceId, D> {
    fn to_wire(&self) -> BTreeMap<String, W> {
        self.iter()
            .map(|(service, value)| (service.to_string(), value.to_wire()))
            .collect()
    }

    fn from_wire(map: BTreeMap<String, W>, field: &str) -> Result<Self, InvalidField> {
        let convert = |(service, value): (String, W)| {
            let id = service.parse::<ServiceId>().in_field("service")?;
            Ok((id, D::from_wire(value, &service)?))
        };
        let converted: Result<Self, InvalidField> = map.into_iter().map(convert).collect();
        converted.in_field(field)
    }
}

/// The name of the service that failed a deployment, and the reason.
impl Convert<(String, Option<wire::Reason>)> for Option<(String, Reason)> {
    fn to_wire(&self) -> (String, Option<wire::Reason>) {
        match self {
            Some((service, reason)) => (service.clone(), Some(reason.into())),
            None => (String::new(), None),
        }
    }

    fn from_wire((service, reason): (String, Option<wire::Reason>), _: &str) -> Result<Self, InvalidField> {
        let service = String::from_wire(service, "service")?;
        let reason = Option::<Reason>::from_wire(reason, "reason")?;
        Ok(reason.map(|reason| (service, reason)))
    }
}

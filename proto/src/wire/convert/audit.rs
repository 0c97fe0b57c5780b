//! Wire conversions for the audit log.
//!
//! Each macro entry, `Domain = Wire { … }`, generates the conversions in both directions between a domain
//! type and its protobuf type. `macros.rs` has the full syntax.
//!
//! - `a as b`: `a` is named `b` on the wire.

use super::InvalidField;
use super::field::Convert;
use crate::object::audit::{AuditRecord, AuditResult};
use crate::wire;

messages! {
    AuditRecord = AuditRecord { at as at_ms, operator, source, action, object, result, reason, count };
}

enums! {
    AuditResult = AuditResult { Ok, Denied, Failed }
}

//! Wire conversions for the audit log.
//!
//! Each macro entry reads `Domain = Wire { … }`. `macros.rs` explains the syntax.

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

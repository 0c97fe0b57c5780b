//! Wire conversions for notifiers. `macros.rs` explains the syntax.

use super::InvalidField;
use super::field::Convert;
use crate::object::notification::{DeliveryFailure, NotifierKind, NotifierSpec};
use crate::wire;

messages! {
    NotifierSpec = AddNotifierRequest { kind, url, task_output, roots_pem } ignoring(request_id, name);
    DeliveryFailure = DeliveryFailure { since as since_ms, reason };
}

enums! {
    NotifierKind = NotifierKind { Json, Slack, Discord, Ntfy, Heartbeat }
}

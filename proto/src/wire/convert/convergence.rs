//! Wire conversions for the progress of a service.

use super::InvalidField;
use super::field::Convert;
use crate::object::convergence::{Convergence, ServiceProgress};
use crate::wire;

enums! {
    Convergence = Convergence { InProgress, Blocked, Paused, Converged, RolledBack, Failed }
}

messages! {
    ServiceProgress = ServiceProgress { state, done_slots, failed_task };
}

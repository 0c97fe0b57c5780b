//! Wire conversions for canary and blue-green releases. `spec::release` validates their policy.
//!
//! Each macro entry, `Domain = Wire { … }`, generates the conversions in both directions between a domain
//! type and its protobuf type. `macros.rs` has the full syntax.
//!
//! - `a as b`: `a` is named `b` on the wire.
//! - `where check`: validates an incoming value.

use super::InvalidField;
use super::checks::{duration, if_set};
use super::field::Convert;
use crate::net::view::Preview;
use crate::object::release::{
    ErrorRateLimit, Release, ReleaseAction, ReleaseCheck, ReleasePhase, ReleasePolicy, ReleaseStep, Strategy,
    TaskRole,
};
use crate::wire;

enums! {
    Strategy = Strategy { Canary, BlueGreen }
    ReleasePhase = ReleasePhase { Starting, Observing, Ready, Promoted }
    TaskRole = TaskRole { Live, Preview, Standby, Check, Retired }
    ReleaseAction = ReleaseAction { Promote, PromoteFull, Abort }
}

messages! {
    ReleasePolicy = ReleasePolicy { strategy, steps, check, keep_old_ms where duration, error_rate };
    ErrorRateLimit = ErrorRateLimit { max_ppm, min_requests or(Self::DEFAULT_MIN_REQUESTS) };
    ReleaseStep = ReleaseStep { weight, pause_ms where if_set(duration) };
    ReleaseCheck = ReleaseCheck { command, image, interval_ms where duration, timeout_ms where duration };
    Release = Release {
        policy, other_set, step, weight, phase,
        since as since_ms,
        check_revision,
        check_passed_at as check_passed_at_ms,
    };
    Preview = Preview { weight, stack };
}

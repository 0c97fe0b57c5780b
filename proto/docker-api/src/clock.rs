//! The wall clock.

use shoal_proto::time::Timestamp;

pub(crate) fn now() -> Timestamp {
    Timestamp::from_ms(jiff::Timestamp::now().as_millisecond().unsigned_abs())
}

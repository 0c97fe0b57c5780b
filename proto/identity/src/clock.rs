//! The system clock for certificate validity checks. No other file in this crate reads the time.

use rustls::pki_types::UnixTime;

use shoal_proto::time::Timestamp;

/// Returns the system time, truncated to seconds.
pub(super) fn now() -> Timestamp {
    from_unix(UnixTime::now())
}

pub(super) fn from_unix(time: UnixTime) -> Timestamp {
    Timestamp::from_ms(time.as_secs().saturating_mul(1_000))
}

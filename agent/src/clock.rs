//! The agent's only access to the system clock, and parsing of RFC 3339 timestamps.

use std::sync::OnceLock;
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use shoal_proto::time::Timestamp;

/// Returns a monotonic timestamp: the wall-clock time at the first call plus the time elapsed since. Setting
/// the system clock therefore does not shorten or extend a wait.
pub fn now() -> Timestamp {
    static START: OnceLock<(Timestamp, Instant)> = OnceLock::new();
    let (start_time, start_instant) = START.get_or_init(|| (wall(), Instant::now()));
    *start_time + u64::try_from(start_instant.elapsed().as_millis()).unwrap_or(u64::MAX)
}

/// Returns the wall-clock time. Use it for display and for the managers' clock-skew check, never for
/// timeouts.
#[expect(clippy::disallowed_methods, reason = "only this module reads the clock")]
pub fn wall() -> Timestamp {
    let since_epoch = SystemTime::now()
        .duration_since(UNIX_EPOCH)
        .unwrap_or(Duration::ZERO);
    Timestamp::from_ms(u64::try_from(since_epoch.as_millis()).unwrap_or(u64::MAX))
}

/// Returns the milliseconds since the host booted, including the time for which it was suspended. All processes of
/// the host share this clock.
pub fn uptime_ms() -> Option<u64> {
    let text = std::fs::read_to_string("/proc/uptime").ok()?;
    let seconds = Duration::try_from_secs_f64(text.split(' ').next()?.parse().ok()?).ok()?;
    u64::try_from(seconds.as_millis()).ok()
}

/// Parses an RFC 3339 time, in UTC or with an offset, into nanoseconds since the Unix epoch. Returns `None`
/// for invalid text and for times before the epoch, such as the Engine's zero time in year 1.
pub fn parse_rfc3339_ns(text: &str) -> Option<u64> {
    let time: jiff::Timestamp = text.parse().ok()?;
    u64::try_from(time.as_nanosecond()).ok()
}

#[cfg(test)]
mod tests {
    use super::parse_rfc3339_ns;

    #[test]
    fn parses_engine_timestamps() {
        assert_eq!(parse_rfc3339_ns("1970-01-01T00:00:01.5Z"), Some(1_500_000_000));
        assert_eq!(
            parse_rfc3339_ns("2026-11-21T11:17:41.000000001Z"),
            Some(1_795_259_861_000_000_001)
        );
        assert_eq!(
            parse_rfc3339_ns("2026-11-21T12:17:41+01:00"),
            Some(1_795_259_861_000_000_000)
        );
        assert_eq!(parse_rfc3339_ns("0001-01-01T00:00:00Z"), None);
        assert_eq!(parse_rfc3339_ns("soon"), None);
    }
}

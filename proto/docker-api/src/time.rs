//! Converts times and durations to and from Docker's forms.

use shoal_proto::time::Timestamp;

pub(crate) const NANOS_PER_MS: u64 = 1_000_000;
const NANOS_PER_SECOND: u64 = 1_000_000_000;

pub(crate) const fn to_nanos(ms: u64) -> u64 {
    ms.saturating_mul(NANOS_PER_MS)
}

/// Rounds up, because zero often selects a default.
pub(crate) const fn to_ms(nanos: u64) -> u64 {
    nanos.div_ceil(NANOS_PER_MS)
}

pub(crate) fn rfc3339(at: Timestamp) -> String {
    from_nanos(to_nanos(at.as_ms())).to_string()
}

/// Formats Unix nanoseconds with all nine digits of the fraction, as log lines have them.
pub(crate) fn rfc3339_nanos(nanos: u64) -> String {
    format!("{:.9}", from_nanos(nanos))
}

fn from_nanos(nanos: u64) -> jiff::Timestamp {
    jiff::Timestamp::from_nanosecond(nanos.into()).unwrap_or_default()
}

/// Parses Unix seconds with an optional fraction, such as `1700000000.5`, into nanoseconds.
pub(crate) fn parse_unix(text: &str) -> Option<u64> {
    let (seconds, fraction) = text.split_once('.').unwrap_or((text, ""));
    let nanos: u64 = format!("{fraction:0<9.9}").parse().ok()?;
    let seconds: u64 = seconds.parse().ok()?;
    seconds.checked_mul(NANOS_PER_SECOND)?.checked_add(nanos)
}

#[cfg(test)]
mod tests {
    use super::parse_unix;

    #[test]
    fn parses_seconds_with_any_number_of_decimals() {
        assert_eq!(parse_unix("12"), Some(12_000_000_000));
        assert_eq!(parse_unix("12.5"), Some(12_500_000_000));
        assert_eq!(parse_unix("0.0000000019"), Some(1));
        for invalid in ["", "-1", "1.x", "1h", "99999999999999"] {
            assert_eq!(parse_unix(invalid), None, "{invalid}");
        }
    }
}
